"""Test that only a fault of the gate wakes a resting lease loop."""

from unittest.mock import Mock

import pytest

from cluster.blocking_calls import BlockingCallExecutor
from cluster.gate import watch
from cluster.gate.attachment import HookState


@pytest.mark.parametrize(
    ("map_id", "state", "wakes"),
    [(7, HookState.GATE, False), (8, HookState.GATE, True), (7, HookState.MISSING, True)],
)
def test_only_a_fault_wakes_the_loop(monkeypatch, map_id, state, wakes):
    monkeypatch.setattr(watch, "pinned_map_id", lambda _: map_id)
    monkeypatch.setattr(watch.gate, "hook_state", lambda *_: state)
    wake = Mock()
    watcher = watch.GateWatch(Mock(), Mock(map_id=7), [(1, "lo")], BlockingCallExecutor(), wake)
    watcher.poll(0)
    assert wake.called == wakes
    assert watcher.deadline() == watch.ROUND_NS
