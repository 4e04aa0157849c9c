"""Decide which interfaces the fast path may serve. Shell.

It serves a segment's interface only while every chain, qdisc, tc filter, tcx program and IPsec
policy that could see the interface's packets is known to be harmless. Anything else is an
*obstacle*. hafw's own rules treat all established packets of a flow alike.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path

from hafw.base.conditions.syncd import OBSTACLE_ADVICE
from hafw.base.ipc.messages import FastPathPermit
from hafw.config.attraction import cached_interfaces
from hafw.config.model import ClusterConfig
from hafw.kernel import uapi
from hafw.kernel.netlink import attributes, be32, dump, dump_nftables, text
from hafw.kernel.nft.bypassed_chains import (
    ServedInterface,
    chain_obstacles,
    served_interfaces,
    timeout_obstacle,
)
from hafw.kernel.nft.messages import parsing
from hafw.kernel.nft.rule_walk import TableWalk
from hafw.kernel.nft.tables import (
    BOOT_TABLE,
    INSPECTION_TABLE,
    OWN_TABLES,
    START_TABLE,
    dormant_tables,
)
from hafw.kernel.rtnetlink import DUMP_REQUESTS, LinkMessage, parse_link
from hafw.kernel.traffic_control import TrafficControl
from hafw.kernel.xfrm import uncacheable_policy

OBSTACLES_MAX = 32
"""With more obstructed interfaces the whole fast path is off, which keeps the messages short."""
_TIMEOUTS = be32(uapi.NFTA_OBJ_TYPE, uapi.NFT_OBJECT_CT_TIMEOUT)
_PAIRS = ("veth", "netkit")
"""The kinds of interface whose IFLA_LINK is a peer, and not an interface below."""


def check_machine(config: ClusterConfig, node_name: str) -> FastPathPermit:
    """Return where the fast path may be used now. Raises KernelError or OSError."""
    if config.vrf:
        return FastPathPermit("it does not support VRFs")
    with parsing("the obstacles of the fast path"):
        why_not = uncacheable_policy()
        if why_not or config.fast_path.bypass_rules:
            return FastPathPermit(why_not)
        objects = (content for _, content in dump_nftables(uapi.NFT_MSG_GETOBJ, query=_TIMEOUTS))
        if why_not := _legacy_table() or timeout_obstacle(objects):
            return FastPathPermit(why_not + OBSTACLE_ADVICE)
        interfaces = cached_interfaces(config, node_name)
        links = _read_links()
        served = [_with_lower(interface, links) for interface in served_interfaces(interfaces)]
        obstacles = _tc_obstacles(served, links)
        obstacles |= _nft_obstacles([other for other in served if other.name not in obstacles])
    segments = {interface.segment for interface in interfaces if interface.parent not in obstacles}
    # Hardly any flow arrives and leaves by the same segment.
    if obstacles and (len(segments) < 2 or len(obstacles) > OBSTACLES_MAX):
        return FastPathPermit(next(iter(obstacles.values())) + OBSTACLE_ADVICE)
    return FastPathPermit("", obstacles)


def _legacy_table() -> str:
    """Describe a table of iptables-legacy that sees every packet. Its rules are not read."""
    for family in ("ip", "ip6"):
        with suppress(FileNotFoundError):
            names = Path(f"/proc/thread-self/net/{family}_tables_names").read_text("ascii")
            if others := sorted(set(names.split()) - {"nat"}):
                return f"it would bypass the table {others[0]} of {family}tables-legacy"
    return ""


def _read_links() -> dict[str, LinkMessage]:
    """Return all interfaces by name."""
    query = DUMP_REQUESTS[uapi.RTM_GETLINK]
    dumped = dump(uapi.NETLINK_ROUTE, uapi.RTM_GETLINK, query, "interfaces")
    return {link.name: link for _, body in dumped if (link := parse_link(body))}


def _with_lower(interface: ServedInterface, links: Mapping[str, LinkMessage]) -> ServedInterface:
    """Add the parents of VLANs, and the ports of bonds and bridges, below an interface."""
    stack = [links[interface.name]] if interface.name in links else []
    for upper in stack:  # The list grows during the loop.
        for link in links.values():
            is_parent = link.index == upper.parent_index and upper.kind not in _PAIRS
            if (is_parent or link.master_index == upper.index) and link not in stack:
                stack.append(link)
    return interface._replace(
        lower=frozenset(link.name for link in stack[1:]),
        is_bridged=any(link.kind == "bridge" for link in stack),
    )


def _tc_obstacles(
    served: Sequence[ServedInterface], links: Mapping[str, LinkMessage]
) -> dict[str, str]:
    """Return the interfaces that traffic control keeps slow, each with the first reason."""
    control = TrafficControl()

    def reasons(interface: ServedInterface) -> Iterator[str]:
        """Describe each obstacle on the interface, above it and below it."""
        for name in sorted(links.keys() & interface.virtual):
            for obstacle in control.ingress_obstacles(links[name].index, name):
                yield f"it would bypass {obstacle} on {name}"
        for name in sorted(links.keys() & {interface.name, *interface.lower}):
            for obstacle in control.egress_obstacles(links[name].index, name):
                yield f"{obstacle} on {name} may need each packet's conntrack entry"

    first = {interface.name: next(reasons(interface), "") for interface in served}
    return {name: reason for name, reason in first.items() if reason}


def _nft_obstacles(served: Sequence[ServedInterface]) -> dict[str, str]:
    """Return the interfaces that the tables of nft files and other programs keep slow."""
    found: dict[str, str] = {}
    walks = cache(TableWalk)
    dormant = dormant_tables()
    for family, content in list(dump_nftables(uapi.NFT_MSG_GETCHAIN)):
        chain = attributes(content)
        table = text(chain[uapi.NFTA_CHAIN_TABLE])
        # `hafw.policy.nft_files.fast_path` checks the chains that files add to hafw's own table.
        is_ours = family == uapi.NFPROTO_INET and table in (*OWN_TABLES, BOOT_TABLE, START_TABLE)
        if not is_ours and table != INSPECTION_TABLE and (family, table) not in dormant:
            remaining = (interface for interface in served if interface.name not in found)
            found |= chain_obstacles(walks(family, table), chain, remaining)
    return found
