"""Test both forms of the heartbeat, the choice between them, and the released decoders."""

import hmac
import subprocess
import sys
from contextlib import suppress
from types import ModuleType

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import asdict, replace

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
from cluster.leased.old_heartbeats import FIRST_DATAGRAMS, READERS_MAX, CompatibleCodec
from tests.support.earlier_release import ROOT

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
OLD_FIELDS = {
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
REPORTS = st.fixed_dictionaries({}, optional=OLD_FIELDS).map(lambda fields: NodeReport(**fields))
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


def codec(node, kind=CompatibleCodec):
    return kind(KEY, cluster_id=7, node_id=node)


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


def released_wire(commit, path="cluster/lease/wire.py"):
    """Return the wire format of a release as a module."""
    name = f"wire_of_{commit}"
    if name not in sys.modules:
        git = ["git", "-C", ROOT, "-c", f"safe.directory={ROOT}"]
        source = subprocess.check_output([*git, "show", f"{commit}:{path}"])
        sys.modules[name] = ModuleType(name)  # msgspec looks up types there.
        exec(source, vars(sys.modules[name]))
    return sys.modules[name]


@pytest.fixture(scope="module")
def old():
    return released_wire("c0cf4af1")


# ---- the two forms ----------------------------------------------------------------------------


@pytest.mark.parametrize("kind", [Codec, CompatibleCodec], ids=["named", "old"])
@given(REPORTS, ECHOES)
def test_a_heartbeat_survives_each_form(kind, report, echoes):
    sent = heartbeat(report, echoes)
    assert codec(2).open(codec(1, kind).seal(sent)) == (1, sent)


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


@given(st.lists(st.tuples(st.integers(0, 2), U63, U63), max_size=12))
def test_any_old_entries_give_a_valid_named_heartbeat(entries):
    beat = opened_beat(signed(entries, VOTERS, None))
    assert beat.echoes == [entry for entry in entries if entry[0] == 2]
    assert opened_beat(codec(1, Codec).seal(heartbeat(beat.report))).report == beat.report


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
    assert opened_beat(codec(1, Codec).seal(heartbeat(report))).report == report


@pytest.mark.parametrize("kind", [Codec, CompatibleCodec], ids=["named", "old"])
@pytest.mark.parametrize(("peers", "burdened"), [(61, 0), (61, 15), (46, 15), (2, 15)])
def test_the_largest_heartbeats_fit_and_keep_round_trips_and_burdens(kind, peers, burdened):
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
    datagram = codec(1, kind).seal(sent)
    assert len(datagram) < DATAGRAM_BYTES_MAX - 1000  # The rest is for renewals and grants.
    beat = opened_beat(datagram)
    assert beat.echoes[-peers:] == latest
    if kind is CompatibleCodec and peers > 46:
        burdens = {}  # The old form has no room for them.
    assert (beat.report.burdens, beat.report.routes, beat.report.wait_ns) == (burdens, {4, 6}, 7)


# ---- released decoders ------------------------------------------------------------------------


@given(REPORTS, ECHOES)
def test_c0cf4af1_reads_every_field_of_the_old_form(old, report, echoes):
    _, envelope = codec(2, old.Codec).open(codec(1).seal(heartbeat(report, echoes)))
    beat = envelope.messages[0]
    heard = [node for node in range(1, 63) if old.receives_multicast_of(node, beat, sender=1)]
    longest_ns, wait_ns = old.advertised_limits(beat, sender=1)
    stall = old.advertised_stall(beat, sender=1)
    contested, revision = old.advertised_contest(beat, sender=1)
    assert [echo for echo in beat.echoes if echo[0] > 1] == echoes
    assert report == NodeReport(
        group_routes=report.group_routes,  # c0cf4af1 ignores these bits.
        multicast_from=tuple(heard),
        terms=old.advertised_terms(beat, sender=1),
        longest_lease_ns=longest_ns,
        wait_ns=wait_ns,
        pledge=PledgeReport(**asdict(old.advertised_pledge(beat, sender=1))),
        stall=stall and StallReport(**asdict(stall)),
        contested=tuple(group for group in range(16) if contested >> group & 1),
        revision=revision,
        routes=old.advertised_routes(beat),
        files_digest=old.advertised_files(beat),
        burdens=old.advertised_burdens(beat),
    )


@given(REPORTS)
def test_every_entry_of_c0cf4af1_is_read(old, report):
    report = replace(report, group_routes=frozenset())
    entries = [
        (2, 8, 40),
        old.multicast_echo(1, report.multicast_from, report.terms),
        old.limits_echo(1, report.longest_lease_ns, report.wait_ns),
        old.pledge_echo(1, report.pledge),
        old.stall_echo(1, report.stall or old.NO_STALL),
        old.contest_echo(1, sum(1 << group for group in report.contested), report.revision),
        old.routes_echo(report.routes, report.files_digest),
    ]
    for group, (burden, synced) in report.burdens.items():
        entries.append(old.burden_echo(group, burden, synced=synced))
    beat = opened_beat(signed(entries, VOTERS, None))
    assert (beat.echoes, beat.report) == ([(2, 8, 40)], report)


# ---- the choice of the form -------------------------------------------------------------------


def is_old_form(old, sender, heard, seq=FIRST_DATAGRAMS + 1):
    """Return True if c0cf4af1 can read a heartbeat of `sender` that acknowledges `heard`."""
    try:
        codec(2, old.Codec).open(sender.seal(heartbeat(seq=seq, heard=heard)))
    except old.DatagramError:
        return False
    return True


def hear_older(receiver, session):
    receiver.open(signed([(2, 1 << 1, 0), (0, 3, 0)], VOTERS, None, session=session, sender=2))


def hear_current(receiver, session, kind=CompatibleCodec):
    receiver.open(codec(2, kind).seal(heartbeat(NodeReport(), session=session)))


@pytest.mark.parametrize("kind", [Codec, CompatibleCodec], ids=["named", "old"])
def test_names_are_used_once_every_acknowledged_session_reads_them(old, kind):
    own = codec(1)
    hear_current(own, 20, kind)
    hear_older(own, 90)
    assert is_old_form(old, own, [20, 90])
    assert not is_old_form(old, own, [20]), "a unicast copy"
    hear_current(own, 91, kind)
    assert is_old_form(old, own, [20, 90, 91]), "the upgraded node is not proven yet"
    assert not is_old_form(old, own, [20, 91])


def test_the_first_acknowledgement_of_a_downgraded_node_has_the_old_form(old):
    own = codec(1)
    hear_current(own, 20)
    hear_older(own, 21)
    hear_current(own, 20)  # A delayed heartbeat of its previous process.
    assert is_old_form(old, own, [20, 21])


def test_a_process_begins_with_the_old_form(old):
    own = codec(1)
    hear_current(own, 20)
    assert is_old_form(old, own, [20], seq=FIRST_DATAGRAMS)
    assert is_old_form(old, own, []), "it has heard nobody"
    assert is_old_form(old, own, [20, 30]), "30 has sent no heartbeat yet"


def test_sessions_are_forgotten_at_the_bound_and_then_get_the_old_form(old):
    own = codec(1)
    for session in range(1, READERS_MAX + 2):
        hear_current(own, session)
    assert is_old_form(old, own, [1])
    hear_current(own, 1)
    assert not is_old_form(old, own, [1])
