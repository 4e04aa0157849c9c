"""Test that `hafwctl setup` and the commands that it prints turn three bare machines into a
cluster.
"""

import shlex
import signal
import socket
import subprocess
from contextlib import contextmanager

import pytest

from hafw.config.witness_file import for_witness
from hafw.kernel.netns import entered
from hafw.lab.lab import Lab
from hafw.lab.namespaces import namespace_of
from tests.support.bare_machine import READY_S, Machine
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timed, pytest.mark.early]
FLAGS = shlex.split(
    "--yes --name office --node gw1 --gateway gw2 --witness wit --vip 192.0.2.254 "
    "--vip 198.51.100.254"
)


@pytest.fixture
def machines(lab_alone, tmp_path):
    lab = Lab()
    lab.up(bare=True)
    made = [Machine(name, tmp_path) for name in ("gw1", "gw2", "wit")]
    for gateway in made[:2]:
        route = ["route", "add", "default", "via", "198.51.100.10"]
        subprocess.run(["ip", "-n", namespace_of(gateway.name), *route], check=True)
    yield made
    for process in [process for machine in made for process in machine.processes]:
        process.kill()
        process.wait()
    lab.down()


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


def join(first, *others):
    """Run the commands that the first machine prints, and return each machine's process."""
    processes = {}
    for machine in others:
        (command,) = first.says(rf"^On {machine.name}:\nhafwctl (.*)$")
        processes[machine] = machine.hafwctl(*command.split())
    return processes


def test_three_bare_machines_become_a_tested_cluster(machines):
    """The test uses only the commands that setup prints, and existing logins must survive."""
    gw1, gw2, wit = machines
    with (
        session("client", "gw1", "192.0.2.1") as inside,
        session("server", "gw2", "198.51.100.2") as outside,
    ):
        setup = gw1.hafwctl("setup", *FLAGS, "--quorum", "take-over")
        joining = join(gw1, gw2, wit)
        for machine in machines:
            machine.start_hafwd()
        for machine, process in joining.items():
            machine.ends(process, 0)
        gw1.ends(setup, 0)
        for client, served in (inside, outside):
            client.sendall(b"still here")
            assert served.recv(100) == b"still here"
    gw1.says("^group main is ACTIVE on gw[12] with epoch")
    assert gw1.says("^all nodes are healthy$")
    files = [(machine.etc / "cluster.yaml").read_text() for machine in machines]
    assert files == [files[0], files[0], for_witness(files[0])]
    assert "sync0: {device: sync0, address: 203.0.113.9/25}" in files[0], "what wit has"
    assert "quorum: take-over" in files[0]

    again = gw2.hafwctl("setup", "--yes")
    gw2.says("^this is gw2 of office")
    gw2.ends(again, 0)
    gw2.ends(gw2.hafwctl("setup", "pack", "wit"), 0)
    wit.ends(wit.hafwctl("setup", "join", "-", given=gw2.output), 0)
    other = gw2.hafwctl("setup", *FLAGS, "--vrid", "7")
    gw2.ends(other, 1)
    gw2.says("nothing was changed; --force replaces what is there")


@pytest.mark.gate("setup")
def test_the_move_is_tried_if_the_other_gateway_is_active(machines):
    gw1, gw2, wit = machines
    setup = gw1.hafwctl("setup", *FLAGS)
    for machine, process in join(gw1, gw2, wit).items():
        machine.ends(process, 0)
    gw1.says("^start hafwd here")
    setup.send_signal(signal.SIGSTOP)
    for machine in machines:
        machine.start_hafwd()
    move = shlex.split("group move main gw2 --node gw2 --yes --wait 20")
    wait_for(gw2.output.read_text, lambda: gw2.hafwctl(*move).wait() == 0, READY_S)

    setup.send_signal(signal.SIGCONT)
    gw1.ends(setup, 0)
    assert "group main is ACTIVE on gw1 with epoch" in gw1.output.read_text()
