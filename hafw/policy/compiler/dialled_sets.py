"""The sets that hold the peers which have dialled a VIP or a provider (ADR 0062). Pure.

hafwd reads and writes these sets, and must not load the compiler and the policy's schema for that.
Their rules are therefore in `hafw.policy.compiler.dialled`.
"""

from __future__ import annotations

from collections.abc import Collection
from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple

from hafw.config.model import ClusterConfig
from hafw.policy.compiler.names import DIALLED_PREFIX

VIPS_MAX = 4
"""How many VIPs of a segment and IP version are told apart. Each costs a lookup per packet."""
REMEMBERED_S = 86_400
"""How long a silent peer stays in a set."""


class DialledSet(NamedTuple):
    """The set of the senders that have dialled one VIP or provider at the port of one tunnel."""

    name: str
    segment: str
    """The VIP's segment, or the provider."""
    vip: IPv4Address | IPv6Address | None
    """None for a provider."""

    @property
    def label(self) -> str:
        """What the gateways report as `dialled` for a member."""
        return str(self.vip or self.segment)

    @property
    def family(self) -> int:
        """The IP version of the members."""
        return self.vip.version if self.vip else 4

    @property
    def source_map(self) -> str:
        """The name of the map from the tunnel's port to a provider's address."""
        return f"{self.name}_source"


def dialled_sets(
    cluster: ClusterConfig, device: str, uplink_segments: Collection[str]
) -> list[DialledSet]:
    """Return the sets of an entry of `devices`.

    A segment's first VIP is the source of the packets that leave there anyway. It needs a set only
    on an uplink, where the source decides the route.
    """
    config = cluster.devices[device]
    if config.group is None or config.vip_port is None:
        return []
    found = []
    for segment, vips in cluster.groups[config.group].routable_vips.items():
        first = 0 if segment in uplink_segments else 1
        for family in (4, 6):
            of_family = [vip for vip in vips if vip.version == family]
            for vip in of_family[first:VIPS_MAX]:
                name = f"{DIALLED_PREFIX}{device}_{vip.packed.hex()}"
                found.append(DialledSet(name, segment, vip))
    for provider in cluster.providers:
        if provider in uplink_segments and cluster.provider_group(provider) == config.group:
            name = f"{DIALLED_PREFIX}{device}_{provider}"
            found.append(DialledSet(name, provider, None))
    return found
