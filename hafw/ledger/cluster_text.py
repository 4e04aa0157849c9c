"""Decide which text of cluster.yaml a node runs (ADR 0003). Shell.

A node runs the text in its record, and its file is a draft. Only a node without a record starts
from the file.
"""

from __future__ import annotations

import time
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

import msgspec
from msgspec.structs import replace

from hafw.base.errors import ConfigError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.config.load import parse_cluster, read_cluster_text
from hafw.config.model import ClusterConfig
from hafw.ledger.decisions import DEFAULT_FLOW_OPTIONS, Decision, FlowOptions
from hafw.ledger.files import CLUSTER, LOCAL, PolicyStore


class ClusterRecord(msgspec.Struct, frozen=True):
    """A node's persistent record of the cluster.yaml that it runs, and of its own file."""

    text: str
    """The text that the node runs."""
    base: str
    """The text that the file was last known to have without an unapplied edit."""
    id: str = ""
    """The `Decision.cluster_id` that the node took last. A local revision may have followed."""
    on_trial: bool = False
    written: bool = False
    """True if hafw wrote `base` to the file. Otherwise it is the operator's original."""
    next_id: str = ""
    next_text: str = ""
    """The id and text of a revision that waits for the next start of all daemons."""
    rank: str = ""
    """On a witness, the rank of the newest decision that a gateway has sent."""
    file: str = ""
    """The path of the node's own file. Earlier releases did not record it."""
    revision_text: str = msgspec.field(default="", name="agreed")
    """The text of the revision `id`, or of revision 0. A local revision leaves it as it is."""
    is_writing: bool = False
    """True while hafw writes `text` to the file. After a kill, that is no operator's edit."""

    @property
    def is_local(self) -> bool:
        """True if the node runs another text than that of its revision."""
        return self.text != self.revision_text


class LocalRevision(msgspec.Struct, frozen=True):
    """A revision that one node has decided alone, and that waits for its hafwd to take it."""

    text: str
    policy: bytes
    """The policy's pack, or nothing on a witness."""
    is_live: bool
    """True if running daemons can take the text. Otherwise it waits until they all start."""
    after: str
    """The node's `newest_decision` at that time. A later decision cancels the local revision."""
    flows: FlowOptions = DEFAULT_FLOW_OPTIONS


def read_record(paths: NodePaths) -> ClusterRecord | None:
    """Return a node's record, or None if it has none or it cannot be read."""
    with suppress(OSError):
        if record := PolicyStore(paths).read(CLUSTER, ClusterRecord):
            # Until 0.12.0, the field was empty unless it differed.
            return replace(record, revision_text=record.revision_text or record.text)
    return None


def newest_decision(paths: NodePaths) -> str:
    """Return a name for the newest decision that a gateway or a witness has stored."""
    record = read_record(paths)
    return PolicyStore(paths).ledger().head.id or (record.rank if record else "")


def waiting_revision(paths: NodePaths) -> LocalRevision | None:
    """Return the local revision that a node has yet to take, if there is one."""
    with suppress(OSError):
        local = PolicyStore(paths).read(LOCAL, LocalRevision)
        if local and local.after == newest_decision(paths):
            return local
    return None


def stored_text(store: PolicyStore, name: str) -> str:
    """Return the cluster.yaml that a revision names, or "" if it is missing."""
    return ((name and store.pack(name)) or b"").decode()


@lru_cache(maxsize=4)
def config_if_valid(text: str) -> ClusterConfig | None:
    """Return the configuration in a text, or None if the text is invalid."""
    with suppress(ConfigError):
        return parse_cluster(Path("cluster.yaml"), text)
    return None


def text_or_nothing(file: Path) -> str:
    """Return the text of a cluster.yaml, or "" if it cannot be read."""
    with suppress(ConfigError):
        return read_cluster_text(file)
    return ""


def starting_text(paths: NodePaths, file: Path, *, cold: bool | None = None) -> str:
    """Return the text with which a node's hafwd starts. Raises ConfigError.

    `cold` says that it finds no daemons to adopt; the default is how things are now.
    """
    if cold is None:
        cold = running_pid(paths, "leased") is None
    if (local := waiting_revision(paths)) and (cold or local.is_live):
        return local.text
    if (record := read_record(paths)) is None:
        return _text_for_damaged_record(paths) or read_cluster_text(file)
    stored = text_after_trial(paths, record) or (record.next_text if cold else "") or record.text
    if config_if_valid(stored) is None:  # A later release has stored it.
        return read_cluster_text(file)
    return stored


def _text_for_damaged_record(paths: NodePaths) -> str:
    """Return the agreed revision's text if the node has a record that it cannot read, or ""."""
    store = PolicyStore(paths)
    with suppress(OSError):
        if store.path(CLUSTER).exists():
            return stored_text(store, stored_head(paths).cluster)
    return ""


def stored_head(paths: NodePaths) -> Decision:
    """Return a gateway's newest decision. A trial that is over is undone, even without hafwd."""
    ledger = PolicyStore(paths).ledger()
    head = ledger.head
    if not head.on_trial:
        return head
    if not (paths.run / "policy.json").exists():
        return head.undo("a gateway booted before it was confirmed")
    if time.clock_gettime(time.CLOCK_BOOTTIME) >= ledger.trial_ends:
        return head.undo(f"not confirmed in {head.last.confirm_s:g} s")
    return head


def text_after_trial(paths: NodePaths, record: ClusterRecord) -> str:
    """Return the earlier text if the recorded one is of a trial that is over, or else "".

    A trial therefore ends even if its text keeps hafwd from starting.
    """
    last = stored_head(paths).last
    if last.confirm_s and last.undone and last.cluster_id in (record.id, record.next_id):
        return stored_text(PolicyStore(paths), last.cluster_back)
    return ""


def current_text(paths: NodePaths, file: Path) -> str:
    """Return the text that hafwctl works with: what the node runs. Raises ConfigError.

    A `file` other than the node's own was named on purpose, and is read.
    """
    record = read_record(paths)
    if record is None:
        return read_cluster_text(file)
    is_other = record.file and Path(record.file).resolve() != file.resolve()
    if is_other and text_or_nothing(file) != record.base:
        return read_cluster_text(file)
    return record.text
