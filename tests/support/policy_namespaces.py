"""One gateway between a client and a server, for policy tests.

    client 192.0.2.10, .20, 2001:db8:1::10, ::20     server 198.51.100.10, 2001:db8:2::10
       eth0 --- lan0 (gateway .1) hv1-lan (VIP .254, ::fe)
                wan0 (gateway .1) hv1-wan (VIP .254, ::fe) --- eth0

No gate and no daemon: the virtual MAC devices are simply up. The server has no route to the LAN.
"""

import os
import re
import socket
import struct
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from hafw.kernel.netlink import dump_nftables, string
from hafw.kernel.netns import entered
from hafw.kernel.nft.dump import INET
from hafw.kernel.nft.libnftables import Nftables
from hafw.policy.compiler.names import TABLES
from hafw.policy.loader.kernel_state import kernel_contents
from tests.support.forked_worker import ForkedWorker
from tests.support.network import (
    FORWARDING,
    Port,
    add_addresses,
    batch,
    cable,
    inside,
    ip,
    namespaces,
    sysctl,
)

LAB = Path(__file__).resolve().parents[2] / "hafw/lab"
VIRTUAL_MAC = bytes.fromhex("00005e000101")
VIP_LAN = {4: "192.0.2.254", 6: "2001:db8:1::fe"}
VIP_WAN = {4: "198.51.100.254", 6: "2001:db8:2::fe"}
SERVER = {4: "198.51.100.10", 6: "2001:db8:2::10"}
CLIENT = {4: "192.0.2.10", 6: "2001:db8:1::10"}
INNER = {4: "192.0.2.20", 6: "2001:db8:1::20"}
OWN_LAN = {4: "192.0.2.1", 6: "2001:db8:1::1"}
FAMILY = {4: socket.AF_INET, 6: socket.AF_INET6}
NFT_MSG_GETOBJ_RESET = 21
WAIT_S = 3.0
SILENCE_S = 0.5
"""How long a socket must receive nothing before a packet counts as dropped."""

_PREFIX = f"hafw-t-pol-{os.getpid()}"
_SETTINGS = (
    *FORWARDING,
    "net.netfilter.nf_conntrack_tcp_loose=0",
    "net.netfilter.nf_conntrack_tcp_be_liberal=0",
    "net.ipv4.conf.all.rp_filter=0",
    "net.ipv4.conf.default.rp_filter=0",
    "net.ipv4.conf.all.arp_ignore=1",
    "net.ipv4.conf.all.arp_announce=2",
)


class PolicyNetwork:
    """The client, gateway and server namespaces, with helpers for tests."""

    def __init__(self, run_root):
        self.client, self.gateway, self.server = (f"{_PREFIX}-{n}" for n in "cgs")
        self.run_root = run_root
        self.cluster = LAB / "cluster.yaml"
        self.worker = ForkedWorker()
        self._open: list[Any] = []

    def nft(self, text):
        return inside(self.gateway, "nft", *text.split())

    def counter(self, name, table="hafw_policy"):
        text = self.nft(f"list counter inet {table} {name}")
        return int(re.search(r"packets (\d+)", text)[1])  # type: ignore[index]

    def flows(self, *filters):
        """Return the lines of ``conntrack -L`` for both families."""
        found: list[str] = []
        for family in ("ipv4", "ipv6"):
            argv = ("conntrack", "-L", "-f", family, "-o", "extended", *filters)
            found += inside(self.gateway, *argv).splitlines()
        return found

    def apply(self, policy=None, *, reset=True, **options):
        """Apply a policy with the real worker, in the gateway's namespace, as node gw1.

        With `reset`, the named counters of hafw_policy start at zero after a load.
        """
        if isinstance(policy, str):
            file = self.run_root / "policy.yaml"
            file.write_text(policy)
            policy = file
        with entered(self.gateway):
            result = self.worker.apply_policy(self.cluster, "gw1", policy, **options)
            if reset and result.ok and not (options.get("check") or options.get("verify")):
                list(dump_nftables(NFT_MSG_GETOBJ_RESET, INET, string(1, "hafw_policy")))
        return result

    def listing(self):
        """Return hafw's tables as libnftables lists them."""
        with entered(self.gateway), Nftables() as nft:
            return [
                item
                for name in TABLES
                for item in nft.list_objects("table", family="inet", name=name)
            ]

    def digest(self):
        with entered(self.gateway):
            return kernel_contents().digest()

    def socket(self, space, family, kind, at="", port=0):
        with entered(space):
            made = socket.socket(FAMILY[family], kind)
        self._open.append(made)
        made.settimeout(WAIT_S)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if at or port:
            made.bind((at or ("0.0.0.0" if family == 4 else "::"), port))
        return made

    def listen(self, space, family, port, at=""):
        made = self.socket(space, family, socket.SOCK_STREAM, at, port)
        made.listen(4)
        return made

    def ping(self, space, family, address, wait_s):
        """Return True if one echo request is answered. Uses a ping socket; see icmp(7)."""
        protocol = socket.IPPROTO_ICMP if family == 4 else socket.IPPROTO_ICMPV6
        with entered(space):
            made = socket.socket(FAMILY[family], socket.SOCK_DGRAM, protocol)
        made.settimeout(wait_s)
        echo = 8 if family == 4 else 128
        with made:
            made.sendto(struct.pack("!BBHHH", echo, 0, 0, 0, 1) + b"hafw", (address, 0))
            with suppress(TimeoutError):
                return made.recv(64)[8:] == b"hafw"
        return False

    def accept(self, listener):
        """Accept a connection, and return its socket and the peer's address."""
        made, source = listener.accept()
        self._open.append(made)
        made.settimeout(WAIT_S)
        return made, str(source[0])

    def close_sockets(self):
        for made in self._open:
            made.close()
        self._open.clear()

    def connect(self, space, family, address, port):
        made = self.socket(space, family, socket.SOCK_STREAM)
        made.connect((address, port))
        return made


