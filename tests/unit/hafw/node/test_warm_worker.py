"""Test that a fork of the warm worker behaves like a new process, and that nothing stays."""

import asyncio
import os
import signal
import sys
from pathlib import Path

import pytest

from hafw.runtime import warm_worker
from hafw.runtime.warm_worker import WarmWorker
from hafw.runtime.worker import run_worker

JOB = """
import os, pathlib, sys, time
import sample_state

if __name__ == "__main__":
    sample_state.jobs += 1
    match sys.argv[1:]:
        case ["echo"]:
            print(sample_state.jobs, sys.stdin.read() * 100_000)
        case ["parent"]:
            print(os.getppid())
        case ["refuse"]:
            print("hafw: error: refused", file=sys.stderr)
            sys.exit(3)
        case ["crash"]:
            raise ValueError("a bug")
        case ["kill"]:
            os.kill(os.getpid(), 9)
        case ["hang", file]:
            os.symlink(str(os.getpid()), file)
            time.sleep(600)
"""
CPUS = frozenset(os.sched_getaffinity(0))


@pytest.fixture
def worker(tmp_path, monkeypatch):
    (tmp_path / "sample_job.py").write_text(JOB)
    (tmp_path / "sample_state.py").write_text("jobs = 0")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    made = WarmWorker({"sample_job": ()}, CPUS)
    yield made
    made.close()


def command(*words):
    return [sys.executable, "-m", "sample_job", *map(str, words)]


async def parent(worker):
    worker.expect_work()
    return int((await worker.run_job(command("parent"), timeout_s=60)).stdout)


async def hanging(worker, file, timeout_s=60):
    job = asyncio.create_task(worker.run_job(command("hang", file), timeout_s=timeout_s))
    while not (file.is_symlink() or job.done()):
        await asyncio.sleep(0.01)
    return job, int(os.readlink(file))


def is_gone(pid):
    status = Path(f"/proc/{pid}/status")
    return not status.exists() or "State:\tZ" in status.read_text()


def test_forks_give_what_new_processes_give(worker):
    async def compare():
        worker.expect_work()
        for word in ("echo", "refuse", "crash", "kill", "echo"):
            cold = await run_worker(command(word), timeout_s=60, cpus=CPUS, task=b"input")
            assert await worker.run_job(command(word), timeout_s=60, task=b"input") == cold
        assert await parent(worker) == await parent(worker) != os.getpid()

    asyncio.run(compare())


def test_a_job_is_dead_after_its_cancellation_or_timeout_and_delays_no_other(worker, tmp_path):
    async def run():
        first = await parent(worker)
        job, pid = await hanging(worker, tmp_path / "cancelled")
        assert await parent(worker) == first
        job.cancel()
        await asyncio.wait([job])
        assert is_gone(pid)
        job, pid = await hanging(worker, tmp_path / "late", timeout_s=2)
        assert (await job).error
        assert is_gone(pid)
        assert await parent(worker) == first

    asyncio.run(run())


def test_a_killed_process_takes_its_jobs_along_and_is_replaced(worker, tmp_path):
    async def run():
        first = await parent(worker)
        job, pid = await hanging(worker, tmp_path / "orphan")
        os.kill(first, signal.SIGKILL)
        assert (await job).error
        assert await parent(worker) != first
        assert is_gone(pid)

    asyncio.run(run())


def test_the_process_ends_when_idle_and_after_an_upgrade(worker, tmp_path, monkeypatch):
    async def run():
        assert not worker.takes(command())
        first = await parent(worker)
        assert worker.takes(command())
        assert not worker.takes([sys.executable, "-m", "another"])
        monkeypatch.setattr(warm_worker, "_RELEASE_FILE", tmp_path / "sample_job.py")
        second = await parent(worker)
        assert is_gone(first)
        monkeypatch.setattr(warm_worker, "IDLE_S", 0)
        worker.expect_work()
        await asyncio.sleep(0.01)
        assert is_gone(second)
        assert not worker.takes(command())

    asyncio.run(run())


def test_a_job_starts_in_the_moment_in_which_another_ends(worker, tmp_path):
    async def scenario():
        server = await parent(worker)
        ending, pid = await hanging(worker, tmp_path / "pid")
        os.kill(server, signal.SIGSTOP)
        os.kill(pid, signal.SIGKILL)
        while not is_gone(pid):
            await asyncio.sleep(0.01)
        starting = asyncio.create_task(worker.run_job(command("parent"), timeout_s=60))
        await asyncio.sleep(0)  # It sends its request before it first waits.
        os.kill(server, signal.SIGCONT)
        await ending
        result = await starting
        assert (result.error, result.stdout) == ("", b"%d\n" % server)

    asyncio.run(scenario())
