"""The process in which hafwd runs checks: one for all commands, and one for all probes. Shell.

It inherits the configuration, reads its tasks from the first line of standard input, and prints a
`Change` as one line of JSON whenever a check has a new state. It exits when standard input is
closed, so it ends with hafwd. The kernel kills it if it hangs, and its commands when it ends.

The worker for commands stays root, to start each command as its user, and opens no socket. The
worker for probes gives up root before it sends the first packet.
"""

from __future__ import annotations

import asyncio
import encodings.idna  # noqa: F401  # Sockets load it late, when the files may be unreadable.
import os
import sys
from functools import partial

import msgspec

from hafw.base.errors import HafwError
from hafw.base.process.privileges import Capability, drop_privileges, user_of
from hafw.config.health_checks import CheckConfig
from hafw.config.inherited import inherited_cluster
from hafw.features.checks.command import CommandProber
from hafw.features.checks.probes import Prober
from hafw.features.checks.schedule import repeat
from hafw.features.checks.state import Change, CheckState, Task, one_line
from hafw.features.roles.fence import Watchdog

HUNG_S = 10


def _prober(name: str, check: CheckConfig, task: Task, node: str) -> CommandProber | Prober:
    """Return the object that makes a check's attempts."""
    if check.command:
        environment = {"HAFW_CHECK": name, "HAFW_NODE": node}
        return CommandProber(check.command, check.timeout_ms, environment)
    return Prober(check, task)


def _report(name: str, state: CheckState) -> None:
    """Tell hafwd a check's new state."""
    change = Change(name, CheckState(state.verdict, one_line(state.reason)))
    try:
        os.write(sys.stdout.fileno(), msgspec.json.encode(change) + b"\n")
    except BrokenPipeError:
        os._exit(0)


async def _run(node: str, tasks: dict[str, Task]) -> None:
    """Run the checks until standard input is closed. Raises HafwError."""
    configured = inherited_cluster().checks
    checks = {name: configured[name] for name in tasks}
    probers = {name: _prober(name, checks[name], task, node) for name, task in tasks.items()}
    if any(check.targets for check in checks.values()):
        is_raw = any(checks[name].ping or task.mark for name, task in tasks.items())
        drop_privileges(user_of("checks"), [Capability.NET_RAW] if is_raw else [])
    asyncio.get_running_loop().add_reader(sys.stdin, os._exit, 0)
    watchdog = Watchdog()
    async with asyncio.TaskGroup() as group:
        for name, task in tasks.items():
            attempt = probers[name].attempt
            report = partial(_report, name)
            group.create_task(repeat(checks[name], task.state, attempt, report))
        while True:
            watchdog.feed(HUNG_S)
            await asyncio.sleep(HUNG_S / 5)


def main(node: str) -> None:
    """Read the tasks and run them. Print a HafwError, and exit with status 1."""
    if line := sys.stdin.buffer.readline():
        try:
            asyncio.run(_run(node, msgspec.json.decode(line, type=dict[str, Task])))
        except HafwError as error:
            sys.exit(f"hafw-checks: error: {error}")


if __name__ == "__main__":
    main(sys.argv[1])
