"""Test with real packets of every protocol that a replica has complete tuples, NAT and state.

As in `test_ctnetlink_traffic`, the test reads the events of gateway a. Gateway b has only the
entries created from them, and drops new and invalid packets. Both ends use raw sockets for
protocols that the kernel does not implement.
"""

import socket
import struct
from contextlib import contextmanager
from dataclasses import replace

import pytest

from hafw.base.flow import SctpState
from hafw.kernel.netns import entered
from tests.support.ct_namespaces import kernel_tree, world
from tests.support.ct_traffic import (
    CLIENTS,
    COOKIE_ACK,
    COOKIE_ECHO,
    INIT,
    INIT_ACK,
    SACK,
    SERVERS,
    SHUTDOWN,
    SHUTDOWN_ACK,
    SHUTDOWN_COMPLETE,
    TAG_CLIENT,
    TAG_SERVER,
    VIPS,
    WAIT_S,
    both_ways,
    connect,
    family_of,
    open_socket,
    path_of,
    sctp,
)
from tests.support.network import inside

pytestmark = pytest.mark.integration
SCTP, UDPLITE, GRE, ESP, DCCP, OTHER = 132, 136, 47, 50, 33, 253
SILENCE_S = 0.4
versions = pytest.mark.parametrize("version", [4, 6])
nats = pytest.mark.parametrize("nat", ["plain", "snat"])


@pytest.fixture(scope="module")
def net():
    with world() as one:
        yield one


class Raw:
    """Two raw sockets of one protocol, with the address to which each side sends."""

    def __init__(self, net, version, nat, proto):
        translated, plain = CLIENTS[version]
        source = translated if nat == "snat" else plain
        seen = VIPS[version][0] if nat == "snat" else plain
        self._version = version
        self._client = open_socket(net.client, version, socket.SOCK_RAW, source, proto)
        self._server = open_socket(net.server, version, socket.SOCK_RAW, SERVERS[version], proto)
        self._to = {id(self._client): SERVERS[version], id(self._server): seen}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._client.close()
        self._server.close()

    def ask(self, packet, *, passes=True):
        return self._send(self._client, self._server, packet, passes)

    def answer(self, packet, *, passes=True):
        return self._send(self._server, self._client, packet, passes)

    def _send(self, one, two, packet, passes):
        one.sendto(packet, (self._to[id(one)], 0))
        two.settimeout(WAIT_S if passes else SILENCE_S)
        if not passes:
            with pytest.raises(TimeoutError):
                two.recv(4096)
            return b""
        got, source = two.recvfrom(4096)
        assert source[0] == self._to[id(two)]
        return got[20:] if self._version == 4 else got


# -- SCTP by hand (RFC 9260)


class Association:
    """An SCTP association between the client's port 1000 and the server's port 2000."""

    def __init__(self, raw):
        self._raw = raw

    def client(self, kind, payload=b"", *, tag=TAG_SERVER, passes=True):
        self._raw.ask(sctp((1000, 2000), tag, kind, payload), passes=passes)

    def server(self, kind, payload=b"", *, passes=True):
        self._raw.answer(sctp((2000, 1000), TAG_CLIENT, kind, payload), passes=passes)

    def establish(self):
        self.client(INIT, struct.pack(">IIHHI", TAG_CLIENT, 65535, 1, 1, 1), tag=0)
        self.server(INIT_ACK, struct.pack(">IIHHI", TAG_SERVER, 65535, 1, 1, 1))
        self.client(COOKIE_ECHO, b"cookie")
        self.server(COOKIE_ACK)

    def talk(self, *, passes=True):
        self.client(0, struct.pack(">IHHI", 1, 0, 0, 0) + b"data", passes=passes)
        self.server(SACK, bytes(12), passes=passes)


@versions
@nats
def test_sctp_goes_on_with_its_tags(gateways, version, nat):
    with Raw(gateways.net, version, nat, SCTP) as raw:
        association = Association(raw)
        association.establish()
        entry = gateways.heard(SCTP)
        # What packets carry in a direction is the tag that the other side has chosen.
        assert entry.sctp == SctpState(4, TAG_SERVER, TAG_CLIENT)
        gateways.replicate(entry)
        gateways.move_to_b()
        association.talk()
        association.client(0, struct.pack(">IHHI", 2, 0, 0, 0), tag=5, passes=False)
        association.client(SHUTDOWN, bytes(4))
        association.server(SHUTDOWN_ACK)
        association.client(SHUTDOWN_COMPLETE)
        replica = gateways.requests_b.get(entry.key)
        assert replica is not None
        assert replica.sctp is not None
        assert replica.sctp.state == 1, "CLOSED"


