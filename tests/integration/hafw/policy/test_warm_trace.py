"""Test that a trace in the warm worker says what a trace in hafwctl says."""

import asyncio
import json
import os
import sys
from contextlib import closing

import pytest

from hafw.features.ruleset.manager import WARM_MODULES
from hafw.runtime.clients.api import Ping, Reply
from hafw.runtime.warm_worker import WarmWorker
from tests.integration.hafw.policy.test_trace import gateway, typed  # noqa: F401 a fixture

pytestmark = pytest.mark.integration
COMMAND = [sys.executable, "-m", "hafw.features.operations.trace_worker"]


def test_the_worker_gives_the_same_documents(gateway, monkeypatch):  # noqa: F811
    packets = ("tcp 192.0.2.7 198.51.100.9:80 --json", "ping 2001:db8:2::9 2001:db8:1::7 --json")
    expected = [json.loads(typed(gateway, packet).stdout) for packet in packets]

    def ask_hafwd(_paths, request, _timeout_s):
        if isinstance(request, Ping):
            return Reply(ok=True)
        result = asyncio.run(worker.run_job(COMMAND, timeout_s=120, task=request.task))
        assert not result.error
        return Reply(ok=True, result={"report": result.stdout.decode()})

    monkeypatch.setattr("hafw.cli.traffic.trace.running_gateway", lambda _: None)
    monkeypatch.setattr("hafw.cli.traffic.trace.ask_hafwd", ask_hafwd)
    monkeypatch.setattr("hafw.features.operations.trace_worker.run_trace", None)
    with closing(WarmWorker(WARM_MODULES, frozenset(os.sched_getaffinity(0)))) as worker:
        assert [json.loads(typed(gateway, packet).stdout) for packet in packets] == expected
