"""Test that the native sender behaves like the reference for any sequence of operations.

The tests compare the datagrams on each link, the ring, the acknowledgements and the counters.
"""

import errno
import os
import select
import socket
import threading
import time
from contextlib import contextmanager
from dataclasses import replace
from itertools import count

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hafw.base.flow import TCP_STATES
from sync.conntrack.replies import EventKind
from sync.flows.native_registry import NativeRegistry
from sync.flows.registry import Flag
from sync.native import _codec
from sync.peers.link_state import SIZES
from sync.peers.outbox import DELTAS_BYTES_MAX, STAMP, Outbox
from sync.wire.control import Ack
from sync.wire.datagram import MessageType, Opener
from sync.wire.flow_hash import FlowHash
from tests.support.flow_strategies import Event
from tests.support.reference_sender import ReferenceOutbox, Sealer
from tests.support.sync_flows import tcp

MASTER = bytes(range(32))
RING = 64
EPOCH = 7 << 32


@contextmanager
def links(number=2):
    """Yield receiving loopback sockets, and the (fd, address, port) that a sender needs for
    each.
    """
    theirs, ours = [], []
    try:
        for _ in range(number):
            heard = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
            theirs.append(heard)
            heard.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
            heard.bind(("127.0.0.1", 0))
            heard.setblocking(False)
            ours.append(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        aims = [
            (one.fileno(), socket.inet_aton("127.0.0.1"), other.getsockname()[1])
            for one, other in zip(ours, theirs, strict=True)
        ]
        yield theirs, aims
    finally:
        for sock in (*theirs, *ours):
            sock.close()


def arrived(sock):
    datagrams = []
    while True:
        try:
            datagrams.append(sock.recv(2048))
        except BlockingIOError:
            return datagrams


def received(sock):
    """Wait up to 30 s for the next datagram, and return it."""
    assert select.select([sock], [], [], 30.0)[0], "nothing within 30 s"
    return sock.recv(2048)


@contextmanager
def beside(work):
    thread = threading.Thread(target=work)
    thread.start()
    yield
    thread.join()


class Reading:
    """A decoder of one sender's datagrams that drops their timestamps."""

    def __init__(self):
        self.opener = Opener({0: MASTER, 1: MASTER[::-1]}, cluster_id=7)

    def __call__(self, datagram):
        if datagram is None:
            return None
        header, payload = self.opener.open(datagram)
        return header, payload[STAMP.size :] if header.type is MessageType.DELTAS else b""


class Pair:
    """The reference sender and the native sender, side by side."""

    def __init__(self, aims):
        self.flows = 0
        self.by_reference: list[bytes] = []
        self.by_hand: list[bytes] = []
        """Control datagrams of the native end."""
        self.slow = ReferenceOutbox(
            self.sessions(Sealer), self.by_reference.append, ring_datagrams=RING, peers=1, boot=5,
            first_said=lambda: self.flows,
        )  # fmt: skip
        self.fast = Outbox(
            self.sessions(_codec.Sealer), self.by_hand.append, failed=self.no_failure,
            ring_datagrams=RING, peers=1, boot=5, first_said=lambda: self.flows,
        )  # fmt: skip
        self.fast.sender.aim(aims)

    @staticmethod
    def no_failure(failures):
        raise AssertionError(failures)

    @staticmethod
    def sessions(kind):
        numbers = count(11)
        return lambda: kind(
            MASTER, key_id=0, cluster_id=7, sender_id=1, session=next(numbers), draw=os.urandom
        )


Step = tuple[str] | tuple[str, int] | tuple[str, int, int, int]
PUTS = st.tuples(
    st.just("put"), st.sampled_from((EPOCH, EPOCH + 1)), st.integers(1, DELTAS_BYTES_MAX),
    st.integers(0, 3),
)  # fmt: skip
FILLS = st.tuples(st.just("fill"), st.integers(1, 2 * RING))
FITS = st.tuples(st.just("fit"), st.sampled_from(SIZES))
ACKS = st.tuples(st.just("ack"), st.integers(0, 200))
WORDS = st.sampled_from([("flush",), ("beacon",), ("session",), ("key",)])


@given(st.lists(PUTS | PUTS | FILLS | FITS | ACKS | WORDS, max_size=30))
def test_both_ends_say_and_remember_the_same(steps):
    with links() as (theirs, aims):
        pair = Pair(aims)
        slow_reads, fast_reads = Reading(), Reading()
        came: list[list[bytes]] = [[], []]
        heard = 0
        for step in [*steps, ("flush",)]:
            match step:
                case ("put", epoch, size, firsts):
                    pair.flows += firsts
                    for end in (pair.slow, pair.fast):
                        end.put_encoded(epoch, bytes([size % 251]) * size, 1)
                case ("fill", number):
                    for _ in range(number):
                        pair.flows += 1
                        for end in (pair.slow, pair.fast):
                            end.put_encoded(EPOCH, bytes(DELTAS_BYTES_MAX), 20)
                case ("fit", size):
                    for end in (pair.slow, pair.fast):
                        end.fit(size)
                case ("ack", seq):
                    for end in (pair.slow, pair.fast):
                        end.ledger.on_ack(2, seq, 0.0, now=1e9)
                case ("flush",):
                    pair.slow.flush()
                    pair.fast.flush()
                case ("beacon",):
                    for end in (pair.slow, pair.fast):
                        end.beacon({1: EPOCH}, {2: Ack(1, 2, 3, 4)}, {})
                case ("session",):
                    pair.slow.begin_session()
                    pair.fast.begin_session()
                case ("key",):
                    pair.slow.sealer.use_key(1, MASTER[::-1])
                    pair.fast.sealer.use_key(1, MASTER[::-1])
            for link, sock in zip(came, theirs, strict=True):
                link += arrived(sock)
            if step[0] in ("flush", "beacon"):
                pair.slow.flush()
                pair.fast.flush()
                said = [slow_reads(one) for one in pair.by_reference]
                deltas = [one for one in said if one and one[0].type is MessageType.DELTAS]
                for link, sock in zip(came, theirs, strict=True):
                    link += arrived(sock)
                assert came[0] == came[1]
                assert [fast_reads(one) for one in came[0]] == deltas
                assert [fast_reads(one) for one in pair.by_hand] == [
                    one for one in said if one and one[0].type is MessageType.BEACON
                ]
                heard += len(said)
                for words in (*came, pair.by_reference, pair.by_hand):
                    words.clear()
                alike(pair, slow_reads, fast_reads)
        assert heard or not any(step[0] in ("put", "fill", "beacon") for step in steps)


def alike(pair, slow_reads, fast_reads):
    slow, fast = pair.slow, pair.fast
    assert fast.position == slow.position
    assert (fast.ring.low_water, fast.ring.high_water) == (
        slow.ring.low_water, slow.ring.high_water,
    )  # fmt: skip
    for seq in (0, 1, slow.ring.low_water - 1, slow.ring.low_water, slow.position,
                slow.position + 1):  # fmt: skip
        kept = fast.ring.get(max(seq, 0))
        assert fast_reads(kept) == slow_reads(slow.ring.get(max(seq, 0)))
    assert fast.ledger.published == slow.ledger.published
    assert fast.ledger.at_risk(2) == slow.ledger.at_risk(2)
    assert fast.ledger.acked(2) == slow.ledger.acked(2)
    assert fast.tally() == slow.tally()


def native_sender(aims):
    sender = _codec.Sender(RING)
    sender.begin(_codec.Sealer(MASTER, key_id=0, cluster_id=7, sender_id=1, session=11), 0)
    sender.aim(aims)
    return sender


def test_a_link_that_fails_is_counted_and_the_others_go_on():
    with links(3) as (theirs, aims):
        # Sending fails with EACCES, because these sockets may not broadcast.
        aims[1] = (aims[1][0], b"\x7f\xff\xff\xff", aims[1][2])
        sender = native_sender(aims)
        for size in (600, 600, 600):
            sender.put(EPOCH, bytes(size), 1)
            sender.put(EPOCH + 1, bytes(size), 1)
        assert not sender.failed
        sender.flush()
        assert [len(arrived(sock)) for sock in theirs] == [6, 0, 6]
        assert sender.failed
        assert sender.take_failures() == [(1, errno.EACCES, 6)]
        assert not sender.failed
        sender.aim(aims[2:])
        sender.put(EPOCH, bytes(9), 1)
        sender.flush()
        assert [len(arrived(sock)) for sock in theirs] == [0, 0, 1]


def test_what_fits_no_datagram_is_ours_to_blame():
    sender = native_sender([])
    with pytest.raises(AssertionError):
        sender.put(EPOCH, bytes(DELTAS_BYTES_MAX + 1), 1)


class Turning:
    """A native event pump that sends its own datagrams, fed with events by the test."""

    def __init__(self, aims):
        self.registry = NativeRegistry(FlowHash(bytes(range(1, 33))))
        self.pump = _codec.EventPump(
            self.registry.table, _codec.Incarnations(7), room=DELTAS_BYTES_MAX,
            slow_flags=Flag.ADOPTED | Flag.LIBERAL, passed_by=Flag.PASSED_BY,
            unpassed=Flag.UNPASSED, own_port=77,
        )  # fmt: skip
        self.sender = native_sender(aims)
        self.pump.connect(self.sender)
        self.pump.hold({1: EPOCH}, ())
        self.ours, self.theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.ours.setblocking(False)
        self.other, self.waker = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)

    def say(self, port, *, helper=None):
        entry = replace(tcp(port), mark=1 << 28, helper=helper)
        self.theirs.send(Event(EventKind.NEW, entry).message())

    def close_flow(self, port, kind):
        entry = replace(tcp(port), mark=1 << 28)
        assert entry.tcp is not None
        closed = replace(entry, tcp=replace(entry.tcp, state=TCP_STATES.index("TIME_WAIT")))
        self.theirs.send(Event(kind, closed).message())

    def turns(self, seconds, linger_s=0.0):
        """Run the pump, and return why it stopped and the numbers of events and new flows."""
        done = self.pump.turns(
            self.ours.fileno(),
            [self.other.fileno()],
            time.monotonic() + seconds,
            1e-4,
            64,
            linger_s,
        )
        assert (done.runs, done.deaths) == ([], [])
        return done.why, done.events, done.counts[0]

    def close(self):
        for sock in (self.ours, self.theirs, self.other, self.waker):
            sock.close()


