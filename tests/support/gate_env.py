"""Two gateways, a client and a switch in their own namespaces, for the tests of the gate.

The switch has the bridge `lan` with ports `gw1`, `gw2` and `client`. The gateways also have `wan0`
and `sync0`, which are veths that lead nowhere. Everything is built with iproute2, so that the
tests do not rely on the netlink code under test.
"""

import os
import socket
import struct
import subprocess
import threading
import time
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from cluster.gate.deadlines import GateReader, GateWriter
from cluster.leased.announcements import AnnouncementSender
from hafw.base.paths import NodePaths
from hafw.config.attraction import attraction_method
from hafw.config.load import load_cluster
from hafw.features.network.node_setup import prepare_node, teardown_node
from hafw.kernel.netns import entered
from tests.support.arp_budgets import endless_budget
from tests.support.network import Port, add_addresses, bridge, cable, ip, namespaces, nsenter

VRID = 7
MAC = "00:00:5e:00:01:07"
LINK_LOCAL = "fe80::200:5eff:fe00:107"
VIP4, VIP6 = "192.0.2.254", "2001:db8:1::fe"
GROUP = 3

CONFIG_TEXT = """
name: gatetest
nodes:
  gw1:
    id: 1
    segments:
      lan: {device: lan0, addresses: [192.0.2.1/24, "2001:db8:1::1/64"]}
      wan: {device: wan0, addresses: [198.51.100.1/24, "2001:db8:2::1/64"]}
    links:
      sync0: {device: sync0, address: 203.0.113.1/25}
  gw2:
    id: 2
    segments:
      lan: {device: lan0, addresses: [192.0.2.2/24, "2001:db8:1::2/64"]}
      wan: {device: wan0, addresses: [198.51.100.2/24, "2001:db8:2::2/64"]}
    links:
      sync0: {device: sync0, address: 203.0.113.2/25}
  wit:
    id: 9
    role: witness
    links:
      sync0: {device: sync0, address: 203.0.113.9/25}
groups:
  main:
    index: 3
    vrid: 7
    order: [gw1, gw2]
    vips:
      lan: [192.0.2.254, "2001:db8:1::fe"]
      wan: [198.51.100.254, "2001:db8:2::fe"]
"""


def now_ns():
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


def _echo(address, wait_s):
    """Send one echo request, and return True if it is answered in time."""
    ident = os.urandom(4)
    if ":" in address:
        family, protocol, kind, answer, skip = socket.AF_INET6, socket.IPPROTO_ICMPV6, 128, 129, 0
    else:
        family, protocol, kind, answer, skip = socket.AF_INET, socket.IPPROTO_ICMP, 8, 0, 20
    message = bytes([kind, 0, 0, 0]) + ident
    total = sum(struct.unpack("!4H", message))
    total = (total & 0xFFFF) + (total >> 16)
    # For ICMPv6, the kernel overwrites the checksum.
    message = message[:2] + struct.pack("!H", ~total & 0xFFFF) + ident
    target = socket.getaddrinfo(address, None, family, socket.SOCK_RAW)[0][4]
    with socket.socket(family, socket.SOCK_RAW, protocol) as raw:
        try:
            raw.sendto(message, target)
            end = time.monotonic() + wait_s
            while True:  # An answer that is queued counts, even if this process reads it late.
                raw.settimeout(max(0.0, end - time.monotonic()))
                got = raw.recv(2048)[skip:]
                if got[0] == answer and got[4:8] == ident:
                    return True
        except OSError:  # No answer in time, or the neighbour cannot be found.
            return False


