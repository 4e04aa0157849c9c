"""Test that a hafw-acctd left running by an earlier hafwd is adopted, or stopped if outdated."""

import asyncio
import signal
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
import structlog

from hafw.base.paths import NodePaths
from hafw.config.cpus import plan_cpus, usable_cpus
from hafw.config.load import load_cluster
from hafw.config.sections import CpuConfig
from hafw.features.accounting.components import AccountingDaemon
from hafw.features.accounting.contract import AcctdReport, config_id
from hafw.features.classifier import CLASSD_HUNG_POLLS, ClassifierDaemon
from hafw.features.roles import health_component as health_port
from hafw.lab.config_files import default_config_file
from hafw.runtime import auxiliary as auxiliary_base
from hafw.runtime.children import Children
from hafw.runtime.component import StopRequested
from hafw.runtime.supervisor import ChildState
from tests.support.config_edits import DMZ, SECOND, edited

CONFIG = load_cluster(default_config_file())
CPUS = plan_cpus(CpuConfig(), usable_cpus())
ACCTD = """
import sys
from hafw.base.process.instance import claim_instance
from hafw.base.paths import NodePaths
with claim_instance(NodePaths("gw1"), "acctd"):
    print(flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def acctd(tmp_path, monkeypatch):
    """Yield a process that holds the lock of hafw-acctd."""
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    command = [sys.executable, "-c", ACCTD]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        yield process


def write_report(config):
    file = NodePaths("gw1").run / AcctdReport.FILE
    file.write_bytes(msgspec.json.encode(AcctdReport(config=config, counters={"flows": 3})))
    return file


def test_it_is_stopped_for_good_if_accounting_was_taken_out(acctd):
    report_file = write_report(config=1)

    async def run():
        children = Children(CONFIG, NodePaths("gw1"), CPUS, {}, structlog.get_logger())
        await AccountingDaemon(CONFIG, NodePaths("gw1"), children, []).run()
        supervising = asyncio.create_task(children.run())
        while report_file.exists() or children.report("acctd").state is not ChildState.DOWN:
            await asyncio.sleep(0.01)
        supervising.cancel()
        children.close()
        return children.report("acctd")

    report = asyncio.run(asyncio.wait_for(run(), 20))
    assert (report.adopted, report.wanted, report.crashes) == (True, False, 0)
    assert acctd.wait(10) == -signal.SIGTERM


def test_only_what_it_uses_makes_it_outdated():
    on = {"accounting": {"folder": "/var/log/flows"}}
    assert config_id(edited(on)) == config_id(edited(on, DMZ))
    for edit in ({"accounting.files": 3}, {"groups.second": SECOND}):
        assert config_id(edited(on)) != config_id(edited(on, edit))


def with_health_ports(*ports):
    groups = {
        port: SimpleNamespace(health_port=port, index=index, order=["gw1"])
        for index, port in enumerate(ports, 1)
    }
    return SimpleNamespace(groups=groups)


async def first_pass(component):
    task = asyncio.create_task(component.run())
    await asyncio.sleep(0)
    assert task.cancel()


@pytest.fixture
def running(monkeypatch, tmp_path):
    """The paths of a node on which every auxiliary daemon seems to run."""
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    monkeypatch.setattr(auxiliary_base, "running_pid", lambda *_: 7)
    paths = NodePaths("gw1")
    paths.run.mkdir(parents=True, exist_ok=True)
    return paths


@pytest.mark.parametrize(("ports", "restarts"), [((80, 81), 0), ((81, 80), 1), ((), 1)])
def test_healthd_restarts_if_a_port_has_another_group(running, monkeypatch, ports, restarts):
    monkeypatch.setattr(health_port, "recorded_config", lambda *_: with_health_ports(80, 81))
    children = Mock()
    daemon = health_port.HealthPortDaemon(with_health_ports(*ports), running, children, Mock(), [])
    asyncio.run(first_pass(daemon))
    children.want.assert_called_once_with("healthd", once=not ports)
    assert children.restart.call_count == restarts


def test_a_hung_daemon_is_killed_and_its_successor_gets_time_to_start(running):
    running.lock("classd").touch()
    children = Mock()
    daemon = ClassifierDaemon(running, children, lambda: ["a classifier"])
    on_exit = children.add_auxiliary.call_args.args[-1]

    async def polls_until_killed():
        children.kill.reset_mock()
        for polls in range(1, 1000):
            await daemon.reconcile()
            if children.kill.called:
                return polls
        return None

    asyncio.run(first_pass(daemon))
    assert asyncio.run(polls_until_killed()) == CLASSD_HUNG_POLLS
    on_exit()
    assert asyncio.run(polls_until_killed()) == auxiliary_base.START_POLLS


def test_a_hafwd_counts_the_predecessors_that_were_not_told_to_stop(acctd):
    async def start(*, stops=False):
        children = Children(CONFIG, NodePaths("gw1"), CPUS, {"acctd": []}, structlog.get_logger())
        if stops:
            children.on_event(StopRequested(is_replaced=False))
        children.close()
        return [condition.code for condition in children.conditions()]

    for stops in (True, True, True, False, False, False):
        assert "daemon_keeps_exiting" not in asyncio.run(start(stops=stops))
    assert "daemon_keeps_exiting" in asyncio.run(start())
