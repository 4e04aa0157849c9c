"""The rules of table hafw_policy for hand-off hints (`owner`, `handoff`) and `ask`. Pure.

A hand-off hint is a number in the ct mark (`hafw.base.flow`) that says which gateway should own a
flow, or after how many packets the flow is handed off.

=========== ===============================================================================
wish_N      Writes hint N into the ct mark on the first packet of a balanced group's flow.
accept_...  Replaces the `accept` verdict of a rule that has one of these keys.
ask_NAME    Drops, until `hafw.kernel.nft.queue` replaces the rule with a queue statement.
answers     Copies a classifier's answer from the packet mark to the ct mark. Its type is
            nat, so it sees only first packets.
=========== ===============================================================================

A packet that a classifier accepts resumes after chain forward, so everything else is done before
it is queued. No mark ever accepts a packet, because foreign rules can set marks too.
"""

from __future__ import annotations

from collections.abc import Iterator
from zlib import crc32

from hafw.base.flow import (
    CHOSEN_SHIFT,
    GROUP_MASK,
    HINT_DIRECTOR,
    HINT_NONE,
    OWNER_MASK,
    OWNER_SHIFT,
    USER_MARK_MASK,
    hafw_mark,
    hinted_packets,
)
from hafw.classifier.protocol import ANSWER_TAG, ANSWER_TAG_MASK, ClassifierSpec, encode_hint
from hafw.config.model import ClusterConfig
from hafw.policy.compiler.expressions import (
    ACCEPT,
    DROP,
    Expression,
    TableWriter,
    count,
    ct_mark_is,
    ct_not_confirmed,
    ct_status_has,
    goto,
    jump,
    mark_flip,
    mark_set,
    meta_mark_is,
    meta_set,
    midstream,
)
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.inspection import INSPECT_FLOW, not_inspected, queue_untracked
from hafw.policy.compiler.sync_classes import accept_as, add_sync_class_rules
from hafw.policy.schema.marks import mark_mask
from hafw.policy.schema.model import Dnat, Policy, Rule

_GROUP_AND_OWNER = GROUP_MASK | OWNER_MASK


def candidate_ids(cluster: ClusterConfig) -> dict[str, int]:
    """Return the node id of each gateway that can own flows, by node name."""
    return {name: cluster.nodes[name].id for g in cluster.groups.values() for name in g.order}


def rule_hint(rule: Rule | Dnat, cluster: ClusterConfig) -> int:
    """Return the encoded hand-off hint of a rule. Raises ValueError for an invalid `owner` or
    `handoff`.
    """
    return encode_hint(rule.owner, rule.handoff, candidate_ids(cluster) if rule.owner else {})


def min_handoff_packets(policy: Policy, cluster: ClusterConfig) -> int | None:
    """Return the smallest packet count after which a rule or classifier may hand a flow off.

    Returns None if nothing in the policy asks for a hand-off.
    """
    if any(rule.ask and rule.sync == "always" for rule in policy.enabled_rules):
        return 1
    hints = {rule_hint(rule, cluster) for _, rule in policy.wishing} - {HINT_DIRECTOR}
    return min((hinted_packets(hint, 1) for hint in hints), default=None)


def queue_number(name: str) -> int:
    """Return the NFQUEUE number of a classifier.

    It is a hash of the name, not a position, because the rules and hafw-classd are not updated at
    the same moment.
    """
    return 0x8000 | crc32(name.encode()) & 0x7FFF


def classifier_queues(policy: Policy) -> dict[str, tuple[int, bool]]:
    """Return the NFQUEUE number and bypass flag of each classifier, by the name of its chain."""
    return {f"ask_{n}": (queue_number(n), c.fail == "accept") for n, c in policy.asked.items()}


def classifier_specs(policy: Policy, cluster: ClusterConfig) -> tuple[ClassifierSpec, ...]:
    """Return the settings that hafw-classd needs for each classifier that the policy uses."""
    ids = candidate_ids(cluster)
    return tuple(
        ClassifierSpec(
            name, queue_number(name), code=asked.code, candidates=ids, **asked.model_dump()
        )
        for name, asked in policy.asked.items()
    )


