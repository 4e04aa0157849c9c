"""Show setup's changes to this machine's settings, and make them unless the user declines."""

from __future__ import annotations

import os
import select
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field

import click

from hafw.base.errors import RefusedError
from hafw.base.ipc.untrusted import one_line
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.config.load import read_cluster
from hafw.config.sections import JOIN_PORT
from hafw.kernel.device_list import read_devices
from hafw.tools.doctor.findings import CheckedNode, Finding
from hafw.tools.doctor.preparation import Checks, find, node_checks, setup_port_checks
from hafw.tools.doctor.runner import run_commands
from hafw.tools.setup.node_files import CLUSTER, config_directory
from hafw.tools.setup.plan import Address

ANSWER_S = 60.0
"""How long the question waits if the terminal may belong to a script, as with ``ssh -t``."""
_REMAINS = "the commands above have not corrected it"


@dataclass(slots=True)
class Preparation:
    """The preparation of this machine by one command.

    `agreed` is the value of ``--prepare``, or None without that option. `has_asked` is True if
    the command has had an answer already, so that a person is at its terminal.
    """

    agreed: bool | None
    may_ask: bool
    has_asked: bool
    failed: list[Finding] = field(default_factory=list)

    def prepare_node(self, cluster: str, node: str, *, serves: bool = False) -> None:
        """Offer the changes that a node needs. If it `serves` the others, they must reach it."""
        examined = CheckedNode(read_cluster(cluster), config_directory() / CLUSTER, node)
        checks = node_checks(examined)
        if serves and examined.is_gateway and running_pid(NodePaths(node), "hafwd") is None:
            links = examined.node.links.values()
            devices = [link.device for link in links]
            checks |= setup_port_checks(
                devices, JOIN_PORT, {link.address.version for link in links}
            )
        self._offer(checks)

    def open_port(self, port: int, addresses: Sequence[Address]) -> None:
        """Offer to open the port on which this machine will wait for a running gateway."""
        wanted = set(map(str, addresses))
        devices = [
            device.name
            for device in read_devices()
            if any(address.text.partition("/")[0] in wanted for address in device.addresses)
        ]
        if devices:
            versions = {address.version for address in addresses}
            self._offer(setup_port_checks(devices, port, versions))

    def require_success(self) -> None:
        """Raise RefusedError if an agreed change has failed.

        This comes last, because the other nodes wait for this one, and its token is used up.
        """
        if self.failed:
            problems = "; ".join(one_line(finding.problem) for finding in self.failed)
            raise RefusedError(
                f"this node is set up, but its machine is not prepared: {problems}. Correct that "
                "by hand, and check with: hafwctl doctor"
            )

    def _offer(self, checks: Checks) -> None:
        """Show the findings with their commands, and run those unless the user declines."""
        findings, notes = find(checks)
        for note in notes:
            _say(note)
        if not findings:
            return
        _say("This machine needs these changes:")
        for finding in findings:
            lines = [f"  {one_line(finding.problem)}", *finding.commands, finding.advice]
            _say("\n    ".join(lines).rstrip())
        if self._agrees():
            self._fix(checks, findings)
            return
        _say(
            "warning: these changes were not made. Run the commands as root, or run "
            "`hafwctl setup --prepare` here once hafwd runs"
        )
        if any(finding.check in ("drops-all", "ports") for finding in findings):
            _say(
                "warning: the nodes cannot work together while these ports are closed. Open them "
                "now, in another terminal"
            )

    def _agrees(self) -> bool:
        """Return True unless the option or a person declines, or the changes need root."""
        if self.agreed is not None:
            return self.agreed
        if os.geteuid() != 0:
            return False
        # What was typed ahead is a script's answer to another question.
        if not (self.may_ask and _is_at_terminal()) or _has_input(0):
            return True
        while True:
            click.echo("Make these changes? [Y/n]: ", nl=False, err=True)
            if not self.has_asked and not _has_input(ANSWER_S):
                _say(f"\nno answer within {ANSWER_S:.0f} s, which means yes")
                self.may_ask = False
                return True
            self.has_asked = True
            line = sys.stdin.readline()
            if not line:  # Ctrl-D, or the terminal is gone.
                return False
            answer = line.strip().lower()
            if answer in ("y", "yes", "n", "no", ""):
                return answer not in ("n", "no")

    def _fix(self, checks: Checks, shown: list[Finding]) -> None:
        """Run the commands that were shown, and check that they have worked."""
        # A file may have been edited during the question, and the commands have line numbers.
        current, _ = find(checks)
        errors = [(finding, run_commands(finding)) for finding in shown if finding in current]
        left, _ = find(checks)
        failed = [(finding, error) for finding, error in errors if error]
        reported = [finding.problem for finding, _ in failed]
        failed += [(finding, _REMAINS) for finding in left if finding.problem not in reported]
        for finding, error in failed:
            _say(f"NOT FIXED: {one_line(finding.problem)}: {one_line(error)}")
            self.failed.append(finding)
        if not failed:
            _say("the changes are made")


def _is_at_terminal() -> bool:
    """Return True if a person can see a question and answer it.

    Ansible passes its terminal on as standard input, but captures the output. A background job
    would be stopped when it reads.
    """
    if not (sys.stdin.isatty() and sys.stderr.isatty()):
        return False
    try:
        return os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    except OSError:  # It is not the controlling terminal, so there is no job control.
        return True


def _has_input(timeout_s: float) -> bool:
    """Wait for a line on standard input, and return True if there is one."""
    readable, _, _ = select.select([sys.stdin], [], [], timeout_s)
    return bool(readable)


def _say(text: str) -> None:
    """Print a message to stderr."""
    click.echo(text, err=True)
