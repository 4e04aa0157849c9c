"""Read the hosts.yaml that a gateway runs. Shell."""

from __future__ import annotations

from hafw.base.errors import ConfigError
from hafw.base.paths import NodePaths
from hafw.ledger.revisions import running_policy
from hafw.policy.sources import hosts_text


def hosts_in_force(paths: NodePaths) -> str:
    """Return the text of the hosts.yaml in force, or "" if the gateway has none."""
    try:
        return hosts_text(running_policy(paths))
    except ConfigError:  # A damaged pack must not prevent its own replacement.
        return ""
