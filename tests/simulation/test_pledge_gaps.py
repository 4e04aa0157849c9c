"""The last gateway stays protected when voters are replaced, removed, slow, flapping or cloned.

The last test plants a mistake in each rule, and requires that one of the others then fails.
"""

from functools import partial
from itertools import permutations

import pytest
from msgspec.structs import replace

from cluster.lease import lockout, pledges
from cluster.lease.absence import AbsenceTimers
from cluster.lease.events import Reconfigured
from cluster.lease.lockout import LockoutWatch
from cluster.lease.pledges import Pledges
from cluster.leased.status import _pledge_conditions
from hafw.config.sections import VoterSet
from tests.simulation import fallback_schedule
from tests.simulation.lease_node import LEASE_NS
from tests.simulation.pledge_schedule import PARAMS
from tests.simulation.test_fallback import FallbackSite
from tests.simulation.test_pledges import GW1, GW2, PATIENT, SETTLE_NS, WITNESS, Site, break_disk

SLOW = replace(PARAMS, absent_ns=4 * SETTLE_NS, reboot_ns=40 * SETTLE_NS)
"""Settings under which several steps of a test fit into the wait for an absent voter."""
EITHER_VOTER = pytest.mark.parametrize(("first", "second"), list(permutations((GW2, WITNESS))))


def codes(site, number):
    node = site.nodes[number]
    return [found.code for found in _pledge_conditions(node.core, node.local(site.now))]


def change_voters(site, *members):
    node = site.nodes[GW1]
    wanted = VoterSet(id=node.core.view.voters.id + 1, members=members)
    site.ask_voters(node, wanted)
    assert site.outage_ns(SETTLE_NS) == 0
    assert node.core.view.voters == wanted


def long_without_witness():
    site = Site(SLOW)
    site.do(site.power_cut, WITNESS)
    site.outage_ns(SLOW.absent_ns)
    assert site.sole_voters() == [GW1]
    return site


# ---- replaced and removed voters ----------------------------------------------------------------


@EITHER_VOTER
def test_a_new_machine_pledges_while_the_third_node_is_absent(first, second):
    site = Site()
    site.do(site.power_cut, first)
    site.do(site.reinstall, second)
    assert site.do(site.start, second) == 0
    assert site.do(site.power_cut, second) == 0


def test_a_forced_gateway_does_not_vouch_for_a_strict_witness():
    site = Site(witness_params=replace(PARAMS, enabled=False))
    site.do(site.reinstall, GW2, WITNESS)
    site.do(site.run_alone, GW1)
    assert site.do(site.start, GW2) == 0
    assert not site.nodes[GW2].record.pledge.agreed


@EITHER_VOTER
def test_two_voters_always_pledge(first, second):
    site = Site(PATIENT)
    site.do(site.power_cut, first)
    change_voters(site, GW1, second)
    assert codes(site, second) == ["two_voters"]
    assert site.do(site.power_cut, second) == 0
    assert codes(site, GW1) == ["sole_voter"]
    assert site.do(site.start, first, second) == 0
    change_voters(site, GW1, GW2, WITNESS)
    assert site.votes_in_full()
    assert site.do(site.power_cut, GW1) < 2 * LEASE_NS


def test_the_fallback_outlasts_the_removal_of_the_witness():
    site = FallbackSite()
    site.do(site.power_cut, WITNESS)
    change_voters(site, GW1, GW2)
    assert site.paired() == [GW1, GW2]
    site.do(site.start, WITNESS)
    change_voters(site, GW1, GW2, WITNESS)
    assert site.votes_in_full()


def test_the_only_gateway_among_the_voters_keeps_its_pledge_over_a_reboot():
    site = Site()
    site.do(site.power_cut, GW2)
    change_voters(site, GW1, WITNESS)
    site.do(site.stop, GW1)
    site.do(site.power_cut, WITNESS)
    site.do(site.start, GW1)
    assert site.served_by([GW1])


# ---- the wait for an absent voter ---------------------------------------------------------------


@EITHER_VOTER
def test_nobody_is_waited_for_after_a_brief_return(first, second):
    site = long_without_witness()
    site.do(site.start, WITNESS)
    assert site.votes_in_full()
    site.power_cut(site.nodes[first])
    site.outage_ns(3 * LEASE_NS)
    assert site.do(site.power_cut, second) == 0


