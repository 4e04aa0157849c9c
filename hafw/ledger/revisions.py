"""Read and write a node's stored revisions without its hafwd (ADR 0003). Shell.

Revision 0 is the configuration with which a node was set up. Each node stores it by itself, and
it enters the history with the first decision.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hafw.base.errors import RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.ledger.cluster_text import (
    ClusterRecord,
    LocalRevision,
    newest_decision,
    read_record,
    stored_head,
    stored_text,
)
from hafw.ledger.decisions import DEFAULT_FLOW_OPTIONS, FlowOptions, content_hash
from hafw.ledger.files import CLUSTER, LEDGER, LOCAL, OWN_POLICY, PolicyStore, encode_with_checksum


class StoredRevision(NamedTuple):
    """The number of a revision, its cluster.yaml and the pack of its policy."""

    number: int
    text: str
    policy: bytes


def stored_nodes() -> list[str]:
    """Return the names of this machine's nodes that have a stored revision."""
    names = []
    for directory in sorted(NodePaths("node").lib.parent.glob("*")):
        with suppress(RefusedError):  # The directory is not a node's.
            if read_record(NodePaths(directory.name)):
                names.append(directory.name)
    return names


def read_revision(paths: NodePaths, number: int | None = None) -> StoredRevision:
    """Return a gateway's revision with this number, or the agreed one. Raises HafwError."""
    head = stored_head(paths)
    if not head.step and not number:
        record = _require_record(paths)
        store = PolicyStore(paths)
        policy = store.first_policy() if store.ledger().local else running_policy(paths)
        if not policy:
            raise StateError(f"no policy was loaded on {paths.node}: hafwctl policy show")
        return StoredRevision(0, record.revision_text, policy)
    if number is None:
        return _read_files(paths, head.in_force, head.cluster, head.pack)
    head = PolicyStore(paths).ledger().decision_with(number)
    cluster = head.cluster_during(number) or head.cluster
    return _read_files(paths, number, cluster, head.numbered(number).pack)


def previous_revision(paths: NodePaths) -> StoredRevision:
    """Return the revision that the agreed one has replaced. Raises HafwError."""
    kept = [revision for revision in stored_head(paths).history if not revision.undone]
    if not (kept and kept[-1].back):
        raise RefusedError("there is no earlier revision: hafwctl config history")
    last = kept[-1]
    number = kept[-2].number if len(kept) > 1 else last.number - 1
    return _read_files(paths, number, last.cluster_back or last.cluster, last.back)


def bundle_name(paths: NodePaths, number: int | None = None) -> str:
    """Return the name of a revision's bundle of service files, or "". Raises RefusedError."""
    head = stored_head(paths)
    if number is None or not head.step:
        return head.services
    return PolicyStore(paths).ledger().decision_with(number).numbered(number).services


def running_policy(paths: NodePaths) -> bytes:
    """Return the pack that a gateway has loaded, or else the one that it has stored for a boot."""
    with suppress(OSError):
        return paths.loaded_pack.read_bytes()
    store = PolicyStore(paths)
    local = store.ledger().local
    name = local.pack if local else stored_head(paths).pack
    copy = store.own_policy()
    if name in ("", content_hash(copy)):
        return copy
    return store.pack(name) or b""


def running_revision(paths: NodePaths) -> StoredRevision:
    """Return the files that a gateway runs, even if they are local, or empty ones."""
    record = read_record(paths)
    text = record.text if record else ""
    return StoredRevision(stored_head(paths).in_force, text, running_policy(paths))


def _read_files(paths: NodePaths, number: int, cluster: str, pack: str) -> StoredRevision:
    """Return a revision by the names of its files. Raises StateError."""
    store = PolicyStore(paths)
    if cluster:
        text = stored_text(store, cluster)
    else:
        text = _require_record(paths).revision_text
    policy = store.pack(pack)
    if not (text and policy):
        raise StateError(f"{paths.node} lacks the files of revision {number}: use another gateway")
    return StoredRevision(number, text, policy)


def _require_record(paths: NodePaths) -> ClusterRecord:
    """Return the node's record. Raises StateError if it has none."""
    if (record := read_record(paths)) is None:
        raise StateError(f"{paths.node} has no stored revision: start hafwd, which stores one")
    return record


def store_local_revision(
    paths: NodePaths,
    text: str,
    policy: bytes,
    *,
    is_live: bool,
    flows: FlowOptions = DEFAULT_FLOW_OPTIONS,
) -> None:
    """Decide on a revision for this node alone, which its hafwd then takes.

    Raises StateError if the disk refuses it. It is then kept in memory, if possible.
    """
    local = LocalRevision(text, policy, is_live, newest_decision(paths), flows)
    _create_directory(paths)
    PolicyStore(paths).write(LOCAL, encode_with_checksum(local))


def store_first_revision(paths: NodePaths, file: Path, text: str, policy: bytes) -> None:
    """Store the files that a stopped node has been set up with. Raises StateError.

    On a node that has a history, they become a local revision.
    """
    if newest_decision(paths):
        store_local_revision(paths, text, policy, is_live=False)
        return
    _create_directory(paths)
    store = PolicyStore(paths)
    store.remove(LOCAL)
    store.remove(LEDGER)  # Without a decision, it can only name a local policy.
    if policy:
        store.write(OWN_POLICY, policy)
    else:
        store.remove(OWN_POLICY)
    record = ClusterRecord(text, text, file=str(file), revision_text=text)
    store.write(CLUSTER, encode_with_checksum(record))


def _create_directory(paths: NodePaths) -> None:
    """Create the node's state directory, for root alone. The next write reports a failure."""
    with suppress(OSError):
        paths.lib.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        paths.lib.mkdir(mode=0o700, exist_ok=True)
