"""The site's machines, hosts and switches, in namespaces.

Unlike the nodes of the lab, each machine has its own /etc/hafw, /var/lib/hafw, /run, BPF file
system and processes. A power cut discards all its namespaces, so only its files survive.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from itertools import takewhile
from pathlib import Path

from hafw.config.attraction.model import eui64_link_local
from hafw.kernel.netns import entered
from hafw.kernel.sysctl import NO_PICKUP_FILE
from hafw.lab.bgp import _TRACK
from hafw.lab.namespaces import create_namespace, kill_all_in, namespace_path
from hafw.lab.timeouts import run_with_idle_timeout
from hafw.lab.topology import HOST_SYSCTLS, SWITCH_SYSCTLS, remove_namespaces
from hafw.lab.unit import as_in_unit
from tests.site import bgp
from tests.site.delay import DelayLine
from tests.site.features import (
    BGP_SEGMENT,
    BIRD_SOCKET,
    EXAMPLE,
    LINE_MAC,
    LINE_NAME,
    OTHER_VRID,
    PROXY,
    PROXY_DOWN,
    REMOTE_WITNESS,
    SERVICE,
    SERVICE_DOWN,
    TUNNELS,
    VXLAN_PORT,
    files_of,
)
from tests.site.model import ALL_LINKS, DISK, PROBES, PROVIDER
from tests.site.paths import (
    DELEGATED,
    INSIDE_ROUTED,
    LEASES,
    LINE,
    LINKS,
    NETWORKS,
    ROUTER,
    UPLINKS,
    VIP,
    Place,
    main_host,
    prefixes,
    transit,
)
from tests.site.pppoe import concentrator, frames
from tests.site.pppoe import machine as pppoe_machine
from tests.site.provider import SESSION_NETWORK, Provider
from tests.support import inspection_engine
from tests.support.paths import ROOT
from tests.support.provider import unpacked_programs
from tests.support.waiting import wait_for

PROGRAMS = Path(sys.executable).parent
COMMAND_S = 60
SWITCH = "switch"
CORE = "core"
"""The router of routed links."""
HOSTS = [*sorted({network.host for network in NETWORKS.values()}), CORE]
INSIDE = ("lan", "guest", "dmz", "vlan")
BRANCH_ROUTER = Place("wan", 50)
SITE_PREFIXES = ("10.0.0.0/16", "2001:db8::/48")
"""The inside networks other than the LAN."""
EVERYTHING = ("0.0.0.0/0", "::/0")
LINK_MTU = 1600
"""Room for the header of relayed packets."""
CLIENT_SYSCTLS = {
    # Where the kernel allows it, TCP retries every second, and so resumes soon after an outage.
    "net/ipv4/tcp_rto_max_ms": 1000,
    "net/ipv4/fib_multipath_hash_policy": 1,
    "net/ipv6/fib_multipath_hash_policy": 1,
}
STRICT_SYSCTLS = {
    "net/ipv4/conf/all/arp_ignore": 2,
    "net/ipv4/conf/all/drop_gratuitous_arp": 1,
    **{f"net/ipv6/conf/{uplink}/drop_unsolicited_na": 1 for uplink in UPLINKS},
}
LINE_SYSCTLS = {
    f"net/ipv4/conf/{LINE.network}/forwarding": 1,
    f"net/ipv6/conf/{LINE.network}/forwarding": 1,
    f"net/ipv4/conf/{LINE.network}/send_redirects": 0,
    "net/ipv4/conf/all/send_redirects": 0,
}
LINE_MACS = """
add table bridge line
add set bridge line addressed { type ether_addr; flags dynamic; }
add set bridge line flooded { type ether_addr; flags dynamic; }
add chain bridge line frames { type filter hook forward priority 10; }
add rule bridge line frames oifname != internet-wan return
add rule bridge line frames iifname != { gw1-wan, gw2-wan, gw3-wan } return
add rule bridge line frames ether daddr & 01:00:00:00:00:00 == 00:00:00:00:00:00 \
    ether daddr != $provider ether saddr & ff:ff:ff:ff:00:00 != 02:68:61:66:00:00 \
    add @flooded { ether saddr } return
add rule bridge line frames add @addressed { ether saddr }
"""
"""The rules that record the sources of the gateways' frames which reach the provider.

`flooded` has those of the frames for other receivers, unless a gateway's card has sent them.
"""
INIT = """
set -e
hostname "$2"
mount -t tmpfs run /run
mount -t sysfs sys /sys
mount -t bpf bpf /sys/fs/bpf
mount --bind "$1/etc" /etc/hafw
mount --bind "$1/lib" /var/lib/hafw
mount --bind "$1/proxy" /etc/proxy
echo up
while :; do sleep 1000 & wait; done
"""
"""A machine's first process, which also reaps orphans."""
STATUS_LOOP = """
import contextlib, sys
from hafw.cli.main import main
for line in sys.stdin:
    with contextlib.suppress(SystemExit):
        main([line.strip(), "--json"])
    print("END", flush=True)
"""
"""`hafwctl LINE --json` for each line of input. Starting Python would cost ten times as much."""
NO_REDIRECTS = """
add table inet core
add chain inet core output { type filter hook output priority 0; }
add rule inet core output icmp type redirect drop
add rule inet core output icmpv6 type nd-redirect drop
"""
DISK_BYTES = 4 << 30
LOSS_PERCENT = 10
SNAPSHOT_PORTS = "{ 7412, 7422 }"
CLUSTER_PORTS = "meta l4proto { tcp, udp } th dport 7410-7423"
_FROM_VIRTUAL_MAC = "ether saddr & ff:ff:ff:ff:ff:00 == 00:00:5e:00:01:00"
OBSERVER_MAC = "02:77:69:72:65:01"
RELAYED = "udp dport 7417"
_CUSTOMERS = {
    4: ("ether type ip meta l4proto != udp", "ether type ip udp dport != { 67, 68 }"),
    6: (
        "ether type ip6 meta l4proto != { udp, ipv6-icmp }",
        "ether type ip6 udp dport != { 546, 547 }",
        "ether type ip6 icmpv6 type != 130-143",
    ),
}
"""The packets of each IP version that a provider passes only for a customer whom it knows."""
WIREGUARD = ("env", "GOMAXPROCS=1", "wireguard-go", "-f")


