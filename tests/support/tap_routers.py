"""Routers with TAP devices: a plain router for an original ruleset, and a hafw gateway.

The kernel processes a frame written to a TAP completely before the write returns. A packet that
has not arrived by then was dropped, so no test has to wait. ARP is off on all devices.
"""

import fcntl
import os
import re
import select
import socket
import struct
import subprocess
from contextlib import ExitStack, contextmanager, suppress
from ipaddress import ip_address, ip_interface
from pathlib import Path
from typing import NamedTuple

from hafw.kernel.netlink import NETLINK_NETFILTER, attribute, message
from hafw.kernel.netns import empty_namespace, entered
from hafw.kernel.nft.libnftables import Nftables
from hafw.policy.compiler.gate_marks import GATE_OPEN_MARK
from hafw.policy.loader.install import prepare
from hafw.policy.loader.kernel_state import send_ruleset
from tests.support.policy_namespaces import FAMILY, _sum, _with_checksum, datagram, ip_frame
from tests.support.waiting import wait_for

TUNSETIFF, TAP_WITH_OFFLOAD_HEADER = 0x400454CA, 0x5002
NO_OFFLOAD = bytes(10)
"""The virtio_net_hdr of a frame whose checksums the kernel must verify itself."""
SETTINGS = {
    "ipv4/ip_forward": 1,
    "ipv6/conf/all/forwarding": 1,
    "ipv6/conf/default/accept_dad": 0,
    "netfilter/nf_conntrack_tcp_loose": 0,
    "ipv4/icmp_ratemask": 0,
    "ipv6/icmp/ratemask": "\n",
    **{
        f"ipv4/conf/{c}/{key}": 0
        for c in ("all", "default")
        for key in ("rp_filter", "send_redirects")
    },
}
ICMP = {4: 1, 6: 58}
ECHO = {4: (8, 0), 6: (128, 129)}


class Packet(NamedTuple):
    """A test packet. `place` is the segment or device where it enters or leaves, or "self"."""

    place: str
    source: str
    destination: str
    protocol: int
    port: int = 0
    source_port: int = 0

    @property
    def family(self):
        return 6 if ":" in self.source else 4

    def frame(self, *, answer=False):
        ends, ports = (self.family, self.source, self.destination), (self.source_port, self.port)
        if self.protocol == 6:
            head = struct.pack("!HHIIBB", *ports, 7, 8 * answer, 6 << 4, 0x12 if answer else 2)
            text = _with_checksum(*ends, 6, head + struct.pack("!HIBBH", 8192, 0, 2, 4, 9000), 16)
        elif self.protocol == 17:
            text = datagram(*ends, *ports, b"hafw")
        else:
            text = struct.pack("!BBHHH", ECHO[self.family][answer], 0, 0, self.source_port, 1)
            summed = text[:2] + _sum(text) + text[4:]
            text = _with_checksum(*ends, 58, text, 2) if self.protocol == 58 else summed
        return ip_frame(*ends, self.protocol, text)

    def back(self):
        """Return the reply to this packet."""
        ports = (self.source_port, self.port) if self.protocol in (6, 17) else self[4:]
        return Packet(self.place, self.destination, self.source, self.protocol, *ports)


class Seen(NamedTuple):
    """A packet that a router emitted or received, with its IP header and payload."""

    packet: Packet
    head: bytes
    text: bytes

    @property
    def is_refusal(self):
        protocol = self.packet.protocol
        return (protocol, self.text[0]) in ((1, 3), (58, 1)) or (
            protocol == 6 and self.text[13] & 4
        )

    @property
    def changeable(self):
        """Return the type of service, hop limit and MSS, in hex."""
        hops = self.head[8:9] if self.packet.family == 4 else self.head[7:8]
        return (
            self.head[:2] + hops + (self.text[22:24] if self.packet.protocol == 6 else b"")
        ).hex()


def seen(place, source, destination, protocol, head, text):
    ports = (
        struct.unpack("!HH", text[:4])[::-1]
        if protocol in (6, 17)
        else (0, int.from_bytes(text[4:6]))
    )
    return Seen(Packet(place, source, destination, protocol, *ports), head, text)


