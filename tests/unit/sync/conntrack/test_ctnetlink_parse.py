"""Test the ctnetlink flow parser with recorded messages, a simple encoder and garbage."""

import struct
from ipaddress import ip_address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hafw.base.flow import AF_INET, AF_INET6, FlowEntry, FlowKey, SeqAdj, TcpState, Tuple
from sync.conntrack.replies import (
    EventKind,
    MalformedMessageError,
    message_around,
    parse_dump,
    parse_errors,
    parse_events,
)
from tests.support.flow_strategies import (
    attribute,
    entries,
    nest,
    tuple_parts,
    write_attributes,
    write_message,
)
from tests.support.recorded_conntrack import (
    GOLDEN,
    GOLDEN_ESP4,
    GOLDEN_ICMP4_SNAT,
    GOLDEN_ICMP6,
    GOLDEN_TCP4_DESTROY,
    GOLDEN_TCP4_SNAT,
    GOLDEN_TCP6_DNAT_ZONE_HELPER,
    GOLDEN_UDP4_LABELS_SEQADJ,
)

NEW, DELETE = 0x100, 0x102
CREATE_EXCL = 0x600

PID = 3780101270


def flow(proto, src, dst, sport=0, dport=0):
    one, two = ip_address(src), ip_address(dst)
    family = AF_INET if one.version == 4 else AF_INET6
    return Tuple(family, proto, one.packed, two.packed, sport, dport)


def test_golden_new_of_a_translated_tcp_flow():
    (event,) = parse_events(bytes.fromhex(GOLDEN_TCP4_SNAT))
    assert event.kind is EventKind.NEW
    assert event.pid == PID
    assert event.time_ns == 1795347209238529767
    assert event.entry == FlowEntry(
        key=FlowKey(0, flow(6, "192.0.2.10", "198.51.100.10", 40000, 80)),
        reply=flow(6, "198.51.100.10", "198.51.100.254", 80, 1024),
        status=0x19E,
        timeout_s=432000,
        mark=0x11410007,
        tcp=TcpState(3, 0x0B, 0x0B, 7, 8),
        kernel_id=0xCA2E686C,
    )


def test_golden_destroy_has_state_status_timeout_and_mark():
    (event,) = parse_events(bytes.fromhex(GOLDEN_TCP4_DESTROY))
    assert event.kind is EventKind.DESTROY
    assert event.entry.tcp == TcpState(3, 0, 0, 0, 0)
    assert event.entry.status == 0x39E
    assert event.entry.timeout_s == 431999
    assert event.entry.mark == 0x11410007


def test_golden_ipv6_with_destination_translation_zone_and_helper():
    (event,) = parse_events(bytes.fromhex(GOLDEN_TCP6_DNAT_ZONE_HELPER))
    entry = event.entry
    assert entry.key == FlowKey(5, flow(6, "2001:db8:1::10", "2001:db8:2::fe", 40000, 21))
    assert entry.reply == flow(6, "2001:db8:2::10", "2001:db8:1::10", 2121, 40000)
    assert entry.helper == "ftp"


@pytest.mark.parametrize(
    ("golden", "orig", "reply"),
    [
        (
            GOLDEN_ICMP4_SNAT,
            flow(1, "192.0.2.10", "198.51.100.10", 77, 8 << 8),
            flow(1, "198.51.100.10", "198.51.100.254", 88, 0),
        ),
        (
            GOLDEN_ICMP6,
            flow(58, "2001:db8:1::10", "2001:db8:2::10", 77, 128 << 8),
            flow(58, "2001:db8:2::10", "2001:db8:1::10", 77, 129 << 8),
        ),
        (
            GOLDEN_ESP4,
            flow(50, "192.0.2.10", "198.51.100.10"),
            flow(50, "198.51.100.10", "192.0.2.10"),
        ),
    ],
)
def test_golden_protocols_without_ports(golden, orig, reply):
    (event,) = parse_events(bytes.fromhex(golden))
    assert event.entry.key.orig == orig
    assert event.entry.reply == reply
    assert event.entry.tcp is None


def test_golden_labels_and_sequence_adjustment():
    (event,) = parse_events(bytes.fromhex(GOLDEN_UDP4_LABELS_SEQADJ))
    assert event.entry.labels == b"\x02" * 16
    assert event.entry.seqadj == (SeqAdj(1, -2, 3), SeqAdj(4, 5, -6))


def test_several_messages_come_in_order_and_others_are_skipped():
    expectation = write_message(0x200, CREATE_EXCL, 0, [attribute(1, b"abcd")])
    buffer = bytes.fromhex(GOLDEN_ICMP4_SNAT) + expectation + bytes.fromhex(GOLDEN_TCP4_DESTROY)
    events = parse_events(memoryview(bytearray(buffer)))
    assert [event.kind for event in events] == [EventKind.NEW, EventKind.DESTROY]