def namespace_of(host):
    return f"hafw-site-{host}"


def _run(*command, stdin="", check=True):
    done = run_with_idle_timeout([str(word) for word in command], COMMAND_S, stdin=stdin)
    assert not (check and done.returncode), f"{done.args} {stdin}: {done.stderr}"
    return done


def _enter(host):
    return ["nsenter", f"--net={namespace_path(namespace_of(host))}"]


def _ip(enter, commands):
    if commands:
        _run(*enter, "ip", "-batch", "-", stdin="\n".join(commands) + "\n")


def _set_sysctls(namespace, values):
    with entered(namespace):
        for name, value in values.items():
            with suppress(FileNotFoundError):
                Path("/proc/sys", name).write_text(str(value))


def _interface(device, addresses):
    """Return the commands that bring an interface up with its addresses."""
    return [f"link set {device} up"] + [
        f"address add {address} dev {device}{' nodad' * (':' in address)}" for address in addresses
    ]


def _default_routes(router, metric=1024):
    return [
        f"route replace {everything} via {address} metric {metric}"
        for everything, address in zip(EVERYTHING, router.addresses, strict=True)
    ]


def _child_of(process):
    """Return the process that `unshare` or `nsenter` has forked."""
    children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
    return int(wait_for(f"{process.args} forks", children.read_text))


def _signal_all(pids, number):
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(int(pid), number)


