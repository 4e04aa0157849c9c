"""Test the registry on the native table against the reference registry, step by step."""

from dataclasses import replace

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from sync.flows.native_registry import NativeRegistry
from sync.flows.registry import Flag
from sync.wire.delta import Version
from sync.wire.flow_hash import FlowHash
from tests.support.flow_strategies import SEQADJS, TCP_STATES, tuples
from tests.support.flow_strategies import expectations as any_expectations
from tests.support.reference_registry import Registry
from tests.support.sync_flows import tcp, udp

SECRET = bytes(range(1, 33))
FLOWS = [tcp(port) for port in range(4)] + [udp(port) for port in range(3)]
KEYS = [entry.key for entry in FLOWS]
GROUPS = (1, 2)
FLAGS = st.sampled_from([*Flag, Flag.STALE | Flag.UNSEEN, Flag.TOUCHED | Flag.ADOPTED, 0])
ONE_FLAG = st.sampled_from(list(Flag))
INCARNATIONS = st.integers(1, 2)
LOW_BITS = st.integers(0, 3)
# Some counts do not fit in 16 bits.
VERSIONS = st.builds(Version, st.integers(0, 3), st.sampled_from([0, 1, 0xFFFF, 0x10000]))


STATES = {6: st.none() | TCP_STATES, 17: st.none()}
VARIANTS = st.fixed_dictionaries(
    {
        "mark": st.builds(lambda group, low: group << 28 | low, st.sampled_from(GROUPS), LOW_BITS),
        "status": st.sampled_from([0, 2, 0xE, 0x4E, 0x1E]),
        "helper": st.sampled_from([None, None, "ftp"]),
        "seqadj": st.none() | st.none() | st.tuples(SEQADJS, SEQADJS),
        "master": st.none() | st.none() | tuples(family=2),
    }
)
ONE_FLOW = st.sampled_from(FLOWS)


@st.composite
def variants(draw):
    entry = draw(ONE_FLOW)
    return replace(entry, tcp=draw(STATES[entry.key.orig.proto]), **draw(VARIANTS))


class RegistryMachine(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.slow = Registry(FlowHash(SECRET))
        self.fast = NativeRegistry(FlowHash(SECRET))

    @rule(
        entry=variants(),
        incarnation=INCARNATIONS,
        version=VERSIONS,
        stored=st.none() | st.integers(0, 2**64 - 1),
        add=st.just(0) | FLAGS,
        clear=st.just(0) | FLAGS,
    )
    def put(self, entry, incarnation, version, stored, add, clear):
        for registry in (self.slow, self.fast):
            registry.put(entry, incarnation, version, stored, add=add, clear=clear)

    @rule(key=st.sampled_from(KEYS))
    def remove(self, key):
        assert self.slow.remove(key) == self.fast.remove(key)

    @rule(key=st.sampled_from(KEYS), flags=FLAGS)
    def set_flags(self, key, flags):
        assert self.slow.set(key, flags) == self.fast.set(key, flags)

    @rule(key=st.sampled_from(KEYS), flags=FLAGS)
    def clear_flags(self, key, flags):
        assert self.slow.clear(key, flags) == self.fast.clear(key, flags)

    @rule(
        group=st.sampled_from(GROUPS),
        flags=FLAGS,
        unless=st.just(0) | FLAGS,
        buckets=st.none() | st.sets(st.integers(0, 255), min_size=100),
    )
    def set_all(self, group, flags, unless, buckets):
        expected = self.slow.set_all(group, flags, unless=unless, buckets=buckets)
        assert self.fast.set_all(group, flags, unless=unless, buckets=buckets) == expected

    @rule(group=st.sampled_from(GROUPS), flags=FLAGS)
    def clear_all(self, group, flags):
        self.slow.clear_all(group, flags)
        self.fast.clear_all(group, flags)

    @rule(group=st.sampled_from(GROUPS), flag=ONE_FLAG)
    def drop_flagged(self, group, flag):
        assert self.slow.drop_flagged(group, flag) == self.fast.drop_flagged(group, flag)

    @rule(data=st.data(), master=st.sampled_from(KEYS))
    def expect(self, data, master):
        if master in self.slow:
            expectation = replace(data.draw(any_expectations()), master=master)
            assert self.slow.expectations.put(expectation)
            assert self.fast.expectations.put(expectation)

    @invariant()
    def same(self):
        assert len(self.slow) == len(self.fast)
        for key in KEYS:
            assert (key in self.slow) == (key in self.fast)
            assert self.slow.get(key) == self.fast.get(key)
        for group in (0, *GROUPS, 3):
            assert self.slow.count(group) == self.fast.count(group)
            assert self.slow.digest(group) == self.fast.digest(group)
            for flag in Flag:
                assert self.slow.count_flag(group, flag) == self.fast.count_flag(group, flag)
        assert set(self.slow.expectations.all()) == set(self.fast.expectations.all())


TestRegistry = RegistryMachine.TestCase
TestRegistry.settings = settings(max_examples=60, stateful_step_count=30, deadline=None)


@pytest.mark.system
def test_more_epochs_than_have_a_number_are_kept_all_the_same():
    registry = NativeRegistry(FlowHash(SECRET))
    flow = replace(udp(7), mark=1 << 28)
    for number in range(0x10000):
        registry.table.put(number << 40 | 1, 1, 1, number, 0, 0, 0, 0, False)
    registry.put(flow, 3, Version(1 << 50, 9))
    record = registry.get(flow.key)
    assert record is not None
    assert (record.version, record.incarnation, record.is_rich) == (Version(1 << 50, 9), 3, False)
    registry.put(flow, 3, Version(5, 1))
    record = registry.get(flow.key)
    assert record is not None
    assert record.version == Version(5, 1)
