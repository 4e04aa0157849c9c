"""The journal of hafw-raftd, which stores entries, term and vote before they are used. Shell.

It replaces pysyncobj's journal, which maps its file into memory (so a full disk is SIGBUS), has no
checksums and never calls fsync (ADR 0013). The files are::

    journal   MAGIC, then records: length u32, CRC-32 u32, index u64, term u64, command
    vote      MAGIC, CRC-32 u32, term u64, name of the node voted for
    commit    index u64, CRC-32 u32: a lower bound, not synced, since the leader repeats it;
              a journal that ends below it was truncated
    dump      MAGIC, CRC-32 u32, msgpack of (state, last entry, the one before it)

The journal is written by appending and truncating. `sync` makes the changes durable, and is called
before any message is sent.

A damaged file is moved aside (``journal.damaged-N``), and never overwritten or repaired by
guessing. The node then starts empty, and must not vote until it has caught up with a leader
(`Journal.amnesia`). A truncated last record counts as damage too, because nothing shows whether it
had been synced and acknowledged.
"""

from __future__ import annotations

import errno
import os
import re
import struct
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from hafw.base.durable import fsync_directory, replace_file

Entry = tuple[bytes, int, int]
"""(command, index, term): the order that pysyncobj expects."""

MAGIC = b"hafw raft journal 1\n"
VOTE_MAGIC = b"hafw raft vote 1\n"
DUMP_MAGIC = b"hafw raft dump 1\n"
_HEAD = struct.Struct("<II")
_NUMBERS = struct.Struct("<QQ")
_COMMIT = struct.Struct("<QI")
RECORD_BYTES_MAX = 1 << 20
DAMAGED_MAX = 8
"""How many damaged copies of each file are kept. After that, the last one is replaced."""
DISK_ERRORS = frozenset((errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO))
"""The errors that a restart of hafw-raftd does not cure."""
_PROBE_BYTES = 128 << 10


class DamageError(Exception):
    """A Raft state file is damaged. The message says how and where."""


class NewerError(DamageError):
    """A Raft state file is intact, but has the format of a later release."""


