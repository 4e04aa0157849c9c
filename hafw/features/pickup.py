"""Pick up the TCP connections that a takeover finds without a replica (ADR 0010). Shell.

For `WINDOW_S`, a client's next packet may create its connection's entry again
(`hafw.policy.compiler.pickup`). A client that waits for its server sends none. So the ruleset
records the server's packet, a *stray*, and this component probes the client, which answers with an
ACK. The stray does not show what NAT has made of the client's packets. Other connections to the
same service do.
"""

from __future__ import annotations

import asyncio
import struct
import time  # noqa: TID251 - a shell
from collections import defaultdict
from collections.abc import Iterable
from contextlib import closing
from dataclasses import replace
from itertools import chain, islice

import structlog  # noqa: TID251 - a shell

from hafw.base.flow import (
    AF_INET,
    AF_INET6,
    IPPROTO_TCP,
    FlowEntry,
    FlowKey,
    Tuple,
    inverse,
    mark_group,
)
from hafw.base.human import epoch_node
from hafw.base.ipc.messages import LeasedStatus
from hafw.config.model import ClusterConfig
from hafw.kernel import sysctl, uapi
from hafw.kernel.netlink import attribute
from hafw.kernel.nft.batch import send_batch
from hafw.kernel.nft.messages import (
    element_key,
    name_set,
    nft_request,
    pack_element,
    read_elements,
)
from hafw.policy.compiler.names import PICKUP_SET, POLICY_TABLE, STRAYS_SET
from hafw.runtime.component import WHEN_WOKEN, LeasedPolled, NextPass, NodeEvent, Reconciler
from hafw.runtime.context import NodeContext
from sync.conntrack.sockets import RequestSocket
from sync.groups.host_probe import TcpHostProber

WINDOW_S = 30
POLL_S = 0.1
EXAMPLES_MAX = 20_000
"""How many conntrack entries are read. A sample of a large table shows the busy services."""
EXAMPLES_S = 3.0
GUESSES_MAX = 16
"""The most probes for one stray."""
PROBES_MAX = 50_000
"""The most probes in one window."""


class KnownServices:
    """The translations of the connections in conntrack, by the server's real port. Pure."""

    def __init__(self, entries: Iterable[FlowEntry]) -> None:
        self._by_server: dict[tuple[bytes, int], dict[object, FlowEntry]] = defaultdict(dict)
        self._by_client: dict[tuple[bytes, int], dict[object, FlowEntry]] = defaultdict(dict)
        for entry in entries:
            orig = entry.key.orig
            reply = entry.reply
            if orig.proto != IPPROTO_TCP or not mark_group(entry.mark):
                continue
            # One example is enough for each translation.
            hidden_client = orig.src if orig.src != reply.dst else None
            is_forwarded = (orig.dst, orig.dport) != (reply.src, reply.sport)
            public_server = (orig.dst, orig.dport) if is_forwarded else None
            self._by_server[reply.src, reply.sport][hidden_client, public_server] = entry
            if not is_forwarded:
                self._by_client[reply.dst, reply.sport][hidden_client] = entry

    def guess(self, stray: Tuple) -> list[FlowEntry]:
        """Return the connections to which a server's packet may belong, the likeliest first."""
        of_server = self._by_server.get((stray.src, stray.sport), {})
        of_client = self._by_client.get((stray.dst, stray.sport), {})
        guesses: dict[Tuple, FlowEntry] = {}
        for example in islice(chain(of_server.values(), of_client.values()), GUESSES_MAX):
            known = example.key.orig
            orig = inverse(stray)
            if known.src != example.reply.dst:
                if stray.dst not in (known.src, example.reply.dst):
                    continue
                orig = replace(orig, src=known.src)
            if stray.src == example.reply.src:
                orig = replace(orig, dst=known.dst, dport=known.dport)
            guesses[orig] = replace(example, key=FlowKey(example.key.zone, orig), reply=stray)
        return list(guesses.values())


