"""Packets never go to a node that lacks the entry, and the shares converge on the weights."""

import inspect
from collections import Counter

import pytest

from sync.handoff import director, owner
from sync.wire.control import FlowOffer
from tests.simulation.handoff_world import STEP_S, World, WrongError


def run(seeds, **cores):
    dispatched = 0
    for seed in seeds:
        try:
            dispatched += World(seed, **cores).run().dispatched
        except WrongError as error:
            raise WrongError(f"{error}; again: World({seed}).run()") from None
    return dispatched


def test_a_few_schedules():
    assert run(range(5)) > 0


@pytest.mark.system
def test_schedules():
    assert run(range(100)) > 500_000


@pytest.mark.long
def test_more_schedules():
    run(range(100, 3000))


def calm_world(seed, flows):
    """Return a world without faults in which quiet flows are divided by equal weights."""
    world = World(seed)
    world.loss, world.delay_s = 0, 0.01
    world.packets = dict.fromkeys(range(0, 2 * flows, 2), 0)  # No even flow is pinned.
    world.rates = dict.fromkeys(world.packets, 1)
    world.start_director()
    wait(world, 15)
    return world


def wait(world, seconds):
    """Let time pass, and return the number of flows that were handed off meanwhile."""
    before = world.director.counters["handoff_made"]
    for _ in range(round(seconds / STEP_S)):
        world.step(0)
    return world.director.counters["handoff_made"] - before


@pytest.mark.parametrize("crowded", [1, 2])
@pytest.mark.parametrize("seed", [0, 1, 5])  # Three, two and four gateways.
def test_busy_flows_of_one_gateway_are_spread_and_then_stay(seed, crowded):
    world = calm_world(seed, 48)
    busy = [flow for flow in world.packets if world.way(flow) == crowded][:12]
    world.rates |= dict.fromkeys(busy, 1000)
    wait(world, 20)
    assert Counter(map(world.way, busy)) == dict.fromkeys(world.weights, 12 / len(world.weights))
    world.check_shares()
    assert wait(world, 20) == 0


def test_neither_a_burst_nor_a_single_busy_flow_moves_anything():
    world = calm_world(1, 8)
    here = [flow for flow in world.packets if world.way(flow) == 1]
    world.rates |= dict.fromkeys(here, 1000)
    assert wait(world, 4) == 0
    world.rates |= dict.fromkeys(here[1:], 1)
    assert wait(world, 30) == 0


def test_a_flow_that_ends_within_a_second_is_not_handed_off():
    world = calm_world(1, 0)
    for number in range(4):
        world.director.add(FlowOffer(number, b"", number), found_at=world.now)
    world.nodes[2].replicas.update(range(4))
    assert [wait(world, 0.9), wait(world, 0.9)] == [0, 2]


MISTAKES = {
    "a refusal is ignored": (director, " and number not in answer.refused", "", "without"),
    "any answer confirms": (director, " or answer.number != peer.order.number", "", "without"),
    "a new run is not noticed": (director, "answer.run == order.run", "True", "without"),
    "the deadline is too late": (
        director,
        "2 * self._patience_s",
        "4 * self._patience_s",
        "without",
    ),
    "a lost owner gets packets again": (director, "peer.lost = True", "pass", "old windows"),
    "silence is not noticed": (director, "peer.first_sent_at + self._patience_s", "1e9", "old"),
    "nothing is released": (director, "peer.releases.append(number)", "pass", "keeps flows"),
    "nothing is offered again": (director, "now + REST_S", "1e9", "in the calm"),
    "old orders are carried out": (owner, "order.number <= self._last.number", "False", "."),
    "the owner lets go too soon": (owner, "3 * self._patience_s", "self._patience_s", "without"),
    "orders of any run are carried out": (owner, "order.run != self._run", "False", "without"),
}


@pytest.mark.parametrize("name", MISTAKES)
def test_a_planted_mistake_is_caught(name):
    module, right, wrong, finding = MISTAKES[name]
    kind = module.__name__.rpartition(".")[2]
    source = inspect.getsource(getattr(module, kind.title()))
    assert right in source
    names = dict(vars(module))
    exec(source.replace(right, wrong), names)
    with pytest.raises(WrongError, match=finding):
        run(range(500), **{kind: names[kind.title()]})
