"""The steps that take a policy into the kernel: compile, dry-run, install, verify. Shell.

`prepare` is the slow half and may refuse the policy; `install_prepared` is the quick half. The
cluster decides between the two, so `check_policy` can stage its work in a file for `load_staged`.
`hafw.policy.loader.worker` is the process that runs them.

A prepared policy is also compared with the one in force, through the record that each load leaves.
Without such a record nothing is refused: a boot must load its rules even if a classifier cannot
start.
"""

from __future__ import annotations

import gc
import hashlib
import json
import zlib
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from importlib.util import find_spec
from pathlib import Path

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from hafw.classifier.protocol import ClassifierSpec
from hafw.classifier.startup import check_startup
from hafw.config.model import ClusterConfig
from hafw.durable import write_atomically
from hafw.errors import ConfigError, KernelError, StateError
from hafw.kernel.nfqueue import read_queues
from hafw.kernel.nft.batch import delete_tables_batch, make_batch, send_batch
from hafw.kernel.nft.dump import TableContents
from hafw.kernel.nft.event_masks import with_listable_masks
from hafw.kernel.nft.libnftables import Nftables, NftError
from hafw.kernel.nft.queue import Queue, write_queues
from hafw.kernel.nft.synproxy_anchor import keep_synproxy_hook
from hafw.kernel.nft.tables import file_tables
from hafw.paths import NodePaths
from hafw.policy.compiler.compile import compile_policy, document_hash, policy_hash
from hafw.policy.compiler.entry_ids import entry_ids
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.handoff_hints import (
    classifier_specs,
    min_handoff_packets,
)
from hafw.policy.compiler.inspection import INSPECT_QUEUE
from hafw.policy.compiler.log_points import with_log_points
from hafw.policy.compiler.names import FORMER_TABLES, KEPT_TABLES, POLICY_TABLE, REPLACED_TABLES
from hafw.policy.lint.fast_path import fast_path_blocker
from hafw.policy.lint.handoff import handoff_blockers
from hafw.policy.lint.own_networks import guarded_sources
from hafw.policy.lint.warnings import policy_warnings
from hafw.policy.loader.client import (
    HASH_METHOD,
    PolicyResult,
    RulesetRecord,
    write_batch,
    write_ruleset,
)
from hafw.policy.loader.cut_flows import cut_flows, statements
from hafw.policy.loader.dry_run import DryRun, policy_queues
from hafw.policy.loader.in_place import keeping_state, read_loaded_table, stateful_names
from hafw.policy.loader.kernel_state import kernel_contents, loaded_marker, send_ruleset
from hafw.policy.loader.large_sets import restore_large_sets, strip_large_sets, without_large_sets
from hafw.policy.loader.load_record import FlowStatement, LoadedPolicy, read_loaded, write_loaded
from hafw.policy.nft_files.load import uses_nft_syntax
from hafw.policy.reader import read_policy
from hafw.policy.schema.model import Policy
from hafw.policy.sources import MAGIC, Sources
from hafw.policy.store.kernel_sets import BLOCKED, fill_messages, lists_are_long, live_sets
from hafw.process.instance import claim_instance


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


def prepare(
    cluster: ClusterConfig,
    node: str,
    file: Path,
    *,
    merged: bool = True,
    logged: bool = True,
    is_installed: bool = False,
) -> PreparedPolicy:
    """Read, compile and dry-run a policy without changing the node's ruleset. Raises HafwError.

    With `logged`, the ruleset gets the log points for `hafwctl log`, if the kernel takes them.
    With `is_installed`, the file may have input that is ignored, as a pack always may.
    """
    sources = Sources(file)
    sources.is_installed |= is_installed
    gc.disable()  # Millions of objects, none of them garbage.
    try:
        if logged:
            with suppress(NftError):  # A kernel without NFLOG must still get its firewall.
                return _prepare(cluster, node, file, sources, merged=merged, logged=True)
        return _prepare(cluster, node, file, sources, merged=merged, logged=False)
    finally:
        gc.enable()


