"""Run three Raft members on a fake clock, and test the pauses of an idle leader."""

from collections import Counter, deque
from functools import partial
from random import Random
from types import SimpleNamespace

import pytest

from cluster.raft.log import APPEND_S, ELECTION_S, FALLBACK_S, RaftLog
from cluster.raft.pace import IDLE_S, PAUSE_S
from cluster.raft.state import SetMemberState
from cluster.raft.wire import decode_message, encode_message

STEP_S = 0.005
MEMBERS = [1, 2, 3]
COMMAND = SetMemberState("gw1", "online", "")


class Cluster:
    def __init__(self, directory, monkeypatch):
        self.now, self.cut = 1000.0, set()
        self.sent, self.queue, self.members = [], deque(), {}
        clock = SimpleNamespace(monotonic=lambda: self.now)
        monkeypatch.setattr("cluster.raft.log.time", clock)
        monkeypatch.setattr("cluster.raft.log.pysyncobj_now", clock.monotonic)
        monkeypatch.setattr("pysyncobj.syncobj.monotonicTime", clock.monotonic)
        monkeypatch.setattr("pysyncobj.syncobj.random", Random(1))
        for number in MEMBERS:
            (own := directory / str(number)).mkdir()
            self.members[number] = member = RaftLog(
                number, MEMBERS, own, own, send=partial(self._send, number),
                tell=lambda *_, **__: None, counters=Counter(),
            )  # fmt: skip
            for peer in set(MEMBERS) - {number}:
                member.connected(peer, True)

    def _send(self, sender, to, message):
        self.sent.append(message)
        if self.cut.isdisjoint((sender, to)):
            self.queue.append((sender, to, decode_message(encode_message(message))))
        return True

    def run(self, seconds):
        """Advance the clock, and return the heartbeats and appends that were sent meanwhile."""
        self.sent = []
        for _ in range(round(seconds / STEP_S)):
            self.now += STEP_S
            for member in self.members.values():
                member.tick()
            while self.queue:
                sender, to, message = self.queue.popleft()
                self.members[to].on_message(sender, message)
        return [message for message in self.sent if message["type"] == "append_entries"]

    def run_to_a_heartbeat(self):
        assert any(self.run(STEP_S) for _ in range(1000))

    @property
    def leaders(self):
        facts = {number: member.facts() for number, member in self.members.items()}
        return {number: at.term for number, at in facts.items() if at.role == "leader"}


@pytest.fixture
def idle(tmp_path, monkeypatch):
    """Yield a cluster in which member 1 leads and has just begun a pause."""
    cluster = Cluster(tmp_path, monkeypatch)
    cluster.run(IDLE_S + 1)
    cluster.run_to_a_heartbeat()
    assert cluster.leaders == {1: 1}
    yield cluster
    for member in cluster.members.values():
        member.close()


def test_an_idle_leader_sends_two_heartbeats_a_second_and_stays(idle):
    assert len(idle.run(10)) == 2 * 20
    assert idle.leaders == {1: 1}


@pytest.mark.parametrize("proposer", [1, 2])
def test_a_proposal_does_not_wait_for_the_end_of_the_pause(idle, proposer):
    outcomes = []
    idle.members[proposer].propose(COMMAND, outcomes.append)
    idle.run(3 * APPEND_S)
    assert [(each.known, each.again) for each in outcomes] == [(True, False)]
    assert idle.leaders == {1: 1}


def test_a_lost_heartbeat_causes_no_election(idle):
    for cut in ({2}, {3}, {2, 3}):
        idle.cut = cut
        idle.run_to_a_heartbeat()
        idle.cut = set()
        idle.run(1)
    assert idle.leaders == {1: 1}


def test_a_member_that_returns_gets_a_heartbeat_at_once(idle):
    idle.members[1].connected(2, False)
    idle.members[1].connected(2, True)
    assert idle.run(STEP_S)


def test_a_leader_that_is_cut_off_steps_down_before_the_election(idle):
    idle.cut = {1}
    idle.run(PAUSE_S + FALLBACK_S + STEP_S)
    assert not idle.leaders
    idle.run(ELECTION_S[1] - FALLBACK_S)
    assert idle.leaders == {2: 2}


def test_a_proposal_replaces_a_dead_leader_in_the_usual_time(idle):
    idle.cut, outcomes = {1}, []
    idle.members[3].propose(COMMAND, outcomes.append)
    idle.run(ELECTION_S[1])
    assert idle.leaders[3] == 2
    assert [each.again for each in outcomes] == [True]


def test_an_isolated_member_sleeps_and_stands_for_election_when_a_peer_returns(idle):
    member = idle.members[2]
    idle.cut = {2}
    for peer in (1, 3):
        member.connected(peer, False)
    idle.run(2)
    assert member.wait_s() > 0.1
    member.connected(3, True)
    member.tick()
    assert member.facts().role == "candidate"