def hint_jump(site: GatewayView, rule: Rule | Dnat) -> Expression | None:
    """Return a jump to the chain that writes a rule's hand-off hint, or None if it has no hint."""
    if rule.inspect:
        return jump(INSPECT_FLOW)
    return jump(f"wish_{hint}") if (hint := rule_hint(rule, site.cluster)) else None


def accept_verdict(rule: Rule) -> Expression:
    """Return the verdict of an accepting forward rule, applying its hint, classifier and sync
    class.
    """
    return goto(name) if (name := _accepting_chain(rule)) else accept_as(rule.sync)


def _accepting_chain(rule: Rule) -> str | None:
    """Return the name of the accept chain for a rule with a hint or `ask`, else None."""
    keys = (rule.owner, "inspect" if rule.inspect else rule.handoff, rule.ask)
    return "_".join(["accept", rule.sync, *(str(k or "") for k in keys)]) if any(keys) else None


def add_hint_chains(table: TableWriter, site: GatewayView) -> None:
    """Add the chains for the hand-off hints and classifiers that the policy uses, if any."""
    for hint in sorted({rule_hint(rule, site.cluster) for _, rule in site.policy.wishing}):
        table.chain(f"wish_{hint}")
        for ours in _balanced_flow_matches(site):
            table.rule(
                f"wish_{hint}",
                ct_not_confirmed(),
                ours,
                not_inspected(site),
                _set_hint(site, hint),
            )
    for name, rule in {
        n: r for r in site.policy.enabled_rules if (n := _accepting_chain(r))
    }.items():
        table.chain(name)
        if written := hint_jump(site, rule):
            table.rule(name, written)
        if rule.inspect:
            queue_untracked(table, name)
        add_sync_class_rules(table, site, name, rule.sync)
        # A flow stays `new` until a reply is seen, but it is confirmed once it has been accepted.
        table.rule(name, ct_status_has("confirmed") if rule.ask else None, ACCEPT)
        if rule.ask:
            table.rule(name, *midstream(), count("invalid"), DROP)  # A classifier judges SYNs.
            table.rule(name, goto(f"ask_{rule.ask}"))
    for name, (number, bypass) in classifier_queues(site.policy).items():
        table.chain(name)
        suffix = ", bypass" if bypass else ""
        table.rule(name, DROP, comment=f"for queue {number}{suffix}")
    if site.policy.asked:
        _add_answer_chains(table, site)


def _balanced_flow_matches(site: GatewayView) -> Iterator[Expression]:
    """Yield, for each balanced group, a match for the flows that this node directs and owns."""
    for group in site.groups.values():
        if group.is_balanced:
            yield ct_mark_is(
                _GROUP_AND_OWNER,
                hafw_mark(group.index, site.node.id, site.node.id) & _GROUP_AND_OWNER,
            )


def _set_hint(site: GatewayView, hint: int) -> Expression:
    """Return the statement that writes a hand-off hint into the ct mark."""
    return mark_set(_GROUP_AND_OWNER | USER_MARK_MASK, (site.node.id ^ hint) << CHOSEN_SHIFT)


def _add_answer_chains(table: TableWriter, site: GatewayView) -> None:
    """Add the chains that copy a classifier's answer from the packet mark to the ct mark.

    They copy bit by bit, because nft can only compute with constants.
    """
    table.base_chain("answers", "postrouting", -190, of="nat")
    table.rule("answers", meta_mark_is(ANSWER_TAG_MASK, ANSWER_TAG), jump("answer"))
    table.chain("answer")
    for bit in (1 << shift for shift in range(CHOSEN_SHIFT)):
        if bit & mark_mask(site.policy):  # The other bits hold the flow's uplink.
            table.rule("answer", meta_mark_is(bit, bit), mark_set(0xFFFFFFFF ^ bit, bit))
    hints = meta_mark_is(0x3F << CHOSEN_SHIFT, 0, "!=")
    for ours in _balanced_flow_matches(site):
        matches = hints, ours, not_inspected(site)
        table.rule("answer", *matches, _set_hint(site, HINT_NONE), jump("answer_wish"))
    table.rule("answer", meta_set("mark", 0))
    table.chain("answer_wish")
    for bit in (1 << shift for shift in range(CHOSEN_SHIFT, OWNER_SHIFT)):
        table.rule("answer_wish", meta_mark_is(bit, bit), mark_flip(bit))
