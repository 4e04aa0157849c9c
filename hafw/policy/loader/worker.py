"""Load a policy into the kernel, in a process of its own: ``python -m hafw.policy.loader.worker``.

An nft load is not preemptible and holds its CPU for milliseconds, so the worker pins itself to
`cpus.policy`, away from the lease loop. It reads and compiles the policy, dry-runs it in an empty
network namespace, applies it and verifies the result. On any failure the old rules stay. The
result is one line of JSON on stdout (`hafw.policy.loader.client.PolicyResult`), and exit code 0 or
1.

- ``--check`` stops after the dry run.
- ``--no-gaps`` leaves the search for gaps to the gateway that leads the change.
- ``--verify`` compares the kernel with the ruleset loaded last.
- ``--staged`` names the file in which a check leaves its work for the load.
- ``--new`` says that an operator has just supplied the file, so unknown YAML tags are refused.
- ``--pack`` only packs the files into the store; `hash` is then the pack's name.

A load writes ``RUN/ruleset.json`` for ``--verify``, and ``RUN/ruleset.batch`` so that hafwd can
restore flushed tables.
"""

from __future__ import annotations

from hafw.base.process.quick_start import spare_collections

if __name__ == "__main__":
    spare_collections()  # The imports below are most of the work.

import argparse
import ctypes
import os
import select
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from hafw.base.errors import HafwError, KernelError, RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.config.cpus import policy_cpu, usable_cpus
from hafw.config.daemon_main import load_cluster
from hafw.config.model import ClusterConfig
from hafw.config.pydantic_shim import INHERIT_ON_STDIN, inherits_cluster
from hafw.config.sections import CpuConfig
from hafw.kernel.nft.foreign_chains import foreign_base_chains
from hafw.kernel.nft.nat_anchor import ANCHOR_TABLE
from hafw.policy.compiler.names import TABLES
from hafw.policy.loader.client import (
    PolicyResult,
    read_ruleset,
)
from hafw.policy.loader.kernel_state import kernel_contents, loaded_marker

_M_MXFAST = 1


def _disable_fastbins() -> None:
    """Make glibc merge freed blocks at once, which is faster for libnftables' many small ones."""
    with suppress(AttributeError):  # Other C libraries have no mallopt(3).
        ctypes.CDLL(None).mallopt(_M_MXFAST, 0)


def pin_to_policy_cpu(cpus: CpuConfig) -> None:
    """Pin this process to the CPU for policy loads. Raises StateError if a configured one is
    unusable.
    """
    cpu = policy_cpu(cpus, usable_cpus())
    try:
        os.sched_setaffinity(0, {cpu})
    except OSError as error:
        if cpus.policy is not None:
            raise StateError(f"cpus.policy: cannot use CPU {cpu}: {error.strerror}") from None
        # The CPU has just gone offline, so stay unpinned.


def run(
    node: str,
    config: Path,
    policy: Path | None,
    *,
    check: bool = False,
    verify: bool = False,
    staged: Path | None = None,
    is_new: bool = False,
    asks_model: bool = True,
) -> PolicyResult:
    """Load, check or verify a node's policy in this process, and return the result. Raises
    HafwError.
    """
    started = time.monotonic()
    cluster = load_cluster(config)
    paths = NodePaths(node)
    if verify:
        pin_to_policy_cpu(cluster.cpus)
        return _verify(paths, started)
    if inherits_cluster() and policy:
        result = _load_without_compiler(cluster, paths, policy, staged)
        return msgspec.structs.replace(result, seconds=round(time.monotonic() - started, 3))
    # Verifying runs once a minute and should not pay for importing the compiler.
    from hafw.policy.loader.install import check_policy, load_staged

    pin_to_policy_cpu(cluster.cpus)
    file = policy or config.parent / cluster.policy
    if check:
        result = check_policy(cluster, paths, file, staged, asks_model=asks_model)
    else:
        result = load_staged(cluster, paths, file, staged, _is_awaited, is_new=is_new)
    return msgspec.structs.replace(result, seconds=round(time.monotonic() - started, 3))


