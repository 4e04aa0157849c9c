"""Test the dispatch and admit programs on single frames with BPF_PROG_TEST_RUN."""

import mmap
import random
import struct
from collections import Counter
from contextlib import ExitStack

import pytest

from hafw.base.flow import AF_INET, AF_INET6, Tuple
from hafw.kernel import bpf
from sync.handoff import programs as p
from sync.handoff.tables import load_admit_program, load_dispatch_program

pytestmark = [pytest.mark.integration, pytest.mark.quick]
NEXT, DROP, REDIRECT = -1, 2, 7
ICMP, TCP, UDP, GRE, ICMPV6 = 1, 6, 17, 47, 58
FRAGMENT, SYN, ACK = 44, 0x02, 0x10
FAMILIES = (AF_INET, AF_INET6)
TAG, DIRECTOR, SEGMENT = b"abc", 1, 4
ADDRESS = p.dispatch_address(TAG, DIRECTOR, segment=SEGMENT)
OWNER, EXPIRED_OWNER, FUTURE = 63, 3, 1 << 62
CONTEXT = bytes(192)
"""An empty ``struct __sk_buff``. The mark is at offset 8, and the priority at 32."""


@pytest.fixture
def own():
    """Yield a function that registers a descriptor to be closed after the test."""
    with ExitStack() as stack:
        yield lambda fd: stack.enter_context(bpf.closing(fd))


def tuple_of(family, protocol, port):
    size = 4 if family == AF_INET else 16
    source, destination = bytes(range(1, size + 1)), bytes(range(101, size + 101))
    return Tuple(family, protocol, source, destination, port, 80)


def frame_of(one, *, flags=ACK, icmp_type=8, ihl=5, fragment=0, extensions=()):
    """Build a frame for this host. `extensions` has the type, length and offset of each header."""
    transport = struct.pack("!HH9xB6x", one.sport, one.dport, flags)
    if one.proto in (ICMP, ICMPV6):
        transport = struct.pack("!BxxxH14x", icmp_type, one.sport)
    if one.family == AF_INET:
        header = b"\x08\x00" + struct.pack("!BxHxxHBBxx", 0x40 | ihl, 60, fragment, 64, one.proto)
        return bytes(12) + header + one.src + one.dst + bytes(max(0, 4 * ihl - 20)) + transport
    chain = [kind for kind, _, _ in extensions] + [one.proto]
    header = b"\x86\xdd" + struct.pack("!IHBB", 6 << 28, 40, chain[0], 64) + one.src + one.dst
    for following, (kind, length, offset) in zip(chain[1:], extensions, strict=True):
        header += struct.pack("!BBH4x", following, length, offset)
        header += bytes(0 if kind == FRAGMENT else 8 * length)
    return bytes(12) + header + transport


def lane(number):
    """Return the first 8 bytes of a frame on a lane: the owner's MAC, and half the source."""
    return bytes((2, 0, 0, 0, 0, number)) + p.dispatch_address(TAG, DIRECTOR, link=number)[:2]


def run(fd, frame):
    """Return the verdict, the frame, and the packet's mark and priority."""
    result = bpf.run_program(fd, frame, context=CONTEXT)
    return result.verdict, result.frame, *struct.unpack_from("=8xI20xI", result.context)


class Dispatch:
    """A dispatch program with maps of its own."""

    def __init__(self, own, *, ipv4=True):
        page = own(bpf.create_array("hafw_test", p.DIRECTOR_PAGE_BYTES))
        self.page = mmap.mmap(page, p.DIRECTOR_PAGE_BYTES)
        self.known = {f: bpf.Map("known", "hash", p.TUPLE_BYTES[f], 4, 1024) for f in FAMILIES}
        self.young = bpf.Map("young", "lru", 40, p.COUNTER_BYTES, 1 << 15)
        self.reports = bpf.Map("reports", "queue", 0, 40, 64)
        known = {family: own(table.fd) for family, table in self.known.items()}
        maps = p.Maps(page, known, own(self.young.fd), own(self.reports.fd))
        self.fd = own(load_dispatch_program("compiled", maps, ADDRESS, ipv4=ipv4))
        struct.pack_into("=I", self.page, p.REPORT_FROM, 4)
        lanes = b"".join(map(lane, range(p.LANES)))
        struct.pack_into("=Q56x64s", self.page, p.OWNERS + OWNER * p.OWNER_BYTES, FUTURE, lanes)

    def add(self, one, slot, owner):
        self.known[one.family].put(p.pack_tuple(one), struct.pack("=I", slot))
        struct.pack_into("=IBB", self.page, p.SLOTS + slot * p.SLOT_BYTES, 0, owner, 0)

    def slot(self, slot):
        """Return a known flow's packets, owner and stop reason."""
        return struct.unpack_from("=IBB", self.page, p.SLOTS + slot * p.SLOT_BYTES)

    def counter(self, one):
        return self.young.get(p.pack_tuple(one).ljust(40, b"\0"))


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("protocol", [TCP, UDP])
def test_a_packet_of_a_flow_with_an_owner_leaves_on_its_lane(own, family, protocol):
    dispatch, one = Dispatch(own), tuple_of(family, protocol, 1)
    dispatch.add(one, p.FLOWS_MAX - 3, OWNER)
    frame = frame_of(one)
    assert run(dispatch.fd, frame) == (REDIRECT, lane(5) + ADDRESS[2:] + frame[12:], 0, 2)
    assert dispatch.slot(p.FLOWS_MAX - 3) == (1, OWNER, 0)


