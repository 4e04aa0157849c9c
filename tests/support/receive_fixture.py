"""Run a follower's receive path twice on the same input: with the reference and the native code.

A fake kernel records the requests. Whether it refuses one depends only on the request's bytes, so
both paths see the same errors as long as they make the same requests.
"""

from __future__ import annotations

import errno
import random
import struct
import zlib
from dataclasses import dataclass, replace
from functools import partial
from typing import cast

from hafw.base.flow import (
    AF_INET6,
    FlowEntry,
    FlowKey,
    SctpState,
    SeqAdj,
    SynProxy,
    TcpState,
    Tuple,
    hafw_mark,
    inverse,
)
from hafw.base.human import epoch_node
from sync.conntrack.applier import Applier
from sync.conntrack.replies import parse_dump
from sync.conntrack.sockets import RequestSocket
from sync.flows.native_registry import NativeRegistry
from sync.flows.registry import Flag
from sync.groups.delta_processor import DeltaProcessor
from sync.groups.repair import ReplicaReconciler
from sync.groups.replica import (
    TOMBSTONES_MAX,
    Compared,
    Hole,
    ReplicaGroup,
    ReplicaTable,
    Superseded,
)
from sync.native._codec import Receiver
from sync.peers.inbox import ReceivedDeltas
from sync.wire.delta import (
    Destroy,
    ExpectDestroy,
    ExpectUpsert,
    GroupDigest,
    Upsert,
    Version,
)
from sync.wire.flow_hash import FlowHash
from tests.support.deltas import encode_deltas
from tests.support.flow_strategies import write_attributes, write_message
from tests.support.recorded_conntrack import V4
from tests.support.reference_registry import Registry
from tests.support.sync_flows import epoch, tcp, udp

HASHES = FlowHash(bytes(range(7, 39)))
HOLD_S = 900
GROUPS = (1, 2)
FLAGS = [flag for flag in Flag if flag is not Flag.PASSED_BY]
REFUSALS = (errno.EEXIST, errno.ENOENT, errno.EBUSY, errno.ENOMEM)


def no_dump(group):
    raise AssertionError(f"nobody dumps group {group} here")


class Kernel:
    """A fake `RequestSocket` that fails one request in `refuse`, or none if that is 0."""

    def __init__(self, refuse):
        self.refuse = refuse
        self.code = 0
        """If nonzero, the errno that every request returns, regardless of `refuse`."""
        self.asked: list[bytes] = []

    def execute(self, messages):
        self.asked += messages
        return [self._answer(message) for message in messages]

    def execute_batch(self, batch):
        codes = self.execute(batch.as_messages())
        return [(index, code) for index, code in enumerate(codes) if code]

    def get(self, key):
        return None

    def _answer(self, message):
        if self.code:
            return self.code
        if not self.refuse:
            return 0
        luck, which = divmod(zlib.crc32(message), len(REFUSALS))
        return 0 if luck % self.refuse else REFUSALS[which]


class World:
    """A simplified follower without a process: it applies deltas and flushes kernel requests."""

    def __init__(self, registry, refuse):
        self.registry = registry
        self.groups = {number: ReplicaGroup() for number in GROUPS}
        self.kernel = Kernel(refuse)
        self.table = ReplicaTable(registry, self.groups)
        self.applier = Applier(
            hold_s=HOLD_S,
            requests=cast(RequestSocket, self.kernel),
            expectations_of=registry.expectations.of,
        )
        self.receiver: Receiver | None = None
        if isinstance(registry, NativeRegistry):
            self.receiver = Receiver(registry.table, self.groups, HOLD_S, TOMBSTONES_MAX)
        self.processor = DeltaProcessor(self.table, self.applier, self.receiver)
        self.reconciler = ReplicaReconciler(
            registry,
            {},
            self.applier,
            start_dump=no_dump,
            delete_unknown_raw=partial(self.processor.sweep_raw, passing=True),
            is_whole=lambda group: True,
        )
        self.seen: list[object] = []
        self.taken = 0
        self.swept = 0

    def live(self, payload, header_epoch, sender_id):
        def slow(delta):
            for effect in self.table.on_delta(delta, sender_id):
                if isinstance(effect, Superseded):
                    return effect
                if isinstance(effect, Hole | Compared):
                    self.seen.append(effect)
                else:
                    self.processor.ask(effect)
            # Replacing a flow looks up its expectations. Flush so that both paths do this at the
            # same point.
            self.processor.flush()
            return None

        rest = ReceivedDeltas(
            sender_id, 1, self.processor.read(payload, header_epoch), header_epoch, 0
        )
        while stopped := self.processor.live(rest, slow):
            newer, rest = stopped.newer, stopped.rest
            self.seen.append(newer)
            self.groups[newer.group].epoch = newer.epoch
            self.groups[newer.group].active = False
        self.taken += self.processor.take_count()

    def snapshot(self, payload, header_epoch, group):
        deltas = self.processor.read(payload, header_epoch)
        for part in [deltas] if isinstance(deltas, bytes) else [[delta] for delta in deltas]:
            self.processor.snapshot(part, header_epoch, group)
            self.processor.flush()  # As in `live`.
        self.taken += self.processor.take_count()

    def sweep(self, dump, group):
        self.flush()
        chunk = parse_dump(dump).entries if self.receiver is None else dump
        self.swept += self.processor.sweep(chunk, group)

    def delete_unknown(self, dump, group):
        """Delete unknown entries as `ReplicaReconciler` does after lost events, without the last
        step.
        """
        self.flush()
        chunk = parse_dump(dump).entries if self.receiver is None else dump
        self.registry.set_all(group, Flag.UNPASSED)
        self.swept += self.reconciler.delete_unknown(chunk, group)

    def ops(self, ops):
        self.flush()
        self.applier.apply(ops)

    def flush(self):
        self.processor.flush()
        for key in self.applier.take_refused():
            self.table.forget(key)


