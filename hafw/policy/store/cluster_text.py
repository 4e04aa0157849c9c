"""Decide which text of cluster.yaml a node runs: its file's, or a revision's (ADR 0039). Shell.

Until the first `hafwctl config apply` a node has no record, and runs its file. Afterwards it runs
the recorded text, because the file may hold an edit that is not applied, or was rolled back. Only
a start of all daemons takes the file, and only if it was changed since hafw last looked at it.
"""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

import msgspec

from hafw.config.load import read_cluster_text
from hafw.errors import ConfigError
from hafw.paths import NodePaths
from hafw.policy.store.files import CLUSTER, PolicyStore
from hafw.policy.store.generations import content_hash
from hafw.process.instance import running_pid


class ClusterRecord(msgspec.Struct, frozen=True):
    """A node's persistent record of the cluster.yaml that it runs, and of its own file."""

    text: str
    """The text that the node runs."""
    base: str
    """The text that the file was last known to have without an unapplied edit."""
    id: str = ""
    """The `Decision.cluster_id` that the node took last. An edit by hand may have followed."""
    on_trial: bool = False
    written: bool = False
    """True if hafw wrote `base` to the file. Otherwise it is the operator's original."""
    ignored: str = ""
    """The hash of an edit that a start must not take, because a revision has dealt with it."""
    next_id: str = ""
    next_text: str = ""
    """The id and text of a revision that waits for the next start of all daemons."""
    rank: str = ""
    """On a witness, the rank of the newest decision that a gateway has sent."""


def read_record(paths: NodePaths) -> ClusterRecord | None:
    """Return a node's record, or None if it has none or it cannot be read."""
    with suppress(OSError):
        return PolicyStore(paths).read(CLUSTER, ClusterRecord)
    return None


def text_or_nothing(file: Path) -> str:
    """Return the text of a cluster.yaml, or "" if it cannot be read."""
    with suppress(ConfigError):
        return read_cluster_text(file)
    return ""


def has_new_edit(record: ClusterRecord, file: Path) -> bool:
    """Return True if the file has changed since a revision was applied or taken on this node."""
    found = text_or_nothing(file)
    return found != record.base and content_hash(found.encode()) != record.ignored


def starting_text(paths: NodePaths, file: Path, *, cold: bool | None = None) -> str:
    """Return the text with which a node's hafwd starts. Raises ConfigError.

    `cold` says that it finds no daemons to adopt; the default is how things are now.
    """
    if (record := read_record(paths)) is None:
        return read_cluster_text(file)
    if cold is None:
        cold = running_pid(paths, "leased") is None
    if cold and has_new_edit(record, file):
        return read_cluster_text(file)
    return text_after_trial(paths, record) or (record.next_text if cold else "") or record.text


def text_after_trial(paths: NodePaths, record: ClusterRecord) -> str:
    """Return the earlier text if the recorded one is of a trial that is over, or else "".

    A trial therefore ends even if its text keeps hafwd from starting.
    """
    store = PolicyStore(paths)
    ledger = store.ledger()
    last = ledger.head.last
    if not (last.confirm_s and last.cluster_back and last.cluster_id == record.id):
        return ""
    booted = not (paths.run / "policy.json").exists()
    if last.undone or booted or time.clock_gettime(time.CLOCK_BOOTTIME) >= ledger.trial_ends:
        return (store.pack(last.cluster_back) or b"").decode()
    return ""


def current_text(paths: NodePaths, file: Path) -> str:
    """Return the text that hafwctl works with: a new edit, else what runs. Raises ConfigError."""
    record = read_record(paths)
    return read_cluster_text(file) if not record or has_new_edit(record, file) else record.text
