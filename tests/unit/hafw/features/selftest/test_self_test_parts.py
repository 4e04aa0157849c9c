"""Test the self-test's configuration, paths, messages and packets."""

import hmac
import json
import random
import socket
from ipaddress import ip_address
from typing import Any

import pytest

from hafw.base.checksum import checksum
from hafw.base.crypto.cipher import cipher_factory
from hafw.base.errors import ConfigError
from hafw.config.load import compared_settings, load_cluster
from hafw.config.probe_paths import Marker, entrances, probe_paths
from hafw.features.selftest.core import ROUNDS_MAX, SERVED_MAX
from hafw.features.selftest.sockets import ticket_filter
from hafw.features.selftest.wire import (
    TICKET,
    TICKET_OFFSETS,
    Diagnosis,
    EncryptingCodec,
    Invite,
    MessageCodec,
    Outcome,
    Query,
    ReachInvite,
    ReachOutcome,
    Sent,
    parse_marker,
    probe_packet,
)
from hafw.kernel.socket_filter import attach_filter
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.compiler.expressions import family_is, meta
from hafw.policy.compiler.self_test import TICKETS
from hafw.policy.reader import load_policy
from tests.support.own_lab import FOLDER

LAB = (FOLDER / "cluster.yaml").read_text()
ENABLED = "self_test: {enabled: true}"
MESSAGES = [
    Invite(7, "main", "lan", "wan", 6, "00:00:5e:00:01:01", Diagnosis(1, 2, 3)),
    Sent(7, 1500),
    Query(7),
    Outcome(7, frozenset((7, 8)), forwards=True),
    ReachInvite(7, "lan", 4, "02:00:00:00:00:01", "00:00:5e:00:01:01", (bytes(4), bytes(16))),
    ReachOutcome(7, frozenset((2, 4)), (bytes(4),)),
]


@pytest.fixture
def load(tmp_path):
    def load(more, text=LAB):
        (tmp_path / "cluster.yaml").write_text(f"{text}{more}\n")
        return load_cluster(tmp_path / "cluster.yaml")

    return load


def ruleset(cluster):
    return json.dumps(compile_policy(load_policy(FOLDER / "policy.yaml", cluster), cluster, "gw1"))


def test_the_self_test_runs_unless_it_is_turned_off_or_impossible(load):
    assert "self_test" in ruleset(load(""))
    assert ruleset(load(ENABLED)) == ruleset(load(""))
    for more in ("self_test: {enabled: false}", "self_test: {skip: [lan, wan]}"):
        assert "self_test" not in ruleset(load(more))
    assert not load("lease: {port: 7415}").runs_self_test


@pytest.mark.parametrize(
    ("section", "in_0_11_0"),
    [
        ("{}", None),
        ("{enabled: true}", {"enabled": True}),
        ("{enabled: false}", None),
        ("{enabled: false, skip: [wan]}", {"skip": ["wan"]}),
    ],
)
def test_nodes_compare_the_section_as_the_previous_release_does(load, section, in_0_11_0):
    settings = json.loads(compared_settings(load(f"self_test: {section}"), ""))
    assert settings.get("self_test") == in_0_11_0


def test_tickets_are_admitted_only_from_an_ipv4_socket_that_root_has_opened(load):
    rules = ruleset(load(ENABLED)).split('"rule":')
    admitting = [rule for rule in rules if '"op": "add"' in rule and f'"@{TICKETS}"' in rule]
    assert len(admitting) == 1
    assert json.dumps(family_is(4)) in admitting[0]
    assert json.dumps(meta("skuid", 0)) in admitting[0]


@pytest.mark.parametrize(
    ("section", "path"),
    [
        ("skip: [dmz]", "self_test.skip.0"),
        ("enabled: true, port: 7410", "self_test.port"),
        ("enabled: true, probe_port: 7415", "self_test.probe_port"),
    ],
)
def test_a_wrong_section_is_refused(load, section, path):
    with pytest.raises(ConfigError) as raised:
        load(f"self_test: {{{section}}}")
    assert [problem.path for problem in raised.value.problems] == [path]


def with_dmz(vips):
    text = LAB
    for n in (1, 2):
        lan = f"      lan: {{device: lan0, addresses: [192.0.2.{n}/24"
        text = text.replace(lan, f"      dmz: {{device: dmz0, addresses: [10.0.0.{n}/24]}}\n{lan}")
    return text + vips


def ways(cluster, family):
    return [(at.ingress, at.egress) for at in probe_paths(cluster, "gw1") if at.family == family]


def test_each_segment_is_once_the_way_in_and_once_the_way_out(load):
    cluster = load(ENABLED, with_dmz("      dmz: [10.0.0.254]\n"))
    assert ways(cluster, 4) == [("dmz", "lan"), ("lan", "wan"), ("wan", "dmz")]
    assert ways(cluster, 6) == [("lan", "wan"), ("wan", "lan")]
    mirrored = [path._replace(peer="gw2") for path in probe_paths(cluster, "gw2")]
    assert mirrored == probe_paths(cluster, "gw1")