@dataclass
class Both:
    """A reference follower (`slow`) and a native one (`fast`) that must stay equal."""

    slow: World
    fast: World

    @classmethod
    def begin(cls, *, refuse=0):
        return cls(World(Registry(HASHES), refuse), World(NativeRegistry(HASHES), refuse))

    def worlds(self):
        return self.slow, self.fast

    def compare(self, keys):
        for world in self.worlds():
            world.flush()
        slow, fast = self.slow, self.fast
        if slow.kernel.refuse:
            # Repairs follow their batch, and native batches are longer, so the order differs.
            assert sorted(fast.kernel.asked) == sorted(slow.kernel.asked)
        assert slow.kernel.refuse or fast.kernel.asked == slow.kernel.asked
        assert (fast.seen, fast.taken, fast.swept) == (slow.seen, slow.taken, slow.swept)
        assert fast.groups == slow.groups
        assert len(fast.registry) == len(slow.registry)
        assert [fast.registry.get(key) for key in keys] == [slow.registry.get(key) for key in keys]
        for number in GROUPS:
            assert fast.registry.digest(number) == slow.registry.digest(number)
            for flag in FLAGS:
                one, two = (world.registry.count_flag(number, flag) for world in self.worlds())
                assert one == two, flag
        assert set(fast.registry.expectations.all()) == set(slow.registry.expectations.all())
        assert fast.table.counters == slow.table.counters
        assert fast.applier.counters == slow.applier.counters
        for world in self.worlds():
            world.kernel.asked.clear()


V6 = Tuple(AF_INET6, 17, bytes(15) + b"\1", bytes(15) + b"\2", 500, 53)
V6_ENTRY = FlowEntry(FlowKey(3, V6), replace(inverse(V6), dst=bytes(15) + b"\3"), 0x0E, 30)
SCTP = replace(V6, proto=132)
BASE = [
    *(udp(port) for port in range(1, 6)),
    *(tcp(port) for port in range(1, 9)),
    V6_ENTRY,
    replace(tcp(40), labels=bytes(range(16))),
    FlowEntry(FlowKey(0, SCTP), inverse(SCTP), 0x0E, 30, sctp=SctpState(4, 5, 6)),
]
MASTERS = [tcp(50), tcp(51)]
KEYS = [entry.key for entry in (*BASE, *MASTERS)]
EPOCHS = [epoch(1, 1), epoch(2, 2), epoch(3, 1), epoch(4, 3)]


