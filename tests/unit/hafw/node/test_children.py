"""Test what the supervisor of hafwd's children does with the answers of hafw-leased."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, call

import pytest
import structlog

from hafw.base.conditions.leased import LOCKED_OUT, LOCKOUT_ENDING
from hafw.base.paths import NodePaths
from hafw.runtime.children import Children
from hafw.runtime.clients.client import LocalClient
from hafw.runtime.component import LeasedPolled
from hafw.runtime.supervisor import ChildStarted
from tests.support.config_edits import edited

MAIN = ("leased", "syncd", "raftd")


@pytest.fixture
def processes(monkeypatch):
    made = Mock()
    made.start = lambda name: ChildStarted(name, 10, adopted=False)
    monkeypatch.setattr("hafw.runtime.children.Processes", Mock(return_value=made))
    return made


@pytest.fixture
def children(processes, tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    commands = dict.fromkeys(MAIN, ())
    made = Children(edited(), NodePaths("gw1"), None, commands, structlog.get_logger())
    for name in MAIN:
        made.want(name)
    asyncio.run(made.reconcile())
    return made


def test_all_main_daemons_restart_when_a_lockout_may_end(children, processes):
    def poll(condition):
        children.on_event(LeasedPolled(SimpleNamespace(conditions=[condition])))
        asyncio.run(children.reconcile())
        return processes.signal.call_args_list

    assert poll(LOCKED_OUT(peer="gw1")) == []
    assert poll(LOCKOUT_ENDING()) == [call(name, kill=False) for name in MAIN]


def test_a_shutdown_keeps_asking_hafw_leased(children, monkeypatch):
    monkeypatch.setattr("hafw.runtime.children.STOP_POLL_S", 0.001)
    monkeypatch.setattr(LocalClient, "ask_leased_async", AsyncMock())

    async def first_answer():
        answers = asyncio.Queue()
        monkeypatch.setattr(children, "record_answer", answers.put_nowait)
        stopping = asyncio.create_task(children.stop_all())
        await asyncio.sleep(0)
        await children.reconcile()
        name = await answers.get()
        stopping.cancel()
        return name

    assert asyncio.run(asyncio.wait_for(first_answer(), 20)) == "leased"
