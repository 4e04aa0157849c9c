"""Tell whether an edit of cluster.yaml would revert a revision that it does not know. Shell.

The node's own file is based on the text in the node's record. A working copy is based on the last
revision that was applied from it, or on the one that `hafwctl config edit` or `show --to` noted
beside it.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from hafw.base.errors import RefusedError
from hafw.base.paths import NodePaths
from hafw.ledger.cluster_text import stored_text
from hafw.ledger.decisions import Decision, Revision
from hafw.ledger.files import PolicyStore
from hafw.revisions.changes import UNCHANGED
from hafw.revisions.cluster_follower import ClusterFollower
from hafw.revisions.policy_files import MAIN, reverts


def base_note(copy: Path) -> Path:
    """Return the file beside a working copy that has the number and the text of its base."""
    return copy.with_name(f".{copy.name}.base")


def is_applied_again(
    paths: NodePaths, head: Decision, copy: Path, *, edit: str, pack: str, in_force: str
) -> bool:
    """Return True if exactly this cluster.yaml and policy were applied from `copy` before.

    Whoever applies such a copy again wants to return to it, so a warning is enough.
    """
    store = PolicyStore(paths)
    return any(
        revision.pack == pack
        and edit == (stored_text(store, head.cluster_during(revision.number)) or in_force)
        for revision in _applied_from(copy, paths.node, head)
    )


def check_base(
    cluster: ClusterFollower, paths: NodePaths, head: Decision, file: Path, *,
    edit: str, in_force: str, force: bool,
) -> list[str]:  # fmt: skip
    """Raise RefusedError if an edit reverts a later change; with `force`, only warn."""
    store = PolicyStore(paths)
    changes = [
        revision for revision in head.history if revision.cluster_back and not revision.undone
    ]
    newest = changes[-1] if changes else None
    what = f"revision {newest.number} by {newest.by}" if newest else "a newer revision"
    is_own = file == cluster.file.resolve()
    base = cluster.record.base if is_own else _base_of_copy(store, paths.node, head, file)
    if is_own and base == cluster.record.text and not cluster.lacks(head.cluster_id):
        base = in_force  # The node runs this edit, which it took after the agreed revision.
    if is_own and newest in _applied_from(file, paths.node, head):
        base = in_force  # The record lags behind if the file was edited again during a trial.
    if base and reverts({MAIN: base}, {MAIN: in_force}, {MAIN: edit}):
        if force:
            return [f"{file} reverts changes of {what}"]
        raise RefusedError(
            f"{file} is based on an older revision and would revert changes of {what} "
            f"{UNCHANGED}. To compare: hafwctl config diff {file}. To get the current files, save "
            f"your edit, then: hafwctl config show --to {file.parent}. To apply it all the same: "
            "--force"
        )
    return []


def _base_of_copy(store: PolicyStore, node: str, head: Decision, copy: Path) -> str:
    """Return the text that a working copy is based on, or "" if that is not known."""
    number = -1
    base = ""
    with suppress(OSError, ValueError):
        first, _, text = base_note(copy).read_bytes().decode().partition("\n")
        number = int(first)
        base = text
    for revision in _applied_from(copy, node, head):
        if revision.number > number:
            base = stored_text(store, head.cluster_during(revision.number))
    return base


def _applied_from(copy: Path, node: str, head: Decision) -> list[Revision]:
    """Return the revisions that were applied from a file on a gateway, and were not undone."""
    return [
        revision
        for revision in head.history
        if revision.cluster_file == str(copy) and revision.by.endswith(f"@{node}")
        if not (revision.undone or revision.is_rollback)
    ]
