"""Keep the record of ended flows equal on all gateways, on disk and in the ruleset. Shell."""

from __future__ import annotations

import asyncio
import errno
import math
import time  # noqa: TID251 - a shell
from collections.abc import Collection
from contextlib import closing, suppress
from itertools import groupby, islice

import msgspec

from hafw.base.errors import KernelError, PeerError, RefusedError, StateError
from hafw.base.flow import IPPROTO_TCP, FlowKey
from hafw.base.ipc.messages import LeasedStatus
from hafw.features.ended import files
from hafw.features.ended.contact import Contact
from hafw.kernel import uapi
from hafw.kernel.netlink import attribute, open_socket
from hafw.kernel.nft.batch import send_batch
from hafw.kernel.nft.messages import name_set, nft_request, pack_element, set_contains
from hafw.policy.compiler.names import POLICY_TABLE
from hafw.policy.sets.ended_flows import ENDED_SET, EndedRecord, packet_of, set_of
from hafw.runtime.component import (
    ON_TICK,
    WHEN_WOKEN,
    EndedFlowsSubmitted,
    LeasedPolled,
    NextPass,
    NodeEvent,
    OwnTablesChanged,
    ReconcileLoop,
    Reconciler,
)
from hafw.runtime.exchange import Exchange, decode
from hafw.runtime.peers import GatewayPeers
from sync.conntrack.table import LocalConntrackTable

TOPIC = "ended-flows"
"""A request has flows to add. An empty one asks for the whole record."""
ASK_S = 5.0
SAVE_REST_S = 0.5
ELEMENTS_PER_MESSAGE = 1000


class EndedFlowSharing(Reconciler):
    """The component that owns the record. Its own loop keeps the ruleset's sets filled."""

    gateway_only = True

    def __init__(self, peers: GatewayPeers) -> None:
        super().__init__()
        self._peers = peers
        self._paths = peers.paths
        self.record = files.read_record(files.record_file(self._paths))
        self.barred = frozenset(self.record.barred_keys())
        """The keys of the packets that must not begin a flow."""
        self.contacts = {name: Contact() for name in peers.others}
        self.bars_connections = False
        """True during the pickup. Otherwise TCP is strict, and the sets need no connections."""
        self._saved = self.record
        self._written: frozenset[bytes] | None = None
        """What this process has last written into the sets."""
        self._owed: set[str] = set()
        """The gateways that have missed an addition."""
        self._changing = asyncio.Lock()
        self._taking = asyncio.Lock()
        self._waiting: list[asyncio.Future[list[str]]] = []
        self._receiving = ReconcileLoop(self._take_additions)
        self._exchange = Exchange(peers, peers.others, self._exchange_with)
        self._saving = ReconcileLoop(self._save)
        with suppress(StateError):
            files.write_shut_out(self._paths, self.record)
        peers.channel.serve(TOPIC, self._serve)

    async def run(self) -> None:
        """Run all loops until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._exchange.run())
            group.create_task(self._saving.run())
            group.create_task(self._receiving.run())
            await super().run()

    def on_event(self, event: NodeEvent) -> None:
        """Follow the links to the other gateways, and notice additions and emptied sets."""
        if isinstance(event, EndedFlowsSubmitted):
            self._waiting.append(event.recorded)
            self._receiving.wake()
        if isinstance(event, OwnTablesChanged) and self.barred:
            self.wake()
        if not isinstance(event, LeasedPolled):
            return
        for name, contact in self.contacts.items():
            contact.on_poll(self._silent_s(name, event.status), now=time.monotonic())
            if contact.is_linked and (name in self._owed or not contact.is_current):
                self._exchange.wake(name)

    def _silent_s(self, name: str, status: LeasedStatus | None) -> float:
        """Return for how long a gateway has not been heard on any link, or 0 if one works."""
        node = self._peers.config.nodes[name]
        peers = [peer for peer in status.peers if peer.node_id == node.id] if status else []
        links = [link for peer in peers for link in peer.links if link.name in node.links]
        if any(link.alive for link in links):
            return 0.0
        return min((link.age_ms / 1000 for link in links if link.age_ms), default=math.inf)

    # ---- this gateway ------------------------------------------------------------------------

    async def reconcile(self) -> NextPass:
        """Fill the sets if they are outdated."""
        await self.fill_sets()
        return WHEN_WOKEN

    async def fill_sets(self) -> None:
        """Make the ruleset's sets hold the record, if a policy is loaded. Raises KernelError."""
        async with self._changing:
            barred = self.barred
            if not self.bars_connections:
                barred = frozenset(key for key in barred if key[0] != IPPROTO_TCP)
            written = self._written
            if written and not await asyncio.to_thread(_is_in_sets, next(iter(written))):
                written = None
            if barred == written:
                return
            self._written = None
            if await asyncio.to_thread(_write_sets, barred):
                await asyncio.to_thread(_end_reversed_flows, barred.difference(written or ()))
                self._written = barred

    async def _add(self, addition: EndedRecord) -> None:
        """Merge flows into the record, and bar them. Raises KernelError."""
        async with self._changing:
            record = await asyncio.to_thread(self.record.merged, addition)
            if record == self.record:
                return
            self.record = record
            self.barred = frozenset(record.barred_keys())
            self._saving.wake()
            self.wake()  # It repeats what fails below.
            with suppress(StateError):  # If /run is full, peers are let in by their own packets.
                await asyncio.to_thread(files.write_shut_out, self._paths, record)
        await self.fill_sets()

    async def _save(self) -> NextPass:
        """Store the record. No flow waits for that, and a full disk has its own condition."""
        record = self.record
        if record is self._saved:
            return WHEN_WOKEN
        try:
            await asyncio.to_thread(files.write_record, self._paths, record)
        except StateError:
            return ON_TICK
        self._saved = record
        return NextPass(rest_s=SAVE_REST_S)

    # ---- the other gateways ------------------------------------------------------------------

    async def _take_additions(self) -> NextPass:
        """Take what other processes have submitted, and let them go on, even after an error."""
        waiting = self._waiting
        self._waiting = []
        try:
            for file in files.addition_files(self._paths):
                await self._take(await asyncio.to_thread(files.read_record, file))
                file.unlink(missing_ok=True)
        finally:
            current = [name for name, contact in self.contacts.items() if contact.is_current]
            for recorded in waiting:
                if not recorded.cancelled():
                    recorded.set_result(current)
        return WHEN_WOKEN

    async def _take(self, addition: EndedRecord) -> None:
        """Add flows on all gateways. Raises KernelError."""
        async with self._taking:
            addition = addition.after(self.record)
            await asyncio.gather(*(self._announce(name, addition) for name in self.contacts))
            await self._add(addition)

    async def _announce(self, name: str, addition: EndedRecord) -> None:
        """Tell a gateway of flows, or else wait until it would pick up no connection."""
        contact = self.contacts[name]
        until = contact.trusts_until()
        if time.monotonic() < until:
            try:
                if await self._ask(name, msgspec.msgpack.encode(addition)) is not None:
                    return
            except RefusedError:
                return
        if any(flow.is_tcp for flow in addition.flows):
            await asyncio.sleep(max(0.0, until - time.monotonic()))
        self._owed.add(name)

    async def _exchange_with(self, name: str) -> None:
        """Fetch a record that may have changed unnoticed, and send one that is owed.

        Raises HafwError.
        """
        contact = self.contacts[name]
        if not contact.is_linked:
            return
        if not contact.is_current:
            asked_at = time.monotonic()
            breaks = contact.breaks
            await self._add(decode(await self._ask(name, b""), EndedRecord))
            contact.on_fetched(breaks, asked_at=asked_at)
        if name in self._owed:
            self._owed.remove(name)
            async with self._taking:  # It may be about to add what is owed.
                whole = msgspec.msgpack.encode(self.record)
            if await self._ask(name, whole) is None:
                self._owed.add(name)
                raise PeerError("no answer")

    async def _ask(self, name: str, request: bytes) -> bytes | None:
        """Return a gateway's answer, or None. Raises RefusedError if it keeps no record."""
        return await self._peers.channel.ask_about(name, TOPIC, request, ASK_S)

    async def _serve(self, request: bytes) -> bytes:
        """Answer another gateway. Raises HafwError."""
        if request:
            await self._add(decode(request, EndedRecord))
            return b""
        async with self._taking:
            return msgspec.msgpack.encode(self.record)


