"""Test that a program builds, runs, queries and stops a `Node` by its released names."""

import asyncio
import sys
from importlib import import_module

import pytest
import structlog

from hafw.config.cpus import plan_cpus, usable_cpus
from hafw.old_names import read_members
from hafw.paths import NodePaths
from hafw.process.instance import claim_instance
from tests.support.hafwd_fixture import STUB, hafwd_world

pytestmark = pytest.mark.integration


def first_release_parts(stubs):
    """Return the `Parts` of 17b8730 with stubs, whose check reports a sentence."""
    return import_module("hafw.node.parts").Parts(
        {name: (sys.executable, str(STUB), name) for name in ("leased", "syncd", "raftd")},
        (sys.executable, str(STUB), "setup"),
        (sys.executable, str(STUB), "policy"),
        lambda _role: [],
        lambda *_: ([], ["lan0 is down"]),
        (stubs / "tables").exists,
        lambda _on: None,
    )


async def drive(node):
    running = asyncio.create_task(node.run())
    try:
        async with asyncio.timeout(60):
            await node.serving.wait()
            while node.leased is None and not running.done():
                await import_module("hafw.node.local.beat").beat()
        assert node.reports()["leased"].pid is not None
        assert "lan0 is down" in node.alarms()
        assert node.devices.others == ["lan0 is down"]
        assert (node.policy_decided, node.generations.devices_ready.is_set()) == (True, True)
        assert node.counters()["policy_loaded"] == 1
        assert node.in_a_line().startswith("BACKUP")
        assert node.others_chains.alarms(node.leased) == node.uplinks.alarms == []
        assert {type(note) for note in await node.generations.notes()} <= {str}
        [(_, *pairs)] = read_members()["hafw.node.node"]
        for pair in pairs:
            getattr(node, pair.partition("=")[0])
    finally:
        node.stop(stop_children=True)
        await running
    assert {report.pid for report in node.reports().values()} == {None}


def test_a_node_runs_by_its_released_names(monkeypatch):
    with hafwd_world(monkeypatch) as world, claim_instance(NodePaths("gw1"), "hafwd"):
        config = import_module("hafw.api").load_cluster(world.config)
        arguments = (config, world.config, "gw1", NodePaths("gw1"))
        parts, cpus = first_release_parts(world.stubs), plan_cpus(config.cpus, usable_cpus())

        async def main():
            node_class, log = import_module("hafw.node.node").Node, structlog.get_logger()
            await drive(node_class(*arguments, parts, cpus, log, unsafe_gate=False))

        asyncio.run(main())