def test_absences_add_up():
    site = Site(SLOW)
    for _ in range(2):
        site.cut(())
        site.outage_ns(2 * LEASE_NS)
        site.isolate(WITNESS)
        site.outage_ns(3 * SETTLE_NS)
    assert site.do(site.power_cut, GW2) == 0


def test_the_whole_wait_applies_again_after_a_lasting_return():
    site = long_without_witness()
    site.do(site.start, WITNESS)
    site.outage_ns(SLOW.absent_ns)
    site.do(site.power_cut, WITNESS)
    assert site.votes_in_full()


def test_a_rebooted_gateway_does_not_wait_again_after_its_failback():
    site = long_without_witness()
    site.do(site.stop, GW1)
    site.do(site.start, GW1)
    site.move(site.nodes[GW2], GW1, 0)
    site.outage_ns(SETTLE_NS)
    assert site.do(site.power_cut, GW2) == 0


# ---- slow disks ---------------------------------------------------------------------------------


@pytest.mark.parametrize(("params", "stops"), [(PARAMS, GW1), (PATIENT, GW1), (PATIENT, GW2)])
def test_a_stopping_node_waits_for_its_disk_while_the_site_depends_on_it(params, stops):
    site = Site(params)
    site.do(site.power_cut, WITNESS)
    site.nodes[stops].voters_least_ns = 2 * params.leave_ns_max
    assert site.do(site.stop, stops) + site.outage_ns(3 * SETTLE_NS) < LEASE_NS / 2
    assert site.nodes[stops].core is None


def test_the_wait_for_a_disk_that_hangs_is_bounded():
    site = Site(replace(PARAMS, needed_ns_max=2 * SETTLE_NS))
    site.do(site.power_cut, WITNESS)
    site.nodes[GW1].disk_hangs = True
    site.do(site.stop, GW1)
    assert site.nodes[GW1].core is not None
    site.outage_ns(SETTLE_NS + LEASE_NS)
    assert site.nodes[GW1].core is None


def test_a_failed_disk_is_not_waited_for():
    site = Site()
    site.do(site.power_cut, WITNESS)
    site.do(break_disk, GW1)
    site.do(site.stop, GW1)
    assert site.nodes[GW1].core is None


def test_a_node_that_no_gateway_needs_does_not_wait_long():
    site = Site()
    site.do(site.power_cut, GW2)
    site.nodes[GW1].disk_hangs = True
    site.do(site.stop, GW1)
    assert site.nodes[GW1].core is None


@pytest.mark.parametrize(("stops", "unreachable"), list(permutations((GW1, GW2, WITNESS), 2)))
def test_a_node_does_not_wait_long_for_a_voter_that_only_it_has_lost(stops, unreachable):
    site = Site(PATIENT)
    site.cut({(stops, unreachable), (unreachable, stops)})
    site.outage_ns(SETTLE_NS)
    site.do(site.stop, stops)
    assert site.nodes[stops].core is None
    assert site.outage_ns(SETTLE_NS) == 0


@pytest.mark.parametrize("params", [PARAMS, PATIENT], ids=["pledged", "not pledged"])
def test_a_stopping_gateway_waits_while_both_disks_are_slow(params):
    site = Site(params)
    site.do(site.power_cut, WITNESS)
    for number in (GW1, GW2):
        site.nodes[number].voters_least_ns = 2 * params.leave_ns_max
    assert site.do(site.stop, GW1) + site.outage_ns(4 * SETTLE_NS) < LEASE_NS / 2
    assert site.nodes[GW1].core is None


# ---- the fallback changes live ------------------------------------------------------------------


def set_fallback(world, node, *, enabled):
    """Change the key in one gateway's cluster.yaml, without a restart."""
    others = set(world.allowing) - {node.id}
    world.allowing = others | {node.id} if enabled else others
    params = replace(PARAMS, partner=GW1 + GW2 - node.id if enabled else 0)
    file = world.first_file(node)
    event = Reconfigured(file.groups, None, file.digest, node.faults, params)
    world._event(node, node.process, event)


class SiteWithoutKey(FallbackSite):
    allowing = ()


