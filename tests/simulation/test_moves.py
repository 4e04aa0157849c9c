"""Automatic and planned moves together: for any node health and placement, groups settle.

The lease cores and each gateway's `MovePlanner` are real. leased moves a group because of faults,
and hafwd because of the operator's settings. The moves must end, with the group on the best node.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

import pytest

from cluster.lease.events import DampingParams
from cluster.leased.meters import LinkMeter
from cluster.leased.placement_file import placement_of
from cluster.leased.status import leased_status
from cluster.raft.state import ClusterMember, GroupSettings, MemberState, State
from hafw.base.ipc.messages import LoopDelay
from hafw.features.membership.mover import MovePlanner
from tests.simulation.lease_node import GROUP, LEASE_NS, RESTART_WAIT_NS, SEGMENTS
from tests.simulation.lease_world import World
from tests.support.node_facts import CONFIG

pytestmark = pytest.mark.early
WITNESS = 9
WAN = frozenset({(GROUP, "wan")})
LOOKS = 40
QUIET_LOOKS = 15
"""The final polls of hafwd, during which nothing may move. Polls are four leases apart, and hafwd
waits about ten polls for a silent syncd.
"""
PREEMPT_AFTER_S = 5.0
DAMPING = DampingParams(losses=2, quiet_ns=10**15, quiet_ns_max=10**15)
STATES: tuple[MemberState, ...] = ("online", "online", "online", "draining", "maintenance")
SEEDS = 40
SEEDS_LONG = 3_000
DEAD_LAN_SEED = 58
"""One gateway's only LAN is dead, and the other's upstream check fails."""


@dataclass(slots=True)
class Health:
    """The fixed health of one gateway."""

    dead: bool = False
    carrier: bool = True
    upstream: bool = True
    synced: bool = True
    damped: bool = False
    state: MemberState = "online"

    @property
    def able(self):
        return self.carrier and self.synced and not self.dead and self.state != "maintenance"


def status_of(node, now):
    assert node.core is not None
    return leased_status(
        node.core, now_ns=node.local(now), pid=1, realtime=True, delay=LoopDelay(0.0, 0.0, 0.0),
        links=LinkMeter([]), gate=None,
    )  # fmt: skip


class Moves:
    """A simulated cluster in which each gateway's hafwd polls and makes the moves that it
    plans.
    """

    def __init__(self, seed, gateways, segments=SEGMENTS, weights=()):
        self.world = World(Random(seed), gateways=gateways, witnesses=(WITNESS,))
        self.world.damping = DAMPING
        self.world.segments, self.world.weights = segments, weights
        for node in self.world.nodes.values():
            self.world.start(node)
        self.world.run(4 * RESTART_WAIT_NS)
        self.movers = {node: MovePlanner(CONFIG, f"gw{node}") for node in gateways}
        self.look = 0

    def holders(self):
        return [node.id for node in self.world.nodes.values() if self.world.announces(node)]

    def become(self, health, *, preempt):
        """Give the gateways the specified health, and set the placement."""
        world = self.world
        for node, at in health.items():
            for _ in range(DAMPING.losses if at.damped else 0):
                for silent in (WAN, frozenset[tuple[int, str]]()):
                    world.upstream(world.nodes[node], silent)
                    world.run(world.now + LEASE_NS // 4)
        world.run(world.now + 8 * LEASE_NS)
        for node, at in health.items():
            if not at.synced and world.announces(world.nodes[node]):
                world.nodes[node].syncd_up = False  # An ACTIVE node cannot be behind.
            world.nodes[node].synced = at.synced
        # Otherwise an unsynced node might still get the group.
        world.run(world.now + 4 * LEASE_NS)
        for node, at in health.items():
            world.carrier(world.nodes[node], frozenset() if at.carrier else frozenset({"lan"}))
            world.upstream(world.nodes[node], frozenset() if at.upstream else WAN)
            if at.dead:
                world.power_cut(world.nodes[node])
        self.place({node: at.state for node, at in health.items()}, preempt=preempt)

    def place(self, states, *, preempt):
        """Set each gateway's state in Raft, in the order of preference."""
        world = self.world
        members = [ClusterMember(f"gw{n}", n, "gateway", {}, at) for n, at in states.items()]
        members.append(ClusterMember("wit", WITNESS, "witness", {}))
        order = tuple(f"gw{node}" for node in states)
        group = GroupSettings("main", GROUP, order, preempt, PREEMPT_AFTER_S)
        self.state = State(members=tuple(members), groups=(group,))
        for one in world.nodes.values():
            world.stand(one, placement_of(self.state))

    def run(self, looks):
        """Run `looks` polls of hafwd, and return the number of takeovers."""
        before = len(self.world.takeovers)
        for _ in range(looks):
            self.world.run(self.world.now + 4 * LEASE_NS)
            self.look += 1
            for node, mover in self.movers.items():
                if self.world.nodes[node].core is not None:
                    self._move(node, mover)
        return len(self.world.takeovers) - before

    def _move(self, node, mover):
        world, now = self.world, float(self.look)
        for wish in mover.observe(status_of(world.nodes[node], world.now), self.state, now=now):
            answered = len(world.replies)
            world.move(world.nodes[node], int(wish.target.removeprefix("gw")), 0)
            world.run(world.now + 6 * LEASE_NS)
            [reply] = world.replies[answered:]
            if reply.moved:
                mover.done(wish.group, now=now)
            else:
                mover.refused(wish.group, reply.reason, now=now, released=reply.released)


