"""Test which workers of the HTTP API run with a long lease."""

import asyncio

import msgspec
import pytest

from hafw.base.ipc.messages import HEAVY_S_MAX
from hafw.base.paths import NodePaths
from hafw.features.ruleset.long_lease import HeavyWorkTracker
from hafw.node.web import contract
from hafw.node.web import workers as web_workers
from hafw.runtime.worker import WorkerResult

TRACE = contract.TracePacket(contract.Packet("icmp", "192.0.2.7", "198.51.100.9"))


@pytest.mark.parametrize(
    ("task", "expected"),
    [(TRACE, [HEAVY_S_MAX, "worker", 0.0]), (contract.CompareRevisions(0, 1), ["worker"])],
)
def test_only_a_trace_lengthens_the_lease(tmp_path, monkeypatch, task, expected):
    events = []

    class Leased:
        def tell_heavy_work(self, for_s):
            events.append(for_s)
            return False

    async def run_worker(*_arguments, **_options):
        events.append("worker")
        return WorkerResult(msgspec.msgpack.encode(contract.Reply(0, b"{}")), "")

    monkeypatch.setattr(web_workers, "run_worker", run_worker)
    tracker = HeavyWorkTracker(Leased())
    workers = web_workers.WebWorkers(NodePaths("gw1"), tmp_path, frozenset(), tracker)
    assert asyncio.run(workers.carry_out(task)) == b"{}"
    assert events == expected
