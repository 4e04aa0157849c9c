"""Test which flows are postponed, in Python and in the native codec."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hafw.base.flow import IPS_CONFIRMED, IPS_EXPECTED, IPS_SEEN_REPLY, TCP_STATES, TcpState
from sync.codecs import make_adopter_factory
from sync.conntrack.replies import EventKind, parse_dump, parse_events
from sync.flows.native_registry import NativeRegistry
from sync.groups import postponed
from sync.groups.postponed import YOUNG_S, PostponedFlows, PostponeLevel, can_wait
from sync.groups.publisher import Publisher, publishable
from sync.groups.replica import ReplicaGroup
from sync.groups.table_pass import TablePass
from sync.native._codec import Incarnations
from tests.support.flow_strategies import Event
from tests.support.sync_flows import GROUP, HASHES, MASTER, epoch, expectation, tcp, udp
from tests.unit.sync.native.test_native_publish import Fast, events
from tests.unit.sync.native.test_native_serve import written

NOTHING, UNANSWERED, YOUNG = PostponeLevel
EPOCH = epoch(1, 1)


def connection(port, state):
    return tcp(port, state=TcpState(TCP_STATES.index(state), 3, 3, 7, 7))


WAITING = [
    (udp(1, status=IPS_CONFIRMED), {UNANSWERED, YOUNG}),
    (udp(2, status=IPS_CONFIRMED | IPS_SEEN_REPLY), {YOUNG}),
    (udp(3), set()),
    (replace(udp(4, status=IPS_CONFIRMED), helper="tftp"), {UNANSWERED, YOUNG}),
    (udp(5, status=IPS_CONFIRMED | IPS_EXPECTED), {UNANSWERED, YOUNG}),
    (connection(6, "ESTABLISHED"), set()),
    (connection(7, "CLOSE_WAIT"), set()),
    (connection(8, "TIME_WAIT"), {YOUNG}),
    (replace(connection(9, "TIME_WAIT"), helper="ftp"), {YOUNG}),
    (replace(udp(10), helper="sip"), set()),
]


@pytest.mark.parametrize(("entry", "levels"), WAITING)
def test_the_flows_that_are_worth_least_wait_first(entry, levels):
    assert {level for level in PostponeLevel if can_wait(entry, level)} == levels


def test_open_connections_leave_the_queue_in_order_and_closed_ones_are_forgotten():
    closed = []
    flows = PostponedFlows(closed.append)
    for now, port in enumerate((1, 2, 3, 1)):
        flows.note_connection(port, tcp(port), now=now)
    flows.note_connection(2, None, now=4)
    assert flows.at_risk_s(now=9) == 9
    assert [flows.take_oldest(), flows.take_oldest()] == [tcp(1).key, tcp(3).key]
    assert flows.at_risk_s(now=9) == YOUNG_S
    assert flows.count == 3
    assert closed == [2]


def test_a_full_queue_asks_for_a_pass_and_widens_the_stated_risk(monkeypatch):
    monkeypatch.setattr(postponed, "YOUNG_MAX", 1)
    flows = PostponedFlows()
    flows.note_connection(1, tcp(1), now=0)
    assert flows.overflows == 0
    flows.note_connection(2, tcp(2), now=1)
    flows.take_oldest()
    assert flows.overflows == 1
    assert flows.oldest_at() is None
    assert flows.at_risk_s(now=31) == 30


def test_expectations_wait_for_their_master_up_to_a_limit(monkeypatch):
    monkeypatch.setattr(postponed, "EXPECTATIONS_MAX", 2)
    flows = PostponedFlows()
    first, second, third = (replace(expectation(), expected=tcp(n).key.orig) for n in range(3))
    for one in (first, first, second, third):
        flows.note_expectation(one, 1, now=0)
    flows.drop_expectation(third)
    assert flows.take_oldest() == MASTER.key
    assert flows.take_expectations(MASTER.key) == {first.key, second.key}
    flows.note_expectation(third, 1, now=1)
    assert flows.has_expectations(MASTER.key)
    flows.drop_expectation(third)
    assert not flows.has_expectations(MASTER.key)


def new_pump(level):
    """Return a native publisher that holds both groups, and runs a pass in each."""
    native = Fast()
    native.pump.hold({1: EPOCH, 2: EPOCH}, (1, 2))
    native.pump.postpone(level)
    return native


@settings(max_examples=200, deadline=None)
@given(events(), st.sampled_from(PostponeLevel), st.sampled_from((5, 32, 64)))
def test_the_native_codec_postpones_the_same_events(drawn, level, kernel_id):
    entry = replace(drawn.entry, mark=udp().mark, kernel_id=kernel_id)
    message = Event(drawn.kind, entry).message()
    pump = new_pump(level).pump
    done = pump.feed(message)
    if done.why == pump.RAW or not publishable(entry):
        assert not done.connections
        return
    reference = PostponedFlows()
    reference.level = level
    is_held_back = reference.holds_back(parse_events(message)[0], 1, now=0)
    queued = [flow.key for _, flow in done.connections if flow is not None]
    assert is_held_back == (not done.runs and not done.deaths)
    assert reference.count == done.postponed + len(queued)
    assert queued == ([] if reference.oldest_at() is None else [reference.take_oldest()])


@pytest.mark.parametrize("entry", [udp(status=IPS_CONFIRMED), tcp()])
def test_a_flood_on_the_port_of_a_helper_needs_no_python(entry):
    pump = new_pump(YOUNG).pump
    done = pump.feed(Event(EventKind.NEW, replace(entry, helper="sip")).message())
    assert (done.why, done.runs) == (pump.EMPTY, [])
    expected = replace(entry, status=entry.status | IPS_EXPECTED)
    assert pump.feed(Event(EventKind.NEW, expected).message()).why == pump.RAW


def test_the_end_of_a_published_flow_is_never_postponed():
    pump = new_pump(NOTHING).pump
    entry = udp(status=IPS_CONFIRMED)
    assert pump.feed(Event(EventKind.NEW, entry).message()).counts == (1, 0, 0)
    pump.postpone(YOUNG)
    assert pump.feed(Event(EventKind.DESTROY, entry).message()).counts == (0, 0, 1)


def new_pass(registry, random):
    return TablePass(
        GROUP, EPOCH, node_id=1, registry=registry, group=ReplicaGroup(EPOCH, True, False),
        publisher=Publisher(registry, random), timeouts_s={}, liberal=lambda _: None,
        refresh=False,
    )  # fmt: skip


def test_a_pass_outlasts_a_flood_and_remembers_its_recent_deaths(monkeypatch):
    monkeypatch.setattr("sync.groups.table_pass.DEAD_MAX", 10)
    table_pass = new_pass(NativeRegistry(HASHES), Incarnations(1))
    for port in range(1, 100):
        assert table_pass.note_death(HASHES.flow(tcp(port).key))
        assert not table_pass.on_entries([tcp(max(port - 4, 1))]).publications
        table_pass.age_deaths(4)


def test_a_pass_postpones_an_expected_flow_only_with_its_master():
    registry = NativeRegistry(HASHES)
    table_pass = new_pass(registry, Incarnations(1))
    table_pass.postponed = YOUNG
    media = replace(udp(5, status=IPS_CONFIRMED | IPS_EXPECTED), master=MASTER.key.orig)
    assert not table_pass.on_entries([media]).publications
    table_pass.on_entries([MASTER, media])
    assert media.key in registry


@pytest.mark.parametrize("natively", [False, True])
@pytest.mark.parametrize("level", PostponeLevel)
def test_a_pass_publishes_what_cannot_wait_and_has_not_ended(level, natively):
    registry = NativeRegistry(HASHES)
    random = Incarnations(1)
    table_pass = new_pass(registry, random)
    table_pass.postponed = level
    ended = tcp(99)
    table_pass.note_death(HASHES.flow(ended.key))
    dump = written(ended) + b"".join(written(entry) for entry, _ in WAITING)
    if natively:
        adopter = table_pass.natively(make_adopter_factory(registry, random))
        table_pass.delegate_unknown(adopter)
        *_, dump = adopter.walk(dump, 300, lambda _: None)
        assert adopter.firsts == len(registry)
        left = {entry.key.orig.sport for entry in parse_dump(dump).entries}
        assert left == {
            entry.key.orig.sport
            for entry, levels in WAITING
            if entry.status & IPS_EXPECTED or (entry.helper and level not in levels)
        }, "only expected flows, and those with a helper that are published, need Python"
    table_pass.on_entries(parse_dump(dump).entries)
    assert ended.key not in registry
    for entry, levels in WAITING:
        assert (entry.key in registry) == (level not in levels), entry