def draw(rng):
    gateways = rng.choice(((1, 2), (1, 2, 3)))
    drawn = {
        node: Health(
            carrier=rng.random() < 0.8,
            upstream=rng.random() < 0.6,
            synced=rng.random() < 0.8,
            damped=rng.random() < 0.3,
            state=rng.choice(STATES),
        )
        for node in gateways
    }
    if rng.random() < 0.2:
        drawn[rng.choice(gateways)].dead = True  # The others are a majority.
    return drawn


def check_best(holder, health, *, preempt):
    """Assert that no better candidate should hold the group instead of `holder`."""
    online = [node for node, at in health.items() if at.able and at.state == "online"]
    sound = [node for node in online if health[node].upstream]
    well = [node for node in sound if not health[node].damped]
    if sound:
        assert holder in sound
        if preempt and well:
            assert list(health).index(holder) <= list(health).index(well[0])
    elif online:
        assert holder in online
    elif health[holder].state != "maintenance" and any(at.able for at in health.values()):
        assert health[holder].able


def check_at_rest(seed):
    rng = Random(f"moves {seed}")
    health, preempt = draw(rng), rng.random() < 0.5
    moves = Moves(seed, tuple(health))
    if rng.random() < 0.5:
        moves.world.move(moves.world.nodes[moves.holders()[0]], rng.choice(list(health)), 0)
        moves.world.run(moves.world.now + 8 * LEASE_NS)
    moves.become(health, preempt=preempt)
    assert moves.run(LOOKS - QUIET_LOOKS) <= len(health), health
    assert moves.run(QUIET_LOOKS) == 0, health
    if any(at.able for at in health.values()):
        [holder] = moves.holders()
        check_best(holder, health, preempt=preempt)


@pytest.mark.system
@pytest.mark.parametrize("seed", [*range(SEEDS), DEAD_LAN_SEED])
def test_whatever_is_wanted_of_whatever_nodes_a_group_comes_to_rest(seed):
    check_at_rest(seed)


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_groups_come_to_rest_in_many_more_worlds():
    for seed in range(SEEDS, SEEDS_LONG):
        check_at_rest(seed)


@pytest.mark.system
@pytest.mark.parametrize(
    ("health", "preempt", "moves", "holder"),
    [
        pytest.param({1: Health(state="draining"), 2: Health(upstream=False)}, False, 1, 2),
        pytest.param({1: Health(upstream=False), 2: Health()}, True, 1, 2),
        pytest.param({1: Health(upstream=False, state="draining"), 2: Health()}, False, 1, 2),
    ],
    ids=["drained-to-silent-upstream", "better-with-silent-upstream", "drained-silent"],
)
def test_leased_and_hafwd_do_not_undo_each_other(health, preempt, moves, holder):
    world = Moves(1, (1, 2))
    assert world.holders() == [1]
    world.become(health, preempt=preempt)
    assert world.run(LOOKS) == moves
    assert world.holders() == [holder]


@pytest.mark.parametrize(("state", "moves", "holder"), [("draining", 1, 2), ("maintenance", 0, 1)])
def test_a_drained_gateway_forwards_while_only_it_reaches_the_provider(state, moves, holder):
    site = Moves(1, (1, 2))
    site.become({1: Health(), 2: Health(state=state)}, preempt=False)
    assert site.run(2) == 0
    site.world.upstream(site.world.nodes[1], WAN)
    assert site.run(LOOKS) == moves
    assert site.holders() == [holder]
    site.world.upstream(site.world.nodes[1], frozenset())
    assert site.run(LOOKS) == moves
    assert site.holders() == [1]
