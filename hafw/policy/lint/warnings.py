"""Collect the warnings that `hafwctl check` and `hafwctl policy apply` print. Pure."""

from __future__ import annotations

from itertools import chain, islice

from hafw.config.model import ClusterConfig
from hafw.policy.compiler.hint_checks import hint_warnings
from hafw.policy.compiler.nat_coverage import reply_path_warnings
from hafw.policy.lint.blocked_forwards import blocked_port_forwards, missed_port_forwards
from hafw.policy.lint.cross_group import cross_group_warnings
from hafw.policy.lint.exposed_backup import exposed_backup_warnings
from hafw.policy.lint.handoff import handoff_warnings
from hafw.policy.lint.list_fetches import blocked_fetches
from hafw.policy.lint.nft_files import file_warnings
from hafw.policy.lint.own_networks import list_warnings
from hafw.policy.lint.shadowed import shadowed_rules
from hafw.policy.lint.unmatchable import unmatchable_conditions
from hafw.policy.lint.uplinks import uplink_warnings
from hafw.policy.schema.model import Policy

WARNINGS_MAX = 20


def policy_warnings(policy: Policy, cluster: ClusterConfig) -> list[str]:
    """Run all lint checks on a valid policy and return the first `WARNINGS_MAX` warnings."""
    found = chain(
        list_warnings(policy, cluster),
        blocked_fetches(policy),
        blocked_port_forwards(policy, cluster),
        missed_port_forwards(policy, cluster),
        file_warnings(policy, cluster),
        handoff_warnings(policy, cluster),
        reply_path_warnings(policy, cluster),
        cross_group_warnings(policy, cluster),
        shadowed_rules(policy, cluster),
        unmatchable_conditions(policy, cluster),
        hint_warnings(policy, cluster),
        uplink_warnings(policy, cluster),
        exposed_backup_warnings(policy, cluster),
    )
    shown = list(islice(found, WARNINGS_MAX))
    return [*shown, "there are more such warnings"] if next(found, None) else shown
