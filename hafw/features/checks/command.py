"""One attempt of a command check. Shell."""

from __future__ import annotations

import asyncio
import os
import subprocess

from hafw.config.health_checks import CommandCheck
from hafw.config.roles import RoleCommand
from hafw.features.checks.schedule import Timeout
from hafw.features.checks.state import one_line
from hafw.features.roles.commands import RunningCommand


class CommandProber:
    """The maker of one command check's attempts. It needs root and a process without threads.

    `environment` is added to the command's.
    """

    def __init__(self, check: CommandCheck, timeout_ms: int, environment: dict[str, str]) -> None:
        self._command = RoleCommand(run=check.run, user=check.user, timeout_s=3600)
        self._timeout_ms = timeout_ms
        self._environment = environment
        self._last: RunningCommand | None = None

    async def attempt(self) -> str:
        """Run the command, kill what it leaves, and return why it failed or an empty string."""
        if self._last and self._last.process.poll() is None:
            # It waits in the kernel, as for a dead NFS server. More of them would pile up.
            return "the previous command was killed, but has not ended"
        try:
            self._last = run = RunningCommand(self._command, self._environment, lambda: True)
        except KeyError:
            return f"there is no user {self._command.user}"
        except (OSError, ValueError, subprocess.SubprocessError) as error:
            return f"the command cannot be started: {error}"
        try:
            await _wait(run, Timeout(self._timeout_ms))
            code = run.poll()
        finally:
            run.kill()
        if code == 0:
            return ""
        if code is None:
            await _wait(run, Timeout(self._timeout_ms))
            how = f"killed after {self._timeout_ms} ms"
        else:
            how = f"exit code {code}" if code > 0 else f"signal {-code}"
        last = one_line(run.output.decode(errors="replace").strip().rpartition("\n")[2])
        return f"{how}: {last}" if last else how


async def _wait(run: RunningCommand, timeout: Timeout) -> None:
    """Wait until a command has exited or the time is over.

    Its output is read once in each slice of the timeout. A command that prints without end thus
    blocks on the pipe, and keeps no CPU busy.
    """
    loop = asyncio.get_running_loop()
    exited: asyncio.Future[str] = loop.create_future()
    pidfd = os.pidfd_open(run.process.pid)

    def on_exit() -> None:
        """End the wait."""
        loop.remove_reader(pidfd)
        exited.set_result("")

    loop.add_reader(pidfd, on_exit)
    try:
        while not exited.done() and timeout.left_s > 0:
            await timeout.wait([exited])
            run.read()
    finally:
        loop.remove_reader(pidfd)
        os.close(pidfd)
