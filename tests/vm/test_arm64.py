"""Test failovers between an amd64 and an arm64 gateway with Debian 13 (`make vm-arm64`).

The tests build on each other and must run in order. The client and the server are network
namespaces of this machine. As in `vagrant_drill`, the control is a connection in each family that
the policy excludes from replication, and that the power cut must therefore break.
"""

import json
import shlex
from contextlib import ExitStack
from io import StringIO

import pytest
from ruamel.yaml import YAML

from hafw.kernel.sysctl import NO_PICKUP_FILE
from tests.bench.harness import run_ip
from tests.support.waiting import wait_for
from tests.vm.flows import surviving_flows
from tests.vm.machines import BOOT_S, BUILD, EMULATED_SECOND_S, Machine, make_key, make_network, sh
from tests.vm.systems import ALL_MACHINES, LAB, ROOT, places
from tests.vm.test_debian_13 import PACKAGE, SLOW, active, on_all, wait_healthy
from tests.vm.vagrant_drill import (
    CONTROL_RULE,
    HOSTS,
    READ_STRICTNESS,
    carries_data,
    open_controls,
    spawn,
)

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]
ARM64 = BUILD / "vm/arm64"
"""Filled by the script `arm64`."""
AMD64_GATEWAY, ARM64_GATEWAY = "gw1", "gw2"
WIRES = ("lan0", "wan0", "sync0", "sync1")
TAKEOVER_S = 120


class Amd64Machine(Machine):
    """A machine that is emulated even with KVM, so that its clock is as slow as its peer's."""

    is_emulated = True
    package = PACKAGE


class Arm64Machine(Machine):
    """A machine with the CPU of a Raspberry Pi 4. qemu loads the kernel, so it has no firmware."""

    is_emulated = True
    package = ARM64 / "hafw.deb"
    disk = ARM64 / "disk.qcow2"

    def _qemu(self, public_key):
        options = "root=/dev/vda rw quiet net.ifnames=0 console=ttyAMA0 systemd.firstboot=off"
        credential = f"systemd.set_credential_binary=ssh.authorized_keys.root:{public_key}"
        return [
            "qemu-system-aarch64", "-machine", "virt", "-accel", "tcg", "-cpu", "cortex-a72",
            "-kernel", ARM64 / "vmlinuz", "-initrd", ARM64 / "initrd.img",
            "-append", f"{options} {credential}",
            # The ROMs for booting from the network are not needed, and may be missing.
            "-global", "virtio-net-pci.romfile=",
        ]  # fmt: skip


def make_hosts():
    """Connect the client and the server. Without NAT, the server cannot answer the client."""
    for host, (device, ipv4, ipv6) in HOSTS.items():
        sh("ip", "netns", "add", host)
        sh(*f"ip link add {host} up master {device} type veth peer eth0 netns {host}".split())
        run_ip(
            host,
            "link set lo up",
            "link set eth0 up",
            *(f"address add {ipv4}{number}/24 dev eth0" for number in (10, 20)),
            *(f"address add {ipv6}{number}/64 dev eth0 nodad" for number in (10, 20)),
        )
    run_ip("client", "route add default via 192.0.2.254", "route add default via 2001:db8:1::fe")


def install(machine, key):
    """Give a new machine its name, its network and the package."""
    writes = [f"printf %s {shlex.quote(text)} >{file}" for file, text in ALL_MACHINES.items()]
    first_login = " && ".join([*writes, "systemctl reload ssh"])
    wait_for(f"{machine.name} has booted", lambda: machine.answers(first_login), BOOT_S)
    machine.wait_up()
    addresses = dict(places(machine.name))
    devices = []
    for wire, mac in zip(WIRES, machine.macs, strict=True):
        devices.append(" ".join([wire, mac, *addresses[wire]]))
    public_key = key.with_suffix(".pub").read_text().strip()
    prepare = shlex.join(["bash", "-s", machine.name, public_key, *devices])
    machine.run(prepare, given=(ROOT / "vagrant/prepare").read_text())
    machine.write("/root/hafw.deb", machine.package.read_bytes())
    machine.run("apt-get install -y --no-install-recommends /root/hafw.deb")


@pytest.fixture(scope="module")
def key(tmp_path_factory):
    return make_key(tmp_path_factory.mktemp("machines"))


