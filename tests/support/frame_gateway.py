"""A gateway without daemons, whose hosts send hand-made frames and collect what comes out."""

import hmac
import math
import socket
import struct
import time
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from ipaddress import ip_address

from hafw.base.checksum import checksum
from hafw.base.flow import FlowKey, Tuple
from hafw.config.load import load_cluster
from hafw.kernel.netns import entered
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.reader import load_policy
from tests.bench.forward import LAB_CLUSTER, VIRTUAL_MAC, connect_by_veth, forwarding_testbed
from tests.bench.harness import load_nft, run_in, run_ip, socket_in

TCP, UDP = socket.IPPROTO_TCP, socket.IPPROTO_UDP
FIN, SYN, RST, PSH, ACK, URG = 1, 2, 4, 8, 16, 32
LAN, WAN = 0, 1
DEVICES = ("lan0", "wan0")
WAN_MTU, SCALE = 1400, 7
HOST_MAC = "02:00:00:00:00:01"
OWN_MACS = ("02:00:00:00:01:00", "02:00:00:00:01:01")
POLICY = """
zones: {lan: [lan], wan: [wan]}
rules:
  - {from: lan, to: wan, action: accept}
  - {from: wan, to: self, services: ipsec, action: accept}
nat:
  masquerade: [{from: lan, to: wan, source: [192.0.2.10, "2001:db8:1::10"]}]
  dnat:
    - {on: wan, protocol: [tcp, udp], ports: [8080], to: ["192.0.2.10:80", "[2001:db8:1::10]:80"]}
"""
HOSTS = {
    4: ("192.0.2.10", "192.0.2.11", "198.51.100.10", "198.51.100.254"),
    6: ("2001:db8:1::10", "2001:db8:1::11", "2001:db8:2::10", "2001:db8:2::fe"),
}
ESP_SPI = 256
ESP_KEY = "k" * 32
_ALL_PROTOCOLS = 3


