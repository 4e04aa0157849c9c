"""The steps that take a policy into the kernel: compile, dry-run, install, verify. Shell.

`prepare` is the slow half and may refuse the policy; `prepared.py` has the quick half. The
cluster decides between the two, so `check_policy` can stage its work in a file for `load_staged`.
`hafw.policy.loader.worker` is the process that runs them.

A prepared policy is also compared with the one in force, through the record that each load leaves.
Without such a record nothing is refused: a boot must load its rules even if a classifier cannot
start.
"""

from __future__ import annotations

import gc
import json
import zlib
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from hafw.base.durable import write_atomically
from hafw.base.errors import ConfigError, KernelError, StateError
from hafw.base.paths import NodePaths
from hafw.classifier.startup import check_startup
from hafw.config.document import Document
from hafw.config.model import ClusterConfig
from hafw.kernel.clock import system_ms
from hafw.kernel.nfqueue import read_queues
from hafw.kernel.nft.batch import make_batch
from hafw.kernel.nft.event_masks import with_listable_masks
from hafw.kernel.nft.libnftables import Nftables, NftError
from hafw.ledger.decisions import content_hash
from hafw.policy.compiler.compile import compile_policy, document_hash, policy_hash
from hafw.policy.compiler.entry_ids import entry_ids
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.handoff_hints import (
    classifier_specs,
    min_handoff_packets,
)
from hafw.policy.compiler.hours import policy_timetable
from hafw.policy.compiler.inspection import INSPECT_QUEUE
from hafw.policy.compiler.log_points import with_log_points
from hafw.policy.compiler.names import FORMER_TABLES, KEPT_TABLES, REPLACED_TABLES
from hafw.policy.lint.handoff import handoff_blockers
from hafw.policy.lint.own_networks import guarded_sources
from hafw.policy.lint.warnings import warning_texts, with_lines
from hafw.policy.loader.admission import (
    admit_locally,
    all_findings,
    located_gaps,
    new_gaps,
    new_lists,
    packed_policy,
    used_lists,
)
from hafw.policy.loader.client import (
    PolicyResult,
)
from hafw.policy.loader.cut_flows import statements
from hafw.policy.loader.dry_run import DryRun, policy_queues
from hafw.policy.loader.host_needs import host_needs
from hafw.policy.loader.in_place import stateful_names
from hafw.policy.loader.kernel_state import loaded_marker, send_ruleset
from hafw.policy.loader.large_sets import restore_large_sets, strip_large_sets, without_large_sets
from hafw.policy.loader.load_record import (
    read_loaded,
)
from hafw.policy.loader.prepared import (
    PreparedPolicy,
    classifier_hash,
    load_prepared,
    take_staged,
    with_cut_flows,
)
from hafw.policy.loader.time_zone import time_zone_warnings
from hafw.policy.nft_files.fast_path import FileObstacles, file_obstacles
from hafw.policy.nft_files.load import uses_nft_syntax
from hafw.policy.reader import read_policy
from hafw.policy.schema.model import Policy
from hafw.policy.sources import MAGIC, Sources
from hafw.policy.timetable import Time, When
from hafw.policy.trace.suspects import suspects_of_edit

COMPARED_BYTES_MAX = 16_384
"""Reading longer policies twice would cost more than the flush worker's start."""

_replacing_batch = partial(
    make_batch, replaced=REPLACED_TABLES, kept=KEPT_TABLES, removed=FORMER_TABLES
)


