"""Test how hafwd infers a client's view of a connection from a server's packet."""

from ipaddress import ip_address

from hafw.base.flow import AF_INET, IPPROTO_TCP, FlowEntry, FlowKey, Tuple, hafw_mark
from hafw.features.pickup import GUESSES_MAX, KnownServices

VIP = "198.51.100.254"
OUTSIDE = "203.0.113.7"
INSIDE = "192.0.2.20"


def packet(src, sport, dst, dport):
    ends = ip_address(src).packed, ip_address(dst).packed
    return Tuple(AF_INET, IPPROTO_TCP, *ends, sport, dport)


def entry(orig, reply):
    return FlowEntry(FlowKey(0, packet(*orig)), packet(*reply), 0xE, 60, hafw_mark(1, 1, 1))


def masqueraded(client):
    return entry((client, 40000, OUTSIDE, 25), (OUTSIDE, 25, VIP, 40000))


def guesses(entries, *stray):
    return [guess.key.orig for guess in KnownServices(entries).guess(packet(*stray))]


def test_another_client_shows_the_public_side_of_a_port_forward():
    known = entry(("203.0.113.9", 40000, VIP, 2222), (INSIDE, 22, "203.0.113.9", 40000))
    assert guesses([known], INSIDE, 22, OUTSIDE, 5000) == [packet(OUTSIDE, 5000, VIP, 2222)]


def test_a_masqueraded_client_is_found_by_its_connections_to_other_servers():
    found = guesses([masqueraded(INSIDE)], "203.0.113.9", 25, VIP, 50000)
    assert found == [packet(INSIDE, 50000, "203.0.113.9", 25)]


def test_a_connection_without_nat_is_probed_as_it_is():
    known = entry((INSIDE, 40000, OUTSIDE, 25), (OUTSIDE, 25, INSIDE, 40000))
    assert guesses([known], OUTSIDE, 25, INSIDE, 50000) == [packet(INSIDE, 50000, OUTSIDE, 25)]


def test_nobody_is_probed_for_an_unknown_service_or_another_address():
    assert guesses([masqueraded(INSIDE)], OUTSIDE, 26, VIP, 50000) == []
    assert guesses([masqueraded(INSIDE)], OUTSIDE, 25, "198.51.100.253", 50000) == []


def test_the_probes_for_one_packet_are_limited():
    known = [masqueraded(f"192.0.2.{host}") for host in range(1, 100)]
    assert len(guesses(known, OUTSIDE, 25, VIP, 50000)) == GUESSES_MAX
