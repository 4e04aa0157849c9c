"""The rules of table hafw_policy for `marks` and for choosing the uplink of a flow. Pure.

=================== ========================================================================
marks (-90)         Prerouting, after DNAT. The first packet sets the flow's mark and uplink
                    (`hafw.policy.schema.marks`); every packet copies them from the ct mark.
mark_flow, marks_N  The entries of `marks`.
take_NAME           Assigns this uplink to the flow, unless the uplink is down.
uplinks_output      Routes local replies, and local packets from an uplink's addresses.
uplinks_done        Postrouting. Clears the uplink from the packet mark; otherwise a tunnel
                    would route its outer packet by it.
=================== ========================================================================

The ruleset does not know which uplinks are down or which networks are internal. It asks the
routing tables, which hafwd maintains from the sets uplinks4 and uplinks6
(`hafw.features.uplinks.routing`).

Chain first_packets has already handled the gate's handover mark. A packet that the gate has not
let in is left unchanged.
"""

from __future__ import annotations

from itertools import product

from hafw.base.flow import UPLINK_ID_MAX, UPLINK_SHIFT, USER_MARK_MASK
from hafw.kernel.rules import UPLINK_ASKED, UPLINK_BITS, uplink_mark
from hafw.policy.compiler.expressions import (
    ACCEPT,
    Expression,
    TableWriter,
    address_in,
    count,
    ct_mark_is,
    ct_not_confirmed,
    ct_state,
    family_is,
    goto,
    iifname,
    jump,
    mark_set,
    meta,
    meta_mark_is,
    oifname,
    one_of,
    payload,
)
from hafw.policy.compiler.gate_marks import SHUT_MARK
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.matches import rule_matches
from hafw.policy.compiler.names import CHECKED_UPLINK_SET, LINE_ROUTERS, router_mac_set
from hafw.policy.compiler.nat import by_weight, rule_comment
from hafw.policy.compiler.zones import zone_cases
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.marks import Mark, uplink_id
from hafw.policy.sets.line_addresses import address_set

_ALL = 0xFFFFFFFF
_CT_UPLINK_MASK = UPLINK_ID_MAX << UPLINK_SHIFT
_PACKET_MARK: Expression = {"meta": {"key": "mark"}}


def add_mark_rules(table: TableWriter, site: GatewayView) -> None:
    """Add the chains for `marks` and `uplinks`.

    Every packet passes these chains, so they are omitted if the policy uses neither key.
    """
    policy = site.policy
    uplinks = [name for name, uplink in policy.uplinks.items() if site.has(uplink.segment)]
    items = list(enabled(policy.marks))
    if not (items or uplinks):
        return
    table.base_chain("marks", "prerouting", -90)
    table.chain("mark_flow")
    table.rule("marks", meta("mark", SHUT_MARK), ACCEPT)
    table.rule("marks", ct_state("new"), ct_not_confirmed(), jump("mark_flow"))
    for mark in sorted({item.mark for _, item in items if item.mark}):
        table.rule(
            "marks", ct_mark_is(site.names.mark_mask, mark), _set_packet_mark(USER_MARK_MASK, mark)
        )
    if uplinks:
        table.base_chain("uplinks_output", "output", -90, of="route")
        table.base_chain("uplinks_done", "postrouting", -200)
        _add_router_sets(table, site, uplinks)
    for name in uplinks:
        _add_uplink_rules(table, site, name)
    for place in dict.fromkeys(policy.uplinks[name].segment for name in uplinks):
        _assign_inbound_flows(table, site, place)
    for name in sorted(uplinks):
        if policy.uplinks[name].segment in site.cluster.devices:
            _keep_local_flows_on(table, site, name)
    for number, item in items:
        chain = f"marks_{number}"
        comment = rule_comment(f"marks.{number}", item.comment)
        table.chain(chain)
        ways = zone_cases(site, item.from_, "in")
        for (family, matches), (ingress, only) in product(rule_matches(site, item), ways):
            if {only, family} != {4, 6}:
                table.rule("mark_flow", *ingress, *matches, count(), goto(chain), comment=comment)
        if item.mark:
            table.rule(chain, mark_set(_ALL ^ site.names.mark_mask, item.mark), comment=comment)
        for conditions, name in _uplink_choices(item):
            if name in uplinks:
                undecided = ct_mark_is(_CT_UPLINK_MASK, 0)
                table.rule(chain, undecided, *conditions, jump(f"take_{name}"), comment=comment)


