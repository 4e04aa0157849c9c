"""Test how a dump that outlasts the poll interval makes flows strict, with either codec."""

from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pytest

from hafw.base.flow import TcpState
from sync.conntrack.operations import MakeStrict
from sync.flows.native_registry import NativeRegistry
from sync.flows.registry import Flag
from sync.groups.liberal import BY_GET_MAX, CONFIRM_AFTER_S, IDLE_POLL_S, POLL_S, LiberalFlows
from sync.native._codec import StrictMaker
from sync.wire.delta import Version
from tests.support.flow_strategies import write_attributes, write_message
from tests.support.sync_flows import HASHES, tcp

GROUP = 1
GUESSED = TcpState(3, 0x2B, 0x2B, 7, 7)
UNCONFIRMED = TcpState(3, 0x6B, 0x0B, 7, 7)
CONFIRMED = TcpState(3, 0x6B, 0x2B, 7, 7)
CLOSING = TcpState(4, 0x2B, 0x2B, 7, 7)


@pytest.fixture(params=[False, True], ids=["reference", "native"])
def native(request):
    return request.param


class SlowDump:
    """A poll whose dump has shown some flows in one TCP state at time 0, and does not end."""

    def __init__(self, state, native, *, count=1, adopted=False):
        entries = [replace(tcp(number), tcp=state, mark=GROUP << 28) for number in range(count)]
        registry = NativeRegistry(HASHES)
        for entry in entries:
            registry.put(entry, GROUP, Version(7, 0))
            registry.set(entry.key, Flag.LIBERAL)
        raw = b"".join(write_message(0x100, 0, 0, write_attributes(entry)) for entry in entries)
        chunks = iter([raw if native else entries])
        self.dump = SimpleNamespace(take_any=lambda: next(chunks, None), done=False, ready=False)
        self.state = state
        self.operations = []
        self.applier = SimpleNamespace(
            get=lambda key: replace(entries[0], key=key, tcp=self.state),
            apply=self.operations.extend,
            apply_native=lambda batch: batch.clear(),
            counters=Counter(),
        )
        strict = StrictMaker(registry.table, Flag.LIBERAL) if native else None
        self.flows = LiberalFlows(registry, GROUP, strict)
        self.flows.work(self.applier, lambda _group: self.dump, now=0.0, adopted=adopted)
        self.work(0.0)

    def work(self, now):
        self.flows.work(self.applier, None, now=now, adopted=True)
        while self.flows.busy:
            self.flows.work(self.applier, None, now=now, adopted=True)


@pytest.mark.parametrize(("state", "is_strict"), [(CONFIRMED, True), (UNCONFIRMED, False)])
def test_confirmed_windows_need_no_second_dump(native, state, is_strict):
    poll = SlowDump(GUESSED, native)
    assert poll.flows.times() == [CONFIRM_AFTER_S]
    poll.state = state
    poll.work(CONFIRM_AFTER_S)
    assert (MakeStrict(tcp(0).key) in poll.operations) == is_strict
    assert poll.flows.times() == [], "the loop must not spin while it waits for the dump"


def test_the_lookups_are_limited(native):
    poll = SlowDump(GUESSED, native, count=BY_GET_MAX + 10)
    poll.state = CONFIRMED
    poll.work(CONFIRM_AFTER_S)
    assert len(poll.flows) == 10


@pytest.mark.parametrize(("adopted", "still_liberal"), [(False, 1), (True, 0)])
def test_a_closing_flow_waits_for_a_dump_that_began_after_adoption(native, adopted, still_liberal):
    assert len(SlowDump(CLOSING, native, adopted=adopted).flows) == still_liberal


@pytest.mark.parametrize(("adopted", "due"), [(False, POLL_S), (True, 3 + IDLE_POLL_S)])
def test_only_the_dump_that_overtook_adoption_is_repeated_without_a_pause(native, adopted, due):
    poll = SlowDump(UNCONFIRMED, native, count=BY_GET_MAX + 1, adopted=adopted)
    poll.dump.done = True
    poll.work(3)
    assert poll.flows.times() == [due]
    poll.flows.work(poll.applier, lambda _group: poll.dump, now=10, adopted=adopted)
    poll.work(13)
    assert poll.flows.times() == [13 + IDLE_POLL_S]


def test_a_flow_that_was_picked_up_without_its_window_scales_stays_liberal(native):
    poll = SlowDump(TcpState(3, 0x2A, 0x2A, 0, 0), native)
    poll.state = TcpState(3, 0x6A, 0x2A, 0, 0)
    poll.work(CONFIRM_AFTER_S)
    assert poll.operations == []
    assert len(poll.flows) == 0


def test_a_flow_whose_server_has_declined_window_scaling_becomes_strict(native):
    poll = SlowDump(TcpState(3, 0x2B, 0x2A, 0, 0), native)
    poll.state = TcpState(3, 0x6B, 0x2A, 0, 0)
    poll.work(CONFIRM_AFTER_S)
    assert MakeStrict(tcp(0).key) in poll.operations
