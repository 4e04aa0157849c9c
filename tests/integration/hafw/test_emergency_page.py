"""Cause each emergency of docs/emergency.md in one lab, and run the commands of its section.

The lab has no systemd, so `Reader` stands in for systemctl and journalctl.
"""

import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
from contextlib import ExitStack

import pytest

from hafw.base.paths import NodePaths
from hafw.kernel.netns import entered
from hafw.lab.lab import Lab
from hafw.lab.namespaces import namespace_of
from hafw.runtime.clients.client import LocalClient
from tests.support.operated_site import FOLDER, BareMachines
from tests.support.paths import ROOT
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("setup")]
PAGE = (ROOT / "docs/emergency.md").read_text()
CLUSTER = (FOLDER / "cluster.yaml").read_text() + (
    "lease: {heartbeat_ms: 100, lease_ms: 1000, announce_interval_s: 0.5, alone_after_s: 600}\n"
    "sync: {beacon_ms: 100}\n"  # A move is refused while a beacon of hafw-syncd is late.
)
DISK_BYTES = 16 << 20
WAIT_S = 30


class Reader:
    """An operator who types the commands of the page's code blocks, and confirms questions."""

    def __init__(self, site):
        self.site = site
        self.remaining = {}
        for section in PAGE.split("\n## "):
            title = section.partition("\n")[0]
            self.remaining[title] = re.findall(r"^(\w+)# (.+)$", section, re.MULTILINE)
        self.answers = site.folder / "answers"
        self.answers.write_text("y\n")

    def type_next(self, title, codes=(0,)):
        """Run the next command of a section, and return its output."""
        node, command = self.remaining[title].pop(0)
        machine = self.site.machines[node]
        match shlex.split(command.replace("/etc/hafw", str(machine.etc))):
            case ["hafwctl", *arguments]:
                process = machine.hafwctl(*arguments, given=self.answers)
                wait_for(command, lambda: process.poll() is not None, 2 * WAIT_S)
                output = machine.output.read_text()
                assert process.returncode in codes, f"{command}\n{output}"
                return output
            case ["df", *_] as words:
                return subprocess.check_output(words, text=True)
            case ["journalctl", "-u", "hafwd", "-n", count]:
                lines = (self.site.folder / f"{node}.hafwd.log").read_text().splitlines()
                return "\n".join(lines[-int(count) :])
            case ["systemctl", "stop" | "restart" as verb, "hafwd"]:
                if pid := self.site.pids("hafwd").get((node, "hafwd")):
                    os.kill(pid, signal.SIGTERM)
                wait_for(command, lambda: (node, "hafwd") not in self.site.pids("hafwd"), WAIT_S)
                if verb == "restart":
                    self.site.start_hafwd(node)
                return ""
        raise AssertionError(f"this test cannot run: {command}")


