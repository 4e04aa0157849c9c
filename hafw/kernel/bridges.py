"""Read and set which bridges pass their frames to the IP hooks of netfilter (br_netfilter).

A bridge does so for an IP version if the sysctl or the bridge's own option is on
(br_nf_pre_routing in net/bridge/br_netfilter_hooks.c).
"""

from __future__ import annotations

from typing import NamedTuple

from hafw.kernel import uapi
from hafw.kernel.netlink import attribute, attributes, change_routing, dump, host_number
from hafw.kernel.rtnetlink import DUMP_REQUESTS, IFINFOMSG, link_header, link_info, parse_link

SYSCTLS = {4: "net/bridge/bridge-nf-call-iptables", 6: "net/bridge/bridge-nf-call-ip6tables"}
"""The sysctl for each IP version. It exists only while the module br_netfilter is loaded."""
TAGGED_SYSCTL = "net/bridge/bridge-nf-filter-vlan-tagged"
"""Unless this is on, br_netfilter leaves frames with a VLAN tag alone."""
_OPTIONS = {4: uapi.IFLA_BR_NF_CALL_IPTABLES, 6: uapi.IFLA_BR_NF_CALL_IP6TABLES}


class Bridge(NamedTuple):
    """A bridge, and the IP versions for which its own option is on."""

    ifindex: int
    name: str
    filtered: frozenset[int]
    vlans: tuple[str, ...] = ()
    """The VLAN interfaces on top of the bridge."""


def read_bridges() -> list[Bridge]:
    """Return all bridges. Raises KernelError."""
    bridges = []
    vlans: dict[int, list[str]] = {}
    query = DUMP_REQUESTS[uapi.RTM_GETLINK]
    for _, body in dump(uapi.NETLINK_ROUTE, uapi.RTM_GETLINK, query, "links"):
        link = parse_link(body)
        if link is None or link.kind not in ("bridge", "vlan"):
            continue
        found = attributes(body[IFINFOMSG.size :])
        if link.kind == "bridge":
            options = attributes(attributes(found[uapi.IFLA_LINKINFO])[uapi.IFLA_INFO_DATA])
            enabled = (family for family, key in _OPTIONS.items() if host_number(options.get(key)))
            bridges.append(Bridge(link.index, link.name, frozenset(enabled)))
        elif uapi.IFLA_LINK_NETNSID not in found:
            vlans.setdefault(link.parent_index, []).append(link.name)
    return [bridge._replace(vlans=tuple(vlans.get(bridge.ifindex, ()))) for bridge in bridges]


def set_filtered(bridge: Bridge, families: frozenset[int]) -> None:
    """Switch a bridge's own option on for exactly these IP versions. Raises KernelError."""
    options = b"".join(
        attribute(key, bytes([family in families])) for family, key in _OPTIONS.items()
    )
    body = link_header(bridge.ifindex) + link_info("bridge", options)
    change_routing(uapi.RTM_NEWLINK, 0, body, f"the netfilter options of {bridge.name}")
