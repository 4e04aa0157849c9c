"""Everything that reads bytes of a peer or of the kernel, in Python."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from sync.conntrack.expectations import build_expect_create, parse_mixed_events
from sync.conntrack.replies import MalformedMessageError, parse_dump, parse_errors
from sync.conntrack.requests import build_create
from sync.snapshots.messages import decode_reply
from sync.wire.control import decode_control
from sync.wire.datagram import MessageType, Opener, SyncDatagramError
from sync.wire.delta import DeltaError, ExpectUpsert, Upsert
from sync.wire.delta_codec import decode_deltas
from tests.fuzz.mutation import Target
from tests.support.deltas import encode_deltas

CLUSTER_ID = 7
MASTER = bytes(range(32))
CONTROLS = [kind for kind in MessageType if kind is not MessageType.DELTAS]


def datagram(data):
    opener = Opener({0: MASTER}, cluster_id=CLUSTER_ID, senders={1, 2})
    try:
        opener.open(data)
    except SyncDatagramError:
        return


def control(data):
    for kind in CONTROLS:
        try:
            decode_control(kind, data)
        except SyncDatagramError:
            continue


def delta(data):
    try:
        deltas = decode_deltas(data, header_epoch=1)
    except DeltaError:
        return
    assert decode_deltas(encode_deltas(deltas, header_epoch=1), header_epoch=1) == deltas
    for one in deltas:
        if isinstance(one, Upsert):
            build_create(one.entry, with_master=True)
        elif isinstance(one, ExpectUpsert):
            build_expect_create(one.expectation)


def snapshot(data):
    try:
        decode_reply(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return


def message(data):
    readers: tuple[Callable[[bytes], object], ...] = (parse_mixed_events, parse_dump, parse_errors)
    for read in readers:
        try:
            read(data)
        except MalformedMessageError:
            continue


TARGETS: dict[str, Target] = {
    "datagram": datagram,
    "control": control,
    "delta": delta,
    "snapshot": snapshot,
    "message": message,
}