def _prepare(
    cluster: ClusterConfig, node: str, file: Path, sources: Sources, *, merged: bool, logged: bool
) -> PreparedPolicy:
    """Do the work of `prepare`: read, compile and dry-run a policy, and build its transaction."""
    source, policy = read_policy(file, cluster, sources)
    if policy.asked and find_spec("netfilterqueue") is None:
        raise StateError("`ask` needs NetfilterQueue: pip install -r requirements/classifier.txt")
    document = with_listable_masks(compile_policy(policy, cluster, node, merged=merged))
    if logged:
        document = with_log_points(document)
    short, keys = strip_large_sets(document)
    wanted = restore_large_sets(DryRun(source, policy, cluster, node).run(short), keys)
    batch = make_batch(wanted, replaced=REPLACED_TABLES, kept=KEPT_TABLES, removed=FORMER_TABLES)
    if has_nft_syntax := uses_nft_syntax(policy):
        send_ruleset(batch, commit=False)
    result = PolicyResult(
        ok=True,
        hash=policy_hash(policy),
        ruleset=document_hash(document),
        rules=sum(len(table.rules) for table in (wanted, *wanted.beside.values())),
        file=str(file),
        warnings=tuple(policy_warnings(policy, cluster)),
        least_packets=min_handoff_packets(policy, cluster) or UNSET,
        flows_stay=handoff_blockers(policy, cluster) or UNSET,
        stays_slow=fast_path_blocker(policy, cluster) or UNSET,
        ignored_lines=source.ignored_lines or UNSET,
        classifiers=classifier_specs(policy, cluster) or UNSET,
        list_sources=guarded_sources(policy, cluster) or UNSET,
    )
    fallback = b"" if has_nft_syntax else zlib.compress(msgspec.json.encode(document), 1)
    return PreparedPolicy(
        result,
        batch,
        wanted.digest(),
        wanted.counts,
        fallback,
        policy_queues(policy),
        sources.packed(),
        tuple(keys),
        without_large_sets(wanted, keys).digest() if keys else "",
        statements(GatewayView(policy, cluster, node)),
        any(rule.synproxy for rule in policy.enabled_rules) or _mentions_synproxy(policy),
        stateful_names(document, wanted),
        entry_ids(policy),
    )


def _mentions_synproxy(policy: Policy) -> bool:
    """Return True if the policy's nft files or `nft` conditions mention synproxy."""
    in_rules = any("synproxy" in rule.nft for rule in policy.enabled_rules if rule.nft)
    return in_rules or policy.nft_text.says("synproxy")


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
        hashed=HASH_METHOD,
    )
    with suppress(StateError):  # Even if /run is full, the ruleset is in force.
        write_ruleset(paths, ruleset)
        write_batch(paths, ruleset.ruleset, batch)


def check_policy(
    cluster: ClusterConfig, paths: NodePaths, file: Path, staged: Path | None
) -> PolicyResult:
    """Test a policy without loading it, and return the result. Raises HafwError.

    With `staged`, also test it against the node's own ruleset, start its new classifiers once, and
    save the prepared policy in that file.
    """
    prepared = prepare(cluster, paths.node, file)
    if staged is None:
        return prepared.result
    if prepared.document:  # Otherwise `prepare` has done this.
        try:
            send_ruleset(prepared.batch, commit=False)
        except KernelError:
            with Nftables() as nft:  # The fallback that the load would use.
                nft.json_cmd(json.loads(zlib.decompress(prepared.document)), dry_run=True)
    check_classifiers(paths, prepared)
    with suppress(OSError, StateError):  # If /run is full, the load compiles again.
        staged.parent.mkdir(exist_ok=True)
        write_atomically(staged, msgspec.msgpack.encode(prepared), mode=0o600)
    result = with_cut_flows(paths, prepared)
    return replace(result, warnings=(*_unread_queue_warnings(paths, prepared), *result.warnings))


