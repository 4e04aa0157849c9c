"""The sending end of the stream: packs deltas into encrypted datagrams, and sends the beacon.

A datagram is sent when the next delta would not fit, and at the end of each turn of the main loop,
so that no delta waits for others. It goes over every link and into the retransmission ring. Its
payload is 8 bytes of CLOCK_BOOTTIME, by which receivers on the same kernel measure the delay,
followed by the deltas.

One native object encrypts, stores and sends the deltas. Control datagrams use the same sealer.
"""

from __future__ import annotations

import struct
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence

from sync.native._codec import Sealer, Sender
from sync.peers.acks import AckTracker
from sync.peers.audience import Audience
from sync.peers.ring import DatagramRing, Retransmitter
from sync.wire.control import Ack, Beacon, Control, control_type, encode_control
from sync.wire.datagram import (
    DATAGRAM_BYTES_MAX,
    HEADER_BYTES,
    PAYLOAD_BYTES_MAX,
    TAG_BYTES,
    DatagramSealer,
    MessageType,
)
from sync.wire.delta import Delta
from sync.wire.delta_codec import encode_delta

STAMP = struct.Struct(">Q")
DELTAS_BYTES_MAX = PAYLOAD_BYTES_MAX - STAMP.size
"""The room for deltas in one datagram."""


def deltas_room(datagram_bytes: int) -> int:
    """Return the number of bytes available for deltas in a datagram of this size."""
    assert HEADER_BYTES + TAG_BYTES + STAMP.size < datagram_bytes <= DATAGRAM_BYTES_MAX
    return datagram_bytes - HEADER_BYTES - TAG_BYTES - STAMP.size


class Outbox:
    """Batches, encrypts, numbers and sends this node's deltas and control messages."""

    def __init__(
        self,
        new_sealer: Callable[[], DatagramSealer],
        to_all: Callable[[bytes], None],
        *,
        failed: Callable[[Sequence[tuple[int, int, int]]], None],
        ring_datagrams: int,
        peers: int,
        boot: int,
        first_said: Callable[[], int] = lambda: 0,
    ) -> None:
        """`new_sealer` starts a random session. `first_said` returns the number of flows ever
        published. `failed` receives send errors, each as (index in `Sender.aim`, errno, count).
        """
        self.sender = Sender(ring_datagrams)
        self._failed = failed
        self._new_sealer = new_sealer
        self._to_all = to_all
        self._ring_datagrams = ring_datagrams
        self._peers = peers
        self._boot = boot
        self._count_published = first_said
        self.room = DELTAS_BYTES_MAX
        self.counters: Counter[str] = Counter()
        self.begin_session()

    def begin_session(self) -> None:
        """Start a new session, which makes every peer challenge this node and fetch a snapshot."""
        self.sealer = self._new_sealer()
        self.ring, self.ledger = self._begin_stream(self._count_published())
        self.repairer = Retransmitter(self.ring, peers=self._peers, counters=self.counters)
        self._repairs_from = 1
        self._control_seq: Counter[MessageType] = Counter()
        self.counters["sessions_begun"] += 1

    def _begin_stream(self, published: int) -> tuple[DatagramRing, AckTracker]:
        """Restart the native sender for a new session, and return it with a new ack tracker."""
        assert isinstance(self.sealer, Sealer)
        self.sender.begin(self.sealer, published)
        return self.sender, AckTracker(self._ring_datagrams, published, self.sender)

    @property
    def session(self) -> int:
        """The id of this process's replication session."""
        return self.sealer.session

    @property
    def beacons_said(self) -> int:
        """The seq of this session's newest beacon."""
        return self._control_seq[MessageType.BEACON]

    @property
    def position(self) -> int:
        """The seq of the newest datagram sent. Call `flush` first if it must cover all deltas."""
        return self.ring.high_water

    def put(self, delta: Delta) -> None:
        """Encode a delta and queue it for the next datagram."""
        epoch = delta.version.epoch
        self.put_encoded(epoch, encode_delta(delta, header_epoch=epoch), 1)

    def put_encoded(self, epoch: int, deltas: bytes, count: int) -> None:
        """Queue `count` encoded deltas, which must fit one datagram whose header has `epoch`."""
        self.sender.published = self._count_published()
        self.sender.put(epoch, deltas, count)

    def fit(self, datagram_bytes: int) -> None:
        """Limit the size of future datagrams. A single larger delta is still sent.

        If the limit shrinks, earlier datagrams are no longer offered for retransmission, because
        they might be requested again and again without ever arriving.
        """
        self.flush()
        room = deltas_room(datagram_bytes)
        if room < self.room:
            self._repairs_from = self.ring.high_water + 1
        self.room = room
        self.sender.room = room

    def flush(self) -> None:
        """Send the queued deltas, and report any send errors."""
        self.sender.flush()
        self.note_failures()

    def note_failures(self) -> None:
        """Report the native sender's send errors. Call it after each native call that may have
        sent.
        """
        if self.sender.failed:
            self._failed(self.sender.take_failures())

    def tally(self) -> Counter[str]:
        """Return the counters, updated from the native sender's totals."""
        for name, total in (
            ("datagrams_sent", self.sender.datagrams),
            ("bytes_sent", self.sender.bytes),
            ("deltas_sent", self.sender.deltas),
        ):
            if total:
                self.counters[name] = total
        return self.counters

    def seal(self, control: Control) -> bytes:
        """Return a control message as an encrypted datagram of this session."""
        kind = control_type(control)
        self._control_seq[kind] += 1
        return self.sealer.seal(kind, self._control_seq[kind], 0, encode_control(control))

    def beacon(
        self,
        epochs: dict[int, int],
        acks: dict[int, Ack],
        keys: Mapping[int, int],
        deaf: Sequence[int] = (),
        audience: Audience | None = None,
    ) -> bytes:
        """Send a beacon to the peers that get the deltas, and return it for the others.

        It has the stream's position, epochs, acknowledgements and keys.
        """
        ring = self.ring
        now_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        low_water = max(ring.low_water, self._repairs_from)
        beacon = Beacon(
            ring.high_water, now_ns, epochs, low_water, self._boot, acks, dict(keys), list(deaf),
            groups=audience.own if audience else None,
            last_seqs=audience.last_seqs(self.session, ring.high_water) if audience else None,
        )  # fmt: skip
        datagram = self.seal(beacon)
        self._to_all(datagram)
        return datagram