class Machine:
    """A node's machine. hafwd is started and stopped as systemd would."""

    def __init__(self, name, folder, programs):
        self.name, self.folder, self.programs = name, folder, programs
        self.etc = folder / "etc"
        self.disk = folder / "lib"
        self._directories = self.etc, self.disk, folder / "proxy"
        self.pid = None
        self.environment = dict(os.environ)
        """The environment of the daemons."""
        self._processes = []
        self._hafwd = self._status_loop = None
        for directory in self._directories:
            directory.mkdir(parents=True)

    @property
    def enter(self):
        return ["nsenter", "-t", str(self.pid), "-m", "-n", "-p", "-u"]

    @property
    def logs(self):
        """The log files of hafwd and its children."""
        return [self.folder / "hafwd.log", *self.disk.glob("*/log/*.log")]

    def power_on(self):
        unshare = ["unshare", "--mount", "--net", "--pid", "--uts", "--kill-child", "--mount-proc"]
        with (self.folder / "init.log").open("a") as log:
            init = subprocess.Popen(
                [*unshare, "bash", "-c", INIT, "init", self.folder, self.name],
                stdout=subprocess.PIPE, stderr=log, start_new_session=True,
            )  # fmt: skip
        self._processes.append(init)
        with init.stdout:
            assert init.stdout.readline() == b"up\n", f"{self.name} did not boot"
        self.pid = _child_of(init)
        _set_sysctls(Path(f"/proc/{self.pid}/ns/net"), HOST_SYSCTLS)

    def power_off(self, unplug=lambda: None):
        """Kill all processes, call `unplug`, and only then let the namespaces go.

        The kernel removes a namespace's gates and rules before its interfaces, and would forward
        everything in between.
        """
        with ExitStack() as namespaces:
            if (pid := self.pid) is not None:
                for kind in ("net", "mnt"):
                    namespaces.enter_context(Path(f"/proc/{pid}/ns/{kind}").open())
                self.pid = None
                os.kill(pid, signal.SIGKILL)
            self._end_status_loop()
            while self._processes:
                self._processes.pop().wait()
            unplug()

    def run(self, *command, stdin="", check=True):
        return _run(
            *self.enter, "env", f"HAFW_NODE={self.name}", *command, stdin=stdin, check=check
        )

    def ask(self, command):
        """Return the output of `hafwctl COMMAND --json`."""
        if self.programs != PROGRAMS:
            return self.run(self.programs / "hafwctl", command, "--json", check=False).stdout
        if self._status_loop is None:
            self._status_loop = subprocess.Popen(
                [*self.enter, "env", f"HAFW_NODE={self.name}", sys.executable, "-c", STATUS_LOOP],
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
            )  # fmt: skip
        print(command, file=self._status_loop.stdin, flush=True)
        return "".join(takewhile(lambda line: line != "END\n", self._status_loop.stdout))

    def _end_status_loop(self):
        if self._status_loop is not None:
            self._status_loop.communicate()
            self._status_loop = None

    def path_of(self, name):
        """Return the path by which the test reaches a file of the running machine."""
        return Path(f"/proc/{self.pid}/root{name}")

    def set_file(self, name, *, exists):
        file = self.path_of(name)
        if exists:
            file.touch()
        else:
            file.unlink(missing_ok=True)

    def set_disk(self, *, is_full):
        """Use up the free space of /var/lib/hafw, or free it again."""
        ballast = self.disk / "ballast"
        if is_full:
            if not ballast.exists():
                self._resize_disk(shutil.disk_usage(self.disk).used + (1 << 20))
            with ballast.open("ab", buffering=0) as file, suppress(OSError):
                while True:
                    file.write(bytes(4096))
        elif ballast.exists():
            ballast.unlink()
            self._resize_disk(DISK_BYTES)

    def _resize_disk(self, size):
        _run("mount", "-o", f"remount,size={size}", self.disk)

    def wipe(self):
        """Delete all files of a machine that is off."""
        _run("find", *self._directories, "-mindepth", "1", "-delete")

    def signal_daemon(self, daemon, number):
        if daemon == "hafwd":
            os.kill(_child_of(self._hafwd), number)
            if number == signal.SIGCONT:  # nsenter has stopped along with its child.
                self._hafwd.send_signal(number)
            return
        # During a restart, the daemon may be between two of its runs.
        script = f"kill -{int(number)} $(cat /run/hafw/{self.name}/{daemon}.pid)"
        wait_for(
            f"{daemon} runs on {self.name}",
            lambda: not self.run("sh", "-c", script, check=False).returncode,
        )

    def pause(self, duration_s):
        """Stop the machine's processes for a while. Its kernel and its clock go on."""
        pids = _run("pgrep", "--ns", self.pid, "--nslist", "pid").stdout.split()
        pids.remove(str(self.pid))
        _signal_all(pids, signal.SIGSTOP)
        time.sleep(duration_s)
        _signal_all(pids, signal.SIGCONT)
        for process in filter(None, [*self._processes, self._status_loop]):
            process.send_signal(signal.SIGCONT)  # nsenter has stopped along with its child.

    def spawn(self, *command, name=""):
        with (self.folder / f"{name or Path(command[0]).name}.log").open("a") as log:
            process = subprocess.Popen(
                [*self.enter, *command], stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                start_new_session=True, env=self.environment,
            )  # fmt: skip
        self._processes.append(process)
        return process

    def start_hafwd(self):
        options = "--node", self.name, "--config", "/etc/hafw/cluster.yaml"
        self._hafwd = self.spawn(*as_in_unit(), self.programs / "hafwd", *options, name="hafwd")

    def restart_hafwd(self, number=signal.SIGTERM):
        self.stop_hafwd(number)
        self.start_hafwd()

    def stop_hafwd(self, number=signal.SIGTERM):
        if self._hafwd.poll() is None:
            os.kill(_child_of(self._hafwd), number)
        wait_for(f"hafwd on {self.name} exits", lambda: self._hafwd.poll() is not None)