def test_without_its_tags_an_sctp_replica_lets_nothing_pass(gateways):
    with Raw(gateways.net, 4, "snat", SCTP) as raw:
        association = Association(raw)
        association.establish()
        gateways.replicate(replace(gateways.heard(SCTP), sctp=None))
        gateways.move_to_b()
        association.talk(passes=False)


# -- protocols that are carried as they are

GRE_PACKET = struct.pack(">HH", 0, 0x0800)
PACKETS = {
    GRE: (GRE_PACKET + b"question", GRE_PACKET + b"answer"),
    ESP: (struct.pack(">II", 7, 1) + bytes(32), struct.pack(">II", 8, 1) + bytes(32)),
    # nf_conntrack_proto_dccp.c is gone from this kernel: a protocol without ports.
    DCCP: (struct.pack(">HH", 5000, 5001) + bytes(12), struct.pack(">HH", 5001, 5000) + bytes(12)),
    OTHER: (b"question", b"answer"),
}


@versions
@nats
@pytest.mark.parametrize("proto", [GRE, ESP, DCCP, OTHER], ids=["gre", "esp", "dccp", "other"])
def test_other_protocols_go_on(gateways, version, nat, proto):
    question, answer = PACKETS[proto]
    with Raw(gateways.net, version, nat, proto) as raw:
        assert raw.ask(question) == question
        assert raw.answer(answer) == answer
        entry = gateways.heard(proto)
        gateways.replicate(entry)
        gateways.move_to_b()
        assert raw.answer(answer) == answer, "the server speaks first after the move"
        assert raw.ask(question) == question
        replica = gateways.requests_b.get(entry.key)
        assert replica is not None
        assert replica.reply == entry.reply


@pytest.mark.parametrize("proto", [GRE, OTHER], ids=["gre", "other"])
def test_without_the_replica_they_do_not(gateways, proto):
    question, answer = PACKETS[proto]
    with Raw(gateways.net, 4, "snat", proto) as raw:
        raw.ask(question)
        raw.answer(answer)
        gateways.move_to_b()
        raw.ask(question, passes=False)
        raw.answer(answer, passes=False)


@pytest.fixture
def _unchecked(net):
    """Disable conntrack's checksum verification on both gateways.

    udplite_error in nf_conntrack_proto_udp.c computes the checksum as for UDP. Unless the
    interface has verified the checksum, every UDP-Lite packet is therefore INVALID.
    """
    name = "net.netfilter.nf_conntrack_checksum"
    for value in (0, 1):
        for space in (net.a, net.b):
            inside(space, "sysctl", "-qw", f"{name}={value}")
        if not value:
            yield


@versions
@nats
@pytest.mark.usefixtures("_unchecked")
def test_udp_lite_goes_on(gateways, version, nat):
    """The test builds the packets itself (RFC 3828), because Linux 7.3 has no UDP-Lite sockets."""
    with Raw(gateways.net, version, nat, UDPLITE) as raw:

        def echo(text):
            rest = struct.pack(">HH", 0, 1) + text
            got = raw.ask(struct.pack(">HH", 1000, 2000) + rest)
            back = raw.answer(got[2:4] + got[:2] + rest)
            assert (got[8:], back[8:], back[:4]) == (text, text, struct.pack(">HH", 2000, 1000))
            return got[:2]

        port = echo(b"before")
        gateways.replicate(gateways.heard(UDPLITE))
        gateways.move_to_b()
        assert echo(b"after") == port, "the same translated source"


# -- ICMP queries other than echo


def icmp(kind, number, payload):
    head = struct.pack(">BBHHH", kind, 0, 0, number, 1) + payload
    total = sum(struct.unpack(f">{len(head) // 2}H", head))
    total = (total & 0xFFFF) + (total >> 16)
    return head[:2] + struct.pack(">H", ~(total + (total >> 16)) & 0xFFFF) + head[4:]


@nats
@pytest.mark.parametrize(
    ("version", "query", "reply"),
    [(4, 13, 14), (4, 15, 16), (4, 17, 18), (6, 139, 140)],
    ids=["timestamp", "information", "mask", "node-information"],
)
def test_icmp_queries_go_on(gateways, version, nat, query, reply):
    proto = socket.IPPROTO_ICMP if version == 4 else socket.IPPROTO_ICMPV6
    with Raw(gateways.net, version, nat, proto) as raw:
        # Raw sockets also receive neighbour discovery and errors, so filter for our query.
        asked = icmp(query, 0x0A0B, b"%12d" % query)
        got = _icmp_of(raw.ask, asked, query)
        raw.answer(icmp(reply, struct.unpack_from(">H", got, 4)[0], b"%12d" % query))
        entry = next(
            event.entry
            for event in reversed(gateways.events.drain(1000))
            if event.entry.key.orig.dport == query << 8
        )
        gateways.replicate(entry)
        gateways.move_to_b()
        assert _icmp_of(raw.ask, asked, query)[4:6] == got[4:6], "the same id"