class Script:
    """A seeded generator of input: mostly what a holder sends, sometimes what it should not."""

    def __init__(self, seed, *, special=True):
        self.rng = random.Random(seed)
        self.special = special
        self.foreign = False
        """Whether the current payload may contain deltas that the native codec does not read."""
        self.lives: dict[FlowKey, tuple[FlowEntry, int]] = {}

    def one_in(self, count):
        return self.special and self.rng.randrange(count) == 0

    def entry(self):
        rng = self.rng
        entry = rng.choice(BASE)
        if self.one_in(6):
            entry = replace(rng.choice(MASTERS), helper="ftp")
        if entry.tcp is not None:
            state = TcpState(rng.randrange(1, 9), rng.randrange(256), 0x23, 7, 8)
            entry = replace(entry, tcp=None if rng.randrange(5) == 0 else state)
        if rng.randrange(6) == 0:
            reply = replace(entry.reply, dport=entry.reply.dport ^ 1)
            entry = replace(entry, reply=reply)
        if entry.labels is not None:
            entry = replace(entry, labels=rng.choice((None, bytes(16), b"\1", entry.labels)))
        if self.one_in(20):
            entry = replace(entry, seqadj=(SeqAdj(1, 2, 3), SeqAdj(0, 0, 0)))
        if self.one_in(30) and entry.key.orig.family != AF_INET6:
            entry = replace(entry, master=MASTERS[0].key.orig, status=entry.status | 1)
        if self.foreign and self.one_in(10):
            entry = replace(entry, synproxy=SynProxy(4, 5, 6))
        group = 2 if self.one_in(8) else 1
        group = 3 if self.one_in(40) else group
        mark = hafw_mark(group, 1, 1) | rng.randrange(3)
        timeout = rng.choice((None, 30, 86_400))
        status = rng.choice((entry.status, 0x0A, 0x4E))
        return replace(entry, mark=mark, timeout_s=timeout, status=status & 0x7F)

    def delta(self, header_epoch):
        rng = self.rng
        stated = rng.choice(EPOCHS) if self.one_in(12) else header_epoch
        version = Version(stated, rng.randrange(3) if self.one_in(10) else 0)
        if self.foreign and self.one_in(8):
            return GroupDigest(rng.choice(GROUPS), 128, tuple(range(128)), version)
        if self.foreign and self.one_in(5):
            child = replace(V4, master=rng.choice(MASTERS).key)
            if rng.randrange(3) == 0:
                return ExpectDestroy(child.master, child.expected, 5, version)
            return ExpectUpsert(child, 5, version)
        if rng.randrange(4) == 0 and self.lives:
            key = rng.choice(sorted(self.lives, key=str))
            entry, incarnation = self.lives.pop(key)
            stored = HASHES.contribution(entry, incarnation)
            wrong = 1 if self.one_in(10) else 0
            return Destroy(key, incarnation + wrong, version, stored)
        entry = self.entry()
        known = self.lives.get(entry.key)
        incarnation = 5 if known is None or rng.randrange(4) else rng.randrange(5, 8)
        self.lives[entry.key] = entry, incarnation
        return Upsert(entry, incarnation, version, refresh=bool(rng.randrange(2)))

    def dump(self):
        """Return a conntrack dump of known and unknown entries, with its end marker."""
        shown = [self.entry() for _ in range(self.rng.choice((0, 5, 100)))]
        messages = [write_message(0x100, 2, 0, write_attributes(entry)) for entry in shown]
        return b"".join(messages) + struct.pack("=IHHIIi", 20, 3, 2, 1, 7, 0)

    def payload(self, header_epoch):
        count = self.rng.choice((1, 3, 8, 40, 90))
        self.foreign = self.one_in(5)
        deltas = [self.delta(header_epoch) for _ in range(count)]
        return encode_deltas(deltas, header_epoch=header_epoch)


def step(both, script):
    """Apply one random event to both followers."""
    rng = script.rng
    number = 2 if script.one_in(6) else 1
    header_epoch = rng.choice(EPOCHS) if script.one_in(6) else both.slow.groups[number].epoch
    header_epoch = header_epoch or EPOCHS[0]
    match rng.choice(
        ("live",) * 6 + ("snapshot",) * 3 + ("await", "begin", "end", "role", "pass")
    ):
        case "live":
            payload = script.payload(header_epoch)
            sender_id = rng.choice((1, 2, 3)) if script.one_in(8) else epoch_node(header_epoch)
            for world in both.worlds():
                world.live(payload, header_epoch, sender_id)
        case "snapshot" if both.slow.groups[number].snapshot:
            payload = script.payload(header_epoch)
            for world in both.worlds():
                world.snapshot(payload, header_epoch, number)
        case "await":
            buckets = frozenset(range(0, 256, 2)) if script.one_in(2) else None
            for world in both.worlds():
                world.table.await_snapshot(number, buckets)
        case "begin" if both.slow.groups[number].snapshot:
            for world in both.worlds():
                world.table.begin_snapshot(number)
        case "end" if both.slow.groups[number].snapshot:
            broken = rng.randrange(3) == 0
            dump = script.dump()
            for world in both.worlds():
                if broken:
                    world.table.abort_snapshot(number)
                else:
                    world.ops(world.table.end_snapshot(number))
                    world.sweep(dump, number)
                    world.table.snapshot_swept(number)
        case "pass":
            dump = script.dump()
            for world in both.worlds():
                world.delete_unknown(dump, number)
        case "role":
            stale, active = rng.randrange(3) == 0, script.one_in(8)
            suspect = rng.randrange(2) == 0
            for world in both.worlds():
                world.groups[number].active = active
                world.groups[number].suspect = suspect
                if stale:
                    world.table.mark_stale(number)
        case _:
            return