@pytest.fixture
def site(lab_alone, tmp_path):
    """Yield a new cluster in which gw1 is ACTIVE and has a small disk."""
    file = tmp_path / "cluster.yaml"
    file.write_text(CLUSTER)
    lab = Lab(file)
    with ExitStack() as stack:
        lab.up(bare=True)
        stack.callback(lab.down)
        site = BareMachines(lab, tmp_path)
        stack.callback(site.close)
        disk = NodePaths("gw1").lib
        contents = shutil.copytree(disk, tmp_path / "disk")
        subprocess.check_call(["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "disk", disk])
        stack.callback(subprocess.check_call, ["umount", "--lazy", disk])
        shutil.copytree(contents, disk, dirs_exist_ok=True)
        site.set_up(CLUSTER, "gw2", "wit")
        site.run("gw1", "group", "move", "main", "gw1", "--yes", "--wait", "20")
        yield site


def connects(host, address, port=0):
    """Return True if the lab's client can open a new TCP connection to a host."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with entered(namespace_of(host)):
        server = socket.create_server((address, port), family=family)
    with server, entered(namespace_of("client")), socket.socket(family) as client:
        client.settimeout(0.2)
        return client.connect_ex(server.getsockname()) == 0


def traffic_passes():
    return connects("server", "198.51.100.10") and connects("server", "2001:db8:2::10")


def is_active(node):
    status = LocalClient(NodePaths(node)).ask_leased()
    return any(group.active for group in getattr(status, "groups", ()))


def problems(site):
    return {row["code"] for row in site.status("gw1")["problems"]}


def recover_from_lockout(site, reader):
    assert not connects("gw1", "192.0.2.1", 22)
    (line,) = re.findall(r"`(ssh_from: .+?)`", PAGE)
    policy = site.machines["gw1"].etc / "policy.yaml"
    policy.write_text(f"{policy.read_text()}{line}\n")
    reader.type_next("Locked out")
    wait_for("ssh to gw1", lambda: connects("gw1", "192.0.2.1", 22))
    assert not connects("gw2", "192.0.2.2", 22)
    reader.type_next("Locked out")
    wait_for("ssh to gw2", lambda: connects("gw2", "192.0.2.2", 22))

    site.run("gw1", "set", "add", "blocked", "192.0.2.10", "--yes")
    assert not connects("gw1", "192.0.2.1", 22)
    reader.type_next("Locked out")
    wait_for("ssh to gw1", lambda: connects("gw1", "192.0.2.1", 22))


def find_and_undo_a_bad_rule(site, reader):
    policy = site.machines["gw1"].etc / "policy.yaml"
    policy.write_text(policy.read_text().replace("action: accept", "action: drop"))
    site.run("gw1", "config", "apply")
    assert not traffic_passes()
    assert "ACTIVE" in reader.type_next("No traffic", codes=(0, 1))
    assert "dropped" in reader.type_next("No traffic", codes=(1,))
    assert re.search(r"^Revision 1 ", reader.type_next("Undo a change"), re.MULTILINE)
    reader.type_next("Undo a change")
    wait_for("traffic passes", traffic_passes)


def leave_a_dead_switch_port(site, reader):
    site.lab.silence("gw1", devices=["wan0"])
    assert not traffic_passes()
    reader.type_next("No traffic")
    wait_for("traffic passes", traffic_passes)
    site.lab.heal("gw1")


def boot_with_a_half_typed_file_and_roll_back_without_hafwd(site, reader):
    file = site.machines["gw1"].etc / "cluster.yaml"
    file.write_text(f"{CLUSTER}metrics: {{rules_max: 1}}\n")
    site.run("gw1", "config", "apply", "--local")
    wait_for("the warning", lambda: "revision_not_in_force" in problems(site), WAIT_S)
    site.lab.power_off("gw1")
    file.write_text(f"{CLUSTER}half_typed: [\n")
    site.lab.start("gw1")
    reader.type_next("hafwd does not start")
    assert "rules_max" in reader.type_next("hafwd does not start")
    reader.type_next("hafwd does not start")
    wait_for("gw1 runs", lambda: ("gw1", "leased") in site.pids("leased"), WAIT_S)
    wait_for("the file is reported", lambda: "cluster_file_invalid" in problems(site), WAIT_S)
    wait_for("the warning ends", lambda: "revision_not_in_force" not in problems(site), WAIT_S)
    reader.type_next("hafwd does not start")
    assert file.read_text() == CLUSTER


def free_a_full_disk(site, reader):
    filler = NodePaths("gw1").lib / "filler"
    with pytest.raises(OSError, match="No space"):
        filler.write_bytes(bytes(DISK_BYTES))
    wait_for("status reports the disk", lambda: "disk_full" in problems(site), WAIT_S)
    reader.type_next("A full disk")
    reader.type_next("A full disk")
    filler.unlink()


def run_the_last_gateway_alone(site, reader):
    site.lab.silence("gw1")
    site.lab.silence("wit")
    wait_for("gw2 stops forwarding", lambda: not is_active("gw2"))
    site.wait_silent("gw2", "wit")
    assert not traffic_passes()
    reader.type_next("One gateway left")
    wait_for("traffic passes", traffic_passes)


def end_a_split_brain(site, reader):
    # Against the page's advice, the other two nodes return where gw2 cannot reach them.
    site.lab.silence("gw2")
    site.lab.heal("gw1")
    site.lab.heal("wit")
    wait_for("both are ACTIVE", lambda: is_active("gw1") and is_active("gw2"), WAIT_S)
    reader.type_next("Both gateways ACTIVE")
    site.lab.heal("gw2")
    wait_for("traffic passes", traffic_passes)
    site.lab.silence("gw1")
    assert not traffic_passes(), "gw2 still forwards"


def test_the_commands_of_the_page_end_each_emergency(site):
    reader = Reader(site)
    recover_from_lockout(site, reader)
    find_and_undo_a_bad_rule(site, reader)
    leave_a_dead_switch_port(site, reader)
    boot_with_a_half_typed_file_and_roll_back_without_hafwd(site, reader)
    free_a_full_disk(site, reader)
    run_the_last_gateway_alone(site, reader)
    end_a_split_brain(site, reader)
    wait_for("the disk has recovered", lambda: "disk_full" not in problems(site), WAIT_S)
    assert not any(reader.remaining.values()), reader.remaining
