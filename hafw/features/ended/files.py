"""The files of the record of ended flows, and how other processes add to it. Shell.

================ ==========================================================================
LIB/ended-flows  The whole record.
RUN/flows/new-*  Additions that wait for hafwd. They outlast its restart.
RUN/flows/shut   The peers that are shut out, for the flush worker. Missing if there are none.
================ ==========================================================================
"""

from __future__ import annotations

import secrets  # noqa: TID251 - a shell
from contextlib import suppress
from pathlib import Path

import msgspec

from hafw.base.durable import write_atomically
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.ledger.pending_flows import flows_directory, write_flows_file
from hafw.policy.sets.ended_flows import EndedRecord
from hafw.runtime.clients.api import RecordEnded, Reply
from hafw.runtime.clients.client import ask_hafwd

RECORD_S_MAX = 30.0
_ADDITION = "new-"
_SHUT_OUT = "shut"


def record_file(paths: NodePaths) -> Path:
    """Return the file with the whole record."""
    return paths.lib / "ended-flows"


def shut_out_file(paths: NodePaths) -> Path:
    """Return the file with the peers that are shut out."""
    return flows_directory(paths) / _SHUT_OUT


def addition_files(paths: NodePaths) -> list[Path]:
    """Return the files with the additions that hafwd has yet to take."""
    return sorted(flows_directory(paths).glob(_ADDITION + "[0-9a-f]" * 16))


def read_record(file: Path) -> EndedRecord:
    """Return the record in a file, or an empty one. The other gateways restore a damaged one."""
    with suppress(OSError, ValueError):
        return msgspec.msgpack.decode(file.read_bytes(), type=EndedRecord)
    return EndedRecord()


def write_record(paths: NodePaths, record: EndedRecord) -> None:
    """Store the whole record. Raises StateError."""
    write_atomically(record_file(paths), msgspec.msgpack.encode(record), mode=0o600)


def write_shut_out(paths: NodePaths, record: EndedRecord) -> None:
    """Leave the flush worker the peers that a record shuts out. Raises StateError."""
    if flows := record.shut_out():
        write_flows_file(paths, _SHUT_OUT, msgspec.msgpack.encode(EndedRecord(flows)))
    else:
        shut_out_file(paths).unlink(missing_ok=True)


def submit(paths: NodePaths, record: EndedRecord) -> bool:
    """Have hafwd add to the record of all gateways. Call it before deleting the flows.

    Returns False if /run is full or hafwd does not answer, which must not keep flows alive. hafwd
    takes a waiting addition when it starts. Raises PeerError.
    """
    if not record.flows:
        return True
    try:
        write_flows_file(paths, _ADDITION + secrets.token_hex(8), msgspec.msgpack.encode(record))
    except StateError:
        return False
    reply = ask_hafwd(paths, RecordEnded(), RECORD_S_MAX)
    return isinstance(reply, Reply) and reply.ok
