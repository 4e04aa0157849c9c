"""``RUN/changeover.json``: the record that each policy load leaves for the next one. Shell.

hafwd reads it too, so this module does not import the compiler.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec

from hafw.durable import write_atomically
from hafw.errors import KernelError, StateError
from hafw.paths import NodePaths
from hafw.policy.loader.kernel_state import loaded_marker


class FlowStatement(msgspec.Struct, frozen=True):
    """The kind and location of a statement that established flows depend on, such as `notrack`.

    See `hafw.policy.loader.cut_flows`.
    """

    kind: str
    place: str


class LoadedPolicy(msgspec.Struct, frozen=True):
    """The facts about the policy in force that the next load compares itself with.

    `ruleset` is the hash in its marker chain, `classifiers` has a hash of each classifier's
    settings, and `cut_flows` has the warnings of its own load. `entries` has the id of each rule,
    NAT rule and mark by its path, and `stateful` names the sets and objects that may be kept.
    """

    ruleset: str
    statements: dict[str, FlowStatement]
    classifiers: tuple[str, ...]
    cut_flows: tuple[str, ...]
    entries: dict[str, str] = {}
    stateful: tuple[str, ...] = ()


def read_loaded(paths: NodePaths) -> LoadedPolicy | None:
    """Return the record of the policy that the kernel has, or None if there is no such record."""
    with suppress(OSError, msgspec.MsgspecError, KernelError):
        loaded = msgspec.json.decode(_file(paths).read_bytes(), type=LoadedPolicy)
        if loaded.ruleset == loaded_marker():
            return loaded
    return None


def write_loaded(paths: NodePaths, loaded: LoadedPolicy) -> None:
    """Save the record of the policy just loaded, ignoring write errors."""
    with suppress(StateError):  # Even if /run is full, the policy is in force.
        write_atomically(_file(paths), msgspec.json.encode(loaded), mode=0o600)


def _file(paths: NodePaths) -> Path:
    """Return the path of the load record."""
    return paths.run / "changeover.json"
