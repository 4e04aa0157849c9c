"""Test when dnsmasq's upstream servers count as silent."""

import socket
import struct
from ipaddress import ip_address
from typing import Any

import pytest

from hafw.base.conditions import providers, units
from hafw.features.services.probe_wire import dns_query
from hafw.features.services.upstream_check import (
    IDLE_S,
    Server,
    Silence,
    asked_name,
    is_exchanged_with,
    parse_server,
)
from hafw.features.services.upstream_watch import UpstreamWatch
from hafw.status.causes import find_causes
from hafw.status.condition_rows import problem_row
from tests.unit.hafw.status.test_online import office


def datagram(source, destination, name="example.org"):
    addresses = source.address.packed + destination.address.packed
    udp = struct.pack("!HH4x", source.port, destination.port) + dns_query(1, name)
    if source.address.version == 4:
        return struct.pack("!B8xB2x", 0x45, 17) + addresses + udp
    return struct.pack("!B5xBx", 0x60, 17) + addresses + udp


def failed_at(samples):
    """Return the seconds at which there is a failure, given the names asked in each second."""
    silence = Silence(now=0)
    seconds = []
    for now, names in enumerate(samples):
        silence.on_unanswered(names, now=now)
        if silence.has_failed:
            seconds.append(now)
    return seconds


def test_queries_for_several_names_fail_once_the_last_has_had_time_for_its_answer():
    assert failed_at([[b"%d" % second] for second in range(11)]) == [9, 10]


def test_one_name_that_times_out_is_no_failure():
    assert failed_at([[b"slow", b"slow.lan"]] * 60) == []


def test_one_burst_is_no_failure():
    assert failed_at([[b"a", b"b", b"c"]] + [[]] * 15) == []


def test_evidence_is_outdated_when_nobody_asks():
    silence = Silence(now=0)
    silence.on_unanswered([b"a"], now=5)
    silence.on_unanswered([], now=6)
    assert not silence.is_outdated(now=4 + IDLE_S)
    assert silence.is_outdated(now=5 + IDLE_S)


@pytest.mark.parametrize("prefix", ["192.0.2.", "2001:db8::"])
def test_only_packets_of_the_servers_count(prefix):
    own = Server(ip_address(f"{prefix}1"), 40000)
    server = Server(ip_address(f"{prefix}2"))
    other = Server(ip_address(f"{prefix}3"))
    query = datagram(own, server)
    assert is_exchanged_with([server], query, is_sent=True)
    assert is_exchanged_with([server], datagram(server, own), is_sent=False)
    assert not is_exchanged_with([server], query, is_sent=False)
    assert not is_exchanged_with([other], query, is_sent=True)
    assert not is_exchanged_with([server._replace(port=5353)], query, is_sent=True)
    for length in range(40):
        assert not is_exchanged_with([server], query[:length], is_sent=True)
    assert asked_name(datagram(own, server, "eXample.ORG")) == b"\7example\3org"


class Tap:
    """A tap that has seen one query and its response."""

    def __init__(self, server, name, rcode):
        own = Server(ip_address("192.0.2.1"), 40000)
        response = bytearray(datagram(server, own, name))
        response[30:32] = 0x81, 0x80 | rcode
        self._packets = [
            (datagram(own, server, name), ("wan0", 0, socket.PACKET_OUTGOING)),
            (bytes(response), ("wan0", 0, socket.PACKET_HOST)),
        ]

    def recvfrom(self, _size):
        if not self._packets:
            raise BlockingIOError
        return self._packets.pop(0)


@pytest.mark.parametrize(("rcode", "is_answer"), [(0, True), (3, True), (2, False), (5, False)])
def test_servfail_and_refused_are_no_answers(rcode, is_answer):
    server = Server(ip_address("192.0.2.2"))
    watch = UpstreamWatch(office(), "dns", frozenset)
    watch._servers = frozenset({server})
    for now in range(11):
        tap: Any = Tap(server, f"host{now}.example.org", rcode)
        assert watch._is_still_silent(tap, now) is not is_answer
    assert watch._silence.has_failed is not is_answer


@pytest.mark.parametrize(
    ("value", "address", "port"),
    [
        ("192.0.2.1", "192.0.2.1", 53),
        ("/#/192.0.2.1#5353@eth0", "192.0.2.1", 5353),
        ("fe80::1%eth0", "fe80::1", 53),
    ],
)
def test_server_option_is_parsed(value, address, port):
    assert parse_server(value) == (ip_address(address), port)


def test_silence_follows_from_a_dead_line():
    silent = problem_row("gw1", units.NAME_SERVERS_SILENT(service="dns", groups=["main"]))
    line = problem_row("gw1", providers.PROVIDER_NOT_FORWARDING(provider="isp", ipv6=False))
    assert find_causes([silent, line]) == [{**line, "consequences": [silent]}]
