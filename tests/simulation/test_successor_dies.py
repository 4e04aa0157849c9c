"""A new holder dies before the other gateways are synced with it: the takeover is not delayed.

The lease cores are real, and so are the rules by which hafw-syncd reports that it is synced or
nearly synced. The snapshot from the new holder never ends, as if the table were very large.
"""

from __future__ import annotations

from random import Random

import pytest

from cluster.lease.events import SyncdMessageReceived
from hafw.base.ipc.messages import NearlySynced
from sync.groups.synced import FollowFacts, HolderChanges, SmallLosses, why_follower_unsynced
from tests.simulation.lease_node import BEACON_NS, GROUP, LEASE_NS, RESTART_WAIT_NS
from tests.simulation.lease_world import World
from tests.simulation.runs import patched

FLOWS = 30_000
FIRST_HOLDER = 1
SEEDS = 12


class ReplicatingWorld(World):
    """A cluster in which only the first holder has served a complete snapshot."""

    def __init__(self, rng, gateways, witnesses):
        super().__init__(rng, gateways=gateways, witnesses=witnesses)
        self._losses = {node: SmallLosses(LEASE_NS / 1e9) for node in gateways}

    def _beacon(self, node, process):
        if node.process == process and node.gateway and self.lanes[GROUP].holder:
            self._report_sync(node)
        super()._beacon(node, process)

    def _report_sync(self, node):
        losses = self._losses[node.id]
        now = node.local(self.now) / 1e9
        if self.announces(node):
            losses.on_held(GROUP, now=now)
            node.synced = True
            return
        facts = self._facts(node)
        losses.observe(GROUP, facts, replicas=FLOWS, missing=0, now=now)
        node.synced = not why_follower_unsynced(facts)
        if losses.groups:
            node.inbox.append(SyncdMessageReceived(NearlySynced(frozenset(losses.groups))))

    def _facts(self, node):
        holder = self.lanes[GROUP].holder
        return FollowFacts(
            holder=f"gw{holder}",
            holder_is_self=holder == node.id,
            holder_lives=self.announces(self.nodes[holder]),
            session_accepted=True,
            snapshot_done=holder == FIRST_HOLDER,
            caught_up=holder == FIRST_HOLDER,
            stale=FLOWS if node.id == FIRST_HOLDER != holder else 0,
            heard_age_s=0.0,
            gap_age_at_contact_s=0.0,
            lag=0,
            beacon_s=BEACON_NS / 1e9,
            table_full=False,
        )


def check_seed(seed):
    rng = Random(f"successor dies {seed}")
    is_pair = seed % 2 == 0
    gateways, witnesses = ((1, 2), (9,)) if is_pair else ((1, 2, 3), (8, 9))
    world = ReplicatingWorld(rng, gateways, witnesses)
    for node in world.nodes.values():
        world.start(node)
    world.run(4 * RESTART_WAIT_NS)
    target = world.nodes[rng.choice(gateways[1:])]
    world.move(world.nodes[FIRST_HOLDER], target.id, 0)
    world.run(world.now + rng.randrange(2 * LEASE_NS, 6 * LEASE_NS))
    assert world.announces(target)
    if not is_pair and rng.random() < 0.5:
        world.power_cut(world.nodes[FIRST_HOLDER])
    world.power_cut(target)
    world.run(world.now + 2 * LEASE_NS)
    assert any(map(world.announces, world.nodes.values())), "the takeover is slow"


@pytest.mark.parametrize("seed", range(SEEDS))
def test_a_failure_just_after_a_move_costs_at_most_two_leases(seed):
    check_seed(seed)


@pytest.mark.parametrize("seed", range(2))
def test_waiting_for_a_better_candidate_is_caught(seed):
    with (
        patched(HolderChanges, "has_kept_up", lambda *_, **__: False),
        pytest.raises(AssertionError, match="the takeover is slow"),
    ):
        check_seed(seed)
