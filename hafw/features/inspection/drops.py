"""Read Suricata's reports of dropped packets, and end the TCP connections that it has blocked.

Only the engine remembers that it has blocked a connection, and the kernel does not report a
verdict. Another engine would see the retransmitted end of an attack without its beginning, and
pass it. So the conntrack entry is deleted. hafw-syncd deletes the replicas, and because TCP
tracking is strict, no gateway passes a packet of that connection again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import closing
from ipaddress import ip_address
from typing import Annotated, Literal

import msgspec

from hafw.base.flow import (
    AF_INET,
    AF_INET6,
    IPPROTO_TCP,
    IPS_DST_NAT,
    IPS_SRC_NAT,
    FlowEntry,
    FlowKey,
    Tuple,
    inverse,
    is_inspected,
    mark_group,
)
from hafw.base.ipc.untrusted import one_line
from sync.conntrack.replies import parse_dump
from sync.conntrack.table import DumpFilter, LocalConntrackTable

TALLY_S = 60.0
REASONS_MAX = 32
_Port = Annotated[int, msgspec.Meta(ge=0, le=0xFFFF)]


class _Drop(msgspec.Struct):
    """The details of a dropped packet. Other reasons concern only that packet."""

    reason: Literal["rules", "flow drop", "applayer error"]
    syn: bool


class _Record(msgspec.Struct):
    """A record of type `drop` in Suricata's EVE log."""

    drop: _Drop
    proto: Literal["TCP"]
    pkt_src: Literal["wire/pcap"]
    """Anybody can write the addresses of another's connection into a packet inside a tunnel."""
    src_ip: str
    src_port: _Port
    dest_ip: str
    dest_port: _Port


_DECODER = msgspec.json.Decoder(_Record)


class _Reason(msgspec.Struct):
    """Why the engine has dropped a packet."""

    reason: str = ""


class _AnyRecord(msgspec.Struct):
    """A record of type `drop`, for any protocol and reason."""

    drop: _Reason
    proto: str = ""
    src_ip: str = ""
    dest_ip: str = ""
    dest_port: _Port = 0


class DropTally:
    """The engine's drops by reason, for hafwd's log. Suricata can write only one drop log."""

    def __init__(self) -> None:
        self._found: dict[str, tuple[int, _AnyRecord]] = {}
        self._due = 0.0

    def add(self, line: bytes) -> None:
        """Count a line of the log, if it reports a drop."""
        try:
            record = msgspec.json.decode(line, type=_AnyRecord)
        except (ValueError, RecursionError):
            return
        count, first = self._found.get(record.drop.reason, (0, record))
        if count or len(self._found) < REASONS_MAX:
            self._found[record.drop.reason] = (count + 1, first)

    def take(self, *, now: float) -> list[dict[str, object]]:
        """Return the count and the first packet of each reason, at most once in `TALLY_S`."""
        if not self._found or now < self._due:
            return []
        self._due = now + TALLY_S
        rows: list[dict[str, object]] = []
        for reason, (count, first) in self._found.items():
            packet = f"{first.proto} from {first.src_ip} to {first.dest_ip} port {first.dest_port}"
            rows.append(
                {"reason": one_line(reason, 40), "packets": count, "first": one_line(packet, 120)}
            )
        self._found = {}
        return rows


def blocked_connection(line: bytes) -> Tuple | None:
    """Return the addresses of the packet, if a line of the log reports a blocked connection.

    A dropped SYN does not count. Conntrack passes one with any sequence number, so it may be
    forged, and every engine judges it alike.
    """
    try:
        record = _DECODER.decode(line)
        source = ip_address(record.src_ip)
        target = ip_address(record.dest_ip)
    except (ValueError, RecursionError):
        return None
    if record.drop.syn or source.version != target.version:
        return None
    family = AF_INET if source.version == 4 else AF_INET6
    ports = record.src_port, record.dest_port
    return Tuple(family, IPPROTO_TCP, source.packed, target.packed, *ports)


def end_connections(packets: Collection[Tuple], groups: Collection[int]) -> tuple[int, set[Tuple]]:
    """Delete the inspected flows of these packets, in these groups. Raises KernelError.

    Returns their number, and the packets whose flows were not found by a lookup.
    """
    keys = [FlowKey(0, way) for packet in packets for way in (packet, inverse(packet))]
    with closing(LocalConntrackTable()) as table:
        found = _flows_of(packets, table.get(keys))
        return table.delete(_keys_in(groups, found.values())), {*packets} - found.keys()


def end_hairpin_connections(packets: Collection[Tuple], groups: Collection[int]) -> int:
    """Do as `end_connections` for flows that have both addresses translated.

    Neither tuple of such a flow is what the engine sees, so the kernel must walk its table.
    """
    with closing(LocalConntrackTable()) as table:
        chunks = table.dump(DumpFilter(status=IPS_SRC_NAT | IPS_DST_NAT))
        found = _flows_of(
            packets, (entry for chunk in chunks for entry in parse_dump(chunk).entries)
        )
        return table.delete(_keys_in(groups, found.values()))


def _keys_in(groups: Collection[int], entries: Iterable[FlowEntry]) -> list[FlowKey]:
    """Return the distinct keys of the entries that are in one of the groups, or in no group."""
    return [*{entry.key for entry in entries if mark_group(entry.mark) in (0, *groups)}]


def _flows_of(packets: Collection[Tuple], entries: Iterable[FlowEntry]) -> dict[Tuple, FlowEntry]:
    """Return each packet's inspected flow. Packets have the hosts' real addresses."""
    found: dict[Tuple, FlowEntry] = {}
    for entry in entries:
        client = entry.key.orig
        server = entry.reply
        if client.proto == IPPROTO_TCP and is_inspected(entry.mark):
            ends = client.src, server.src, client.sport, server.sport
            sent = Tuple(client.family, IPPROTO_TCP, *ends)
            found |= {way: entry for way in (sent, inverse(sent)) if way in packets}
    return found
