"""What hafwd answers to `hafwctl config`. Pure types."""

from __future__ import annotations

from typing import Any, Literal

import msgspec

from hafw.ledger.decisions import Decision, ReplacedFile


class NodeProgress(msgspec.Struct, frozen=True):
    """How far one node is with a revision. `detail` is its error, or what it is doing."""

    state: Literal["taking", "taken", "restart", "failed", "away"]
    detail: str = ""


class RevisionResult(msgspec.Struct, frozen=True):
    """The plan or the decision of a change, or the progress after it."""

    head: Decision
    changed: bool = False
    decided: bool = False
    """False for a mere plan: in a dry run, without a change, or if the plan needs consent."""
    changes: list[dict[str, str]] = []
    """The `hafw.config.changes.ConfigChange` of each difference in cluster.yaml."""
    restart: list[str] = []
    nodes: dict[str, NodeProgress] = {}
    """The nodes that take part."""
    warnings: list[str] = []
    leading: bool = False
    """True while the gateway may still undo the revision, or start a rolling restart."""
    confirm_left_s: float | None = None
    error: str = ""
    """Why the rolling restart could not begin."""
    members: list[str] = []
    """The nodes that the revision concerns: all, or for a policy alone the gateways."""
    replaced: list[ReplacedFile] = []
    readmitted: tuple[str, ...] = ()
    """The VPN peers that a rollback lets in again."""
    risks: tuple[str, ...] = ()
    """What the operator must agree to: a lockout, an emptied list or a colleague's lost lines."""
    would_end: list[dict[str, Any]] | None = None
    """For a dry run or a trial, the connections that the revision ends, if they are known."""
    meaning: list[dict[str, Any]] | None = None
    """For a dry run, what the policy newly accepts and refuses, if that is known."""
