"""The files of generations and live lists, in ``LIB/policy``. Shell.

What the disk does not take, or need not, lies in ``RUN/policy`` and is read from there: a gateway
with a full disk follows the others until its next boot.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

import msgspec

from hafw.durable import sync_folder
from hafw.errors import StateError
from hafw.instance import write_atomically
from hafw.paths import NodePaths
from hafw.policy.stored.terms import Ledger, name_of

LEDGER, LISTS, BASES = "ledger", "lists", "bases"
_CHANGING = (LEDGER, LISTS, BASES)
UNUSED_S = 600.0
"""A file that nothing names may belong to a change that is going on, for so long."""
Stored = TypeVar("Stored")


class Store:
    """Any thread may use it."""

    def __init__(self, paths: NodePaths) -> None:
        self._disk, self._memory = paths.generations, paths.staged
        self._writing = threading.RLock()
        self.error = ""
        """Why something is not on the disk."""
        self.damaged: set[str] = set()

    def path(self, name: str) -> Path:
        in_memory = not self.on_disk(name) and (self._memory / name).exists()
        return (self._memory if in_memory else self._disk) / name

    def holds(self, file: Path) -> bool:
        return file.parent in (self._disk, self._memory)

    def on_disk(self, name: str) -> bool:
        outdated = name in _CHANGING and (self._memory / name).exists()
        return (self._disk / name).exists() and not outdated

    def pack(self, name: str) -> bytes | None:
        """None if it is missing, or damaged: then it is removed, to be fetched again."""
        with self._writing, suppress(OSError):
            content = self.path(name).read_bytes()
            if name_of(content) == name:
                return content
            self.path(name).unlink()
        return None

    def ledger(self) -> Ledger:
        return self.read(LEDGER, Ledger) or Ledger()

    def read(self, name: str, kind: type[Stored]) -> Stored | None:
        """What `sealed` has made. None if it is missing or damaged."""
        file = self.path(name)
        with suppress(OSError, ValueError):
            content = file.read_bytes()
            if content[:64] == name_of(content[64:]).encode():
                return msgspec.msgpack.decode(content[64:], type=kind)
        if file.exists():
            self.damaged.add(name)
        return None

    def write(self, name: str, content: bytes, *, durably: bool = True) -> None:
        """Raises StateError; then it is in memory, if there is room."""
        with self._writing:
            try:
                _write(self._disk if durably else self._memory, name, content)
            except StateError as error:
                self.error = str(error)
                _write(self._memory, name, content)
                raise
            self.damaged.discard(name)
            if durably and name in _CHANGING:  # A worker may be about to read a pack there.
                (self._memory / name).unlink(missing_ok=True)

    def stage(self, pack: bytes) -> str:
        """Have it for a while; its name. Raises StateError."""
        if self.pack(name := name_of(pack)) is None:
            self.write(name, pack, durably=False)
        with suppress(OSError):
            self.path(name).touch()
        return name

    def tidy(self, packs: Collection[str]) -> None:
        """Bring to the disk what belongs there, and remove what is not needed any more."""
        needed = {*_CHANGING, *packs}
        with self._writing, suppress(OSError, StateError):
            for file in (*self._disk.glob("*"), *self._memory.glob("*")):
                unused = file.name not in needed or file != self.path(file.name)
                if unused and time.time() - file.stat().st_mtime > UNUSED_S:
                    file.unlink()
            for file in self._memory.glob("*"):
                if file.name in needed and not self.on_disk(file.name):
                    self.write(file.name, file.read_bytes())
            self.error = ""


def sealed(value: object) -> bytes:
    """msgpack behind its SHA-256 in hex."""
    content = msgspec.msgpack.encode(value, order="deterministic")
    return name_of(content).encode() + content


def _write(folder: Path, name: str, content: bytes) -> None:
    try:
        if not folder.is_dir():
            folder.mkdir(mode=0o700, parents=True)
            sync_folder(folder.parent)
        write_atomically(folder / name, content, mode=0o600)
        sync_folder(folder)
    except OSError as error:
        raise StateError(f"cannot write {folder}: {error.strerror}") from None
