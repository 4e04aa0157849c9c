"""What the fuzzers begin with: bytes recorded from a kernel, and what our own encoders write."""

from __future__ import annotations

import os
import struct
from dataclasses import replace

import msgspec

from hafw.base.flow import AF_INET6, FlowEntry, FlowKey, SeqAdj, SynProxy, Tuple, inverse
from sync.snapshots.messages import SnapshotChunk, SnapshotHead, SnapshotRefused, encode_snapshot
from sync.wire.control import (
    Challenge,
    ChallengeReply,
    Control,
    FlowEnd,
    FlowOffer,
    HandoffAnswer,
    HandoffOrder,
    HeldPacket,
    StreamNack,
    encode_control,
)
from sync.wire.control import control_type as type_of
from sync.wire.datagram import MessageType
from sync.wire.delta import ExpectUpsert, GroupDigest
from sync.wire.delta_codec import encode_delta
from tests.fuzz.targets import CLUSTER_ID, MASTER
from tests.support.deltas import DESTROY, KEY, UPSERT
from tests.support.recorded_conntrack import GOLDEN, MADE_V4, MADE_V6, V4
from tests.support.reference_sender import Sealer

RICH = replace(
    UPSERT.entry, helper="ftp", labels=bytes(16), seqadj=(SeqAdj(9, -1, 2),) * 2, master=KEY.orig
)
PING6 = Tuple(AF_INET6, 58, bytes(15) + b"1", bytes(15) + b"2", 7, 128 << 8)
PING6_ENTRY = FlowEntry(
    FlowKey(5, PING6), replace(inverse(PING6), dst=bytes(15) + b"3", sport=9), 0x0E, 30
)
SYNPROXIED = replace(UPSERT.entry, synproxy=SynProxy(1, 2, 3))

DELTAS = [
    encode_delta(UPSERT, header_epoch=UPSERT.version.epoch),
    encode_delta(UPSERT),
    encode_delta(DESTROY),
    encode_delta(UPSERT) + encode_delta(DESTROY),
    encode_delta(ExpectUpsert(V4, 7, UPSERT.version)) + encode_delta(UPSERT),
    encode_delta(msgspec.structs.replace(UPSERT, entry=RICH)),
    encode_delta(msgspec.structs.replace(UPSERT, entry=PING6_ENTRY)) + encode_delta(DESTROY),
    encode_delta(msgspec.structs.replace(UPSERT, entry=SYNPROXIED)),
    encode_delta(GroupDigest(1, 254, (7, 1 << 63), UPSERT.version)),
]
REFUSAL = struct.pack("=IHHIIi", 36, 2, 0, 1, 77, -17) + struct.pack("=IHHII", 200, 0x100, 0, 1, 0)
MESSAGES = [bytes.fromhex(golden) for golden in (*GOLDEN, MADE_V4, MADE_V6)] + [REFUSAL]
SAID: list[Control] = [
    HandoffOrder(2, 1, 7, 99, [3], [FlowOffer(4, bytes(16), 1 << 63)]),
    StreamNack(7, [(1, 5), (9, 9)]),
    Challenge(bytes(16)),
    ChallengeReply(bytes(16), 7, 9),
]
CONTROLS = [encode_control(one) for one in SAID]
CONTROLS.append(
    encode_control(HandoffAnswer(1, 1, 7, 99, "no", 0.5, [bytes(6)], [4], [FlowEnd(3, 7)]))
)
CONTROLS.append(encode_control(HeldPacket(2, 1, "hv1-lan", bytes(6), b"\x45" + bytes(39))))
SNAPSHOTS = [
    encode_snapshot(one)
    for one in (SnapshotHead(1, 2, 3, 4, 5), SnapshotRefused(1, "no"), SnapshotChunk(1, 0, b"\0"))
]


def _datagrams():
    sealer = Sealer(
        MASTER, key_id=0, cluster_id=CLUSTER_ID, sender_id=1, session=5, draw=os.urandom
    )
    sealed = [sealer.seal(MessageType.DELTAS, 1, 9, DELTAS[0])]
    sealed += [sealer.seal(type_of(one), 1, 9, encode_control(one)) for one in SAID]
    return sealed


CORPUS: dict[str, list[bytes]] = {
    "datagram": _datagrams(),
    "control": CONTROLS,
    "delta": DELTAS,
    "snapshot": SNAPSHOTS,
    "message": MESSAGES,
}
