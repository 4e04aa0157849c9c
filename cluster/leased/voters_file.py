"""Read and write the voters file, which holds the current and the pending voter set. Shell.

``NodePaths.voters`` has one line of JSON and one with its CRC-32 in hex. It is written before the
era file, which records that it exists, so a node can tell that it has lost the file. A node whose
file is lost or damaged may have forgotten what it announced to its peers, and gets a record marked
`lost` (`cluster.lease.voters`). A new node's file holds set 0 until the node learns a set; until
then the node follows its current cluster.yaml.

Version 2 has the keys `version` and `pledge`. A file without them has version 1, and is converted
at the next start. In version 1, release 0ea2237b put the record of an ended pledge after the JSON
object, as a space for each 0 bit and a tab for each 1 bit. That record must still be read, because
a node's term must never fall.
"""

from __future__ import annotations

import os
import zlib
from pathlib import Path

import msgspec
from msgspec.structs import asdict

from cluster.lease.events import NEWCOMER, PledgeRecord, VoterRecord, is_valid_voter_set
from cluster.leased.era_file import write_durable
from hafw.config.sections import VoterSet

VERSION = 2
"""The version that is written, and the highest that is read."""
_FIRST_VERSION = 1
_FILE_BYTES_MAX = 4096
_BLANKS = b" \t"
_BLANKS_TO_BITS = bytes.maketrans(_BLANKS, b"01")


class _Set(msgspec.Struct, frozen=True):
    """A voter set as it is stored in the file."""

    id: int
    members: list[int]


class _Version(msgspec.Struct, frozen=True):
    """Only the version field of the file, which is decoded before the rest."""

    version: int = _FIRST_VERSION


class _File(msgspec.Struct, frozen=True):
    """The keys that are read from a voters file of a known version.

    Unknown keys are ignored, so that a node still votes after a downgrade. A change that older
    releases must not ignore raises `version`.
    """

    current: _Set
    next: _Set | None
    lost: bool
    pledge: PledgeRecord = PledgeRecord()


def read_voters(path: Path, founders: VoterSet, *, first_start: bool) -> tuple[VoterRecord, str]:
    """Return the stored voter record, and what is wrong with the file ("" if nothing).

    This never raises. A node that has lost its record may run and hold groups, but not vote.
    """
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        if first_start:
            return VoterRecord.newcomer(founders), ""
        return VoterRecord(founders, lost=True), f"{path} is gone"
    except OSError as error:
        return VoterRecord(founders, lost=True), f"cannot read {path}: {error.strerror}"
    try:
        content = os.read(fd, _FILE_BYTES_MAX)
    except OSError as error:
        return VoterRecord(founders, lost=True), f"cannot read {path}: {error.strerror}"
    finally:
        os.close(fd)
    try:
        record = _decode(content)
    except ValueError as error:
        return VoterRecord(founders, lost=True), f"{path} {error}"
    if record.current.id == NEWCOMER:
        return VoterRecord.newcomer(founders), ""
    return record, ""


def write_voters(path: Path, record: VoterRecord) -> None:
    """Store the voter record durably. After an OSError the file is the old or the new one."""
    write_durable(path, encode_voters(record))


def convert_voters(path: Path) -> None:
    """Rewrite a file of an older version with the same record. Raises OSError or ValueError."""
    content = path.read_bytes()
    record = _decode(content)
    if msgspec.json.decode(content.splitlines()[0], type=_Version).version < VERSION:
        write_voters(path, record)


def encode_voters(record: VoterRecord) -> bytes:
    """Return the content of the file."""

    def plain(voters: VoterSet) -> _Set:
        return _Set(voters.id, list(voters.members))

    file = {
        "version": VERSION,
        "current": plain(record.current),
        "next": None if record.next is None else plain(record.next),
        "lost": record.lost,
        "pledge": asdict(record.pledge),  # The struct itself would omit its default values.
    }
    text = msgspec.json.encode(file)
    return b"%s\n%08x\n" % (text, zlib.crc32(text))


def _decode_blanks(blanks: bytes) -> PledgeRecord:
    """Parse a pledge record that is stored as white space. Raises msgspec.DecodeError."""
    bits = blanks.translate(_BLANKS_TO_BITS)
    text = bytes(int(bits[start : start + 8], 2) for start in range(0, len(bits), 8))
    return msgspec.json.decode(text, type=PledgeRecord)


def _decode(content: bytes) -> VoterRecord:
    """Parse the voters file. Raises ValueError if it is damaged or of a newer version."""
    text, _, rest = content.partition(b"\n")
    if rest != b"%08x\n" % zlib.crc32(text):
        raise ValueError("is damaged")
    try:
        # Check the version first, because another version may have other keys.
        version = msgspec.json.decode(text, type=_Version).version
        if version > VERSION:
            raise ValueError(f"was written by a newer hafw (version {version}, here {VERSION})")
        file = msgspec.json.decode(text, type=_File)
        blanks = text[len(text.rstrip(_BLANKS)) :]
        pledge = _decode_blanks(blanks) if blanks else file.pledge
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        raise ValueError("is damaged") from None

    def checked(voters: _Set) -> VoterSet:
        """Convert a stored set. Raises ValueError if its id or members are invalid."""
        found = VoterSet(id=voters.id, members=tuple(voters.members))
        if not is_valid_voter_set(found):
            raise ValueError("is damaged")
        return found

    follows = None if file.next is None else checked(file.next)
    return VoterRecord(checked(file.current), follows, file.lost, pledge)
