"""Decide to which group a packet on a routed segment belongs, by its addresses alone. Pure.

Both directions of a connection must get the same group on every gateway and in every release, so
neither the hash nor the table of buckets may ever change. ``bpf/steer.bpf.c`` makes the same
decision from the tables built here, and a test compares the two.
"""

from __future__ import annotations

import struct
from enum import IntEnum
from ipaddress import IPv4Network, IPv6Network, ip_network

from hafw.config.fields import Address
from hafw.config.model import ClusterConfig

BUCKETS = 1024


class AddressUse(IntEnum):
    """What an address is to the cluster. Of a packet's two addresses, the higher use decides."""

    OUTSIDE = 0
    INSIDE = 1
    """It is in `shards.inside`."""
    ASSIGNED = 2
    """It is in a group's `networks`."""
    VIP = 3
    LOCAL = 4
    """It is the gateway's own, so a packet to it belongs to no group."""


def bucket_of(address: Address) -> int:
    """Return the bucket of an inside host."""
    value = 0
    for word in struct.unpack("!4I", address.packed.rjust(16, b"\0")):
        value = (value ^ value >> 15 ^ word) * 0x9E3779B1 & 0xFFFFFFFF
    return ((value ^ value >> 15) * 0x9E3779B1 & 0xFFFFFFFF) * BUCKETS >> 32


def bucket_table(indexes: list[int]) -> bytes:
    """Return the group index of each bucket.

    Each group takes an equal part from the groups before it, so a group that is added at the end
    moves only the hosts that it gets.
    """
    shares = [list(range(BUCKETS))]
    for count in range(2, len(indexes) + 1):
        shares.append([max(shares, key=len).pop() for _ in range(BUCKETS // count)])
    table = bytearray(BUCKETS)
    for index, share in zip(indexes, shares, strict=False):
        for bucket in share:
            table[bucket] = index
    return bytes(table)


class Steering:
    """The assignment of addresses to groups, which is the same on all gateways."""

    def __init__(self, cluster: ClusterConfig) -> None:
        self._cluster = cluster
        groups = cluster.groups
        shards = cluster.shards
        self._names = {group.index: name for name, group in groups.items()}
        self.buckets = bucket_table(
            [groups[name].index for name in shards.groups] if shards else []
        )
        self.uses: dict[IPv4Network | IPv6Network, tuple[AddressUse, int]] = {
            network: (AddressUse.ASSIGNED, group.index)
            for group in groups.values()
            for network in group.networks
        }
        """The use and the group index of each network. The longest prefix counts."""
        for network in shards.inside if shards else ():
            if self._use_of(network)[0] is AddressUse.OUTSIDE:
                self.uses[network] = AddressUse.INSIDE, 0
        for group in groups.values():
            vips = [vip for vips in group.routable_vips.values() for vip in vips]
            for address in (*vips, *(entry.address.ip for entry in group.addresses)):
                self.uses[ip_network(address)] = AddressUse.VIP, group.index

    def groups_on(self, segment: str) -> list[int]:
        """Return the sorted indexes of the groups that have a segment."""
        return sorted(
            group.index for group in self._cluster.groups.values() if segment in group.vips
        )

    def group_of(self, segment: str, source: Address, destination: Address) -> str | None:
        """Return the group of a packet on a routed segment, or None if the segment has no group.

        For an ICMP error, `source` is the destination of the quoted packet.
        """
        ends = [self._claim(source), self._claim(destination)]
        _, _, index = ends[1] if ends[1][0] is AddressUse.VIP else max(ends)
        if not (present := self.groups_on(segment)):
            return None
        return self._names[index if index in present else present[0]]

    def _claim(self, address: Address) -> tuple[AddressUse, int, int]:
        """Return an address's use, its rank among those of equal use, and its group's index."""
        use, index = self._use_of(ip_network(address))
        if use is not AddressUse.INSIDE:
            return use, 0, index
        # Neighbouring buckets have the same group, so a fair rank has to shuffle them.
        bucket = bucket_of(address)
        return use, bucket * 633 % BUCKETS, self.buckets[bucket]

    def _use_of(self, network: IPv4Network | IPv6Network) -> tuple[AddressUse, int]:
        """Return the entry of `uses` with the longest prefix that covers a network."""
        lengths = sorted({known.prefixlen for known in self.uses}, reverse=True)
        wider = (
            network.supernet(new_prefix=length)
            for length in lengths
            if length <= network.prefixlen
        )
        return next(
            (self.uses[supernet] for supernet in wider if supernet in self.uses),
            (AddressUse.OUTSIDE, 0),
        )
