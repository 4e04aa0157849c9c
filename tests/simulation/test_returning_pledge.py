"""A sole voter that is cut off while it gives its pledge back keeps the pledge (ADR 0014)."""

import pytest

from cluster.lease.pledges import Pledges
from tests.simulation.lease_node import HEARTBEAT_NS, LEASE_NS, MS
from tests.simulation.test_pledges import GW1, GW2, SETTLE_NS, WITNESS, Site

EITHER_VOTER = pytest.mark.parametrize("absent", [GW2, WITNESS])


def returning(absent, *, write_ns=0):
    """Return a site in which gw1 has just stored the next term, or has begun a slow write."""
    site = Site()
    site.do(site.power_cut, absent)
    gateway = site.nodes[GW1]
    gateway.voters_least_ns = write_ns
    term = gateway.record.pledge.term
    site.start(site.nodes[absent])
    assert site.run_until(lambda: gateway.core.voters.pledge.term > term, 10)
    return site


def has_shown_next_term(site):
    report = site.reports()[GW1]
    return report.term > 0 and not report.sole


@EITHER_VOTER
@pytest.mark.parametrize("after_ms", [0, 30, 60])
def test_a_gateway_that_is_cut_off_before_it_shows_the_next_term_keeps_forwarding(
    absent, after_ms
):
    site = returning(absent)
    site.run(site.now + after_ms * MS)
    site.isolate(GW1)
    assert site.outage_ns(SETTLE_NS) == 0
    assert site.served_by([GW1])


@pytest.mark.parametrize("lost", ["sent", "received"])
def test_a_cut_in_one_direction_does_not_stop_it_either(lost):
    site = returning(WITNESS)
    others = (GW2, WITNESS)
    site.cut({(GW1, node) if lost == "sent" else (node, GW1) for node in others})
    assert site.outage_ns(SETTLE_NS) == 0


def test_a_slow_disk_does_not_make_it_stop_later():
    site = returning(WITNESS, write_ns=3 * LEASE_NS)
    site.isolate(GW1)
    assert site.outage_ns(2 * SETTLE_NS) == 0


@EITHER_VOTER
def test_the_kept_pledge_outlasts_a_reboot_and_is_given_back_later(absent):
    site = returning(absent)
    site.isolate(GW1)
    site.outage_ns(SETTLE_NS)
    site.do(site.power_cut, GW1)
    site.do(site.start, GW1)
    assert site.served_by([GW1])
    site.cut(())
    assert site.outage_ns(SETTLE_NS) == 0
    assert site.votes_in_full()


def test_the_next_term_leaves_at_once_after_a_majority_has_answered():
    site = returning(WITNESS)
    assert site.run_until(lambda: has_shown_next_term(site), 3)
    site.run(site.now + MS)
    site.isolate(GW1)
    assert site.outage_ns(SETTLE_NS) < 2 * LEASE_NS
    assert site.served_by([GW2])


def test_a_gateway_that_has_shown_the_next_term_stops_although_nobody_has_heard_it(monkeypatch):
    """It cannot tell this run from the one above, in which gw2 takes over."""
    site = returning(WITNESS)
    transmit = site._transmit

    def lose_the_next_term(node, peer, sent):
        if has_shown_next_term(site):
            site.isolate(GW1)
        transmit(node, peer, sent)

    monkeypatch.setattr(site, "_transmit", lose_the_next_term)
    site.outage_ns(SETTLE_NS)
    assert not site.served_by([GW1, GW2])
    monkeypatch.undo()
    site.cut(())
    site.outage_ns(SETTLE_NS)
    assert site.served_by([GW1, GW2])


def crash_while_the_earlier_term_is_written_back():
    """The disk changes to the earlier term just as gw1 tries again to give its pledge back."""
    site = returning(WITNESS)
    gateway = site.nodes[GW1]
    assert site.run_until(lambda: not site.sole_voters(), 1)
    gateway.voters_least_ns = 4 * LEASE_NS
    site.isolate(GW1)
    assert site.run_until(site.sole_voters, 2)
    site.cut(())
    assert site.run_until(lambda: gateway.record.pledge.giver, 5)
    site.run(site.now + HEARTBEAT_NS)
    site.isolate(GW1)
    site.restart(gateway)
    site.outage_ns(SETTLE_NS)
    return site


def test_the_next_term_is_not_shown_while_the_disk_may_still_get_the_earlier_one():
    assert crash_while_the_earlier_term_is_written_back().served_by([GW1])


def test_a_gateway_that_ignores_its_pending_write_is_caught(monkeypatch):
    def stored_term(pledges):
        return min(pledges._voters.record.pledge.term, pledges._wanted.term)

    monkeypatch.setattr(Pledges, "_stored_term", stored_term)
    with pytest.raises(AssertionError, match=r"both a|opened under"):
        crash_while_the_earlier_term_is_written_back()