def _icmp_of(send, packet, kind):
    got = send(packet)
    assert got[0] == kind
    return got


# -- zones and labels


@contextmanager
def rules(spaces, text):
    for space in spaces:
        inside(space, "nft", "-f", "-", stdin=f"table inet more {{\n{text}\n}}\n")
    try:
        yield
    finally:
        for space in spaces:
            inside(space, "nft", "delete", "table", "inet", "more")


ZONE = """
  chain zone {
    type filter hook prerouting priority raw;
    ip saddr { 192.0.2.0/24, 198.51.100.0/24 } ct zone set 7
  }
"""
LABEL = """
  chain label {
    type filter hook forward priority filter;
    ct state new ct label set 3
  }
"""


@nats
def test_flows_of_a_zone_go_on_in_it(gateways, nat):
    net = gateways.net
    with rules((net.a, net.b), ZONE):
        opener, answerer = connect(path_of(net, 4, nat), 4)
        with opener, answerer:
            both_ways(opener, answerer, 1000)
            entry = gateways.heard(socket.IPPROTO_TCP)
            assert entry.key.zone == 7
            gateways.replicate(entry)
            gateways.move_to_b()
            both_ways(opener, answerer, 100_000)
            assert gateways.requests_b.get(replace(entry.key, zone=0)) is None


def test_labels_come_with_a_look_up_and_go_on(gateways):
    net = gateways.net
    with rules((net.a, net.b), LABEL):
        opener, answerer = connect(path_of(net, 4, "snat"), 4)
        with opener, answerer:
            both_ways(opener, answerer, 1000)
            entry = gateways.heard(socket.IPPROTO_TCP)
            assert entry.labels is None, "the event of ASSURED does not have them"
            whole = gateways.requests_a.get(entry.key)
            assert whole is not None
            gateways.replicate(whole)
            assert kernel_tree(net.b, entry.key)[22] == bytes([8]) + bytes(15)
            gateways.move_to_b()
            both_ways(opener, answerer, 1000)


# -- SYNPROXY

SYNPROXY = """
  chain untracked {
    type filter hook prerouting priority raw;
    tcp dport 5010 tcp flags & (fin | syn | rst | ack) == syn notrack
  }
  chain answer {
    type filter hook forward priority -5;
    tcp dport 5010 ct state { invalid, untracked } synproxy mss 1460 wscale 7 timestamp sack-perm
  }
"""


def proxied(net):
    """Return both ends of a connection whose handshake with the client was done by gateway a."""
    with entered(net.server):
        listener = socket.socket(family_of(4), socket.SOCK_STREAM)
    with listener:
        listener.settimeout(WAIT_S)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((SERVERS[4], 5010))
        listener.listen(1)
        client = open_socket(net.client, 4, socket.SOCK_STREAM, CLIENTS[4][1])
        client.connect((SERVERS[4], 5010))
        server, _ = listener.accept()
    server.settimeout(WAIT_S)
    return client, server


@pytest.mark.parametrize("right", [True, False])
def test_a_stream_through_synproxy_goes_on_with_its_state(gateways, right):
    net = gateways.net
    with rules((net.a, net.b), SYNPROXY):
        client, server = proxied(net)
        with client, server:
            both_ways(client, server, 10_000)
            entry = gateways.requests_a.get(gateways.heard(socket.IPPROTO_TCP).key)
            assert entry is not None
            assert entry.synproxy is not None
            assert entry.synproxy.tsoff
            assert entry.seqadj is not None
            if not right:
                # The server's timestamps jump back, so the client drops its segments (PAWS).
                tsoff = (entry.synproxy.tsoff + (1 << 30)) & 0xFFFFFFFF
                state = replace(entry.synproxy, tsoff=tsoff)
                entry = replace(entry, synproxy=state)
            gateways.replicate(entry)
            gateways.move_to_b()
            if right:
                both_ways(client, server, 300_000)
            else:
                client.settimeout(1.0)
                server.send(b"late")
                with pytest.raises(TimeoutError):
                    client.recv(10)