def _is_in_sets(key: bytes) -> bool:
    """Return True if the ruleset bars a packet. Raises KernelError."""
    with open_socket(uapi.NETLINK_NETFILTER) as sock:
        return set_contains(sock, POLICY_TABLE, set_of(key), key)


def _write_sets(keys: Collection[bytes]) -> bool:
    """Replace the elements of the sets. Return False without a policy. Raises KernelError."""
    requests = [
        nft_request(uapi.NFT_MSG_DELSETELEM, name_set(POLICY_TABLE, f"{ENDED_SET}{version}"))
        for version in (4, 6)
    ]
    for name, of_set in groupby(sorted(keys, key=len), set_of):
        while elements := b"".join(map(pack_element, islice(of_set, ELEMENTS_PER_MESSAGE))):
            listed = attribute(uapi.NFTA_SET_ELEM_LIST_ELEMENTS, elements)
            content = name_set(POLICY_TABLE, name) + listed
            requests.append(nft_request(uapi.NFT_MSG_NEWSETELEM, content, uapi.NLM_F_CREATE))
    try:
        send_batch(b"".join(requests))
    except KernelError as error:
        if error.errno != errno.ENOENT:
            raise
        return False
    return True


def _end_reversed_flows(keys: Collection[bytes]) -> None:
    """Delete the flows that servers have begun before they were barred. Raises KernelError."""
    barred = {FlowKey(0, packet_of(key)) for key in keys if key[0] != IPPROTO_TCP}
    if barred:
        with closing(LocalConntrackTable()) as table:
            table.delete([entry.key for entry in table.get(list(barred)) if entry.key in barred])