class Network:
    """The whole site. `follow` gives it the faults of a state."""

    def __init__(self, state, folder, programs):
        # The machines always have the interface of the optional VLAN.
        self._nodes = files_of(state.features | {"vlan"}).cluster["nodes"]
        self._bridged = {"lan"} if "bridge" in state.features else set()
        self._has_two_groups = "two-groups" in state.features
        self._has_mac_filters = "mac-filters" in state.features
        self._has_pruning_cards = "pruning-cards" in state.features
        self._has_strict_routers = "strict-routers" in state.features
        self._has_prefix = "provider-prefix" in state.features
        self._first_state = state
        self._has_pppoe = state.has_pppoe
        self.changed_line_ports = set()
        """The hosts whose ports on the first uplink have come or gone since `forget_floods`."""
        self.provider = None
        if "provider" in state.features:
            self.provider = Provider(
                folder / "provider", _enter(PROVIDER), has_pppoe=state.has_pppoe
            )
        self._carriers = state.carriers
        self._routed = {*state.routed_segments, *LINKS * ("routed-links" in state.features)}
        self.machines = {name: Machine(name, folder / name, programs) for name in self._nodes}
        self._namespaces = [namespace_of(host) for host in (SWITCH, *HOSTS)]
        self._ports = {}
        """The carrier and the bridge of each switch port, by host and network."""
        self._drops = {}
        """The rules of each of the switch's nftables tables."""
        self._created = 0
        self._keys = {}
        self._branch = None
        self._bird_files = bgp.configurations(state) if "bgp" in state.features else {}
        self._bgp_router = None
        self.bgp_control = folder / "bird.ctl"
        mount_points = map(Path, ("/etc/hafw", "/var/lib/hafw", "/etc/proxy"))
        self._mount_points = [path for path in mount_points if not path.exists()]

    def build(self):
        """Create the switches and the hosts."""
        for directory in self._mount_points:
            directory.mkdir()
        for machine in self.machines.values():
            _run("mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES},mode=755", "disk", machine.disk)
        for namespace in self._namespaces:
            create_namespace(namespace)
            _set_sysctls(namespace, HOST_SYSCTLS | CLIENT_SYSCTLS)
        _set_sysctls(namespace_of(SWITCH), SWITCH_SYSCTLS)
        bridges = [*INSIDE, *UPLINKS, *LINKS]
        bridges += [f"rack-{network}" for network in bridges]
        self._drop("observer", [f"ether daddr {OBSERVER_MAC}"], "prerouting")
        _ip(_enter(SWITCH), [f"link add {at} up type bridge mcast_snooping 0" for at in bridges])
        for side in ("gateway", "branch"):
            private = _run("wg", "genkey").stdout.strip()
            self._keys[side] = private, _run("wg", "pubkey", stdin=private).stdout.strip()
        for host in INSIDE:
            default = _default_routes(Place(host, VIP["main"]))
            self._add_host(host, [main_host(host)], self._router_ports(host) or default)
        self._add_core()
        self._add_internet()
        self._add_branch()
        if self.provider:
            self._add_provider()
        if self._has_strict_routers:
            _set_sysctls(namespace_of(PROVIDER), STRICT_SYSCTLS)
        if self._bird_files:
            self._add_bgp_router()
        if self._has_mac_filters:
            self._add_mac_filters()
        if self._has_pruning_cards:
            self._drop("pruned", [f'oifname "gw*" {_FROM_VIRTUAL_MAC}'])

    def close(self):
        for machine in self.machines.values():
            machine.power_off()
            _run("umount", "--lazy", machine.disk, check=False)
        for process in filter(None, (self._branch, self._bgp_router)):
            process.terminate()
            process.wait()
        if self.provider:
            self.provider.close()
        kill_all_in(self._namespaces)
        remove_namespaces(tuple(self._namespaces))
        for directory in self._mount_points:
            directory.rmdir()

    def follow(self, state):
        """Switch machines on and off, and set all interfaces and cables. Return who has booted."""
        booted = []
        self.drop_frames(state)
        if self.provider:
            self.provider.follow(state)
        for name, machine in self.machines.items():
            machine.set_disk(is_full=state.has("fill", name, DISK))
            if state.has("off", name):
                machine.power_off(partial(self._follow_interfaces, state, name))
            elif machine.pid is None:
                machine.power_on()
                booted.append(machine)
            self._follow_interfaces(state, name)
            if machine.pid is not None:
                machine.set_file(NO_PICKUP_FILE, exists="pickup" not in state.features)
                machine.set_file(SERVICE_DOWN, exists=state.has("fail", name, SERVICE))
                machine.set_file(PROXY_DOWN, exists=state.has("crash", name, PROXY))
        commands = []
        for (host, network), was in self._ports.items():
            bridge = _bridge_of(state, host, network)
            now = self._ports[host, network] = state.has_carrier(host, network), bridge
            if bridge and was[1] and bridge != was[1]:
                # A node that was on both sides for a moment would report that the split is over.
                commands.insert(0, f"link set {host}-{network} nomaster")
            if now != was:
                self._note_change(host, network)
                master = f"master {bridge}" if bridge else "nomaster"
                commands.append(f"link set {host}-{network} {master} {'up' if now[0] else 'down'}")
        _ip(_enter(SWITCH), commands)
        for machine in booted:
            self._add_tunnels(machine.name)
            if machine.name != "wit":
                self._start_services(machine)
        return booted

    def _note_change(self, host, network):
        if network == LINE.segment:
            self.changed_line_ports.add(host)

    def drop_frames(self, state):
        """Let the switches drop the frames that a state's faults lose, and change nothing else."""
        self._drop("faults", _frames_lost_in(state))

    def hold_snapshots(self, *, is_held):
        """Drop the large segments of snapshots, so that a transfer begins and cannot end."""
        match = f"tcp sport {SNAPSHOT_PORTS} meta length > 1000"
        self._drop("snapshots", [match] if is_held else [])

    def has_held_a_snapshot(self):
        listed = _run(*_enter(SWITCH), "nft", "list", "table", "bridge", "snapshots")
        return "counter packets 0 " not in listed.stdout

    def _drop(self, table, matches, hook="forward"):
        """Let the switches drop the frames that fit one of these nftables matches."""
        if matches == self._drops.get(table, []):
            return
        self._drops[table] = matches
        commands = [
            f"add table bridge {table}",
            f"add chain bridge {table} frames {{ type filter hook {hook} priority 0; }}",
            f"flush table bridge {table}",
            *(f"add rule bridge {table} frames {match} counter drop" for match in matches),
        ]
        _run(*_enter(SWITCH), "nft", "-f", "-", stdin="\n".join(commands) + "\n")

    def _add_mac_filters(self):
        """Let the gateways' ports on the segments pass only the card's own MAC, both ways."""
        sent = []
        delivered = []
        for name, node in self._nodes.items():
            for segment in node.get("segments", ()):
                port = f'"{name}-{segment}"'
                mac = self._mac(name, segment)
                sent.append(f"iifname {port} ether saddr != {mac}")
                sent.append(f"iifname {port} arp saddr ether != {mac}")
                delivered.append(f"oifname {port} meta pkttype other ether daddr != {mac}")
        self._drop("sent", sent, "prerouting")
        self._drop("delivered", delivered)

    def filter_sources(self, gateways, segment):
        """Drop foreign source MACs from these gateways only, and let the host resolve anew."""
        matches = [
            f'iifname "{name}-{segment}" ether saddr != {self._mac(name, segment)}'
            for name in gateways
        ]
        self._drop("sources", matches, "prerouting")  # The switch must not learn the address.
        _ip(_enter(segment), [f"neighbour flush dev {segment}"])

    @contextmanager
    def undeclared_interfaces(self, gateways, segment):
        """Give gateways a management port whose route to a segment's IPv4 network comes first."""
        commands = [
            "link add eno1 up type veth peer name eno2",
            "link set eno2 up",
            f"route prepend {prefixes(segment)[0]} dev eno1",
        ]
        for name in gateways:
            _ip(self.machines[name].enter, commands)
        yield
        for name in gateways:
            _ip(self.machines[name].enter, ["link del eno1"])

    @contextmanager
    def distant_witness(self, round_trip_s):
        """Move each port of the witness to a switch at the far end of a delay line."""
        networks = [network for host, network in self._ports if host == "wit"]
        taps = [(f"near-{network}", f"far-{network}") for network in networks]
        away = []
        back = []
        for network in networks:
            away += [
                f"link add site-{network} up type bridge mcast_snooping 0",
                f"link set near-{network} up mtu {LINK_MTU} master {network}",
                f"link set far-{network} up mtu {LINK_MTU} master site-{network}",
                f"link set wit-{network} master site-{network}",
            ]
            back += [f"link set wit-{network} master {network}", f"link del site-{network}"]
        with closing(DelayLine(namespace_of(SWITCH), taps, round_trip_s)) as line:
            line.start()
            _ip(_enter(SWITCH), away)
            yield
        _ip(_enter(SWITCH), back)

    @contextmanager
    def dependent_witness(self):
        """Let the remote witness reach the gateways' ends of its tunnels through the VIP."""
        vip = Place(REMOTE_WITNESS.network, VIP["main"]).address(4)
        routes = [f"{self._tunnel_end(gateway)} via {vip}" for gateway in TUNNELS]
        _ip(self.machines["wit"].enter, [f"route add {route}" for route in routes])
        yield
        _ip(self.machines["wit"].enter, [f"route del {route}" for route in routes])

    @contextmanager
    def replies_to(self, gateway, host):
        """Let a host send the replies of its ssh connections to a gateway's own MAC."""
        routes = _default_routes(Place(host, self._nodes[gateway]["id"]))
        _ip(_enter(host), [f"{route} table 7" for route in routes])
        rule = ["ipproto", "6", "sport", "22", "table", "7"]
        for family in ("-4", "-6"):
            _run(*_enter(host), "ip", family, "rule", "add", *rule)
        yield
        for family in ("-4", "-6"):
            _run(*_enter(host), "ip", family, "rule", "del", *rule)

    def route(self, host, number):
        """Give a host the default router with this host number."""
        _ip(_enter(host), _default_routes(Place(host, number)))

    def route_by_gateways(self, host, segment, destinations, gateways):
        """Route an IPv4 and an IPv6 destination from a host by the gateways' own addresses."""
        ports = [self._nodes[name]["segments"][segment]["addresses"] for name in gateways]
        commands = [
            f"route replace {to} "
            + " ".join(f"nexthop via {at.partition('/')[0]} dev {segment}" for at in addresses)
            for to, *addresses in zip(destinations, *ports, strict=True)
        ]
        _ip(_enter(host), commands)

    def _router_ports(self, network):
        """Return the commands that give a network's router an address in each node's subnet."""
        if network not in self._routed:
            return []
        ids = [node["id"] for node in self._nodes.values()]
        return _interface(network, [str(a) for at in ids for a in transit(network, at, ROUTER)])

    def _routes_of_node(self, node, network):
        """Return the commands that give a node its routes over a routed network."""
        routers = [address.ip for address in transit(network, node["id"], ROUTER)]
        if network in INSIDE_ROUTED:
            pairs = zip(prefixes(network), routers, strict=True)
            return [f"route replace {to} via {router}" for to, router in pairs]
        place = LINKS.index(network)
        subnets = transit(network, 0)[place].network.supernet(8)
        return [f"route replace {subnets} via {routers[place]}"]

    def _routes_of_uplink(self, network):
        """Return the commands that give a node its default routes over an uplink.

        Beside PPPoE the system has none, so that a BACKUP has to send through the line.
        """
        routes = _default_routes(Place(network, ROUTER), 2048 + UPLINKS.index(network))
        return routes[len(self._first_state.line_families) :] if self._has_pppoe else routes

    def _add_bgp_router(self):
        """Start BIRD on the LAN. Without a learned route, its packets go to an unused address."""
        _ip(_enter(BGP_SEGMENT), _default_routes(Place(BGP_SEGMENT, 99)))
        file = self.bgp_control.with_name("bird.conf")
        file.write_text(self._bird_files[BGP_SEGMENT])
        command = bgp.command("bird", "-f", "-c", file, "-s", self.bgp_control)
        self._bgp_router = subprocess.Popen([*_enter(BGP_SEGMENT), *command])

    def export_all_but(self, gateway, prefix=None):
        """Let a gateway's export filters omit a default route, or nothing."""
        machine = self.machines[gateway]
        text = self._bird_files[gateway]
        (machine.folder / "bird.conf").write_text(
            text.replace(f"[{prefix}, ", "[") if prefix else text
        )
        machine.run(*bgp.command("birdcl", "-s", BIRD_SOCKET, "configure"))

    def block_relay(self, *, is_blocked):
        """Drop the relay's packets on all links."""
        self._drop("relay", [RELAYED] if is_blocked else [])

    def _add_core(self):
        """Add the router of the links, if they are routed."""
        namespace = namespace_of(CORE)
        _set_sysctls(namespace, {"net/ipv4/ip_forward": 1, "net/ipv6/conf/all/forwarding": 1})
        for link in self._routed.intersection(LINKS):
            _ip(_enter(SWITCH), [self._cable(CORE, link, link, namespace)])
            _ip(_enter(CORE), self._router_ports(link))
        if self._routed:  # The subnets share a switch, and must not learn of the shorter way.
            _run(*_enter(CORE), "nft", "-f", "-", stdin=NO_REDIRECTS)

    def _follow_interfaces(self, state, name):
        """Create and delete a node's interfaces, as its system's network configuration would."""
        machine, switch, own = self.machines[name], [], ["link set lo up"]
        node = self._nodes[name]
        is_hotplug = any(host == name for host, _ in self._ports)
        for network, interface in self._cards(node).items():
            device = interface["device"]
            is_wanted = machine.pid is not None and not state.has("remove", name, network)
            if is_wanted and (name, network) not in self._ports:
                port = f"{device}-port" if network in self._bridged else device
                switch.append(self._cable(name, network, port, machine.pid))
                if network in self._bridged:
                    own += [
                        f"link add {device} type bridge",
                        f"link set {port} master {device} up",
                    ]
                if self.provider and network == LINE.segment:
                    own += [f"link set {device} addrgenmode none", f"link set {device} up"]
                    continue
                own += _interface(device, interface.get("addresses") or [interface["address"]])
                if network in UPLINKS:
                    own += self._routes_of_uplink(network)
                elif network in self._routed:
                    own += self._routes_of_node(node, network)
            elif not is_wanted and self._ports.pop((name, network), None):
                switch.append(f"link del {name}-{network}")
                self._note_change(name, network)
                if network in self._bridged:
                    own.append(f"link del {device}")
        _ip(_enter(SWITCH), switch)
        if switch and machine.pid is not None:
            if self.provider and is_hotplug:
                # As a file in sysctl.d would. The kernel of a router joins a group of routers as
                # soon as the port is up, and reports that from the card's MAC.
                port = node.get("segments", {}).get(LINE.segment, {}).get("device")
                setting = {f"net/ipv6/conf/{port}/disable_ipv6": 1}
                _set_sysctls(Path(f"/proc/{machine.pid}/ns/net"), setting)
            _ip(machine.enter, own)

    def _cards(self, node):
        """Return a node's interfaces that have a cable, by the network that it leads to."""
        cards = dict(node.get("segments", {}))
        for link, interface in node["links"].items():
            if link in TUNNELS.values():
                uplink = {"device": "wan0", "addresses": REMOTE_WITNESS.prefixed}
                cards.setdefault(REMOTE_WITNESS.network, uplink)
            else:
                cards.setdefault(self._carriers.get(link, link), interface)
        return cards

    def _tunnel_end(self, name):
        return Place(REMOTE_WITNESS.network, self._nodes[name]["id"]).address(4)

    def _add_tunnels(self, name):
        """Create a node's ends of the tunnels between the gateways and a remote witness."""
        links = self._nodes[name]["links"]
        commands = []
        for number, (gateway, link) in enumerate(TUNNELS.items(), 1):
            if link in links:
                remote = self._tunnel_end(gateway if name == "wit" else "wit")
                commands.append(
                    f"link add {link} address {self._mac(name, link)} mtu 1450 type vxlan "
                    f"id {number} local {self._tunnel_end(name)} remote {remote} "
                    f"dstport {VXLAN_PORT}"
                )
                commands += _interface(link, [links[link]["address"]])
        _ip(self.machines[name].enter, commands)

    def _mac(self, host, network):
        host_number = [*self.machines, *HOSTS].index(host)
        network_number = [*NETWORKS, *LINKS, *TUNNELS.values()].index(network)
        return f"02:68:61:66:{host_number:02x}:{network_number:02x}"

    def _cable(self, host, network, device, namespace):
        """Return the command that connects a new interface to a switch.

        An interface keeps its MAC address over a reboot. The two ends get different indexes,
        because the kernel would otherwise report a change of the carrier up to a second late.
        """
        self._ports[host, network] = True, network
        self._created += 1
        mac = self._mac(host, network)
        mtu = LINK_MTU if self._routed and network in LINKS else 1500
        return (
            f"link add {host}-{network} index {1000 + self._created} up master {network} "
            f"mtu {mtu} type veth peer name {device} mtu {mtu} address {mac} netns {namespace}"
        )

    def _add_host(self, host, places, routes):
        """Connect a host to the segments of `places`, and give it the addresses of its probes."""
        namespace = namespace_of(host)
        _ip(
            _enter(SWITCH), [self._cable(host, at.network, at.network, namespace) for at in places]
        )
        ends = {end for probe in PROBES for end in (probe.path.client, probe.path.server)}
        commands = _interface("lo", [])
        for place in places:
            commands += _interface(place.network, place.prefixed)
        for end in ends - {*places}:
            if end.host == host and end.number not in VIP.values():
                is_neighbour = end.network in (*INSIDE, "public")
                commands += _interface(end.segment if is_neighbour else "lo", end.addresses)
        _ip(_enter(host), commands + routes)

    def _add_internet(self):
        """Add both providers and the Internet. A provider drops the other's IPv4 addresses."""
        _set_sysctls(namespace_of(PROVIDER), {"net/ipv4/conf/all/rp_filter": 1})
        routes = self._routes_to_the_session() if self._has_pppoe else self._routes_to_the_vips()
        self._add_host(PROVIDER, [Place(uplink, ROUTER) for uplink in UPLINKS], routes)

    def _routes_to_the_session(self):
        """Return the commands that create the concentrator's interface, and route the site."""
        device = concentrator.DEVICE
        routed = [SITE_PREFIXES[0], prefixes("lan")[0], *(lease.address for lease in LEASES)]
        if self._has_prefix:
            routed += [SITE_PREFIXES[1], prefixes("lan")[1], *(lease.prefix for lease in LEASES)]
        return [
            f"tuntap add {device} mode tap",
            f"link set {device} address {concentrator.DEVICE_MAC} mtu {frames.MTU} arp off",
            *_interface(device, [SESSION_NETWORK.replace("/", "1/")]),
            *(f"route add {to} dev {device}" for to in routed),
        ]

    def _routes_to_the_vips(self):
        routed = [(SITE_PREFIXES, "main"), (prefixes("lan"), "main")]
        if self._has_two_groups:
            routed.append((prefixes("guest"), "guests"))
        routes = []
        for networks, group in routed:
            routers = Place("wan", VIP[group]).addresses
            if self._has_prefix:
                routers[1] = f"{eui64_link_local(LINE_MAC)} dev {LINE.network}"
            routes += [
                f"route add {to} via {at}" for to, at in zip(networks, routers, strict=True)
            ]
        if self._has_prefix:
            routes += [f"route add {lease.prefix} via {routers[1]}" for lease in LEASES]
        return routes

    def _add_provider(self):
        """Start the provider's servers, record the line's MACs, and let hosts take a prefix."""
        rules = LINE_MACS.replace("$provider", self._mac(PROVIDER, LINE.network))
        _run(*_enter(SWITCH), "nft", "-f", "-", stdin=rules)
        # A customer may send to the branch, which is in its subnet, through the router.
        _set_sysctls(namespace_of(PROVIDER), LINE_SYSCTLS)
        if self._has_pppoe:
            forwarding = {f"net/ipv4/conf/{concentrator.DEVICE}/forwarding": 1}
            _set_sysctls(namespace_of(PROVIDER), forwarding)
            router = Place(LINE.network, ROUTER).address(4)
            _ip(_enter("branch"), [f"route add {at.address} via {router}" for at in LEASES])
        for machine in self.machines.values():
            machine.environment["PATH"] += f":{unpacked_programs()}"
        for host in DELEGATED if self._has_prefix else ():
            self._accept_advertisements(host)
        self.provider.start(self._first_state)

    def _accept_advertisements(self, host):
        """Let a host take its address from advertisements. The guest takes its router too."""
        takes_router = host == "guest"
        settings = {"accept_ra": 1, "autoconf": 1, "router_solicitations": -1}
        settings["accept_ra_defrtr"] = int(takes_router)
        sysctls = {f"net/ipv6/conf/{host}/{name}": value for name, value in settings.items()}
        _set_sysctls(namespace_of(host), sysctls)
        commands = [f"token set ::{main_host(host).number} dev {host}"]
        if takes_router:
            commands.append(f"route del ::/0 via {Place(host, VIP['main']).address(6)}")
        _ip(_enter(host), commands)

    def block_customer(self, families, *, is_off=False):
        """Let the provider pass only ARP, neighbour discovery and DHCP in some IP versions.

        While its modem `is_off`, nothing passes. The gateways keep their carrier in either case.
        """
        outside = f"{{ {PROVIDER}-{LINE.network}, branch-{LINE.network} }}"
        packets = [""] if is_off else [at for family in families for at in _CUSTOMERS[family]]
        ways = f'iifname {outside} oifname "gw*"', f'iifname "gw*" oifname {outside}'
        self._drop("customer", [f"{way} {packet}" for way in ways for packet in packets])

    def line_macs(self):
        """Return the gateways' MACs that the provider has seen, for `addressed` and `flooded`."""
        if not self.provider:
            return {}
        listed = _run(*_enter(SWITCH), "nft", "-j", "list", "table", "bridge", "line").stdout
        sets = [entry["set"] for entry in json.loads(listed)["nftables"] if "set" in entry]
        return {entry["name"]: frozenset(entry.get("elem", ())) for entry in sets}

    def forget_floods(self):
        """Begin a new record of the line's ports, and of the frames that its switch floods."""
        self.changed_line_ports.clear()
        if self.provider:
            _run(*_enter(SWITCH), "nft", "flush", "set", "bridge", "line", "flooded")

    def dialled(self):
        """Return the running machines that have the interface of a PPPoE session."""
        interface = f"/sys/class/net/ppp-{LINE_NAME}"
        running = [machine for machine in self.machines.values() if machine.pid is not None]
        return frozenset(each.name for each in running if each.path_of(interface).exists())

    def preferred(self):
        """Return the addresses that each delegated segment's host has learnt, and prefers."""
        preferred = {}
        for host in DELEGATED if self._has_prefix else ():
            listed = _run(*_enter(host), "ip", "-json", "-6", "address", "show", "dev", host)
            rows = json.loads(listed.stdout)[0]["addr_info"]
            learnt = [row for row in rows if row.get("dynamic") and not row.get("deprecated")]
            learnt = [row["local"] for row in learnt]
            preferred[host] = frozenset(filter(_is_delegated, learnt))
        return preferred

    def follow_address(self, lease):
        """Let the provider's routes and the branch use the line's new address."""
        networks = SITE_PREFIXES[0], prefixes("lan")[0]
        if not self._has_pppoe:
            _ip(_enter(PROVIDER), [f"route replace {to} via {lease.address}" for to in networks])
        peer = "peer", self._keys["gateway"][1], "endpoint", f"{lease.address}:51820"
        _run(*_enter("branch"), "wg", "set", "wg-branch", *peer)

    def _add_branch(self):
        self._add_host("branch", [BRANCH_ROUTER], [])
        self._branch = subprocess.Popen(
            [*_enter("branch"), *WIREGUARD, "wg-branch"],
            stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
        )  # fmt: skip
        self.connect_branch()

    def connect_branch(self):
        """Configure the branch's end of the tunnel, which then shakes hands at the next packet."""
        office = [*SITE_PREFIXES, *prefixes("lan")]
        configuration = (
            f"[Interface]\nPrivateKey = {self._keys['branch'][0]}\nListenPort = 51820\n"
            f"[Peer]\nPublicKey = {self._keys['gateway'][1]}\n"
            f"Endpoint = {Place('wan', VIP['main']).address(4)}:51820\n"
            f"AllowedIPs = {', '.join(office)}\n"
        )
        _configure_tunnel(_enter("branch"), "wg-branch", configuration, office)

    def _start_services(self, machine):
        """Start an inspection engine, and WireGuard and dnsmasq with the site's files."""
        if self._has_pppoe:
            install = sys.executable, "-m", pppoe_machine.__name__, machine.folder / "pppd.log"
            machine.run("env", "-C", ROOT, *install)
        log = f"/run/hafw/{machine.name}/inspection.sock"
        machine.spawn(sys.executable, inspection_engine.__file__, log, "0", "1", name="engine")
        if self._bird_files:
            file = machine.folder / "bird.conf"
            file.write_text(self._bird_files[machine.name])
            machine.run("nft", _TRACK)
            machine.spawn(*bgp.command("bird", "-d", "-c", file, "-s", BIRD_SOCKET), name="bird")
        machine.spawn(*WIREGUARD, "wg0", name="wireguard-go")
        configuration = (EXAMPLE / "services/etc/wireguard/wg0.conf").read_text()
        configuration = configuration.replace("(secret)", self._keys["gateway"][0])
        configuration = configuration.replace("BRANCH-PUBLIC-KEY", self._keys["branch"][1])
        _configure_tunnel(machine.enter, "wg0", configuration, prefixes("branch"))
        machine.spawn(
            "dnsmasq", f"--conf-file={EXAMPLE}/services/etc/dnsmasq.d/site.conf",
            "--keep-in-foreground",
            "--no-resolv", "--leasefile-ro", "--pid-file=", "--log-facility=-", "--quiet-dhcp",
            f"--interface=hv{OTHER_VRID}-lan",
        )  # fmt: skip


