"""Test what a classifier receives, which answers are valid, and how packets queue for it."""

import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hafw.classifier.api import Accept, Drop, Packet
from hafw.classifier.backlog import PacketBacklog
from hafw.classifier.protocol import RAISED, ClassifierSpec
from hafw.classifier.worker import answer

ORDER = ClassifierSpec("a", 1, "a.py", "", "classify", "drop", 10, 10, {"gw1": 1, "far": 33})
HEAD, END = b"id\1\0\0\1" + bytes(6), b"\0\0\1\0\1"


def ipv6(number, rest):
    return struct.pack("!IHBB32x", 6 << 28, len(rest), number, 64) + rest


def udp(payload):
    return struct.pack("!4H", 9, 53, 8 + len(payload), 0) + payload


def test_options_extensions_and_trailers_are_no_payload():
    tcp = struct.pack("!HH8xB11x", 9, 53, 6 << 4) + b"text"
    for raw in (
        struct.pack("!BxH5xB14x", 0x46, 24 + len(tcp), 6) + tcp,
        ipv6(0, b"\x3c\0" + bytes(6) + b"\x11\1" + bytes(14) + udp(b"text") + b"trailer"),
    ):
        packet = Packet.parse(raw)
        assert (packet.source_port, packet.destination_port, packet.payload) == (9, 53, b"text")
        assert not packet.is_cut
        assert Packet.parse(raw[:-1]).is_cut


@given(st.sampled_from([0, 6, 17, 43, 44, 51, 60, 132]), st.binary(max_size=60))
def test_no_packet_makes_the_parser_raise(number, rest):
    """With `fail: accept`, a packet that crashed the parser would be accepted."""
    Packet.parse(ipv6(number, rest)).dns_name()
    Packet.parse(ipv6(17, udp(HEAD + rest))).dns_name()


@pytest.mark.parametrize(
    ("query", "name"),
    [
        (HEAD + b"\4_Sip\3a-B" + END, "_sip.a-b"),
        (HEAD + END, ""),
        (HEAD + b"\3a.b" + END, None),
        (HEAD + b"\1a" + END[:-1], None),
        (HEAD + b"\1a" * 128 + END, None),
        (b"id\x81" + HEAD[3:] + b"\1a" + END, None),
    ],
)
def test_dns_names(query, name):
    assert Packet.parse(ipv6(17, udp(query))).dns_name() == name


@pytest.mark.parametrize(
    "wrong",
    [
        *(None, True, Accept, Drop),
        *(Accept(mark=mark) for mark in (-1, 0x10000, 1.5, "1")),
        *(Accept(owner=owner) for owner in ("", "gw9", "far")),
        *(Accept(handoff=handoff) for handoff in (0, True, "soon", 10**10)),
        Accept(owner="gw1", handoff=10),
    ],
)
def test_a_wrong_answer_is_no_accept(wrong):
    assert answer(ORDER, lambda _: wrong, ipv6(59, b"")).startswith(RAISED)


def test_a_late_answer_counts_for_no_other_packet():
    line = PacketBacklog(2, 10)
    line.add("a", now=0)
    assert line.ask(now=0) == "a"
    assert line.add("b", now=9)
    assert not line.add("c", now=9)
    assert line.overdue(now=9) == []
    assert line.overdue(now=10) == ["a"]
    assert line.ask(now=10) is None
    assert line.answered() is None
    assert line.ask(now=11) == "b"
    assert line.answered() == "b"
    assert line.deadline() is None


def test_under_overload_answers_still_come_in_time():
    line, judged = PacketBacklog(100, 10), []
    for now in range(300):
        line.add(now, now=now)
        if now % 3 == 0:
            judged.append(line.answered())
        line.overdue(now=now)
        line.ask(now=now)
    assert None not in judged[1:]
