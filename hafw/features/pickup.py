"""Pick up the TCP connections that a takeover finds without a replica (ADR 0010). Shell.

For `WINDOW_S`, a client's next packet may create its connection's entry again
(`hafw.policy.compiler.pickup`). A client that waits for its server sends none. So the ruleset
records the server's packet, a *stray*, and this component probes the client, which answers with an
ACK. The stray does not show what NAT has made of the client's packets, or whether the rules accept
them. Another connection of that client to the same service does.

A translated connection also needs a packet of its server. The ruleset records the client's packet
after the rules and NAT, and this component probes the server in its place.
"""

from __future__ import annotations

import asyncio
import struct
import time  # noqa: TID251 - a shell
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import replace
from itertools import chain, islice
from typing import NamedTuple

import structlog  # noqa: TID251 - a shell

from hafw.base.flow import (
    AF_INET,
    AF_INET6,
    GROUP_SHIFT,
    IPPROTO_TCP,
    TCP_OVER,
    FlowEntry,
    FlowKey,
    Tuple,
    inverse,
    mark_group,
)
from hafw.base.ipc.messages import LeasedStatus
from hafw.config.model import ClusterConfig
from hafw.features.ended.sharing import EndedFlowSharing
from hafw.kernel import sysctl, uapi
from hafw.kernel.clock import system_ms
from hafw.kernel.netlink import attribute
from hafw.kernel.nft.batch import send_batch
from hafw.kernel.nft.messages import (
    element_key,
    name_set,
    nft_request,
    pack_element,
    read_elements,
)
from hafw.policy.compiler.names import (
    CLIENT_PORT_MIN,
    PICKUP_SET,
    POLICY_TABLE,
    STRAYS_SET,
    UNVERIFIED_SET,
)
from hafw.policy.sets.ended_flows import key_of
from hafw.runtime.component import WHEN_WOKEN, LeasedPolled, NextPass, NodeEvent, Reconciler
from hafw.runtime.context import NodeContext
from sync.conntrack.sockets import RequestSocket
from sync.groups.host_probe import TcpHostProber

WINDOW_S = 30
SHORTEST_MS = 10
"""An element with the timeout 0 would never expire."""
POLL_S = 0.1
EXAMPLES_MAX = 20_000
"""How many conntrack entries are read. A sample of a large table shows the busy services."""
EXAMPLES_S = 3.0
GUESSES_MAX = 16
"""The most probes for one stray."""
PROBES_MAX = 50_000
"""The most probes in one window."""


class KnownServices:
    """The open connections in conntrack, as examples of what the policy accepts. Pure.

    A closed connection is no example, because a change of the policy does not end it.
    """

    def __init__(self, entries: Iterable[FlowEntry], groups: Collection[int]) -> None:
        self._examples: dict[tuple[bytes, int, bytes], dict[object, FlowEntry]] = defaultdict(dict)
        for entry in entries:
            orig = entry.key.orig
            reply = entry.reply
            if orig.proto != IPPROTO_TCP or mark_group(entry.mark) not in groups:
                continue
            if entry.tcp and entry.tcp.state in TCP_OVER:
                continue
            # A netmap has translated a stray's destination back before it is recorded.
            for client in {reply.dst, orig.src}:
                of_server = self._examples[reply.src, reply.sport, client]
                of_server[orig.src, orig.dst, orig.dport] = entry

    def guess(self, stray: Tuple) -> list[FlowEntry]:
        """Return the connections to which a server's packet may belong.

        Each differs from an example only in the client's port.
        """
        examples = self._examples.get((stray.src, stray.sport, stray.dst), {})
        guesses = []
        for example in islice(examples.values(), GUESSES_MAX):
            orig = replace(example.key.orig, sport=stray.dport)
            is_forwarded = (orig.dst, orig.dport) != (stray.src, stray.sport)
            if is_forwarded or orig.sport >= CLIENT_PORT_MIN:
                guesses.append(replace(example, key=FlowKey(example.key.zone, orig), reply=stray))
        return guesses


class Takeover(NamedTuple):
    """A takeover after which replicas may be missing. `at` is a monotonic time."""

    group: int
    from_id: int
    at: float


