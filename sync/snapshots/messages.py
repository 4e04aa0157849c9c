"""The messages of a snapshot (`sync.snapshots.server` has their order), and how a dump's entries
are joined with the registry to make them. Pure.
"""

from __future__ import annotations

from typing import Protocol

import msgspec

from hafw.flow import Expectation, FlowEntry, FlowKey
from sync.conntrack.table import DumpFilter
from sync.flows.registry import FlowRegistry
from sync.wire.delta import ExpectUpsert, Upsert
from sync.wire.flow_hash import bucket_of


class Asked(Protocol):
    """What was asked for: a group, or some buckets of it (empty: all)."""

    @property
    def group(self) -> int: ...
    @property
    def buckets(self) -> frozenset[int]: ...


def join_entry(registry: FlowRegistry, asked: Asked, entry: FlowEntry) -> Upsert | None:
    """None: not asked for, not known, or known as another life."""
    if not _is_asked_for(registry, asked, entry.key):
        return None
    record = registry.get(entry.key)
    if record is None:
        return None
    if registry.hashes.contribution(entry, record.incarnation) != record.contribution:
        return None
    return Upsert(entry, record.incarnation, record.version, True)


def join_expectation(
    registry: FlowRegistry, asked: Asked, expectation: Expectation
) -> ExpectUpsert | None:
    """As `join_entry`, by its master."""
    record = registry.get(expectation.master)
    if record is None or record.group != asked.group:
        return None
    if not _is_asked_for(registry, asked, expectation.master):
        return None
    if expectation.expected.family != expectation.master.orig.family:
        return None  # `Publisher.expected` does not say it either.
    return ExpectUpsert(expectation, record.incarnation, record.version, True)


def _is_asked_for(registry: FlowRegistry, asked: Asked, key: FlowKey) -> bool:
    return not asked.buckets or bucket_of(registry.hashes.flow(key)) in asked.buckets


CHUNKS_IN_FLIGHT = 16
ASK_BYTES_MAX = 4096
"""Of one frame to the server, the CURVE handshake included: libzmq makes room for what a frame
announces before anybody is authenticated, and hangs up on more than this."""
HANDSHAKE_MS = 2000
"""A connection that is no member's by then is closed; 30 s is libzmq's default."""


class SnapshotRequest(msgspec.Struct, frozen=True, tag=True):
    """`buckets`: one byte for each bucket that a repair is about; empty: the whole group.
    `failures`: repairs of it in a row that did not help. `have`: go on with this request at that
    chunk, over another connection; 0: begin."""

    request: int
    node_id: int
    group: int
    buckets: bytes = b""
    failures: int = 0
    have: int = 0


class SnapshotCredit(msgspec.Struct, frozen=True, tag=True):
    """All chunks below `applied` are applied; `done`: and the end has come."""

    request: int
    applied: int
    done: bool = False


class SnapshotHead(msgspec.Struct, frozen=True, tag=True):
    request: int
    node_id: int
    session: int
    seq: int
    epoch: int
    flows: int = 0
    """That the group has now. The first release does not say."""


class SnapshotRefused(msgspec.Struct, frozen=True, tag=True):
    request: int
    reason: str


class SnapshotChunk(msgspec.Struct, frozen=True, tag=True):
    request: int
    index: int
    deltas: bytes


class SnapshotEnd(msgspec.Struct, frozen=True, tag=True):
    """`seq`: the stream's position when the dump had ended."""

    request: int
    chunks: int
    flows: int
    seq: int


class TableDump(msgspec.Struct, frozen=True, tag=True):
    """Of hafwctl (`sync.snapshots.table_server`), as the next three. Begins a dump of the entries,
    or (None) of devices and routes."""

    only: DumpFilter | None


class TableMore(msgspec.Struct, frozen=True, tag=True):
    """The next chunk of that dump."""


class TableKeys(msgspec.Struct, frozen=True, tag=True):
    """Look these flows up, or delete them."""

    keys: list[FlowKey]
    delete: bool = False


class TableAnswer(msgspec.Struct, frozen=True, tag=True):
    """To each of those. Without a `chunk` the dump is over."""

    chunk: bytes = b""
    entries: list[FlowEntry] = []
    deleted: int = 0
    error: str = ""


TableAsk = TableDump | TableMore | TableKeys
SnapshotAsk = SnapshotRequest | SnapshotCredit | TableAsk
SnapshotReply = SnapshotHead | SnapshotRefused | SnapshotChunk | SnapshotEnd

_encoder = msgspec.msgpack.Encoder()
_asks: msgspec.msgpack.Decoder[SnapshotAsk] = msgspec.msgpack.Decoder(SnapshotAsk)
_replies: msgspec.msgpack.Decoder[SnapshotReply] = msgspec.msgpack.Decoder(SnapshotReply)


def encode_snapshot(message: SnapshotAsk | SnapshotReply | TableAnswer) -> bytes:
    return _encoder.encode(message)


def decode_ask(payload: bytes) -> SnapshotAsk:
    """Raises msgspec.DecodeError."""
    return _asks.decode(payload)


def decode_reply(payload: bytes) -> SnapshotReply:
    """Raises msgspec.DecodeError."""
    return _replies.decode(payload)
