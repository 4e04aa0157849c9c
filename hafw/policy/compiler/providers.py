"""The rules of table hafw_policy for the lines of `providers` (ADR 0085). Pure.

A line's DHCP clients need no rule in the policy, and no rule can stop them. Router advertisements
and neighbour discovery pass on every interface (`hafw.policy.compiler.filter`).
"""

from __future__ import annotations

from hafw.config.providers import line_interface
from hafw.policy.compiler.expressions import (
    ACCEPT,
    DROP,
    Expression,
    TableWriter,
    address_in,
    count,
    family_is,
    iifname,
    in_network,
    oifname,
    one_of,
    payload,
)
from hafw.policy.compiler.gateway_view import LINK_LOCAL, GatewayView
from hafw.policy.sets.line_addresses import RETIRED_SET

_DHCP_PORTS = {4: (68, 67), 6: (546, 547)}
"""The UDP ports of the client and of the server (RFC 2131, RFC 8415)."""
_DHCP_COMMENT = "DHCP of a provider"
_RETIRED_COUNTER = "retired_source"


def drop_beside_lines(table: TableWriter, site: GatewayView) -> None:
    """Add the raw rule that drops IP packets on the interfaces below a line.

    These interfaces are in no zone, so a rule for `any` would accept what the line's zone refuses.
    """
    devices = [site.device(segment) for segment in site.segments if segment in site.bare_segments]
    devices += [line_interface(name) for name, line in site.providers.items() if line.pppoe]
    if devices:
        table.rule("raw_prerouting", iifname(one_of(sorted(devices))), DROP, comment="no line")


def accept_dhcp(table: TableWriter, site: GatewayView) -> None:
    """Add the input and output rules that accept the packets of the lines' DHCP clients."""
    for matches in _dhcp_replies(site):
        table.rule("input", *matches, ACCEPT, comment=_DHCP_COMMENT)
    for family, (client, server) in _DHCP_PORTS.items():
        if dhcp_interfaces(site, family):
            # `oifname` is the interface of the first lookup, which may be another line's.
            by_line = oifname(one_of(sorted(site.line_interfaces)))
            ports = payload("udp", "sport", client), payload("udp", "dport", server)
            table.rule("output", by_line, family_is(family), *ports, ACCEPT, comment=_DHCP_COMMENT)


def ignore_own_advertisements(table: TableWriter, site: GatewayView) -> None:
    """Add the input rule that keeps a network manager from taking the cluster for its router."""
    routers = [address for address in site.all_vips(6) if address.is_link_local]
    from_cluster = address_in("saddr", routers, 6)
    if site.delegated and from_cluster:
        ports = iifname(one_of(sorted({site.device(segment) for segment in site.delegated})))
        advertisement = payload("icmpv6", "type", "nd-router-advert")
        table.prepend("input", ports, advertisement, from_cluster, DROP)


def reject_retired_sources(table: TableWriter, site: GatewayView) -> None:
    """Add the forward rule that tells a host to stop using a lost network (RFC 7084, L-14).

    It must precede the rule for established flows, whose replies can no longer arrive.
    """
    if devices := site.ingress_devices(site.delegated):
        table.counter(_RETIRED_COUNTER)
        retired = payload("ip6", "saddr", f"@{RETIRED_SET}")
        reject = {"reject": {"type": "icmpv6", "expr": "policy-fail"}}
        matches = retired, iifname(one_of(devices)), count(_RETIRED_COUNTER)
        table.rule("forward", *matches, reject, comment="the provider has withdrawn this prefix")


def exempt_dhcp_from_nat(table: TableWriter, site: GatewayView) -> None:
    """Add the NAT rules that keep a forward of all ports from taking the replies of DHCP."""
    for matches in _dhcp_replies(site):
        table.rule("nat_prerouting", *matches, ACCEPT, comment=_DHCP_COMMENT)


def _dhcp_replies(site: GatewayView) -> list[list[Expression]]:
    """Return the conditions for the replies of the providers' DHCP servers."""
    found = []
    for family, (client, server) in _DHCP_PORTS.items():
        if interfaces := dhcp_interfaces(site, family):
            matches = [iifname(one_of(interfaces))]
            if family == 4:
                matches += [family_is(4), payload("udp", "sport", server)]
            else:
                # Only a neighbour reaches a link-local address. A relay may have any source.
                matches.append(in_network("daddr", LINK_LOCAL))
            found.append([*matches, payload("udp", "dport", client)])
    return found


def dhcp_interfaces(site: GatewayView, family: int) -> list[str]:
    """Return the interfaces of the lines that use DHCP for an IP version."""
    found = []
    for name, provider in site.providers.items():
        if provider.dhcp if family == 4 else provider.delegate:
            found.append(site.egress_device(name))
    return sorted(found)
