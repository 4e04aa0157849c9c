"""The rules of table hafw_policy that keep a connection in its tunnel (ADR 0062). Pure.

The policy accepts established flows on any interface, and routes and ip rules can vanish at any
time. So a flow's first packet records in conntrack labels by which tunnel it has left, and by
which one it has arrived. Later packets of that direction are dropped on every other interface.
The labels are replicated with the flow.

========= ====================================================================================
32        The flow has one of the next two labels. Other flows pay only for this test.
33, 34    The original direction, or the reply direction, must leave by a tunnel.
35 to 58  The tunnel of each direction, as six of twelve labels. No such code contains another.
========= ====================================================================================
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations, product
from typing import NamedTuple
from zlib import crc32

from hafw.config.gated_devices import name_matches
from hafw.config.model import ClusterConfig
from hafw.policy.compiler.cluster_rules import FIRST_PACKETS
from hafw.policy.compiler.expressions import (
    DROP,
    RETURN,
    Expression,
    TableWriter,
    count,
    ct,
    ct_not_confirmed,
    ct_state,
    iifname,
    jump,
    meta,
    oifname,
    one_of,
    payload,
)
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.names import (
    PLAIN_KINDS,
    TUNNEL_CHAIN,
    TUNNEL_COMMENT,
    TUNNEL_LABEL,
    VPN_KINDS,
)

COUNTERS = {"left_tunnel": "packets of a tunnel's flows that are routed to another interface"}
_CODE_LABELS = 12
_CODES = list(combinations(range(_CODE_LABELS), _CODE_LABELS // 2))
LABELS = range(TUNNEL_LABEL, TUNNEL_LABEL + 3 + 2 * _CODE_LABELS)
_RECORD = "record_tunnel"
_PRIORITY = 90
_IS_ROUTED_BACK: Expression = {
    "match": {
        "op": "==",
        "left": {"fib": {"result": "oif", "flags": ["saddr", "iif"]}},
        "right": True,
    }
}


class _Direction(NamedTuple):
    """The labels of one direction of a flow."""

    name: str
    bound: int
    first_of_code: int


_ORIGINAL = _Direction("original", LABELS[1], LABELS[3])
_REPLY = _Direction("reply", LABELS[2], LABELS[3 + _CODE_LABELS])


class Tunnel(NamedTuple):
    """A declared interface that may be a tunnel. Only its kind tells, unless it is WireGuard's."""

    interface: str
    """The name or pattern on one gateway."""
    identity: str
    """The name or pattern under `device`, which is equal on all gateways."""
    is_wireguard: bool

    def code(self, direction: _Direction) -> list[int]:
        """Return the labels that stand for this tunnel in one direction."""
        places = _CODES[crc32(self.identity.encode()) % len(_CODES)]
        return [direction.first_of_code + place for place in places]

    @property
    def vpn_kinds(self) -> list[str]:
        """The kinds that make it a VPN. A single PPP interface is a line to a provider."""
        return [*VPN_KINDS, "ppp"] if self.interface.endswith("*") else list(VPN_KINDS)


def tunnels_of(cluster: ClusterConfig, node: str) -> list[Tunnel]:
    """Return the entries of `devices` that are no providers, and the interfaces of wg-quick."""
    services = sorted(filter(None, (service.tunnel for service in cluster.services.values())))
    found = []
    for name, device in cluster.devices.items():
        if name not in cluster.providers:
            interface = device.on(node)
            is_wireguard = device.vip_port is not None or interface in services
            found.append(Tunnel(interface, device.device, is_wireguard))
    for interface in services:
        if not any(name_matches(tunnel.interface, interface) for tunnel in found):
            found.append(Tunnel(interface, interface, is_wireguard=True))
    return found


def has_lost_tunnel(labels: bytes | None, tunnels: list[Tunnel]) -> bool:
    """Return True if a flow's labels bind it to a tunnel that is none of these."""
    bits = int.from_bytes(labels or b"", "little")

    def has(*wanted: int) -> bool:
        return all(bits >> label & 1 for label in wanted)

    return any(
        has(TUNNEL_LABEL, direction.bound)
        and not any(has(*tunnel.code(direction)) for tunnel in tunnels)
        for direction in (_ORIGINAL, _REPLY)
    )


