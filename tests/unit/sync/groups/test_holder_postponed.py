"""Test when the holder publishes postponed flows, with a scripted kernel and scripted dumps."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from hafw.base.flow import IPS_CONFIRMED, IPS_SEEN_REPLY
from sync.conntrack.expectations import ExpectEvent
from sync.conntrack.replies import CtEvent, EventKind
from sync.flows.native_registry import NativeRegistry
from sync.groups.holder import Holder
from sync.groups.holder_state import HolderServices
from sync.groups.overload import GROWTH_FLOWS, OverloadControl
from sync.groups.postponed import OVERDRAFT_FLOWS, YOUNG_S, PostponeLevel
from sync.groups.publisher import Publisher
from sync.groups.replica import ReplicaGroup
from sync.groups.roles import StartHolding
from sync.native._codec import Incarnations
from sync.wire.delta import ExpectUpsert, Upsert
from tests.support.node_facts import CONFIG
from tests.support.sync_flows import GROUP, HASHES, epoch, expectation, tcp, udp

CALL = replace(udp(status=IPS_CONFIRMED), helper="sip")
ANSWERED = replace(CALL, status=IPS_CONFIRMED | IPS_SEEN_REPLY)
MEDIA = replace(expectation(), master=CALL.key)


class Dump:
    """A dump that delivers its chunks when the test adds them."""

    error = None
    done = False

    def __init__(self):
        self.chunks = []
        self.expectations = []

    def take_any(self):
        return self.chunks.pop(0) if self.chunks else None


class Node:
    """A holder that postpones young flows while a pass is running."""

    def __init__(self, level=PostponeLevel.YOUNG):
        self.entries, self.expectations, self.sent = {}, {}, []
        self.dump = Dump()
        self.now = 0.0
        kernel = SimpleNamespace(
            port_id=1, get=self.entries.get, look_up=self.entries.get, apply=len, ask=list,
            get_expectation=self.expectations.get, probe_labels=bool,
        )  # fmt: skip
        registry = NativeRegistry(HASHES)
        self.holder = Holder(
            CONFIG, 1, registry=registry, groups={GROUP: ReplicaGroup(epoch(1, 1), True, False)},
            publisher=Publisher(registry, Incarnations(1)), applier=kernel, timeouts_s={},
            outbox=SimpleNamespace(put=self.sent.append),
            ports=HolderServices(lambda _: self.dump, *[lambda *_: None] * 8),
        )  # fmt: skip
        self.holder.start(StartHolding(GROUP, epoch(1, 1), contiguous=True, first=False), now=0)
        self.holder.postpone(level)
        self.holder.postponed.allowance = 100
        self.wait(0)
        self.sent.clear()

    def wait(self, seconds):
        self.now += seconds
        self.holder.work(now=self.now)

    def change(self, entry, kind=EventKind.UPDATE):
        self.entries[entry.key] = entry
        self.holder.on_events([CtEvent(kind, entry, 0)], now=self.now)

    def expect(self, expected):
        self.expectations[expected.key] = expected
        self.holder.on_events([ExpectEvent(False, expected, 0)], now=self.now)

    def kinds(self):
        return [type(delta) for delta in self.sent]


@pytest.mark.parametrize("pass_is_first", [True, False])
def test_a_dump_does_not_undo_the_new_mark_of_a_postponed_connection(pass_is_first):
    node = Node()
    dumped = tcp()
    marked = replace(dumped, mark=dumped.mark + 1)
    node.change(dumped)
    node.change(marked)
    assert not node.sent
    if not pass_is_first:
        node.wait(YOUNG_S)
    node.dump.chunks.append([dumped])
    node.wait(0.1)
    assert not node.dump.chunks
    node.wait(YOUNG_S)
    assert node.sent[-1].entry.mark == marked.mark


def test_the_first_reply_publishes_a_master_and_then_its_expectation():
    node = Node(PostponeLevel.UNANSWERED)
    node.expect(MEDIA)
    node.change(CALL, EventKind.NEW)
    assert not node.sent
    node.change(ANSWERED)
    assert node.kinds() == [Upsert, ExpectUpsert]


@pytest.mark.parametrize("is_refused", [False, True])
def test_an_expectation_that_lasts_publishes_its_master(is_refused):
    node = Node()
    node.expect(MEDIA)
    node.change(CALL, EventKind.NEW)
    node.change(ANSWERED)
    if is_refused:
        node.holder.on_events([ExpectEvent(True, node.expectations.pop(MEDIA.key), 0)], now=0)
    node.wait(YOUNG_S / 2)
    assert not node.sent
    node.wait(YOUNG_S / 2)
    assert node.kinds() == ([] if is_refused else [Upsert, ExpectUpsert])


@pytest.mark.parametrize("allowance", [0, -OVERDRAFT_FLOWS])
def test_an_answered_master_is_published_at_once_unless_too_many_were(allowance):
    node = Node()
    node.holder.postponed.allowance = allowance
    node.change(ANSWERED)
    node.expect(MEDIA)
    assert node.kinds() == ([] if allowance else [Upsert, ExpectUpsert])
    node.holder.postponed.allowance = 1
    node.wait(YOUNG_S)
    assert node.kinds() == [Upsert, ExpectUpsert]


@pytest.mark.parametrize("keeps_up", [False, True])
def test_a_holder_that_falls_behind_the_flows_of_a_helper_postpones_them(keeps_up):
    node = Node(PostponeLevel.NOTHING)
    control = OverloadControl(0.1)
    for port in range(1, GROWTH_FLOWS + 300):
        node.now += 0.001
        node.change(replace(udp(port, status=IPS_CONFIRMED), helper="sip"), EventKind.NEW)
        if keeps_up and port % 500 == 0:
            node.holder.on_drained()
        control.observe({1: node.holder.own_backlog(now=node.now)}, 0, now=node.now)
    assert control.level == (PostponeLevel.NOTHING if keeps_up else PostponeLevel.UNANSWERED)


def test_a_pass_finds_an_expectation_whose_event_was_lost():
    node = Node()
    node.entries[CALL.key] = ANSWERED
    node.expectations[MEDIA.key] = MEDIA
    node.dump.expectations = [MEDIA]
    node.dump.done = True
    node.wait(0.1)
    node.wait(YOUNG_S)
    assert node.kinds() == [Upsert, ExpectUpsert]
