"""Test the pace of the window probes, and what they do to a flow's timeout."""

from __future__ import annotations

from dataclasses import replace
from itertools import islice
from typing import Any

from hafw.base.flow import TCP_FLAG_BE_LIBERAL, TCP_FLAG_MAXACK_SET, TcpState
from sync.conntrack.operations import SetTimeout
from sync.flows.registry import Flag
from sync.groups.window_probes import START_AFTER_S, WindowProbes
from sync.wire.delta import Version
from sync.wire.flow_hash import FlowHash
from tests.support.reference_registry import Registry
from tests.support.syncd_flows import ESTABLISHED, flow

GROUP = 1
DAY_S = 86_400


class Bench:
    """A kernel table of idle liberal flows, which is its own dump and applier."""

    def __init__(self, count):
        tcp = TcpState(ESTABLISHED.state, TCP_FLAG_BE_LIBERAL, TCP_FLAG_BE_LIBERAL, 7, 7)
        entries = [replace(flow(number), tcp=tcp, timeout_s=DAY_S) for number in range(count)]
        self.table = {entry.key: entry for entry in entries}
        self.registry = Registry(FlowHash(bytes(32)))
        for entry in entries:
            self.registry.put(entry, 1, Version(1, 0), add=Flag.LIBERAL)
        self.unread = iter(entries)
        self.done = False
        self.error = None
        self.ops = []
        self.sent = []
        self.look_up = self.table.get
        self.apply = self.ops.extend
        kernel: Any = self
        self.probes = WindowProbes(
            self.registry, kernel, lambda _: kernel, lambda _, sent: self.sent.append(sent)
        )
        self.probes.request(GROUP, now=-START_AFTER_S)

    def take(self):
        chunk = list(islice(self.unread, 100))
        self.done = not chunk
        return chunk

    def cancel(self):
        self.done = True

    def run(self, start_s, end_s):
        for ms in range(int(start_s * 1000), int(end_s * 1000)):
            self.probes.work(now=ms / 1000)


def test_hosts_that_do_not_answer_get_one_probe_at_the_limited_rate():
    bench = Bench(2_000)
    bench.run(0, 1)
    assert 900 <= len(bench.sent) <= 1_000
    bench.probes.work(now=60)
    assert len(bench.sent) <= 1_020, "a late step does not catch up"
    bench.run(60, 70)
    assert len(bench.sent) == len(set(bench.sent)) == 4_000
    assert bench.ops == bench.probes.times() == []


def test_a_timeout_that_an_answer_has_cut_is_restored():
    bench = Bench(1)
    bench.run(0, 0.5)
    ((key, entry),) = bench.table.items()
    answered = replace(entry.tcp, flags_orig=TCP_FLAG_BE_LIBERAL | TCP_FLAG_MAXACK_SET)
    bench.table[key] = replace(entry, tcp=answered, timeout_s=299)
    bench.run(0.5, 5)
    assert bench.ops == [SetTimeout(key, DAY_S)]


def test_flows_that_are_handed_off_or_no_longer_held_get_no_probe():
    bench = Bench(2)
    handed, lost = bench.table
    bench.registry.set(handed, Flag.HANDED)
    bench.registry.clear(lost, Flag.LIBERAL)
    bench.run(0, 2)
    assert bench.sent == []
