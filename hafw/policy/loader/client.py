"""The client side of the policy worker: run it, parse its result, read its records. Shell.

The kernel applies a transaction completely or not at all. A worker that is killed at the timeout
therefore leaves either the old rules or the new ones, never a mixture.
"""

from __future__ import annotations

import hashlib
import sys
from contextlib import suppress
from pathlib import Path

import msgspec

from hafw.base.durable import write_atomically
from hafw.base.paths import NodePaths
from hafw.classifier.protocol import ClassifierSpec
from hafw.lists.list_sources import ListSource

LOAD_S_MAX = 120.0


class PolicyResult(msgspec.Struct, frozen=True):
    """The result of a policy check or load, which the worker prints as one line of JSON.

    `hash` identifies the policy and is the same on every node. `ruleset` identifies this node's
    compilation, and is in the name of the marker chain. `foreign` describes base chains that other
    programs own, or says why they cannot be listed. `foreign_drops` are those that can drop what
    the policy accepts. `flows_stay` says, per balanced group, why flows cannot be handed off.
    `stays_slow` says why the fast path cannot be used. `ignored_lines` have unknown YAML tags.
    `new_gaps` and `new_lists` are what a check has found with `hafw.policy.loader.admission`.
    `widens` names a pack whose flows this policy all accepts, under the same cluster.yaml.
    """

    ok: bool
    error: str = ""
    hash: str = ""
    ruleset: str = ""
    rules: int = 0
    seconds: float = 0.0
    file: str = ""
    foreign: tuple[str, ...] = ()
    foreign_drops: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    least_packets: int | msgspec.UnsetType = msgspec.UNSET
    classifiers: tuple[ClassifierSpec, ...] | msgspec.UnsetType = msgspec.UNSET
    flows_stay: dict[str, str] | msgspec.UnsetType = msgspec.UNSET
    list_sources: dict[str, ListSource] | msgspec.UnsetType = msgspec.UNSET
    stays_slow: str | msgspec.UnsetType = msgspec.UNSET
    ignored_lines: tuple[int, ...] | msgspec.UnsetType = msgspec.UNSET
    widens: str | msgspec.UnsetType = msgspec.UNSET
    new_gaps: tuple[str, ...] = ()
    new_lists: dict[str, ListSource] = {}


class RulesetRecord(msgspec.Struct, frozen=True):
    """The record of the ruleset that the worker loaded last, stored in ``RUN/ruleset.json``.

    `kernel` is a hash of the tables as read back from the kernel.
    """

    file: str
    hash: str
    ruleset: str
    kernel: str
    rules: int
    loaded_at: str


class PolicyRecord(msgspec.Struct, frozen=True):
    """The record of the policy that was loaded last.

    `source` is a hash of the policy's files, cluster.yaml and the compiler's source code.
    """

    file: str
    source: str
    hash: str
    rules: int
    seconds: float
    generation: int
    loaded_at: str
    warnings: tuple[str, ...] = ()
    # Unset fields are not written, so a policy without hand-off hints has the record of older
    # releases.
    least_packets: int | msgspec.UnsetType = msgspec.UNSET
    classifiers: tuple[ClassifierSpec, ...] | msgspec.UnsetType = msgspec.UNSET
    flows_stay: dict[str, str] | msgspec.UnsetType = msgspec.UNSET
    list_sources: dict[str, ListSource] | msgspec.UnsetType = msgspec.UNSET
    stays_slow: str | msgspec.UnsetType = msgspec.UNSET
    ignored_lines: tuple[int, ...] | msgspec.UnsetType = msgspec.UNSET
    widens: str | msgspec.UnsetType = msgspec.UNSET


def policy_record_file(paths: NodePaths) -> Path:
    """Return the path of the file that records which policy is loaded."""
    return paths.run / "policy.json"


def read_policy_record(paths: NodePaths) -> PolicyRecord | None:
    """Return the record of the loaded policy, or None if there is none since boot or it is
    invalid.
    """
    try:
        return msgspec.json.decode(policy_record_file(paths).read_bytes(), type=PolicyRecord)
    except (OSError, msgspec.MsgspecError):
        return None


def ruleset_file(paths: NodePaths) -> Path:
    """Return the path of the record of the last loaded ruleset."""
    return paths.run / "ruleset.json"


def read_ruleset(paths: NodePaths) -> RulesetRecord | None:
    """Return the record of the last loaded ruleset, or None if it is missing or unreadable."""
    with suppress(OSError, msgspec.MsgspecError):
        return msgspec.json.decode(ruleset_file(paths).read_bytes(), type=RulesetRecord)
    return None


def write_ruleset(paths: NodePaths, ruleset: RulesetRecord) -> None:
    """Write the record of the last loaded ruleset to the run directory. Raises StateError."""
    write_atomically(ruleset_file(paths), msgspec.json.encode(ruleset), mode=0o600)


def write_batch(paths: NodePaths, ruleset: str, batch: bytes) -> None:
    """Save the netlink transaction of a loaded ruleset, so that it can be replayed. Raises
    StateError.
    """
    write_atomically(_batch_file(paths), _checksum(ruleset, batch) + batch, mode=0o600)


def read_batch(paths: NodePaths) -> bytes | None:
    """Return the saved netlink transaction of the last loaded ruleset, or None if missing or
    damaged.
    """
    ruleset = read_ruleset(paths)
    with suppress(OSError):
        content = _batch_file(paths).read_bytes()
        if ruleset is not None and content[:32] == _checksum(ruleset.ruleset, content[32:]):
            return content[32:] or None
    return None


def _batch_file(paths: NodePaths) -> Path:
    """Return the path of the saved netlink transaction."""
    return paths.run / "ruleset.batch"


def _checksum(ruleset: str, batch: bytes) -> bytes:
    """Return a checksum that ties a saved transaction to its ruleset hash."""
    return hashlib.sha256(ruleset.encode() + batch).digest()


def tests_command(config_file: Path, policy_file: Path) -> list[str]:
    """Return the command line that runs a policy's tests, and prints a `PolicyResult`."""
    files = [f"--config={config_file}", f"--policy={policy_file}"]
    return [sys.executable, "-m", "hafw.policy.testing.worker", *files]


def parse_result(stdout: bytes) -> PolicyResult | None:
    """Parse the last line of the policy worker's output; return None if it is not a result."""
    lines = stdout.strip().splitlines()
    with suppress(msgspec.MsgspecError):
        return msgspec.json.decode(lines[-1], type=PolicyResult) if lines else None
    return None
