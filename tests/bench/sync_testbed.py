"""A testbed for replication: gateways that run only hafw-syncd, in private network namespaces.

::

    client --- gw1 --- server          gw1, gw2 --- sync0, sync1 --- switch
          \\--- gw2 ---/

There is no lease and no virtual MAC. The testbed sends the role messages that hafw-leased would
send, and one route on the client and one on the server select the gateway that forwards. The
namespace names contain the pid, so several testbeds and a lab can run side by side.
"""

from __future__ import annotations

import itertools
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from hafw.base.durable import write_atomically
from hafw.base.errors import StateError
from hafw.base.flow import hafw_mark
from hafw.base.human import make_epoch
from hafw.base.ipc.messages import (
    DATAGRAM_BYTES_MAX,
    NewEpochRequest,
    RoleChange,
    StatusRequest,
    SyncBeacon,
    SyncdStatus,
    decode_leased,
    decode_syncd,
    encode,
)
from hafw.base.paths import NodePaths
from hafw.lab.namespaces import kill_all_in
from tests.bench.harness import (
    COMMAND_TIMEOUT_S,
    add_namespaces,
    delete_namespaces,
    load_nft,
    nsenter,
    run_command,
    run_in,
    run_ip,
    scratch_directory,
    wait_for,
)

ROLE_REPEAT_S = 0.1
DAEMON_ANSWERS_S = 15.0

_numbers = itertools.count()

CONFIG = """
name: sync-spaces
nodes:
{nodes}
groups:
  main: {{index: 1, vrid: 1, order: [{order}],
         vips: {{lan: [192.0.2.254], wan: [198.51.100.254]}}}}
sync: {{hold_s: {hold_s}, refresh_s: {refresh_s}}}
"""
NODE = """  gw{n}:
    id: {n}
    segments:
      lan: {{device: lan0, addresses: [192.0.2.{n}/24]}}
      wan: {{device: wan0, addresses: [198.51.100.{n}/24]}}
    links:
      sync0: {{device: sync0, address: 203.0.113.{n}/25}}
      sync1: {{device: sync1, address: 203.0.113.{m}/25}}
"""

GROUP = 1
CLIENT = "192.0.2.10"
SERVER = "198.51.100.10"
VIP = "198.51.100.254"

# The nat chain keeps the NAT hooks registered. Traffic between the gateways is not tracked.
RULES = """
table inet gateway {{
  chain translate {{ type nat hook postrouting priority srcnat;
    ip saddr != 198.51.100.0/24 ip daddr 198.51.100.0/24 snat ip to 198.51.100.254; }}
  chain mark_new {{ type filter hook forward priority mangle;
    ct state new ct mark 0 ct mark set {mark:#x};
    ct state invalid counter drop;
    {labels} }}
  chain from_peers {{ type filter hook prerouting priority raw; iifname "sync*" notrack; }}
  chain to_peers {{ type filter hook output priority raw; notrack; }}
}}
"""
LABEL_RULE = "ct mark 0xffffffff ct label set 127;"
"""A rule that never matches. It makes the kernel allocate labels, and hafw-syncd then queries them
for each new flow.
"""
SYSCTLS = (
    "net.netfilter.nf_conntrack_tcp_loose=0",
    "net.netfilter.nf_conntrack_tcp_be_liberal=0",
    "net.netfilter.nf_conntrack_events=1",
    "net.netfilter.nf_conntrack_timestamp=1",
    "net.netfilter.nf_conntrack_acct=1",
    "net.ipv4.ip_forward=1",
    "net.ipv4.conf.all.rp_filter=0",
    "net.ipv4.conf.default.rp_filter=0",
)


