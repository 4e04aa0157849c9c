"""Two gateways that have lost their witness use the two-node rules, on real cores."""

from itertools import permutations

import pytest

from cluster.lease.events import LeaseParams
from cluster.leased.status import _pledge_conditions, _takeovers
from hafw.config.sections import VoterSet
from tests.simulation.fallback_schedule import FALLBACK, MISTAKES, FallbackWorld
from tests.simulation.lease_node import LEASE_NS, MS
from tests.simulation.test_pledges import GW1, GW2, SETTLE_NS, WITNESS, Site, break_disk
from tests.support.config_edits import edited

EITHER = pytest.mark.parametrize(("lost", "left"), list(permutations((GW1, GW2))))
KEY = {"quorum": "fallback"}


class FallbackSite(Site, FallbackWorld):
    """Two gateways with the key and a witness, which have elected gw1."""

    def codes(self, node_id):
        node = self.nodes[node_id]
        return [found.code for found in _pledge_conditions(node.core, node.local(self.now))]


@pytest.fixture
def site():
    made = FallbackSite(groups=2)
    assert made.do(made.power_cut, WITNESS) == 0
    assert made.paired() == [GW1, GW2]
    return made


@pytest.mark.system
@pytest.mark.parametrize("seed", range(10))
def test_one_schedule(seed):
    FALLBACK.run_seed(seed)


def test_a_paired_gateway_waits_for_its_partners_vote_although_the_witness_is_back(site):
    site.do(site.power_cut, GW2)
    site.carrier(site.nodes[GW1], frozenset({"wan"}))
    assert site.do(site.start, WITNESS) == 0
    assert site.do(site.start, GW2) < LEASE_NS
    assert site.served_by([GW2])


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_more_schedules():
    assert sum(len(world.takeovers) for world in FALLBACK.run_many(range(1000))) > 1000


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_planted_mistake_is_caught(mistake):
    assert "both a" in FALLBACK.first_caught(mistake, 10)[1]


@EITHER
@pytest.mark.parametrize("witness_first", [True, False])
def test_either_gateway_may_crash_and_full_voting_returns(site, lost, left, witness_first):
    assert site.codes(lost) == ["two_node_fallback"]
    assert site.do(site.power_cut, lost) <= (1.5 * LEASE_NS if lost == GW1 else 0)
    site.do(site.restart, left)
    assert site.codes(left) == ["two_node_fallback"]
    for node in (WITNESS, lost) if witness_first else (lost, WITNESS):
        assert site.do(site.start, node) == 0
    assert site.votes_in_full()
    site.isolate(left)
    site.outage_ns(SETTLE_NS)
    assert site.served_by([lost])
    assert not site.served_by([left])


@EITHER
def test_a_gateway_that_was_stopped_does_not_start_alone(site, lost, left):
    assert site.do(site.stop, lost) < LEASE_NS / 2
    assert site.codes(left) == ["sole_voter"]
    site.isolate(lost)
    assert site.do(site.start, lost) == 0
    assert not site.served_by([lost])
    site.cut(())
    assert site.outage_ns(SETTLE_NS) == 0
    assert site.paired() == [GW1, GW2]


@EITHER
@pytest.mark.parametrize("witness_first", [True, False])
def test_the_survivor_takes_on_new_machines(site, lost, left, witness_first):
    site.do(site.reinstall, lost, WITNESS)
    for node in (WITNESS, lost) if witness_first else (lost, WITNESS):
        assert site.do(site.start, node) == 0
    assert site.votes_in_full()
    assert site.do(site.power_cut, left) < 2 * LEASE_NS


@EITHER
def test_a_failed_disk_keeps_the_rules_in_force(site, lost, left):
    site.do(break_disk, lost)
    assert site.do(site.start, WITNESS) == 0
    site.do(site.power_cut, lost)
    assert site.served_by([left])


def test_a_partition_is_a_split_brain_that_ends_on_contact(site):
    site.isolate(GW2)
    site.outage_ns(SETTLE_NS)
    assert site.served_by([GW1])
    assert site.served_by([GW2])
    site.cut(())
    assert site.outage_ns(SETTLE_NS) < LEASE_NS
    assert site.served_by([GW1]) != site.served_by([GW2])


@pytest.mark.parametrize("delay_ms", range(0, 160, 20))
def test_the_backup_may_crash_while_the_witness_returns(site, delay_ms):
    site.start(site.nodes[WITNESS])
    assert site.run_until(lambda: site.reports()[GW2].wants_back, 5)
    site.run(site.now + delay_ms * MS)
    assert site.do(site.power_cut, GW2) == 0


def test_the_warnings_last_until_the_backup_could_take_over_by_majority(site):
    site.start(site.nodes[WITNESS])
    assert site.run_until(lambda: not site.codes(GW2), 10)
    assert site.do(site.power_cut, GW1) < 2 * LEASE_NS


def test_the_time_of_a_takeover_outlasts_the_return_of_the_majority(site):
    node = site.nodes[GW2]

    def tenure():
        return next(_takeovers(node.core, node.local(site.now))).tenure

    crashed_ns = node.local(site.now)
    site.do(site.power_cut, GW1)
    site.do(site.start, WITNESS)
    site.do(site.start, GW1)
    assert tenure().from_id == GW1
    assert crashed_ns < tenure().first_ns < crashed_ns + 2 * LEASE_NS < tenure().latest_ns
    site.isolate(GW2)
    site.outage_ns(SETTLE_NS)
    assert tenure() is None


def test_the_witness_can_be_removed(site):
    wanted = VoterSet(id=2, members=(GW1, GW2))
    site.ask_voters(site.nodes[GW1], wanted)
    assert site.outage_ns(SETTLE_NS) == 0
    assert site.nodes[GW2].core.view.voters == wanted


def test_the_command_ends_the_rules_for_a_gateway_that_will_not_return(site):
    site.do(site.power_cut, GW2)
    site.do(site.start, WITNESS)
    assert site.do(site.run_alone, GW1) == 0
    assert site.codes(GW1) == ["sole_voter"]


@EITHER
def test_both_gateways_must_have_the_key(site, lost, left):
    site.allowing = (left,)
    site.do(site.restart, lost)
    assert site.outage_ns(SETTLE_NS) == 0
    assert not site.paired()
    assert site.codes(left) == ["sole_voter"]


def test_the_gateways_agree_although_the_witness_had_pledged_its_vote():
    site = FallbackSite()
    site.do(site.power_cut, GW2)
    site.do(site.power_cut, WITNESS)
    assert site.do(site.start, GW2) == 0
    assert site.paired() == [GW1, GW2]


def test_only_the_key_gives_a_gateway_a_partner():
    def partners(config):
        return [LeaseParams.from_config(config, name).pledges.partner for name in config.nodes]

    assert partners(edited(KEY)) == [GW2, GW1, 0]
    assert partners(edited()) == [0, 0, 0]


def test_the_lone_takeover_is_a_further_choice():
    choice = {"quorum": "take-over"}
    assert LeaseParams.from_config(edited(choice), "gw1").pledges.lone_takeover
    assert not LeaseParams.from_config(edited(KEY), "gw1").pledges.lone_takeover


@pytest.mark.parametrize(
    "edit",
    [
        {"lease.heartbeat_ms": 30},
        {"nodes.wit": None},
        {"quiet_segments": ["lan", "wan"]},
    ],
    ids=str,
)
def test_the_key_is_refused_where_the_rules_cannot_work(edit):
    edited(edit)
    with pytest.raises(ValueError, match="fallback needs"):
        edited(KEY, edit)
