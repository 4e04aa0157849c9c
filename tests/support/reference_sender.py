"""The sending end of the stream in plain Python: the reference for the native one."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from hashlib import blake2b

from hafw.base.crypto.cipher import cipher_factory
from sync.peers.acks import AckTracker
from sync.peers.outbox import STAMP, Outbox
from sync.peers.ring import DatagramRing
from sync.wire.datagram import (
    _HEADER,
    FRESH_BYTES,
    KEY_BYTES,
    MAGIC,
    VERSION,
    MessageType,
    derive_key,
    nonce_of,
)

RANDOM_BYTES = 16
_SEQ_MAX = (1 << 64) - 1


def fresh_bytes(secret: bytes, random: bytes, header: bytes, payload: bytes) -> bytes:
    """Compute the header's 8-byte `fresh` field, which makes the nonce unique even after a fork.

    `header` is the part of the header before that field.
    """
    assert len(random) == RANDOM_BYTES, len(random)
    return blake2b(random + header + payload, digest_size=FRESH_BYTES, key=secret).digest()


class Sealer:
    """Encrypts and authenticates the datagrams of one session with AES-256-GCM.

    `session` must be random for each start. `draw` is the kernel's random source, which is called
    for each datagram and never in advance.
    """

    def __init__(
        self,
        master: bytes,
        *,
        key_id: int,
        cluster_id: int,
        sender_id: int,
        session: int,
        draw: Callable[[int], bytes],
    ) -> None:
        self._cluster_id = cluster_id
        self._sender_id = sender_id
        self.session = session
        self._draw = draw
        self._secret = draw(KEY_BYTES)
        self._last = dict.fromkeys(MessageType, 0)
        self.use_key(key_id, master)

    def use_key(self, key_id: int, master: bytes) -> None:
        """Switch to this sync key for future datagrams. The sequence numbers continue."""
        self.key_id = key_id
        key = derive_key(
            master,
            cluster_id=self._cluster_id,
            sender_id=self._sender_id,
            session=self.session,
        )
        self._aead = cipher_factory()(key)

    def seal(self, type: MessageType, seq: int, epoch: int, payload: bytes) -> bytes:  # noqa: A002
        """Return the complete encrypted datagram for a payload.

        `seq` must exceed every earlier one of the same type. This is asserted, because a repeated
        nonce would compromise the key.
        """
        assert self._last[type] < seq <= _SEQ_MAX, (type, seq, self._last[type])
        self._last[type] = seq
        header = _HEADER.pack(
            MAGIC,
            VERSION,
            type,
            len(payload),
            self._cluster_id,
            self._sender_id,
            self.key_id,
            self.session,
            epoch,
            seq,
        )
        header += fresh_bytes(self._secret, self._draw(RANDOM_BYTES), header, payload)
        return header + self._aead.seal_bytes(nonce_of(header), bytes(payload), header)


class SendRing:
    """A ring buffer of the session's last `size` encrypted datagrams, for retransmission."""

    def __init__(self, size: int) -> None:
        assert size > 0, size
        self._size = size
        self._slots: list[bytes] = []
        self._released = 0
        self.high_water = 0
        """The newest seq sent, or 0."""

    @property
    def low_water(self) -> int:
        """The oldest seq that can still be retransmitted; `high_water` + 1 if there is none."""
        return max(self._released, self.high_water - len(self._slots)) + 1

    def release(self, until: int) -> None:
        """Free the datagrams up to `until`, which all peers have acknowledged."""
        for seq in range(self.low_water, min(until, self.high_water) + 1):
            self._slots[(seq - 1) % self._size] = b""
            self._released = seq

    def push(self, seq: int, datagram: bytes) -> None:
        """Store the next datagram, overwriting the oldest if the ring is full."""
        assert seq == self.high_water + 1, (seq, self.high_water)
        if len(self._slots) < self._size:
            self._slots.append(datagram)
        else:
            self._slots[(seq - 1) % self._size] = datagram
        self.high_water = seq

    def get(self, seq: int) -> bytes | None:
        """Return the datagram with this seq, or None if it is not in the ring."""
        if not self.low_water <= seq <= self.high_water:
            return None
        return self._slots[(seq - 1) % self._size]


class ReferenceOutbox(Outbox):
    """An outbox that encrypts and keeps the deltas in Python, and passes them to `to_all`."""

    def __init__(self, *arguments, **options) -> None:
        self._pending: list[bytes] = []
        self._pending_bytes = 0
        self._epoch = 0
        super().__init__(*arguments, failed=print, **options)

    def _begin_stream(self, published: int) -> tuple[DatagramRing, AckTracker]:
        """Create the retransmission ring and the acknowledgement tracker of a new session."""
        self._published = published
        self._sent = SendRing(self._ring_datagrams)
        return self._sent, AckTracker(self._ring_datagrams, published)

    def put_encoded(self, epoch: int, deltas: bytes, count: int) -> None:
        """Queue `count` encoded deltas, which must fit one datagram whose header has `epoch`."""
        if epoch != self._epoch:
            self.flush()
            self._epoch = epoch
        if self._pending_bytes + len(deltas) > self.room:
            self.flush()
        self._pending.append(deltas)
        self._pending_bytes += len(deltas)
        self._published = self._count_published()
        self.counters["deltas_sent"] += count

    def flush(self) -> None:
        """Send the queued deltas as one datagram, and keep it for retransmission."""
        if not self._pending:
            return
        seq = self.ring.high_water + 1
        payload = b"".join(
            (STAMP.pack(time.clock_gettime_ns(time.CLOCK_BOOTTIME)), *self._pending)
        )
        self._pending.clear()
        self._pending_bytes = 0
        datagram = self.sealer.seal(MessageType.DELTAS, seq, self._epoch, payload)
        self._sent.push(seq, datagram)
        self.ledger.sent(seq, self._published, now=time.monotonic())
        self.counters["datagrams_sent"] += 1
        self.counters["bytes_sent"] += len(datagram)
        self._to_all(datagram)

    def tally(self) -> Counter[str]:
        """Return the current counters of sent datagrams, bytes and deltas."""
        return self.counters