class SyncGateway:
    """One gateway of a sync testbed: its namespace, its hafw-syncd and a stand-in for
    hafw-leased's socket.
    """

    def __init__(self, number: int, space: str, folder: Path) -> None:
        self.number = number
        self.name = f"gw{number}"
        self.space = space
        self.folder = folder
        self.paths = NodePaths(self.name)
        self.log = self.paths.run / "syncd.log"
        self.process: subprocess.Popen[bytes] | None = None
        self.cpu: int | None = None
        """The CPU to pin hafw-syncd to."""
        self.role: RoleChange | None = None
        self.beacon: SyncBeacon | None = None
        self.leased = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.leased.bind(str(self.paths.leased_socket))

    def start(self) -> None:
        """Start hafw-syncd and wait until it answers. Raise StateError if it does not."""
        self.launch()
        self.wait_answers()

    def wait_answers(self) -> None:
        """Wait until hafw-syncd answers a status request. Raise StateError if it exits or times
        out.
        """
        wait_for(f"{self.name}'s syncd to answer", self._answers, DAEMON_ANSWERS_S)

    def _answers(self) -> bool:
        """Return True if hafw-syncd answers a status request. Raise StateError if it has
        exited.
        """
        if self.process is not None and (code := self.process.poll()) is not None:
            # Quote the log, because it is deleted with the testbed.
            output = self.log.read_text(errors="replace").strip() or "no output"
            raise StateError(f"{self.name}'s syncd exited with {code}: {output[-1000:]}")
        return self.ask(0.2) is not None

    def launch(self) -> None:
        """Start hafw-syncd without waiting for it."""
        argv = [
            *nsenter(self.space, self.cpu), sys.executable, "-m", "sync.daemon",
            "--node", self.name, "--config", str(self.folder / "cluster.yaml"),
        ]  # fmt: skip
        self.beacon = None
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(argv, stdout=log, stderr=log)

    def stop(self, number: int = signal.SIGTERM) -> None:
        """Send a signal to hafw-syncd, if it is running, and wait for it to exit."""
        if self.process is None:
            return
        process = self.process
        self.process = None
        process.send_signal(number)
        process.wait(COMMAND_TIMEOUT_S)

    @property
    def pid(self) -> int:
        """The pid of the running hafw-syncd."""
        assert self.process is not None, f"{self.name}'s syncd is not running"
        return self.process.pid  # nsenter execs the daemon, so the pid is the same.

    def send_role(self, role: RoleChange) -> None:
        """Send a new role to hafw-syncd, and remember it for `repeat_role`."""
        self.role = role
        self.repeat_role()

    def repeat_role(self) -> None:
        """Send the current role to hafw-syncd again, as hafw-leased does periodically."""
        if self.role is not None:
            with suppress(OSError):  # The daemon is down or starting; the role is repeated later.
                self.leased.sendto(encode(self.role), str(self.paths.syncd_socket))

    def ask(self, timeout_s: float = 5.0) -> SyncdStatus | None:
        """Return the status of hafw-syncd, or None if it does not answer in time."""
        address = self.paths.run / f"q{next(_numbers)}"
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.settimeout(timeout_s)
            try:
                sock.bind(str(address))  # This fails if an interrupt has removed the directory.
                sock.sendto(encode(StatusRequest()), str(self.paths.syncd_socket))
                message = decode_syncd(sock.recv(DATAGRAM_BYTES_MAX))
            except OSError:
                return None
            finally:
                address.unlink(missing_ok=True)
        assert isinstance(message, SyncdStatus)
        return message

    def status(self) -> SyncdStatus:
        """Return the status of hafw-syncd. Raise StateError if it does not answer."""
        status = self.ask()
        if status is None:
            raise StateError(f"{self.name}'s syncd does not answer; its log is {self.log}")
        return status

    def counter(self, name: str) -> int:
        """Return the value of one of hafw-syncd's counters."""
        return self.status().counters.get(name, 0)

    @property
    def synced(self) -> bool:
        """True if hafw-syncd's last beacon reported the group as synced."""
        return self.beacon is not None and self.beacon.synced.get(GROUP, False)

    @property
    def reason(self) -> str:
        """The reason why the group is not synced, according to hafw-syncd's last beacon."""
        return "no beacon yet" if self.beacon is None else self.beacon.reasons.get(GROUP, "")

    def wait_synced(self, timeout_s: float = 20.0) -> float:
        """Wait for a new beacon that reports the group as synced, and return the seconds
        waited.
        """
        self.beacon = None
        return wait_for(
            lambda: f"{self.name} to be synced ({self.reason})", lambda: self.synced, timeout_s
        )

    def entries(self) -> int:
        """Return the kernel's count of conntrack entries, including expired ones that await
        collection.
        """
        return int(run_in(self.space, "sysctl", "-n", "net.netfilter.nf_conntrack_count"))


