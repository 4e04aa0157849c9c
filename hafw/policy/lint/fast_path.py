"""Find a rule in the nft files that the fast path would bypass. Pure.

The rules of policy.yaml see only the first packets of a flow, so they never stand in the way.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import PurePath

from hafw.config.model import ClusterConfig
from hafw.policy.lint.nft_chains import NftChains
from hafw.policy.schema.model import Policy
from hafw.policy.schema.nft_text import Line

_DECLARATION = re.compile(r"$|type\s+\w+\s+hook\b|policy\s+accept\b")


def _first_obstacle(policy: Policy, cluster: ClusterConfig) -> tuple[Line, str, str] | None:
    """Return the first line that keeps an enabled fast path off, its effect, and the remedy."""
    if not cluster.uses_fast_path or cluster.fast_path.bypass_rules:
        return None
    for line, text in NftChains(policy.nft_text).later_packets():
        if not _DECLARATION.match(text.strip()):
            return line, "applies to established flows", "limit it to ct state new"
    if found := policy.nft_text.find(r"\bct\s+timeout\b"):
        return found[0], "sets conntrack timeouts", "remove it"
    return None


def fast_path_blocker(policy: Policy, cluster: ClusterConfig) -> str:
    """Return why the policy keeps the fast path off, or an empty string."""
    if (found := _first_obstacle(policy, cluster)) is None:
        return ""
    line, effect, _ = found
    return f"the rule at {PurePath(line.file).name}:{line.number} {effect}"


def fast_path_warnings(policy: Policy, cluster: ClusterConfig) -> Iterator[str]:
    """Yield a warning if an nft file keeps off a fast path that cluster.yaml asks for."""
    if cluster.fast_path.enabled is True and (found := _first_obstacle(policy, cluster)):
        line, effect, remedy = found
        yield (
            f"{line.file}:{line.number}: this rule {effect}, so the fast path is not used; "
            f"{remedy}, or set fast_path.bypass_rules in cluster.yaml"
        )