@pytest.mark.parametrize("owner", [0, EXPIRED_OWNER])
def test_a_flow_without_a_valid_owner_is_counted_and_stays(own, owner):
    dispatch, one = Dispatch(own), tuple_of(AF_INET, UDP, 1)
    dispatch.add(one, 1, owner)
    assert run(dispatch.fd, frame_of(one)) == (NEXT, frame_of(one), 0, 0)
    assert dispatch.slot(1) == (1, owner, 0)


@pytest.mark.parametrize(
    ("family", "oddity", "reason"),
    [
        (AF_INET, {"flags": SYN}, p.STOP_SYN),
        (AF_INET, {"ihl": 6}, p.STOP_UNUSUAL),
        (AF_INET, {"fragment": 0x2000}, p.STOP_UNUSUAL),
        (AF_INET6, {"extensions": [(60, 1, 0), (FRAGMENT, 9, 1)]}, p.STOP_UNUSUAL),
    ],
)
def test_a_syn_or_an_unusual_segment_stops_its_flow(own, family, oddity, reason):
    dispatch, one = Dispatch(own), tuple_of(family, TCP, 1)
    dispatch.add(one, 1, OWNER)
    assert run(dispatch.fd, frame_of(one, **oddity))[0] == NEXT
    assert run(dispatch.fd, frame_of(one))[0] == NEXT
    assert dispatch.slot(1) == (2, OWNER, reason)


def test_an_unknown_tuple_is_reported_each_time_its_count_has_grown_by_half(own):
    dispatch, one = Dispatch(own), tuple_of(AF_INET, UDP, 1)
    reported_at = []
    for packets in range(1, 21):
        assert run(dispatch.fd, frame_of(one))[0] == NEXT
        if report := dispatch.reports.pop():
            assert p.unpack_tuple(report) == one
            reported_at.append(packets)
    assert reported_at == [4, 6, 9, 13, 19]
    assert dispatch.counter(one) == struct.pack("=IIB3x", 20, 28, SEGMENT)


def test_reports_are_at_most_65536_packets_apart(own):
    dispatch, one = Dispatch(own), tuple_of(AF_INET6, UDP, 1)
    dispatch.young.put(p.pack_tuple(one), struct.pack("=II4x", 999_999, 0))
    run(dispatch.fd, frame_of(one))
    assert dispatch.counter(one) == struct.pack("=IIB3x", 1_000_000, 1_065_536, SEGMENT)


def draw_frame(rng, one):
    """Draw a frame of this tuple. About half are unusual, truncated or damaged."""
    if rng.random() < 0.5:
        return frame_of(one, icmp_type=8 if one.family == AF_INET else 128)
    extensions = [
        (rng.choice([0, 43, FRAGMENT, 60]), rng.choice([0, 0, 1, 30]), rng.choice([0, 0, 1, 8]))
        for _ in range(rng.choice([0, 0, 1, 2, 3, 4]))
    ]
    frame = frame_of(
        one,
        flags=rng.choice([ACK, ACK, SYN, SYN | ACK, 0xFF & ~SYN]),
        icmp_type=rng.choice([0, 3, 8, 128, 129]),
        ihl=rng.choice([5, 5, 5, 0, 4, 6, 15]),
        fragment=rng.choice([0, 0, 0x4000, 0x2000, 1, 0x1000]),
        extensions=extensions,
    )
    damaged = bytearray(frame[: len(frame) - rng.choice([0, 0, 0, 6, 7, 12, 13, 20])])
    if rng.random() < 0.2:  # This hits the MAC, the ethertype, or the start of the IP header.
        damaged[rng.choice([0, 12, 13, 14, 20])] = rng.randrange(256)
    return bytes(damaged).ljust(54 if damaged[12] == 0x86 else 34, b"\0")


