"""Test that `hafwctl setup` and the commands that it prints turn three bare machines into a
cluster.
"""

import os
import re
import shlex
import socket
import subprocess
import sys
from contextlib import contextmanager

import pytest

from hafw.kernel.netns import entered
from hafw.lab.namespaces import namespace_of
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timed]
PROGRAM = [sys.executable, "-c", "from hafw.cli.main import main; main()"]
FLAGS = shlex.split(
    "--yes --name office --node gw1 --gateway gw2 --witness wit --vip 192.0.2.254 "
    "--vip 198.51.100.254"
)
READY_S = 60.0


class Machine:
    """A node of the lab's network with its own /etc, on which the test types commands."""

    def __init__(self, name, folder):
        self.name = name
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

    def ends(self, process, code):
        wait_for(
            lambda: f"{self.name} has done:\n{self.output.read_text()}",
            lambda: process.poll() is not None,
            READY_S,
        )
        assert process.returncode == code, self.output.read_text()

    def start_hafwd(self):
        """Start hafwd with the command that hafwctl prints for machines without systemd."""
        (command,) = self.says(r"^start hafwd here: (.+)$")
        self.start(subprocess.DEVNULL, *shlex.split(command))


@pytest.fixture
def machines(bare_lab, tmp_path):
    made = [Machine(name, tmp_path) for name in ("gw1", "gw2", "wit")]
    yield made
    for process in [process for machine in made for process in machine.processes]:
        process.kill()
        process.wait()


@contextmanager
def session(host, node, address):
    """Simulate a login on a node, and yield both ends of the connection to its port 22."""
    with entered(namespace_of(node)), socket.create_server((address, 22)) as sshd:
        with entered(namespace_of(host)):
            client = socket.create_connection((address, 22), timeout=5)
        served, _ = sshd.accept()
    with client, served:
        served.settimeout(5)
        yield client, served


def test_three_bare_machines_become_a_tested_cluster(machines):
    """The test uses only the commands that setup prints, and existing logins must survive."""
    gw1, gw2, wit = machines
    for gateway in (gw1, gw2):
        route = ["route", "add", "default", "via", "198.51.100.20"]
        subprocess.run(["ip", "-n", namespace_of(gateway.name), *route], check=True)
    with (
        session("client", "gw1", "192.0.2.1") as inside,
        session("server", "gw2", "198.51.100.2") as outside,
    ):
        setup = gw1.hafwctl("setup", *FLAGS)
        gw1.says(r"^On wit:\nhafwctl .*$")
        joining = {}
        for machine in (gw2, wit):
            (command,) = gw1.says(rf"^On {machine.name}:\nhafwctl (.*)$")
            joining[machine] = machine.hafwctl(*command.split())
        for machine in machines:
            machine.start_hafwd()
        for machine, process in joining.items():
            machine.ends(process, 0)
        gw1.ends(setup, 0)
        for client, served in (inside, outside):
            client.sendall(b"still here")
            assert served.recv(100) == b"still here"
    gw1.says("^group main is ACTIVE on gw2 with epoch")
    assert gw1.says("^all nodes are healthy$")
    files = [(machine.etc / "cluster.yaml").read_text() for machine in machines]
    assert len(set(files)) == 1
    assert "sync0: {device: sync0, address: 203.0.113.9/25}" in files[0], "what wit has"

    again = gw2.hafwctl("setup", "--yes")
    gw2.says("^this is gw2 of office")
    gw2.ends(again, 0)
    gw2.ends(gw2.hafwctl("setup", "pack", "wit"), 0)
    wit.ends(wit.hafwctl("setup", "join", "-", given=gw2.output), 0)
    other = gw2.hafwctl("setup", *FLAGS, "--vrid", "7")
    gw2.ends(other, 1)
    gw2.says("nothing was changed; --force replaces what is there")
