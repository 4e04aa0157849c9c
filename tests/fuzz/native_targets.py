"""Everything in `sync.native._codec` that reads bytes: of a peer, of the kernel, of a socket.

Without any test library: the sanitized child runs these, beside a codec of its own.
"""

from __future__ import annotations

import random
import socket
import struct
import time
from contextlib import suppress

from hafw.base.human import make_epoch
from sync.conntrack.replies import MalformedMessageError, parse_dump
from sync.flows.native_registry import NativeRegistry
from sync.flows.registry import Flag
from sync.groups.replica import TOMBSTONES_MAX, ReplicaGroup
from sync.native import _codec
from sync.wire.datagram import MessageType, derive_key
from sync.wire.delta import DeltaError
from sync.wire.fields import read_varint
from sync.wire.flow_hash import FlowHash
from tests.fuzz.mutation import Target
from tests.fuzz.targets import CLUSTER_ID, MASTER
from tests.support.reference_sender import Sealer

EPOCH = make_epoch(1, 1, 1)
PAYLOADS = "delta"
DATAGRAMS = "datagram"
MESSAGES = "message"


def reader(data):
    _codec.check_deltas(data, None)
    found = _codec.decode_deltas(data, EPOCH)
    assert _codec.check_deltas(data, EPOCH) == (found if isinstance(found, str) else None)
    for destroy, what, *_ in found if isinstance(found, list) else []:
        if destroy:
            _codec.build_delete(what)  # type: ignore[arg-type]
        else:
            _codec.build_create(what, hold_s=900)  # type: ignore[arg-type]


class Applying:
    """One registry for all inputs; sometimes a snapshot is under way."""

    def __init__(self):
        self.registry = NativeRegistry(FlowHash(bytes(range(1, 33))))
        self.groups = {number: ReplicaGroup(epoch=EPOCH) for number in range(1, 16)}
        table = self.registry.table
        self.receiver = _codec.Receiver(table, self.groups, 900, TOMBSTONES_MAX)
        self.inputs = 0

    def __call__(self, data):
        self.inputs += 1
        number = 1 + self.inputs // 100 % 15
        self.groups[number].suspect = bool(self.inputs & 64)
        self.groups[number].snapshot = bool(self.inputs & 128)
        if self.inputs % 500 == 0:
            self.registry.set_all(number, Flag.STALE | Flag.UNSEEN)
        if self.inputs % 5000 == 0:
            self.registry.drop_flagged(number, Flag.STALE)
        self.walk(data, number, snapshot=self.groups[number].snapshot)

    def walk(self, data, number, *, snapshot):
        """As `DeltaProcessor` does, but for what the reference would do."""
        receiver, at = self.receiver, 0
        while at < len(data):
            if snapshot:
                at = receiver.take_snapshot(data, at, EPOCH, number)
            else:
                at = receiver.take(data, at, EPOCH, 1)
            if at < len(data) and not receiver.batch.full:
                try:
                    length, start = read_varint(data, at, len(data))
                except DeltaError:
                    break
                at = start + length
            for index in range(receiver.batch.messages):
                receiver.batch.request(index)
            receiver.batch.as_messages()
            receiver.batch.clear()


class Answers:
    """The kernel's answers to a batch, on a socket that is not the kernel's."""

    def __init__(self):
        self.ours, self.theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.applying = Applying()

    def __call__(self, data):
        receiver = self.applying.receiver
        receiver.take(GOOD, 0, EPOCH, 1)
        if data:
            self.theirs.send(data[:60_000])
        receiver.batch.send(self.ours.fileno(), 1)
        receiver.batch.clear()
        self.theirs.recv(1 << 20)


class Sweeping:
    """What a dump shows, beside a registry."""

    def __init__(self):
        self.applying = Applying()

    def __call__(self, data):
        receiver, at = self.applying.receiver, 0
        receiver.take(GOOD, 0, EPOCH, 1)
        while at < len(data):
            try:
                at, _ = receiver.sweep(data, at, 1 + len(data) % 15, len(data) % 2 == 0)
            except MalformedMessageError:
                break
            for index in range(receiver.batch.messages):
                receiver.batch.request(index)
            receiver.batch.clear()
        receiver.batch.clear()


def adopting(data):
    """Whatever the reference can read of it is a known replica."""
    registry = NativeRegistry(FlowHash(bytes(range(1, 33))))
    group = 1
    with suppress(MalformedMessageError):
        for entry in parse_dump(data).entries:
            group = entry.mark >> 28 or 1
            with suppress(AssertionError, ValueError):
                life = registry.table.contribution(entry, 7)
                registry.table.put(entry.key, group, 7, EPOCH, life, 0, 3, 0, False)
    adopter = _codec.Adopter(
        registry.table, group=group, epoch=EPOCH + 1, node_id=2, refresh=True,
        tcp_timeouts_s=range(10), udp_timeouts_s=(1, 2), slow_flags=1, adopted=2, liberal=4,
    )  # fmt: skip
    with suppress(MalformedMessageError):
        adopter.walk(data * 70, 256, _codec.Batch.clear)


