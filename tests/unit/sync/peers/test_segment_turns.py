"""Test on which of many segments hafw-syncd probes a peer."""

from hafw.kernel.neighbours.budget import unlimited
from sync.peers.link_state import BRIEF, FORGET_S, OBSERVE_S, SIZES, PeerPaths
from sync.peers.segment_turns import FEW, SegmentTurns

PEER = 2


class Gateway:
    def __init__(self, count, take=unlimited):
        self.names = [f"segment v{number}" for number in range(count)]
        self.paths = PeerPaths({}, unicast=False, segments={PEER: self.names})
        self.turns = SegmentTurns(self.paths, take)

    def probed(self, now):
        idle, _ = self.turns.choose({PEER: self.names}, now=now)
        return {name for name in self.names if (PEER, name) not in idle}

    def confirmed(self, now):
        return {name for _, name in self.turns.choose({PEER: self.names}, now=now)[1]}


def test_a_few_segments_are_left_to_the_kernel():
    gateway = Gateway(FEW, lambda *_: False)
    assert gateway.probed(100) == set(gateway.names)
    assert not gateway.confirmed(100)


def test_silent_segments_take_turns_beside_the_first():
    gateway = Gateway(8)
    first, *others = gateway.names
    for second, name in enumerate(others * 2, 100):
        assert gateway.probed(second) == gateway.probed(second + 0.5) == {first, name}


def test_the_first_segment_and_the_heard_ones_need_no_budget():
    gateway = Gateway(8, lambda *_: False)
    first, *_, last = gateway.names
    gateway.paths.on_probe(PEER, last, BRIEF, {}, now=100)
    assert gateway.probed(100 + OBSERVE_S) == {first, last}
    assert gateway.probed(101 + OBSERVE_S) == {first}


def test_a_segment_that_the_peer_does_not_report_is_not_confirmed_forever():
    gateway = Gateway(8)
    assert gateway.confirmed(100) == set(gateway.names)
    heard = dict.fromkeys(gateway.names[1:], (SIZES[0], False))
    for now in range(100, 102 + int(FORGET_S)):
        gateway.paths.on_probe(PEER, gateway.names[1], BRIEF, heard, now=now)
    assert gateway.confirmed(now) == set(heard)
