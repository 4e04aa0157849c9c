"""Test that a failing check never overrides an operator's drain or maintenance."""

import pytest

from cluster.lease.events import BlockedReported, PlacementChanged, RequestPosition
from hafw.base.conditions.checks import CHECK_FAILS
from hafw.base.ipc.messages import Fault, Placement
from tests.support.lease_fixture import HEARTBEAT, WORSE, done, holder

DNS = Fault(1, "check:dns", CHECK_FAILS(check="dns", reason=""), weight=100, soft=True)


@pytest.mark.parametrize(
    ("drained", "maintenance", "moves"),
    [([], [], True), ([2], [], False), ([], [2], False), ([1, 2], [], True)],
)
def test_a_check_moves_a_group_only_to_a_peer_that_may_have_it(drained, maintenance, moves):
    bench, _ = holder()
    bench.core.handle(PlacementChanged(Placement({}, drained, maintenance)), now_ns=bench.now)
    effects = bench.core.handle(BlockedReported((DNS,)), now_ns=bench.now)
    for _ in range(WORSE // HEARTBEAT + 2):
        effects += bench.beacon() + bench.beat(2) + bench.beat(9)
        passed = bench.pass_time(HEARTBEAT)
        effects += passed + bench.answer(passed)
    assert bool(done(effects, RequestPosition)) == moves
