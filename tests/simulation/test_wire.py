"""A gateway looks on the wire before it acts alone, on real cores."""

from itertools import permutations
from random import Random

import pytest
from msgspec.structs import replace

from cluster.lease import look
from cluster.lease.look import LONG_ROUND_NS, Look, Rounds
from cluster.lease.pledges import Pledges
from cluster.lease.view import NodeView
from cluster.leased.status import _group_conditions, _pledge_conditions
from tests.simulation.lease_node import LEASE_NS, MS, RESTART_WAIT_NS, File
from tests.simulation.pledge_schedule import PledgeWorld
from tests.simulation.wire_schedule import (
    GW1,
    GW2,
    LOOK_NS,
    OVERLAP_NS,
    SEGMENTS,
    STALE_FILES,
    WIRE,
    WITNESS,
    WireWorld,
)

SETTLE_NS = 10 * LEASE_NS


class Site(WireWorld):
    """A cluster with the given files, of which the given nodes have started."""

    def __init__(self, files, *running, fallback=True):
        super().__init__(Random(1), files, fallback=fallback)
        self.do(self.start, *running)

    def do(self, action, *nodes, wait_ns=SETTLE_NS):
        """Apply an action to the nodes at once, and return the holders after a while."""
        for node in nodes:
            action(self.nodes[node])
        return self.wait(wait_ns)

    def wait(self, wait_ns=SETTLE_NS):
        self.run(self.now + wait_ns)
        return self.holders()

    def codes(self, node_id):
        core = self.nodes[node_id].core
        now_ns = self.nodes[node_id].local(self.now)
        found = [*_pledge_conditions(core, now_ns), *_group_conditions(core, 1, now_ns)]
        return {condition.code for condition in found}


def whole_site():
    site = Site("full voting", GW1, WITNESS)
    assert site.do(site.start, GW2) == [GW1]
    assert site.votes_in_full()
    return site


def replaced_gateway(files="stale pledge"):
    site = Site(files, GW2, WITNESS, fallback=False)
    site.isolate(GW1)
    return site


def test_heavy_work_does_not_lengthen_the_lease_of_a_gateway_that_took_over_alone():
    site = whole_site()
    assert site.do(site.power_cut, GW1, WITNESS) == [GW2]
    site.heavy(site.nodes[GW2], SETTLE_NS)
    site.wait(LEASE_NS)
    assert site.do(site.kill, GW2, wait_ns=LEASE_NS) == []