class Takeovers:
    """The tracker that finds the takeovers which need a window. Pure."""

    def __init__(self) -> None:
        self.current: dict[int, Takeover] = {}
        """The takeovers of the last `WINDOW_S`, of the groups that this node still holds."""
        self._first_epochs: dict[int, int] = {}

    def on_status(self, status: LeasedStatus | None, *, now: float) -> None:
        """Update `current` from a status of hafw-leased, or by the time alone without one."""
        self.current = {
            group: takeover
            for group, takeover in self.current.items()
            if now < takeover.at + WINDOW_S
        }
        if status is None:
            return
        current = {}
        for report in status.takeovers:
            if (tenure := report.tenure) is None:
                continue
            takeover = self.current.get(report.group)
            if self._first_epochs.get(report.group) != tenure.first_epoch:
                self._first_epochs[report.group] = tenure.first_epoch
                # A gateway with a fault has dropped packets, such as the end of a handshake.
                is_switchover = tenure.has_all_flows and not report.fault
                if is_switchover or tenure.from_id in (0, status.node_id):
                    continue
                age_s = (status.now_ns - tenure.first_ns) / 1e9
                takeover = Takeover(report.group, tenure.from_id, now - age_s)
            if takeover and now < takeover.at + WINDOW_S:
                current[report.group] = takeover
        self.current = current


class Pickup(Reconciler):
    """The component that opens the window after a takeover, and keeps TCP strict outside it."""

    gateway_only = True

    def __init__(
        self, config: ClusterConfig, ended: EndedFlowSharing, log: structlog.stdlib.BoundLogger
    ) -> None:
        super().__init__()
        self._config = config
        self._ended = ended
        self._log = log
        self._takeovers = Takeovers()
        self._open: set[Takeover] = set()
        self._skipped: set[Takeover] = set()
        self._services: KnownServices | None = None
        self._read_at = 0.0
        self._strays: set[Tuple] = set()
        self._unverified: set[Tuple] = set()
        self._probes_left = 0

    def on_event(self, event: NodeEvent) -> None:
        """Look for a takeover, and for a foreign change of the sysctl."""
        if not isinstance(event, LeasedPolled):
            return
        self._takeovers.on_status(event.status, now=time.monotonic())
        if self._takeovers.current or sysctl.differences([sysctl.STRICT_TCP]):
            self.wake()

    async def reconcile(self) -> NextPass:
        """Open the window, probe hosts while it is open, and close it."""
        wanted = self._allowed_takeovers()
        if not wanted:
            self._open = set()
            self._services = None
            sysctl.apply([sysctl.STRICT_TCP])
            if self._ended.bars_connections:
                self._ended.bars_connections = False
                self._ended.wake()
            return WHEN_WOKEN
        if wanted != self._open:
            await self._open_for(wanted)
        await asyncio.to_thread(self._probe_hosts)
        return NextPass(poll_s=POLL_S)

    def _allowed_takeovers(self) -> set[Takeover]:
        """Return the takeovers whose window is to be open, and log once why another one is not."""
        skipped = set()
        current = set(self._takeovers.current.values())
        for takeover in current:
            if obstacle := self._obstacle(takeover):
                skipped.add(takeover)
                if takeover not in self._skipped:
                    message = f"picks up no TCP connections, because {obstacle}"
                    self._log.info("pickup_skipped", message=message)
        self._skipped = skipped
        return current - skipped

    def _obstacle(self, takeover: Takeover) -> str:
        """Return why nothing may be picked up after a takeover, or an empty string."""
        if sysctl.NO_PICKUP_FILE.exists():
            return f"{sysctl.NO_PICKUP_FILE} exists"
        former = self._config.node_name(takeover.from_id)
        contact = self._ended.contacts.get(former)
        if contact is None or not contact.knows_endings(until=takeover.at):
            return f"it does not know which ones {former} has ended"
        if not self._ended.record.is_complete(now_ms=system_ms()):
            return "more were ended in the last five days than it can remember"
        return ""

    async def _open_for(self, takeovers: set[Takeover]) -> None:
        """Open the window for exactly these takeovers. Raises KernelError."""
        self._ended.bars_connections = True
        await self._ended.fill_sets()
        now = time.monotonic()
        seconds = {takeover.group: takeover.at + WINDOW_S - now for takeover in takeovers}
        await asyncio.to_thread(open_window, seconds)
        if takeovers - self._open:
            message = f"picks up TCP connections without a replica for {WINDOW_S} s"
            self._log.info("pickup_opened", message=message)
        self._open = takeovers
        self._services = None
        self._strays = set()
        self._unverified = set()
        self._probes_left = PROBES_MAX

    def _probe_hosts(self) -> None:
        """Probe the hosts that the newly recorded packets concern. Raises KernelError."""
        strays = _read_packets(STRAYS_SET)
        unverified = _read_packets(UNVERIFIED_SET)
        probes = chain(
            map(_server_probe, unverified - self._unverified),
            self._client_probes(strays - self._strays),
        )
        self._strays = strays
        self._unverified = unverified
        if not (chosen := list(islice(probes, self._probes_left))):
            return
        self._probes_left -= len(chosen)
        with closing(TcpHostProber(in_vrfs=self._config.vrf)) as prober:
            for entry, sent in chosen:
                prober.ask_for_window(entry, sent)

    def _client_probes(self, strays: set[Tuple]) -> Iterator[tuple[FlowEntry, Tuple]]:
        """Yield the possible connections of servers' packets, each with the client's tuple."""
        if not strays:
            return
        if self._services is None or time.monotonic() > self._read_at + EXAMPLES_S:
            with RequestSocket() as requests:
                entries = islice(chain.from_iterable(requests.dump()), EXAMPLES_MAX)
                self._services = KnownServices(entries, {opened.group for opened in self._open})
            self._read_at = time.monotonic()
        for guess in chain.from_iterable(map(self._services.guess, strays)):
            if self._ended.barred.isdisjoint(map(key_of, (guess.key.orig, guess.reply))):
                yield guess, guess.key.orig