def add_tunnel_rules(table: TableWriter, site: GatewayView) -> None:
    """Add the rules that record a flow's tunnels, and those that drop its packets elsewhere.

    They are omitted without tunnels, because any rule with a label makes replication slower. The
    test is in postrouting, because chain output sees the route from before a change of the mark.
    """
    tunnels = tunnels_of(site.cluster, site.name)
    if not tunnels:
        return
    for name in COUNTERS:
        table.counter(name)
    table.base_chain("leaving", "postrouting", _PRIORITY)
    table.chain(_RECORD)
    table.chain(TUNNEL_CHAIN)
    table.rule("leaving", ct_not_confirmed(), jump(_RECORD))
    table.rule("leaving", _has_label(TUNNEL_LABEL), jump(TUNNEL_CHAIN))
    _record_exits(table, site, tunnels)
    _record_entries(table, site, tunnels)

    table.rule(TUNNEL_CHAIN, oifname("lo"), RETURN)
    for tunnel, direction in product(tunnels, (_ORIGINAL, _REPLY)):
        way = oifname(tunnel.interface), ct("direction", direction.name)
        table.rule(TUNNEL_CHAIN, *way, *map(_has_label, tunnel.code(direction)), RETURN)
    for direction in (_ORIGINAL, _REPLY):
        is_bound = ct("direction", direction.name), _has_label(direction.bound)
        table.rule(TUNNEL_CHAIN, *is_bound, count("left_tunnel"), DROP, comment=TUNNEL_COMMENT)


def _record_exits(table: TableWriter, site: GatewayView, tunnels: list[Tunnel]) -> None:
    """Add the rules that bind the original direction to the tunnel of its first packet."""
    table.rule(_RECORD, ct("direction", "reply"), RETURN)
    # A tunnel's outer packets may enter it for a moment, until its endpoint has a route.
    for device in site.cluster.devices.values():
        if device.vip_port:
            table.rule(_RECORD, meta("iif", 0), payload("udp", "sport", device.vip_port), RETURN)
    for tunnel in tunnels:
        kinds = one_of([*tunnel.vpn_kinds, *PLAIN_KINDS])
        is_tunnel = None if tunnel.is_wireguard else meta("oifkind", kinds)
        binding = _binding(tunnel, _ORIGINAL)
        table.rule(_RECORD, oifname(tunnel.interface), is_tunnel, *binding, RETURN)


def _record_entries(table: TableWriter, site: GatewayView, tunnels: list[Tunnel]) -> None:
    """Add the rules that bind the replies to the tunnel by which the first packet has arrived."""
    has_helpers = site.policy.helpers or any(rule.helper for rule in site.policy.enabled_rules)
    is_expected = ct_state("related"), ct_not_confirmed(), ct("direction", "original")
    for tunnel in tunnels:
        arrives = iifname(tunnel.interface)
        binding = _binding(tunnel, _REPLY)
        for conditions in _entry_conditions(tunnel):
            table.rule(FIRST_PACKETS, arrives, ct_state("new"), *conditions, *binding)
            if has_helpers:  # An expected flow may be translated already, and skip that chain.
                table.prepend("forward", *is_expected, arrives, *conditions, *binding)


def _entry_conditions(tunnel: Tunnel) -> Iterator[list[Expression]]:
    """Yield the alternative conditions under which replies must return through a tunnel.

    A plain tunnel may carry one direction by design, as from a service that filters floods.
    """
    if tunnel.is_wireguard:
        yield []
        return
    yield [meta("iifkind", one_of(tunnel.vpn_kinds))]
    yield [meta("iifkind", one_of(PLAIN_KINDS)), _IS_ROUTED_BACK]


def _binding(tunnel: Tunnel, direction: _Direction) -> list[Expression]:
    """Return the statements that bind one direction of a flow to a tunnel."""
    labels = TUNNEL_LABEL, direction.bound, *tunnel.code(direction)
    return [{"mangle": {"key": {"ct": {"key": "label"}}, "value": label}} for label in labels]


def _has_label(label: int) -> Expression:
    """Return a match for the flows that have a conntrack label."""
    return ct("label", label, "in")