def messages(data):
    try:
        _codec.read_events(data)
    except MalformedMessageError:
        return


def empty(*sockets):
    for one in sockets:
        with suppress(BlockingIOError):
            while True:
                one.recv(1, socket.MSG_DONTWAIT)


class Pumping:
    """The event socket, which is not the kernel's, and one datagram handed in."""

    def __init__(self):
        self.ours, self.theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.ours.setblocking(False)
        self.asks, self.kernel = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.registry = NativeRegistry(FlowHash(bytes(range(1, 33))))
        self.pump = _codec.EventPump(
            self.registry.table,
            _codec.Incarnations(7),
            room=1300,
            slow_flags=Flag.ADOPTED | Flag.LIBERAL,
            passed_by=Flag.PASSED_BY,
            unpassed=Flag.UNPASSED,
            own_port=77,
            kernel=self.asks.fileno(),
        )
        self.pump.hold(dict.fromkeys(range(1, 16), EPOCH), (2,))

    def __call__(self, data):
        self.pump.feed(data)
        if data:
            self.theirs.send(data[:60_000])
            self.kernel.send(data[:60_000])
            self.pump.look_up_first(len(data) % 8 == 0)
            self.pump.drain(self.ours.fileno(), 64)
        empty(self.asks, self.kernel)


class Arriving:
    """A datagram as somebody says it, and a peer's own with these bytes for its payload."""

    SESSION = 5

    def __init__(self):
        self.applying = Applying()
        self.arrivals = _codec.Arrivals(self.applying.receiver, cluster_id=CLUSTER_ID)
        key = derive_key(MASTER, cluster_id=CLUSTER_ID, sender_id=1, session=self.SESSION)
        self.arrivals.use_key(1, self.SESSION, 0, key)
        self.sealer = Sealer(
            MASTER,
            key_id=0,
            cluster_id=CLUSTER_ID,
            sender_id=1,
            session=self.SESSION,
            draw=random.Random(1).randbytes,
        )
        self.seq = 0

    def __call__(self, data):
        self.hear([data, data], 0)
        self.seq += 1
        sealed = self.sealer.seal(MessageType.DELTAS, self.seq, EPOCH, data[:60_000])
        self.hear([sealed, sealed], self.seq - 1)

    def hear(self, datagrams, delivered):
        """As `DatagramReader` does, but for what the reference would do."""
        arrivals, batch = self.arrivals, self.applying.receiver.batch
        arrivals.stand(1, self.SESSION, delivered, True)
        self.bring(datagrams)
        while (why := arrivals.run()) != arrivals.EMPTY:
            arrivals.moved()
            if why == arrivals.REST:
                arrivals.rest()
            elif why in (arrivals.RAW, arrivals.UNKEYED):
                arrivals.last()
            for index in range(batch.messages):
                batch.request(index)
            batch.clear()
        arrivals.moved()

    def bring(self, datagrams):
        self.arrivals.feed(datagrams)


class Waiting(Arriving):
    """The same by `Arrivals.turns`, behind a stamp, with a kernel that refuses now and then."""

    def __init__(self):
        super().__init__()
        self.ours, self.theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.asks, self.kernel = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)

    def __call__(self, data):
        super().__call__(bytes(8) + data * (1 + self.seq % 4 * 10))

    def bring(self, datagrams):
        for one in (*datagrams, b"ends the wait"):
            self.theirs.send(one[:4000])
        if self.seq % 3 == 0:
            self.kernel.send(struct.pack("=IHHIIi", 20, 2, 0, 0, 0, -17))
        self.arrivals.turns(
            [self.ours.fileno()], [], self.asks.fileno(), time.monotonic() + 60, 16
        )
        self.applying.receiver.batch.clear()
        self.arrivals.moved()
        empty(self.asks, self.kernel)


GOOD = bytes.fromhex(
    "26006806c000020ac63364019c400050a1b2c3d4000e1141000780af1ac63364fe040003772323"
)
"""A creation: IPv4, TCP with SNAT."""

NATIVE_TARGETS: dict[str, tuple[str, Target]] = {
    "native_reader": (PAYLOADS, reader),
    "native_applying": (PAYLOADS, Applying()),
    "native_answers": (MESSAGES, Answers()),
    "native_messages": (MESSAGES, messages),
    "native_sweeping": (MESSAGES, Sweeping()),
    "native_adopting": (MESSAGES, adopting),
    "native_pump": (MESSAGES, Pumping()),
    "native_arriving": (DATAGRAMS, Arriving()),
    "native_opened": (PAYLOADS, Arriving()),
    "native_waiting": (PAYLOADS, Waiting()),
}
"""With the name of the corpus that each begins with."""
