"""Test the correction of a timeout that adoption wrote to a newer connection on the same ports."""

from dataclasses import replace

import pytest

from hafw.base.flow import FlowEntry, FlowKey
from sync.codecs import make_registry
from sync.conntrack.operations import KernelOp, SetTimeout
from sync.conntrack.replies import CtEvent, EventKind
from sync.flows.registry import Flag
from sync.groups.holder import AdoptedFlows
from sync.groups.publisher import PublishEffect, Publisher
from sync.wire.delta import Upsert
from sync.wire.flow_hash import FlowHash
from tests.support.sync_flows import ASSURED, ESTABLISHED, epoch, tcp, udp

E1 = epoch(1, 1)
TIMEOUTS_S = {"tcp_established": 432_000, "tcp_close": 10, "tcp_syn_recv": 60, "udp_stream": 120}
CLOSED = replace(ESTABLISHED, state=8)


class Kernel:
    """A fake with the methods of `sync.conntrack.applier.Applier` that these tests need."""

    def __init__(self):
        self.table: dict[FlowKey, FlowEntry] = {}
        self.done: list[KernelOp] = []

    def look_up(self, key):
        return self.table.get(key)

    def apply(self, ops):
        self.done += ops


class Bench:
    def __init__(self):
        self.registry, random = make_registry(FlowHash(bytes(range(1, 33))))
        self.publisher = Publisher(self.registry, random)
        self.kernel = Kernel()
        self.said: list[PublishEffect] = []
        self.flows = AdoptedFlows(
            self.registry, self.kernel, self.publisher, TIMEOUTS_S, self.said.extend
        )

    def adopt(self, entry):
        self.publisher.publish(entry, E1, looked_up=True)
        self.registry.set(entry.key, Flag.ADOPTED)
        assert entry.key in self.flows

    def hear(self, kind, entry):
        self.publisher.on_event(CtEvent(kind, entry, 0), {1: E1})
        self.flows.on_event(CtEvent(kind, entry, 0), E1)
        self.flows.set_timeouts()


@pytest.fixture
def bench():
    return Bench()


def test_the_next_connection_of_a_port_does_not_keep_the_timeout_of_the_last(bench):
    bench.adopt(tcp(state=CLOSED))
    bench.kernel.table[tcp().key] = replace(tcp(), timeout_s=10)
    bench.hear(EventKind.DESTROY, tcp(state=CLOSED))
    assert bench.kernel.done == [SetTimeout(tcp().key, 432_000)]
    assert [type(one) for one in bench.said] == [Upsert]
    assert tcp().key in bench.flows, "its next event sets the timeout again"


def test_an_old_entry_that_is_open_again_gets_the_timeout_of_its_state(bench):
    bench.adopt(tcp(state=CLOSED))
    for state, timeout_s in ((2, 60), (3, 432_000)):
        bench.hear(EventKind.UPDATE, tcp(state=replace(ESTABLISHED, state=state)))
        assert bench.kernel.done[-1] == SetTimeout(tcp().key, timeout_s)


def test_what_is_gone_or_still_begins_is_left_alone(bench):
    for there in (None, tcp(status=8)):
        bench.adopt(tcp(state=CLOSED))
        if there is not None:
            bench.kernel.table[there.key] = there
        bench.hear(EventKind.DESTROY, tcp(state=CLOSED))
    assert bench.kernel.done == []
    stream = udp(status=ASSURED)
    bench.adopt(udp())
    bench.hear(EventKind.UPDATE, stream)
    assert bench.kernel.done == [SetTimeout(stream.key, 120)]
