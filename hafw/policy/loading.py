"""A policy's way into the kernel: read, checked, compiled, tried apart, loaded, compared. Shell;
`hafw.policy.worker` is the process around it.
"""

from __future__ import annotations

import gc
import json
import zlib
from contextlib import suppress
from datetime import UTC, datetime
from importlib.util import find_spec
from pathlib import Path

import msgspec
from msgspec import UNSET

from hafw.config.model import ClusterConfig
from hafw.errors import KernelError, StateError
from hafw.instance import claim_instance
from hafw.kernel.nft_batch import make_batch, send_batch, without
from hafw.kernel.nft_event_masks import with_listable_masks
from hafw.kernel.nft_queue import write_queues
from hafw.kernel.nft_tables import file_tables
from hafw.kernel.nftables import Nftables
from hafw.kernel.synproxy_anchor import keep_synproxy_hook
from hafw.paths import NodePaths
from hafw.policy.apply import HASHED, PolicyResult, Ruleset, write_batch, write_ruleset
from hafw.policy.checks.handoff import why_flows_stay
from hafw.policy.checks.warned import policy_warnings
from hafw.policy.compile import compile_policy, document_hash, policy_hash
from hafw.policy.cut_flows import statements
from hafw.policy.door.entry import is_used
from hafw.policy.file.model import Policy
from hafw.policy.load import read_policy
from hafw.policy.load_record import Statement
from hafw.policy.loaded import kernel_contents, loaded_marker, send_ruleset
from hafw.policy.long_lists import emptied, filled, shortened
from hafw.policy.sources import Sources
from hafw.policy.tables.names import FORMER_TABLES, KEPT_TABLES, POLICY_TABLE, REPLACED_TABLES
from hafw.policy.tables.site import Site
from hafw.policy.tables.wishes import least_packets, orders, queues
from hafw.policy.trial import Trial


class Prepared(msgspec.Struct, frozen=True):
    """A policy that this kernel has taken in an empty namespace."""

    result: PolicyResult
    batch: bytes
    digest: str
    counts: dict[str, int]
    document: bytes
    """For libnftables, compressed; empty if the batch has more than it says."""
    queues: dict[str, tuple[int, bool]]
    pack: bytes
    long_lists: tuple[str, ...] = ()
    short_digest: str = ""
    """Without their elements, which are not read back."""
    statements: dict[str, Statement] = {}
    """Those that established flows depend on."""
    synproxy: bool = False


def load(cluster: ClusterConfig, paths: NodePaths, file: Path, *, only_try: bool) -> PolicyResult:
    """Raises HafwError; then nothing has changed (but see `put`)."""
    prepared = prepare(cluster, paths.node, file)
    return prepared.result if only_try else put(paths, prepared)


def prepare(cluster: ClusterConfig, node: str, file: Path, *, merged: bool = True) -> Prepared:
    """Changes nothing. Raises HafwError."""
    gc.disable()  # Millions of objects, none of them garbage.
    try:
        return _prepare(cluster, node, file, merged=merged)
    finally:
        gc.enable()


def _prepare(cluster: ClusterConfig, node: str, file: Path, *, merged: bool) -> Prepared:
    source, policy = read_policy(file, cluster, sources := Sources(file))
    if policy.asked and find_spec("netfilterqueue") is None:
        raise StateError("`ask` needs NetfilterQueue: pip install -r requirements-classifier.txt")
    document = with_listable_masks(compile_policy(policy, cluster, node, merged=merged))
    short, keys = shortened(document)
    wanted = filled(Trial(source, policy, cluster, node).run(short), keys)
    batch = make_batch(wanted, replaced=REPLACED_TABLES, kept=KEPT_TABLES, removed=FORMER_TABLES)
    if by_door := is_used(policy):
        send_ruleset(batch, commit=False)
    result = PolicyResult(
        ok=True,
        hash=policy_hash(policy),
        ruleset=document_hash(document),
        rules=sum(len(table.rules) for table in (wanted, *wanted.beside.values())),
        file=str(file),
        warnings=tuple(policy_warnings(policy, cluster)),
        least_packets=least_packets(policy, cluster) or UNSET,
        flows_stay=why_flows_stay(policy, cluster) or UNSET,
        classifiers=orders(policy, cluster) or UNSET,
    )
    spare = b"" if by_door else zlib.compress(msgspec.json.encode(document), 1)
    return Prepared(
        result,
        batch,
        wanted.digest(),
        wanted.counts,
        spare,
        queues(policy),
        sources.packed(),
        tuple(keys),
        emptied(wanted, keys).digest() if keys else "",
        statements(Site(policy, cluster, node)),
        any(rule.synproxy for rule in policy.rules) or _says_synproxy(policy),
    )


def _says_synproxy(policy: Policy) -> bool:
    in_rules = any("synproxy" in rule.nft for rule in policy.rules if rule.nft)
    return in_rules or policy.nft_text.says("synproxy")


def put(paths: NodePaths, prepared: Prepared, extra: bytes = b"") -> PolicyResult:
    """Into the kernel, with `extra` in the same transaction. Raises KernelError: then nothing has
    changed; StateError if somebody else changed our tables at the same moment."""
    result, batch = prepared.result, prepared.batch
    with claim_instance(paths, "policy"):
        digest = None
        try:
            send_ruleset(batch + extra)
            digest = (found := kernel_contents(prepared.long_lists)).digest()
            if digest == prepared.short_digest:
                digest = prepared.digest
            elif prepared.long_lists:
                digest = kernel_contents().digest()
        except KernelError:
            if not prepared.document:
                raise
        if digest is None or (digest != prepared.digest and prepared.document):
            # This kernel does not take back what it tells of another namespace.
            with Nftables() as nft:
                nft.json_cmd(json.loads(zlib.decompress(prepared.document)))
            write_queues(POLICY_TABLE, prepared.queues)
            send_batch(without(file_tables()) + extra)
            batch, digest = b"", (found := kernel_contents()).digest()
        if loaded_marker() != result.ruleset or found.counts != prepared.counts:
            raise StateError(
                f"the kernel has {found.counts} after the load, not {prepared.counts}"
            )
        if prepared.synproxy:
            with suppress(KernelError):  # The policy is in force all the same.
                keep_synproxy_hook()
        _record(paths, result, digest, batch)
    return result


def _record(paths: NodePaths, result: PolicyResult, kernel: str, batch: bytes) -> None:
    ruleset = Ruleset(
        file=result.file,
        hash=result.hash,
        ruleset=result.ruleset,
        kernel=kernel,
        rules=result.rules,
        loaded_at=datetime.now(UTC).isoformat(timespec="seconds"),
        hashed=HASHED,
    )
    with suppress(StateError):  # A full /run: what is loaded is in force all the same.
        write_ruleset(paths, ruleset)
        write_batch(paths, ruleset.ruleset, batch)
