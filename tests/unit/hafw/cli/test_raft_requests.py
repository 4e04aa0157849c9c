"""Test how commands retry a Raft proposal when the leader changes, and what they report."""

from pathlib import Path

import pytest
from msgspec import structs

from cluster.raft.state import ClusterMember, Command, Join, SetMemberState, State, encode
from cluster.raft.state_machine import apply
from hafw.base.errors import RefusedError, StateError
from hafw.base.ipc.messages import ProposeReply, RaftStatus
from hafw.cli import raft as module
from hafw.cli.scope import Scope
from hafw.runtime.clients import raft as raft_client
from hafw.runtime.clients.client import Unavailable
from tests.support.node_facts import raft

DONE = ProposeReply(True)
CHANGED = ProposeReply(False, "the Raft leader changed meanwhile", again=True)
DOUBT = ProposeReply(False, "the Raft leader changed meanwhile", known=False, again=True)
NO = ProposeReply(False, "gw1 has left")
ONLINE = SetMemberState("gw1", "online")
GW2 = ClusterMember("gw2", 2, "gateway", {})
JOIN = Join("gw1", "0" * 64, 1)


class Raftd:
    """A fake hafw-raftd that answers from a list and repeats the last answer.

    Its clock advances only when the client sleeps.
    """

    def __init__(self, monkeypatch):
        self.replies: list[ProposeReply | Unavailable] = []
        self.statuses: list[RaftStatus | Unavailable] = []
        self.asked = 0
        self.now = 100.0
        self.carries_out: list[Command] = []
        self.state = State(members=(ClusterMember("gw1", 1, "gateway", {}, state="draining"),))
        monkeypatch.setattr(raft_client.RaftClient, "propose", lambda _, said: self.propose(said))
        monkeypatch.setattr(raft_client.RaftClient, "status", lambda _: self.status())
        monkeypatch.setattr("time.monotonic", lambda: self.now)
        monkeypatch.setattr("time.sleep", self._sleep)

    def _sleep(self, seconds):
        self.now += seconds

    def propose(self, _command):
        self.asked += 1
        for said in self.carries_out:
            self.state, refusal = apply(self.state, said)
            assert not refusal
        return self.replies.pop(0) if len(self.replies) > 1 else self.replies[0]

    def status(self):
        if not self.statuses:
            return structs.replace(raft("gw1"), state=encode(self.state))
        self.asked += 1
        return self.statuses.pop(0) if len(self.statuses) > 1 else self.statuses[0]


@pytest.fixture
def raftd(monkeypatch):
    return Raftd(monkeypatch)


@pytest.mark.parametrize("command", [ONLINE, JOIN])
def test_what_changed_nothing_is_proposed_again(raftd, command):
    raftd.replies = [CHANGED, CHANGED, DONE]
    module.propose("gw1", command)
    assert raftd.asked == 3


def test_in_doubt_only_what_may_be_said_twice_is_proposed_again(raftd):
    raftd.replies = [DOUBT, DONE]
    module.propose("gw1", ONLINE)
    raftd.replies, raftd.asked = [DOUBT, DONE], 0
    with pytest.raises(RefusedError, match=r"meanwhile; the outcome is unknown$"):
        module.propose("gw1", JOIN)
    assert raftd.asked == 1


def test_in_doubt_what_was_carried_out_is_done(raftd):
    raftd.replies = [DOUBT]
    raftd.carries_out = [ONLINE]
    module.propose("gw1", ONLINE)
    assert raftd.asked == 1


def test_in_doubt_it_does_not_undo_what_somebody_said_since(raftd):
    raftd.replies = [DOUBT, DONE]
    raftd.state = structs.replace(raftd.state, members=(*raftd.state.members, GW2))
    raftd.carries_out = [ONLINE, SetMemberState("gw1", "draining", "new disk", 7)]
    with pytest.raises(RefusedError, match="the outcome is unknown"):
        module.propose("gw1", ONLINE)
    assert raftd.asked == 1


def test_a_doubt_outlives_a_raftd_that_ends(raftd):
    raftd.replies = [DOUBT, Unavailable("down", "hafw-raftd is not running")]
    with pytest.raises(StateError, match="not running; the outcome is unknown"):
        module.propose("gw1", ONLINE)


def test_a_refusal_is_the_answer_at_once(raftd):
    raftd.replies = [NO]
    with pytest.raises(RefusedError, match=r"^gw1 has left; nothing was changed$"):
        module.propose("gw1", ONLINE)
    assert raftd.asked == 1


def test_it_ends_after_a_bound_and_says_nothing_was_changed_once(raftd):
    raftd.replies = [CHANGED]
    with pytest.raises(RefusedError, match=r"^the Raft leader changed meanwhile; nothing was c"):
        module.propose("gw1", ONLINE)
    waited = raftd.now - 100.0
    assert raft_client.LEADER_S <= waited < raft_client.LEADER_S + 2 * raft_client.POLL_S


def test_a_doubt_stays_one_whatever_comes_after_it(raftd):
    raftd.replies = [DOUBT, CHANGED]
    with pytest.raises(RefusedError, match=r"the outcome is unknown"):
        module.propose("gw1", ONLINE)


def test_a_raftd_that_is_silent_is_not_asked_twice(raftd):
    raftd.replies = [Unavailable("silent", "hafw-raftd did not answer in 3 s")]
    with pytest.raises(StateError, match=r"in 3 s; the outcome is unknown"):
        module.propose("gw1", ONLINE)
    assert raftd.asked == 1


def test_a_leader_is_waited_for_as_long_as_asked(raftd):
    good = raft("gw1")
    lost = structs.replace(good, read_only=True)
    scope = Scope(["gw1"], Path("cluster.yaml"))
    raftd.statuses = [lost, lost, good]
    assert module.ask_raft(scope, within_s=3.0) == ("gw1", good)
    raftd.statuses, raftd.asked = [lost], 0
    assert module.ask_raft(scope) == ("gw1", lost)
    assert raftd.asked == 1
    assert module.ask_raft(scope, within_s=3.0) == ("gw1", lost)
    assert 3.0 <= raftd.now - 100.2 < 3.5


def test_a_raftd_that_only_just_starts_is_waited_for_and_said_once(raftd, capsys):
    down = Unavailable("down", "hafw-raftd is not running: nothing listens on raftd.sock")
    raftd.statuses = [down, down, raft("gw1")]
    scope = Scope(["gw1"], Path("cluster.yaml"))
    assert module.ask_raft(scope, within_s=1.0)[0] == "gw1"
    assert capsys.readouterr().err.count("nothing listens on raftd.sock; waiting for it") == 1
    raftd.statuses = [down]
    with pytest.raises(StateError, match="nothing listens on"):
        module.ask_raft(scope)
    with pytest.raises(StateError, match="nothing listens on"):
        module.ask_raft(scope, within_s=1.0)
