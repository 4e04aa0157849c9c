"""Test that a replica created from an event and its delta carries real packets.

The tests use strict TCP, in IPv4 and IPv6. Gateway a translates the flows, and the test reads its
events. Gateway b has NAT hooks but no NAT rule, and drops every new or invalid packet, so only a
replica can let a packet through b.
"""

from __future__ import annotations

import socket
import struct
import time

import pytest

from hafw.base.flow import TCP_FLAG_BE_LIBERAL
from hafw.lab.timeouts import IdleTimeout
from sync.conntrack.requests import build_create, clear_liberal, tcp_is_learnt
from tests.support.ct_namespaces import world
from tests.support.ct_traffic import WAIT_S, both_ways, connect, open_socket, path_of

pytestmark = pytest.mark.integration

TCP, UDP = socket.IPPROTO_TCP, socket.IPPROTO_UDP


@pytest.fixture(scope="module")
def net():
    with world() as one:
        yield one


NATS = ("plain", "snat", "dnat", "both")


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize("nat", NATS)
def test_a_tcp_stream_goes_on_through_the_replica(gateways, version, nat):
    opener, answerer = connect(path_of(gateways.net, version, nat), version)
    with opener, answerer:
        both_ways(opener, answerer, 200_000)
        entry = gateways.heard(TCP)
        assert entry.status & 4, "the last event of an established flow says ASSURED"
        gateways.replicate(entry)
        gateways.move_to_b()
        both_ways(opener, answerer, 300_000)

        replica = gateways.requests_b.get(entry.key)
        assert replica is not None
        assert replica.reply == entry.reply
        assert tcp_is_learnt(replica), "an ACK in each direction has passed"
        assert gateways.requests_b.execute([clear_liberal(entry.key)]) == [0]
        both_ways(answerer, opener, 300_000)
        strict = gateways.requests_b.get(entry.key)
        assert strict is not None
        assert strict.tcp is not None
        assert not (strict.tcp.flags_orig | strict.tcp.flags_reply) & TCP_FLAG_BE_LIBERAL
        # The replica still tracks the flow, and sees it close.
        opener.close()
        assert answerer.recv(1) == b""
        answerer.close()
        _wait_for_state(gateways, entry.key, 7)


def _wait_for_state(gateways, key, state):
    patience = IdleTimeout(WAIT_S)
    while True:
        replica = gateways.requests_b.get(key)
        assert replica is not None
        assert replica.tcp is not None
        if replica.tcp.state == state:
            return
        assert not patience.is_over, f"TCP state {replica.tcp.state}, waited for {state}"
        time.sleep(0.02)


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize("nat", NATS)
def test_udp_goes_on_through_the_replica(gateways, version, nat):
    path = path_of(gateways.net, version, nat)
    answerer = open_socket(path.answerer, version, socket.SOCK_DGRAM, path.listen)
    opener = open_socket(path.opener, version, socket.SOCK_DGRAM, path.source)
    with opener, answerer:
        target = (path.target, answerer.getsockname()[1])
        peer = _echo(opener, answerer, target, b"before")
        gateways.replicate(gateways.heard(UDP))
        gateways.move_to_b()
        assert _echo(opener, answerer, target, b"after") == peer, "the same translated source"


def _echo(opener, answerer, target, text):
    opener.sendto(text, target)
    got, peer = answerer.recvfrom(100)
    assert got == text
    answerer.sendto(got[::-1], peer)
    got, source = opener.recvfrom(100)
    assert got == text[::-1]
    assert source[:2] == target, "the answer comes from the address that was asked"
    return peer[0], peer[1]


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize("nat", ["plain", "snat", "both"])
def test_ping_goes_on_through_the_replica(gateways, version, nat):
    path = path_of(gateways.net, version, nat)
    proto = socket.IPPROTO_ICMP if version == 4 else socket.IPPROTO_ICMPV6
    with open_socket(path.opener, version, socket.SOCK_DGRAM, path.source, proto) as opener:
        _ping(opener, version, path.target, 1)
        gateways.replicate(gateways.heard(proto))
        gateways.move_to_b()
        _ping(opener, version, path.target, 2)


def _ping(opener, version, target, sequence):
    request = struct.pack(">BBHHH", 8 if version == 4 else 128, 0, 0, 0, sequence) + b"payload"
    opener.sendto(request, (target, 0))
    answer, source = opener.recvfrom(100)
    assert answer[0] == (0 if version == 4 else 129)
    assert answer[6:] == request[6:]
    assert source[0] == target


@pytest.mark.parametrize("version", [4, 6])
def test_without_the_replica_nothing_passes(gateways, version):
    """This is the control, which shows that the tests above can fail."""
    opener, answerer = connect(path_of(gateways.net, version, "snat"), version)
    with opener, answerer:
        both_ways(opener, answerer, 1000)
        gateways.move_to_b()
        answerer.settimeout(1.0)
        opener.send(b"lost")
        with pytest.raises(TimeoutError):
            answerer.recv(1)


def test_a_replica_whose_reply_is_the_events_would_not_translate(gateways):
    """This is why a creation uses the plain inverse: the kernel silently accepts the other
    form.
    """
    opener, answerer = connect(path_of(gateways.net, 4, "snat"), 4)
    with opener, answerer:
        both_ways(opener, answerer, 1000)
        entry = gateways.heard(TCP)
        assert gateways.requests_b.execute([_wrong_form(entry)]) == [0]
        gateways.move_to_b()
        answerer.settimeout(1.0)
        opener.send(b"lost")
        with pytest.raises(TimeoutError):
            answerer.recv(1)


def _wrong_form(entry):
    """Return a create request whose CTA_TUPLE_REPLY is copied from the event."""
    right = build_create(entry)
    reply = entry.reply
    start = 20 + 52
    nest = bytearray(right[start : start + 52])
    assert nest[2] == 2, "the second attribute is the reply tuple"
    nest[12:16], nest[20:24] = reply.src, reply.dst
    nest[40:42], nest[48:50] = struct.pack(">H", reply.sport), struct.pack(">H", reply.dport)
    return right[:start] + bytes(nest) + right[start + 52 :]
