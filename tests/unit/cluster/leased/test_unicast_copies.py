"""Test to which peers on segments the lease loop sends unicast, with a model of the kernel."""

import socket

import pytest

from cluster.blocking_calls import BlockingCallExecutor
from cluster.leased import unicast_copies
from cluster.leased.heartbeat_paths import PathPlan, plan_paths
from cluster.leased.unicast_copies import FEW, RESOLVING_MAX, UnicastCopies
from tests.support.arp_budgets import simulated_budget
from tests.support.config_edits import edited


class Gateway:
    def __init__(self, monkeypatch, segments, *, is_vital=False):
        self.now = 100.0
        self.resolved = set()
        monkeypatch.setattr(unicast_copies, "confirm_resolved", lambda _: frozenset(self.resolved))
        self.entries = [(f"v{number}", f"10.0.{number}.2") for number in range(segments)]
        self.copies = UnicastCopies(simulated_budget(lambda: self.now), BlockingCallExecutor())
        self.copies.use(
            PathPlan(device, device, {2: peer}, turns=20, prevents_split_brain=is_vital)
            for device, peer in self.entries
        )

    def beat(self):
        """Return the flags of each entry to which a heartbeat is sent."""
        self.now += 0.1
        flags = {entry: self.copies.flags(entry, int(self.now * 1e9)) for entry in self.entries}
        return {entry: value for entry, value in flags.items() if value is not None}


def test_a_few_segments_are_left_to_the_kernel(monkeypatch):
    gateway = Gateway(monkeypatch, FEW)
    assert gateway.beat() == dict.fromkeys(gateway.entries, 0)


@pytest.mark.parametrize(("is_vital", "copies"), [(False, FEW), (True, 40)])
def test_multicast_replaces_most_unicast_until_it_stops(monkeypatch, is_vital, copies):
    gateway = Gateway(monkeypatch, 40, is_vital=is_vital)
    gateway.resolved.update(gateway.entries)
    for device, _ in gateway.entries:
        gateway.copies.on_received(device, int(gateway.now * 1e9), by_multicast=True)
    gateway.now += 60
    assert len(gateway.beat()) == copies
    gateway.copies.on_received("v0", int(gateway.now * 1e9), by_multicast=False)
    assert len(gateway.beat()) == 40


@pytest.mark.parametrize("quorum", ["strict", "majority", "fallback", "take-over"])
def test_a_quorum_that_acts_on_silence_keeps_unicast_on_all_segments(quorum):
    plans = plan_paths(edited({"quorum": quorum}), "gw1")
    vital = {plan.prevents_split_brain for plan in plans if not plan.link}
    assert vital == {quorum in ("fallback", "take-over")}


@pytest.mark.parametrize("answers", [False, True])
def test_missing_entries_take_turns_and_known_ones_are_always_used(monkeypatch, answers):
    gateway = Gateway(monkeypatch, 40)
    gateway.resolved.update(gateway.entries[:10])
    asked = set()
    for _ in range(600):
        sent = gateway.beat()
        assert all(sent[entry] == socket.MSG_CONFIRM for entry in gateway.entries[:10])
        missing = sent.keys() - gateway.resolved
        assert len(missing) <= RESOLVING_MAX
        asked |= missing
        if answers:
            gateway.resolved |= missing
    assert asked == set(gateway.entries[10:])
