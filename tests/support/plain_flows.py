"""Flows without a conntrack helper, which are opened before a fault and used again after it.

Each flow uses SNAT (client inside) or DNAT (client outside), over IPv4 or IPv6. `after` raises if
the flow is broken. By then the gateways refuse new flows, so only a replica lets a flow pass.
"""

from __future__ import annotations

import fcntl
import re
import socket
import struct
import subprocess
import termios
import threading
import time
from abc import ABC, abstractmethod
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address
from itertools import product

from hafw.kernel.netns import entered
from tests.support.helper_fixture import FAMILY, INSIDE, OUTSIDE, VIP, WAIT_S, dial, listener
from tests.support.network import inside
from tests.support.waiting import wait_for

IP_MTU_DISCOVER, IP_PMTUDISC_DO, IP_MTU = 10, 2, 14
IPV6_MTU_DISCOVER, IPV6_MTU = 23, 24
BURST = bytes(12_000)
"""Several segments, and within the first congestion window (RFC 6928)."""
_turn = threading.Lock()


class Flow(ABC):
    """A flow that must survive a failover. `translation` is "snat" or "dnat"."""

    def __init__(self, world, stack, translation, version):
        self.name = f"{type(self).__name__} v{version} {translation}"
        self.world, self.stack, self.version = world, stack, version
        snat = translation == "snat"
        self.near = world.inside if snat else world.outside
        self.far = world.outside if snat else world.inside
        self.own = (INSIDE if snat else OUTSIDE)[version]
        self.there = (OUTSIDE if snat else INSIDE)[version]
        self.target = OUTSIDE[version] if snat else VIP[version]
        self.seen_as = VIP[version] if snat else OUTSIDE[version]
        self.open()

    @abstractmethod
    def open(self): ...

    def before_cut(self):  # noqa: B027
        """Prepare for the fault while gw1 still carries the traffic."""

    def after_cut(self):  # noqa: B027
        """Remove anything that `before_cut` set up to block packets."""

    @abstractmethod
    def after(self):
        """Use the flow again, and raise AssertionError or OSError if it is broken."""


class _Udp(Flow):
    def open(self):
        with _turn:  # Flows share one server port, so open them one at a time.
            self._open()

    def _open(self):
        kind = socket.SOCK_DGRAM
        door = self.stack.enter_context(listener(self.far, self.version, self.there, 9000, kind))
        self.client = self.stack.enter_context(
            listener(self.near, self.version, self.own, 0, kind)
        )
        self.client.connect((self.target, 9000))
        self.client.send(b"first")
        text, peer = door.recvfrom(100)
        assert (text, peer[0]) == (b"first", self.seen_as)
        self.peer = (str(peer[0]), int(peer[1]))
        # A connected socket receives only this flow, which frees the port for other flows.
        door.connect(self.peer)
        self.server = door

    def asked(self, text):
        self.client.send(text)
        assert self.server.recv(100) == text

    def answered(self, text):
        self.server.send(text)
        assert self.client.recv(100) == text


class OneWayUdp(_Udp):
    """A UDP flow without replies. Its translated port must not change."""

    def after(self):
        self.asked(b"again")


class TwoWayUdp(_Udp):
    """A UDP flow with replies, in which the server sends first after the fault."""

    def open(self):
        super().open()
        self.answered(b"yes")

    def after(self):
        self.answered(b"still there")
        self.asked(b"yes")


class Unreachable(TwoWayUdp):
    """A UDP flow whose server closes. The ICMP error sent to the VIP must reach the client."""

    def after(self):
        self.server.close()
        self.client.send(b"anyone?")
        try:
            self.client.recv(100)
        except ConnectionRefusedError:
            return
        raise AssertionError("an answer from nobody")


class TooBig(TwoWayUdp):
    """A UDP flow whose first packet on the new gateway is an ICMP "packet too big" error."""

    mtu = 1400

    def open(self):
        super().open()
        v6 = self.version == 6
        level = socket.IPPROTO_IPV6 if v6 else socket.IPPROTO_IP
        name = IPV6_MTU_DISCOVER if v6 else IP_MTU_DISCOVER
        self.client.setsockopt(level, name, IP_PMTUDISC_DO)

    def after(self):
        self.mtu -= 10
        kind = socket.IPPROTO_ICMPV6 if self.version == 6 else socket.IPPROTO_ICMP
        with entered(self.far), socket.socket(FAMILY[self.version], socket.SOCK_RAW, kind) as raw:
            raw.sendto(self._error(), (self.peer[0], 0))
        wait_for(lambda: f"MTU {self.mtu}, not {self._mtu()}", lambda: self._mtu() == self.mtu, 2)

    def _mtu(self):
        v6 = self.version == 6
        level = socket.IPPROTO_IPV6 if v6 else socket.IPPROTO_IP
        return self.client.getsockopt(level, IPV6_MTU if v6 else IP_MTU)

    def _error(self):
        source, target = ip_address(self.peer[0]).packed, ip_address(self.there).packed
        udp = struct.pack(">HHHH", self.peer[1], 9000, 1408, 0)
        if self.version == 6:
            inner = struct.pack(">IHBB", 6 << 28, 1408, 17, 60) + source + target + udp
            return struct.pack(">BBHI", 2, 0, 0, self.mtu) + inner
        header = struct.pack(">BBHHHBBH", 0x45, 0, 1428, 1, 0x4000, 60, 17, 0) + source + target
        header = header[:10] + _checksum(header) + header[12:]
        body = struct.pack(">BBHHH", 3, 4, 0, 0, self.mtu) + header + udp
        return body[:2] + _checksum(body) + body[4:]


