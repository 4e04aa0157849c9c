"""A machine of a lab without daemons, on which a test types what an operator would."""

import os
import re
import shlex
import subprocess
import sys

from cluster.lease.move_budget import WINDOW_VARIABLE
from hafw.lab.namespaces import namespace_of
from hafw.lab.unit import as_in_unit
from tests.support.waiting import wait_for

PROGRAM = [sys.executable, "-c", "from hafw.cli.main import main; main()"]
READY_S = 60.0


class Machine:
    """A node of the lab's network with its own /etc, on which the test types commands."""

    def __init__(self, name, folder, **variables):
        self.name, self.variables = name, variables
        self.etc = folder / name
        self.output = folder / f"{name}.txt"
        self.processes: list[subprocess.Popen[bytes]] = []
        # The machine that runs this test may have systemd, and hafw of its own.
        self.programs = folder / "bin"
        self.programs.mkdir(exist_ok=True)
        (self.programs / "systemctl").write_text("#!/bin/sh\nexit 1\n")
        (self.programs / "systemctl").chmod(0o755)

    def start(self, output, *argv, given=subprocess.DEVNULL):
        environment = {k: v for k, v in os.environ.items() if not k.startswith(("HAFW_", "SSH_"))}
        process = subprocess.Popen(
            ["nsenter", f"--net=/run/netns/{namespace_of(self.name)}", *argv],
            stdin=given, stdout=output, stderr=subprocess.STDOUT,
            env={
                **environment,
                WINDOW_VARIABLE: "0",
                **self.variables,
                "HAFW_ETC_ROOT": str(self.etc),
                "PATH": f"{self.programs}:{environment['PATH']}",
            },
        )  # fmt: skip
        self.processes.append(process)
        return process

    def hafwctl(self, *arguments, given=os.devnull):
        with self.output.open("wb") as output, open(given, "rb") as text:
            return self.start(output, *PROGRAM, *arguments, given=text)

    def says(self, pattern, timeout_s=READY_S):
        """Wait until the output of the last hafwctl matches the pattern, and return all
        matches.
        """
        return wait_for(
            lambda: f"{self.name} says {pattern}:\n{self.output.read_text()}",
            lambda: re.findall(pattern, self.output.read_text(), re.MULTILINE),
            timeout_s,
        )

    def ends(self, process, code, timeout_s=READY_S):
        wait_for(
            lambda: f"{self.name} has done:\n{self.output.read_text()}",
            lambda: process.poll() is not None,
            timeout_s,
        )
        assert process.returncode == code, self.output.read_text()

    def start_hafwd(self):
        """Start hafwd with the command that hafwctl prints for machines without systemd."""
        (command,) = self.says(r"^start hafwd here: (.+)$")
        self.start(subprocess.DEVNULL, *as_in_unit(), *shlex.split(command))
