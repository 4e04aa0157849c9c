"""Test the detection of blocking and bypassed chains against Debian's firewalld, ufw and Docker.

The packages are unpacked, not installed. Each program runs in its own mount, PID and network
namespaces, on a gateway between two hosts. Real packets show what the detection must say.
"""

import re
import select
import socket
import subprocess
from contextlib import ExitStack

import pytest

from hafw.base.ipc.messages import FastPathPermit
from hafw.config.load import load_cluster
from hafw.features.network.fast_path_obstacles import check_machine
from hafw.kernel.netns import empty_namespace, entered
from hafw.kernel.nft.blocking_chains import chains_blocking_flows, chains_blocking_heartbeats
from tests.bench.forward import LAB_CLUSTER

pytestmark = [pytest.mark.integration, pytest.mark.long, pytest.mark.online]
DEVICES = ("lan0", "wan0")
PORT = 7410
SERVERS = {4: "10.0.2.2", 6: "2001:db8:2::2"}
PRIVATE_FILES = """
mount -t tmpfs none {directory}
cd {directory}
for name in etc usr; do
    mkdir $name $name.work
    layers=lowerdir={unpacked}/$name:/$name,upperdir=$name,workdir=$name.work
    mount -t overlay none -o $layers /$name
done
for name in /run /var/lib /var/log /opt; do mount -t tmpfs none $name; done
unset DBUS_SYSTEM_BUS_ADDRESS DOCKER_HOST DOCKER_CONTEXT
export PATH=/usr/sbin:/usr/bin
await() {{ for _ in $(seq 100); do "$@" && return; sleep 0.5; done; false; }}
"""
FORWARDING = "echo 1 | tee /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv6/conf/all/forwarding"


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory):
    directory = tmp_path_factory.mktemp("packages")
    wanted = ["firewalld", "ufw", "docker.io"]
    simulate = ["apt-get", "--simulate", "--no-install-recommends", "install", *wanted]
    missing = re.findall(r"(?m)^Inst (\S+)", subprocess.check_output(simulate, text=True))
    subprocess.run(["apt-get", "download", *{*wanted, *missing}], cwd=directory, check=True)
    for package in directory.glob("*.deb"):
        subprocess.run(["dpkg", "-x", package, directory], check=True)
    for name in ("bin", "lib", "sbin"):  # On the machine, these are links into /usr.
        if (directory / name).exists():
            subprocess.run(["cp", "-a", name, "usr"], cwd=directory, check=True)
    return directory


class Gateway:
    """A router between a client and a server, with a shell whose end also ends its daemons."""

    def __init__(self, stack):
        self.own, self.client, self.server = (
            stack.enter_context(empty_namespace()) for _ in range(3)
        )
        self._plug(self.client, "lan0", 1)
        self._plug(self.server, "wan0", 2)
        command = ["unshare", "--mount-proc", "--pid", "--kill-child", "bash", "-e"]
        with entered(self.own):
            self._shell = stack.enter_context(
                subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            )
        stack.callback(self._shell.kill)

    def _plug(self, host, device, network):
        def configure(namespace, number, before="", after=""):
            script = f"""echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad
                {before}
                ip link set lo up
                ip link set {device} up
                ip address add 10.0.{network}.{number}/24 dev {device}
                ip address add 2001:db8:{network}::{number}/64 dev {device} nodad
                {after}"""
            with entered(namespace):
                subprocess.run(["sh", "-ec", script], check=True)

        path = host.parent.resolve() / host.name  # /proc/self means another process to `ip`.
        configure(self.own, 1, before=f"ip link add {device} type veth peer {device} netns {path}")
        routers = (f"10.0.{network}.1", f"2001:db8:{network}::1")
        configure(host, 2, after="\n".join(f"ip route add default via {ip}" for ip in routers))

    def run(self, script):
        print(f"{{\n{script}\n}} >&2 </dev/null; echo done", file=self._shell.stdin, flush=True)
        assert self._shell.stdout.readline() == "done\n", script

    def _connects(self, version):
        family = socket.AF_INET if version == 4 else socket.AF_INET6
        with entered(self.server):
            listener = socket.create_server((SERVERS[version], 0), family=family)
        with listener, entered(self.client), socket.socket(family) as client:
            client.settimeout(2.5)
            return client.connect_ex(listener.getsockname()) == 0

    def _hears(self):
        with entered(self.own):
            receiver = socket.socket(type=socket.SOCK_DGRAM)
        with receiver, entered(self.client), socket.socket(type=socket.SOCK_DGRAM) as sender:
            receiver.bind(("10.0.1.1", PORT))
            sender.sendto(b"x", receiver.getsockname())
            return bool(select.select([receiver], [], [], 0.5)[0])

    def expect(self, *, blocked, deaf):
        """Require that both packets and the detection find these IP versions blocked."""
        assert {version for version in SERVERS if not self._connects(version)} == set(blocked)
        assert self._hears() != deaf
        with entered(self.own):
            chains = chains_blocking_flows((), DEVICES)
            assert {version for chain in chains for version in chain.drops} == set(blocked)
            assert bool(chains_blocking_heartbeats((), DEVICES, (PORT,), tracked=False)) == deaf
            # None of these programs treats the packets of an established flow differently.
            assert check_machine(load_cluster(LAB_CLUSTER), "gw1") == FastPathPermit("")


