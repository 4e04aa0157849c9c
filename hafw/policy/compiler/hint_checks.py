"""Check a policy's `owner`, `handoff` and `ask` keys against the cluster configuration. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from hafw.base.errors import ConstraintError, Violation
from hafw.classifier.protocol import DIRECTOR
from hafw.config.model import ClusterConfig
from hafw.policy.compiler.handoff_hints import queue_number, rule_hint
from hafw.policy.compiler.shared_inspection import wants_sharing, why_not_shared
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.model import Dnat, Policy


def hint_errors(policy: Policy, cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors, each with its path, for invalid hand-off hints and colliding classifier
    queues.
    """
    vips = {vip for g in cluster.groups.values() for vips in g.vips.values() for vip in vips}
    for path, rule in policy.wishing:
        try:
            rule_hint(rule, cluster)
        except ConstraintError as error:
            yield from (Violation(f"{path}.{v.path}", v.message) for v in error.violations)
        if isinstance(rule, Dnat) and all(target.address in vips for target in rule.to):
            yield Violation(
                f"{path}.to", "a VIP is the node itself, whose flows have no owner or handoff"
            )
    for number, dnat in enabled(policy.nat.dnat):
        if dnat.inspect and any(target.address in vips for target in dnat.to):
            yield Violation(
                f"nat.dnat.{number}.to", "a VIP is the node itself, whose flows are not inspected"
            )
    named: dict[int, str] = {}
    for name in policy.classifiers:
        if (other := named.setdefault(queue_number(name), name)) != name:
            yield Violation(
                f"classifiers.{name}", f"this name gives the same queue as {other}; choose another"
            )


def hint_warnings(policy: Policy, cluster: ClusterConfig) -> Iterator[str]:
    """Yield warnings about hand-off hints and classifiers that have no effect."""
    balanced = {name for g in cluster.groups.values() if g.is_balanced for name in g.order}
    for path, rule in policy.wishing:
        if not balanced:
            yield f"{path}: owner and handoff do nothing: no group has balance: syn-owner"
            break
        if rule.owner not in (None, DIRECTOR, *balanced):
            yield f"{path}.owner: {rule.owner} gets no flow: none of its groups is balanced"
    if "inspection" in policy.model_fields_set and not policy.inspects:
        yield "inspection does nothing: no rule or port forward has inspect: true"
    if wants_sharing(policy, cluster) and (why := why_not_shared(policy, cluster)):
        yield f"the director's engine inspects all flows, because {why}"
    for name in sorted(policy.classifiers.keys() - policy.asked.keys()):
        yield f"classifiers.{name} does nothing: no rule has ask: {name}"