def _load_without_compiler(
    cluster: ClusterConfig, paths: NodePaths, file: Path, staged: Path | None
) -> PolicyResult:
    """Load what a check has staged. If that is gone or damaged, start again to compile it."""
    from hafw.policy.loader.prepared import load_prepared, take_staged

    if (prepared := take_staged(staged)) is None:
        # A process that has inherited its configuration cannot validate a policy.
        environment = {key: os.environ[key] for key in os.environ.keys() - INHERIT_ON_STDIN}
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)
    pin_to_policy_cpu(cluster.cpus)
    return load_prepared(cluster, paths, file, prepared, _is_awaited)


def _is_awaited() -> bool:
    """Return True if the parent still has the pipe on standard output open."""
    output = select.poll()
    output.register(1, select.POLLERR)
    return not output.poll(0)


def _pack(node: str, file: Path) -> PolicyResult:
    """Pack a policy's files into the node's store, and return the pack's name as `hash`."""
    from hafw.ledger.files import PolicyStore
    from hafw.policy.hosts.in_force import hosts_in_force
    from hafw.policy.reader import pack

    paths = NodePaths(node)
    packed = pack(file, hosts=hosts_in_force(paths))
    return PolicyResult(ok=True, hash=PolicyStore(paths).stage(packed))


def _verify(paths: NodePaths, started: float) -> PolicyResult:
    """Compare the kernel's tables with the last loaded ruleset; raise RefusedError if they
    differ.
    """
    ruleset = read_ruleset(paths)
    if ruleset is None:
        raise RefusedError(f"no policy was loaded on {paths.node}")
    if loaded_marker() != ruleset.ruleset:
        raise RefusedError("the loaded policy is gone from the kernel, or another is there")
    found = kernel_contents()
    # Read twice, because a dump during another program's transaction may be inconsistent.
    if found.digest() != ruleset.kernel != (digest := kernel_contents().digest()):
        raise RefusedError(
            f"drift: another program changed hafw's tables since {ruleset.loaded_at} (hash "
            f"{digest}, loaded {ruleset.kernel})"
        )
    return PolicyResult(
        ok=True,
        hash=ruleset.hash,
        ruleset=ruleset.ruleset,
        rules=ruleset.rules,
        seconds=round(time.monotonic() - started, 3),
        file=ruleset.file,
    )


def _with_foreign_chains(result: PolicyResult) -> PolicyResult:
    """Add other programs' base chains (Docker, firewalld) to a result, as they can drop accepted
    packets.

    They never make the load fail.
    """
    try:
        chains = foreign_base_chains((*TABLES, ANCHOR_TABLE))
    except KernelError as error:
        return msgspec.structs.replace(result, foreign=(f"foreign chains are unknown: {error}",))
    return msgspec.structs.replace(
        result,
        foreign=tuple(str(chain) for chain in chains),
        foreign_drops=tuple(str(chain) for chain in chains if chain.drops),
    )


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the policy worker from the command line, print its JSON result and return the exit
    code.
    """
    parser = argparse.ArgumentParser(prog="hafw-policy", description="Load a policy.")
    parser.add_argument("--node", required=True)
    parser.add_argument("--config", required=True, type=Path)
    parser.add_argument("--policy", type=Path, help="default: the one the configuration names")
    what = parser.add_mutually_exclusive_group()
    what.add_argument("--check", action="store_true", help="dry run only")
    what.add_argument("--verify", action="store_true", help="compare the kernel with the record")
    what.add_argument("--pack", action="store_true", help="bring --policy into the store")
    parser.add_argument("--staged", type=Path, help="what --check has made")
    parser.add_argument("--new", action="store_true", help="refuse unknown YAML tags")
    parser.add_argument("--no-gaps", action="store_true", help="with --check: ask no model")
    given = parser.parse_args(arguments)
    try:
        if given.pack:
            result = _pack(given.node, given.policy)
        else:
            how = {"check": given.check, "verify": given.verify, "staged": given.staged}
            how["asks_model"] = not given.no_gaps
            result = run(given.node, given.config, given.policy, is_new=given.new, **how)
    except HafwError as error:
        result = PolicyResult(ok=False, error=str(error))
    if not (given.check or given.pack):
        result = _with_foreign_chains(result)
    sys.stdout.write(msgspec.json.encode(result).decode() + "\n")
    return 0 if result.ok else 1


if __name__ == "__main__":
    _disable_fastbins()
    sys.exit(main())
