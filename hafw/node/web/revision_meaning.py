"""Say what the step between two revisions means, for the HTTP API. Shell, for a worker only."""

from __future__ import annotations

from pathlib import Path

import msgspec

from hafw.base.errors import ConfigError, HafwError
from hafw.config.load import parse_cluster
from hafw.config.model import ClusterConfig
from hafw.node.web.model import ChangedPassage
from hafw.node.web.revision_diff import LINES_MAX, RevisionTexts
from hafw.policy.model.meaning import meaning_rows
from hafw.policy.reader import read_policy
from hafw.policy.schema.model import Policy
from hafw.policy.sources import Sources

_UNKNOWN = "it is not known what the change accepts and refuses"


def compare_meaning(
    old: RevisionTexts, new: RevisionTexts
) -> tuple[list[ChangedPassage] | None, list[str]]:
    """Return the rows that `hafwctl config diff` shows for two revisions, and warnings."""
    if old.policy == new.policy:
        return None, []
    try:
        rows = meaning_rows(_read(old), _read(new))
    except ConfigError:  # Its message may quote a secret.
        return None, [f"{_UNKNOWN}: a policy does not fit its cluster.yaml"]
    except HafwError as error:
        return None, [f"{_UNKNOWN}: {error}"]
    omitted = len(rows[LINES_MAX:])
    warnings = [f"{omitted:,} more lines are in `hafwctl config diff --json`"] if omitted else []
    return msgspec.convert(rows[:LINES_MAX], list[ChangedPassage]), warnings


def _read(revision: RevisionTexts) -> tuple[Policy, ClusterConfig]:
    """Return a revision's policy and its cluster.yaml. Raises ConfigError."""
    cluster = parse_cluster(Path("cluster.yaml"), revision.cluster)
    file = Path("policy.yaml")
    return read_policy(file, cluster, Sources(file, revision.policy))[1], cluster
