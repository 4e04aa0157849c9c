"""The on-disk store of revisions and live lists, in ``LIB/policy``. Shell.

Temporary files, and files that the disk refuses, go to ``RUN/policy`` and are read from there. A
gateway with a full disk thus follows the others until its next boot.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

import msgspec

from hafw.base.durable import fsync_directory, write_atomically
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.ledger.decisions import PolicyLedger, content_hash
from hafw.ledger.migrations import EarlierMarks, is_copy_local, with_local_policy

LEDGER = "ledger"
LISTS = "lists"
CLOCK = "clock"
BASES = "bases"
SOURCES = "sources"
CLUSTER = "cluster"
LOCAL = "local-revision"
SERVICE_FILES = "service-files"
OWN_POLICY = "own-policy"
"""The pack with which a gateway starts without a ledger: revision 0, or the last lasting one."""
_CHANGING = (LEDGER, LISTS, CLOCK, BASES, SOURCES, CLUSTER, LOCAL, OWN_POLICY, SERVICE_FILES)
UNUSED_S = 600.0
"""An unreferenced file is kept this long, because it may belong to a change in progress."""
Stored = TypeVar("Stored")


class PolicyStore:
    """A thread-safe file store for policy packs, the ledger and live lists, with a fallback in
    RAM.
    """

    def __init__(self, paths: NodePaths) -> None:
        self._disk = paths.revisions
        self._memory = paths.staged
        self._writing = threading.RLock()
        self.error = ""
        """The reason why a file could not be written to disk, or ""."""
        self.damaged: set[str] = set()

    def path(self, name: str) -> Path:
        """Return the path of the current version of a file, on disk or in the RAM directory."""
        in_memory = not self.on_disk(name) and (self._memory / name).exists()
        return (self._memory if in_memory else self._disk) / name

    def on_disk(self, name: str) -> bool:
        """Return True if the current version of a file is on disk."""
        outdated = name in _CHANGING and (self._memory / name).exists()
        return (self._disk / name).exists() and not outdated

    def pack(self, name: str) -> bytes | None:
        """Return the content of a policy pack, or None if it is missing or damaged.

        A damaged pack is removed, so that it is fetched again.
        """
        with self._writing, suppress(OSError):
            content = self.path(name).read_bytes()
            if content_hash(content) == name:
                return content
            self.path(name).unlink()
        return None

    def ledger(self) -> PolicyLedger:
        """Return the stored ledger, or an empty one."""
        ledger = self.read(LEDGER, PolicyLedger) or PolicyLedger()
        marks = (self.read(name, EarlierMarks) or EarlierMarks() for name in (LEDGER, CLUSTER))
        if is_copy_local(ledger, *marks) and (copy := self.own_policy()):
            return with_local_policy(ledger, copy)
        return ledger

    def own_policy(self) -> bytes:
        """Return the content of the file `OWN_POLICY`, or nothing."""
        with suppress(OSError):
            return self.path(OWN_POLICY).read_bytes()
        return b""

    def first_policy(self) -> bytes:
        """Return the pack of revision 0, or nothing. It is valid only until the first decision."""
        marks = self.read(CLUSTER, EarlierMarks) or EarlierMarks()
        return marks.agreed_policy or self.own_policy()

    def has_earlier_marks(self) -> bool:
        """Return True if the node's record still has a pack that `migrate` moves."""
        return self.read(CLUSTER, EarlierMarks) not in (None, EarlierMarks())

    def migrate(self) -> None:
        """Store a local policy of 0.12.0 in today's form. Each step can be repeated after a kill.

        This must come before the next writing of the node's record, which drops its old keys.
        """
        ledger = self.ledger()
        copy = self.own_policy()
        first = self.first_policy()
        files = {}
        if ledger.local and ledger != self.read(LEDGER, PolicyLedger):
            files = {ledger.local.pack: copy, LEDGER: encode_with_checksum(ledger)}
        if first != copy and not ledger.head.step:
            files[OWN_POLICY] = first
        for name, content in files.items():
            with suppress(StateError):  # The file is in RAM until the disk has room.
                self.write(name, content)

    def read(self, name: str, kind: type[Stored]) -> Stored | None:
        """Read and decode a file encoded by `encode_with_checksum`; return None if it is missing
        or damaged.
        """
        file = self.path(name)
        with suppress(OSError, ValueError):
            content = file.read_bytes()
            if content[:64] == content_hash(content[64:]).encode():
                return msgspec.msgpack.decode(content[64:], type=kind)
        if file.exists():
            self.damaged.add(name)
        return None

    def write(self, name: str, content: bytes, *, durably: bool = True) -> None:
        """Write a file atomically to disk, or only to RAM if not `durably`.

        If the disk fails, the file goes to RAM and StateError is raised.
        """
        with self._writing:
            try:
                _write(self._disk if durably else self._memory, name, content)
            except StateError as error:
                self.error = str(error)
                _write(self._memory, name, content)
                raise
            self.damaged.discard(name)
            # A pack stays in RAM, where a worker may be about to read it.
            if durably and name in _CHANGING:
                (self._memory / name).unlink(missing_ok=True)

    def remove(self, name: str) -> None:
        """Remove a file, as far as the disk allows."""
        for directory in (self._disk, self._memory):
            with self._writing, suppress(OSError):
                (directory / name).unlink()
                fsync_directory(directory)

    def stage(self, pack: bytes) -> str:
        """Store a policy pack temporarily and return its name. Raises StateError."""
        if self.pack(name := content_hash(pack)) is None:
            self.write(name, pack, durably=False)
        with suppress(OSError):
            self.path(name).touch()
        return name

    def tidy(self, packs: Collection[str]) -> None:
        """Move needed files from RAM to disk, and delete old files other than `packs` and the
        state files.
        """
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


def encode_with_checksum(value: object) -> bytes:
    """Encode a value as msgpack, prefixed with its SHA-256 in hex."""
    content = msgspec.msgpack.encode(value, order="deterministic")
    return content_hash(content).encode() + content


def _write(directory: Path, name: str, content: bytes) -> None:
    """Write a file atomically and durably, creating its directory if needed. Raises StateError."""
    try:
        if not directory.is_dir():
            directory.mkdir(mode=0o700, parents=True)
            fsync_directory(directory.parent)
        write_atomically(directory / name, content, mode=0o600)
    except OSError as error:
        raise StateError(f"cannot write {directory}: {error.strerror}") from None
