"""Test when hafwd reports a failed engine, and that it ends blocked connections first."""

import asyncio
import os
import signal
import subprocess
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

from hafw.features.inspection import components as monitor
from hafw.features.inspection import drop_log, sharing
from hafw.kernel.nfqueue import QueueSample
from tests.support.inspection_engine import drop_record


def paths_in(directory):
    return SimpleNamespace(
        node="gw1",
        inspection_socket=directory / "s",
        leased_socket=directory / "leased",
        run=directory / "hafw/gw1",
    )


def test_blocked_hairpin_connections_end_before_the_fault_is_reported(tmp_path, monkeypatch):
    events, failures = asyncio.Queue(), [""]

    async def scenario():
        loop = asyncio.get_running_loop()

        def search(packets, _):
            loop.call_soon_threadsafe(events.put_nowait, [at.sport for at in packets])
            return len(packets)

        monkeypatch.setattr(drop_log, "end_hairpin_connections", search)
        config = SimpleNamespace(groups={"main": SimpleNamespace(index=1)})
        faults = SimpleNamespace(report=lambda found: [*found] and events.put_nowait("fault"))
        paths = paths_in(tmp_path)
        component = monitor.InspectionMonitor(config, paths, faults, Mock(), Mock())
        await component.reconcile()
        running = asyncio.create_task(component.run())
        _, engine = await asyncio.open_unix_connection(paths.inspection_socket)
        engine.write(drop_record("192.0.2.10", "192.0.2.20", 1, 80))
        failures.append("no program reads queue 0")
        try:
            return [await events.get(), await events.get()]
        finally:
            engine.close()
            running.cancel()
            component.close()

    monkeypatch.setattr(drop_log, "SEARCH_REST_FACTOR", 1e12)  # The loop rests for the whole test.
    monkeypatch.setattr(drop_log, "end_connections", lambda packets, _: (0, packets))
    monkeypatch.setattr(monitor, "loaded_queues", lambda: {0: False})
    monkeypatch.setattr(monitor, "GateReader", Mock())
    monkeypatch.setattr(sharing.InspectionPath, "reconcile", lambda _, inspects: None)
    monkeypatch.setattr(monitor, "read_queues", lambda: {0: QueueSample(1, 0, 0)})
    monkeypatch.setattr(monitor.QueueWatch, "failure", lambda *_, now: failures[-1])
    assert asyncio.run(scenario()) == [[1], "fault"]


def test_a_stopped_engine_is_reported_although_no_packet_waits(tmp_path, monkeypatch):
    async def scenario(pid):
        paths = paths_in(tmp_path)
        config = SimpleNamespace(groups={})
        component = monitor.InspectionMonitor(config, paths, Mock(), Mock(), Mock())
        await component.reconcile()
        running = component.conditions()[0]
        os.kill(pid, signal.SIGSTOP)
        os.waitpid(pid, os.WUNTRACED)
        stopped = component.conditions()[0]
        component.close()
        assert (running.code, stopped.code) == ("inspection_runs", "inspection_stopped")
        assert stopped.command("gw1").line == f"kill -CONT {pid}"

    monkeypatch.setattr(monitor, "loaded_queues", lambda: {0: False})
    monkeypatch.setattr(monitor, "read_queues", lambda: {0: QueueSample(1, 0, 0)})
    with subprocess.Popen(["sleep", "600"]) as engine:
        try:
            process = Path(f"/proc/{engine.pid}")
            monkeypatch.setattr("hafw.features.inspection.components._owner", lambda _: process)
            asyncio.run(scenario(engine.pid))
        finally:
            engine.kill()
