"""The last gateway keeps forwarding: pledged votes and the emergency command, on real cores."""

from itertools import permutations
from random import Random

import pytest
from msgspec.structs import replace

from cluster.leased.status import _voter_conditions
from hafw.base.ipc.messages import Placement
from hafw.config.sections import VoterSet
from tests.simulation.lease_node import LEASE_NS, MS
from tests.simulation.pledge_schedule import MISTAKES, PARAMS, PLEDGES, PledgeWorld

GW1, GW2, WITNESS = 1, 2, 9
SETTLE_NS = 10 * LEASE_NS
PATIENT = replace(PARAMS, absent_ns=10**12, reboot_ns=10**13)
"""Settings under which only an orderly stop causes a pledge."""
CAUGHT_BY = {"voters_change": 1, "pledge_forgotten": 2}
"""The seed that catches a mistake if seed 0 does not, from `pledge_schedule --table`."""


class Site(PledgeWorld):
    """Two gateways and a witness that have elected gw1."""

    def __init__(self, params=PARAMS, *, groups=1, witness_params=...):
        super().__init__(Random(1), gateways=(GW1, GW2), witnesses=(WITNESS,), groups=groups)
        self.pledges = params if witness_params is ... else witness_params
        self.start(self.nodes[WITNESS])
        self.pledges = params
        self.do(self.start, GW1)
        self.do(self.start, GW2)
        assert self.served_by([GW1])

    def do(self, action, *nodes):
        """Apply an action to the nodes at once, and return for how long a group had no holder."""
        for node in nodes:
            action(self.nodes[node])
        return self.outage_ns(SETTLE_NS)

    def outage_ns(self, duration_ns):
        outage_ns = 0
        for _ in range(duration_ns // MS):
            self.run(self.now + MS)
            outage_ns += 0 if self.served_by(self.gateways) else MS
        return outage_ns


@pytest.mark.system
@pytest.mark.parametrize("seed", range(20))
def test_one_schedule(seed):
    PLEDGES.run_seed(seed)


@pytest.mark.parametrize("absent", [[GW2], [GW2, WITNESS], [WITNESS, GW2]])
def test_the_sole_voter_hands_over_only_when_the_returning_gateway_votes(absent):
    site = Site()
    for node in absent:
        assert site.do(site.power_cut, node) == 0
    site.carrier(site.nodes[GW1], frozenset({"wan"}))
    assert site.do(site.start, GW2) < LEASE_NS  # Any move waits for the next simulated beacon.
    assert site.served_by([GW2])


def test_a_forced_gateway_keeps_its_group_from_a_peer_without_a_majority():
    world = PledgeWorld(Random(1), gateways=(GW1, GW2, 3, 4), witnesses=(WITNESS,))
    for node in world.nodes.values():
        world.start(node)
    world.run(2 * SETTLE_NS)
    for number in (3, 4, WITNESS):
        world.power_cut(world.nodes[number])
    world.run(world.now + SETTLE_NS)
    world.run_alone(world.nodes[GW1])
    world.run(world.now + SETTLE_NS)
    world.carrier(world.nodes[GW1], frozenset({"wan"}))
    for _ in range(SETTLE_NS // MS):
        world.run(world.now + MS)
        assert world.served_by([GW1])


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("first", range(0, 30_000, 1000))
def test_many_more_schedules(first):
    assert (
        sum(len(world.takeovers) for world in PLEDGES.run_many(range(first, first + 1000))) > 1000
    )


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_planted_mistake_is_caught(mistake):
    count, message = PLEDGES.first_caught(mistake, 2000, CAUGHT_BY.get(mistake, 0))
    assert count
    assert any(words in message for words in ("both a", "opened under", "contiguous")), message


@pytest.mark.parametrize(("first", "second"), list(permutations((GW2, WITNESS))))
def test_the_active_gateway_outlives_both_other_nodes_and_its_own_reboot(first, second):
    site = Site()
    assert site.do(site.power_cut, first) == 0
    assert site.do(site.power_cut, second) == 0
    site.do(site.power_cut, GW1)
    site.do(site.start, GW1)
    assert site.served_by([GW1])
    assert site.do(site.start, first) == 0
    assert site.do(site.start, second) == 0
    assert site.votes_in_full()
    assert site.do(site.power_cut, GW1) < 2 * LEASE_NS


@pytest.mark.parametrize("params", [None, replace(PARAMS, enabled=False)], ids=["old", "strict"])
def test_one_older_or_strict_node_keeps_the_rules_off_even_while_it_is_absent(params):
    site = Site(witness_params=params)
    site.do(site.power_cut, GW1, GW2, WITNESS)
    site.do(site.start, GW1, GW2)
    assert site.votes_in_full()
    site.do(site.stop, GW2)
    assert not site.served_by([GW1])


@pytest.mark.parametrize("params", [PARAMS, PATIENT], ids=["pledged", "not pledged"])
@pytest.mark.parametrize(("stops", "stays"), list(permutations((GW1, GW2))))
def test_either_gateway_may_stop_while_the_witness_is_down(params, stops, stays):
    site = Site(params, groups=2)
    site.move(site.nodes[GW1], GW2, 0, group=2)
    site.outage_ns(SETTLE_NS)
    assert site.do(site.power_cut, WITNESS) == 0
    assert site.do(site.stop, stops) < LEASE_NS / 2
    assert site.nodes[stops].core is None
    assert site.served_by([stays])


@pytest.mark.parametrize("how", ["stop", "power_cut"])
def test_the_backup_may_stop_just_as_the_witness_goes(how):
    site = Site(PATIENT)
    getattr(site, how)(site.nodes[WITNESS])
    assert site.do(site.stop, GW2) == 0


def test_a_stopping_witness_chooses_the_holder_of_two_gateways_that_are_cut_apart():
    site = Site()
    site.move(site.nodes[GW1], GW2, 0)
    site.outage_ns(SETTLE_NS)
    site.cut({(GW1, GW2), (GW2, GW1)})
    assert site.outage_ns(SETTLE_NS) == 0
    assert site.do(site.stop, WITNESS) == 0
    assert site.sole_voters() == [GW2]


def test_a_stop_in_a_whole_cluster_takes_less_than_a_heartbeat():
    site = Site()
    site.stop(site.nodes[GW2])
    site.run(site.now + site.heartbeat_ns)
    assert site.nodes[GW2].core is None


def test_the_right_follows_a_switchover():
    site = Site()
    site.do(site.power_cut, WITNESS)
    site.move(site.nodes[GW1], GW2, 0)
    site.outage_ns(SETTLE_NS)
    assert site.sole_voters() == [GW2]
    assert site.do(site.power_cut, GW1) == 0


def test_a_rebooting_gateway_gets_more_time():
    site = Site()
    site.do(site.stop, GW2)
    assert site.votes_in_full()
    site.outage_ns(PARAMS.reboot_ns)
    assert site.sole_voters() == [GW1]


@pytest.mark.parametrize(
    ("order", "gap_ns"),
    [(order, 20 * MS) for order in permutations((GW1, GW2, WITNESS))]
    + [((GW2, GW1, WITNESS), 2 * PARAMS.reboot_ns)],
)
def test_a_planned_stop_of_all_nodes_keeps_the_ordinary_majority(order, gap_ns):
    site = Site()
    for node in order:
        site.stop(site.nodes[node])
        site.run(site.now + gap_ns)
    site.run(site.now + 2 * LEASE_NS)
    assert not site.reports()
    assert not any(node.record.pledge.is_engaged for node in site.nodes.values())


def test_a_dead_voter_can_be_removed_during_a_pledge():
    site = Site()
    site.do(site.power_cut, GW2)
    wanted = VoterSet(id=2, members=(GW1, WITNESS))
    site.ask_voters(site.nodes[WITNESS], wanted)
    assert site.outage_ns(SETTLE_NS) == 0
    assert site.nodes[GW1].core.view.voters == wanted


def test_the_command_is_refused_while_a_voter_hears_an_active_gateway():
    site = Site()
    site.cut({(GW1, GW2), (GW2, GW1)})
    site.outage_ns(SETTLE_NS)
    site.do(site.run_alone, GW2, WITNESS)
    assert not site.sole_voters()
    assert site.served_by([GW1])


def test_the_command_frees_a_vote_that_is_pledged_to_a_dead_gateway():
    site = Site()
    site.do(site.power_cut, GW2)
    site.do(site.power_cut, GW1)
    site.do(site.start, GW2)
    assert not site.served_by([GW2])
    site.do(site.run_alone, GW2)
    assert site.served_by([GW2])
    assert site.do(site.start, GW1) == 0
    assert site.votes_in_full()


@pytest.mark.parametrize(("first", "second"), list(permutations((GW1, WITNESS))))
def test_a_forced_gateway_survives_a_reboot_and_takes_on_new_machines(first, second):
    site = Site()
    site.do(site.reinstall, GW1, WITNESS)
    site.stand(site.nodes[GW2], Placement({}, [], [GW2]))
    site.do(site.run_alone, GW2)
    assert site.served_by([GW2])
    site.do(site.stop, GW2)
    site.do(site.start, GW2)
    assert site.do(site.start, first) == 0
    assert not site.reports()[GW2].forced
    assert site.do(site.start, second) == 0
    assert site.votes_in_full()
    assert site.do(site.power_cut, GW2) < 2 * LEASE_NS


@pytest.mark.parametrize("witness_lives", [True, False])
def test_a_split_brain_after_a_wrong_command_ends_on_contact(witness_lives):
    site = Site()
    site.eras_lost = True
    site._check_exclusive = lambda _node, _group: None
    site.isolate(GW2)
    site.outage_ns(SETTLE_NS)
    if not witness_lives:
        site.power_cut(site.nodes[WITNESS])
    site.do(site.run_alone, GW2)
    assert site.served_by([GW1])
    assert site.served_by([GW2])
    site.cut(())
    site.run(site.now + 2 * LEASE_NS)
    assert not (site.served_by([GW1]) and site.served_by([GW2]))
    del site._check_exclusive
    site.outage_ns(SETTLE_NS)
    assert site.served_by([GW1, GW2])


def break_disk(node):
    node.disk_fails = True


def repair_disk(node):
    node.disk_fails = False


@pytest.mark.parametrize("fault", ["disk_fails", "disk_hangs"])
def test_a_gateway_takes_no_pledge_that_its_disk_could_not_give_back(fault):
    site = Site()
    setattr(site.nodes[GW1], fault, True)
    assert site.do(site.power_cut, WITNESS) == 0
    assert site.do(site.start, WITNESS) == 0
    assert site.do(site.power_cut, GW1) < 2 * LEASE_NS


def test_the_alarm_about_an_abandoned_write_ends_with_the_repair():
    site = Site()
    site.do(break_disk, GW1)
    site.do(site.power_cut, WITNESS)
    site.do(site.start, WITNESS)
    assert site.nodes[GW1].core.voters.error
    site.do(repair_disk, GW1)
    assert site.outage_ns(SETTLE_NS) == 0
    assert not site.nodes[GW1].core.voters.error


@pytest.mark.parametrize(("first", "second"), list(permutations((GW2, WITNESS))))
def test_a_holder_without_a_stored_era_outlasts_the_stop_of_its_last_voter(first, second):
    site = Site(PATIENT)
    site.do(break_disk, GW1)
    assert site.do(site.restart, first) == 0
    assert site.do(site.power_cut, first) == 0
    assert site.do(site.stop, second) == 0
    assert site.do(site.start, first, second) == 0
    assert site.do(repair_disk, GW1) + site.outage_ns(SETTLE_NS) == 0
    assert site.votes_in_full()


def test_a_sole_voter_that_cannot_vote_for_a_successor_keeps_its_group():
    site = Site()
    site.do(site.power_cut, GW2)
    site.do(break_disk, GW1)
    site.do(site.start, GW2)
    site.move(site.nodes[GW1], GW2, 0)
    assert site.outage_ns(SETTLE_NS) == 0
    site.carrier(site.nodes[GW1], frozenset({"wan"}))
    assert site.outage_ns(SETTLE_NS) == 0


def test_a_repaired_disk_does_not_bring_an_outdated_pledge_into_force():
    site = Site()
    site.do(break_disk, WITNESS)
    site.isolate(GW2)
    site.outage_ns(SETTLE_NS)
    site.cut(())
    site.outage_ns(SETTLE_NS)
    site.do(site.power_cut, GW1)
    assert site.do(repair_disk, WITNESS) + site.outage_ns(SETTLE_NS) == 0


def test_a_downgraded_gateway_frees_a_voter_that_missed_the_end_of_its_pledge():
    site = Site()
    site.do(site.power_cut, GW2)
    site.do(site.power_cut, WITNESS)
    site.pledges = None
    site.do(site.start, GW2)
    assert not site.nodes[GW1].record.pledge.is_engaged
    site.do(site.restart, GW1)
    site.pledges = PARAMS
    site.do(site.start, WITNESS)
    assert site.do(site.power_cut, GW1) < 2 * LEASE_NS


@pytest.mark.parametrize("witness_lives", [True, False])
def test_the_command_needs_no_disk(witness_lives):
    site = Site(PATIENT)
    site.do(break_disk, GW2)
    site.do(site.restart, WITNESS)
    site.do(site.power_cut, GW1, *([] if witness_lives else [WITNESS]))
    assert not site.served_by([GW2])
    assert site.do(site.run_alone, GW2) < LEASE_NS
    assert site.do(site.start, WITNESS) == 0
    assert site.do(site.start, GW1) == 0
    assert site.votes_in_full()


def test_the_command_starts_a_sole_voter_that_has_rebooted_with_a_failed_disk():
    site = Site()
    site.do(site.power_cut, GW2)
    site.do(break_disk, GW1)
    site.do(site.restart, GW1)
    site.do(site.start, GW2)
    assert site.do(site.run_alone, GW1) < LEASE_NS
    assert site.do(repair_disk, GW1) + site.outage_ns(SETTLE_NS) == 0
    assert site.votes_in_full()


def test_an_emergency_whose_end_could_not_be_stored_does_not_resume_on_the_failed_disk():
    site = Site()
    site.do(site.power_cut, GW1, WITNESS)
    site.do(site.run_alone, GW2)
    site.do(break_disk, GW2)
    site.do(site.start, GW1, WITNESS)
    site.isolate(GW2)
    site.do(site.restart, GW2)
    assert site.nodes[GW2].record.pledge.forced
    assert site.served_by([GW1])
    assert not site.served_by([GW2])


def test_a_permission_to_run_alone_that_cannot_be_removed_is_reported_until_it_is_gone():
    def is_reported():
        conditions = _voter_conditions(site.nodes[GW2].core, 0)
        return "run_alone_still_stored" in {condition.code for condition in conditions}

    site = Site()
    site.do(site.power_cut, GW1, WITNESS)
    site.do(site.run_alone, GW2)
    site.do(break_disk, GW2)
    assert not is_reported()
    site.do(site.start, GW1, WITNESS)
    assert is_reported()
    site.do(site.restart, GW2)
    assert is_reported()
    site.do(repair_disk, GW2)
    site.outage_ns(SETTLE_NS)
    assert not is_reported()
    site.isolate(GW2)
    site.do(site.restart, GW2)
    assert site.served_by([GW1])
    assert not site.served_by([GW2])