def _checksum(data):
    total = sum(struct.unpack(f">{len(data) // 2}H", data))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return struct.pack(">H", ~total & 0xFFFF)


class Ping(Flow):
    """A running ping(8), which keeps its ICMP identifier across the fault."""

    def open(self):
        argv = ["nsenter", f"--net=/run/netns/{self.near}", "ping", "-n", "-i", "0.1"]
        self.process = subprocess.Popen([*argv, self.target], stdout=subprocess.PIPE, text=True)
        self.stack.callback(self._end)
        self._read = 0
        self._reader = threading.Thread(target=self._count, daemon=True)
        self._reader.start()
        self.after()

    def _count(self):
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self._read += bool(re.search(r"icmp_seq=\d+ ttl=", line))

    def _end(self):
        self.process.kill()
        self.process.wait(10)
        self._reader.join(5)
        assert self.process.stdout is not None
        self.process.stdout.close()

    def after(self):
        before = self._read
        wait_for("three replies", lambda: self._read >= before + 3, WAIT_S)


class _Tcp(Flow):
    def open(self):
        with (
            _turn,
            listener(self.far, self.version, self.there, 8080, socket.SOCK_STREAM) as door,
        ):
            self.client = self.stack.enter_context(
                dial(self.near, self.version, self.target, 8080)
            )
            self.server = self.stack.enter_context(door.accept()[0])
        self.server.settimeout(WAIT_S)
        self.exchange(self.client, self.server)

    def exchange(self, one, other):
        for sender, receiver, text in ((one, other, b"question"), (other, one, b"answer")):
            sender.sendall(text)
            assert _read(receiver, len(text)) == text


class IdleTcp(_Tcp):
    """A TCP connection that is idle for `idle_s`. Then the client (IPv4) or server (IPv6)
    sends.
    """

    idle_s = 1.0

    def open(self):
        super().open()
        self.used_at = time.monotonic()

    def after(self):
        time.sleep(max(0.0, self.used_at + self.idle_s - time.monotonic()))
        ends = (self.client, self.server) if self.version == 4 else (self.server, self.client)
        self.exchange(*ends)
        self.used_at = time.monotonic()


class AcksDie(_Tcp):
    """A TCP connection whose ACKs are lost with gw1, so that the server retransmits old data.

    A strict replica would learn its windows from that old segment and drop every later ACK.
    """

    def before_cut(self):
        port = self.client.getsockname()[1]
        rules = f"""
            table inet dark {{
              chain in {{
                type filter hook prerouting priority -400;
                tcp sport {port} tcp dport 8080 drop
              }}
            }}
        """
        inside(self.world.cluster[1].space, "nft", "-f", "-", stdin=rules)
        self.server.sendall(BURST)
        assert len(_read(self.client, len(BURST))) == len(BURST)
        assert _unacknowledged(self.server) > 0

    def after_cut(self):
        gone = "add table inet dark\ndelete table inet dark\n"  # It may be gone already.
        inside(self.world.cluster[1].space, "nft", "-f", "-", stdin=gone)

    def after(self):
        wait_for(
            lambda: f"all acknowledged but {_unacknowledged(self.server)} bytes",
            lambda: _unacknowledged(self.server) == 0,
            WAIT_S,
        )
        self.exchange(self.client, self.server)


def _read(sock, count):
    got = b""
    while len(got) < count:
        part = sock.recv(count - len(got))
        assert part, "the stream ended"
        got += part
    return got


def _unacknowledged(sock):
    answer = fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4))
    return int(struct.unpack("=i", answer)[0])


EVERY_FLOW: tuple[type[Flow], ...] = (
    OneWayUdp, TwoWayUdp, Unreachable, TooBig, Ping, IdleTcp, AcksDie,
)  # fmt: skip


def opened(world, stack, kinds=EVERY_FLOW):
    """Open each kind of flow for SNAT, DNAT and both families, then block new flows."""
    flows = []
    for kind, translation, version in product(kinds, ("snat", "dnat"), (4, 6)):
        if kind is Ping and translation == "dnat":
            continue  # The VIP answers by itself: no flow through the gateway.
        flows.append(kind(world, stack, translation, version))
    world.refuse_new(1)
    world.refuse_new(2)
    return flows


def broken(flows):
    """Use all flows again, and return the error of each broken flow by name."""

    def tried(flow):
        try:
            flow.after()
        except (OSError, AssertionError) as error:
            return repr(error)
        return ""

    with ThreadPoolExecutor(len(flows)) as pool:
        found = zip(flows, pool.map(tried, flows), strict=True)
        return {flow.name: error for flow, error in found if error}