class Router:
    def __init__(self, stack, devices):
        """Create the router. `devices` maps each place to a device name."""
        self.stack, self.space = stack, stack.enter_context(empty_namespace())
        self.taps, self._sockets, self._own = {}, [], {}
        with entered(self.space):
            for key, value in SETTINGS.items():
                Path("/proc/sys/net", key).write_text(str(value))
            self.nft = stack.enter_context(Nftables())
            for place, name in devices.items():
                self.taps[place] = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
                stack.callback(os.close, self.taps[place])
                fcntl.ioctl(
                    self.taps[place],
                    TUNSETIFF,
                    struct.pack("16sH22x", name.encode(), TAP_WITH_OFFLOAD_HEADER),
                )
        for family in (4, 6):
            self._sockets += [
                self.socket(family, socket.SOCK_RAW, p) for p in (6, 17, 50, ICMP[family])
            ]
            self._own[family] = self.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW)
        self.ip(
            "link set lo up", *(f"link set dev {name} arp off up" for name in devices.values())
        )
        self.run(
            "tc",
            "-b",
            "-",
            text="".join(f"qdisc replace dev {n} root noqueue\n" for n in devices.values()),
        )

    def socket(self, family, *kind):
        with entered(self.space):
            return self.stack.enter_context(socket.socket(FAMILY[family], *kind))

    def run(self, *argv, text=None, **options):
        with entered(self.space):
            done = subprocess.run(
                argv, input=text, capture_output=True, text=True, timeout=90, **options
            )
        assert done.returncode == 0, f"{argv}: {done.stderr}"
        return done.stdout

    def ip(self, *lines):
        self.run("ip", "-b", "-", text="\n".join(lines) + "\n")

    def wait_for_addresses(self):
        """Wait for the kernel worker that makes new IPv6 addresses usable, even without DAD."""
        show = "ip", "-6", "-o", "address", "show", "scope", "global", "tentative"
        wait_for("no address is tentative", lambda: not self.run(*show).strip())

    def listen_to_log(self):
        """Subscribe to nft traces, and to log group 2 without batching (nfnetlink_log.h)."""
        with entered(self.space):
            self._log = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)
        self.stack.enter_context(self._log).bind((0, 1 << 8))  # NFNLGRP_NFTRACE
        bind = struct.pack("!xxH", 2) + attribute(1, b"\1") + attribute(5, (1).to_bytes(4))
        self._log.send(message(0x401, 1, bind))

    def logged(self):
        found = False
        while select.select([self._log], [], [], 0)[0]:
            found = bool(self._log.recv(65536))
        return found

    def counter(self, name):
        return int(re.search(r"packets (\d+)", self.nft.text_cmd(f"list counter {name}", name))[1])

    def send(self, packet, frame=None, offload=NO_OFFLOAD):
        """Send a packet, and return all packets that result from it."""
        frame = frame or packet.frame()
        self.arrived()
        if packet.place != "self":
            os.write(self.taps[packet.place], offload + frame)
        else:
            with suppress(PermissionError):  # A local sender sees a drop as EPERM.
                self._own[packet.family].sendto(frame[14:], (packet.destination, 0))
        return self.arrived()

    def arrived(self):
        found, places = [], {fd: place for place, fd in self.taps.items()}
        while ready := select.select([*self._sockets, *places], [], [], 0)[0]:
            for end in ready:
                if end in places:
                    frame = os.read(end, 2048)[len(NO_OFFLOAD) :]
                    found += _parsed(places[end], frame[14:])
                    continue
                text, (source, *_) = end.recvfrom(2048)
                text = text[(text[0] & 15) * 4 :] if end.family == socket.AF_INET else text
                found.append(seen("self", source, "", end.proto, b"", text))
        return [s for s in found if not (s.packet.protocol == 58 and s.text[0] > 129)]


def _parsed(place, text):
    if text[0] >> 4 == 4:
        ends, protocol, size = (text[12:16], text[16:20]), text[9], (text[0] & 15) * 4
    else:
        ends, protocol, size = (text[8:24], text[24:40]), text[6], 40
    source, destination = map(ip_address, ends)
    if text[0] >> 4 in (4, 6) and not destination.is_multicast:
        yield seen(place, str(source), str(destination), protocol, text[:size], text[size:])


def _routes(device):
    return f"route add 0.0.0.0/0 dev {device}", f"route add ::/0 dev {device}"


def addresses_of(cluster, tunnels):
    """Return the addresses, by segment or device, of a single router that replaces the cluster."""
    (group,), node = cluster.groups.values(), cluster.nodes["gw1"]
    found = {place: [*map(ip_interface, own)] for place, own in tunnels.items()}
    for name, port in node.segments.items():
        found[name] = [
            ip_interface(
                (
                    vip,
                    next(
                        (a.network.prefixlen for a in port.addresses if vip in a.network),
                        vip.max_prefixlen,
                    ),
                )
            )
            for vip in group.vips[name]
        ]
    return found


@contextmanager
def plain_router(devices, addresses):
    """Yield a router with these devices and addresses, and default routes through wan."""
    with ExitStack() as stack:
        router = Router(stack, devices)
        router.ip(
            *(f"link set dev {name} address 00:00:5e:00:01:01" for name in devices.values()),
            *(f"addr add {a} dev {devices[place]}" for place in devices for a in addresses[place]),
            *_routes(devices["wan"]),
        )
        router.wait_for_addresses()
        yield router


@contextmanager
def gateway(cluster, tunnels=None):
    """Yield a router set up like an ACTIVE gw1 without a policy.

    `tunnels` gives the addresses of the cluster's `devices`.
    """
    (group,), node = cluster.groups.values(), cluster.nodes["gw1"]
    devices = {name: port.device for name, port in (node.segments | cluster.devices).items()}
    lines = []
    for name, port in node.segments.items():
        virtual = group.device(name)
        lines += [f"addr add {address} dev {port.device}" for address in port.addresses]
        lines += [
            f"link add {virtual} link {port.device} address 00:00:5e:00:01:01 up type macvlan"
        ]
        lines += [f"addr add {vip} dev {virtual} noprefixroute" for vip in group.vips[name]]
    gate = ""
    for name, config in cluster.devices.items():
        lines += [f"link set dev {config.device} address 00:00:5e:00:01:01"]
        lines += [f"addr add {address} dev {config.device}" for address in tunnels[name]]
        gate += f'iifname "{config.device}" meta mark set {GATE_OPEN_MARK};' * bool(config.group)
    with ExitStack() as stack:
        router = Router(stack, devices)
        router.ip(*lines, *_routes(devices["wan"]))
        router.nft.text_cmd(
            f"""table inet test {{
                counter local {{}}
                chain gate {{ type filter hook prerouting priority -999; {gate} }}
                chain local {{ type filter hook input priority -999; counter name local; }}
            }}""",
            "what stands in for the open gate",
        )
        router.wait_for_addresses()
        yield router


def load(router, cluster, file):
    batch = prepare(cluster, "gw1", file).batch
    with entered(router.space):
        send_ruleset(batch)
