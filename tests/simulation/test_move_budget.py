"""The moves that hafw chooses stay below five in a window, and a failover never waits for it.

The lease cores and each gateway's `MovePlanner` are real. The count is the simulation's own.
"""

from itertools import pairwise
from random import Random

import pytest
from msgspec.structs import replace

from cluster.lease import handover
from cluster.lease.move_budget import WINDOW_S, wait_for_moves_s
from cluster.leased.placement_file import placement_of
from cluster.raft.state import MoveRecord
from hafw.features.membership import mover
from hafw.features.membership.components import paused_moves
from tests.simulation.lease_node import LEASE_NS
from tests.simulation.lease_world import World
from tests.simulation.runs import patched
from tests.simulation.test_moves import status_of
from tests.simulation.test_partial_faults import (
    SPARE,
    SPARE_UNANSWERED,
    WAN,
    WAN_UNANSWERED,
    Faults,
    Site,
)
from tests.support.node_facts import CONFIG

WINDOW_NS = 100 * LEASE_NS
GUEST = Faults(dead=frozenset({"guest"}))


@pytest.fixture(autouse=True)
def _short_window(monkeypatch):
    monkeypatch.setattr(World, "move_window_ns", WINDOW_NS)


def move_times(site):
    changes = pairwise(site.world.takeovers)
    return [at for (_, before, _), (at, node, _) in changes if node != before]


def check_count(site):
    times = move_times(site)
    for first, fifth in zip(times, times[4:], strict=False):
        assert fifth - first > WINDOW_NS - LEASE_NS, "the MAC is frozen"


def command_moves(site, count):
    for _ in range(count):
        [holder] = site.holders()
        site.world.move(site.world.nodes[holder], 3 - holder, 0)
        site.wait(4 * LEASE_NS)
        assert site.holders() == [3 - holder]


def flap(site, faults, rounds):
    """Let the holder have some faults for a moment, again and again."""
    for _ in range(rounds):
        [holder] = site.holders()
        site.set(holder, faults)
        site.run(1)
        site.set(holder, Faults())
        site.run(1)


def check_flapping(seed):
    rng = Random(f"budget {seed}")
    site = Site(seed, rng.choice(((1, 2), (1, 2, 3))), preempt=rng.random() < 0.5)
    for _ in range(16):
        flap(site, rng.choice((SPARE_UNANSWERED, WAN_UNANSWERED)), 1)
        site.run(rng.choice((0, 0, 1)))
    check_count(site)
    assert len(move_times(site)) > 4, "the moves do not resume"


@pytest.mark.system
@pytest.mark.parametrize("seed", range(3))
def test_checks_that_flap_move_a_group_at_most_four_times(seed):
    check_flapping(seed)


@pytest.mark.system
def test_a_holder_that_does_not_ask_the_budget_is_caught():
    with (
        patched(handover, "wait_for_moves_s", lambda *_, **__: 0),
        pytest.raises(AssertionError, match="frozen"),
    ):
        check_flapping(0)


@pytest.mark.parametrize("fault", [WAN, SPARE, None], ids=["provider", "segment", "power"])
def test_a_failover_does_not_wait(fault):
    site = Site()
    flap(site, SPARE_UNANSWERED, 5)
    assert len(move_times(site)) == 4
    [holder] = site.holders()
    if fault:
        site.set(holder, fault)
    else:
        site.world.power_cut(site.world.nodes[holder])
    site.wait(3 * LEASE_NS)
    assert site.holders() == [3 - holder]


def test_a_checks_first_failure_is_a_failover_but_not_its_second():
    site = Site()
    command_moves(site, 4)
    flap(site, WAN_UNANSWERED, 2)
    assert len(move_times(site)) == 5


def test_a_move_to_a_gateway_that_has_become_lighter_waits():
    site = Site(weights={"spare": 10})
    site.set(2, GUEST)
    site.wait(LEASE_NS)
    site.set(1, SPARE)
    for _ in range(3):
        for faults in (Faults(), GUEST):
            site.wait(4 * LEASE_NS)
            site.set(2, faults)
    site.set(2, Faults())
    site.wait(4 * LEASE_NS)
    assert (len(move_times(site)), site.holders()) == (4, [1])
    site.wait(WINDOW_NS)
    assert site.holders() == [2]


@pytest.mark.parametrize("restarts", [False, True])
def test_a_failback_waits_for_the_moves_of_others_also_after_a_restart(restarts):
    site = Site()
    world = site.world
    command_moves(site, 3)
    site.place({1: "online", 2: "online"}, preempt=True)
    if restarts:  # The holder has forgotten the moves, but Raft has them.
        vars(world.nodes[2].core.groups[1].handover.recent)["_at_ns"].clear()
        history = [
            MoveRecord("main", epoch, 3 - node, node, at / 1e9, "")
            for at, node, epoch in world.takeovers[1:]
        ]
        moves = mover.recent_moves(replace(site.state, history=history), now_s=world.now / 1e9)
        world.stand(world.nodes[2], replace(placement_of(site.state), moves=moves))
    assert site.run(12) == 0
    [note] = paused_moves(CONFIG, status_of(world.nodes[2], world.now))
    assert note.fields["count"] == 3
    assert (site.run(14), site.holders()) == (1, [1])


def test_an_operators_drain_does_not_wait():
    site = Site()
    command_moves(site, 4)
    site.place({1: "draining", 2: "online"}, preempt=False)
    assert (site.run(2), site.holders()) == (1, [2])


def test_the_wait_ends_when_enough_moves_have_left_the_window():
    assert WINDOW_S >= 180
    assert wait_for_moves_s([90, 30]) == 0
    assert wait_for_moves_s([90, 30], moves=2) == 30
    assert wait_for_moves_s([90, 30, 60], for_fault=True) == 0
    assert wait_for_moves_s([90, 30, 60, 120]) == 60