def prepare(
    cluster: ClusterConfig,
    node: str,
    file: Path,
    *,
    merged: bool = True,
    logged: bool = True,
    is_installed: bool = False,
    asks_model: bool = False,
    when: When = Time.CLOCK,
) -> PreparedPolicy:
    """Read, compile and dry-run a policy without changing the node's ruleset. Raises HafwError.

    With `logged`, the ruleset gets the log points for `hafwctl log`, if the kernel takes them.
    With `is_installed`, the file may have input that is ignored, as a pack always may.
    With `asks_model`, its gaps and warnings include those that only the model shows.
    `when` is the time with which the rules' hours are compared.
    """
    sources = Sources(file)
    sources.is_installed |= is_installed
    gc.disable()  # Millions of objects, none of them garbage.
    try:
        if logged:
            with suppress(NftError):  # A kernel without NFLOG must still get its firewall.
                return _prepare(
                    cluster,
                    node,
                    file,
                    sources,
                    merged=merged,
                    logged=True,
                    asks_model=asks_model,
                    when=when,
                )
        return _prepare(
            cluster,
            node,
            file,
            sources,
            merged=merged,
            logged=False,
            asks_model=asks_model,
            when=when,
        )
    finally:
        gc.enable()


def _prepare(
    cluster: ClusterConfig,
    node: str,
    file: Path,
    sources: Sources,
    *,
    merged: bool,
    logged: bool,
    asks_model: bool,
    when: When,
) -> PreparedPolicy:
    """Do the work of `prepare`: read, compile and dry-run a policy, and build its transaction."""
    source, policy = read_policy(file, cluster, sources)
    if policy.asked and find_spec("netfilterqueue") is None:
        raise StateError("`ask` needs NetfilterQueue: pip install -r requirements/classifier.txt")
    source.value = None  # This frees much memory. Errors are located in the text.
    # The temporary copy for the hash is gone before the ruleset is built.
    own_hash = policy_hash(policy, cluster)
    now_s = system_ms() // 1000
    document = with_listable_masks(
        compile_policy(policy, cluster, node, merged=merged, when=when, now_s=now_s)
    )
    if logged:
        document = with_log_points(document)
    short, keys = strip_large_sets(document)
    wanted = restore_large_sets(DryRun(source, policy, cluster, node).run(short), keys)
    batch = _replacing_batch(wanted)
    if has_nft_syntax := uses_nft_syntax(policy):
        send_ruleset(batch, commit=False)
    obstacles = file_obstacles(cluster, node, document, wanted) if policy.nft else FileObstacles()
    findings = all_findings(policy, cluster, asks_model=asks_model)
    warnings = [*source.warnings, *warning_texts(findings), *obstacles.warnings(cluster)]
    warnings += time_zone_warnings(policy, node)
    result = PolicyResult(
        ok=True,
        hash=own_hash,
        ruleset=document_hash(document),
        rules=sum(len(table.rules) for table in (wanted, *wanted.beside.values())),
        file=str(file),
        warnings=tuple(with_lines(source, warnings)),
        least_packets=min_handoff_packets(policy, cluster) or UNSET,
        flows_stay=handoff_blockers(policy, cluster) or UNSET,
        stays_slow=obstacles.in_own_table or UNSET,
        ignored_lines=source.ignored_lines or UNSET,
        classifiers=classifier_specs(policy, cluster) or UNSET,
        list_sources=guarded_sources(policy, cluster) or UNSET,
    )
    entries = entry_ids(policy)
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
        entries,
        used_lists(policy, cluster),
        host_needs(policy),
        located_gaps(source, findings, entries),
        policy_timetable(policy, now_s),
    )


def traceable_batch(
    source: Document, policy: Policy, cluster: ClusterConfig, node: str, when: When
) -> bytes:
    """Return the transaction for a sandbox, with one rule for each entry. Raises HafwError.

    Unlike `prepare`, this looks for no warning, and collects nothing for a load.
    """
    now_s = system_ms() // 1000
    document = compile_policy(policy, cluster, node, merged=False, when=when, now_s=now_s)
    short, keys = strip_large_sets(with_listable_masks(document))
    listed = DryRun(source, policy, cluster, node).run(short)
    return _replacing_batch(restore_large_sets(listed, keys))


