"""`marks`, and which uplink a flow takes. Part of table hafw_policy. Pure.

======================= ====================================================================
marks (-90)             prerouting, after dnat: a first packet gives its flow mark and uplink
                        (`hafw.policy.file.marks`); each packet gets them from its flow
mark_flow, marks_N      the entries of `marks`
take_NAME               gives the flow this uplink, unless it is down
uplinks_output          what the node says itself: answers, and from an uplink's addresses
uplinks_done            postrouting: the uplink leaves the packet's mark, or a tunnel would
                        route its own packet by it
======================= ====================================================================

The ruleset does not know which uplinks are down, nor which networks are inner ones. It asks the
routing tables, which hafwd keeps as the sets uplinks4 and uplinks6 say
(`hafw.node.machine.uplinks`).

Of the gate's packet marks, that of a hand-over has been judged before, in chain first_packets; a
packet that is shut out is not touched.
"""

from __future__ import annotations

from hafw.flow import USER_MARK_MASK
from hafw.kernel.rules import UPLINK_ASKED, UPLINK_BITS, uplink_mark
from hafw.policy.file.marks import UPLINK_ID_MAX, UPLINK_SHIFT, Mark, uplink_id
from hafw.policy.tables.expressions import (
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
)
from hafw.policy.tables.judged_devices import SHUT_MARK
from hafw.policy.tables.matches import rule_matches
from hafw.policy.tables.nat import by_weight, titled
from hafw.policy.tables.site import Site
from hafw.policy.tables.ways import by_zones

_ALL = 0xFFFFFFFF
_OF_FLOW = UPLINK_ID_MAX << UPLINK_SHIFT
_PACKET_MARK: Expression = {"meta": {"key": "mark"}}


def marks_part(table: TableWriter, site: Site) -> None:
    """Nothing for a policy without them: every packet passes here."""
    policy = site.policy
    uplinks = [name for name, uplink in policy.uplinks.items() if site.has(uplink.segment)]
    if not (policy.marks or uplinks):
        return
    table.base_chain("marks", "prerouting", -90)
    table.chain("mark_flow")
    table.rule("marks", meta("mark", SHUT_MARK), ACCEPT)
    table.rule("marks", ct_state("new"), ct_not_confirmed(), jump("mark_flow"))
    for mark in sorted({item.mark for item in policy.marks if item.mark}):
        table.rule("marks", ct_mark_is(site.names.mark_mask, mark), _write(USER_MARK_MASK, mark))
    if uplinks:
        table.base_chain("uplinks_output", "output", -90, of="route")
        table.base_chain("uplinks_done", "postrouting", -200)
        _routers(table, site, uplinks)
    for name in uplinks:
        _uplink(table, site, name)
    for number, item in enumerate(policy.marks):
        chain, comment = f"marks_{number}", titled(f"marks.{number}", item.comment)
        table.chain(chain)
        for _, matches in rule_matches(site, item):
            came = by_zones(site, item.from_, "in")
            table.rule("mark_flow", *came, *matches, count(), goto(chain), comment=comment)
        if item.mark:
            table.rule(chain, mark_set(_ALL ^ site.names.mark_mask, item.mark), comment=comment)
        for conditions, name in _choices(item):
            if name in uplinks:
                undecided = ct_mark_is(_OF_FLOW, 0)
                table.rule(chain, undecided, *conditions, jump(f"take_{name}"), comment=comment)


def _write(bits: int, value: int) -> Expression:
    """Into these bits of the packet's mark."""
    kept = {"&": [_PACKET_MARK, _ALL ^ bits]}
    return {"mangle": {"key": _PACKET_MARK, "value": {"|": [kept, value]} if value else kept}}


def _choices(item: Mark) -> list[tuple[list[Expression], str]]:
    """Uplinks in the order of trial: the one whose share it is, the following ones, then any. The
    order of a mapping does not count, as it does not in the policy's hash."""
    ordered = sorted((item.uplink or {}).items(), key=lambda share: (-share[1], share[0]))
    shares = [(name, weight) for name, weight in ordered if weight]
    drawn = [
        ([family_is(family), *conditions], name)
        for family in ((4, 6) if len(shares) > 1 else ())
        for conditions, name in by_weight(shares, family, sticky=item.sticky)
    ]
    return [*drawn, *(([], name) for name, _ in ordered)]


def _routers(table: TableWriter, site: Site, uplinks: list[str]) -> None:
    """For hafwd: id, device, router. In the ruleset, they are always those in force."""
    for family, none in ((4, "0.0.0.0"), (6, "::")):
        rows = []
        for name in uplinks:
            uplink = site.policy.uplinks[name]
            way = [uplink_id(site.policy, name), site.way_out(uplink.segment)]
            routers = [str(a) for a in uplink.via if a.version == family] if uplink.via else [none]
            rows += [{"concat": [*way, router]} for router in routers]
        table.set(f"uplinks{family}", ["mark", "ifname", f"ipv{family}_addr"], rows)


def _uplink(table: TableWriter, site: Site, name: str) -> None:
    def rule(chain: str, *parts: Expression) -> None:
        table.rule(chain, *parts, comment=f"uplinks.{name}")

    number, place = uplink_id(site.policy, name), site.policy.uplinks[name].segment
    device, mark = site.way_out(place), uplink_mark(number)
    devices = [device, *site.virtual_devices(place)]
    take = mark_set(_ALL ^ _OF_FLOW, number << UPLINK_SHIFT)
    taken = ct_mark_is(site.names.uplink_mask, number << UPLINK_SHIFT)
    steer, unsteer = _write(UPLINK_BITS, mark), _write(UPLINK_BITS, 0)

    table.chain(f"take_{name}")
    way = {"fib": {"result": "oifname", "flags": ["daddr", "mark"]}}
    routed = {"match": {"op": "==", "left": way, "right": device}}
    rule(f"take_{name}", _write(UPLINK_BITS, mark | UPLINK_ASKED), routed, count(), take)
    rule(f"take_{name}", unsteer)
    rule("marks", taken, iifname(one_of(devices), "!="), steer)
    rule("uplinks_output", taken, steer, ACCEPT)
    rule("uplinks_done", meta_mark_is(UPLINK_BITS, mark), unsteer)

    # Of two routers on one segment, nothing tells by which a packet came.
    if name == min(n for n, other in site.policy.uplinks.items() if other.segment == place):
        rule("mark_flow", iifname(one_of(devices)), take)
        own = site.node.segments[place].addresses if place in site.node.segments else []
        addresses = [
            a for a in (*site.vips_on([place]), *(a.ip for a in own)) if not a.is_link_local
        ]
        for family in (4, 6):
            if source := address_in("saddr", addresses, family):
                rule("uplinks_output", source, oifname(one_of([*devices, "lo"]), "!="), steer)