class SyncTestbed:
    """Gateways with hafw-syncd between a client and a server, with a thread that stands in for
    hafw-leased.
    """

    def __init__(self, prefix: str, folder: Path, gateways: int = 2) -> None:
        self.switch, self.client, self.server = (f"{prefix}-{n}" for n in ("sw", "cl", "sv"))
        self.folder = folder
        self.nodes = [SyncGateway(n, f"{prefix}-gw{n}", folder) for n in range(1, gateways + 1)]
        self.epoch_counter = 0
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._act_as_leased, daemon=True)
        self._thread.start()

    def __getitem__(self, number: int) -> SyncGateway:
        """Return gateway `number`, counted from 1."""
        return self.nodes[number - 1]

    def start(self) -> None:
        """Start hafw-syncd on all gateways, make gw1 the holder and wait until all are synced."""
        for node in self.nodes:
            node.launch()
        for node in self.nodes:
            node.wait_answers()
        self.lead(1)
        for node in self.nodes:
            node.wait_synced()

    def lead(self, number: int, *, contiguous: bool = False) -> None:
        """Tell all gateways that gateway `number` holds the group under a new epoch."""
        self.epoch_counter += 1
        epoch = make_epoch(1, self.epoch_counter, number)
        for node in self.nodes:
            holds = node.number == number
            node.send_role(RoleChange(GROUP, holds, epoch, number, holds and contiguous))

    def carry(self, number: int) -> None:
        """Route the traffic between client and server through gateway `number`."""
        run_command(
            "ip", "-n", self.client, "route", "replace", SERVER, "via", f"10.7{number}.1.1"
        )
        run_command("ip", "-n", self.server, "route", "replace", VIP, "via", f"10.7{number}.2.1")

    def lose(self, percent: int) -> None:
        """Make the switch drop this percentage of the frames on both sync links."""
        rules = (  # nft 1.0.6 rejects two closing braces on one line.
            "table bridge lossy {\n chain forward {\n"
            "  type filter hook forward priority 0\n"
            f'  iifname "l*" numgen random mod 100 < {percent} counter drop\n }}\n}}\n'
        )
        load_nft(self.switch, rules)

    def lost_frames(self) -> int:
        """Return the number of frames that the switch has dropped since `lose`."""
        words = run_in(self.switch, "nft", "list", "table", "bridge", "lossy").split()
        return int(words[words.index("packets") + 1])

    def close(self) -> None:
        """Kill the daemons, and stop standing in for hafw-leased."""
        for node in self.nodes:
            if node.process is not None:
                node.process.kill()
                node.process.wait(COMMAND_TIMEOUT_S)
        self._ending.set()
        self._thread.join(5)
        for node in self.nodes:
            node.leased.close()

    def tracebacks(self) -> list[str]:
        """Return the Python tracebacks in the logs of the daemons."""
        texts = [node.log.read_text() for node in self.nodes if node.log.exists()]
        return [text[text.index("Traceback") :] for text in texts if "Traceback" in text]

    def _act_as_leased(self) -> None:
        """Act as hafw-leased until closed: repeat the roles, store beacons and grant new
        epochs.
        """
        sockets = {node.leased: node for node in self.nodes}
        repeat_at = 0.0
        while not self._ending.is_set():
            now = time.monotonic()
            if now >= repeat_at:
                repeat_at = now + ROLE_REPEAT_S
                for node in self.nodes:
                    node.repeat_role()
            ready, _, _ = select.select(list(sockets), [], [], ROLE_REPEAT_S / 2)
            for sock in ready:
                message = decode_leased(sock.recv(DATAGRAM_BYTES_MAX))
                match message:
                    case SyncBeacon():
                        sockets[sock].beacon = message
                    case NewEpochRequest(held_epoch=held):
                        role = sockets[sock].role
                        if role is not None and role.active and role.epoch == held:
                            self.lead(sockets[sock].number, contiguous=True)
                    case _:
                        pass


