"""Test that the gate watch finds faults, and wakes few threads while there are none."""

from functools import partial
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


def test_a_check_calls_the_root_helper_once(monkeypatch):
    helper = Mock(side_effect=lambda function, *arguments: function(*arguments))
    monkeypatch.setattr(watch, "AsRoot", lambda function: partial(helper, function))
    monkeypatch.setattr(watch, "pinned_map_id", lambda _: 7)
    monkeypatch.setattr(watch.gate, "hook_state", lambda *_: HookState.GATE)
    watch.GateWatch(Mock(), Mock(map_id=7), [(1, "lo")], BlockingCallExecutor()).poll(0)
    assert helper.call_count == 1


@pytest.mark.parametrize("devices", [[], [(1, "lo")], [(1, "absent0")]])
def test_a_replaced_map_is_found_whatever_happens_to_the_devices(monkeypatch, devices):
    monkeypatch.setattr(watch, "pinned_map_id", lambda _: 8)
    monkeypatch.setattr(watch.gate, "hook_state", Mock(side_effect=OSError))
    watcher = watch.GateWatch(Mock(), Mock(map_id=7), devices, BlockingCallExecutor())
    watcher.poll(0)
    watcher.watch([])
    assert watcher.poll(1)


def test_an_unreadable_map_does_not_hide_an_ungated_device(monkeypatch):
    monkeypatch.setattr(watch, "pinned_map_id", Mock(side_effect=OSError))
    monkeypatch.setattr(watch.gate, "hook_state", lambda *_: HookState.MISSING)
    watcher = watch.GateWatch(Mock(), Mock(map_id=7), [(1, "lo")], BlockingCallExecutor())
    for turn in range(4):
        assert not watcher.poll(turn * watch.RECHECK_NS)
    assert [index for index, _ in watcher.unfit] == [1]
