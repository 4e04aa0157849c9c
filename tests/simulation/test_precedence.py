"""A split ends in favour of the gateway with the later revision, on real cores (ADR 0003)."""

from random import Random

import pytest
from msgspec.structs import replace

from cluster.lease.events import RevisionReported
from cluster.lease.precedence import Precedence
from cluster.lease.view import NodeView
from hafw.ledger.decisions import Decision, rank_number
from tests.simulation import lease_world
from tests.simulation.lease_node import GROUP, LEASE_NS, MS
from tests.simulation.pair_world import PAIR
from tests.simulation.pledge_schedule import PARAMS, PledgeWorld
from tests.simulation.test_healing import Reports, split_by_the_command
from tests.simulation.test_pair import settled
from tests.simulation.test_pledges import GW1, GW2, SETTLE_NS, Site
from tests.simulation.test_wire import returning, whole_site
from tests.simulation.wire_schedule import WIRE, WireWorld

EITHER = pytest.mark.parametrize("later", [GW1, GW2])


def load(world, node_id, revision):
    node = world.nodes[node_id]
    world._event(node, node.process, RevisionReported(revision))


def is_ready(world, node_id):
    node = world.nodes[node_id]
    return node.core.view.synced(node_id, GROUP, node.local(world.now))


def check_healing(world, later):
    """Require that only the gateway `later` forwards once heartbeats have passed."""
    others = set(world.gateways) - {later}
    world.run(world.now + 3 * world.nodes[later].core.params.heartbeat_ns)
    outage_ns = 0
    for _ in range(SETTLE_NS // MS):
        assert not world.served_by(others), "an earlier revision forwards"
        world.run(world.now + MS)
        outage_ns += 0 if world.served_by([later]) else MS
    assert outage_ns < LEASE_NS, "the later revision does not forward"


@EITHER
@pytest.mark.parametrize("rack", ["runs on", "reboots", "loses the witness"])
def test_the_later_revision_wins_after_the_command(rack, later):
    site, reports = split_by_the_command(rack)
    load(site, later, 2)
    site.cut(())
    check_healing(site, later)
    reports.check_healed()
    assert not is_ready(site, 3 - later), "an earlier revision is ready"
    load(site, 3 - later, 2)
    assert site.outage_ns(LEASE_NS) == 0
    assert is_ready(site, 3 - later)


@EITHER
@pytest.mark.parametrize("seed", range(3))
def test_the_later_revision_wins_between_two_nodes(seed, later):
    world, _, _ = settled(seed)
    reports = Reports(world)
    world.cut(set(PAIR))
    world.run(world.now + SETTLE_NS)
    load(world, later, 2)
    world.heal(set(PAIR))
    check_healing(world, later)
    reports.check_healed()


@EITHER
@pytest.mark.parametrize("apart", [GW1, GW2])
def test_the_later_revision_wins_after_a_lone_takeover(apart, later):
    site = whole_site()
    reports = Reports(site)
    site.split(apart, [GW1, GW2])
    assert site.wait() == [GW1, GW2]
    load(site, later, 2)
    site.join()
    site.cut(())
    check_healing(site, later)
    reports.check_healed()


def test_a_third_gateway_stands_back_too():
    world = PledgeWorld(Random(1), gateways=(GW1, GW2, 3), witnesses=())
    world.pledges = replace(PARAMS, enabled=False)
    world.eras_lost = True
    world._check_exclusive = returning(None)
    for node in world.nodes.values():
        world.start(node)
    world.run(2 * SETTLE_NS)
    world.isolate(3)
    world.run(world.now + SETTLE_NS)
    world.run_alone(world.nodes[3])
    load(world, 3, 2)
    world.run(world.now + SETTLE_NS)
    world.cut(())
    check_healing(world, 3)
    assert not is_ready(world, GW2)


def test_a_gateway_that_has_yielded_to_the_higher_epoch_claims_again(monkeypatch):
    world, holder, other = settled(0)
    world.cut(set(PAIR))
    world.run(world.now + SETTLE_NS)
    load(world, holder.id, 2)
    monkeypatch.setattr(NodeView, "own_sync", returning((False, "stale entries")))
    world.heal({(other.id, holder.id)})
    world.run(world.now + LEASE_NS // 2)
    assert not world.served_by([holder.id])
    world.heal(set(PAIR))
    check_healing(world, holder.id)


def test_the_earlier_revision_serves_if_its_successor_dies():
    site, _ = split_by_the_command("runs on")
    load(site, GW2, 2)
    site.cut(())
    check_healing(site, GW2)
    assert site.do(site.power_cut, GW2) < 2 * LEASE_NS


@EITHER
@pytest.mark.parametrize("strict", [True, False])
def test_a_gateway_whose_lease_has_run_out_deposes_nobody(strict, later):
    site = Site(replace(PARAMS, enabled=not strict, absent_ns=10**12))
    site.eras_lost = True
    site._check_exclusive = returning(None)
    site.isolate(GW2)
    site.run(site.now + LEASE_NS)
    site.do(site.run_alone, GW2)
    load(site, later, 2)
    if later == GW1:
        site.isolate(GW1)
    else:
        site.cut({(GW1, GW2), (GW2, GW1)})
    assert site.run_until(lambda: not site.served_by([later]), 2)
    site.run(site.now + LEASE_NS // 2)
    site.cut(())
    for _ in range(SETTLE_NS // MS):
        site.run(site.now + MS)
        assert site.served_by([3 - later]), "the group moves again"


@EITHER
def test_the_later_revision_wins_between_gateways_with_different_dead_segments(monkeypatch, later):
    monkeypatch.setattr(lease_world, "SEGMENTS", (*lease_world.SEGMENTS, ("dmz", "dmz0")))
    site, _ = split_by_the_command("runs on")
    load(site, later, 2)
    site.carrier(site.nodes[GW1], frozenset({"lan"}))
    site.carrier(site.nodes[GW2], frozenset({"dmz"}))
    site.run(site.now + LEASE_NS)
    site.cut(())
    check_healing(site, later)


def test_a_faulty_winner_hands_over_only_when_its_revision_is_loaded():
    site, _ = split_by_the_command("runs on")
    load(site, GW1, 2)
    site.carrier(site.nodes[GW1], frozenset({"wan"}))
    site.cut({(GW2, GW1)})
    assert site.run_until(lambda: not site.served_by([GW2]), 4)
    site.cut(())
    check_healing(site, GW1)
    load(site, GW2, 2)
    assert site.outage_ns(SETTLE_NS) < LEASE_NS
    assert site.served_by([GW2])


def test_a_gateway_with_a_dead_segment_has_no_precedence():
    site, _ = split_by_the_command("runs on")
    load(site, GW2, 2)
    site.carrier(site.nodes[GW2], frozenset({"wan"}))
    site.cut(())
    assert site.outage_ns(SETTLE_NS) < LEASE_NS
    assert site.served_by([GW1])


def test_a_backup_with_a_later_revision_deposes_nobody():
    site = Site()
    load(site, GW2, 2)
    site.isolate(GW2)
    assert site.outage_ns(SETTLE_NS) == 0
    site.cut(())
    assert site.outage_ns(SETTLE_NS) == 0
    assert site.served_by([GW1])


@pytest.mark.parametrize("count", [10, pytest.param(400, marks=pytest.mark.long)])
def test_schedules_with_different_revisions(monkeypatch, count):
    def start(world, node, original=WireWorld.start):
        original(world, node)
        if node.core is not None:
            node.core.view.fitness.revision = world.rng.randrange(100)

    monkeypatch.setattr(WireWorld, "start", start)
    assert sum(world.rounds for world in WIRE.run_many(range(count)))


@pytest.mark.parametrize("rule", ["is_preceded_by", "stand_back"])
def test_a_gateway_that_ignores_the_later_revision_is_caught(monkeypatch, rule):
    monkeypatch.setattr(Precedence, rule, returning(False))
    with pytest.raises(AssertionError, match="an earlier revision"):
        test_the_later_revision_wins_after_the_command("runs on", GW2)


def test_a_gateway_that_waits_with_the_later_revision_is_caught(monkeypatch):
    monkeypatch.setattr(Precedence, "precedes", returning(False))
    with pytest.raises(AssertionError, match="revision"):
        test_a_gateway_that_has_yielded_to_the_higher_epoch_claims_again(monkeypatch)


def test_revisions_sort_like_their_decisions():
    ranks = [""]
    for step in (1, 2, 1_800_000_000, 1 << 62):
        for digit in "09af":
            decision = Decision(step, digit * 32)
            ranks += [decision.rank, decision.undo("not confirmed").rank]
    numbers = [rank_number(rank) for rank in sorted(ranks)]
    assert numbers == sorted(set(numbers))
    assert numbers[-1] < 1 << 63
