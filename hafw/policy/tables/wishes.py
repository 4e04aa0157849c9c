"""`owner`, `handoff` and `ask`: what a rule wishes for a flow, and whom it asks about it. Part of
table hafw_policy. Pure.

=================== ===========================================================================
wish_N              writes the wish into the ct mark (`hafw.flow`), if this is the first packet
                    of a flow of a balanced group
accept_...          what a rule with these keys does in the place of `accept`
ask_NAME            drops, until `hafw.kernel.nft_queue` has put the queue in its place
answers             of type nat, so that first packets alone come by: copies a classifier's
                    answer from the packet's mark to the ct mark
=================== ===========================================================================

A packet that a classifier accepts goes on behind chain forward, so all else is done before it is
queued. No mark lets a packet pass: others' rules can set marks, too.
"""

from __future__ import annotations

from collections.abc import Iterator
from zlib import crc32

from hafw.classifier.terms import ANSWER_TAG, ANSWER_TAG_MASK, Order, wish_of
from hafw.config.model import ClusterConfig
from hafw.flow import (
    CHOSEN_SHIFT,
    GROUP_MASK,
    OWNER_MASK,
    OWNER_SHIFT,
    USER_MARK_MASK,
    WISH_DIRECTOR,
    WISH_NONE,
    hafw_mark,
    wished_packets,
)
from hafw.policy.file.model import Dnat, Policy, Rule
from hafw.policy.tables.expressions import (
    ACCEPT,
    DROP,
    Expression,
    TableWriter,
    ct_mark_is,
    ct_not_confirmed,
    ct_status_has,
    goto,
    jump,
    mark_flip,
    mark_set,
    meta_mark_is,
    meta_set,
)
from hafw.policy.tables.site import Site
from hafw.policy.tables.sync_classes import accept_as, class_rules

_WHOSE = GROUP_MASK | OWNER_MASK


def candidates(cluster: ClusterConfig) -> dict[str, int]:
    return {name: cluster.nodes[name].id for g in cluster.groups.values() for name in g.order}


def wish(rule: Rule | Dnat, cluster: ClusterConfig) -> int:
    """Raises ValueError, as `wish_of` does."""
    return wish_of(rule.owner, rule.handoff, candidates(cluster) if rule.owner else {})


def least_packets(policy: Policy, cluster: ClusterConfig) -> int | None:
    """The fewest after which a rule or a classifier may have a flow handed off."""
    if any(rule.ask and rule.sync == "always" for rule in policy.rules):
        return 1
    wishes = {wish(rule, cluster) for _, rule in policy.wishing} - {WISH_DIRECTOR}
    return min((wished_packets(each, 1) for each in wishes), default=None)


def queue_number(name: str) -> int:
    """By the name, not by its place: rules and hafw-classd do not change at the same moment."""
    return 0x8000 | crc32(name.encode()) & 0x7FFF


def queues(policy: Policy) -> dict[str, tuple[int, bool]]:
    """For `write_queues`."""
    return {f"ask_{n}": (queue_number(n), c.fail == "accept") for n, c in policy.asked.items()}


def orders(policy: Policy, cluster: ClusterConfig) -> tuple[Order, ...]:
    ids = candidates(cluster)
    return tuple(
        Order(name, queue_number(name), code=asked.code, candidates=ids, **asked.model_dump())
        for name, asked in policy.asked.items()
    )


def write_wish(site: Site, rule: Rule | Dnat) -> Expression | None:
    """A jump that comes back; None if the rule wishes nothing."""
    return jump(f"wish_{wished}") if (wished := wish(rule, site.cluster)) else None


def accept_by(rule: Rule) -> Expression:
    """The verdict of an accepting rule of chain forward."""
    return goto(name) if (name := _accepting_chain(rule)) else accept_as(rule.sync)


def _accepting_chain(rule: Rule) -> str | None:
    keys = (rule.owner, rule.handoff, rule.ask)
    return "_".join(["accept", rule.sync, *(str(k or "") for k in keys)]) if any(keys) else None


def wish_chains(table: TableWriter, site: Site) -> None:
    """Nothing for a policy without these keys."""
    for wished in sorted({wish(rule, site.cluster) for _, rule in site.policy.wishing}):
        table.chain(f"wish_{wished}")
        for ours in _balanced(site):
            table.rule(f"wish_{wished}", ct_not_confirmed(), ours, _set_wish(site, wished))
    for name, rule in {n: r for r in site.policy.rules if (n := _accepting_chain(r))}.items():
        table.chain(name)
        if written := write_wish(site, rule):
            table.rule(name, written)
        class_rules(table, site, name, rule.sync)
        # A flow is `new` until it is answered, but has an entry once it was accepted.
        table.rule(name, ct_status_has("confirmed") if rule.ask else None, ACCEPT)
        if rule.ask:
            table.rule(name, goto(f"ask_{rule.ask}"))
    for name, (number, bypass) in queues(site.policy).items():
        table.chain(name)
        table.rule(name, DROP, comment=f"for queue {number}" + ", bypass" * bypass)
    if site.policy.asked:
        _answers(table, site)


def _balanced(site: Site) -> Iterator[Expression]:
    """Conditions of replicated flows that begin here, one for each balanced group."""
    for group in site.groups.values():
        if group.is_balanced:
            yield ct_mark_is(_WHOSE, hafw_mark(group.index, site.node.id, site.node.id) & _WHOSE)


def _set_wish(site: Site, wished: int) -> Expression:
    return mark_set(_WHOSE | USER_MARK_MASK, (site.node.id ^ wished) << CHOSEN_SHIFT)


def _answers(table: TableWriter, site: Site) -> None:
    """Bit by bit: nft computes with constants only."""
    table.base_chain("answers", "postrouting", -190, of="nat")
    table.rule("answers", meta_mark_is(ANSWER_TAG_MASK, ANSWER_TAG), jump("answer"))
    table.chain("answer")
    for bit in (1 << at for at in range(CHOSEN_SHIFT)):
        table.rule("answer", meta_mark_is(bit, bit), mark_set(0xFFFFFFFF ^ bit, bit))
    wishes = meta_mark_is(0x3F << CHOSEN_SHIFT, 0, "!=")
    for ours in _balanced(site):
        table.rule("answer", wishes, ours, _set_wish(site, WISH_NONE), jump("answer_wish"))
    table.rule("answer", meta_set("mark", 0))
    table.chain("answer_wish")
    for bit in (1 << at for at in range(CHOSEN_SHIFT, OWNER_SHIFT)):
        table.rule("answer_wish", meta_mark_is(bit, bit), mark_flip(bit))
