"""Test which links carry the status reports."""

from collections import Counter
from unittest.mock import Mock

from cluster.raft import network


def test_a_report_does_not_depend_on_a_link_that_may_work_in_one_direction_only(monkeypatch):
    monkeypatch.setattr(network, "_open", lambda _link, _port: Mock())
    links = [network.LinkPlan(name, name, "192.0.2.1", {2: "192.0.2.2"}) for name in ("a", "b")]
    callbacks = ("on_message", "on_report", "on_restarted", "on_connected", "before_send")
    transport = network.RaftTransport(
        Mock(), links, node_id=1, port=7413, counters=Counter(), **dict.fromkeys(callbacks, Mock())
    )
    transport._peers[2].heard_on.update(a=0.0, b=0.0)
    transport.send_report(2, b"report", 0.0)
    assert [opened.sendto.call_count for opened in transport.sockets()] == [1, 1]
