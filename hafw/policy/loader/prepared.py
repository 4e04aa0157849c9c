"""Put a prepared policy into the kernel, verify it and record it. Shell.

This is the quick half of a load. It does not import the compiler, which would take longer.
"""

from __future__ import annotations

import hashlib
import json
import zlib
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import msgspec
from msgspec.structs import replace

from hafw.base.durable import write_atomically
from hafw.base.errors import KernelError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import claim_instance
from hafw.classifier.protocol import ClassifierSpec
from hafw.config.model import ClusterConfig
from hafw.kernel.nft.batch import delete_tables_batch, send_batch
from hafw.kernel.nft.dump import TableContents
from hafw.kernel.nft.libnftables import Nftables
from hafw.kernel.nft.queue import Queue, write_queues
from hafw.kernel.nft.synproxy_anchor import keep_synproxy_hook
from hafw.kernel.nft.tables import file_tables
from hafw.lists.list_sources import ListSource
from hafw.policy.compiler.names import POLICY_TABLE
from hafw.policy.lint.gap import Gap
from hafw.policy.loader.client import (
    PolicyResult,
    RulesetRecord,
    write_batch,
    write_ruleset,
)
from hafw.policy.loader.in_place import keeping_state, read_loaded_table
from hafw.policy.loader.kernel_state import kernel_contents, loaded_marker, send_ruleset
from hafw.policy.loader.load_record import (
    FlowStatement,
    HostNeeds,
    LoadedPolicy,
    cut_flows,
    read_loaded,
    write_loaded,
)
from hafw.policy.loader.new_classifiers import start_new_classifiers
from hafw.policy.loader.stored_access import opening_for_nodes, write_access
from hafw.policy.sets.kernel_sets import BLOCKED, fill_messages, lists_are_long, live_sets
from hafw.policy.timetable import Timetable


class PreparedPolicy(msgspec.Struct, frozen=True):
    """A compiled policy that passed a dry run in an empty namespace and is ready to be
    installed.
    """

    result: PolicyResult
    batch: bytes
    digest: str
    counts: dict[str, int]
    document: bytes
    """The compressed libnftables JSON, as a fallback. Empty if the policy has parts in nft
    syntax.
    """
    queues: dict[str, Queue]
    pack: bytes
    long_lists: tuple[str, ...] = ()
    short_digest: str = ""
    """The digest without the elements of `long_lists`, which are not read back."""
    statements: dict[str, FlowStatement] = {}
    """The statements that established flows depend on, by fingerprint."""
    synproxy: bool = False
    stateful: tuple[str, ...] = ()
    """The names of the sets and objects whose state a load keeps."""
    entries: dict[str, str] = {}
    """The id of each rule, NAT rule and mark, by its path."""
    used_lists: dict[str, ListSource] = {}
    """The sources of the refreshed lists on which the policy depends."""
    needs: HostNeeds = HostNeeds()
    gaps: dict[str, Gap] = {}
    """The text of each entry that lets more pass than it says, by the gap's id."""
    timetable: Timetable | None = None


def take_staged(staged: Path | None) -> PreparedPolicy | None:
    """Read and delete the staged prepared policy; return None if there is none.

    It is used only once, so that the next load compiles again if the kernel refuses it.
    """
    with suppress(OSError, ValueError):
        if staged is not None:
            content = staged.read_bytes()
            staged.unlink()
            return msgspec.msgpack.decode(content, type=PreparedPolicy)
    return None


def load_prepared(
    cluster: ClusterConfig,
    paths: NodePaths,
    file: Path,
    prepared: PreparedPolicy,
    is_awaited: Callable[[], bool],
) -> PolicyResult:
    """Load a prepared policy and the live lists, unless the caller has gone. Raises HafwError."""
    start_new_classifiers(paths, prepared.result.classifiers or (), is_awaited)
    prepared = replace(prepared, result=replace(with_cut_flows(paths, prepared), file=str(file)))
    before = read_loaded(paths)

    def begin() -> None:
        """Note that the kernel is about to change. Raises StateError if the caller has gone."""
        with suppress(OSError):
            paths.load_begun.touch()
        if not is_awaited():
            raise StateError("hafwd has ended, and the next one may have loaded another policy")

    result = prepared.result
    is_loaded = False
    try:
        is_loaded = _update_in_place(cluster, paths, prepared, begin)
    except KernelError as error:
        # Older kernels free the name of an anonymous set only when the transaction ends.
        warning = f"limits and counters were reset, because the kernel did not keep them: {error}"
        result = replace(result, warnings=(*result.warnings, warning))
    if not is_loaded:
        lists = fill_messages(paths, cluster, prepared.batch)
        begin()
        install_prepared(paths, prepared, lists)
    record_load(paths, before, prepared)
    write_access(paths, replace(prepared.needs.access, nodes=opening_for_nodes(cluster)))
    try:
        write_atomically(paths.loaded_pack, prepared.pack, mode=0o600)
    except StateError:
        paths.loaded_pack.unlink(missing_ok=True)
    return result