@pytest.fixture(scope="module")
def machines(key):
    directory = key.parent
    for wire in WIRES:
        make_network(wire)
    make_hosts()
    made = {
        AMD64_GATEWAY: Amd64Machine(directory, key, AMD64_GATEWAY, 1, WIRES),
        ARM64_GATEWAY: Arm64Machine(directory, key, ARM64_GATEWAY, 2, WIRES),
    }
    with ExitStack() as stack:
        for machine in made.values():
            machine.start()
            stack.callback(machine.cut)
        yield made


def cluster_without_witness():
    """Return the lab's cluster.yaml for two nodes, with timers for emulated machines."""
    yaml = YAML()
    cluster = yaml.load(LAB.read_text() + SLOW + "quorum: two-node\n")
    del cluster["nodes"]["wit"]
    text = StringIO()
    yaml.dump(cluster, text)
    return text.getvalue()


def codec(machine):
    status = json.loads(machine.run("hafwctl status --json", codes=(0, 1)))
    (row,) = [row for row in status["sync"] if row["node"] == machine.name]
    return row["codec"]


def test_each_machine_installs_its_package(machines, key):
    on_all(machines, install, key)
    query = "uname -m; dpkg-query --show --showformat='${Architecture}' hafw"
    assert machines[AMD64_GATEWAY].run(query).split() == ["x86_64", "amd64"]
    assert machines[ARM64_GATEWAY].run(query).split() == ["aarch64", "arm64"]


def test_setup_makes_one_cluster_of_both_architectures(machines, key):
    policy = LAB.with_name("policy.yaml").read_text().replace("\nrules:\n", CONTROL_RULE)
    first = machines[AMD64_GATEWAY]
    first.write("/etc/hafw/cluster.yaml", cluster_without_witness())
    first.write("/etc/hafw/policy.yaml", policy + "ssh_from: [203.0.113.0/24, 10.0.2.0/24]\n")
    first.write("/root/.ssh/id_ed25519", key.read_bytes())
    first.write("/root/.ssh/config", "StrictHostKeyChecking no\n")
    first.run("chmod 600 /root/.ssh/id_ed25519")
    first.run("hafwctl setup --yes --by-hand --no-start | bash -eo pipefail")
    first.run("hafwctl setup --yes --by-hand")
    wait_healthy(machines)


def test_doctor_accepts_the_arm64_gateway(machines):
    print(report := machines[ARM64_GATEWAY].run("hafwctl doctor", codes=(0, 1)))
    assert "FAILURE" not in report
    assert "a virtual machine" in report


def fast_path_packets(machine):
    metrics = machine.run("hafwctl metrics show")
    (line,) = [line for line in metrics.splitlines() if line.startswith("hafw_fast_path_packets")]
    return float(line.split()[-1])


@pytest.mark.parametrize(
    ("victim", "successor"),
    [(AMD64_GATEWAY, ARM64_GATEWAY), (ARM64_GATEWAY, AMD64_GATEWAY)],
    ids=["amd64-to-arm64", "arm64-to-amd64"],
)
def test_connections_survive_a_power_cut(machines, victim, successor):
    victim, successor = machines[victim], machines[successor]
    for machine in machines.values():
        assert machine.run(READ_STRICTNESS).split() == ["0", "0"]
    if active(machines) is not victim:
        successor.run(f"hafwctl group move main {victim.name} --yes")
        wait_for(f"{victim.name} is ACTIVE", lambda: active(machines) is victim, TAKEOVER_S)

    def report(gap_ms):
        print(f"the outage took {gap_ms / EMULATED_SECOND_S:.0f} ms of guest time")

    with ExitStack() as stack:
        with surviving_flows(spawn, report):
            controls = open_controls(stack)
            wait_healthy(machines)
            assert codec(successor) == "native"
            assert fast_path_packets(victim) > 0
            assert all(carries_data(*ends) for ends in controls), "a control broke before the cut"
            successor.run(f"touch {NO_PICKUP_FILE}")
            victim.run("sync")
            victim.cut()
            wait_for("a takeover", lambda: active(machines) is successor, TAKEOVER_S)
        assert not any(carries_data(*ends) for ends in controls), "a control has survived"
        open_controls(stack)
    victim.start()
    victim.wait_up()
    wait_healthy(machines)
