"""The stream core under all faults at once, and a planted mistake for each checker."""

from dataclasses import replace

import pytest

from sync.peers.incoming_stream import StreamBroken, StreamReceiver
from sync.peers.ring import Retransmitter
from tests.simulation.stream_mistakes import NoDedupe, caught
from tests.simulation.stream_world import Cores, Faults, StreamWorld
from tests.support.reference_sender import SendRing

SEEDS = 100
SEEDS_LONG = 10_000
SEEDS_TO_CATCH = 40


@pytest.mark.system
@pytest.mark.parametrize("seed", range(SEEDS))
def test_every_receiver_gets_all_or_knows_what_it_lacks(seed):
    StreamWorld(seed).run()


@pytest.mark.long
@pytest.mark.timeout(7200)
def test_every_receiver_gets_all_for_many_seeds():
    for seed in range(SEEDS, SEEDS_LONG):
        StreamWorld(seed).run()


# -- the cost of a loss that all share


QUIET = Faults(0.0, 0.0, 0.0, 0.0003, 1024, 0.0, 0.0, 0.0, 0.0)


def test_nobody_asks_where_nothing_is_lost():
    counts = StreamWorld(1, nodes=8, faults=QUIET).run()
    assert counts["nack"] == counts["repair"] == 0
    assert counts["challenge"] == 8 * 7, "one for each pair"


@pytest.mark.parametrize("nodes", [3, 5, 8])
def test_a_loss_that_all_share_costs_one_repair_and_few_questions(nodes):
    """Lost before the switch, on the only link: every receiver misses the same datagram."""
    world = StreamWorld(2, nodes=nodes, faults=replace(QUIET, common_loss=0.05))
    world.links, world.rate = 1, 60.0
    lost = 0
    carry = world.multicast

    def multicast(datagram):
        nonlocal lost
        before = len(world._queue)
        carry(datagram)
        lost += datagram.kind == "deltas" and len(world._queue) == before

    world.multicast = multicast  # type: ignore[method-assign]
    counts = world.run()
    assert lost > 10
    # Some are lost before any receiver listens, and a repair can be lost too.
    assert 0.8 * lost <= counts["repair"] <= 1.3 * lost
    # Without NACK jitter and multicast repair, every receiver would ask every time.
    assert counts["nack"] <= lost * (1 + 0.6 * (nodes - 1))


# -- planted mistakes: every checker must catch one


class GapsForgiven(StreamReceiver):
    """A faulty receiver that gives up on a gap without reporting it."""

    def tick(self, *, now):
        return [e for e in super().tick(now=now) if not isinstance(e, StreamBroken)]

    def on_beacon(self, sender_id, session, high_water, low_water, *, now):
        effects = super().on_beacon(sender_id, session, high_water, low_water, now=now)
        return [effect for effect in effects if not isinstance(effect, StreamBroken)]


class TailIgnored(StreamReceiver):
    """A faulty receiver that ignores the newest seq in a beacon."""

    def on_beacon(self, sender_id, session, high_water, low_water, *, now):
        view = self.view(sender_id)
        known = 0 if view is None else view.high_water
        low_water = min(low_water, known + 1)
        return super().on_beacon(sender_id, session, known, low_water, now=now)


class RingMarkIgnored(StreamReceiver):
    """A faulty receiver that requests unrepairable datagrams, then drops them silently."""

    def on_beacon(self, sender_id, session, high_water, low_water, *, now):
        return super().on_beacon(sender_id, session, high_water, 1, now=now)

    def _give_up(self, *_):
        return []


class AskedOnce(StreamReceiver):
    """A faulty receiver that never repeats a NACK."""

    def tick(self, *, now):
        effects = super().tick(now=now)
        for session in self._accepted.values():
            if session.attempt:
                session.nack_at = None
        return effects


class Impatient(StreamReceiver):
    """A faulty receiver that repeats NACKs without backing off."""

    def tick(self, *, now):
        effects = super().tick(now=now)
        for session in self._accepted.values():
            if session.nack_at is not None:
                session.nack_at = min(session.nack_at, now + 0.001)
                session.attempt = min(session.attempt, 3)
        return effects


class Credulous(StreamReceiver):
    """A faulty receiver that accepts a session without a challenge."""

    def _challenge(self, sender_id, session, now):
        super()._challenge(sender_id, session, now)
        proof = self._proofs.get(sender_id)
        if proof is None:
            return []
        nonce = next(reversed(proof.nonces))
        return self.on_challenge_reply(sender_id, session, nonce, 0, now=now)


class AnyAnswer(StreamReceiver):
    """A faulty receiver that accepts a challenge reply with any nonce."""

    def on_challenge_reply(self, sender_id, session, nonce, position, *, now):
        proof = self._proofs.get(sender_id)
        if proof is not None:
            proof.nonces[nonce] = now
        return super().on_challenge_reply(sender_id, session, nonce, position, now=now)


class Curious(StreamReceiver):
    """A faulty receiver that sends a challenge for every datagram of an unknown session."""

    def _challenge(self, sender_id, session, now):
        self._asked_at.pop(sender_id, None)
        proof = self._proofs.get(sender_id)
        if proof is not None:
            proof.next_at = now
        return super()._challenge(sender_id, session, now)


class SlotOff(SendRing):
    """A faulty ring that returns the wrong datagram after it has wrapped around."""

    def get(self, seq):
        if super().get(seq) is None:
            return None
        return self._slots[(seq - (self.high_water <= self._size)) % len(self._slots)]


class NeverHeld(Retransmitter):
    """A faulty retransmitter that answers every NACK, without suppressing duplicates."""

    def answer(self, peer_id, ranges, *, now):
        self._sent.clear()
        return super().answer(peer_id, ranges, now=now)


class OthersForgotten(Retransmitter):
    """A faulty retransmitter that never resends a datagram that it has resent to any node."""

    def _is_suppressed(self, seq, peer_id, now):
        return seq in self._sent

    def _refill(self, now):
        self._tokens = 1e9


@pytest.mark.system
@pytest.mark.parametrize(
    ("cores", "checker"),
    [
        (Cores(stream=NoDedupe), ": seq "),
        (Cores(stream=GapsForgiven), ": seq "),
        (Cores(stream=TailIgnored), " is at "),
        (Cores(stream=RingMarkIgnored), " is at "),
        (Cores(stream=AskedOnce), " is at "),
        (Cores(stream=Impatient), " times nack "),
        (Cores(stream=Credulous), " accepted a dead session "),
        (Cores(stream=AnyAnswer), " accepted a dead session "),
        (Cores(stream=Curious), " times challenge "),
        (Cores(ring=SlotOff), " is not what was said"),
        (Cores(repairer=NeverHeld), " twice in "),
        (Cores(repairer=OthersForgotten), " is at "),
        (Cores(acknowledges_holes=True), " and has a hole before it"),
    ],
    ids=lambda value: "" if isinstance(value, str) else planted(value),
)
def test_a_planted_mistake_is_caught(cores, checker):
    how = caught(StreamWorld, cores, SEEDS_TO_CATCH)
    assert checker in how, how


def planted(cores):
    if cores.acknowledges_holes:
        return "acknowledges_holes"
    for core, right in ((cores.stream, StreamReceiver), (cores.ring, SendRing)):
        if core is not right:
            return core.__name__
    return cores.repairer.__name__