class Journal:
    """The durable Raft log, term and vote, behind pysyncobj's journal interface.

    Paths are relative, because the process may not traverse the parents of its directory.
    """

    def __init__(self, folder: Path, shown: Path, tell: Callable[..., None]) -> None:
        """Load the files in `folder`, and move damaged ones aside. Raises OSError.

        `shown` is the directory's path for messages, and `tell` is the log function.
        """
        self._folder = folder
        self._shown = shown
        self._log = tell
        self._path = folder / "journal"
        self._vote_path = folder / "vote"
        self._entries: list[Entry] = []
        self._ends: list[int] = []
        self._term = 0
        self._vote = ""
        self._dirty = False
        self.amnesia = ""
        """Why this node has lost its Raft state, or empty."""
        # A node that has voted has a journal, unless somebody removed it.
        had = self._vote_path.exists()
        self._read_vote()
        if self._path.exists():
            self._read()
        elif had:
            self._quarantine("journal", "it is missing, though this node has voted before")
        self._align()
        self._commit = self._commit_written = self._read_commit()
        self._file = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        if not self._entries and os.fstat(self._file).st_size != len(MAGIC):
            os.ftruncate(self._file, 0)
            os.pwrite(self._file, MAGIC, 0)
        self._dirty = True
        self.sync()
        fsync_directory(self._folder)

    # ---- reading ----------------------------------------------------------------------------

    def _read(self) -> None:
        """Load the journal's entries. A damaged journal is moved aside."""
        data = self._path.read_bytes()
        try:
            self._entries, self._ends = parse(data)
        except DamageError as damage:
            self._entries = []
            self._ends = []
            self._quarantine("journal", damage)

    def _read_vote(self) -> None:
        """Load the current term and vote. A damaged file is moved aside."""
        if not self._vote_path.exists():
            return
        try:
            body = _checked_body(self._vote_path.read_bytes(), VOTE_MAGIC, 8)
        except DamageError as damage:
            self._quarantine("vote", damage)
            return
        self._term = int.from_bytes(body[:8], "little")
        self._vote = body[8:].decode()

    def _align(self) -> None:
        """Make the journal fit the dump: drop entries that it covers, or discard on a gap."""
        if (self._folder / "dump").exists():
            try:
                _, last, before = read_dump(self._folder / "dump")
            except DamageError as damage:
                self._quarantine("dump", damage)
            else:
                # A crash after the dump was written may have left the journal uncompacted.
                with suppress(ValueError):
                    place = self._entries.index(before)
                    if self._entries[place + 1 : place + 2] == [last]:
                        del self._entries[:place]
                        self._rewrite()
                return
        if self._entries and self._entries[0][1] != 1:
            what = f"it begins at entry {self._entries[0][1]} and there is no dump of those before"
            self._entries = []
            self._ends = []
            self._quarantine("journal", what)

    def _read_commit(self) -> int:
        """Return the stored commit index, or 1. Discard a journal that ends below it.

        Committed entries were on this disk, and nothing else reveals a truncation between two
        records.
        """
        with suppress(OSError, struct.error):
            index, crc = _COMMIT.unpack((self._folder / "commit").read_bytes())
            if crc != zlib.crc32(index.to_bytes(8, "little")) or index <= 1:
                return 1
            if self._entries and index <= self._entries[-1][1]:
                return int(index)
            if self.amnesia or (not self._entries and (self._folder / "dump").exists()):
                return 1  # The loss is known, or a crash interrupted installing a dump.
            what = f"it ends at entry {self._entries[-1][1]}" if self._entries else "it is empty"
            self._entries = []
            self._ends = []
            self._quarantine("journal", f"{what}, and entry {index} was committed")
        return 1

    def _quarantine(self, name: str, what: str | DamageError) -> None:
        """Move a damaged file aside, log it, and mark this node as having lost its state."""
        fault = what if isinstance(what, NewerError) else f"is damaged: {what}"
        self.amnesia = f"{self._shown / name} {fault}"
        source = self._folder / name
        kept = ""
        if source.exists():
            places = [self._folder / f"{name}.damaged-{n}" for n in range(1, DAMAGED_MAX + 1)]
            target = next((place for place in places if not place.exists()), places[-1])
            os.replace(source, target)
            kept = str(self._shown / target.name)
        if name == "journal":  # The commit index belongs to the old journal.
            (self._folder / "commit").unlink(missing_ok=True)
        self._log("raft_file_refused", file=str(self._shown / name), what=str(what), kept=kept)

    @property
    def removed(self) -> bool:
        """True if the journal file was deleted while open, usually with its directory.

        The process cannot recreate the directory. It continues from memory until it must write a
        vote.
        """
        return os.fstat(self._file).st_nlink == 0

    # ---- pysyncobj's interface --------------------------------------------------------------

    def add(self, command: bytes, index: int, term: int) -> None:
        """Append an entry, without fsync. Raises OSError, leaving no partial record."""
        record = _NUMBERS.pack(index, term) + command
        record = _HEAD.pack(len(record), zlib.crc32(record)) + record
        end = self._end()
        try:
            written = os.pwrite(self._file, record, end)
            if written < len(record):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        except OSError:
            os.ftruncate(self._file, end)  # A partial record would count as damage.
            raise
        self._entries.append((bytes(command), index, term))
        self._ends.append(end + len(record))
        self._dirty = True

    def clear(self) -> None:
        """Delete all entries of the Raft log."""
        self._cut(0)

    def deleteEntriesFrom(self, first: int) -> None:  # noqa: N802 pysyncobj's
        """Delete the entries of the Raft log from position `first` on."""
        self._cut(first)

    def deleteEntriesTo(self, count: int) -> None:  # noqa: N802 pysyncobj's
        """Delete the first `count` entries, by replacing the file atomically."""
        del self._entries[:count]
        self._rewrite()
        os.close(self._file)
        self._file = os.open(self._path, os.O_RDWR | os.O_CLOEXEC)

    def __getitem__(self, place: int | slice) -> Any:  # An entry, or a list of entries.
        return self._entries[place]

    def __len__(self) -> int:
        return len(self._entries)

    def setRaftCommitIndex(self, index: int) -> None:  # noqa: N802 pysyncobj's
        """Note the index of the last committed log entry, in memory only."""
        self._commit = index

    def getRaftCommitIndex(self) -> int:  # noqa: N802 pysyncobj's
        """Return the index of the last committed log entry."""
        return self._commit

    def setCurrentTerm(self, term: int, vote: str | None) -> None:  # noqa: N802 pysyncobj's
        """Store the term and vote durably, before any vote is requested or cast."""
        if (term, vote or "") == (self._term, self._vote) and self._vote_path.exists():
            return
        body = term.to_bytes(8, "little") + (vote or "").encode()
        _replace(self._vote_path, _with_checksum(VOTE_MAGIC, body))
        self._term = term
        self._vote = vote or ""

    def getCurrentTerm(self) -> int:  # noqa: N802 pysyncobj's
        """Return the Raft term that is stored in the journal."""
        return self._term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802 pysyncobj's
        """Return the node that this node voted for in the current term, or None."""
        return self._vote or None

    def onOneSecondTimer(self) -> None:  # noqa: N802 pysyncobj's
        """Sync the journal, and store the commit index if it has changed."""
        self.sync()
        if self._commit != self._commit_written and not self.removed:
            crc = zlib.crc32(self._commit.to_bytes(8, "little"))
            _replace(self._folder / "commit", _COMMIT.pack(self._commit, crc), durable=False)
            self._commit_written = self._commit

    def _destroy(self) -> None:
        """Flush and close the journal. pysyncobj calls this at shutdown."""
        self.onOneSecondTimer()
        os.close(self._file)

    # ---- the disk ---------------------------------------------------------------------------

    def sync(self) -> None:
        """Fsync the journal if it has changed. Raises OSError."""
        if self._dirty:
            os.fsync(self._file)
            self._dirty = False

    def _end(self) -> int:
        """Return the file offset after the last record."""
        return self._ends[-1] if self._ends else len(MAGIC)

    def _cut(self, first: int) -> None:
        """Truncate the journal to its first `first` entries."""
        del self._entries[first:]
        del self._ends[first:]
        os.ftruncate(self._file, self._end())
        self._dirty = True

    def _rewrite(self) -> None:
        """Replace the journal file atomically with the entries in memory."""
        content = MAGIC + b"".join(_record(entry) for entry in self._entries)
        _replace(self._path, content)
        self._entries, self._ends = parse(content)