def test_an_optional_segment_is_not_probed(load):
    cluster = load(ENABLED, with_dmz("      dmz: [10.0.0.254]\n    optional_segments: [dmz]\n"))
    assert ways(cluster, 4) == [("lan", "wan"), ("wan", "lan")]


@pytest.mark.parametrize(
    "more", ["self_test: {enabled: true, skip: [wan]}", f"{ENABLED}\nquiet_segments: [wan]"]
)
def test_a_group_with_one_segment_left_is_probed_towards_another(load, more):
    cluster = load(more, with_dmz(""))
    assert (ways(cluster, 4), ways(cluster, 6)) == ([("lan", "dmz")], [])


def test_a_backup_is_probed_even_where_the_gate_guards_its_own_interface(load):
    found = entrances(load(ENABLED, with_dmz("    own_next_hop: [dmz]\n")), "gw1")
    assert found["main", "dmz", True] == ("dmz0", "")
    assert found["main", "dmz", False] == ("dmz0", "")
    assert found["main", "lan", True] == ("hv1-lan", "00:00:5e:00:01:01")


def codec(node, key=bytes(32), cluster_id=1):
    return MessageCodec(key, cluster_id=cluster_id, node=node)


@pytest.mark.parametrize("message", MESSAGES)
def test_only_the_addressed_node_of_the_cluster_accepts_a_message(message):
    datagram = codec("gw1").encode("gw2", message)
    assert codec("gw2").decode(datagram) == ("gw1", message)
    for other in (codec("gw3"), codec("gw2", key=b"x" * 32), codec("gw2", cluster_id=2)):
        assert other.decode(datagram) is None


def test_damaged_messages_are_refused_and_never_raise():
    rng, receiver = random.Random(33), codec("gw2")
    for _ in range(5000):
        datagram = bytearray(codec("gw1").encode("gw2", rng.choice(MESSAGES)))
        datagram[rng.randrange(32, len(datagram))] ^= rng.randrange(1, 256)
        body = bytes(datagram[32 : rng.choice((len(datagram), rng.randrange(len(datagram))))])
        assert receiver.decode(bytes(datagram)) is None
        if signed := receiver.decode(hmac.digest(receiver._key, body, "sha256") + body):
            assert 0 < signed[1].ticket < 1 << 32


@pytest.mark.parametrize("size", [128, 1499, 9000])
@pytest.mark.parametrize("ends", [("192.0.2.2", "198.51.100.2"), ("2001:db8:1::2", "2001:db8::2")])
def test_a_probe_has_its_size_its_ticket_and_valid_checksums(ends, size):
    source, destination = map(ip_address, ends)
    packet = probe_packet(source, destination, 7416, 0xFEDCBA98, size)
    offset = TICKET_OFFSETS[source.version]
    udp = packet[offset - 8 :]
    assert (len(packet), TICKET.unpack_from(packet, offset)) == (size, (0xFEDCBA98,))
    assert checksum(source.packed + destination.packed + b"\0\x11" + udp[4:6] + udp) == 0
    assert source.version == 6 or checksum(packet[:20]) == 0


def test_the_filter_passes_only_the_tickets_of_the_most_rounds_that_can_run():
    tickets = range(1000, 1000 + ROUNDS_MAX + 3 * SERVED_MAX)
    sender, receiver = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    with sender, receiver:
        attach_filter(receiver, ticket_filter(tickets, 0))
        for ticket in (999, tickets[0], 0, tickets[-1]):
            sender.send(TICKET.pack(ticket))
        assert [int.from_bytes(receiver.recv(4)) for _ in range(2)] == [tickets[0], tickets[-1]]


def test_an_encrypted_message_hides_its_ticket_and_is_refused_if_cut():
    options: dict[str, Any] = {
        "make_cipher": cipher_factory(),
        "draw_bytes": random.Random(1).randbytes,
    }
    sender = EncryptingCodec(bytes(32), cluster_id=1, node="gw1", **options)
    receiver = EncryptingCodec(bytes(32), cluster_id=1, node="gw2", **options)
    query = Query(0x12345678)
    datagram = sender.encode("gw2", query)
    assert TICKET.pack(query.ticket) in codec("gw1").encode("gw2", query)
    assert TICKET.pack(query.ticket) not in datagram
    assert receiver.decode(datagram) == ("gw1", query)
    assert not any(receiver.decode(datagram[:length]) for length in range(len(datagram)))


@pytest.mark.parametrize("address", [ip_address("192.0.2.2"), ip_address("2001:db8::2")])
def test_only_a_whole_marker_is_parsed(address):
    packet = probe_packet(address, address, 7416, 99, 128, marker=Marker.TO_DECOY)
    assert parse_marker(packet) == (99, Marker.TO_DECOY)
    assert not any(parse_marker(packet[:length]) for length in range(128))
    assert parse_marker(bytes(128)) is None