def _is_delegated(address):
    return any(lease.covers(address) for lease in LEASES)


def _bridge_of(state, host, network):
    """Return the switch that a port belongs to, or None."""
    if state.has("mute", host, network) or state.has("isolate", host):
        return None
    return f"rack-{network}" if state.has("apart", host) else network


def _frames_lost_in(state):
    """Return the nftables matches for a state's power cuts, one-way cuts and partial losses."""
    matches = []
    for kind, node, network in state.failures:
        if kind == "off":  # All ports die at once, whereas deleting them takes most of a second.
            matches += [f'{port} "{node}-*"' for port in ("iifname", "oifname")]
        elif kind == "deaf":
            matches.append(f'oifname "{node}-{network or "*"}"')
        elif kind == "unheard":  # As with outdated keys, only the hosts hear the node.
            matches += [f'{port} "{node}-*" {CLUSTER_PORTS}' for port in ("iifname", "oifname")]
        elif kind == "block":
            matches += [f'iifname "{name}-{network}" {RELAYED}' for name in state.gateways]
        elif (kind, network) == ("lossy", ALL_LINKS):
            chance = f"numgen random mod 100 < {LOSS_PERCENT}"
            matches += [f'{port} "{node}-sync*" {chance}' for port in ("iifname", "oifname")]
    return matches


def _configure_tunnel(enter, device, configuration, networks):
    """Do what wg-quick does, once wireguard-go has created the interface."""
    # wg deletes a socket that does not listen yet, and wireguard-go then exits.
    listens = [*enter, "grep", "-q", f" 00010000 .*/{device}.sock$", "/proc/net/unix"]
    wait_for(f"wireguard-go serves {device}", lambda: not _run(*listens, check=False).returncode)
    _run(*enter, "wg", "setconf", device, "/dev/stdin", stdin=configuration)
    _ip(enter, [f"link set {device} up", *(f"route replace {at} dev {device}" for at in networks)])
