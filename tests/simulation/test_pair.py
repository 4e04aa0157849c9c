"""Two gateways without a witness in scripted cases. `test_lease.py` has the random schedules."""

from random import Random

import pytest

from cluster.lease.core import ERA_RETRY_MS
from cluster.lease.wire import LeaseAccepted, LeasePrepare
from tests.simulation.lease_node import BEACON_NS, GROUP, LEASE_NS, MS, RESTART_WAIT_NS
from tests.simulation.pair_world import APART_NS, HEARTBEAT_NS, PAIR, PairWorld


def settled(seed):
    """Return a cluster in a steady state, its holder, and the other node."""
    world = PairWorld(Random(seed))
    for node in world.nodes.values():
        world.start(node)
    world.run(2 * RESTART_WAIT_NS + 10 * LEASE_NS)
    holder = next(node for node in world.nodes.values() if world.announces(node))
    return world, holder, world.nodes[3 - holder.id]


def until(world, claim, node, most_ns):
    """Run until `node` is "active" or "silent", as `claim` says, and return the nanoseconds
    taken.
    """
    begun = world.now
    while world.announces(node) is (claim == "silent"):
        assert world.now < begun + most_ns, f"node {node.id} not {claim} in time"
        world.run(world.now + MS // 2)
    return world.now - begun


@pytest.mark.parametrize("seed", range(20))
def test_power_cut_of_the_holder_is_a_takeover_within_a_lease(seed):
    world, holder, other = settled(seed)
    world.power_cut(holder)
    # As with a witness: the voter's T(1+ε) on a slow clock, and a turn of the loop.
    assert until(world, "active", other, 2 * LEASE_NS) <= LEASE_NS * 103 // 100 + 5 * MS


@pytest.mark.parametrize("seed", range(10))
def test_holder_forwards_without_a_break_while_the_other_node_dies_and_returns(seed):
    world, holder, other = settled(seed)
    world.power_cut(other)
    for step in range(3000):
        if step in (1000, 1900):
            world.start(other)
        if step == 1800:
            world.kill(other)  # While it may not vote yet, or has only begun to.
        world.run(world.now + MS // 4)
        assert world.announces(holder), step
    assert {node for _, node, _ in world.takeovers} == {holder.id}


@pytest.mark.parametrize("seed", range(10))
def test_both_forward_while_all_is_cut_and_one_stays_without_a_break(seed):
    world, holder, other = settled(seed)
    world.cut(set(PAIR))
    until(world, "active", other, 2 * LEASE_NS)
    world.run(world.now + 5 * LEASE_NS)
    assert world.announces(holder)
    assert world.announces(other)
    higher = world.nodes[max((epoch, node) for _, node, epoch in world.takeovers)[1]]
    world.heal(set(PAIR))
    lower = world.nodes[3 - higher.id]
    refused = lower.core.view.counters["votes_refused"]
    assert until(world, "silent", lower, APART_NS) <= 2 * HEARTBEAT_NS
    for _ in range(400):
        world.run(world.now + MS)
        assert world.announces(higher)
        assert not world.announces(lower)
    assert lower.core is not None
    assert lower.core.view.counters["leases_yielded"] == 1
    assert lower.core.view.counters["votes_refused"] == refused


@pytest.mark.parametrize(
    ("seed", "peer_restarts", "cut_ms", "contact_ms"),
    [(3, False, 30, 8), (0, False, 170, 26), (3, True, 90, 36), (5, True, 90, 46)],
)
def test_a_short_contact_between_two_cuts_ends_no_lease(seed, peer_restarts, cut_ms, contact_ms):
    world = PairWorld(Random(seed))
    for node in world.nodes.values():
        world.start(node)
    phase_ns = seed * 7 * MS % HEARTBEAT_NS
    world.run(RESTART_WAIT_NS + 4 * LEASE_NS + phase_ns)
    (backup,) = (node for node in world.nodes.values() if not world.announces(node))
    if peer_restarts:
        world.kill(backup)
        world.start(backup)
        world.run(world.now + 50 * MS)
    world.cut(set(PAIR))
    world.run(world.now + cut_ms * MS)
    world.heal(set(PAIR))
    world.run(world.now + contact_ms * MS)
    world.cut(set(PAIR))
    world.run(world.now + LEASE_NS)
    for node in world.nodes.values():
        assert node.core.view.counters["leases_lost"] == 0


@pytest.mark.parametrize("seed", range(8))
def test_a_contact_that_ends_just_after_the_peers_heartbeat_ends_no_lease(seed):
    world, holder, other = settled(seed)
    world.network.least_ns = 100_000
    other.core.view.pace.next_ns += HEARTBEAT_NS // 2
    world.run(world.now + LEASE_NS)
    world.run(other.true(other.core.view.pace.next_ns) + MS)
    world.cut(set(PAIR))
    world.run(world.now + HEARTBEAT_NS)
    # A change of the peer's state can bring its heartbeat forward like this.
    other.core.view.pace.next_ns -= 2 * MS
    world.pump(other)
    heartbeat_at = other.true(other.core.view.pace.next_ns)
    world.run(heartbeat_at - HEARTBEAT_NS // 4)
    world.heal(set(PAIR))
    world.run(heartbeat_at + 1)
    world.cut(set(PAIR))
    world.run(world.now + LEASE_NS)
    assert holder.core.view.counters["leases_lost"] == 0


def test_a_move_asked_of_a_peer_that_has_just_restarted_ends_no_lease():
    world, holder, other = settled(0)
    world.kill(other)
    world.start(other)
    for _ in range(5):
        world.run(world.now + HEARTBEAT_NS)
        world.move(other, holder.id, 0)
    world.run(world.now + LEASE_NS)
    assert len(world.replies) == 5
    assert holder.core.view.counters["leases_lost"] == 0


def test_a_holder_that_is_delayed_before_it_sends_a_renewal_does_not_grant_it_alone():
    world, holder, other = settled(0)
    world.cut({(other.id, holder.id)})
    world.run(world.now + 3 * LEASE_NS)
    decided_ns = holder.core.view.pace.next_ns
    world.run(holder.true(decided_ns) - MS)
    delay_ns = LEASE_NS - HEARTBEAT_NS // 2
    world.pause(holder, MS + delay_ns)
    world.run(world.now + MS)
    for effect in holder.core.tick(now_ns=decided_ns):
        holder.todo.append((effect, decided_ns, {}))
    world.run(world.now + delay_ns + MS)
    assert world.announces(other)
    assert not world.announces(holder)


def test_a_late_voter_answers_its_backlog_with_one_grant(monkeypatch):
    world, holder, other = settled(0)
    world.pause(other, 3 * LEASE_NS)
    world.run(world.now + 3 * LEASE_NS - 1)
    grants = []

    def record(node, envelope):
        if node is other:
            grants.extend(sent for sent in envelope.messages if isinstance(sent, LeaseAccepted))

    monkeypatch.setattr(world, "note_release", record)
    world.run(world.now + MS)
    assert 1 <= len(grants) <= 2  # The overdue heartbeat may carry one as well.
    world.run(world.now + 2 * LEASE_NS)
    assert holder.core.view.counters["leases_lost"] == 0


def test_a_node_that_is_delayed_while_it_sends_its_claim_does_not_open_alone(monkeypatch):
    world, holder, other = settled(0)
    delayed_at = []

    def delay_the_claim(node, envelope):
        if isinstance(envelope.messages[0], LeasePrepare) and not delayed_at:
            delayed_at.append(world.now)
            world.pause(node, HEARTBEAT_NS)
        return False

    monkeypatch.setattr(world, "note_release", delay_the_claim)
    world.power_cut(holder)
    until(world, "active", other, 4 * LEASE_NS)
    assert world.now > delayed_at[0] + LEASE_NS


def test_when_both_disks_recover_the_synced_node_keeps_its_head_start():
    world = PairWorld(Random(0))
    unsynced, synced = world.nodes.values()
    unsynced.synced = False
    for node in (unsynced, synced):
        node.disk_fails = True
        world.start(node)
        world.run(world.now + LEASE_NS)  # The synced node retries its disk that much later.
    world.run(ERA_RETRY_MS * MS - LEASE_NS)
    unsynced.disk_fails = False
    synced.disk_fails = False
    until(world, "active", synced, 5 * LEASE_NS)
    assert len(world.takeovers) == 1


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("deaf", ["holder", "other"])
def test_cut_in_one_direction_never_makes_two(seed, deaf):
    world, holder, other = settled(seed)
    to = holder if deaf == "holder" else other
    world.cut({(3 - to.id, to.id)})
    for _ in range(600):
        world.run(world.now + MS)
        assert not (world.announces(holder) and world.announces(other))
    # A node that its voter cannot hear yields. A node that hears nothing continues alone.
    assert world.announces(to)


@pytest.mark.parametrize("seed", range(10))
def test_frozen_holder_comes_back_as_backup(seed):
    world, holder, other = settled(seed)
    world.pause(holder, 6 * LEASE_NS)
    until(world, "active", other, 2 * LEASE_NS)
    assert not world.announces(holder)
    for _ in range(1000):
        world.run(world.now + MS)
        assert not world.announces(holder)
        assert world.announces(other)


@pytest.mark.parametrize("seed", range(5))
def test_single_node_that_starts_while_the_other_is_gone_takes_the_group(seed):
    world = PairWorld(Random(seed))
    node = world.nodes[1 + seed % 2]
    world.start(node)
    wait_ns = RESTART_WAIT_NS + 2 * (LEASE_NS + HEARTBEAT_NS)
    took_ns = until(world, "active", node, 2 * wait_ns)
    assert RESTART_WAIT_NS + LEASE_NS < took_ns < wait_ns * 103 // 100 + HEARTBEAT_NS


@pytest.mark.parametrize("is_planned", [False, True])
def test_the_group_moves_to_a_returning_node_only_when_that_votes(is_planned):
    world, holder, other = settled(0)
    world.power_cut(other)
    world.run(world.now + 5 * LEASE_NS)
    if not is_planned:
        world.carrier(holder, frozenset({"wan"}))
        world.run(world.now + 5 * LEASE_NS)
    world.start(other)
    if is_planned:
        world.run(world.now + RESTART_WAIT_NS // 3)
        world.move(holder, other.id, 600)
    until(world, "silent", holder, 3 * RESTART_WAIT_NS)
    world.run(world.now + LEASE_NS // 2)
    assert other.core.groups[GROUP].proposer.held is not None
    until(world, "active", other, BEACON_NS)  # The gate waits for the simulated replication.


@pytest.mark.parametrize("unplugged_first", [False, True])
def test_survivor_with_one_dead_segment_serves_the_other(unplugged_first):
    world, holder, other = settled(0)
    if unplugged_first:
        world.carrier(other, frozenset({"wan"}))
    world.power_cut(holder)
    until(world, "active", other, 2 * LEASE_NS)
    world.carrier(other, frozenset({"wan"}))
    for _ in range(400):
        world.run(world.now + MS)
        assert world.announces(other)
    world.carrier(other, frozenset({"lan", "wan"}))
    until(world, "silent", other, 2 * LEASE_NS)