def test_the_fallback_is_turned_on_and_off_without_the_witness():
    site = SiteWithoutKey()
    site.do(site.power_cut, WITNESS)
    for enabled in (True, False, True):
        assert site.do(partial(set_fallback, site, enabled=enabled), GW1, GW2) == 0
        assert codes(site, GW2) == ["two_node_fallback" if enabled else "sole_voter"]
    assert site.do(site.power_cut, GW1) < 2 * LEASE_NS


def test_a_survivor_keeps_forwarding_when_the_fallback_is_turned_off():
    site = FallbackSite()
    site.do(site.power_cut, WITNESS)
    site.do(site.power_cut, GW2)
    assert site.do(partial(set_fallback, site, enabled=False), GW1) == 0
    assert codes(site, GW1) == ["two_node_fallback", "vote_pledged"]
    assert site.do(site.start, GW2) == 0
    assert codes(site, GW1) == ["sole_voter"]


class LiveKeySchedule(fallback_schedule.Schedule):
    """A schedule in which about every third fault changes the key on a running gateway."""

    def __init__(self, seed):
        super().__init__(seed)
        self.kinds += ["change_key_live"] * 4

    def _change_key_live(self):
        node = self.world.nodes[self.rng.choice((GW1, GW2))]
        set_fallback(self.world, node, enabled=node.id not in self.world.allowing)


@pytest.mark.parametrize("seed", range(5))
def test_one_schedule_with_live_changes(seed):
    LiveKeySchedule(seed).run()


# ---- clones -------------------------------------------------------------------------------------


@pytest.fixture(autouse=True)
def short_silence(monkeypatch):
    monkeypatch.setattr(lockout, "UNHEARD_NS", 3 * LEASE_NS)


class ClonedSite(Site):
    """A site in which a clone takes a node's place, while the original still listens."""

    original = None

    def start_clone(self, node):
        self.original = node.core
        self.restart(node)

    def stop_clone(self, node):
        self.kill(node)
        node.core = self.original
        self.pump(node)

    def should_restart(self):
        node = self.nodes[self.original.params.node_id]
        return self.original.lockout.should_restart(node.local(self.now))

    def locked_out(self, number):
        node = self.nodes[number]
        return node.core.lockout.locked_out(node.local(self.now))

    def _deliver(self, peer, sent):
        original = self.original
        if original and original.params.node_id == peer.id and peer.core is not original:
            original.handle(sent[0], now_ns=peer.local(self.now))
        super()._deliver(peer, sent)


@pytest.mark.parametrize("cloned", [GW2, WITNESS])
def test_the_original_restarts_once_its_clone_is_gone(cloned):
    site = ClonedSite()
    assert site.do(site.start_clone, cloned) == 0
    assert not site.should_restart()
    assert site.original.view.peers[GW1].typical_rtt_ns < LEASE_NS
    assert site.do(site.stop_clone, cloned) == 0
    assert site.locked_out(GW1) == site.locked_out(cloned) == [cloned]
    assert site.should_restart()
    assert site.do(site.restart, cloned) == 0
    assert site.locked_out(GW1) == site.locked_out(cloned) == []
    assert site.do(site.power_cut, GW1) < 2 * LEASE_NS


def test_the_original_stays_out_while_its_clone_may_vote_behind_a_partition():
    site = ClonedSite()
    site.do(site.start_clone, WITNESS)
    site.isolate(GW2)
    site.do(site.stop_clone, WITNESS)
    assert not site.should_restart()


def test_an_original_that_forwards_is_not_restarted():
    site = ClonedSite()
    site.eras_lost = True  # The clone uses epochs that the original does not know.
    site.do(site.power_cut, WITNESS)
    change_voters(site, GW1, GW2)
    site.do(site.start_clone, GW1)
    site.do(site.stop_clone, GW1)
    assert site.served_by([GW1])
    assert site.locked_out(GW1) == [GW1]
    assert not site.should_restart()


# ---- planted mistakes ---------------------------------------------------------------------------


def returns(value):
    return lambda *_arguments: value


def refills_at_once(timers, voters, present, now_ns, update=AbsenceTimers.update):
    for node in present:
        timers.allow(node, SLOW.absent_ns)
    update(timers, voters, present, now_ns)


