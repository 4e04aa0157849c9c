"""Count one node's lease traffic with N gateways and N groups over unicast links.

`python -m tests.simulation.test_scale` prints the table in docs/internals/measurements.md.
"""

import sys
from random import Random

import pytest

from tests.simulation.lease_node import CALM_NS, HEARTBEAT_NS, LEASE_NS, MS, Gate, Lane
from tests.simulation.lease_world import World

HEADER_BYTES = 28


class Ring(World):
    """A cluster in which each gateway leads one group, and the next two are its candidates."""

    unicast = True
    datagrams = octets = 0

    def __init__(self, size, *, pulses, seed=0, witnesses=()):
        ids = tuple(range(1, size + 1))
        super().__init__(Random(seed), gateways=ids, witnesses=witnesses, on_the_wire=True)
        self.pulses = pulses
        self.lanes = {n: Lane(n, (ids * 2)[n - 1 : n + 2]) for n in ids}
        for node in self.nodes.values():
            node.gates = {n: Gate() for n in ids}
            self.start(node)
        self.run(CALM_NS)

    def _transmit(self, node, peer, sent):
        self.datagrams += 1
        self.octets += HEADER_BYTES + len(sent[2] or sent[0])
        super()._transmit(node, peer, sent)

    def traffic(self, beats=8):
        """Return the datagrams and bytes that a node sends in one heartbeat interval."""
        self.datagrams = self.octets = 0
        self.run(self.now + beats * HEARTBEAT_NS)
        assert self.served_by(self.nodes)
        assert {node.core.steady.rests for node in self.nodes.values()} == {self.pulses}
        return self.datagrams / beats / len(self.nodes), self.octets / beats / len(self.nodes)

    def assert_all_know_the_holders(self):
        assert self.served_by(self.nodes)
        for node in self.nodes.values():
            for index, group in node.core.groups.items() if node.core else ():
                assert group.role.epoch == self.lanes[index].takeovers[-1][2]


@pytest.mark.system
@pytest.mark.parametrize("pulses", [False, True])
def test_the_traffic_to_one_peer_does_not_grow_with_the_cluster(pulses):
    small, large = Ring(6, pulses=pulses).traffic(), Ring(15, pulses=pulses).traffic()
    for few, many in zip(small, large, strict=True):
        assert many / 14 < 1.2 * few / 5


@pytest.mark.system
@pytest.mark.parametrize("seed", range(3))
def test_all_nodes_follow_moves_and_power_cuts_and_rest_again(seed):
    world = Ring(6, pulses=True, seed=seed, witnesses=(20,))
    lane = world.lanes[seed + 1]
    target = world.nodes[next(node for node in lane.order if node != lane.holder)]
    world.move(world.nodes[6], target.id, 1, lane.index)
    for _ in range(CALM_NS // MS):
        if lane.holder != target.id:
            world.run(world.now + MS)
    assert lane.holder == target.id
    world.run(world.now + 6 * MS)
    world.assert_all_know_the_holders()
    world.run(world.now + CALM_NS)
    world.traffic()
    world.power_cut(target)
    world.run(world.now + LEASE_NS + HEARTBEAT_NS)
    world.assert_all_know_the_holders()
    world.start(target)
    world.run(world.now + CALM_NS)
    world.assert_all_know_the_holders()
    world.traffic()


if __name__ == "__main__":
    for size in (4, 8, 15):
        counts = [*Ring(size, pulses=True).traffic(40), *Ring(size, pulses=False).traffic(40)]
        sys.stdout.write(f"| {size} | {' | '.join(f'{count:,.0f}' for count in counts)} |\n")