@given(entries(), st.sampled_from([(NEW, CREATE_EXCL), (NEW, 0), (DELETE, 0)]), st.data())
def test_reads_what_the_kernel_would_write_in_any_order(entry, kind, data):
    parts = data.draw(st.permutations(write_attributes(entry)))
    (event,) = parse_events(write_message(*kind, 42, parts))
    assert event.entry == entry
    assert event.pid == 42
    assert (
        event.kind
        == {
            (NEW, CREATE_EXCL): EventKind.NEW,
            (NEW, 0): EventKind.UPDATE,
            (DELETE, 0): EventKind.DESTROY,
        }[kind]
    )


@given(entries())
def test_the_general_walk_reads_tuples_like_the_fast_path(entry):
    def odd(kind, which):
        # Put the protocol before the addresses, reverse the keys, and add an unknown attribute.
        addresses, keys = tuple_parts(which)
        return nest(kind, [nest(2, keys[::-1]), attribute(99, b"\1"), nest(1, addresses[::-1])])

    parts = [odd(1, entry.key.orig), odd(2, entry.reply), *write_attributes(entry)[2:]]
    (event,) = parse_events(write_message(NEW, 0, 0, parts))
    assert event.entry == entry


def test_a_zone_of_the_original_direction_is_the_zone_to_ask_for():
    orig = flow(17, "192.0.2.10", "198.51.100.10", 1, 2)
    addresses, keys = tuple_parts(orig)
    zoned = nest(1, [nest(1, addresses), nest(2, keys), attribute(3, struct.pack(">H", 9))])
    reply = nest(2, [nest(1, addresses), nest(2, keys)])
    (event,) = parse_events(write_message(NEW, 0, 0, [zoned, reply]))
    assert event.entry.key == FlowKey(9, orig)


@pytest.mark.parametrize("golden", GOLDEN)
def test_truncation_at_every_length_is_refused(golden):
    message = bytes.fromhex(golden)
    for length in range(1, len(message)):
        with pytest.raises(MalformedMessageError):
            parse_events(message[:length])


@pytest.mark.parametrize("golden", GOLDEN)
def test_any_byte_may_be_wrong(golden):
    message = bytearray.fromhex(golden)
    for index in range(len(message)):
        for value in (0x00, 0x01, 0x7F, 0xFF, message[index] ^ 0x04):
            broken = bytearray(message)
            broken[index] = value
            for parse in (parse_events, parse_dump, parse_errors):
                try:
                    parse(broken)
                except MalformedMessageError:
                    continue


@given(st.binary(max_size=300))
def test_garbage_raises_only_the_documented_error(garbage):
    for parse in (parse_events, parse_dump, parse_errors):
        try:
            parse(garbage)
        except MalformedMessageError:
            continue


@given(st.lists(st.tuples(st.integers(0, 30), st.booleans(), st.binary(max_size=60)), max_size=8))
def test_garbage_in_well_formed_attributes_raises_only_the_documented_error(parts):
    written = [attribute(kind | (0x8000 if nested else 0), body) for kind, nested, body in parts]
    base = write_attributes(FlowEntry(FlowKey(0, flow(50, "1.2.3.4", "5.6.7.8")),
                                      flow(50, "5.6.7.8", "1.2.3.4"), 8))  # fmt: skip
    for message in (write_message(NEW, 0, 0, written), write_message(NEW, 0, 0, base + written)):
        try:
            parse_events(message)
        except MalformedMessageError:
            continue


def test_a_dump_ends_with_done_and_its_errno():
    entry = bytes.fromhex(GOLDEN_TCP4_SNAT)
    part = parse_dump(entry * 2)
    assert (len(part.entries), part.errno) == (2, None)
    done = struct.pack("=IHHIIi", 20, 3, 2, 1, 7, 0)
    assert parse_dump(entry + done).errno == 0
    assert parse_dump(struct.pack("=IHHIIi", 20, 3, 2, 1, 7, -12)).errno == 12


def test_errors_carry_sequence_and_errno():
    error = struct.pack("=IHHIIi", 36, 2, 0, 9, 7, -17) + bytes(16)
    acknowledged = struct.pack("=IHHIIi", 36, 2, 0, 10, 7, 0) + bytes(16)
    assert parse_errors(error + acknowledged) == [(9, 17), (10, 0)]
    with pytest.raises(MalformedMessageError):
        parse_errors(struct.pack("=IHHII", 16, 2, 0, 9, 7))


def test_each_byte_of_a_dump_is_traced_to_its_message():
    dump = b"".join(
        struct.pack("=IH", length, kind).ljust(padded, b"\0")
        for kind, length, padded in ((1, 20, 20), (2, 21, 24), (3, 16, 16))
    )
    found = [message_around(dump, 0, position) for position in range(len(dump))]
    assert found == [(1, 0, 20)] * 20 + [(2, 20, 44)] * 24 + [(3, 44, 60)] * 16
    for damaged in (dump[:30], dump[:40], dump[:20] + bytes(40)):
        with pytest.raises(MalformedMessageError):
            message_around(damaged, 0, 25)