def never_refills(timers, voters, present, now_ns, update=AbsenceTimers.update):
    for node in timers._unreliable:
        timers.allow(node, 0)
    update(timers, voters, present, now_ns)


def waits_for_other_voters(timers):
    return any(map(timers.is_overdue, timers.absent))


def needs_an_absent_voter(owner, *arguments, wants=Pledges._wants_pledge):
    return bool(owner._absences.absent) and wants(owner, *arguments)


def forgets_partner(owner, params, configure=Pledges.configure):
    configure(owner, params)
    owner._last_partner = params.partner


MISTAKES = {
    "agreement_not_inherited": (
        (pledges, "_vouches", returns(False)),
        partial(test_a_new_machine_pledges_while_the_third_node_is_absent, WITNESS, GW2),
    ),
    "forced_gateway_vouches": (
        (pledges, "_vouches", lambda peer: peer.pledge.asks),
        test_a_forced_gateway_does_not_vouch_for_a_strict_witness,
    ),
    "two_voters_vote_in_full": (
        (Pledges, "_wants_pledge", needs_an_absent_voter),
        partial(test_two_voters_always_pledge, WITNESS, GW2),
    ),
    "removed_witness_is_awaited": (
        (Pledges, "_is_witness_overdue", lambda owner: owner._absences.is_overdue(WITNESS)),
        test_the_fallback_outlasts_the_removal_of_the_witness,
    ),
    "pledge_given_back_for_nobody": (
        (Pledges, "_has_other_candidate", returns(True)),
        test_the_only_gateway_among_the_voters_keeps_its_pledge_over_a_reboot,
    ),
    "contact_restarts_the_wait": (
        (AbsenceTimers, "update", refills_at_once),
        test_absences_add_up,
    ),
    "unreliable_voter_is_relied_on": (
        (AbsenceTimers, "wait_is_over", waits_for_other_voters),
        partial(test_nobody_is_waited_for_after_a_brief_return, GW2, WITNESS),
    ),
    "unreliable_for_ever": (
        (AbsenceTimers, "update", never_refills),
        test_the_whole_wait_applies_again_after_a_lasting_return,
    ),
    "successor_waits_again": (
        (AbsenceTimers, "stop_waiting", returns(None)),
        test_a_rebooted_gateway_does_not_wait_again_after_its_failback,
    ),
    "stop_is_always_short": (
        (Pledges, "_longest_stay_ns", returns(PARAMS.leave_ns_max)),
        partial(test_a_stopping_node_waits_for_its_disk_while_the_site_depends_on_it, PARAMS, GW1),
    ),
    "stop_is_always_long": (
        (Pledges, "_longest_stay_ns", returns(PARAMS.needed_ns_max)),
        test_a_node_that_no_gateway_needs_does_not_wait_long,
    ),
    "stop_waits_without_a_request": (
        (Pledges, "_may_need_vote", returns(True)),
        partial(test_a_node_does_not_wait_long_for_a_voter_that_only_it_has_lost, GW2, WITNESS),
    ),
    "key_needs_a_restart": (
        (Pledges, "configure", returns(None)),
        test_the_fallback_is_turned_on_and_off_without_the_witness,
    ),
    "survivor_loses_the_rules": (
        (Pledges, "configure", forgets_partner),
        test_a_survivor_keeps_forwarding_when_the_fallback_is_turned_off,
    ),
    "running_clone_is_displaced": (
        (LockoutWatch, "_has_lost_other_machine", returns(True)),
        partial(test_the_original_restarts_once_its_clone_is_gone, WITNESS),
    ),
    "one_voter_is_evidence": (
        (LockoutWatch, "_hears_all_voters", returns(True)),
        test_the_original_stays_out_while_its_clone_may_vote_behind_a_partition,
    ),
    "holder_restarts": (
        (LockoutWatch, "_holds_a_group", returns(False)),
        test_an_original_that_forwards_is_not_restarted,
    ),
}
"""For each mistake, the patch that plants it and the test that must catch it."""


@pytest.mark.system
@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_planted_mistake_is_caught(mistake, monkeypatch):
    patch, test = MISTAKES[mistake]
    monkeypatch.setattr(*patch)
    with pytest.raises(AssertionError):
        test()
