"""The period of `config apply --confirm` starts when all gateways have loaded the policy."""

import pytest

from hafw.ledger.decisions import Revision
from tests.simulation.decision_world import FIRST, TRIAL_S, World, pause

SLOW_LOAD_S = 2 * TRIAL_S


@pytest.fixture
def world():
    world = World(seed=1)
    yield world
    for _, _, task, _, _ in world.tasks:
        task.close()


def apply_with_a_slow_gateway(world, slow):
    """Start a trial on gw0. The returned list gets the time at which the apply succeeds."""
    node, load, returned = world.nodes["gw0"], world.nodes[slow].load, []

    async def load_slowly(pack):
        await pause(SLOW_LOAD_S if pack == "new" else 0)
        await load(pack)

    async def apply():
        wanted = Revision(0, "new", confirm_s=TRIAL_S)
        await world.apply(world.change(node), wanted, Revision(0, FIRST))
        returned.append(world.now)

    world.nodes[slow].load = load_slowly
    node.memory.add("new")
    world.spawn(apply(), node)
    return returned


def kernels(world):
    return {node.kernel for node in world.nodes.values() if node.up}


@pytest.mark.parametrize("slow", ["gw0", "gw1"])
def test_the_operator_has_the_whole_period_after_a_slow_load(world, slow):
    returned = apply_with_a_slow_gateway(world, slow)
    world.run(SLOW_LOAD_S + 5)
    world.run(returned[0] + TRIAL_S - 1 - world.now)
    assert kernels(world) == {"new"}
    world.run(4)
    assert kernels(world) == {FIRST}


def test_the_trial_ends_if_the_applying_gateway_dies_during_the_load(world):
    apply_with_a_slow_gateway(world, "gw0")
    world.run(TRIAL_S + 5)
    assert kernels(world) == {FIRST, "new"}
    world.nodes["gw0"].kill(power=True)
    world.run(TRIAL_S + 3)
    assert kernels(world) == {FIRST}
