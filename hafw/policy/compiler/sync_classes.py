"""The rules of table hafw_policy for `sync: delayed` and `sync: never`. Pure.

syncd finds flows by the group in their ct mark, and group 0 means "not replicated". These rules
clear the group, so syncd needs no knowledge of sync classes and a flow is never half replicated.
The group is cleared after the first packet has passed NAT, which needs it
(`hafw.policy.compiler.nat`). The flow reports no events (`hafw.policy.compiler.event_masks`) until
its group is restored.

===================== ======================================================================
sync_never            Accepts, and adds `hafw.base.flow.NEVER_MARK` on the first packet.
sync_delayed          Accepts. The first packet saves the group in the chosen-owner bits and
                      puts the flow into set delayed4 or delayed6 for `sync.delay_s`.
sync_ungrouped (110)  Postrouting, after NAT: clears the group.
sync_ready            Called from forward for delayed flows. Once a flow has left the set,
                      restores its normal mark, which triggers the event for syncd.
===================== ======================================================================

Only TCP and UDP flows can be delayed. Others are replicated at once, and so is every flow while
the set is full. A delayed flow is looked up for each packet in the original direction (TCP only
while assured and not closing); other flows pass one comparison of the mark. The set key is the
tuple as seen in chain forward (after DNAT, before SNAT), because nft 1.0.6 has no JSON type name
for `ct id`.
"""

from __future__ import annotations

from hafw.base.flow import (
    CHOSEN_SHIFT,
    GROUP_MASK,
    GROUP_SHIFT,
    MARK_MASK,
    NEVER_MARK,
    OWNER_MASK,
    USER_MARK_MASK,
    delayed_mark,
    hafw_mark,
)
from hafw.policy.compiler.event_masks import ESTABLISHED_EVENTS
from hafw.policy.compiler.expressions import (
    ACCEPT,
    DROP,
    RETURN,
    Expression,
    TableWriter,
    count,
    ct,
    ct_mark_is,
    ct_status_lacks,
    event_set,
    family_is,
    goto,
    in_set,
    jump,
    mark_set,
    meta,
    midstream,
    one_of,
    set_add,
    tcp_flags,
)
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.inspection import not_inspected

NEVER = "sync_never"
DELAYED = "sync_delayed"
READY = "sync_ready"
UNGROUPED = "sync_ungrouped"
DELAYED_SETS = {4: "delayed4", 6: "delayed6"}
WAITING_MAX = 131_072
"""Maximum number of delayed flows per IP version. Further flows are replicated at once."""
_KEY_TYPES = {4: "ipv4_addr", 6: "ipv6_addr"}


def accept_as(sync: str) -> Expression:
    """Return the verdict that accepts a forwarded flow in the given sync class."""
    return ACCEPT if sync == "always" else goto({"never": NEVER, "delayed": DELAYED}[sync])


def add_sync_class_chains(table: TableWriter, site: GatewayView) -> None:
    """Add the chains for the sync classes that the policy uses. Call it before adding the policy's
    rules.
    """
    given = {rule.sync for rule in site.policy.enabled_rules}
    given |= {rule.sync for _, rule in site.policy.nat.destinations}
    used = given - {"always"}
    _add_ready_chain(table, site, delayed="delayed" in used)
    if not used:
        return
    grouped = ct_mark_is(GROUP_MASK, 0, "!=")
    table.base_chain(UNGROUPED, "postrouting", 110)
    no_owner = ct_mark_is(OWNER_MASK, 0)
    table.rule(UNGROUPED, no_owner, grouped, mark_set(0xFFFFFFFF & ~GROUP_MASK, 0))
    if "never" in used:
        table.chain(NEVER)
        add_sync_class_rules(table, site, NEVER, "never")
        table.rule(NEVER, ACCEPT)
    if "delayed" in used:
        _add_delayed_chain(table, site)


def add_sync_class_rules(table: TableWriter, site: GatewayView, chain: str, sync: str) -> None:
    """Add rules to a chain that put a flow into a sync class, without giving a verdict."""
    if sync == "never":
        table.rule(chain, *midstream(), count("invalid"), DROP)  # A takeover ends such a flow.
        never = mark_set(GROUP_MASK | USER_MARK_MASK, NEVER_MARK)
        matches = ct_mark_is(GROUP_MASK, 0, "!="), not_inspected(site)
        table.rule(chain, *matches, event_set(*site.required_events), never)
    elif sync == "delayed":
        _add_delay_rules(table, site, chain)


def _add_delayed_chain(table: TableWriter, site: GatewayView) -> None:
    """Add the sets of delayed flows and the chain that accepts a flow with `sync: delayed`."""
    for family, name in DELAYED_SETS.items():
        address = _KEY_TYPES[family]
        key_types = ["inet_proto", address, address, "inet_service", "inet_service"]
        table.set(name, key_types, [], flags=["timeout"], size=WAITING_MAX)
    table.chain(DELAYED)
    _add_delay_rules(table, site, DELAYED)
    table.rule(DELAYED, ACCEPT)


def _add_ready_chain(table: TableWriter, site: GatewayView, *, delayed: bool) -> None:
    """Add the chain that starts replicating a delayed flow once its delay has passed.

    The chain exists even without a delayed rule, for flows delayed by an earlier policy.
    """
    table.chain(READY)
    waiting = [ct_mark_is(MARK_MASK & ~(0xF << CHOSEN_SHIFT), 0), ct_mark_is(MARK_MASK, 0, "!=")]
    table.rule("forward", *waiting, jump(READY))
    table.rule(READY, ct("direction", "reply"), RETURN)
    table.rule(READY, tcp_flags(("fin", "rst"), (), "!="), RETURN)
    table.rule(READY, meta("l4proto", "tcp"), ct_status_lacks("assured"), RETURN)
    if delayed:
        for family, name in DELAYED_SETS.items():
            table.rule(READY, family_is(family), in_set(_flow_key(family), name), RETURN)
    for group in site.groups.values():
        mark = hafw_mark(group.index, site.node.id, site.node.id)
        table.rule(
            READY,
            ct_mark_is(MARK_MASK, delayed_mark(group.index)),
            event_set(*ESTABLISHED_EVENTS),
            mark_set(USER_MARK_MASK, mark),
        )


def _add_delay_rules(table: TableWriter, site: GatewayView, chain: str) -> None:
    """Add rules that put a new TCP or UDP flow into the set of delayed flows and mark it so."""
    keep = GROUP_MASK | USER_MARK_MASK
    for group in site.groups.values():
        of_group = ct_mark_is(GROUP_MASK, group.index << GROUP_SHIFT)
        for family, name in DELAYED_SETS.items():
            table.rule(
                chain,
                of_group,
                not_inspected(site),
                family_is(family),
                meta("l4proto", one_of(["tcp", "udp"])),
                # A full set ends the rule here.
                set_add(_flow_key(family), name, timeout_s=site.cluster.sync.delay_s),
                event_set(*site.required_events),
                mark_set(keep, delayed_mark(group.index)),
            )


def _flow_key(family: int) -> Expression:
    """Return the 5-tuple expression that is the key of the sets of delayed flows."""
    protocol = "ip" if family == 4 else "ip6"
    fields = [(protocol, "saddr"), (protocol, "daddr"), ("th", "sport"), ("th", "dport")]
    parts = [{"payload": {"protocol": header, "field": field}} for header, field in fields]
    return {"concat": [{"meta": {"key": "l4proto"}}, *parts]}