def _set_packet_mark(bits: int, value: int) -> Expression:
    """Return a statement that writes `value` into the given bits of the packet mark."""
    kept = {"&": [_PACKET_MARK, _ALL ^ bits]}
    return {"mangle": {"key": _PACKET_MARK, "value": {"|": [kept, value]} if value else kept}}


def _uplink_choices(item: Mark) -> list[tuple[list[Expression], str]]:
    """Return the uplinks of a `marks` entry with their conditions, in the order to try them.

    The uplink chosen by weight comes first, then those after it, then all unconditionally. The
    order in the YAML mapping is ignored, as it is in the policy's hash.
    """
    ordered = sorted((item.uplink or {}).items(), key=lambda share: (-share[1], share[0]))
    shares = [(name, weight) for name, weight in ordered if weight]
    weighted = [
        ([family_is(family), *conditions], name)
        for family in ((4, 6) if len(shares) > 1 else ())
        for conditions, name in by_weight(shares, family, sticky=item.sticky)
    ]
    return [*weighted, *(([], name) for name, _ in ordered)]


def _add_router_sets(table: TableWriter, site: GatewayView, uplinks: list[str]) -> None:
    """Add the sets uplinks4 and uplinks6, from which hafwd reads each uplink's id, interface and
    router, and a set for each uplink that a check names.

    Keeping them in the ruleset means that they always match the loaded policy.
    """
    checked = {check.uplink for check in site.cluster.checks.values()}
    for name in filter(checked.__contains__, uplinks):
        way = [uplink_id(site.policy, name), site.egress_device(site.policy.uplinks[name].segment)]
        table.set(CHECKED_UPLINK_SET.format(name), ["mark", "ifname"], [{"concat": way}])
    for family, none in ((4, "0.0.0.0"), (6, "::")):
        rows = []
        for name in uplinks:
            uplink = site.policy.uplinks[name]
            way = [uplink_id(site.policy, name), site.egress_device(uplink.segment)]
            if provider := site.cluster.providers.get(uplink.segment):
                routers = [LINE_ROUTERS[family]] if family == 4 or provider.delegate else []
            elif uplink.via:
                routers = [str(router) for router in uplink.via if router.version == family]
            else:
                routers = [none]
            rows += [{"concat": [*way, router]} for router in routers]
        table.set(f"uplinks{family}", ["mark", "ifname", f"ipv{family}_addr"], rows)


def _uplinks_on(site: GatewayView, place: str) -> list[str]:
    """Return the uplinks on a segment or device, first those that `marks` prefer."""
    preferred = [
        name for _, item in enabled(site.policy.marks) for _, name in _uplink_choices(item)
    ]
    names = dict.fromkeys([*preferred, *sorted(site.policy.uplinks)])
    return [name for name in names if site.policy.uplinks[name].segment == place]


def _assign_inbound_flows(table: TableWriter, site: GatewayView, place: str) -> None:
    """Add the rules that give a flow the uplink by which its first packet has arrived.

    If several routers share the interface, the source MAC tells them apart. A frame from another
    MAC, as a VRRP router sends, gets the preferred uplink. The last rule that matches decides.
    """

    def assign(name: str, *matches: Expression) -> None:
        """Add a rule that gives this uplink to the flows that match."""
        take = mark_set(_ALL ^ _CT_UPLINK_MASK, uplink_id(site.policy, name) << UPLINK_SHIFT)
        table.rule("mark_flow", arrives, *matches, take, comment=f"uplinks.{name}")

    arrives = iifname(one_of([site.egress_device(place), *site.virtual_devices(place)]))
    names = _uplinks_on(site, place)
    assign(names[0])
    for name in reversed(names) if len(names) > 1 else ():
        for router in site.policy.uplinks[name].via or ():
            macs = router_mac_set(uplink_id(site.policy, name), router.version)
            # The flag exempts the elements from the comparison of the ruleset.
            table.set(macs, "ether_addr", [], flags=["timeout"])
            assign(name, family_is(router.version), payload("ether", "saddr", f"@{macs}"))