@pytest.fixture
def turning():
    with links(1) as (theirs, aims):
        turning = Turning(aims)
        yield turning, theirs
        turning.close()


def test_events_are_sent_as_they_come_until_the_time_is_up(turning):
    one, (heard,) = turning
    one.sender.published = 100
    one.say(1)
    assert one.turns(0.0) == (one.pump.TIME, 1, 1)
    assert len(arrived(heard)) == 1
    for port in range(2, 12):
        one.say(port)

    def go_on():
        came.append(received(heard))
        one.say(99)
        came.append(received(heard))
        one.waker.send(b"enough")

    came: list[bytes] = []
    with beside(go_on):
        assert one.turns(60.0) == (one.pump.OTHER, 11, 11)
    assert [len(came), arrived(heard)] == [2, []], "ten at once, and then the last"
    assert [times[0] for seq in (1, 2, 3) if (times := one.sender.sent(seq))] == [101, 111, 112]
    assert one.sender.deltas == 12


@pytest.mark.parametrize("kind", [EventKind.UPDATE, EventKind.DESTROY])
def test_a_closing_flow_shares_the_datagram_of_the_next_new_flow(turning, kind):
    one, (heard,) = turning
    one.say(1)
    one.turns(0.0, linger_s=60.0)
    assert len(arrived(heard)) == 1
    one.close_flow(1, kind)
    one.turns(0.0, linger_s=60.0)
    assert arrived(heard) == []
    one.say(2)
    one.turns(0.0, linger_s=60.0)
    assert (len(arrived(heard)), one.sender.deltas) == (1, 3)


