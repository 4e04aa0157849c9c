"""Test that leases stay exclusive while a time daemon slews the clocks as fast as it can."""

from random import Random

import pytest

from cluster.leased.meters import SlewMeter
from tests.simulation.lease_node import (
    CALM_NS,
    HEARTBEAT_NS,
    LEASE_NS,
    NOT_WON,
    ViolationError,
)
from tests.simulation.lease_world import World

SLEW_PPM = 226_000
"""What the tick, the PLL, the frequency and adjtime can do together."""


class SlewedWorld(World):
    """A cluster whose nodes compare their clocks with the true time whenever they wake."""

    is_metered = True

    def __init__(self, seed):
        super().__init__(Random(seed), gateways=(1, 2), witnesses=(9,))
        self.meters = {}
        self.network.least_ns = 10_000
        for node in self.nodes.values():
            node.keep_time(0, 0)
            self.meters[node.id] = SlewMeter(LEASE_NS, node.local(0), node.local(0))

    def pump(self, node):
        if self.is_metered and node.core is not None and self.now >= node.paused_until:
            now_ns = node.local(self.now)
            if gain_ns := self.meters[node.id].gain_ns(now_ns - self.now, now_ns):
                for effect in node.core.notice_slew(gain_ns, now_ns=now_ns):
                    self._do(node, effect, now_ns, NOT_WON)
        super().pump(node)


def fail_over(seed, slews, slewed_ns, *, pulses, is_frozen=False, is_metered=True):
    """Lose the holder `slewed_ns` after its clock and those of the others have begun to slew."""
    world = SlewedWorld(seed)
    world.pulses, world.is_metered = pulses, is_metered
    for node in world.nodes.values():
        world.start(node)
    world.run(CALM_NS + world.rng.randrange(HEARTBEAT_NS))
    holder = world.nodes[1]
    assert holder.core.steady.rests == pulses
    for node in world.nodes.values():
        node.keep_time(slews[node is not holder], world.now)
    world.run(world.now + slewed_ns)
    assert world.announces(holder)
    if is_frozen:
        world.pause(holder, 9 * LEASE_NS)
    else:
        world.disturb(holder.id)
        world.network.cut = {(1, 2), (1, 9), (2, 1), (9, 1)}
    assert world.run_until(lambda: world.announces(world.nodes[2]), 5)


SLEWS = pytest.mark.parametrize("slews", [(-SLEW_PPM, 0), (0, SLEW_PPM), (-SLEW_PPM, SLEW_PPM)])
PULSES = pytest.mark.parametrize("pulses", [False, True])


@SLEWS
@PULSES
@pytest.mark.parametrize(
    ("slewed_ns", "is_frozen"), [(0, False), (2 * HEARTBEAT_NS, True), (CALM_NS, True)]
)
def test_no_lease_overlaps_the_next(slews, pulses, slewed_ns, is_frozen):
    for seed in range(2):
        fail_over(seed, slews, slewed_ns, pulses=pulses, is_frozen=is_frozen)


@SLEWS
@PULSES
def test_leases_overlap_if_the_slew_is_not_measured(slews, pulses):
    with pytest.raises(ViolationError):
        fail_over(0, slews, CALM_NS, pulses=pulses, is_frozen=True, is_metered=False)