@pytest.mark.parametrize("delay_ms", range(0, 60, 10))
@pytest.mark.parametrize("cut", [(), [(GW2, WITNESS)]])
@pytest.mark.parametrize(("before", "after"), [(1, 1), (8, 8), (8, 1)])
def test_a_gate_that_was_opened_alone_is_found_after_its_daemon_has_restarted(
    delay_ms, cut, before, after
):
    site = whole_site()
    site.nodes[GW2].lease_ns = before * LEASE_NS
    assert site.do(site.restart, GW2, wait_ns=3 * SETTLE_NS) == [GW1]
    site.with_hosts = {GW2}
    site.cut(set(permutations(site.nodes, 2)))
    assert site.run_until(lambda: not site.holders(), 2)
    assert site.run_until(site.holders, 40)
    assert site.wait(delay_ms * MS) == [GW2]
    site.nodes[GW2].lease_ns = after * LEASE_NS
    site.restart(site.nodes[GW2])
    site.cut(cut)
    for _ in range(2 * before * LEASE_NS // MS):
        assert len(site.wait(MS)) <= 1
    assert len(site.wait()) == 1


def test_some_schedules():
    assert sum(world.rounds for world in WIRE.run_many(range(30)))


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_more_schedules():
    assert sum(world.overlaps for world in WIRE.run_many(range(1000)))


# ---- early rounds, as on many segments ----------------------------------------------------------


@pytest.fixture
def early_rounds(monkeypatch):
    """Return the list of the rounds that begin from now on, and make every look start early."""
    monkeypatch.setattr(look, "QUICK_SEGMENTS_MAX", 0)
    begun = []
    begin = Rounds.begin

    def record(*args, **options):
        begun.append(begin(*args, **options))
        return begun[-1]

    monkeypatch.setattr(Rounds, "begin", record)
    return begun


def test_some_schedules_with_early_rounds(early_rounds):
    list(WIRE.run_many(range(30)))
    assert any(not effect.asks_by_arp for effect in early_rounds)


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_more_schedules_with_early_rounds(early_rounds):
    assert sum(world.overlaps for world in WIRE.run_many(range(1000, 2000)))


def test_a_takeover_sends_two_passes_early_and_looks_only_once(early_rounds):
    site = whole_site()
    early_rounds.clear()
    assert site.do(site.power_cut, GW1, WITNESS) == [GW2]
    early = [effect.asks_by_arp for effect in early_rounds if not effect.competes]
    assert early[:3] == [True, True, False]
    later = early_rounds[len(early) :]
    assert len(later) >= look.CLEAR_ROUNDS
    assert all(effect.competes and effect.asks_by_arp and effect.asks_lines for effect in later)


def test_no_round_is_early_if_the_partner_knows_no_copies(early_rounds):
    site = whole_site()
    for node in (GW1, WITNESS):
        site.power_cut(site.nodes[node])
    site.wait(5 * MS)
    partner = site.nodes[GW2].core.view.peers[GW1]
    partner.beat = replace(partner.beat, report=replace(partner.report, spares_arp=False))
    early_rounds.clear()
    assert site.wait() == [GW2]
    assert all(effect.competes for effect in early_rounds)


# ---- stored permissions -------------------------------------------------------------------------


def test_an_outdated_permission_is_not_used_beside_a_holder():
    for files in STALE_FILES:
        site = replaced_gateway(files)
        assert site.do(site.start, GW1) == [GW2]
        assert "vip_answered" in site.codes(GW1)
        rounds = site.rounds
        site.wait(2 * LONG_ROUND_NS)
        assert site.rounds - rounds <= 2


def test_a_gateway_waits_behind_a_port_that_still_blocks():
    site = replaced_gateway()
    site.split(GW1, [GW2])
    assert site.do(site.start, GW1) == [GW2]
    assert "no_neighbour_answers" in site.codes(GW1)
    site.join()
    assert site.wait() == [GW2]


def test_a_permission_does_not_wait_for_a_neighbour_forever(monkeypatch):
    monkeypatch.setattr(look, "PATIENCE_NS", SETTLE_NS)
    site = Site("backup pledged", fallback=False)
    site.with_hosts = set()
    assert site.do(site.start, GW1) == []
    assert site.wait() == [GW1]


def test_the_look_adds_three_rounds_to_a_reboot():
    site = Site("backup pledged", fallback=False)
    assert site.do(site.start, GW1, wait_ns=RESTART_WAIT_NS + LOOK_NS) == [GW1]


@pytest.mark.parametrize("fallback", [False, True])
def test_a_host_delays_a_claim_until_the_command_but_deposes_nobody(fallback):
    site = Site("backup pledged", GW1, fallback=fallback)
    site.has_impostor = True
    assert site.wait() == [GW1]
    assert site.do(site.restart, GW1) == []
    assert site.do(site.run_alone, GW1, wait_ns=LEASE_NS) == [GW1]
    assert site.do(site.restart, GW1) == []


def test_the_command_does_not_override_a_peer_that_knows_the_holder():
    site = replaced_gateway()
    site.cut({(GW1, GW2), (GW2, GW1)})
    site.nodes[GW1].voters_least_ns = 10 * SETTLE_NS  # It stays the sole voter.
    site.do(site.start, GW1)
    assert site.do(site.run_alone, GW1) == [GW2]


def test_requests_that_were_not_sent_prove_nothing():
    site = Site("stale pledge", GW1, fallback=False)
    site.has_old_keys = True
    site.cannot_ask = True
    assert site.do(site.start, GW2, WITNESS) == [GW1]


def test_a_gateway_that_was_unplugged_looks_again():
    site = Site("stale pledge", GW1, fallback=False)
    site.isolate(GW1)
    site.carrier(site.nodes[GW1], SEGMENTS)
    site.do(site.start, GW2, WITNESS)
    site.join()
    assert site.wait() == [GW2]


def test_a_gateway_that_was_suspended_looks_again():
    site = Site("stale pledge", GW1, fallback=False)
    site.isolate(GW1)
    site.pause(site.nodes[GW1], 11_000 * MS)
    site.wait(10_500 * MS)
    assert site.do(site.start, GW2, WITNESS) == [GW2]


def test_a_majority_does_not_claim_beside_a_holder_with_other_keys():
    site = Site("stale pledge", GW1, fallback=False)
    site.has_old_keys = True
    assert site.do(site.start, GW2, WITNESS) == [GW1]


def test_only_one_of_two_gateways_that_look_at_once_claims():
    for delay_ms in range(0, 80, 10):
        for first, second in ((GW1, GW2), (GW2, GW1)):
            site = Site("two permissions", fallback=False)
            site.isolate(GW1)
            site.do(site.start, first, wait_ns=delay_ms * MS)
            assert len(site.do(site.start, second, wait_ns=4 * LEASE_NS)) == 1


def test_a_look_that_was_interrupted_starts_again():
    site = Site("two permissions", fallback=False)
    site.isolate(GW1)
    site.start(site.nodes[GW1])
    site.run_until(lambda: site.rounds == 3, 5)
    site.pause(site.nodes[GW1], 5 * LEASE_NS)
    assert site.do(site.start, GW2) == [GW2]


# ---- the fallback -------------------------------------------------------------------------------


def test_the_backup_takes_over_when_both_other_nodes_die():
    site = whole_site()
    assert site.do(site.power_cut, GW1, WITNESS, wait_ns=2 * LEASE_NS + 2 * LOOK_NS) == [GW2]
    assert site.codes(GW2) == {"took_over_alone"}
    assert not site.nodes[GW2].record.pledge.forced
    assert site.do(site.start, GW1, WITNESS) == [GW2]
    assert site.votes_in_full()


@pytest.mark.parametrize("files", ["backup pledged", "witness pledged"])
@pytest.mark.parametrize("running", [[GW2], [GW2, WITNESS]])
def test_a_backup_boots_while_the_vote_is_pledged_to_a_dead_gateway(files, running):
    assert Site(files, *running, fallback=False).holders() == []
    site = Site(files, *running)
    assert site.holders() == [GW2]
    assert site.do(site.start, GW1, WITNESS) == [GW2]
    assert site.votes_in_full()


def test_an_ordinary_failover_ignores_the_wire():
    site = whole_site()
    site.has_impostor = True
    assert site.do(site.power_cut, GW1, wait_ns=LEASE_NS * 3 // 2) == [GW2]


def test_paired_gateways_move_without_a_look_and_look_during_the_silence():
    site = Site("paired", GW1, GW2)
    [holder] = site.holders()
    rounds = site.rounds
    site.move(site.nodes[holder], 3 - holder, 0)
    assert (site.wait(), site.rounds) == ([3 - holder], rounds)
    assert site.do(site.power_cut, 3 - holder, wait_ns=LEASE_NS * 3 // 2) == [holder]


def test_a_backup_without_neighbours_stays_silent():
    site = whole_site()
    site.split(GW2, [GW1])
    assert site.wait() == [GW1]
    assert "no_neighbour_answers" in site.codes(GW2)


def test_filtered_heartbeats_cause_no_split_brain():
    for site in (whole_site(), Site("paired", GW1, GW2)):
        [holder] = site.holders()
        site.isolate(3 - holder)
        assert site.wait() == [holder]


def test_a_majority_does_not_claim_beside_a_gateway_that_took_over():
    site = whole_site()
    site.isolate(GW2)
    site.pause(site.nodes[GW1], 2 * SETTLE_NS)
    assert site.wait(3 * SETTLE_NS) == [GW2]


def test_a_partner_that_is_heard_but_does_not_grant_is_no_reason_to_skip_the_look():
    site = Site("witness pledged", GW1)
    site.nodes[GW1].voters_least_ns = 10 * SETTLE_NS  # It stays the sole voter.
    [holder] = site.do(site.start, GW2)
    site.pause(site.nodes[holder], SETTLE_NS)
    site.wait(LEASE_NS // 2)  # These heartbeats wait in the holder's socket.
    site.isolate(holder)
    assert site.wait(2 * SETTLE_NS) == [3 - holder]


def test_the_partners_grant_expires_while_a_move_waits():
    site = Site("paired", GW1, GW2)
    [holder] = site.holders()
    old, target = site.nodes[holder], site.nodes[3 - holder]
    site._replicate = returning(None)
    site.move(old, target.id, 0)
    assert site.run_until(lambda: target.core.groups[1].proposer.held, 2)
    site.isolate(holder)
    assert site.run_until(site.holders, 2)
    target.applied[holder, old.syncd_session] = old.published
    assert site.wait() == [holder]


def test_a_gateway_that_hears_its_partner_does_not_take_over():
    site = Site("full voting")
    site.cut({(GW2, GW1)})
    site.with_hosts = {GW2}
    assert site.do(site.start, GW1, GW2, wait_ns=2 * SETTLE_NS) == []


def test_a_gateway_with_old_keys_does_not_take_over():
    site = Site("full voting")
    site.has_old_keys = True
    assert site.do(site.start, GW1, WITNESS) == []


def test_a_gateway_believes_the_witness_that_the_holder_runs():
    site = whole_site()
    site.split(GW2, [GW1, GW2])
    site.cut({(GW1, GW2), (GW2, GW1)})
    assert site.wait() == [GW1]
    assert site.nodes[GW2].record.pledge.term == 1  # Each takeover would have ended a term.


def test_both_gateways_must_have_the_key():
    site = Site("full voting")
    site.allowing = (GW2,)
    site.do(site.start, GW1, GW2, WITNESS)
    assert site.do(site.power_cut, GW1, WITNESS) == []


@pytest.mark.parametrize("lone_takeover", [False, True])
@pytest.mark.parametrize("apart", [GW1, GW2])
def test_only_lone_takeover_allows_two_holders_while_the_witness_runs(apart, lone_takeover):
    site = Site("full voting")
    site.lone_takeover = lone_takeover
    site.do(site.start, GW1, GW2, WITNESS)
    site.split(apart, [GW1, GW2])
    assert site.wait(2 * SETTLE_NS) == ([GW1, GW2] if lone_takeover else [3 - apart])


@pytest.mark.parametrize("has_shown_term", [False, True])
@pytest.mark.parametrize("lone_takeover", [False, True])
def test_a_gateway_is_cut_off_as_it_gives_a_pledge_back(lone_takeover, has_shown_term):
    site = Site("witness pledged")
    site.lone_takeover = lone_takeover
    assert site.do(site.start, GW1, WITNESS) == [GW1]
    site.start(site.nodes[GW2])
    assert site.run_until(lambda: site.nodes[GW1].record.pledge.term > 1, 10)
    if has_shown_term:
        assert site.run_until(lambda: site.reports()[GW1].term > 1, 10)
    site.split(GW1, [GW1])
    assert (GW1 in site.wait()) == (lone_takeover or not has_shown_term)


def test_a_routed_group_is_not_taken_over(monkeypatch):
    monkeypatch.setattr(Site, "first_file", PledgeWorld.first_file)
    assert Site("full voting", GW2).holders() == []


def test_each_part_of_a_split_network_has_a_holder_until_it_heals():
    site = whole_site()
    site.split(GW2, [GW1, GW2])
    assert site.wait() == [GW1, GW2]
    site.join()
    site.cut(())
    assert len(site.wait(OVERLAP_NS)) < 2
    assert len(site.wait()) == 1
    assert site.votes_in_full()


# ---- hosts and ARP proxies ----------------------------------------------------------------------


class ProxiedSite(Site):
    """Paired gateways whose provider answers for the VIP on the WAN."""

    def __init__(self, *running, ignored=(), own_mac=False):
        self.ignored = frozenset(ignored)
        super().__init__("paired", *running)
        self.uses_own_mac = own_mac
        self.has_impostor = True
        self.impostor_segments = {"wan"}

    def first_file(self, node):
        file = super().first_file(node)
        groups = [replace(group, ignore_conflicts=self.ignored) for group in file.groups]
        return File(tuple(groups), file.digest)


def test_a_proxy_on_an_ignored_segment_does_not_stop_a_takeover():
    for own_mac in (False, True):
        for ignored in (["wan"], ["lan", "wan"]):
            site = ProxiedSite(GW1, GW2, ignored=ignored, own_mac=own_mac)
            [holder] = site.holders()
            assert site.do(site.power_cut, holder, wait_ns=LEASE_NS * 3 // 2) == [3 - holder]
        site = ProxiedSite(ignored=["wan"], own_mac=own_mac)
        assert site.do(site.start, GW2) == [GW2]


def test_a_host_stops_a_takeover_only_until_the_witness_returns():
    for own_mac in (False, True):
        site = ProxiedSite(GW1, GW2, ignored=["lan"], own_mac=own_mac)
        [holder] = site.holders()
        assert site.do(site.power_cut, holder) == []
        assert "vip_answered" in site.codes(3 - holder)
        assert site.do(site.start, WITNESS) == [3 - holder]


def test_the_witness_helps_a_gateway_that_has_never_heard_its_partner():
    site = ProxiedSite()
    assert site.do(site.start, GW2) == []
    assert site.do(site.start, WITNESS) == [GW2]


def test_neither_the_witness_nor_the_setting_overrides_the_partners_answer():
    for own_mac in (False, True):
        site = ProxiedSite(GW1, GW2, ignored=["lan", "wan"], own_mac=own_mac)
        [holder] = site.holders()
        site.isolate(holder)
        assert site.do(site.start, WITNESS) == [holder]


def test_an_answer_that_may_be_the_partners_stops_a_takeover_beside_the_witness():
    for ignored in ([], ["wan"], ["lan", "wan"]):
        site = ProxiedSite(GW1, ignored=ignored, own_mac=True)
        site.has_impostor = False
        site.unmarked = {GW1}
        site.isolate(GW1)
        assert site.do(site.start, GW2, WITNESS) == [GW1]


def test_a_host_counts_while_the_witness_knows_a_holder():
    site = ProxiedSite(GW1, WITNESS)
    site.split(GW1, [GW1, GW2])
    site.cut({(GW1, GW2), (GW2, GW1)})
    assert site.do(site.start, GW2) == [GW1]


# ---- planted mistakes ---------------------------------------------------------------------------


def returning(value):
    return lambda *_arguments: value


def misreading(end=Rounds.end, **fields):
    def misread(rounds, result, now_ns, **options):
        end(rounds, replace(result, **fields), now_ns, **options)

    return misread


def never_late(rounds, result, now_ns, end=Rounds.end, **options):
    rounds._sent_ns = now_ns
    end(rounds, result, now_ns, **options)


MISTAKES = [
    (
        Look,
        "_is_obstacle",
        returning(True),
        test_a_proxy_on_an_ignored_segment_does_not_stop_a_takeover,
    ),
    (
        NodeView,
        "reaches_most_voters",
        returning(True),
        test_a_host_stops_a_takeover_only_until_the_witness_returns,
    ),
    (
        Look,
        "_holder_would_mark",
        returning(False),
        test_a_host_stops_a_takeover_only_until_the_witness_returns,
    ),
    (
        Look,
        "_holder_would_mark",
        returning(True),
        test_an_answer_that_may_be_the_partners_stops_a_takeover_beside_the_witness,
    ),
    (
        Look,
        "_peer_knows_holder",
        returning(False),
        test_a_host_counts_while_the_witness_knows_a_holder,
    ),
    (
        Rounds,
        "end",
        misreading(vip=""),
        test_neither_the_witness_nor_the_setting_overrides_the_partners_answer,
    ),
    (
        Look,
        "is_only_obstacle",
        returning(True),
        test_the_command_does_not_override_a_peer_that_knows_the_holder,
    ),
    (Rounds, "end", misreading(unsent=False), test_requests_that_were_not_sent_prove_nothing),
    (
        Look,
        "_may_be_replaced",
        returning(False),
        test_an_outdated_permission_is_not_used_beside_a_holder,
    ),
    (
        Look,
        "_doubts_ports",
        returning(False),
        test_a_gateway_waits_behind_a_port_that_still_blocks,
    ),
    (Look, "is_unplugged", returning(False), test_a_gateway_that_was_unplugged_looks_again),
    (look, "ABSENCE_NS", 10**18, test_a_gateway_that_was_suspended_looks_again),
    (
        Look,
        "on_unreadable",
        returning(None),
        test_a_majority_does_not_claim_beside_a_holder_with_other_keys,
    ),
    (
        Rounds,
        "end",
        misreading(rival=False),
        test_only_one_of_two_gateways_that_look_at_once_claims,
    ),
    (look, "CLEAR_ROUNDS", 1, test_only_one_of_two_gateways_that_look_at_once_claims),
    (Rounds, "end", never_late, test_a_look_that_was_interrupted_starts_again),
    (Rounds, "end", misreading(neighbour=True), test_a_backup_without_neighbours_stays_silent),
    (Rounds, "end", misreading(vip=""), test_filtered_heartbeats_cause_no_split_brain),
    (
        Look,
        "_partner",
        returning(None),
        test_a_majority_does_not_claim_beside_a_gateway_that_took_over,
    ),
    (
        Look,
        "_is_bound",
        returning(True),
        test_a_majority_does_not_claim_beside_a_gateway_that_took_over,
    ),
    (Look, "_is_bound", returning(False), test_an_ordinary_failover_ignores_the_wire),
    (
        Look,
        "_is_granted",
        returning(True),
        test_the_partners_grant_expires_while_a_move_waits,
    ),
    (
        Pledges,
        "on_unverified",
        returning(None),
        test_a_gateway_that_hears_its_partner_does_not_take_over,
    ),
    (
        Pledges,
        "on_unreadable",
        returning(None),
        test_a_gateway_with_old_keys_does_not_take_over,
    ),
    (Pledges, "_partner_silence_ns", returning(SETTLE_NS), test_both_gateways_must_have_the_key),
    (
        Pledges,
        "force_refusal",
        returning(""),
        test_a_gateway_believes_the_witness_that_the_holder_runs,
    ),
    (
        Pledges,
        "_is_overruled",
        returning(False),
        test_each_part_of_a_split_network_has_a_holder_until_it_heals,
    ),
]


@pytest.mark.system
@pytest.mark.parametrize(("owner", "name", "mistake", "case"), MISTAKES)
def test_a_planted_mistake_is_caught(monkeypatch, owner, name, mistake, case):
    monkeypatch.setattr(owner, name, mistake)
    with pytest.raises(AssertionError):
        case()