@pytest.fixture
def gateway(unpacked, tmp_path):
    with ExitStack() as stack:
        gateway = Gateway(stack)
        gateway.run(PRIVATE_FILES.format(directory=tmp_path, unpacked=unpacked))
        gateway.run(FORWARDING)
        chain = f"type filter hook prerouting priority raw; iif lan0 udp dport {PORT} notrack;"
        gateway.run(f"nft 'table inet untracked {{ chain heartbeats {{ {chain} }}; }}'")
        gateway.expect(blocked=[], deaf=False)
        yield gateway


def test_firewalld(gateway):
    gateway.run("""
        export DBUS_SYSTEM_BUS_ADDRESS=unix:path=/run/bus
        dbus-daemon --session --fork --address=$DBUS_SYSTEM_BUS_ADDRESS
        firewalld --nofork --nopid --log-target console &
        await firewall-cmd --state
    """)
    gateway.expect(blocked=[4, 6], deaf=True)
    gateway.run("firewall-cmd --add-port=7410-7416/udp")
    gateway.expect(blocked=[4, 6], deaf=False)
    gateway.run("firewall-cmd --add-interface=lan0 --add-interface=wan0")
    gateway.expect(blocked=[], deaf=False)
    gateway.run("firewall-cmd --zone=dmz --change-interface=wan0")
    gateway.expect(blocked=[4, 6], deaf=False)
    gateway.run("firewall-cmd --zone=dmz --remove-interface=wan0")
    gateway.run("firewall-cmd --set-default-zone=trusted")
    gateway.expect(blocked=[], deaf=False)


def test_ufw(gateway):
    gateway.run("""
        cp /usr/share/ufw/iptables/*.rules /usr/share/ufw/ufw.conf /etc/ufw
        ufw --force enable
    """)
    gateway.expect(blocked=[4, 6], deaf=True)
    gateway.run("ufw allow 60000:61000/udp; ufw route allow in on lan0 out on wan0")
    gateway.expect(blocked=[], deaf=True)
    gateway.run("ufw allow 7410:7416/udp")
    gateway.expect(blocked=[], deaf=False)
    gateway.run("ufw route delete allow in on lan0 out on wan0; ufw disable")
    gateway.expect(blocked=[], deaf=False)


def test_docker(gateway):
    # Docker drops forwarded packets if it is the one that turns forwarding on, as at a boot.
    gateway.run("""
        echo 0 >/proc/sys/net/ipv4/ip_forward
        mount --bind -o ro /proc/sys/kernel /proc/sys/kernel
        echo {} >/run/docker.json
        dockerd --config-file /run/docker.json --storage-driver vfs -H unix:///run/own.sock &
        await iptables -C FORWARD -j DOCKER-USER
    """)
    gateway.expect(blocked=[4], deaf=False)
    gateway.run("iptables -I DOCKER-USER -j ACCEPT")
    gateway.expect(blocked=[], deaf=False)