@dataclass(frozen=True)
class Packet:
    """A TCP or UDP packet, with the oddities that a test may give it."""

    side: int
    protocol: int
    source: tuple[bytes, int]
    destination: tuple[bytes, int]
    size: int = 0
    seq: int = 0
    ack: int = 0
    flags: int = ACK
    window: int = 512
    ttl: int = 64
    tos: int = 0
    mac: str = VIRTUAL_MAC
    has_options: bool = False
    is_fragmented: bool = False
    has_bad_header: bool = False
    has_no_checksum: bool = False
    is_damaged: bool = False
    is_encrypted: bool = False
    """Whether it comes through an ESP tunnel, with the null cipher, to the WAN's VIP."""
    extra_length: int = 0
    """What is added to the length in a UDP header."""
    trailer: int = 0
    fragment_id: int = 7

    def _transport(self):
        ports = self.source[1], self.destination[1]
        payload = (bytes(range(251)) * (self.size // 251 + 1))[: self.size]
        if self.protocol == TCP:
            options = bytes((1, 3, 3, SCALE)) if self.flags & SYN else b""
            numbers = self.seq % 2**32, self.ack % 2**32, 5 + len(options) // 4 << 4, self.flags
            before = struct.pack("!HHIIBBH", *ports, *numbers, self.window)
            after = bytes(2) + options + payload
        else:
            before, after = struct.pack("!HHH", *ports, 8 + self.size + self.extra_length), payload
        length = struct.pack("!HH", self.protocol, len(before) + 2 + len(after))
        total = checksum(self.source[0] + self.destination[0] + length + before + after) or 0xFFFF
        return (
            before + (0 if self.has_no_checksum else total ^ self.is_damaged).to_bytes(2) + after
        )

    def _ipv4(self, data, offset, more):
        options = bytes((1, 1, 1, 1)) * self.has_options
        fragment = offset // 8 | more << 13 if self.is_fragmented else 0x4000
        length, version = 20 + len(options) + len(data), 0x45 + len(options) // 4
        head = struct.pack(
            "!BBHHHBB",
            version,
            self.tos,
            length,
            self.fragment_id,
            fragment,
            self.ttl,
            self.protocol,
        )
        rest = self.source[0] + self.destination[0] + options
        return (
            b"\x08\0"
            + head
            + (checksum(head + rest) ^ self.has_bad_header).to_bytes(2)
            + rest
            + data
        )

    def _ipv6(self, data, offset, more):
        protocol = self.protocol
        if self.is_fragmented:
            data, protocol = (
                struct.pack("!BxHI", protocol, offset | more, self.fragment_id) + data,
                44,
            )
        if self.has_options:
            data, protocol = bytes((protocol, 0, 1, 4, 0, 0, 0, 0)) + data, 60
        first = (5 if self.has_bad_header else 6) << 28 | self.tos << 20
        head = struct.pack("!IHBB", first, len(data), protocol, self.ttl)
        return b"\x86\xdd" + head + self.source[0] + self.destination[0] + data

    def _in_tunnel(self, typed):
        """Put an IP packet into ESP (RFC 4303). Both have their EtherType in front."""
        version = 4 if len(self.source[0]) == 4 else 6
        inner = typed[2:]
        padding = bytes(range(1, 1 + -(len(inner) + 2) % 4))
        trailer = bytes((len(padding), 4 if version == 4 else socket.IPPROTO_IPV6))
        data = struct.pack("!II", ESP_SPI, 1) + inner + padding + trailer
        data += hmac.digest(ESP_KEY.encode(), data, "sha256")[:16]
        ends = ((ip_address(host).packed, 0) for host in HOSTS[version][2:])
        outer = Packet(WAN, socket.IPPROTO_ESP, *ends)
        return (outer._ipv4 if version == 4 else outer._ipv6)(data, 0, False)

    def frames(self):
        data = self._transport()
        cut = 24 if self.is_fragmented and len(data) > 24 else len(data)
        parts = [(data[:cut], 0, cut < len(data)), (data[cut:], cut, False)]
        network = self._ipv4 if len(self.source[0]) == 4 else self._ipv6
        macs = bytes.fromhex((self.mac + HOST_MAC).replace(":", ""))
        packets = [network(*part) for part in parts if part[0]]
        if self.is_encrypted:
            packets = map(self._in_tunnel, packets)
        return [macs + packet + bytes(self.trailer) for packet in packets]


@dataclass
class Flow:
    """The two ends of a flow. Each keeps the sequence number of its next byte."""

    ends: list[Packet]
    next_seq: list[int] = field(default_factory=lambda: [0xFFFF_0000, 0x7FFF_0000])

    @classmethod
    def of(cls, version, protocol, translation, port):
        """Return a flow with the translation "snat", "dnat" or "none"."""
        inside, routed, outside, vip = (ip_address(at).packed for at in HOSTS[version])
        side, source, destination, reply_source, reply_destination = {
            "snat": (LAN, (inside, port), (outside, 9), (outside, 9), (vip, port)),
            "none": (LAN, (routed, port), (outside, 9), (outside, 9), (routed, port)),
            "dnat": (WAN, (outside, port), (vip, 8080), (inside, 80), (outside, port)),
        }[translation]
        reply = Packet(1 - side, protocol, reply_source, reply_destination)
        return cls([Packet(side, protocol, source, destination), reply])

    @property
    def key(self):
        (source, sport), (destination, dport) = self.ends[0].source, self.ends[0].destination
        family = socket.AF_INET if len(source) == 4 else socket.AF_INET6
        return FlowKey(0, Tuple(family, self.ends[0].protocol, source, destination, sport, dport))

    def peek(self, end, **fields):
        """Return an end's next packet, without counting it as sent."""
        numbers = {"seq": self.next_seq[end], "ack": self.next_seq[1 - end]}
        return replace(self.ends[end], **numbers | fields)

    def packet(self, end, **fields):
        packet = self.peek(end, **fields)
        self.next_seq[end] += packet.size + bool(packet.flags & (SYN | FIN))
        return packet

    def opening(self):
        yield self.packet(0, flags=SYN, ack=0)
        yield self.packet(1, flags=SYN | ACK)
        yield from (self.packet(0), self.packet(1))


class FrameGateway:
    def __init__(self, testbed, stack):
        self.testbed = testbed
        self._sockets = []
        for side, host in enumerate((testbed.client, testbed.server)):
            device = DEVICES[side]
            hook = f'type filter hook ingress device "{device}" priority 0; policy drop;'
            load_nft(host, f"table netdev deaf {{ chain drops {{ {hook} }}; }}\n")
            raw = stack.enter_context(socket_in(host, socket.SOCK_RAW, socket.AF_PACKET))
            raw.bind((device, _ALL_PROTOCOLS))
            raw.setblocking(False)
            self._sockets.append(raw)
            hosts = [at for of in HOSTS.values() for at in (of[2:3] if side else of[:2])]
            self.ip(f"link set {device} address {OWN_MACS[side]}")
            self.ip(*(f"neigh replace {at} lladdr {HOST_MAC} dev {device}" for at in hosts))
        self.ip(f"link set wan0 mtu {WAN_MTU}")

    def ip(self, *commands):
        run_ip(self.testbed.gateway, *commands)

    def run(self, command):
        return run_in(self.testbed.gateway, "sh", "-c", command)

    @property
    def fast_path(self):
        return self.testbed.fast_path

    def send(self, packet):
        """Send a packet, and return the unicast frames that the gateway sends on each side."""
        for frame in packet.frames():
            self._sockets[packet.side].send(frame)
        return self.collect()

    def collect(self):
        found = []
        for side, raw in enumerate(self._sockets):
            with suppress(BlockingIOError):
                while frame := raw.recv(65536):
                    if not frame[0] & 1:
                        found.append((side, frame))
        return found

    def goes_fast(self, packet):
        """Send a packet that must arrive, and return whether it has taken the fast path."""
        before = self.fast_path.programs.packets()[0]
        assert [side for side, _ in self.send(packet)] == [1 - packet.side]
        return self.fast_path.programs.packets()[0] > before

    def tend(self):
        """Do what hafw-syncd would do by now."""
        if self.fast_path is not None:
            with entered(self.testbed.gateway):
                self.fast_path.read_changes()
            for _ in range(2):  # One report may lead to another.
                self.testbed.tend_fast_path()
            self.fast_path.programs.page.deadline_ns += 600 * 10**9  # However slow the test is.

    def sweep(self):
        with entered(self.testbed.gateway):
            list(self.fast_path.programs.sweep())

    def entry(self, flow):
        return self.testbed.applier.get(flow.key)


def establish(gateways, flows):
    """Open the flows on all gateways, until conntrack has assured and a fast path cached them."""

    def send_to_all(packets):
        for packet in packets:
            for gateway in gateways:
                assert gateway.send(packet), packet
        for gateway in gateways:
            gateway.tend()

    send_to_all(packet for flow in flows for packet in flow.opening())
    if any(flow.ends[0].protocol == UDP for flow in flows):
        time.sleep(2.1)  # Conntrack assures a UDP flow only at this age.
    for _ in range(2):
        send_to_all(flow.packet(end, size=1000) for flow in flows for end in (0, 1))


@contextmanager
def frame_gateway(directory, number, *, fast, settings="", connect=connect_by_veth):
    """Yield a gateway with `POLICY`. Its fast path, if any, caches flows at their first chance."""
    (directory / "cluster.yaml").write_text(f"{LAB_CLUSTER.read_text()}\n{settings}\n")
    (directory / "policy.yaml").write_text(POLICY)
    cluster = load_cluster(directory / "cluster.yaml")
    with ExitStack() as stack:
        testbed = stack.enter_context(forwarding_testbed(number, connect))
        gateway = FrameGateway(testbed, stack)
        gateway.run("sysctl -qw net.ipv4.icmp_ratemask=0 net.ipv6.icmp.ratelimit=0")
        testbed.use_hafw(
            compile_policy(load_policy(directory / "policy.yaml", cluster), cluster, "gw1")
        )
        if fast:
            testbed.use_fast_path(cluster)
            testbed.fast_path.drain_after_s = math.inf
            stack.enter_context(testbed.caching_every_flow())
        yield gateway
