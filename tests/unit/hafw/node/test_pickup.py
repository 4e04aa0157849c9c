"""Test when hafwd picks up connections, and whom it probes for a server's packet."""

from dataclasses import replace
from ipaddress import ip_address
from types import SimpleNamespace

import pytest

from hafw.base.flow import (
    AF_INET,
    IPPROTO_TCP,
    TCP_OVER,
    FlowEntry,
    FlowKey,
    TcpState,
    Tuple,
    hafw_mark,
)
from hafw.base.ipc.messages import TakeoverStatus, Tenure
from hafw.features.pickup import GUESSES_MAX, WINDOW_S, KnownServices, Takeover, Takeovers

VIP = "198.51.100.254"
OUTSIDE = "203.0.113.7"
STRANGER = "203.0.113.9"
INSIDE = "192.0.2.20"


def packet(src, sport, dst, dport):
    ends = ip_address(src).packed, ip_address(dst).packed
    return Tuple(AF_INET, IPPROTO_TCP, *ends, sport, dport)


def entry(orig, reply):
    return FlowEntry(FlowKey(0, packet(*orig)), packet(*reply), 0xE, 60, hafw_mark(1, 1, 1))


def masqueraded(client):
    return entry((client, 40000, OUTSIDE, 25), (OUTSIDE, 25, VIP, 40000))


FORWARDED = entry((OUTSIDE, 40000, VIP, 2222), (INSIDE, 22, OUTSIDE, 40000))
ROUTED = entry((INSIDE, 40000, OUTSIDE, 25), (OUTSIDE, 25, INSIDE, 40000))


def guesses(entries, *stray, groups=(1,)):
    return [guess.key.orig for guess in KnownServices(entries, groups).guess(packet(*stray))]


def test_another_connection_shows_the_public_side_of_a_port_forward():
    assert guesses([FORWARDED], INSIDE, 22, OUTSIDE, 5000) == [packet(OUTSIDE, 5000, VIP, 2222)]


def test_a_masqueraded_client_is_found_by_another_connection_to_the_server():
    found = guesses([masqueraded(INSIDE)], OUTSIDE, 25, VIP, 50000)
    assert found == [packet(INSIDE, 50000, OUTSIDE, 25)]


def test_a_connection_without_nat_is_probed_as_it_is():
    assert guesses([ROUTED], OUTSIDE, 25, INSIDE, 50000) == [packet(INSIDE, 50000, OUTSIDE, 25)]


@pytest.mark.parametrize(
    ("example", "stray"),
    [
        (masqueraded(INSIDE), (OUTSIDE, 26, VIP, 50000)),
        (masqueraded(INSIDE), (OUTSIDE, 25, "198.51.100.253", 50000)),
        (masqueraded(INSIDE), (STRANGER, 25, VIP, 50000)),
        (masqueraded(INSIDE), (OUTSIDE, 25, VIP, 445)),
        (ROUTED, (OUTSIDE, 25, "192.0.2.21", 50000)),
        (ROUTED, (OUTSIDE, 25, INSIDE, 22)),
        (FORWARDED, (INSIDE, 22, STRANGER, 50000)),
        (replace(ROUTED, tcp=TcpState(TCP_OVER[0], 0, 0, 0, 0)), (OUTSIDE, 25, INSIDE, 50000)),
    ],
)
def test_nobody_is_probed_unless_the_rules_are_known_to_accept_the_connection(example, stray):
    assert guesses([example], *stray) == []


def test_nobody_is_probed_for_a_group_without_a_window():
    assert guesses([ROUTED], OUTSIDE, 25, INSIDE, 50000, groups=(2,)) == []


def test_the_probes_for_one_packet_are_limited():
    known = [masqueraded(f"192.0.2.{host}") for host in range(1, 100)]
    assert len(guesses(known, OUTSIDE, 25, VIP, 50000)) == GUESSES_MAX


def status(*, from_id=1, has_all_flows=False, fault="", is_active=True):
    """Return the status of node 2, half a second after it has got group 1."""
    tenure = Tenure(7, from_id, 10**9, 10**9, has_all_flows) if is_active else None
    report = TakeoverStatus(1, 7, from_id, fault=fault, tenure=tenure)
    return SimpleNamespace(node_id=2, now_ns=15 * 10**8, takeovers=[report])


@pytest.mark.parametrize(
    ("facts", "has_window"),
    [
        ({}, True),
        ({"has_all_flows": True, "fault": "no carrier on wan"}, True),
        ({"has_all_flows": True}, False),
        ({"from_id": 2}, False),
        ({"from_id": 0}, False),
    ],
)
def test_only_a_takeover_that_may_lack_replicas_needs_a_window(facts, has_window):
    takeovers = Takeovers()
    takeovers.on_status(status(**facts), now=100.5)
    assert takeovers.current == ({1: Takeover(1, 1, 100.0)} if has_window else {})


def test_a_fault_after_a_switchover_opens_no_window():
    takeovers = Takeovers()
    takeovers.on_status(status(has_all_flows=True), now=100.5)
    takeovers.on_status(status(has_all_flows=True, fault="no carrier on wan"), now=101.5)
    assert not takeovers.current


@pytest.mark.parametrize(("now", "is_active"), [(100 + WINDOW_S, True), (102, False)])
def test_a_window_ends_after_its_time_or_with_the_tenure(now, is_active):
    takeovers = Takeovers()
    takeovers.on_status(status(), now=100.5)
    takeovers.on_status(status(), now=101.5)
    assert takeovers.current
    takeovers.on_status(status(is_active=is_active), now=now)
    assert not takeovers.current


def test_a_missed_poll_neither_ends_a_window_nor_prolongs_it():
    takeovers = Takeovers()
    takeovers.on_status(status(), now=100.5)
    takeovers.on_status(None, now=101.5)
    assert takeovers.current
    takeovers.on_status(None, now=100 + WINDOW_S)
    assert not takeovers.current
