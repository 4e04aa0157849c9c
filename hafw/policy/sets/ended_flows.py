"""The record of the flows that were ended on purpose, and must not return (ADR 0010). Pure.

A deleted conntrack entry leaves no trace, and two kinds of packets could create it again:

- After a takeover, the pickup accepts any segment of a TCP connection.
- A UDP server's next datagram begins a flow of its own, whose replies are the peer's datagrams.
  Such a peer is *shut out*. The record is *lifted* once the policy accepts the peer again.

The gateways merge their records. The result does not depend on the order.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Annotated

import msgspec
from msgspec.structs import replace

from hafw.base.flow import (
    AF_INET,
    AF_INET6,
    IPPROTO_SCTP,
    IPPROTO_TCP,
    IPPROTO_UDP,
    IPPROTO_UDPLITE,
    PROBE_ZONE,
    FlowEntry,
    FlowKey,
    Tuple,
)

ENDED_SET = "ended"
"""The name prefix of the sets, by IP version, with the packets that must not begin a flow."""
REVERSIBLE = (IPPROTO_UDP, IPPROTO_SCTP, IPPROTO_UDPLITE)
"""The protocols in which a server's packet begins a flow. For SCTP, a heartbeat does."""
FLOWS_MAX = 32_768
"""How many TCP connections are remembered, and how many other flows. The oldest make room."""
IDLE_MS_MAX = 5 * 86_400_000
"""The kernel's default timeout of an idle TCP connection. An older record may go unnoticed."""
_DHCP_PORTS = (67, 68, 546, 547)
"""A DHCP server answers a broadcast with a new flow, possibly to another user of the address."""
# Each part of a key fills whole 32-bit registers.
_LAYOUTS = {AF_INET: struct.Struct("!B3x4s4sH2xH2x"), AF_INET6: struct.Struct("!B3x16s16sH2xH2x")}
_FAMILIES = {layout.size: family for family, layout in _LAYOUTS.items()}
_Time = Annotated[int, msgspec.Meta(ge=0, lt=1 << 60)]


def key_of(packet: Tuple) -> bytes:
    """Return a packet's key in the sets."""
    fields = packet.proto, packet.src, packet.dst, packet.sport, packet.dport
    return _LAYOUTS[packet.family].pack(*fields)


def packet_of(key: bytes) -> Tuple:
    """Return the packet that a key stands for."""
    family = _FAMILIES[len(key)]
    return Tuple(family, *_LAYOUTS[family].unpack(key))


def set_of(key: bytes) -> str:
    """Return the name of the set that a key belongs in."""
    return f"{ENDED_SET}{4 if _FAMILIES[len(key)] == AF_INET else 6}"


class EndedFlow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An ended flow, with the keys of its two directions as they arrive at the gateway."""

    orig: bytes
    reply: bytes
    mark: Annotated[int, msgspec.Meta(ge=0, le=0xFFFFFFFF)]
    at_ms: _Time
    is_lifted: bool = False

    def __post_init__(self) -> None:
        if len(self.orig) != len(self.reply) or len(self.orig) not in _FAMILIES:
            raise ValueError("invalid flow tuple")

    @property
    def is_tcp(self) -> bool:
        """True for a TCP connection."""
        return self.orig[0] == IPPROTO_TCP

    def entry(self) -> FlowEntry:
        """Return the conntrack entry that the flow had."""
        orig = packet_of(self.orig)
        return FlowEntry(FlowKey(0, orig), packet_of(self.reply), 0, mark=self.mark)


class EndedRecord(msgspec.Struct, frozen=True):
    """Ended flows, as they are stored and sent."""

    flows: tuple[EndedFlow, ...] = ()
    forgotten_ms: _Time = 0
    """When the newest TCP connection was ended that has had to make room."""

    def merged(self, other: EndedRecord) -> EndedRecord:
        """Return the union of two records. A later ending wins, and a lift beats its ending."""
        by_age = sorted(
            (*self.flows, *other.flows),
            key=lambda flow: (-flow.at_ms, not flow.is_lifted, flow.orig, flow.reply, flow.mark),
        )
        newest: dict[tuple[bytes, bytes], EndedFlow] = {}
        for flow in by_age:
            newest.setdefault((flow.orig, flow.reply), flow)
        connections = [flow for flow in newest.values() if flow.is_tcp]
        others = [flow for flow in newest.values() if not flow.is_tcp]
        forgotten = [flow.at_ms for flow in connections[FLOWS_MAX:]]
        forgotten_ms = max(self.forgotten_ms, other.forgotten_ms, *forgotten)
        return EndedRecord((*connections[:FLOWS_MAX], *others[:FLOWS_MAX]), forgotten_ms)

    def after(self, known: EndedRecord) -> EndedRecord:
        """Return the record with its endings dated after all `known` ones, whatever the clocks."""
        first_ms = max((flow.at_ms for flow in known.flows), default=0) + 1
        flows = (
            flow if flow.is_lifted else replace(flow, at_ms=max(flow.at_ms, first_ms))
            for flow in self.flows
        )
        return replace(self, flows=tuple(flows))

    def is_complete(self, *, now_ms: int) -> bool:
        """Return True if no connection was forgotten whose ends may still be waiting."""
        return not self.forgotten_ms or now_ms > self.forgotten_ms + IDLE_MS_MAX

    def shut_out(self) -> tuple[EndedFlow, ...]:
        """Return the flows whose peers are shut out."""
        return tuple(flow for flow in self.flows if not (flow.is_tcp or flow.is_lifted))

    def barred_keys(self) -> Iterator[bytes]:
        """Yield the packets that must not begin a flow. The rules judge a UDP peer's own."""
        for flow in self.flows:
            if flow.is_tcp:
                yield flow.orig
            if not flow.is_lifted:
                yield flow.reply


def record_of(entries: Iterable[FlowEntry], *, are_refused: bool, now_ms: int) -> EndedRecord:
    """Return the record of flows that are about to be ended.

    `are_refused` says that the policy ends them. Otherwise only TCP connections are recorded,
    because the policy lets the others begin again.
    """
    flows = []
    for entry in entries:
        if entry.key.zone == PROBE_ZONE:
            continue
        orig = entry.key.orig
        is_shut_out = are_refused and orig.proto in REVERSIBLE and orig.dport not in _DHCP_PORTS
        if orig.proto == IPPROTO_TCP or is_shut_out:
            flows.append(EndedFlow(key_of(orig), key_of(entry.reply), entry.mark, now_ms))
    return EndedRecord().merged(EndedRecord(tuple(flows)))


def lifting(flows: Iterable[EndedFlow]) -> EndedRecord:
    """Return the record that lets these peers in again."""
    return EndedRecord(tuple(replace(flow, is_lifted=True) for flow in flows))
