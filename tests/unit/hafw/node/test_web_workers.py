"""Test the workers of the HTTP API: their long lease, and the recorder of refused packets."""

import asyncio
from types import SimpleNamespace

import msgspec
import pytest

from hafw.base.errors import StateError
from hafw.base.ipc.messages import HEAVY_S_MAX
from hafw.base.paths import NodePaths
from hafw.features.ruleset.long_lease import HeavyWorkTracker
from hafw.node.web import contract, model, recorder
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


def test_a_recorder_that_starts_slowly_has_recorded_nothing_and_a_stuck_one_is_an_error(
    tmp_path, monkeypatch
):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    monkeypatch.setattr(web_workers, "run_worker", lambda *_, **__: asyncio.Event().wait())
    monkeypatch.setattr(web_workers, "RECORDER_ANSWER_S", 0.05)

    async def first_answer():
        workers = web_workers.WebWorkers(NodePaths("gw1"), tmp_path, frozenset(), None)
        running = asyncio.create_task(workers.run())
        try:
            return await workers.refused_packets()
        finally:
            running.cancel()

    assert asyncio.run(first_answer())["groups"] == []
    monkeypatch.setattr(web_workers, "RECORDER_START_S", 0.0)
    with pytest.raises(StateError):
        asyncio.run(first_answer())


def test_one_flow_does_not_push_the_other_refusals_out():
    fields = dict.fromkeys(model.RefusedPacket.__annotations__.keys() - {"time"})
    event = msgspec.defstruct("Event", list(fields))
    mail = event(**fields | {"action": "drop", "dport": 25})
    flood = [event(**fields | {"action": "drop", "dport": 53, "sport": at}) for at in range(150)]
    reader = SimpleNamespace(node="gw1", read=lambda: [mail, *flood], pause=lambda: None)
    recording = recorder.Recorder(reader)
    recording.read()
    groups = recording.document()["groups"]
    assert [(group["dport"], group["count"]) for group in groups] == [(53, 150), (25, 1)]
