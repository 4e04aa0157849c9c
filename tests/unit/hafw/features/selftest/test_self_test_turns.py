"""Test when hafw-probed wakes itself and its root helper. Its sockets and clock are fakes."""

from unittest.mock import MagicMock, Mock

import pytest

from hafw.config.load import load_cluster
from hafw.config.self_test import SelfTestConfig
from hafw.features.selftest import daemon
from hafw.features.selftest.contract import ReachReport
from hafw.features.selftest.core import INTERVAL_S, TRANSIT_S
from hafw.features.selftest.wire import Invite, MessageCodec, Outcome, Sent
from tests.support.own_lab import FOLDER

KEY = b"k" * 32


class Gateway:
    """The daemon of gw1 after its first turn, in which it has invited gw2."""

    def __init__(self, monkeypatch):
        cluster = load_cluster(FOLDER / "cluster.yaml")
        cluster = cluster.model_copy(update={"self_test": SelfTestConfig(enabled=True)})
        self.now = 100.0
        self.gate = Mock()
        self.gate.term.return_value = 1
        self.sockets = MagicMock(receive_on=set, tap_has_overflowed=lambda: False)
        fakes = {
            "time": Mock(monotonic=self.read_clock),
            "GateReader": Mock(open=lambda _: self.gate),
            "ProbeSockets": lambda *_: self.sockets,
            "FrameSockets": lambda _: MagicMock(has_missed_frames=lambda: False),
            "SegmentHosts": MagicMock(),
            "configure_logs": Mock(),
            "write_reach": Mock(),
            "read_key": lambda _: KEY,
            "read_reach": lambda _: ReachReport(),
            "conntrack_size": lambda _: 0,
            "has_carrier": lambda _: True,
            "mac_of": lambda _: "02:00:00:00:00:01",
            "mtu_of": lambda _: 1500,
        }
        monkeypatch.setattr(daemon.ProbedReport, "write", Mock())
        for name, fake in fakes.items():
            monkeypatch.setattr(daemon, name, fake)
        self.peer = MessageCodec(KEY, cluster_id=cluster.cluster_id, node="gw2")
        self.probed = daemon.Probed(cluster, MagicMock(node="gw1"))
        self.turn()
        _, self.invite = self.peer.decode(self.sockets.send_message.call_args_list[0].args[1])
        assert isinstance(self.invite, Invite)

    def read_clock(self):
        self.now += 0.0001
        return self.now

    def turn(self, *messages):
        """Run one turn with these messages from gw2, and return True if it read the gate."""
        self.gate.term.reset_mock()
        datagrams = [self.peer.encode("gw1", message) for message in messages]
        self.sockets.read_messages.return_value = datagrams
        self.probed._turn(Mock())
        return self.gate.term.called


@pytest.fixture
def gateway(monkeypatch):
    return Gateway(monkeypatch)


@pytest.mark.parametrize(("term", "lost"), [(1, 1), (2, 0), (0, 0)])
def test_the_gate_is_read_for_an_outcome_but_not_for_a_confirmation_or_copy(gateway, term, lost):
    ticket = gateway.invite.ticket
    assert not gateway.turn(Sent(ticket, 1500))
    gateway.now += TRANSIT_S
    assert gateway.turn()
    gateway.gate.term.return_value = term
    outcome = Outcome(ticket, frozenset(), True, False)
    assert gateway.turn(outcome)
    assert not gateway.turn(outcome)
    assert gateway.probed._core.counters["lost"] == lost


def test_the_tick_and_the_next_rounds_share_one_wake_up(gateway):
    assert gateway.probed._deadline() == gateway.probed._core.next_step_at()
    gateway.now = gateway.probed._deadline()
    gateway.turn()
    gateway.gate.close.assert_called_once()  # Each tick opens the gate again.
    assert gateway.probed._deadline() - gateway.now > INTERVAL_S / 2


def test_the_messages_of_a_turn_leave_together_after_its_tickets(gateway):
    calls = [name for name, *_ in gateway.sockets.method_calls]
    sends = [name for name in calls if name in ("admit", "send_message")]
    first = sends.index("send_message")
    assert len(sends[first:]) > 1
    assert "admit" not in sends[first:]