def test_a_change_of_an_open_flow_does_not_wait(turning):
    one, (heard,) = turning
    one.say(1)
    one.turns(0.0, linger_s=60.0)
    one.theirs.send(Event(EventKind.UPDATE, replace(tcp(1), mark=1 << 28 | 5)).message())
    one.turns(0.0, linger_s=60.0)
    assert len(arrived(heard)) == 2


def test_a_closing_flow_is_sent_alone_if_nothing_follows(turning):
    one, (heard,) = turning
    one.say(1)
    one.turns(0.0)
    one.close_flow(1, EventKind.DESTROY)
    assert one.turns(0.5, linger_s=0.05) == (one.pump.TIME, 1, 0)
    assert len(arrived(heard)) == 2


@pytest.fixture
def gathering(turning):
    """Return a pump that has sent its first event at once, and gathers for ten minutes."""
    holder, (peer,) = turning
    holder.pump.gather_s = 600.0
    holder.say(1)
    holder.turns(0.0)
    assert len(arrived(peer)) == 1
    return holder, peer


def test_gathered_events_share_a_datagram_and_can_be_drained_early(gathering):
    holder, peer = gathering
    for port in range(2, 7):
        holder.say(port)
        assert holder.turns(0.001) == (holder.pump.TIME, 0, 0)
    holder.waker.send(b"a move")
    assert holder.turns(60.0) == (holder.pump.OTHER, 0, 0)
    assert holder.pump.drain(holder.ours.fileno(), 64).events == 5
    holder.sender.flush()
    assert len(arrived(peer)) == 1


