"""Cut the power of the ACTIVE machine of vagrant/Vagrantfile under traffic (`make vagrant-drill`).

Vagrant starts all machines, and the drill runs the manual's commands on them. Network namespaces
then replace the client and the server, because the checked traffic needs hafw's probes. The
control is a connection in each family that the policy excludes from replication, and that the
same power cut must therefore break.
"""

import fcntl
import json
import os
import re
import select
import shutil
import signal
import socket
import subprocess
import time
from contextlib import ExitStack, contextmanager
from functools import partial

from hafw.base.conditions.model import FAILURE
from hafw.config.load import load_cluster
from hafw.kernel.netns import entered
from hafw.kernel.sysctl import NO_PICKUP_FILE
from hafw.lab.probes.plan import lab_addresses
from tests.bench.harness import run_ip
from tests.platforms.systems import section
from tests.support.waiting import wait_for
from tests.vm.flows import surviving_flows
from tests.vm.machines import BUILD, SECOND_S, sh
from tests.vm.private_libvirt import private_libvirt, virsh
from tests.vm.systems import LAB, ROOT

DIRECTORY = BUILD / "vagrant-drill"
STATE = DIRECTORY / "state"
LOGS = DIRECTORY / "logs"
GATEWAYS = ("gw1", "gw2")
HOSTS = {
    "client": ("lan0", "192.0.2.", "2001:db8:1::"),
    "server": ("wan0", "198.51.100.", "2001:db8:2::"),
}
ENVIRONMENT = {
    "VAGRANT_CWD": ROOT / "vagrant",
    "VAGRANT_HOME": STATE / "home",
    "VAGRANT_DOTFILE_PATH": STATE / "machines",
    "VAGRANT_DEFAULT_PROVIDER": "libvirt",
    "VAGRANT_CHECKPOINT_DISABLE": "1",
    "HAFW_PACKAGE": BUILD / "vm/hafw.deb",
    "HAFW_POLICY": STATE / "policy.yaml",
}
CONTROL_PORT = 7100
CONTROL_RULE = f"""
services:
  control: {{tcp: [{CONTROL_PORT}]}}
rules:
  - {{from: lan, to: wan, services: [control], action: accept, sync: never}}
"""
READ_STRICTNESS = "cat /proc/sys/net/netfilter/nf_conntrack_tcp_{loose,be_liberal}"
UP_S = 900 * SECOND_S
COMMAND_S = 120 * SECOND_S
ANSWER_S = 3 * SECOND_S
INTERRUPTIONS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def say(text):
    print(time.strftime("%T"), text, flush=True)


def handle_interruptions(handler):
    for number in INTERRUPTIONS:
        signal.signal(number, handler)


def interrupt_once(_number, _frame):
    """Interrupt the drill, and keep further signals from interrupting the clean-up."""
    handle_interruptions(signal.SIG_IGN)
    raise KeyboardInterrupt


def vagrant(*arguments, timeout_s=COMMAND_S, stdout=None):
    """Run vagrant. On an interruption it is killed, so that it holds no lock on a machine."""
    return subprocess.run(
        ["vagrant", *arguments], env=os.environ | ENVIRONMENT, stdin=subprocess.DEVNULL,
        stdout=stdout, text=True, timeout=timeout_s, check=True, start_new_session=True,
    ).stdout  # fmt: skip


def run_on(node, command):
    return vagrant("ssh", node, "--no-tty", "--command", command, stdout=subprocess.PIPE)


def read_status(node):
    return json.loads(run_on(node, "sudo hafwctl status --json || true"))


def wait_healthy():
    """Wait until the cluster reports no failure, and return the ACTIVE node."""
    status = {}

    def is_healthy():
        status.update(read_status("gw1"))
        return all(row["severity"] != FAILURE for row in status["problems"])

    wait_for(lambda: f"a healthy cluster: {status['problems']}", is_healthy, COMMAND_S)
    return status["groups"][0]["holder"]


def save_journals():
    for domain in virsh("list", "--name").split():
        node = domain.removeprefix("hafw-")
        try:
            with (LOGS / f"{node}.log").open("w") as log:
                vagrant("ssh", node, "--", "sudo journalctl -b", timeout_s=60, stdout=log)
        except subprocess.SubprocessError:
            say(f"cannot read the journal of {node}")


def write_policy():
    policy = LAB.with_name("policy.yaml").read_text()
    ENVIRONMENT["HAFW_POLICY"].write_text(policy.replace("\nrules:\n", CONTROL_RULE))


@contextmanager
def machines():
    """Start the machines, and destroy them however the block ends."""
    write_policy()
    try:
        vagrant("up", "--no-tty", "--no-destroy-on-error", timeout_s=UP_S)
        yield
    except Exception:
        say(f"FAILED; the logs are in {LOGS}")
        save_journals()
        raise
    finally:
        handle_interruptions(signal.SIG_IGN)
        say("destroying the machines")
        vagrant("destroy", "--force", "--no-parallel")
    assert not virsh("list", "--all", "--name"), "vagrant destroy has left a machine"


