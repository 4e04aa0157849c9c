"""Test the priorities and the configuration with which hafwd starts its children."""

import asyncio
import os
import sys
from pathlib import Path

from hafw.base.paths import NodePaths
from hafw.base.process.runner import WORKER_OOM_SCORE
from hafw.config.cpus import plan_cpus, usable_cpus
from hafw.config.inherited import encode_cluster
from hafw.config.load import load_cluster
from hafw.config.sections import CpuConfig
from hafw.lab.config_files import default_config_file
from hafw.runtime.processes import LEASED_NICE, Processes
from hafw.runtime.supervisor import ChildStarted
from hafw.runtime.worker import run_worker

CONFIG = load_cluster(default_config_file())
COPY_GIVEN = """
import sys
from hafw.config.inherited import encode_cluster, inherited_cluster as given_cluster
from hafw.config.pydantic_shim import inherits_cluster as is_given
open(sys.argv[1], "wb").write(encode_cluster(given_cluster()) if is_given() else b"")
"""


def test_leased_goes_before_the_others_for_cpu_and_memory(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    paths = NodePaths("gw1")
    paths.run.mkdir(parents=True)
    own = os.getpriority(os.PRIO_PROCESS, 0)

    async def priorities():
        ended: asyncio.Queue[str] = asyncio.Queue()
        commands = dict.fromkeys(("leased", "syncd"), ("sleep", "60"))
        processes = Processes(
            paths,
            commands,
            plan_cpus(CpuConfig(), usable_cpus()),
            lambda n, _: ended.put_nowait(n),
            CONFIG,
        )
        found = {}
        for name in commands:
            started = processes.start(name)
            assert isinstance(started, ChildStarted)
            spared = int(Path(f"/proc/{started.pid}/oom_score_adj").read_text())
            found[name] = os.getpriority(os.PRIO_PROCESS, started.pid), spared
            processes.signal(name, kill=True)
        for _ in commands:
            await asyncio.wait_for(ended.get(), 10)
        return found

    found = asyncio.run(priorities())
    assert {name: nice for name, (nice, _) in found.items()} == {
        "leased": LEASED_NICE,
        "syncd": own,
    }
    assert found["leased"][1] < found["syncd"][1], "ended last when memory runs out"


def test_a_worker_is_ended_first_when_memory_runs_out():
    score = "/proc/$$/oom_score_adj"  # The parent sets it after the worker has started.
    wait = f"until grep -qx {WORKER_OOM_SCORE} {score}; do sleep 0.01; done"
    shown = ["sh", "-c", f"{wait}; cat {score}"]
    cpus = frozenset(os.sched_getaffinity(0))
    result = asyncio.run(run_worker(shown, timeout_s=20, cpus=cpus))
    assert int(result.stdout) == WORKER_OOM_SCORE


def test_each_child_has_the_cluster_that_hafwd_read(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    paths = NodePaths("gw1")
    paths.run.mkdir(parents=True)
    files = {name: tmp_path / name for name in ("leased", "syncd")}

    async def run():
        ended: asyncio.Queue[str] = asyncio.Queue()
        processes = Processes(
            paths,
            {name: (sys.executable, "-c", COPY_GIVEN, str(file)) for name, file in files.items()},
            plan_cpus(CpuConfig(), usable_cpus()),
            lambda _, how: ended.put_nowait(how),
            CONFIG,
        )
        for name in files:
            assert isinstance(processes.start(name), ChildStarted)
        assert [await ended.get() for _ in files] == ["exit code 0"] * 2
        processes.close()

    asyncio.run(run())
    assert {file.read_bytes() for file in files.values()} == {encode_cluster(CONFIG)}