def _unread_queue_warnings(paths: NodePaths, prepared: PreparedPolicy) -> list[str]:
    """Return a warning if the inspection engine on this node lacks one of the policy's queues."""
    if (to := prepared.queues.get(INSPECT_QUEUE)) is None:
        return []
    unread = sorted({*range(to.number, to.number + to.total)} - read_queues().keys())
    fate = "pass uninspected" if to.bypass else "are dropped"
    return [
        f"inspection: no program reads queue {number} on {paths.node}, so its packets {fate}"
        for number in unread[:1]
    ]


def _is_edited(paths: NodePaths, file: Path) -> bool:
    """Return True if a policy is in force, and is known to have another text than `file`."""
    try:
        loaded = Sources(paths.loaded_pack)
        wanted = Sources(file)
        return loaded.text(loaded.policy) != wanted.text(wanted.policy) and bool(loaded_marker())
    except (ConfigError, KernelError):
        return False


def load_staged(
    cluster: ClusterConfig,
    paths: NodePaths,
    file: Path,
    staged: Path | None,
    is_awaited: Callable[[], bool],
    *,
    is_new: bool = False,
) -> PolicyResult:
    """Load a policy and the live lists into the kernel, reusing the `staged` file if it exists.

    The load is abandoned if `is_awaited` says that the caller has gone. `is_new` says that an
    operator has just supplied the file. Raises HafwError.
    """
    if (prepared := _take_staged(staged)) is None:
        is_installed = not is_new and not _is_edited(paths, file)
        prepared = prepare(cluster, paths.node, file, is_installed=is_installed)
        # The cluster has decided on a generation: no classifier may block the end of a trial.
        if not _is_generation(file):
            check_classifiers(paths, prepared)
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
    try:
        write_atomically(paths.loaded_pack, prepared.pack, mode=0o600)
    except StateError:
        paths.loaded_pack.unlink(missing_ok=True)
    return result


def _is_generation(file: Path) -> bool:
    """Return True if the file is a policy pack, as generations are, rather than YAML."""
    with suppress(OSError), file.open("rb") as opened:
        return opened.read(len(MAGIC)) == MAGIC
    return False


def _take_staged(staged: Path | None) -> PreparedPolicy | None:
    """Read and delete the staged prepared policy; return None if there is none.

    It is used only once, so that the next load compiles again if the kernel refuses it.
    """
    with suppress(OSError, ValueError):
        if staged is not None:
            content = staged.read_bytes()
            staged.unlink()
            return msgspec.msgpack.decode(content, type=PreparedPolicy)
    return None


def record_load(paths: NodePaths, before: LoadedPolicy | None, prepared: PreparedPolicy) -> None:
    """Write the load record, noting that `prepared` has replaced `before`."""
    result = prepared.result
    classifiers = tuple(map(_classifier_hash, result.classifiers or ()))
    cut = _cut_flow_warnings(before, prepared)
    loaded = LoadedPolicy(
        result.ruleset, prepared.statements, classifiers, cut, prepared.entries, prepared.stateful
    )
    write_loaded(paths, loaded)


def check_classifiers(paths: NodePaths, prepared: PreparedPolicy) -> None:
    """Start each new or changed classifier once. Raises RefusedError if one cannot start."""
    if prepared.result.classifiers and (loaded := read_loaded(paths)):
        orders = prepared.result.classifiers
        check_startup(
            [order for order in orders if _classifier_hash(order) not in loaded.classifiers]
        )


def with_cut_flows(paths: NodePaths, prepared: PreparedPolicy) -> PolicyResult:
    """Return a prepared policy's result, with warnings about established flows that loading it
    cuts.
    """
    warnings = (*_cut_flow_warnings(read_loaded(paths), prepared), *prepared.result.warnings)
    return msgspec.structs.replace(prepared.result, warnings=warnings)


def _cut_flow_warnings(before: LoadedPolicy | None, prepared: PreparedPolicy) -> tuple[str, ...]:
    """Return warnings about the flows that are cut when `prepared` replaces `before`."""
    return tuple(cut_flows(before.statements, prepared.statements)) if before else ()


def _classifier_hash(order: ClassifierSpec) -> str:
    """Return a hash of a classifier's settings and code."""
    return hashlib.sha256(msgspec.json.encode(order)).hexdigest()
