"""Test the runner of subprocesses, and that a killed command leaves no descendant."""

import asyncio
import os
import pwd
import signal
import subprocess
import sys

import pytest

from hafw.base.process.instance import process_state
from hafw.base.process.runner import ProcessSpec, run_process, run_process_async
from hafw.config.roles import RoleCommand
from hafw.features.roles.commands import RunningCommand
from hafw.lab.timeouts import wait_until

USER = pwd.getpwuid(os.getuid()).pw_name


class Sleeper:
    """A slow step of a script, which records its pid."""

    def __init__(self, directory):
        self._file = directory / "pid"
        self._file.touch()
        self.command = f"sh -c 'echo $$ >{self._file}; exec sleep 600'"

    def pid(self):
        assert wait_until(10, self._file.read_text)
        return int(self._file.read_text())

    def has_ended(self):
        state = process_state(self.pid())
        return state is None or state[0] == "Z"


@pytest.fixture
def sleeper(tmp_path):
    step = Sleeper(tmp_path)
    yield step
    if not step.has_ended():
        os.kill(step.pid(), signal.SIGKILL)


@pytest.fixture(params=["blocking", "async"])
def run(request):
    if request.param == "blocking":
        return run_process
    return lambda spec: asyncio.run(run_process_async(spec))


def test_input_and_output_may_exceed_a_pipe(run):
    content = bytes(range(256)) * 2000
    result = run(ProcessSpec(["tee", "/dev/stderr"], 60, stdin=content))
    assert (result.code, result.error, result.error_output) == (0, "", "")
    assert result.stdout == result.stderr == content


def test_failures_are_results(run):
    assert isinstance(run(ProcessSpec(["/no/such/file"], 60)).start_error, FileNotFoundError)
    assert run(ProcessSpec(["sleep", "600"], 0.01)).timed_out
    assert "too much" in run(ProcessSpec(["yes"], 60, output_bytes_max=1000)).error
    assert run(ProcessSpec(["sh", "-c", "kill -9 $$"], 60)).code == -9
    failed = run(ProcessSpec(["sh", "-c", "echo 'tool: error: no' >&2; exit 3"], 60))
    assert (failed.code, failed.error) == (3, "no")


def test_a_background_process_with_the_pipes_does_not_delay_the_result(run, sleeper):
    assert run(ProcessSpec(["sh", "-c", f"{sleeper.command} & echo done"], 60)).text == "done\n"
    assert not sleeper.has_ended()


def test_commands_that_start_together_leave_the_callers_cpus_alone():
    own = os.sched_getaffinity(0)
    argv = ["grep", "Cpus_allowed_list", "/proc/self/status"]
    spec = ProcessSpec(argv, 60, cpus=frozenset([min(own)]))

    async def together():
        return await asyncio.gather(run_process_async(spec), run_process_async(spec))

    assert [int(result.text.split()[1]) for result in asyncio.run(together())] == [min(own)] * 2
    assert os.sched_getaffinity(0) == own


def test_cancellation_kills_the_descendants(sleeper):
    async def cancel():
        spec = ProcessSpec(["sh", "-c", f"timeout 600 {sleeper.command}; true"], 600)
        task = asyncio.create_task(run_process_async(spec))
        await asyncio.to_thread(sleeper.pid)
        task.cancel()
        await asyncio.wait([task])

    asyncio.run(cancel())
    assert wait_until(10, sleeper.has_ended)


@pytest.mark.parametrize("wrapper", ["timeout 600", "setsid --wait", "setsid --fork"])
def test_a_killed_hook_leaves_no_descendant(sleeper, wrapper):
    script = f"{wrapper} {sleeper.command}; sleep 600"
    hook = RunningCommand(RoleCommand(run=script, user=USER), {}, lambda: True)
    sleeper.pid()
    hook.kill()
    hook.process.wait()
    assert wait_until(10, sleeper.has_ended)


def test_the_background_of_a_finished_hook_lasts_until_the_kill(sleeper):
    script = f"timeout 600 {sleeper.command} &"
    hook = RunningCommand(RoleCommand(run=script, user=USER), {}, lambda: True)
    assert wait_until(10, lambda: hook.poll() == 0)
    assert not sleeper.has_ended()
    hook.kill()
    assert wait_until(10, sleeper.has_ended)


def test_a_hook_under_timeout_dies_with_its_daemon(sleeper):
    daemon = """
import sys, time
from types import SimpleNamespace
from hafw.features.roles.commands import RunningCommand
command = SimpleNamespace(run=sys.argv[1], user=sys.argv[2], timeout_s=600)
hook = RunningCommand(command, {}, lambda: True)
time.sleep(600)
"""
    script = f"timeout 600 {sleeper.command}; true"
    with subprocess.Popen([sys.executable, "-c", daemon, script, USER]) as process:
        try:
            sleeper.pid()
        finally:
            process.kill()
    assert wait_until(10, sleeper.has_ended)
