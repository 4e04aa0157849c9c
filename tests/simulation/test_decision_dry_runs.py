"""A dry run of a policy change predicts the real change, and leaves no trace on any gateway."""

import pytest

from hafw.ledger.decisions import Revision
from tests.simulation.decision_world import World

STEPS = [
    (lambda change: World.apply(change, Revision(0, "a"), None), True),
    (lambda change: World.apply(change, Revision(0, "a"), None), False),
    (lambda change: World.apply(change, Revision(0, "b", confirm_s=600), None), True),
    (lambda change: change.undo("rolled back"), True),
    (lambda change: World.apply(change, Revision(0, "b", confirm_s=600), None), True),
    (lambda change: change.confirm(), True),
    (lambda change: World.apply(change, Revision(0, "b"), None), False),
]


@pytest.mark.parametrize("seed", range(3))
def test_a_dry_run_predicts_the_change_and_makes_none(seed):
    world = World(seed)
    node = world.nodes["gw0"]
    node.disk |= {"a", "b"}

    def carry_out(step, *, dry_run):
        change, done = world.change(node), {}
        change.dry_run, change.at_s = dry_run, 1e6

        async def run():
            done.update(await step(change))

        world.spawn(run(), node)
        world.run(10)
        assert set(done) == set(world.nodes)
        return change

    def state():
        return [*world.raft], [(one.ledger, one.kernel) for one in world.nodes.values()]

    try:
        for step, changes in STEPS:
            before = state()
            dry = carry_out(step, dry_run=True)
            assert state() == before
            real = carry_out(step, dry_run=False)
            assert dry.planned.history == node.gateway.head.history
            assert dry.unchanged == real.unchanged == (set() if changes else set(world.nodes))
    finally:
        for _, _, task, *_ in world.tasks:
            task.close()