def _replace(path: Path, content: bytes, *, durable: bool = True) -> None:
    """Replace one of Raft's files atomically. Raises OSError."""
    temporary = path.with_name(f"{path.name}.new")
    replace_file(path, content, mode=0o666, durable=durable, temporary=temporary)


def disk_still_fails(folder: Path) -> bool:
    """Return True if writing a test file fails with one of `DISK_ERRORS`."""
    try:
        _replace(folder / "probe", os.urandom(_PROBE_BYTES))  # Zeros might be compressed.
    except OSError as error:
        return error.errno in DISK_ERRORS
    finally:
        with suppress(OSError):
            (folder / "probe").unlink()
    return False


def write_dump(path: Path, state: bytes, last: Entry, before: Entry) -> None:
    """Write a Raft snapshot durably: the state and the last two entries. Raises OSError."""
    body = msgspec.msgpack.encode((state, last, before))
    _replace(path, _with_checksum(DUMP_MAGIC, body))


def read_dump(path: Path) -> tuple[bytes, Entry, Entry]:
    """Read a Raft snapshot as (state, last entry, previous). Raises DamageError or OSError."""
    body = _checked_body(path.read_bytes(), DUMP_MAGIC, 0)
    try:
        return msgspec.msgpack.decode(body, type=tuple[bytes, Entry, Entry])
    except msgspec.DecodeError as error:
        raise DamageError(str(error)) from None


def _with_checksum(magic: bytes, body: bytes) -> bytes:
    """Prefix `body` with the magic and its CRC-32."""
    return magic + zlib.crc32(body).to_bytes(4, "little") + body


def _checked_body(data: bytes, magic: bytes, bytes_min: int) -> bytes:
    """Check the magic and CRC-32 of a file's content, and return the body. Raises DamageError."""
    _refuse_newer(data, magic)
    body = data[len(magic) + 4 :]
    if data != _with_checksum(magic, body) or len(body) < bytes_min:
        raise DamageError(f"its {len(data)} bytes fail the checksum")
    return body


def _refuse_newer(data: bytes, magic: bytes) -> None:
    """Raise NewerError if the file's magic has a higher version number than `magic`."""
    kind, _, known = magic.rstrip().rpartition(b" ")
    found = re.match(re.escape(kind) + rb" (\d{1,9})\n", data)
    if found and int(found[1]) > int(known):
        versions = f"version {int(found[1])}, here {int(known)}"
        raise NewerError(f"was written by a newer hafw ({versions})")


def _record(entry: Entry) -> bytes:
    """Encode one entry as a journal record, with length and CRC-32."""
    command, index, term = entry
    record = _NUMBERS.pack(index, term) + command
    return _HEAD.pack(len(record), zlib.crc32(record)) + record


def parse(data: bytes) -> tuple[list[Entry], list[int]]:
    """Parse a journal file into its entries and their end offsets. Raises DamageError."""
    _refuse_newer(data, MAGIC)
    if not data.startswith(MAGIC):
        raise DamageError(f"its {len(data)} bytes lack the journal header")
    entries: list[Entry] = []
    ends: list[int] = []
    offset = len(MAGIC)
    while offset < len(data):
        if offset + _HEAD.size > len(data):
            raise DamageError(f"it is truncated in a record's header at byte {offset}")
        size, crc = _HEAD.unpack_from(data, offset)
        body = data[offset + _HEAD.size : offset + _HEAD.size + size]
        if not _NUMBERS.size <= size <= RECORD_BYTES_MAX:
            raise DamageError(f"the record at byte {offset} has an impossible length of {size}")
        if len(body) < size:
            raise DamageError(f"it is truncated in the record at byte {offset}")
        if zlib.crc32(body) != crc:
            raise DamageError(f"the record at byte {offset} fails its checksum")
        index, term = _NUMBERS.unpack_from(body)
        if entries and (index != entries[-1][1] + 1 or term < entries[-1][2]):
            raise DamageError(f"the record at byte {offset} does not follow the one before it")
        offset += _HEAD.size + size
        entries.append((body[_NUMBERS.size :], index, term))
        ends.append(offset)
    return entries, ends