def _keep_local_flows_on(table: TableWriter, site: GatewayView, name: str) -> None:
    """Add the rule that assigns an uplink to the local flows that begin on its device.

    Such a flow then stays there when the default route changes. On a segment, the source address
    does that, but the addresses of a device are not known here. Call this after
    `_add_uplink_rules`, whose choice comes first.
    """
    table.rule(
        "uplinks_output",
        oifname(site.egress_device(site.policy.uplinks[name].segment)),
        ct_state("new"),
        ct_not_confirmed(),
        meta_mark_is(UPLINK_BITS, 0),
        mark_set(_ALL ^ _CT_UPLINK_MASK, uplink_id(site.policy, name) << UPLINK_SHIFT),
        ACCEPT,
        comment=f"uplinks.{name}",
    )


def _add_uplink_rules(table: TableWriter, site: GatewayView, name: str) -> None:
    """Add the rules that assign flows to one uplink and route their packets through it."""

    def rule(chain: str, *parts: Expression) -> None:
        """Add a rule with this uplink's name as its comment."""
        table.rule(chain, *parts, comment=f"uplinks.{name}")

    number = uplink_id(site.policy, name)
    place = site.policy.uplinks[name].segment
    device = site.egress_device(place)
    mark = uplink_mark(number)
    devices = [device, *site.virtual_devices(place)]
    take = mark_set(_ALL ^ _CT_UPLINK_MASK, number << UPLINK_SHIFT)
    taken = ct_mark_is(site.names.uplink_mask, number << UPLINK_SHIFT)
    steer = _set_packet_mark(UPLINK_BITS, mark)
    unsteer = _set_packet_mark(UPLINK_BITS, 0)

    table.chain(f"take_{name}")
    way = {"fib": {"result": "oifname", "flags": ["daddr", "mark"]}}
    routed = {"match": {"op": "==", "left": way, "right": device}}
    rule(f"take_{name}", _set_packet_mark(UPLINK_BITS, mark | UPLINK_ASKED), routed, count(), take)
    rule(f"take_{name}", unsteer)
    rule("marks", taken, iifname(one_of(devices), "!="), steer)
    rule("uplinks_output", taken, steer, ACCEPT)
    rule("uplinks_done", meta_mark_is(UPLINK_BITS, mark), unsteer)

    # The source address of a local flow does not tell the routers of one segment apart.
    if name == _uplinks_on(site, place)[0]:
        own = site.node.segments[place].addresses if place in site.node.segments else []
        addresses = [
            a for a in (*site.vips_on([place]), *(a.ip for a in own)) if not a.is_link_local
        ]
        if provider := site.cluster.providers.get(place):
            for family in (4, 6) if provider.delegate else (4,):
                protocol = "ip" if family == 4 else "ip6"
                from_line = payload(protocol, "saddr", f"@{address_set(place, family)}")
                rule("uplinks_output", from_line, oifname(one_of([device, "lo"]), "!="), steer)
        tunnel_ports = {each.vip_port for each in site.cluster.devices.values() if each.vip_port}
        for family in (4, 6):
            if source := address_in("saddr", addresses, family):
                rule("uplinks_output", source, oifname(one_of([*devices, "lo"]), "!="), steer)
                # wireguard-go answers by the interface of the request (IP_PKTINFO), and a virtual
                # MAC interface has no route. A flow that began here has no uplink in its mark.
                for port in sorted(tunnel_ports):
                    from_tunnel = payload("udp", "sport", port)
                    rule("uplinks_output", source, from_tunnel, oifname("@virtual"), steer)
