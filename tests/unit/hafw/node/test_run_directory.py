"""Test that hafwd reports a child's run file as lost only if the file existed before."""

import asyncio
import os

from hafw.base.paths import NodePaths
from hafw.base.process.instance import claim_instance, running_pid
from hafw.config.cpus import plan_cpus, usable_cpus
from hafw.config.load import load_cluster
from hafw.config.sections import CpuConfig
from hafw.lab.config_files import default_config_file
from hafw.node.run_directory import EXIT_S, ChildFiles
from hafw.runtime.processes import Processes
from hafw.runtime.supervisor import ChildReport, ChildState


def test_a_raftd_that_is_slow_to_start_has_not_lost_the_socket_of_the_one_before(
    tmp_path, monkeypatch
):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    paths = NodePaths("gw1")
    paths.run.mkdir(parents=True)
    paths.raftd_socket.touch()
    paths.lock("raftd").touch()
    files = ChildFiles(paths)

    async def run():
        ended = asyncio.Event()
        processes = Processes(
            paths,
            {"raftd": ("sleep", "60")},
            plan_cpus(CpuConfig(), usable_cpus()),
            lambda *_: ended.set(),
            load_cluster(default_config_file()),
        )
        pid = processes.start("raftd").pid
        report = ChildReport("raftd", ChildState.UP, pid, False, True, 0, 1.0, 1.0, "")
        assert not files.lost(report, now=0), "it has bound none yet"
        (paths.run / "new").touch()
        (paths.run / "new").replace(paths.raftd_socket)
        assert not files.lost(report, now=10)
        paths.raftd_socket.unlink()
        assert not files.lost(report, now=20), "it may be ending"
        assert files.lost(report, now=20 + EXIT_S)
        processes.signal("raftd", kill=True)
        await asyncio.wait_for(ended.wait(), 10)
        processes.close()

    asyncio.run(run())


def test_a_child_that_takes_its_lock_during_the_look_has_lost_nothing(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    report = ChildReport("raftd", ChildState.UP, os.getpid(), False, True, 0, 1.0, 1.0, "")

    def starts_just_now(paths, name):
        with claim_instance(paths, name):
            return running_pid(paths, name)

    monkeypatch.setattr("hafw.node.run_directory.running_pid", starts_just_now)
    assert not ChildFiles(NodePaths("gw1")).lost(report, now=0)


def test_only_a_child_that_has_lost_its_lock_cannot_be_ending(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    paths = NodePaths("gw1")
    paths.run.mkdir(parents=True)
    paths.lock("syncd").touch()
    files = ChildFiles(paths)
    for pid in (100, 200):
        report = ChildReport("syncd", ChildState.UP, pid, False, True, 0, 1.0, 1.0, "")
        paths.syncd_socket.touch()
        assert not files.lost(report, now=pid)
        paths.syncd_socket.unlink()
        assert not files.lost(report, now=pid + 1)
    paths.lock("syncd").unlink()
    assert files.lost(report, now=201)
