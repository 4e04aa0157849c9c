"""Report hosts that send to this gateway's own MAC, and connections that are misrouted. Shell.

The ruleset records both (`hafw.policy.compiler.sightings` and `route_checks`). A stray packet
proves nothing, so a warning needs several polls that each find new packets.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Iterable
from typing import NamedTuple

from hafw.base.conditions import Condition, paths
from hafw.base.ipc.messages import LeasedStatus
from hafw.config.model import ClusterConfig
from hafw.kernel import netlink, uapi
from hafw.kernel.nft.messages import TABLE_ATTRIBUTE, element_key, name_set, parse_elements
from hafw.kernel.nft.tables import open_query_socket
from hafw.policy.compiler.names import (
    LOST_REPLIES_SET,
    OWN_MAC_SENDERS_SET,
    POLICY_TABLE,
    SIGHTING_S,
)
from hafw.runtime.component import TICK_S, Component, LeasedPolled, NodeEvent

SIGHTINGS_MIN = 3
"""One short burst can be seen by two polls."""
OWN_MAC_S = 300.0
"""How long a sender is remembered. Its connections are at risk even while they are idle."""
LOST_REPLIES_S = 10.0
MISROUTED_S = 20.0
REMEMBERED_MAX = 256
_INET = netlink.nfgenmsg(uapi.NFPROTO_INET)
_NAME_BYTES = 16
_FAMILY_AT = 24
"""The place of the family in a key, after the interface and the padded MAC."""


class _Sender(NamedTuple):
    """A host that the ruleset has recorded. Only the set of lost replies tells the family."""

    segment: str
    mac: str
    family: int


class Sightings:
    """A count of how often each condition was seen, without a pause of `memory_s`. Pure."""

    def __init__(self, memory_s: float) -> None:
        self._memory_s = memory_s
        self._seen: dict[Condition, tuple[int, float]] = {}

    def update(self, found: Iterable[Condition], *, now: float) -> None:
        """Count the findings of one poll, and forget old ones."""
        for condition, (_, seen_at) in list(self._seen.items()):
            if now - seen_at > self._memory_s:
                del self._seen[condition]
        for condition in found:
            count, _ = self._seen.get(condition, (0, now))
            if count or len(self._seen) < REMEMBERED_MAX:
                self._seen[condition] = count + 1, now

    def confirmed(self) -> list[Condition]:
        """Return the conditions that were seen often enough, the oldest first."""
        return [found for found, (count, _) in self._seen.items() if count >= SIGHTINGS_MIN]


class SightingMonitor(Component):
    """The component that polls the ruleset's records, on ticks at which hafwd is awake anyway."""

    def __init__(self, config: ClusterConfig, node: str) -> None:
        self._is_gateway = config.nodes[node].role == "gateway"
        self._segments = {
            port.device: name
            for name, port in config.nodes[node].segments.items()
            if name not in config.routed.segments
        }
        self._groups = list(config.groups.values())
        self._senders = Sightings(OWN_MAC_S)
        self._lost_replies = Sightings(LOST_REPLIES_S)
        self._misrouted = Sightings(MISROUTED_S)
        self._misrouted_packets: int | None = None
        self._socket: socket.socket | None = None
        self._poll_at = 0.0

    def on_event(self, event: NodeEvent) -> None:
        """Read the records once in their lifetime."""
        now = time.monotonic()
        if not (self._is_gateway and isinstance(event, LeasedPolled) and now >= self._poll_at):
            return
        self._poll_at = now + SIGHTING_S - TICK_S / 2
        self._socket = self._socket or open_query_socket()
        try:
            senders = self._read_senders(self._socket, OWN_MAC_SENDERS_SET)
            repliers = self._read_senders(self._socket, LOST_REPLIES_SET)
            packets = _read_counter(self._socket, "misrouted")
        except (FileNotFoundError, PermissionError):
            return  # This release's policy is not loaded, which other components report.
        has_grown = self._misrouted_packets is not None and packets > self._misrouted_packets
        self._misrouted_packets = packets
        self._misrouted.update([paths.MISROUTED()] if has_grown else [], now=now)
        found = [paths.SENT_TO_OWN_MAC(segment=each.segment, mac=each.mac) for each in senders]
        self._senders.update(found, now=now)
        # The holder accepts the replies of its flows, so it has seen only stray packets.
        held = self._held_segments(event.status)
        lost = [
            paths.REPLIES_DROPPED(**each._asdict())
            for each in repliers
            if each.segment not in held
        ]
        self._lost_replies.update(lost, now=now)

    def conditions(self) -> list[Condition]:
        """Return the conditions, with one sender for each segment and family."""
        first: dict[tuple[str, ...], Condition] = {}
        for sender in (*self._lost_replies.confirmed(), *self._senders.confirmed()):
            fields = sender.fields
            first.setdefault((str(fields["segment"]), str(fields.get("family"))), sender)
        return [*first.values(), *self._misrouted.confirmed()]

    def close(self) -> None:
        """Close the netlink socket."""
        if self._socket is not None:
            self._socket.close()

    def _held_segments(self, status: LeasedStatus | None) -> set[str]:
        """Return the segments all of whose groups are ACTIVE on this gateway."""
        active = {group.group for group in status.groups if group.active} if status else set()
        held = set(self._segments.values())
        for group in self._groups:
            if group.index not in active:
                held.difference_update(group.segments)
        return held

    def _read_senders(self, sock: socket.socket, name: str) -> list[_Sender]:
        """Return the senders in a set that are on a segment. Raises OSError."""
        kind = netlink.NFTABLES | uapi.NFT_MSG_GETSETELEM
        query = _INET + name_set(POLICY_TABLE, name)
        keys: set[bytes] = set()
        for received in netlink.dump_datagrams(sock, kind, query):
            for _, body in received:
                keys.update(map(element_key, parse_elements(body[netlink.NFGENMSG_BYTES :])))
        found = []
        for key in sorted(keys):
            if segment := self._segments.get(netlink.text(key[:_NAME_BYTES])):
                mac = key[_NAME_BYTES : _NAME_BYTES + 6].hex(":")
                is_ipv6 = key[_FAMILY_AT : _FAMILY_AT + 1] == bytes([socket.AF_INET6])
                found.append(_Sender(segment, mac, 6 if is_ipv6 else 4))
        return found


def _read_counter(sock: socket.socket, name: str) -> int:
    """Return the packets of a named counter of the policy. Raises OSError."""
    query = _INET + netlink.string(TABLE_ATTRIBUTE, POLICY_TABLE)
    query += netlink.string(uapi.NFTA_OBJ_NAME, name)
    query += netlink.be32(uapi.NFTA_OBJ_TYPE, uapi.NFT_OBJECT_COUNTER)
    reply = netlink.request(sock, netlink.NFTABLES | uapi.NFT_MSG_GETOBJ, query)
    counter = netlink.attributes(reply[netlink.NFGENMSG_BYTES :])[uapi.NFTA_OBJ_DATA]
    return int.from_bytes(netlink.attributes(counter)[uapi.NFTA_COUNTER_PACKETS])