def _mentions_synproxy(policy: Policy) -> bool:
    """Return True if the policy's nft files or `nft` conditions mention synproxy."""
    in_rules = any("synproxy" in rule.nft for rule in policy.enabled_rules if rule.nft)
    return in_rules or policy.nft_text.says("synproxy")


def check_policy(
    cluster: ClusterConfig,
    paths: NodePaths,
    file: Path,
    staged: Path | None,
    *,
    asks_model: bool = True,
) -> PolicyResult:
    """Test a policy without loading it, and return the result. Raises HafwError.

    With `staged`, also test it against the node's own ruleset, start its new classifiers once, and
    save the prepared policy in that file. Without `asks_model`, another gateway looks for gaps.
    """
    prepared = prepare(cluster, paths.node, file, asks_model=asks_model)
    if staged is None:
        return prepared.result
    if prepared.document:  # Otherwise `prepare` has done this.
        try:
            send_ruleset(prepared.batch, commit=False)
        except KernelError:
            with Nftables() as nft:  # The fallback that the load would use.
                nft.json_cmd(json.loads(zlib.decompress(prepared.document)), dry_run=True)
    check_classifiers(paths, prepared)
    widens = _widened_pack(paths, cluster, prepared.pack)
    prepared = replace(prepared, result=replace(prepared.result, widens=widens))
    with suppress(OSError, StateError):  # If /run is full, the load compiles again.
        staged.parent.mkdir(exist_ok=True)
        write_atomically(staged, msgspec.msgpack.encode(prepared), mode=0o600)
    result = with_cut_flows(paths, prepared)
    return replace(
        result,
        warnings=(*_unread_queue_warnings(paths, prepared), *result.warnings),
        new_gaps=new_gaps(paths, cluster, prepared.gaps) if asks_model else (),
        new_lists=new_lists(paths, cluster, prepared.used_lists),
    )


def _widened_pack(paths: NodePaths, cluster: ClusterConfig, pack: bytes) -> str | UnsetType:
    """Return the name of the loaded pack, if `pack` is known to accept all flows that it does."""
    with suppress(OSError, ConfigError):
        loaded = paths.loaded_pack.read_bytes()
        if max(len(loaded), len(pack)) <= COMPARED_BYTES_MAX:
            old = packed_policy(loaded, cluster)
            if not suspects_of_edit(old, packed_policy(pack, cluster), cluster):
                return content_hash(loaded)
    return UNSET


def _unread_queue_warnings(paths: NodePaths, prepared: PreparedPolicy) -> list[str]:
    """Return a warning if the inspection engine on this node lacks one of the policy's queues."""
    if (queue := prepared.queues.get(INSPECT_QUEUE)) is None:
        return []
    unread = sorted({*range(queue.number, queue.number + queue.total)} - read_queues().keys())
    fate = "pass uninspected" if queue.bypass else "are dropped"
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
    if (prepared := take_staged(staged)) is None:
        is_installed = not is_new and not _is_edited(paths, file)
        prepared = prepare(
            cluster, paths.node, file, is_installed=is_installed, asks_model=not is_installed
        )
        # The cluster has decided on a revision: no classifier may block the end of a trial.
        if not _is_revision(file):
            check_classifiers(paths, prepared)
            if not is_installed:
                admit_locally(paths, cluster, prepared.gaps, prepared.used_lists)
    return load_prepared(cluster, paths, file, prepared, is_awaited)


def _is_revision(file: Path) -> bool:
    """Return True if the file is a policy pack, as revisions are, rather than YAML."""
    with suppress(OSError), file.open("rb") as opened:
        return opened.read(len(MAGIC)) == MAGIC
    return False


def check_classifiers(paths: NodePaths, prepared: PreparedPolicy) -> None:
    """Start each new or changed classifier once. Raises RefusedError if one cannot start."""
    if prepared.result.classifiers and (loaded := read_loaded(paths)):
        orders = prepared.result.classifiers
        check_startup(
            [order for order in orders if classifier_hash(order) not in loaded.classifiers]
        )
