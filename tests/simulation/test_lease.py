"""The lease under faults: many schedules, and every checker shown to catch a planted mistake."""

from itertools import chain
from random import Random

import pytest

from tests.simulation.configurations import CONFIGURATIONS, TAKE_OVER, ClusterFile, configure
from tests.simulation.lease_mistakes import FOCUS, MISTAKES
from tests.simulation.lease_node import (
    GROUP,
    HEARTBEAT_NS,
    LEASE_NS,
    MS,
    RESTART_WAIT_NS,
    TUNED_NS_MAX,
)
from tests.simulation.lease_schedule import LEASE, simulation_of
from tests.simulation.lease_world import DrawnTarget, World

pytestmark = pytest.mark.early
SCHEDULES = {"strict": 40, "default": 40, "fallback": 40, "take-over": 120, "two-node": 60}
"""How many schedules of each configuration CI runs."""
BLOCK_LONG = 10_000
SEEDS_LONG = 1_000_000
CATCH_MAX = 1_000
"""Schedules within which a planted mistake must be caught."""
CAUGHT_AT = {
    "anybody_votes": 3,
    "ballot_reused": 15,
    "bystander_waited_for": 113,
    "claim_needs_no_disk": 189,
    "epoch_unchecked": 5,
    "era_not_persisted": 1,
    "held_after_a_beat": 1,
    "hello_ignored": 14,
    "holder_left_behind": 9,
    "lateness_ignored": 14,
    "lease_from_receipt": 1,
    "long_lease_backdated": 32,
    "lost_pulses_unnoticed": 11,
    "no_restart_wait": 5,
    "nobody_yields": 6,
    "one_way_is_death": 4,
    "opening_unproven": 33,
    "order_outlives_its_terms": 4,
    "partner_votes_at_once": 41,
    "pulse_lease_too_long": 3,
    "pulse_without_majority": 6,
    "own_length_promised": 2,
    "pulse_length_unagreed": 10,
    "pulses_forgotten": 4,
    "relative_deadline": 3,
    "release_after_restart": 2,
    "release_of_any_epoch": 1,
    "release_untold": 3,
    "release_while_open": 1,
    "removed_group_forgotten": 4,
    "renewal_needs_a_disk": 10,
    "renewals_of_old_era_refused": 10,
    "rivals_stay": 5,
    "slow_work_ignored": 6,
    "voter_not_rejoined": 6,
    "voting_not_awaited": 7,
}
"""The seed that catches each mistake, where it is not 0: one less than `--table` prints."""


@pytest.mark.parametrize("seed", range(20))
def test_one_schedule(seed):
    LEASE.run_seed(seed)


