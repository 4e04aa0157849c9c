"""The addresses that come from `providers` at run time, and the nft sets that hold them. Pure.

A set's name says what belongs in it. So hafwd, a policy load and a sandbox can all fill the sets
of any ruleset without reading its policy.

============================= =================================================================
line_address_PROVIDER_4, _6   the public addresses of one line
line_source_PROVIDER          a map to the IPv4 address of one line, for source NAT
line_network_SEGMENT          the segment's /64 of the delegated prefix
line_host_SEGMENT_SUFFIX      one host in that /64, with its last 64 bits in hexadecimal
line_prefix                   the whole delegated prefix
line_retired                  the networks that the segments have lost
line_vips4, line_own6, ...    the additions to the fixed sets in `EXTENDED_SETS`
============================= =================================================================
"""

from __future__ import annotations

import re
from ipaddress import IPv6Address, IPv6Network, collapse_addresses

import msgspec

from hafw.config.model import ClusterConfig
from hafw.kernel import uapi

PREFIX_SET = "line_prefix"
RETIRED_SET = "line_retired"
EXTENDED_SETS = {
    "vips4": "line_vips4",
    "vips6": "line_vips6",
    "translated4": "line_vips4",
    "translated6": "line_vips6",
    "gateways6": "line_gateways6",
    "own6": "line_own6",
    "adjacent_gateways6": "line_adjacent6",
}
"""The fixed sets of the ruleset, each with the set of its members that come from a provider."""
_GATEWAY_HOSTS = 0x0141_0000
"""The last 64 bits of a gateway's address in a delegated network are this plus the node's id."""
_IFNAMSIZ = 16
_SOURCE_PREFIX = "line_source_"
_SET_NAME = re.compile(
    r"line_(prefix|retired|vips[46]|gateways6|own6|adjacent6"
    r"|(network|source)_[a-z0-9]+|address_[a-z0-9]+_[46]|host_[a-z0-9]+_[0-9a-f]{1,16})"
)

Element = tuple[bytes, bool]
"""The key of a set element, and whether it is the end of an interval."""


class LineAddresses(msgspec.Struct, frozen=True):
    """What the ruleset must know about the providers' lines now."""

    public: dict[str, tuple[bytes, ...]] = {}
    """The packed addresses of each provider's line."""
    prefix: IPv6Network | None = None
    networks: dict[str, IPv6Network] = {}
    """The /64 that each segment has in the prefix."""
    retired: tuple[IPv6Network, ...] = ()

    def gateways(self, cluster: ClusterConfig) -> dict[IPv6Address, tuple[str, str]]:
        """Return each gateway's address in each /64, with the gateway and the segment."""
        found = {}
        for name, node in cluster.nodes.items():
            for segment, network in self.networks.items():
                if node.role == "gateway" and segment in node.segments:
                    found[gateway_address(network, node.id)] = name, segment
        return found


def gateway_address(network: IPv6Network, node_id: int) -> IPv6Address:
    """Return a gateway's own address in a delegated network."""
    return network[_GATEWAY_HOSTS + node_id]


def is_line_set(name: str) -> bool:
    """Return True if a set is one of these, and not one that an nft file has declared."""
    return bool(_SET_NAME.fullmatch(name))


def address_set(provider: str, family: int) -> str:
    """Return the name of the set with a line's addresses of one IP version."""
    return f"line_address_{provider}_{family}"


def source_map(provider: str) -> str:
    """Return the name of the map from `meta nfproto` to a line's IPv4 address."""
    return f"{_SOURCE_PREFIX}{provider}"


def mapped_address(name: str, lines: LineAddresses, cluster: ClusterConfig) -> bytes:
    """Return the address that a `source_map` must have, or b"" without one and for any set."""
    if not name.startswith(_SOURCE_PREFIX):
        return b""
    addresses = _public(lines, cluster, [name.removeprefix(_SOURCE_PREFIX)], 4)
    return addresses[0] if addresses else b""


def network_set(segment: str) -> str:
    """Return the name of the set with a segment's delegated network."""
    return f"line_network_{segment}"


def host_set(segment: str, suffix: int) -> str:
    """Return the name of the set with the address of one host in a segment's delegated network."""
    return f"line_host_{segment}_{suffix:x}"


def set_elements(
    name: str, lines: LineAddresses, cluster: ClusterConfig, node: str
) -> list[Element]:
    """Return the elements that one of the sets must have on a gateway, in ascending order."""
    networks: list[IPv6Network | None] = []
    keys: list[bytes] = []
    match name.split("_")[1:]:
        case ["prefix"]:
            networks = [lines.prefix, *lines.networks.values()]
        case ["retired"]:
            networks = [old for old in lines.retired if old not in lines.networks.values()]
        case ["network", segment]:
            networks = [lines.networks.get(segment)]
        case ["host", segment, suffix] if segment in lines.networks:
            keys = [lines.networks[segment][int(suffix, 16)].packed]
        case ["address", provider, family]:
            keys = _public(lines, cluster, [provider], int(family))
        case ["source", _] if mapped_address(name, lines, cluster):
            keys = [bytes([uapi.NFPROTO_IPV4])]
        case ["vips4" | "vips6"]:
            keys = _public(lines, cluster, list(cluster.providers), int(name[-1]))
        case ["gateways6" | "own6" | "adjacent6" as kind]:
            keys = _gateway_keys(kind, lines, cluster, node)
    elements = [(key, False) for key in sorted(set(keys))]
    for network in collapse_addresses(filter(None, networks)):
        first = network[0].packed
        if elements and elements[-1] == (first, True):
            elements.pop()  # The interval continues.
        else:
            elements.append((first, False))
        elements.append(((network[-1] + 1).packed, True))
    return elements


def _public(
    lines: LineAddresses, cluster: ClusterConfig, providers: list[str], family: int
) -> list[bytes]:
    """Return the addresses of some lines. A fixed address counts even before hafwd has set it."""
    found: list[bytes] = []
    for name in providers:
        found += lines.public.get(name, ())
        if (provider := cluster.providers.get(name)) and provider.address:
            found.append(provider.address.ip.packed)
    size = 4 if family == 4 else 16
    return [address for address in found if len(address) == size]


def _gateway_keys(
    kind: str, lines: LineAddresses, cluster: ClusterConfig, node: str
) -> list[bytes]:
    """Return the keys of a set with the gateways' own addresses, some after their interface."""
    ports = cluster.nodes[node].segments
    keys = []
    for address, (owner, segment) in lines.gateways(cluster).items():
        if (owner == node) != (kind == "own6"):
            continue
        if kind == "gateways6":
            keys.append(address.packed)
        elif segment in ports:
            keys.append(ports[segment].device.encode().ljust(_IFNAMSIZ, b"\0") + address.packed)
    return keys