@contextmanager
def sync_testbed(
    *,
    hold_s: int = 900,
    refresh_s: int = 300,
    labels: bool = False,
    gateways: int = 2,
    postpone: bool = True,
) -> Iterator[SyncTestbed]:
    """Create a sync testbed without starting its daemons, and remove it afterwards.

    With `labels`, the gateways get a rule that enables conntrack labels.
    """
    prefix = f"hafw-b-{os.getpid()}-{next(_numbers)}"
    order = [f"gw{n}" for n in range(1, gateways + 1)]
    names = [f"{prefix}-{part}" for part in ("sw", "cl", "sv", *order)]
    with scratch_directory() as folder, _private_roots(folder):
        nodes = "".join(NODE.format(n=n, m=128 + n) for n in range(1, gateways + 1))
        config = CONFIG.format(
            nodes=nodes, order=", ".join(order), hold_s=hold_s, refresh_s=refresh_s
        )
        if not postpone:
            config = config.replace("sync: {", "sync: {postpone: false, ")
        (folder / "cluster.yaml").write_text(config)
        key = os.urandom(32)
        for name in order:
            paths = NodePaths(name)
            for path in (paths.run, paths.etc):
                path.mkdir(mode=0o700, parents=True)
            write_atomically(paths.sync_key, key, mode=0o600)
        try:
            build_sync_network(names, labels=labels)
            testbed = SyncTestbed(prefix, folder, gateways)
            try:
                yield testbed
            finally:
                testbed.close()
        finally:
            kill_all_in(names)
            delete_namespaces(names)


@contextmanager
def _private_roots(folder: Path) -> Iterator[None]:
    """Point hafw's run and configuration roots into a directory, for this process and its
    children.
    """
    wanted = {"HAFW_RUN_ROOT": str(folder / "r"), "HAFW_ETC_ROOT": str(folder / "e")}
    before = {name: os.environ.get(name) for name in wanted}
    os.environ.update(wanted)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value


def build_sync_network(names: list[str], *, labels: bool) -> None:
    """Create and connect the namespaces of a sync testbed: switch, client, server and gateways, in
    that order.
    """
    switch, client, server, *gateways = names
    add_namespaces(names)
    run_ip(switch, *(
        f"link {words}" for link in (0, 1) for words in
        (f"add br{link} type bridge mcast_snooping 0", f"set br{link} up")
    ))  # fmt: skip
    run_ip(client, f"address add {CLIENT}/32 dev lo")
    run_ip(server, f"address add {SERVER}/32 dev lo")
    for number, gateway in enumerate(gateways, 1):
        run_in(gateway, "sysctl", "-qw", *SYSCTLS)
        mark = hafw_mark(GROUP, number, number)
        load_nft(gateway, RULES.format(mark=mark, labels=LABEL_RULE if labels else ""))
        for link in (0, 1):
            port = f"l{link}p{number}"
            device = f"sync{link}"
            _add_veth(switch, port, gateway, device)
            run_ip(switch, f"link set {port} master br{link} up")
            address = f"203.0.113.{128 * link + number}/25"
            run_ip(gateway, f"address add {address} dev {device}", f"link set {device} up")
        for side, (end, own) in enumerate(((client, CLIENT), (server, SERVER)), 1):
            net = f"10.7{number}.{side}"
            device = f"side{side}"
            _add_veth(end, f"gw{number}", gateway, device)
            run_ip(gateway, f"address add {net}.1/24 dev {device}", f"link set {device} up",
                   f"route add {own} via {net}.2")  # fmt: skip
            run_ip(end, f"address add {net}.2/24 dev gw{number}", f"link set gw{number} up")


def _add_veth(namespace: str, device: str, other: str, peer: str) -> None:
    """Create a veth pair between two namespaces."""
    run_command(
        "ip",
        "link",
        "add",
        device,
        "netns",
        namespace,
        "type",
        "veth",
        "peer",
        peer,
        "netns",
        other,
    )