def test_a_long_tuned_lease_does_not_prolong_a_takeover_without_a_majority():
    world = TAKE_OVER.world(Random(1), gateways=(1, 2), witnesses=(9,), first_set=1)
    configure(world, ClusterFile(TAKE_OVER, (1, 2), (9,), alone_after_s=86_400, tuned=True))
    world.targets = {node: DrawnTarget(TUNED_NS_MAX // MS) for node in world.nodes}
    for node in world.nodes.values():
        world.start(node)
    world.run(40 * LEASE_NS)
    [holder] = world.holders()
    assert world.nodes[holder].gates[GROUP].announces_until > world.now + LEASE_NS
    partner = world.nodes[3 - holder]
    world.power_cut(world.nodes[holder])
    world.power_cut(world.nodes[9])
    world.run(80 * LEASE_NS)
    assert world.may_overlap
    assert world.holders() == [partner.id]
    assert partner.gates[GROUP].announces_until <= world.now + LEASE_NS * 51 // 50


@pytest.mark.system
@pytest.mark.parametrize("name", CONFIGURATIONS)
def test_the_guarantee_holds_under_mixed_faults(name):
    takeovers = moved = overlaps = 0
    fixed = simulation_of(name).run_many(range(0, SCHEDULES[name], 2))
    tuned = simulation_of(name, tuned=True).run_many(range(1, SCHEDULES[name], 2))
    for world in chain(fixed, tuned):
        takeovers += len(world.takeovers)
        moved += sum(reply.moved for reply in world.replies)
        overlaps += getattr(world, "overlaps", 0)
    # The schedules must exercise takeovers, moves, and the overlap that a guarantee allows.
    assert takeovers > SCHEDULES[name]
    if name in ("take-over", "two-node"):
        assert moved > 0
        assert overlaps > 0


@pytest.mark.system
@pytest.mark.parametrize("focus", sorted(FOCUS))
def test_exclusive_and_live_under_focused_faults(focus):
    for _ in LEASE.run_many(range(10_000, 10_015), focus):
        pass


def test_a_holder_that_is_no_voter_waits_for_the_slow_disk_of_another_holder():
    LEASE.run_seed(21331, focus="holder_left_behind")


def test_a_gateway_waits_for_a_rival_that_stalls_while_it_opens_its_gate():
    simulation_of("take-over").run_seed(86201423)


def test_one_of_two_nodes_waits_for_the_longer_lease_of_a_peer_that_it_has_not_granted():
    simulation_of("two-node").run_seed(86208439)


def test_a_paired_gateway_keeps_the_pledge_if_its_partner_dies_while_it_gives_it_back():
    simulation_of("fallback").run_seed(86501445)


def test_a_backup_takes_no_pledge_beside_a_holder_whose_disk_has_failed():
    simulation_of("default").run_seed(87008122)


@pytest.mark.parametrize("hangs", [False, True])
def test_synced_candidate_that_cannot_claim_is_not_waited_for_for_ever(hangs):
    for seed in range(5):
        world = World(Random(seed), gateways=(1, 2), witnesses=(9,))
        for node in world.nodes.values():
            world.start(node)
        world.run(2 * RESTART_WAIT_NS + 10 * LEASE_NS)
        one, two = world.nodes[1], world.nodes[2]
        one.synced = False
        if hangs:
            two.disk_hangs = True  # It cannot follow the era of the next start.
        else:
            world.network.cut = {(1, 2), (9, 2)}  # Node 2 can send but not receive.
        world.power_cut(one)
        world.start(one)
        if world.announces(two):
            world.kill(two)
            world.start(two)
        world.run(world.now + RESTART_WAIT_NS + 40 * LEASE_NS)
        assert world.announces(one) or (hangs and world.announces(two)), seed


@pytest.mark.parametrize("seed", range(5))
def test_a_voter_that_restarted_carries_the_lease_when_the_other_one_is_lost(seed):
    world = World(Random(seed), gateways=(1, 2), witnesses=(9,))
    for node in world.nodes.values():
        world.start(node)
    world.run(RESTART_WAIT_NS + 4 * LEASE_NS)
    holder = next(node for node in world.nodes.values() if world.announces(node))
    other = world.nodes[3 - holder.id]
    world.kill(other)
    world.start(other)
    world.run(world.now + RESTART_WAIT_NS + 2 * LEASE_NS)
    assert len(world.takeovers) == 1  # The lease rests on the witness.
    world.power_cut(world.nodes[9])
    for _ in range(1000):
        world.run(world.now + LEASE_NS // 100)
        assert world.announces(holder)
    assert [node for _, node, _ in world.takeovers] == [holder.id, holder.id]
    held = holder.core.groups[GROUP].proposer.held if holder.core is not None else None
    assert held is not None
    assert held.contiguous  # The gate never closed, so no TCP windows are stale.


@pytest.mark.parametrize("seed", range(8))
def test_a_deaf_holder_is_succeeded_after_one_lease(seed):
    world = World(Random(seed), gateways=(1, 2), witnesses=(9,))
    for node in world.nodes.values():
        world.start(node)
    world.run(RESTART_WAIT_NS + 6 * LEASE_NS + Random(seed).randrange(HEARTBEAT_NS))
    holder = next(node for node in world.nodes.values() if world.announces(node))
    heir = world.nodes[3 - holder.id]
    world.network.cut = {(node, holder.id) for node in (heir.id, 9)}
    # The voters still hear the holder, and grant its requests until its own lease ends.
    world.run(world.now + LEASE_NS + 3 * HEARTBEAT_NS // 2)
    assert world.announces(heir)
    assert [node for _, node, _ in world.takeovers] == [holder.id, heir.id]


@pytest.mark.parametrize("seed", range(4))
def test_a_move_that_waits_for_its_target_costs_no_lease(seed):
    world = World(Random(seed), gateways=(1, 2), witnesses=(9,))
    for node in world.nodes.values():
        world.start(node)
    world.run(RESTART_WAIT_NS + 4 * LEASE_NS)
    holder = next(node for node in world.nodes.values() if world.announces(node))
    target = world.nodes[3 - holder.id]
    world.power_cut(target)
    target.synced = False
    world.start(target)
    world.run(world.now + 10 * RESTART_WAIT_NS)
    world.move(holder, target.id, 600)
    world.run(world.now + 50 * LEASE_NS)
    world.kill(world.nodes[9])  # The lease depended on the witness, so a new epoch is needed.
    world.start(world.nodes[9])
    for _ in range(1000):
        world.run(world.now + LEASE_NS // 100)
        assert world.announces(holder)
    assert world.replies == []
    target.synced = True
    world.run(world.now + 8 * LEASE_NS)
    [reply] = world.replies
    assert reply.moved, reply.reason
    assert world.announces(target)


@pytest.mark.system
@pytest.mark.parametrize("mistake", sorted(MISTAKES))
def test_planted_mistake_is_caught(mistake):
    focus = LEASE.focus_of(mistake)
    took, said = LEASE.first_caught(mistake, CATCH_MAX, CAUGHT_AT.get(mistake, 0))
    assert took, f"not caught in {CATCH_MAX} schedules: {MISTAKES[mistake]}"
    assert LEASE.replay_line(took - 1, mistake, focus) in said
    LEASE.run_seed(took - 1, focus=focus)  # Correct code passes the same schedule.


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("first", range(0, SEEDS_LONG, BLOCK_LONG))
def test_many_more_schedules(first):
    worlds = LEASE.run_many(range(first, first + BLOCK_LONG))
    assert sum(len(world.takeovers) for world in worlds) > BLOCK_LONG
    for place, focus in enumerate(sorted(FOCUS)):
        for _ in LEASE.run_many(range(first + place, first + BLOCK_LONG, 20 * len(FOCUS)), focus):
            pass
