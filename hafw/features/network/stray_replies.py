"""Report routers that send the replies for one group's hosts to another group's VIP. Shell.

That group's gateway does not know the connection, and drops the SYN-ACK. The ruleset records such
packets (`hafw.policy.compiler.sightings`). Anybody on the Internet can send one, so a record
counts only if another gateway confirms that it has forwarded the SYN and waits for the answer.
"""

from __future__ import annotations

import asyncio
import socket  # noqa: TID251 - a shell
import time  # noqa: TID251 - a shell
from collections.abc import Sequence
from contextlib import closing
from typing import Annotated, NamedTuple

import msgspec

from hafw.base.conditions import Condition, paths
from hafw.base.errors import KernelError, PeerError, RefusedError
from hafw.base.flow import IPS_SEEN_REPLY, FlowKey, Tuple, mark_group
from hafw.config.attraction import group_interfaces
from hafw.features.network.sightings import LOST_REPLIES_S, Sightings
from hafw.kernel import netlink
from hafw.kernel.nft.messages import element_key, read_elements
from hafw.policy.compiler.names import POLICY_TABLE, SIGHTING_S
from hafw.policy.compiler.sightings import ELEMENTS_MAX, STRAY_REPLIES_SET, may_get_stray_replies
from hafw.runtime.component import WHEN_WOKEN, NextPass, Reconciler
from hafw.runtime.peers import GatewayPeers
from sync.conntrack.table import LocalConntrackTable

TOPIC = "stray-replies"
ANSWER_S = 2.0
_NAME_BYTES = 16
_FAMILIES = {16: socket.AF_INET, 40: socket.AF_INET6}
"""The family by the size of the ends: two addresses, and two ports that are padded to 4 bytes."""
_Question = Annotated[list[bytes], msgspec.Meta(max_length=2 * ELEMENTS_MAX)]


class _Record(NamedTuple):
    """A SYN-ACK without a connection: the group at which it has arrived, and its ends."""

    segment: str
    group: str
    family: int
    ends: bytes


class StrayReplyMonitor(Reconciler):
    """The component that asks the other gateways about the replies that this one has dropped."""

    gateway_only = True

    def __init__(self, peers: GatewayPeers) -> None:
        super().__init__()
        self._peers = peers
        node = peers.paths.node
        self._is_needed = may_get_stray_replies(peers.config, node)
        self._interfaces = {own.name: own for own in group_interfaces(peers.config, node)}
        self._sightings = Sightings(LOST_REPLIES_S)
        peers.channel.serve(TOPIC, _answer)

    async def reconcile(self) -> NextPass:
        """Read the records once in their lifetime, and have them confirmed."""
        if not self._is_needed:
            return WHEN_WOKEN
        records = self._read_records()
        found = set()
        for peer in set(self._peers.others) & set(self._peers.heard()) if records else ():
            awaited = await self._ask(peer, records)
            for segment, group, family, ends in records:
                if ends in awaited:
                    found.add(
                        paths.REPLIES_MISDIRECTED(
                            segment=segment, family=family, peer=peer, group=group
                        )
                    )
        self._sightings.update(found, now=time.monotonic())
        return NextPass(rest_s=SIGHTING_S - 1, on_tick=True)

    def conditions(self) -> list[Condition]:
        """Return the failures, one for each segment and family."""
        first: dict[tuple[object, object], Condition] = {}
        for found in self._sightings.confirmed():
            first.setdefault((found.fields["segment"], found.fields["family"]), found)
        return list(first.values())

    def _read_records(self) -> list[_Record]:
        """Return what the ruleset has recorded."""
        records = []
        for family in (4, 6):
            try:
                elements = list(read_elements(POLICY_TABLE, STRAY_REPLIES_SET.format(family)))
            except KernelError:  # No policy is loaded, which other components report.
                continue
            for key in map(element_key, elements):
                own = self._interfaces.get(netlink.text(key[:_NAME_BYTES]))
                ends = key[_NAME_BYTES:]
                if own:
                    records.append(_Record(own.segment, own.group, family, ends))
        return records

    async def _ask(self, peer: str, records: Sequence[_Record]) -> list[bytes]:
        """Return the ends of the replies for which a peer waits. One of 0.12.0 names none."""
        question = msgspec.msgpack.encode([record.ends for record in records])
        try:
            answer = await self._peers.channel.ask_about(peer, TOPIC, question, ANSWER_S)
            return msgspec.msgpack.decode(answer or b"", type=list[bytes])
        except (RefusedError, msgspec.DecodeError):
            return []


async def _answer(encoded: bytes) -> bytes:
    """Tell a peer for which of some replies this gateway waits. Raises PeerError, KernelError."""
    try:
        question = msgspec.msgpack.decode(encoded, type=_Question)
    except msgspec.DecodeError:
        raise PeerError("the question about replies is malformed") from None
    return msgspec.msgpack.encode(await asyncio.to_thread(_awaited, question))


def _awaited(replies: Sequence[bytes]) -> list[bytes]:
    """Return the ends of those replies whose connection has a group, and has had no answer."""
    found = []
    with closing(LocalConntrackTable()) as table:
        for ends in replies:
            if len(ends) not in _FAMILIES:
                continue
            size = (len(ends) - 8) // 2
            addresses = ends[:size], ends[size : 2 * size]
            ports = int.from_bytes(ends[-8:-6]), int.from_bytes(ends[-4:-2])
            reply = Tuple(_FAMILIES[len(ends)], socket.IPPROTO_TCP, *addresses, *ports)
            entries = table.get([FlowKey(0, reply)])
            if entries and mark_group(entries[0].mark) and not entries[0].status & IPS_SEEN_REPLY:
                found.append(ends)
    return found