class GateNet:
    """The namespaces, by short name: sw, client, gw1, gw2."""

    def __init__(self, prefix, config, file):
        self._prefix = prefix
        self.config = config
        self.file = file

    def namespace(self, name):
        return f"{self._prefix}-{name}"

    def command(self, name, *argv):
        return [*nsenter(self.namespace(name)), *argv]

    def run(self, name, *argv, check=True):
        return subprocess.run(
            self.command(name, *argv), check=check, capture_output=True, text=True, timeout=90
        )

    def ip(self, name, words):
        return ip(self.namespace(name), words)

    def ping(self, address, *, count=1, wait_s=0.2):
        """Ping from the client, and return True if any request is answered."""
        with self.inside("client"):
            return any(_echo(address, wait_s) for _ in range(count))

    def forget_neighbours(self):
        for family in ("-4", "-6"):
            self.run("client", "ip", family, "neigh", "flush", "dev", "eth0", check=False)

    def neighbour(self, address):
        """Return the client's neighbour entry for an address as `ip neigh` prints it, or ""."""
        return self.ip("client", f"neigh show to {address} dev eth0").strip()

    def port_of(self, mac):
        """Return the switch port that has learned the MAC address, or ""."""
        for line in self.run("sw", "bridge", "fdb", "show", "br", "lan").stdout.splitlines():
            words = line.split()
            if words[0] == mac and "permanent" not in words:
                return words[2]
        return ""

    def paths(self, node):
        return NodePaths(node)

    def build(self):
        client = Port(self.namespace("client"), "eth0", ["192.0.2.10/24", "2001:db8:1::10/64"])
        gateways = {node: Port(self.namespace(node), "lan0") for node in ("gw1", "gw2")}
        bridge(self.namespace("sw"), "lan", {"client": client, **gateways})
        for node in gateways:
            space = self.namespace(node)
            config = self.config.nodes[node]
            for device in ("wan0", "sync0"):
                cable(Port(space, device), Port(space, f"{device}p"))
            for port in config.segments.values():
                add_addresses(space, port.device, *port.addresses)
            add_addresses(space, "sync0", config.links["sync0"].address)

    @contextmanager
    def inside(self, name):
        with entered(self.namespace(name)):
            yield

    @contextmanager
    def prepared(self, *nodes):
        """Set up the given gateways with their gates closed, and tear them down afterwards."""
        for node in nodes:
            with self.inside(node):
                prepare_node(self.config, node)
        self.forget_neighbours()
        try:
            yield self
        finally:
            for node in nodes:
                with self.inside(node):
                    teardown_node(self.config, node)

    def announcer(self, node):
        """Return a sender of the announcements of the group `main` on a node."""
        method = attraction_method(self.config, "main")
        return AnnouncementSender(method.announcements(self.config.nodes[node]))

    def announce(self, node):
        """Send a node's announcements, and return the number of frames sent."""
        with (
            self.inside(node),
            closing(self.announcer(node)) as by,
        ):
            return announce_all(by)


def announce_all(announcer):
    """Send one announcement with all its ARP frames, and return the number of frames sent."""
    announcer.arp.begin(0, 0)
    return announcer.announce() + announcer.send_arp(endless_budget(), 0)


class Renewal:
    """A minimal lease loop: a thread that keeps the gate's deadlines `ahead_ms` in the future."""

    def __init__(self, paths, *, announce=True, ahead_ms=1000):
        self._writer = GateWriter.open(paths)
        self._announce = announce
        self._ahead_ns = ahead_ms * 1_000_000
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def _run(self):
        while not self._stop.wait(0.02):
            self._store()

    def _store(self):
        until = now_ns() + self._ahead_ns
        self._writer.store(GROUP, announce_ns=until if self._announce else 0, accept_ns=until)

    def __enter__(self):
        self._store()
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._stop.set()
        self._thread.join()
        self._writer.store(GROUP, announce_ns=0, accept_ns=0)
        self._writer.close()


def dropped(paths):
    reader = GateReader.open(paths)
    try:
        return reader.dropped(GROUP)
    finally:
        reader.close()


class Sniffer:
    """A capture of the frames that a device sends and receives."""

    def __init__(self, net, name, device):
        with net.inside(name):
            self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
            self._socket.bind((device, 3))
        self._socket.setblocking(False)

    def frames(self):
        found = []
        while True:
            try:
                found.append(self._socket.recv(65536))
            except BlockingIOError:
                return found

    def close(self):
        self._socket.close()


def unique_prefix():
    return f"hafw-t-gate-{os.getpid()}"


def built_net(factory):
    """Yield a built GateNet with private run and BPF directories, for a module-scoped fixture."""
    prefix = unique_prefix()
    folder = factory.mktemp("gate")
    pins = Path("/sys/fs/bpf") / prefix
    file = folder / "cluster.yaml"
    file.write_text(CONFIG_TEXT)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HAFW_BPF_ROOT", str(pins))
        patch.setenv("HAFW_RUN_ROOT", str(folder / "run"))
        net = GateNet(prefix, load_cluster(file), file)
        try:
            with namespaces(*map(net.namespace, ("sw", "client", "gw1", "gw2"))):
                net.build()
                yield net
        finally:
            for pin in sorted(pins.rglob("*"), reverse=True):
                if pin.is_dir():
                    pin.rmdir()
                else:
                    pin.unlink()
            if pins.is_dir():
                pins.rmdir()