def test_turning_gathering_off_sends_what_was_gathered(gathering):
    holder, peer = gathering
    holder.say(2)
    assert holder.turns(0.0) == (holder.pump.TIME, 0, 0)
    holder.pump.gather_s = 0.0
    assert holder.turns(0.0) == (holder.pump.TIME, 1, 1)
    assert len(arrived(peer)) == 1


def test_a_backlog_is_not_gathered(gathering):
    holder, _ = gathering
    for port in range(2, 7):
        holder.say(port)
    holder.turns(0.0)
    assert holder.pump.drain(holder.ours.fileno(), 2).why == holder.pump.LIMIT
    assert holder.turns(0.0) == (holder.pump.TIME, 3, 3)


def test_gathered_events_are_sent_when_the_interval_ends(turning):
    holder, (peer,) = turning
    holder.pump.gather_s = 0.02

    def open_flows():
        for port in range(1, 5):
            holder.say(port)
            received(peer)
        holder.waker.send(b"enough")

    began = time.monotonic()
    with beside(open_flows):
        assert holder.turns(60.0) == (holder.pump.OTHER, 4, 4)
    assert time.monotonic() - began >= 3 * holder.pump.gather_s


def test_another_socket_ends_it_and_what_was_said_is_out(turning):
    one, (heard,) = turning
    one.waker.send(b"now")
    assert one.turns(60.0) == (one.pump.OTHER, 0, 0)
    one.other.recv(9)
    for port in (1, 2):
        one.say(port)

    def go_on():
        received(heard)
        one.waker.send(b"now")

    with beside(go_on):
        assert one.turns(60.0) == (one.pump.OTHER, 2, 2)


def test_what_is_not_plain_comes_out_and_the_rest_waits(turning):
    one, (heard,) = turning
    one.say(1)
    one.say(2, helper="ftp")
    one.say(3)
    assert one.turns(60.0) == (one.pump.RAW, 2, 1)
    assert (one.pump.pending, arrived(heard)) == (1, []), "in the order of the events"
    assert one.turns(0.0) == (one.pump.TIME, 1, 1), "what was received is not polled for"
    assert len(arrived(heard)) == 1
    assert one.sender.deltas == 2


def test_a_pass_must_not_be_turned_over(turning):
    one, _ = turning
    one.pump.hold({1: EPOCH}, (1,))
    with pytest.raises(AssertionError):
        one.turns(0.0)
