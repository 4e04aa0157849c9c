"""The messages of the snapshot protocol, and the conversion of dumped entries to deltas. Pure.

`sync.snapshots.server` describes the order of the messages.
"""

from __future__ import annotations

from typing import Literal, Protocol

import msgspec

from hafw.base.flow import Expectation, FlowEntry, FlowKey
from sync.conntrack.table import DumpFilter
from sync.flows.registry import FlowRegistry
from sync.wire.delta import ExpectUpsert, Upsert
from sync.wire.flow_hash import bucket_of


class SnapshotScope(Protocol):
    """The scope of a snapshot request: a group, and some of its buckets (empty for all)."""

    @property
    def group(self) -> int:
        """The index of the group whose flows the snapshot holds."""

    @property
    def buckets(self) -> frozenset[int]:
        """The digest buckets that a partial snapshot is limited to."""


def join_entry(registry: FlowRegistry, asked: SnapshotScope, entry: FlowEntry) -> Upsert | None:
    """Combine a dumped entry with its registry record into a snapshot delta.

    Return None if the flow was not requested, is unknown, or is known as another incarnation.
    """
    if not _is_asked_for(registry, asked, entry.key):
        return None
    record = registry.get(entry.key)
    if record is None:
        return None
    if registry.hashes.contribution(entry, record.incarnation) != record.contribution:
        return None
    return Upsert(entry, record.incarnation, record.version, True)


def join_expectation(
    registry: FlowRegistry, asked: SnapshotScope, expectation: Expectation
) -> ExpectUpsert | None:
    """Combine a dumped expectation with its master's record into a snapshot delta.

    Return None if the master was not requested or is unknown.
    """
    record = registry.get(expectation.master)
    if record is None or record.group != asked.group:
        return None
    if not _is_asked_for(registry, asked, expectation.master):
        return None
    if expectation.expected.family != expectation.master.orig.family:
        return None  # `Publisher.expected` does not publish it either.
    return ExpectUpsert(expectation, record.incarnation, record.version, True)


def _is_asked_for(registry: FlowRegistry, asked: SnapshotScope, key: FlowKey) -> bool:
    """Return True if the flow is in one of the requested buckets, or all were requested."""
    return not asked.buckets or bucket_of(registry.hashes.flow(key)) in asked.buckets


CHUNKS_IN_FLIGHT = 16
ASK_BYTES_MAX = 4096
"""The limit for one frame to the server, including the CURVE handshake. libzmq allocates what a
frame announces before authentication, and disconnects a client that exceeds this.
"""
HANDSHAKE_MS = 2000
"""A connection that has not authenticated by then is closed. libzmq's default is 30 s."""
RescueKind = Literal["complete", "any"]
"""Which table a rescue accepts: only one that a whole snapshot has filled, or any."""


class SnapshotRequest(msgspec.Struct, frozen=True, tag=True):
    """A follower's request for a snapshot of a group.

    `buckets` has one byte for each bucket to repair, and is empty for the whole group. `failures`
    counts the consecutive repairs that did not help. A nonzero `have` resumes this request at that
    chunk, on another connection. `rescue` asks a node that does not hold the group for its
    replicas (`sync.groups.rescue`).

    `offer` is the last epoch of a follower that has flows for the holder, and `merge` marks the
    holder's request for them (`sync.groups.merger`).
    """

    request: int
    node_id: int
    group: int
    buckets: bytes = b""
    failures: int = 0
    have: int = 0
    rescue: RescueKind | None = None
    offer: int = 0
    merge: bool = False


class SnapshotCredit(msgspec.Struct, frozen=True, tag=True):
    """A follower's acknowledgement of all chunks below `applied`. `done` finishes the request."""

    request: int
    applied: int
    done: bool = False


class SnapshotHead(msgspec.Struct, frozen=True, tag=True):
    """The server's first reply: its session, stream position and epoch at the start of the
    dump.
    """

    request: int
    node_id: int
    session: int
    seq: int
    epoch: int
    flows: int = 0
    """The group's current number of flows. The first release does not send it."""
    established_s: int = 0
    """For a merge, the server's timeout for established TCP connections."""


class SnapshotRefused(msgspec.Struct, frozen=True, tag=True):
    """The server's reply that it will not serve a request, with the reason."""

    request: int
    reason: str
    wants_offer: bool = False
    """True if the client must keep the flows that it has offered, and ask again."""


class SnapshotChunk(msgspec.Struct, frozen=True, tag=True):
    """One numbered part of a snapshot, with encoded deltas."""

    request: int
    index: int
    deltas: bytes


class SnapshotEnd(msgspec.Struct, frozen=True, tag=True):
    """The server's last reply: the totals, and the stream position `seq` at the end of the
    dump.
    """

    request: int
    chunks: int
    flows: int
    seq: int


class TableDump(msgspec.Struct, frozen=True, tag=True):
    """hafwctl's request to start a dump of conntrack entries, or of devices and routes if None.

    `sync.snapshots.table_server` answers it.
    """

    only: DumpFilter | None


class TableMore(msgspec.Struct, frozen=True, tag=True):
    """hafwctl's request for the next chunk of its running dump."""


class TableKeys(msgspec.Struct, frozen=True, tag=True):
    """hafwctl's request to look up or delete these flows."""

    keys: list[FlowKey]
    delete: bool = False


class TableAnswer(msgspec.Struct, frozen=True, tag=True):
    """The reply to a table request from hafwctl. In a dump, an empty `chunk` marks the end."""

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
    """Encode a snapshot or table message as MessagePack."""
    return _encoder.encode(message)


def decode_ask(payload: bytes) -> SnapshotAsk:
    """Decode a client's message to the snapshot server. Raises msgspec.DecodeError."""
    return _asks.decode(payload)


def decode_reply(payload: bytes) -> SnapshotReply:
    """Decode the snapshot server's reply to a follower. Raises msgspec.DecodeError."""
    return _replies.decode(payload)