def _server_probe(awaited: Tuple) -> tuple[FlowEntry, Tuple]:
    """Return the connection on which a server is to send a packet, and that packet's tuple."""
    return FlowEntry(FlowKey(0, inverse(awaited)), awaited, 0), awaited


def open_window(seconds: Mapping[int, float]) -> None:
    """Let the ruleset pick up connections of each group for some time. Raises KernelError.

    The set comes first, because only a ruleset that has it is safe with the sysctl.
    """
    named = name_set(POLICY_TABLE, PICKUP_SET)
    elements = b""
    for group, left_s in seconds.items():
        timeout_ms = max(SHORTEST_MS, round(left_s * 1000))
        timeout = attribute(uapi.NFTA_SET_ELEM_TIMEOUT, struct.pack("!Q", timeout_ms))
        elements += pack_element(struct.pack("=I", group << GROUP_SHIFT), timeout)
    listed = attribute(uapi.NFTA_SET_ELEM_LIST_ELEMENTS, elements)
    flush = nft_request(uapi.NFT_MSG_DELSETELEM, named)
    send_batch(flush + nft_request(uapi.NFT_MSG_NEWSETELEM, named + listed, uapi.NLM_F_CREATE))
    sysctl.write(sysctl.STRICT_TCP.key, "1")


def _read_packets(sets: str) -> set[Tuple]:
    """Return the tuples that the ruleset has recorded in the sets of both IP versions."""
    packets = set()
    # Each part of a key fills whole 32-bit registers.
    for version, family, layout in ((4, AF_INET, "!4s4sH2xH2x"), (6, AF_INET6, "!16s16sH2xH2x")):
        for element in read_elements(POLICY_TABLE, sets.format(version)):
            packets.add(Tuple(family, IPPROTO_TCP, *struct.unpack(layout, element_key(element))))
    return packets


def add_to(node: NodeContext) -> None:
    """Keep the record of ended flows, and pick up other connections after each takeover."""
    ended = node.add(EndedFlowSharing(node.peers))
    node.add(Pickup(node.config, ended, node.log))