def follow_the_manual():
    """Run the commands that the manual shows, as the user that `vagrant ssh` logs in."""
    text = section("internals/lab.md", "In virtual machines")
    commands = re.findall(r"(?m)^lab# vagrant ssh (\w+) -c '(.+)'$", text)
    assert {machine for machine, _ in commands} == {"gw1", "client"}
    wait_healthy()
    for machine, command in commands:
        say(f"{machine}$ {command}")
        vagrant("ssh", machine, "--no-tty", "--command", command)


def replace_hosts_by_namespaces():
    """Each namespace takes its machine's MAC, which the gateways have learned."""
    for host, (device, ipv4, ipv6) in HOSTS.items():
        (mac,) = re.findall(rf"hafw-{device} +\S+ +(\S+)", virsh("domiflist", f"hafw-{host}"))
        virsh("destroy", f"hafw-{host}")
        (bridge,) = re.findall(r"<bridge name='(\w+)'", virsh("net-dumpxml", f"hafw-{device}"))
        sh("ip", "netns", "add", host)
        sh(*f"ip link add {host} up master {bridge} type veth peer {device} netns {host}".split())
        run_ip(
            host,
            "link set lo up",
            f"link set {device} address {mac} up",
            *(f"address add {ipv4}{number}/24 dev {device}" for number in (10, 20)),
            *(f"address add {ipv6}{number}/64 dev {device} nodad" for number in (10, 20)),
        )
    # The server has no route to the LAN, so nothing works without NAT.
    run_ip("client", "route add default via 192.0.2.254", "route add default via 2001:db8:1::fe")
    for addresses in lab_addresses(load_cluster(LAB)):
        server = addresses.server
        wait_for(f"the client reaches {server}", partial(answers_ping, server), COMMAND_S)


def answers_ping(address):
    ping = spawn(
        "client", ["ping", "-c1", f"-W{ANSWER_S}", address], {"stdout": subprocess.DEVNULL}
    )
    return ping.wait() == 0


def spawn(host, argv, options):
    return subprocess.Popen(["ip", "netns", "exec", host, *argv], **options)


def open_controls(stack):
    """Open a connection that is not replicated in each family, and return their pairs of ends."""
    controls = []
    for addresses in lab_addresses(load_cluster(LAB)):
        family = socket.AF_INET if addresses.family == 4 else socket.AF_INET6
        target = (addresses.server, CONTROL_PORT)
        with entered("server"):
            listener = socket.create_server(target, family=family)
        with listener, entered("client"):
            listener.settimeout(COMMAND_S)
            client = stack.enter_context(socket.create_connection(target, COMMAND_S))
            server = stack.enter_context(listener.accept()[0])
        assert server.getpeername()[0] == addresses.vip
        assert carries_data(client, server), f"the IPv{addresses.family} control carries no data"
        controls.append((client, server))
    return controls


def carries_data(client, server):
    client.sendall(b"?")
    readable, _, _ = select.select([server], [], [], ANSWER_S)
    return bool(readable) and server.recv(1) == b"?"


def cut_power_under_traffic():
    for node in GATEWAYS:
        run_on(node, f"sudo touch {NO_PICKUP_FILE}")
        assert run_on(node, READ_STRICTNESS).split() == ["0", "0"], f"TCP is not strict on {node}"
    say("TCP tracking is strict on both gateways")

    def report(gap_ms):
        say(f"all flows have survived; the outage took {gap_ms / SECOND_S:.0f} ms of guest time")

    with ExitStack() as stack:
        with surviving_flows(spawn, report):
            say("TCP and ICMP flow through SNAT, and TCP through DNAT, in IPv4 and IPv6")
            controls = open_controls(stack)
            active = wait_healthy()
            (backup,) = set(GATEWAYS) - {active}
            assert all(carries_data(*ends) for ends in controls), "a control broke before the cut"
            say(f"cutting the power of {active}, which is ACTIVE")
            virsh("destroy", f"hafw-{active}")
        assert read_status(backup)["groups"][0]["role"] == "ACTIVE"
        say(f"{backup} is ACTIVE")
        assert not any(carries_data(*ends) for ends in controls), "a control has survived"
        open_controls(stack)
        say("control: the connections without replication are broken, and new ones work")


def main():
    handle_interruptions(interrupt_once)
    DIRECTORY.mkdir(parents=True, exist_ok=True)
    try:
        fcntl.flock(os.open(DIRECTORY, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise SystemExit("Another drill is running in this checkout.") from None
    for directory in (STATE, LOGS):
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir()
    say("starting the machines")
    try:
        with private_libvirt(STATE, LOGS), machines():
            follow_the_manual()
            replace_hosts_by_namespaces()
            cut_power_under_traffic()
    except KeyboardInterrupt:
        raise SystemExit("The drill was interrupted.") from None
    finally:
        shutil.rmtree(STATE, ignore_errors=True)
    say("passed, and the machines are destroyed")


if __name__ == "__main__":
    main()
