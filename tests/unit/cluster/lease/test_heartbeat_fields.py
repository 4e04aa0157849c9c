"""Test the named fields of a heartbeat."""

import hmac
from contextlib import suppress

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from cluster.lease.burden import DIGEST_BITS, EXTENT_BITS, WEIGHT_BITS, Burden, Cost
from cluster.lease.wire import (
    DATAGRAM_BYTES_MAX,
    ECHOES_MAX,
    HEADER,
    MAGIC,
    TAG_BYTES,
    TERM_MAX,
    VERSION,
    AdvertisedVoters,
    Beat,
    Codec,
    DatagramError,
    Envelope,
    GroupBeat,
    NodeReport,
    PledgeReport,
    Propose,
    SessionAck,
    StallReport,
)

KEY = bytes(32)
VOTERS = AdvertisedVoters(1, (1, 2, 9))
U16 = st.integers(0, 0xFFFF)
U63 = st.integers(0, (1 << 63) - 1)
TERMS = st.integers(0, TERM_MAX)
GROUPS = st.integers(1, 15)
FAMILIES = st.frozensets(st.sampled_from([4, 6]))
FLAGS = ("willing", "asks", "sole", "forced", "wants_back", "leaving", "falls_back", "by_wire")
AMOUNT_MAX = (1 << WEIGHT_BITS + EXTENT_BITS) - 1
COSTS = st.builds(Cost, st.integers(1, AMOUNT_MAX), st.integers(0, (1 << DIGEST_BITS) - 1))
BURDENS = st.lists(COSTS, min_size=2, max_size=2).map(
    lambda costs: Burden(*sorted(costs, key=lambda cost: -cost.amount))
)
PLEDGES = st.builds(
    PledgeReport, TERMS, st.integers(0, 62), TERMS, **dict.fromkeys(FLAGS, st.booleans())
)
FIELDS = {
    "multicast_from": st.sets(st.integers(2, 62)).map(sorted).map(tuple),
    "terms": U63,
    "longest_lease_ns": U63,
    "wait_ns": U63,
    "pledge": PLEDGES,
    "stall": st.builds(StallReport, st.integers(1, 1 << 40), U16, st.integers(0, 1 << 40), U16),
    "contested": st.sets(GROUPS).map(sorted).map(tuple),
    "revision": U63,
    "routes": FAMILIES,
    "group_routes": FAMILIES,
    "files_digest": U63,
    "burdens": st.dictionaries(GROUPS, st.tuples(BURDENS, st.booleans()), max_size=3),
}
REPORTS = st.fixed_dictionaries({}, optional=FIELDS).map(lambda fields: NodeReport(**fields))
ECHOES = st.lists(st.tuples(st.integers(2, 62), U63, U63), max_size=4)
FULL = NodeReport(
    multicast_from=(2, 9),
    terms=5,
    longest_lease_ns=6,
    wait_ns=7,
    pledge=PledgeReport(3, 2, 4, willing=True, sole=True),
    stall=StallReport(1, 2, 3, 4),
    contested=(1, 15),
    revision=8,
    routes=frozenset({4, 6}),
    group_routes=frozenset({6}),
    files_digest=9,
)


def codec(node):
    return Codec(KEY, cluster_id=7, node_id=node)


def heartbeat(report=FULL, echoes=(), *, session=100, seq=1, heard=()):
    """Return an envelope with a heartbeat and a renewal, which acknowledges `heard`."""
    beat = Beat(3, True, True, [], list(echoes), VOTERS, None, report)
    acks = [SessionAck(2, peer_session, True) for peer_session in heard]
    return Envelope(session, seq, 0, 1, "f" * 16, acks, [beat, Propose(1, 5, 6, 7, True)])


def signed(*beat_fields, session=100, sender=1):
    """Return an authentic datagram whose heartbeat ends with these fields."""
    beat = ["b", 3, True, True, [], *beat_fields]
    body = msgspec.msgpack.encode([session, 1, 0, 1, "", [], [beat]])
    text = HEADER.pack(MAGIC, VERSION, sender, 7) + body
    return text + hmac.digest(KEY, text, "sha256")[:TAG_BYTES]


def opened_beat(datagram):
    return codec(2).open(datagram)[1].messages[0]


@given(REPORTS, ECHOES)
def test_a_heartbeat_survives_the_named_form(report, echoes):
    sent = heartbeat(report, echoes)
    assert codec(2).open(codec(1).seal(sent)) == (1, sent)


def test_the_fields_of_a_later_release_are_ignored():
    report = {"terms": 5, "later": [1, {"a": b"b"}], "pledge": {"sole": True, "ninth": True}}
    beat = opened_beat(signed([], VOTERS, None, report))
    assert beat.report == NodeReport(terms=5, pledge=PledgeReport(sole=True))


@pytest.mark.parametrize(
    "report",
    [
        None,
        {"terms": -1},
        {"contested": [0]},
        {"multicast_from": [63]},
        {"pledge": {"term": TERM_MAX + 1}},
        {"burdens": {16: [[[1, 0], [0, 0]], True]}},
        {"burdens": {1: [[[AMOUNT_MAX + 1, 0], [0, 0]], True]}},
    ],
)
def test_a_known_field_out_of_range_is_refused(report):
    with pytest.raises(DatagramError, match="malformed"):
        opened_beat(signed([], VOTERS, None, report))


NAMES = st.sampled_from([*NodeReport.__struct_fields__, *PledgeReport.__struct_fields__, "later"])
ANYTHING = st.recursive(
    st.none() | st.booleans() | st.integers(-1, 70) | U63 | st.binary(max_size=3),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(NAMES | GROUPS, inner, max_size=3),
    max_leaves=8,
)


@given(st.dictionaries(NAMES, ANYTHING, max_size=3))
def test_any_named_fields_are_refused_or_give_a_valid_heartbeat(fields):
    report = NodeReport()
    with suppress(DatagramError):
        report = opened_beat(signed([], VOTERS, None, fields)).report
    assert opened_beat(codec(1).seal(heartbeat(report))).report == report


@pytest.mark.parametrize(("peers", "burdened"), [(61, 0), (61, 15), (46, 15), (2, 15)])
def test_the_largest_heartbeats_fit_and_keep_round_trips_and_burdens(peers, burdened):
    heaviest = Cost(AMOUNT_MAX, (1 << DIGEST_BITS) - 1)
    burdens = dict.fromkeys(range(1, burdened + 1), (Burden(heaviest, heaviest), True))
    nodes = range(2, peers + 2)
    latest = [(node, 1 << 40, 1 << 40) for node in nodes]
    before_silence = [(node, 1, 1) for node in nodes][: ECHOES_MAX - peers]
    report = replace(FULL, multicast_from=tuple(nodes), burdens=burdens)
    sent = heartbeat(report, before_silence + latest, heard=[1 << 62] * 4 * peers)
    groups = sent.messages[0].groups
    for index in range(1, 16):
        groups.append(GroupBeat(index, 1 << 62, 1 << 62, 62, False, True, "r" * 80))
    datagram = codec(1).seal(sent)
    assert len(datagram) < DATAGRAM_BYTES_MAX - 1000  # The rest is for renewals and grants.
    beat = opened_beat(datagram)
    assert beat.echoes[-peers:] == latest
    assert (beat.report.burdens, beat.report.routes, beat.report.wait_ns) == (burdens, {4, 6}, 7)