class Pickup(Reconciler):
    """The component that opens the window after a takeover, and keeps TCP strict outside it."""

    gateway_only = True

    def __init__(
        self, config: ClusterConfig, node: str, log: structlog.stdlib.BoundLogger
    ) -> None:
        super().__init__()
        self._config = config
        self._node = config.nodes[node]
        self._log = log
        self._holders: dict[int, int] = {}
        """The node of each group's epoch at the last poll."""
        self._has_taken_over = False
        self._open_until = 0.0
        self._services: KnownServices | None = None
        self._read_at = 0.0
        self._strays: set[Tuple] = set()
        self._probes_left = 0

    def on_event(self, event: NodeEvent) -> None:
        """Look for a takeover, and for a foreign change of the sysctl."""
        if self._node.role != "gateway" or not isinstance(event, LeasedPolled):
            return
        if event.status is not None:
            self._note_holders(event.status)
        if self._has_taken_over or sysctl.differences([sysctl.STRICT_TCP]):
            self.wake()

    def _note_holders(self, status: LeasedStatus) -> None:
        """Note whether this node has become ACTIVE for a group that another node has held."""
        for group in status.groups:
            holder = epoch_node(group.epoch)
            if holder == self._node.id and not group.active:
                continue
            was_elsewhere = self._holders.get(group.group, 0) not in (0, self._node.id)
            self._has_taken_over |= group.active and was_elsewhere
            self._holders[group.group] = holder

    async def reconcile(self) -> NextPass:
        """Open the window, probe clients while it is open, and close it."""
        has_taken_over = self._has_taken_over
        self._has_taken_over = False
        if sysctl.NO_PICKUP_FILE.exists():
            self._open_until = 0.0
            if has_taken_over:
                message = f"picks up no TCP connections, because {sysctl.NO_PICKUP_FILE} exists"
                self._log.info("pickup_skipped", message=message)
        elif has_taken_over:
            await self._open()
        if time.monotonic() >= self._open_until:
            self._services = None
            sysctl.apply([sysctl.STRICT_TCP])
            return WHEN_WOKEN
        await asyncio.to_thread(self._probe_clients)
        return NextPass(poll_s=POLL_S)

    async def _open(self) -> None:
        """Open the window, or begin it again. Raises KernelError."""
        await asyncio.to_thread(open_window, WINDOW_S)
        self._open_until = time.monotonic() + WINDOW_S
        self._services = None
        self._strays = set()
        self._probes_left = PROBES_MAX
        message = f"picks up TCP connections without a replica for {WINDOW_S} s"
        self._log.info("pickup_opened", message=message)

    def _probe_clients(self) -> None:
        """Probe the possible clients of the strays that are new. Raises KernelError."""
        strays = _read_strays()
        new = strays - self._strays
        self._strays = strays
        if not new or self._probes_left <= 0:
            return
        if self._services is None or time.monotonic() > self._read_at + EXAMPLES_S:
            with RequestSocket() as requests:
                entries = chain.from_iterable(requests.dump())
                self._services = KnownServices(islice(entries, EXAMPLES_MAX))
            self._read_at = time.monotonic()
        guesses = chain.from_iterable(map(self._services.guess, new))
        with closing(TcpHostProber(in_vrfs=self._config.vrf)) as prober:
            for guess in islice(guesses, self._probes_left):
                prober.ask_for_window(guess, guess.key.orig)
                self._probes_left -= 1


def open_window(seconds: float) -> None:
    """Let the ruleset pick up connections for some time. Raises KernelError.

    The set comes first, because only a ruleset that has it is safe with the sysctl.
    """
    named = name_set(POLICY_TABLE, PICKUP_SET)
    timeout = attribute(uapi.NFTA_SET_ELEM_TIMEOUT, struct.pack("!Q", round(seconds * 1000)))
    element = attribute(
        uapi.NFTA_SET_ELEM_LIST_ELEMENTS, pack_element(bytes([IPPROTO_TCP]), timeout)
    )
    flush = nft_request(uapi.NFT_MSG_DELSETELEM, named)
    send_batch(flush + nft_request(uapi.NFT_MSG_NEWSETELEM, named + element, uapi.NLM_F_CREATE))
    sysctl.write(sysctl.STRICT_TCP.key, "1")


def _read_strays() -> set[Tuple]:
    """Return the tuples of the servers' packets that the ruleset has recorded."""
    strays = set()
    # Each part of a key fills whole 32-bit registers.
    for version, family, layout in ((4, AF_INET, "!4s4sH2xH2x"), (6, AF_INET6, "!16s16sH2xH2x")):
        for element in read_elements(POLICY_TABLE, STRAYS_SET.format(version)):
            strays.add(Tuple(family, IPPROTO_TCP, *struct.unpack(layout, element_key(element))))
    return strays


def add_to(node: NodeContext) -> None:
    """Pick up connections after each takeover."""
    node.add(Pickup(node.config, node.name, node.log))
