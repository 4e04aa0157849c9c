"""Test that requested deletions are obeyed and table flushes are undone, on a fake kernel."""

from typing import cast

import pytest

from hafw.base.flow import AF_INET, SENTINELS, FlowEntry, FlowKey
from sync.codecs import make_registry
from sync.conntrack.applier import Applier
from sync.conntrack.operations import Pristine
from sync.conntrack.replies import CtEvent, EventKind
from sync.groups import flush_guard
from sync.groups.flush_guard import FLUSH_RECHECK_S, QUIET_S, FlushGuard
from sync.groups.holder_state import HeldGroupState
from sync.groups.liberal import LiberalFlows
from sync.groups.publisher import PublishEffect, Publisher
from sync.wire.delta import Destroy, Upsert
from tests.support.sync_flows import GROUP, HASHES, epoch, tcp, udp

E1 = epoch(1, 1)
FLOWS = [tcp(1), tcp(2), udp(3)]


class Kernel:
    """A fake with the methods of `Applier` that these tests need.

    It does not decode requests: any request creates the sentinel of its address family.
    """

    def __init__(self):
        self.table: dict[FlowKey, FlowEntry | None] = {}

    def ask(self, messages):
        made = [0 if key not in self.table else 17 for key in SENTINELS.values()]
        family = messages[0][16]
        self.table[SENTINELS[family]] = FLOWS[0]
        return [made[family != AF_INET], 0]

    def get(self, key):
        return self.table.get(key)

    look_up = get

    def apply(self, ops):
        for op in ops:
            assert isinstance(op, Pristine)
            self.table[op.entry.key] = op.entry


class Bench:
    def __init__(self):
        registry, random = make_registry(HASHES)
        self.kernel = Kernel()
        self.said: list[PublishEffect] = []
        publisher = Publisher(registry, random)
        kernel = cast(Applier, self.kernel)
        self.deleted = FlushGuard(registry, kernel, publisher, self.said.extend)
        self.held = {GROUP: HeldGroupState(E1, LiberalFlows(registry, GROUP))}
        self.deleted.arm(now=0.0)
        for flow in FLOWS:
            publisher.publish(flow, E1, looked_up=True)
            self.kernel.table[flow.key] = flow

    def delete(self, *flows, now, pid=7):
        for flow in flows:
            del self.kernel.table[flow.key]
        events = [CtEvent(EventKind.DESTROY, flow, pid) for flow in flows]
        return [self.deleted.holds_back(event, now=now) for event in events]

    def flush_ends(self):
        for key in SENTINELS.values():
            self.kernel.table.pop(key, None)

    def work(self, now):
        self.deleted.work(self.held, now=now)

    def there(self):
        return {flow.key for flow in FLOWS if flow.key in self.kernel.table}


@pytest.fixture
def bench():
    return Bench()


def test_an_order_is_obeyed_after_a_moment(bench):
    assert bench.delete(FLOWS[0], now=1.0) == [True]
    bench.work(1.0)
    assert bench.said == []
    bench.work(1.0 + QUIET_S)
    assert [type(one) for one in bench.said] == [Destroy]
    bench.work(2.0 + FLUSH_RECHECK_S)
    assert len(bench.there()) == 2


def test_what_ends_by_itself_is_not_held_back(bench):
    assert bench.delete(FLOWS[0], now=1.0, pid=0) == [False]


def test_a_flush_is_undone_and_nobody_hears_of_it(bench):
    bench.delete(*FLOWS, now=1.0)
    bench.flush_ends()
    bench.work(1.0 + QUIET_S)
    assert len(bench.there()) == 3
    assert bench.said == []
    assert bench.deleted.take_restored_count() == bench.deleted.recently_restored(now=2.0) == 3
    assert bench.deleted.take_restored_count() == 0
    assert len(bench.held[GROUP].liberal) == 2
    # Deliberate deletions are obeyed again.
    bench.delete(FLOWS[0], now=5.0)
    bench.work(5.0 + QUIET_S)
    assert len(bench.there()) == 2


def test_what_a_flush_deleted_before_it_paused_comes_back_too(bench):
    bench.delete(FLOWS[0], FLOWS[1], now=1.0)
    bench.work(1.0 + QUIET_S)
    assert [type(one) for one in bench.said] == [Destroy, Destroy]
    bench.delete(FLOWS[2], now=1.2)
    bench.flush_ends()
    bench.work(1.2 + QUIET_S)
    assert len(bench.there()) == 3
    assert [type(one) for one in bench.said[2:]] == [Upsert, Upsert]


def test_a_flush_whose_last_part_had_no_flow_is_found_too(bench):
    bench.delete(*FLOWS, now=1.0)
    bench.work(1.0 + QUIET_S)
    bench.flush_ends()
    assert not bench.there()
    bench.work(1.0 + QUIET_S + FLUSH_RECHECK_S)
    assert len(bench.there()) == 3


def test_what_a_flush_deletes_after_the_sentinel_and_a_pause_comes_back_too(bench):
    bench.flush_ends()
    for now, flow in zip((1.0, 1.1, 3.9), FLOWS, strict=True):
        bench.delete(flow, now=now)
        bench.work(now + QUIET_S)
    assert len(bench.there()) == 3
    assert bench.said == []
    bench.delete(FLOWS[0], now=4.0, pid=8)
    bench.work(4.0 + QUIET_S)
    assert len(bench.there()) == 2, "another program's deletion is obeyed"


def test_a_long_pause_restores_only_what_the_flushing_program_has_deleted(bench):
    bench.delete(FLOWS[0], now=1.0, pid=8)
    bench.delete(FLOWS[1], now=1.0)
    bench.work(1.0 + QUIET_S)
    bench.work(1.0 + QUIET_S + FLUSH_RECHECK_S)
    bench.delete(FLOWS[2], now=3.5)
    bench.flush_ends()
    bench.work(3.5 + QUIET_S)
    assert bench.there() == {FLOWS[1].key, FLOWS[2].key}


def test_deletions_that_are_still_queued_are_restored_when_the_flush_is_found(bench, monkeypatch):
    monkeypatch.setattr(flush_guard, "FLOWS_PER_SLICE", 1)
    bench.delete(FLOWS[0], FLOWS[1], now=1.0)
    bench.work(1.0 + QUIET_S)
    bench.delete(FLOWS[2], now=1.1)
    bench.flush_ends()
    for _ in FLOWS:
        bench.work(1.1 + QUIET_S)
    assert len(bench.there()) == 3


def test_a_program_that_flushes_and_then_keeps_deleting_is_obeyed_in_the_end(bench):
    bench.flush_ends()
    now = 0
    while len(bench.there()) == 3 and now < 100:
        now += 1
        bench.delete(FLOWS[0], now=now)
        bench.work(now + QUIET_S)
    assert now == 32
