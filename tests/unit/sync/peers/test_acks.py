"""Test how the flows at risk and the replication delay follow from peers' acknowledgements."""

import pytest

from sync.peers.acks import DELAY_WINDOW_S, AckTracker

GW2, GW3 = 2, 3


def ledger(size=8, before=100):
    """Return a tracker that has sent four datagrams, with 1, 2, 0 and 3 new flows."""
    book = AckTracker(size, before)
    for seq, published in enumerate((101, 103, 103, 106), 1):
        book.sent(seq, published, now=seq / 10)
    return book


def test_a_flow_is_at_risk_until_the_peer_has_it():
    book = ledger()
    assert book.at_risk(GW2) == 6, "it never spoke of this session"
    risks = []
    for seq in (0, 1, 2, 3, 4):
        book.on_ack(GW2, seq, 0.0, now=1.0)
        risks.append(book.at_risk(GW2))
    assert risks == [6, 5, 3, 3, 0]
    assert book.at_risk(GW3) == 6, "each peer for itself"


def test_an_older_or_impossible_word_changes_nothing():
    book = ledger()
    book.on_ack(GW2, 2, 0.0, now=1.0)
    book.on_ack(GW2, 1, 0.0, now=1.0)
    book.on_ack(GW2, 99, 0.0, now=1.0)
    assert book.acked(GW2) == 2
    assert book.at_risk(GW2) == 3


def test_what_left_the_ring_is_a_lower_bound():
    book = ledger(size=2)
    assert book.at_risk(GW2) == 3, "datagram 4 is all that is known to be missing"
    book.on_ack(GW2, 1, 0.0, now=1.0)
    assert book.at_risk(GW2) == 3
    book.on_ack(GW2, 4, 0.0, now=1.0)
    assert book.at_risk(GW2) == 0
    book.sent(5, 107, now=1.0)
    assert book.at_risk(GW2) == 1


def test_the_wait_for_the_beacon_is_no_delay():
    book = ledger()
    book.on_ack(GW2, 4, 0.019, now=0.42)
    p50, p99 = book.delays[GW2].percentiles(0.42)
    assert p50 == p99 == pytest.approx(1.0)
    assert book.delays[GW2].percentiles(0.42 + DELAY_WINDOW_S + 0.1) == (None, None)


def test_percentiles_are_those_of_the_samples():
    book = AckTracker(256, 0)
    for seq in range(1, 101):
        book.sent(seq, 0, now=0.0)
        book.on_ack(GW2, seq, 0.0, now=seq / 1000)
    p50, p99 = book.delays[GW2].percentiles(1.0)
    assert p50 == pytest.approx(51)
    assert p99 == pytest.approx(100)