def _build(site):
    gateway = site.gateway
    sysctl(gateway, *_SETTINGS)
    for space, segment, four, six in (
        (site.client, "lan", "192.0.2.", "2001:db8:1::"),
        (site.server, "wan", "198.51.100.", "2001:db8:2::"),
    ):
        cable(
            Port(gateway, f"{segment}0", [f"{four}1/24", f"{six}1/64"]),
            Port(space, "eth0", [f"{four}10/24", f"{six}10/64"]),
        )
        virtual = f"hv1-{segment}"
        batch(
            gateway,
            f"link add {virtual} link {segment}0 type macvlan mode private",
            f"link set {virtual} address 00:00:5e:00:01:01 addrgenmode none",
            f"link set {virtual} up",
        )
        vips = f"{four}254/32", f"{six}fe/128", "fe80::200:5eff:fe00:101/64"
        add_addresses(gateway, virtual, *vips)
    add_addresses(site.client, "eth0", "192.0.2.20/24", "2001:db8:1::20/64")
    ip(site.client, "route add default via 192.0.2.254 src 192.0.2.10")
    ip(site.client, "-6 route add default via 2001:db8:1::fe src 2001:db8:1::10")


@contextmanager
def policy_site(run_root):
    site = PolicyNetwork(run_root)
    with (
        namespaces(site.client, site.gateway, site.server),
        closing(site.worker),
        pytest.MonkeyPatch.context() as patch,
    ):
        _build(site)
        patch.setenv("HAFW_RUN_ROOT", str(run_root))
        yield site


def silent(listener):
    """Return True if the socket receives nothing for `SILENCE_S`."""
    listener.settimeout(SILENCE_S)
    with suppress(TimeoutError):
        if listener.type == socket.SOCK_STREAM:
            listener.accept()[0].close()
        else:
            listener.recv(2048)
        return False
    return True


def tcp_segment(family, src, dst, sport, dport, flags, numbers=(7, 9)):
    """Return a bare TCP header with a checksum (RFC 9293, section 3.1)."""
    header = struct.pack("!HHIIBBHHH", sport, dport, *numbers, 5 << 4, flags, 8192, 0, 0)
    return _with_checksum(family, src, dst, socket.IPPROTO_TCP, header, 16)


def datagram(family, src, dst, sport, dport, text):
    """Return a UDP datagram with a checksum. `text` must have an even length."""
    header = struct.pack("!HHHH", sport, dport, 8 + len(text), 0) + text
    return _with_checksum(family, src, dst, socket.IPPROTO_UDP, header, 6)


def _with_checksum(family, src, dst, protocol, text, offset):
    ends = socket.inet_pton(FAMILY[family], src) + socket.inet_pton(FAMILY[family], dst)
    layout = "!BBH" if family == 4 else "!II"
    pseudo = ends + struct.pack(layout, *((0, protocol) if family == 4 else ()), len(text),
                                *(() if family == 4 else (protocol,)))  # fmt: skip
    return text[:offset] + _sum(pseudo + text) + text[offset + 2 :]


def _sum(text):
    total = sum(struct.unpack(f"!{len(text) // 2}H", text))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return struct.pack("!H", ~total & 0xFFFF)


def echo_request(family, src, dst, number, text):
    """Return an ICMP echo request. `text` must have an even length."""
    header = struct.pack("!BBHHH", 8 if family == 4 else 128, 0, 0, number, 1) + text
    if family == 6:
        return _with_checksum(family, src, dst, socket.IPPROTO_ICMPV6, header, 2)
    return header[:2] + _sum(header) + header[4:]


def ip_frame(family, src, dst, protocol, text, to=VIRTUAL_MAC):
    """Return an Ethernet frame that carries an IP packet to the MAC address `to`."""
    ends = socket.inet_pton(FAMILY[family], src) + socket.inet_pton(FAMILY[family], dst)
    if family == 4:
        head = struct.pack("!BBHHHBBH", 0x45, 0, 20 + len(text), 0, 0, 64, protocol, 0)
        head = head[:10] + _sum(head + ends) + ends
    else:
        head = struct.pack("!IHBB", 6 << 28, len(text), protocol, 64) + ends
    kind = 0x0800 if family == 4 else 0x86DD
    return to + bytes.fromhex("020000000001") + struct.pack("!H", kind) + head + text


def send_frame(space, family, src, dst, protocol, text, to=VIRTUAL_MAC):
    """Send an `ip_frame` on eth0, regardless of the host's routes and addresses."""
    with entered(space), socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as raw:
        raw.bind(("eth0", 0))
        raw.send(ip_frame(family, src, dst, protocol, text, to))
