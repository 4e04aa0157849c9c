"""A load in two halves, with the cluster's decision in between: the long one may be refused, the
second is quick. Shell; `hafw.policy.worker` is the process around each.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from hafw.config.model import ClusterConfig
from hafw.errors import KernelError, StateError
from hafw.instance import write_atomically
from hafw.kernel.nftables import Nftables
from hafw.paths import NodePaths
from hafw.policy.apply import PolicyResult
from hafw.policy.changeover import check_classifiers, record_load, with_cut_flows
from hafw.policy.load_record import read_loaded
from hafw.policy.loaded import send_ruleset
from hafw.policy.loading import Prepared, prepare, put
from hafw.policy.sources import MAGIC
from hafw.policy.stored.elements import filling


def try_here(
    cluster: ClusterConfig, paths: NodePaths, file: Path, staged: Path | None
) -> PolicyResult:
    """Apart, and with `staged` beside what this namespace has, too. Raises HafwError."""
    prepared = prepare(cluster, paths.node, file)
    if staged is None:
        return prepared.result
    if prepared.document:  # Else `prepare` has done it.
        try:
            send_ruleset(prepared.batch, commit=False)
        except KernelError:
            with Nftables() as nft:  # The second way of `put`.
                nft.json_cmd(json.loads(zlib.decompress(prepared.document)), dry_run=True)
    check_classifiers(paths, prepared)
    with suppress(OSError, StateError):  # A full /run: the load compiles it again.
        staged.parent.mkdir(exist_ok=True)
        write_atomically(staged, msgspec.msgpack.encode(prepared), mode=0o600)
    return with_cut_flows(paths, prepared)


def load(
    cluster: ClusterConfig,
    paths: NodePaths,
    file: Path,
    staged: Path | None,
    is_awaited: Callable[[], bool],
) -> PolicyResult:
    """With the live lists. Raises HafwError, as `put`."""
    if (prepared := _taken(staged)) is None:
        prepared = prepare(cluster, paths.node, file)
        # The cluster has decided on a generation: no classifier may block the end of a trial.
        if not _is_generation(file):
            check_classifiers(paths, prepared)
    prepared = replace(prepared, result=replace(with_cut_flows(paths, prepared), file=str(file)))
    before = read_loaded(paths)
    lists = filling(paths, cluster, prepared.batch)
    with suppress(OSError):
        paths.load_begun.touch()
    if not is_awaited():
        raise StateError("hafwd has ended, and the next one may have loaded another policy")
    result = put(paths, prepared, lists)
    record_load(paths, before, prepared)
    try:
        write_atomically(paths.loaded_pack, prepared.pack, mode=0o600)
    except StateError:
        paths.loaded_pack.unlink(missing_ok=True)
    return result


def _is_generation(file: Path) -> bool:
    with suppress(OSError), file.open("rb") as opened:
        return opened.read(len(MAGIC)) == MAGIC
    return False


def _taken(staged: Path | None) -> Prepared | None:
    """Once: if the kernel refuses it, the next load begins with the file."""
    with suppress(OSError, ValueError):
        if staged is not None:
            content = staged.read_bytes()
            staged.unlink()
            return msgspec.msgpack.decode(content, type=Prepared)
    return None