def install_prepared(
    paths: NodePaths, prepared: PreparedPolicy, extra: bytes = b""
) -> PolicyResult:
    """Load a prepared policy into the kernel, verify it and record it.

    `extra` goes into the same transaction. On KernelError nothing has changed. StateError means
    that another program changed hafw's tables at the same moment.
    """
    result = prepared.result
    batch = prepared.batch
    with claim_instance(paths, "policy"):
        digest = None
        try:
            send_ruleset(batch + extra)
            found, digest = _read_back(prepared)
        except KernelError:
            if not prepared.document:
                raise
        if digest is None or (digest != prepared.digest and prepared.document):
            # This kernel does not accept its own dump from another namespace; use libnftables.
            with Nftables() as nft:
                nft.json_cmd(json.loads(zlib.decompress(prepared.document)))
            write_queues(POLICY_TABLE, prepared.queues)
            send_batch(delete_tables_batch(file_tables()) + extra)
            batch = b""
            digest = (found := kernel_contents()).digest()
        _finish_load(paths, prepared, found, digest, batch)
    return result


def _update_in_place(
    cluster: ClusterConfig, paths: NodePaths, prepared: PreparedPolicy, begin: Callable[[], None]
) -> bool:
    """Load a prepared policy over the one in force, keeping state; return False if the table must
    be replaced instead.

    `begin` is called just before the transaction. Raises KernelError if the kernel refuses it.
    """
    with claim_instance(paths, "policy"):
        # Without a record, the table may come from a saved ruleset, and its state from any time.
        before = read_loaded(paths)
        if before is None or (loaded := read_loaded_table()) is None:
            return False
        # hafwd keeps the live sets current. Short lists are still written again, which costs
        # little and undoes changes that were made with nft.
        live = set(live_sets())
        filled = set[str]()
        stateful = set(prepared.stateful).intersection(before.stateful)
        if lists_are_long(paths):
            filled = live.intersection(BLOCKED.values())
        else:
            stateful -= live
        batch = keeping_state(
            prepared.batch, loaded, stateful, old=before.entries, new=prepared.entries
        )
        batch += fill_messages(paths, cluster, batch, filled)
        begin()
        send_ruleset(batch)
        found, digest = _read_back(prepared)
        if digest != prepared.digest:  # Another program may have added something meanwhile.
            return False
        _finish_load(paths, prepared, found, digest, prepared.batch)
    return True


def _read_back(prepared: PreparedPolicy) -> tuple[TableContents, str]:
    """Return the kernel's tables after a load, and their digest. Raises KernelError."""
    found = kernel_contents(prepared.long_lists)
    if (digest := found.digest()) == prepared.short_digest:
        return found, prepared.digest
    return found, kernel_contents().digest() if prepared.long_lists else digest


def _finish_load(
    paths: NodePaths, prepared: PreparedPolicy, found: TableContents, digest: str, batch: bytes
) -> None:
    """Check the tables `found` after a load, and record them. Raises StateError."""
    if loaded_marker() != prepared.result.ruleset or found.counts != prepared.counts:
        raise StateError(f"the kernel has {found.counts} after the load, not {prepared.counts}")
    # The marker outlives a flush of the ruleset, which removes the hook.
    if prepared.synproxy or paths.synproxy_used.exists():
        with suppress(KernelError, OSError):  # The policy is in force regardless.
            keep_synproxy_hook()
            paths.synproxy_used.touch()
    _save_ruleset(paths, prepared.result, digest, batch)


def _save_ruleset(paths: NodePaths, result: PolicyResult, kernel: str, batch: bytes) -> None:
    """Save the record and transaction of the ruleset just loaded, ignoring write errors."""
    ruleset = RulesetRecord(
        file=result.file,
        hash=result.hash,
        ruleset=result.ruleset,
        kernel=kernel,
        rules=result.rules,
        loaded_at=datetime.now(UTC).isoformat(timespec="seconds"),
    )
    with suppress(StateError):  # Even if /run is full, the ruleset is in force.
        write_ruleset(paths, ruleset)
        write_batch(paths, ruleset.ruleset, batch)


def record_load(paths: NodePaths, before: LoadedPolicy | None, prepared: PreparedPolicy) -> None:
    """Write the load record, noting that `prepared` has replaced `before`."""
    result = prepared.result
    classifiers = tuple(map(classifier_hash, result.classifiers or ()))
    cut = _cut_flow_warnings(before, prepared)
    loaded = LoadedPolicy(
        result.ruleset,
        prepared.statements,
        classifiers,
        cut,
        prepared.entries,
        prepared.stateful,
        prepared.needs,
        prepared.timetable,
    )
    write_loaded(paths, loaded)


def with_cut_flows(paths: NodePaths, prepared: PreparedPolicy) -> PolicyResult:
    """Return a prepared policy's result, with warnings about established flows that loading it
    cuts.
    """
    warnings = (*_cut_flow_warnings(read_loaded(paths), prepared), *prepared.result.warnings)
    return msgspec.structs.replace(prepared.result, warnings=warnings)


def _cut_flow_warnings(before: LoadedPolicy | None, prepared: PreparedPolicy) -> tuple[str, ...]:
    """Return warnings about the flows that are cut when `prepared` replaces `before`."""
    return tuple(cut_flows(before.statements, prepared.statements)) if before else ()


def classifier_hash(order: ClassifierSpec) -> str:
    """Return a hash of a classifier's settings and code."""
    return hashlib.sha256(msgspec.json.encode(order)).hexdigest()
