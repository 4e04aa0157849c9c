"""``RUN/changeover.json``: what each load leaves for the next (`hafw.policy.changeover`). Shell.

hafwd reads it too, so this module does not import the compiler.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec

from hafw.errors import KernelError, StateError
from hafw.instance import write_atomically
from hafw.paths import NodePaths
from hafw.policy.loaded import loaded_marker


class Statement(msgspec.Struct, frozen=True):
    """A statement that established flows depend on. See `hafw.policy.cut_flows`."""

    kind: str
    place: str


class LoadedPolicy(msgspec.Struct, frozen=True):
    """What the next load needs to know of the policy in force. `ruleset` is the hash in its marker
    chain, `classifiers` has a hash of each order, and `cut_flows` the warnings of its own load."""

    ruleset: str
    statements: dict[str, Statement]
    classifiers: tuple[str, ...]
    cut_flows: tuple[str, ...]


def read_loaded(paths: NodePaths) -> LoadedPolicy | None:
    """Return the record of the policy that the kernel has, or None if there is no such record."""
    with suppress(OSError, msgspec.MsgspecError, KernelError):
        loaded = msgspec.json.decode(_file(paths).read_bytes(), type=LoadedPolicy)
        if loaded.ruleset == loaded_marker():
            return loaded
    return None


def write_loaded(paths: NodePaths, loaded: LoadedPolicy) -> None:
    with suppress(StateError):  # A full /run: the policy is in force all the same.
        write_atomically(_file(paths), msgspec.json.encode(loaded), mode=0o600)


def _file(paths: NodePaths) -> Path:
    return paths.run / "changeover.json"
