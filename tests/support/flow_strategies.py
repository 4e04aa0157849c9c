"""Hypothesis strategies for flows, and a naive reader and writer of netlink attributes.

The reader and the writer do not use the codec's precompiled layouts, so they can be its oracle.
"""

import struct
from dataclasses import dataclass

from hypothesis import strategies as st

from hafw.base.flow import (
    AF_INET,
    AF_INET6,
    Expectation,
    ExpectNat,
    FlowEntry,
    FlowKey,
    SctpState,
    SeqAdj,
    SynProxy,
    TcpState,
    Tuple,
    inverse,
)
from sync.conntrack.replies import EventKind

NESTED = 0x8000
PORT_PROTOS = (6, 17, 33, 47, 132, 136)
U16 = st.integers(0, 0xFFFF)
U32 = st.integers(0, 0xFFFFFFFF)
S32 = st.integers(-(1 << 31), (1 << 31) - 1)
INCARNATIONS = U32
BOOLEANS = st.booleans()


def read_attributes(data):
    """Return (type, nested flag, payload) for each netlink attribute."""
    found = []
    while data:
        length, kind = struct.unpack("=HH", data[:4])
        assert 4 <= length <= len(data), data
        found.append((kind & 0x3FFF, bool(kind & NESTED), data[4:length]))
        data = data[(length + 3) // 4 * 4 :]
    return found


def read_tree(data):
    """Return attributes as nested dictionaries, and assert that no type occurs twice."""
    tree: dict[int, object] = {}
    for kind, nested, payload in read_attributes(data):
        assert kind not in tree, kind
        tree[kind] = read_tree(payload) if nested else payload
    return tree


def attribute(kind, payload):
    return struct.pack("=HH", 4 + len(payload), kind) + payload + bytes(-len(payload) % 4)


def nest(kind, parts):
    return attribute(kind | NESTED, b"".join(parts))


def tuple_parts(flow):
    """Return the address attributes and the protocol attributes of a tuple, in kernel order."""
    first = 1 if flow.family == AF_INET else 3
    addresses = [attribute(first, flow.src), attribute(first + 1, flow.dst)]
    keys = [attribute(1, bytes([flow.proto]))]
    if flow.proto in PORT_PROTOS:
        keys += [attribute(2, struct.pack(">H", flow.sport))]
        keys += [attribute(3, struct.pack(">H", flow.dport))]
    elif flow.proto in (1, 58):
        base = 4 if flow.proto == 1 else 7
        keys += [attribute(base, struct.pack(">H", flow.sport))]
        keys += [attribute(base + 1, bytes([flow.dport >> 8]))]
        keys += [attribute(base + 2, bytes([flow.dport & 0xFF]))]
    return addresses, keys


def write_tuple(kind, flow):
    addresses, keys = tuple_parts(flow)
    return nest(kind, [nest(1, addresses), nest(2, keys)])


def write_attributes(entry):
    """Return the attributes of the kernel's event for `entry`, in kernel order."""
    parts = [write_tuple(1, entry.key.orig), write_tuple(2, entry.reply)]
    if entry.key.zone:
        parts.append(attribute(18, struct.pack(">H", entry.key.zone)))
    if entry.kernel_id is not None:
        parts.append(attribute(12, struct.pack(">I", entry.kernel_id)))
    parts.append(attribute(3, struct.pack(">I", entry.status)))
    if entry.timeout_s is not None:
        parts.append(attribute(7, struct.pack(">I", entry.timeout_s)))
    if entry.tcp is not None:
        tcp = entry.tcp
        fields = [
            attribute(1, bytes([tcp.state])),
            attribute(2, bytes([tcp.wscale_orig])),
            attribute(3, bytes([tcp.wscale_reply])),
            attribute(4, bytes([tcp.flags_orig, 0])),
            attribute(5, bytes([tcp.flags_reply, 0])),
        ]
        parts.append(nest(4, [nest(1, fields)]))
    if entry.sctp is not None:
        fields = [
            attribute(1, bytes([entry.sctp.state])),
            attribute(2, struct.pack(">I", entry.sctp.vtag_orig)),
            attribute(3, struct.pack(">I", entry.sctp.vtag_reply)),
        ]
        parts.append(nest(4, [nest(3, fields)]))
    if entry.helper is not None:
        parts.append(nest(5, [attribute(1, entry.helper.encode() + b"\0")]))
    if entry.labels is not None:
        parts.append(attribute(22, entry.labels))
    for kind, adjustment in zip((15, 16), entry.seqadj or (), strict=False):
        values = (
            struct.pack(">I", adjustment.position),
            struct.pack(">i", adjustment.before),
            struct.pack(">i", adjustment.after),
        )
        parts.append(nest(kind, [attribute(n + 1, value) for n, value in enumerate(values)]))
    if entry.synproxy is not None:
        words = (entry.synproxy.isn, entry.synproxy.its, entry.synproxy.tsoff)
        fields = [attribute(n + 1, struct.pack(">I", word)) for n, word in enumerate(words)]
        parts.append(nest(24, fields))
    if entry.master is not None:
        parts.append(write_tuple(14, entry.master))
    if entry.mark:
        parts.append(attribute(8, struct.pack(">I", entry.mark)))
    return parts


def write_message(kind, flags, pid, parts):
    body = bytes(4) + b"".join(parts)
    return struct.pack("=IHHII", 16 + len(body), kind, flags, 0, pid) + body


# Build strategies once, because building and validating one is slower than drawing from it.
FAMILIES = st.sampled_from((AF_INET, AF_INET6))
ADDRESSES = {
    AF_INET: st.binary(min_size=4, max_size=4),
    AF_INET6: st.binary(min_size=16, max_size=16),
}
PROTOS = {
    AF_INET: st.sampled_from((6, 6, 17, 1, 33, 47, 50, 132, 136)),
    AF_INET6: st.sampled_from((6, 6, 17, 58, 33, 47, 50, 132, 136)),
}
ICMP_TYPES = {1: st.sampled_from((8, 13, 15, 17)), 58: st.just(128)}
U8 = st.integers(0, 255)


@st.composite
def tuples(draw, family=None, proto=None):
    family = draw(FAMILIES) if family is None else family
    proto = draw(PROTOS[family]) if proto is None else proto
    sport, dport = draw(U16), draw(U16)
    if proto == (1 if family == AF_INET else 58):
        dport = draw(ICMP_TYPES[proto]) << 8 | draw(U8)
    elif proto not in PORT_PROTOS:
        sport = dport = 0
    addresses = ADDRESSES[family]
    return Tuple(family, proto, draw(addresses), draw(addresses), sport, dport)


TUPLES = tuples()
MASTERS = {family: st.none() | tuples(family=family) for family in ADDRESSES}


@st.composite
def replies(draw, orig):
    """Draw a reply tuple for `orig`: untranslated, or with SNAT, DNAT or both."""
    plain = inverse(orig)
    src, dst, sport, dport = plain.src, plain.dst, plain.sport, plain.dport
    snat, dnat = draw(BOOLEANS), draw(BOOLEANS)
    ports = orig.proto in PORT_PROTOS
    if snat:
        dst = draw(ADDRESSES[orig.family])
        dport = draw(U16) if ports else dport
        # The ICMP id is translated with the source, and is in `sport` in both directions.
        sport = draw(U16) if orig.proto in (1, 58) else sport
    if dnat:
        src = draw(ADDRESSES[orig.family])
        sport = draw(U16) if ports else sport
    return Tuple(orig.family, orig.proto, src, dst, sport, dport)


TCP_STATES = st.builds(
    TcpState,
    state=st.integers(0, 9),
    flags_orig=st.integers(0, 255),
    flags_reply=st.integers(0, 255),
    wscale_orig=st.integers(0, 14),
    wscale_reply=st.integers(0, 14),
)
SCTP_STATES = st.builds(SctpState, state=st.integers(0, 8), vtag_orig=U32, vtag_reply=U32)
SYNPROXIES = st.builds(SynProxy, isn=U32, its=U32, tsoff=U32).filter(
    lambda one: bool(one.isn or one.its or one.tsoff)
)
SEQADJS = st.builds(SeqAdj, position=U32, before=S32, after=S32)
HELPERS = st.none() | st.sampled_from(("ftp", "tftp", "sip", "netbios-ns", "a-15-bytes-name"))
ZONES = st.sampled_from((0, 0, 1, 5, 0xFFFF))
TIMEOUTS = st.none() | st.integers(0, 0x7FFFFFFF)
LABELS = st.none() | st.binary(min_size=16, max_size=16)
KERNEL_IDS = st.none() | U32
SEQADJ_PAIRS = st.none() | st.tuples(SEQADJS, SEQADJS)
SOME_SYNPROXIES = st.none() | SYNPROXIES


@st.composite
def entries(draw):
    """Draw any entry that an event or a dump can carry."""
    orig = draw(TUPLES)
    return FlowEntry(
        FlowKey(draw(ZONES), orig),
        draw(replies(orig)),
        draw(U16),
        draw(TIMEOUTS),
        draw(U32),
        draw(TCP_STATES) if orig.proto == 6 and draw(BOOLEANS) else None,
        draw(HELPERS),
        draw(LABELS),
        draw(KERNEL_IDS),
        draw(SEQADJ_PAIRS),
        draw(MASTERS[orig.family]),
        draw(SCTP_STATES) if orig.proto == 132 and draw(BOOLEANS) else None,
        draw(SOME_SYNPROXIES),
    )


SOME_PORT = {True: U16, False: st.just(0)}
"""Port strategies, keyed by whether the protocol has ports."""
EXPECTED = {family: tuples(family=family) for family in ADDRESSES}
EXPECT_NATS = {
    (family, ports): st.none() | st.builds(ExpectNat, st.integers(0, 1), addresses, port)
    for family, addresses in ADDRESSES.items()
    for ports, port in SOME_PORT.items()
}
EXPECT_TIMEOUTS = st.integers(0, 0x7FFFFFFF)
EXPECT_FLAGS = st.integers(0, 7)
EXPECT_FUNCTIONS = st.none() | st.sampled_from(("ftp", "nat-follow-master", "sip"))


@st.composite
def expectations(draw):
    """Draw any expectation that an event or a dump can carry."""
    master = draw(TUPLES)
    family = master.family
    expected = draw(EXPECTED[family])
    ports = expected.proto in PORT_PROTOS
    return Expectation(
        FlowKey(draw(ZONES), master),
        expected,
        draw(ADDRESSES[family]),
        draw(SOME_PORT[ports]),
        draw(EXPECT_TIMEOUTS),
        draw(EXPECT_FLAGS),
        draw(U8),
        draw(EXPECT_NATS[family, ports]),
        draw(EXPECT_FUNCTIONS),
        draw(HELPERS),
    )


KINDS = {
    EventKind.NEW: (0x100, 0x600),
    EventKind.UPDATE: (0x100, 0),
    EventKind.DESTROY: (0x102, 0),
}


@dataclass(frozen=True)
class Event:
    kind: EventKind
    entry: FlowEntry
    pid: int = 0

    def message(self):
        return write_message(*KINDS[self.kind], self.pid, write_attributes(self.entry))
