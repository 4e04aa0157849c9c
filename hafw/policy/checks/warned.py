"""Collect the warnings that `hafwctl check` and `hafwctl policy apply` print. Pure."""

from __future__ import annotations

from itertools import chain, islice

from hafw.config.model import ClusterConfig
from hafw.policy.checks.closed_dnat import refused_translations
from hafw.policy.checks.coverage import unanswered
from hafw.policy.checks.handoff import handoff_warnings
from hafw.policy.checks.nft_files import file_warnings
from hafw.policy.checks.own_networks import list_warnings
from hafw.policy.checks.shadowed import late_parts
from hafw.policy.checks.unmet import unmet_conditions
from hafw.policy.checks.wishes import idle_wishes
from hafw.policy.file.model import Policy

WARNINGS_MAX = 20


def policy_warnings(policy: Policy, cluster: ClusterConfig) -> list[str]:
    """Run all lint checks on a valid policy and return the first `WARNINGS_MAX` warnings."""
    found = chain(
        list_warnings(policy, cluster),
        refused_translations(policy, cluster),
        file_warnings(policy, cluster),
        handoff_warnings(policy, cluster),
        unanswered(policy, cluster),
        late_parts(policy, cluster),
        unmet_conditions(policy, cluster),
        idle_wishes(policy, cluster),
    )
    shown = list(islice(found, WARNINGS_MAX))
    return [*shown, "there are more such warnings"] if next(found, None) else shown