@pytest.mark.parametrize("ipv4", [True, False])
def test_a_random_frame_stays_unchanged_or_goes_to_a_valid_owner(own, ipv4):
    rng, dispatch = random.Random(1), Dispatch(own, ipv4=ipv4)
    protocols = (TCP, UDP, ICMP, ICMPV6, GRE)
    flows = [tuple_of(f, proto, n) for f in FAMILIES for proto in protocols for n in range(8)]
    known = [one for one in flows if one.sport < 5]
    verdicts = Counter()
    for number in range(10_000):
        if number % 200 == 0:  # Start the stopped flows again.
            owners = {one: rng.choice([OWNER, OWNER, OWNER, EXPIRED_OWNER, 0]) for one in known}
            for slot, one in enumerate(known):
                dispatch.add(one, slot, owners[one])
        flow = rng.choice(flows)
        frame = draw_frame(rng, flow)
        verdict, sent, _, _ = run(dispatch.fd, frame)
        verdicts[verdict] += 1
        if verdict == NEXT:
            assert sent == frame, frame.hex()
            continue
        assert (verdict, sent[12:]) == (REDIRECT, frame[12:]), frame.hex()
        assert ipv4 or flow.family == AF_INET6
        if frame == frame_of(flow):
            assert owners[flow] == OWNER
    assert min(verdicts[REDIRECT], verdicts[NEXT]) >= 9, verdicts


def admit(own):
    """Return an admit program that accepts `DIRECTOR`, and its page."""
    fd = own(bpf.create_array("hafw_test", p.OWNER_PAGE_BYTES))
    page = mmap.mmap(fd, p.OWNER_PAGE_BYTES)
    struct.pack_into("=QI", page, 0, FUTURE, DIRECTOR)
    for segment in range(p.SEGMENTS_MAX):
        row = bytes((2, 0, 0, 0, 0, segment)), 1, 1000 + segment
        struct.pack_into("=6sxxII", page, p.SEGMENTS + segment * p.SEGMENT_BYTES, *row)
    return own(load_admit_program("compiled", fd, TAG)), page


def dispatched(source=ADDRESS, ethertype=0x0800, destination=bytes(6)):
    return destination + source + ethertype.to_bytes(2) + bytes(range(60))


def test_a_dispatched_frame_arrives_on_its_segment_until_the_deadline(own):
    fd, page = admit(own)
    frame = dispatched()
    assert run(fd, frame) == (REDIRECT, b"\2\0\0\0\0\4" + frame[6:], 1000 + SEGMENT, 0)
    struct.pack_into("=Q", page, 0, 1)
    assert run(fd, frame)[0] == DROP


def test_a_probe_returns_with_the_header_that_it_carries(own):
    frame = dispatched(ethertype=p.PROBE)
    assert run(admit(own)[0], frame) == (REDIRECT, frame[14:28] + frame[14:], 0, 0)


@pytest.mark.parametrize(
    ("frame", "verdict"),
    [
        (dispatched(p.dispatch_address(b"abd", DIRECTOR)), NEXT),
        (dispatched(p.dispatch_address(TAG, DIRECTOR + 1)), DROP),
        (dispatched(ethertype=0x0806), DROP),
        (dispatched(destination=b"\2" * 6), DROP),
    ],
    ids=["another group", "another director", "ARP", "for another host"],
)
def test_other_frames_are_not_admitted(own, frame, verdict):
    assert run(admit(own)[0], frame) == (verdict, frame, 0, 0)


def test_a_random_frame_is_admitted_only_from_the_director_and_in_time(own):
    rng = random.Random(2)
    fd, page = admit(own)
    verdicts = set()
    for number in range(5000):
        state = rng.choice([FUTURE] * 4 + [0, 1]), rng.choice([DIRECTOR] * 4 + [2, 256 + DIRECTOR])
        source = p.dispatch_address(TAG, DIRECTOR, link=rng.randrange(8), segment=number % 256)
        frame = bytearray(dispatched(source, rng.choice([0x0800, 0x86DD, p.PROBE, p.PROBE_BACK])))
        if rng.random() < 0.5:
            frame[rng.randrange(14)] ^= 1 << rng.randrange(8)
        if frame[12:14] == p.PROBE.to_bytes(2):
            del frame[rng.choice([27, 28, 60]) :]
        struct.pack_into("=QI", page, 0, *state)
        verdict = run(fd, bytes(frame))[0]
        verdicts.add(verdict)
        if verdict == REDIRECT and frame[12:14] in (b"\x08\x00", b"\x86\xdd"):
            assert state == (FUTURE, DIRECTOR), frame.hex()
    assert verdicts == {NEXT, DROP, REDIRECT}
