"""Namespaces for the conntrack tests, and two independent readers of the kernel's table.

Traffic tests use a client and a server, joined by two gateways that do not synchronize. Routes at
both ends decide which gateway carries the packets, so a move takes one call.

    client (192.0.2.10 .11) -- a, b -- server (198.51.100.10); the gateways own 198.51.100.254 .253
    client (2001:db8:1::10 ::11)       server (2001:db8:2::10)               2001:db8:2::fe ::fd
"""

from __future__ import annotations

import re
import socket
import struct
import time
from contextlib import contextmanager
from dataclasses import dataclass

from hafw.kernel.netns import entered
from hafw.lab.timeouts import IdleTimeout
from sync.conntrack.requests import build_get
from tests.support.flow_strategies import read_tree
from tests.support.network import (
    FORWARDING,
    Port,
    add_addresses,
    batch,
    cable,
    inside,
    spaces,
    sysctl,
)

READY_S = 10.0


def strict(space):
    """Enable strict TCP tracking, conntrack events and timestamps, as on a hafw gateway."""
    values = {"tcp_loose": 0, "tcp_be_liberal": 0, "events": 1, "timestamp": 1}
    settings = [f"net.netfilter.nf_conntrack_{name}={value}" for name, value in values.items()]
    sysctl(space, *settings)


def kernel_tree(space, key):
    """Return the raw attributes of one entry, read without the codec's parser."""
    with entered(space):
        sock = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 12)
    with sock:
        sock.settimeout(5)
        sock.send(build_get(key, seq=1))
        message = sock.recv(65536)
    length, kind = struct.unpack_from("=IH", message)
    assert kind == 0x100, f"no entry {key}"
    return read_tree(message[20:length])


@dataclass(frozen=True)
class Listed:
    """One line of ``conntrack -L -o extended``."""

    family: str
    proto: int
    timeout_s: int
    state: str | None
    orig: dict[str, str]
    reply: dict[str, str]
    facts: dict[str, str]
    words: frozenset[str]


def conntrack_list(space, family):
    text = inside(space, "conntrack", "-L", "-f", family, "-o", "extended,id")
    return [_listed(line) for line in text.splitlines() if line.strip()]


def _listed(line):
    tokens = line.split()
    orig: dict[str, str] = {}
    reply: dict[str, str] = {}
    facts: dict[str, str] = {}
    for name, value in re.findall(r"([\w-]+)=(\S+)", line):
        if name in {"src", "dst", "sport", "dport", "type", "code", "id", "srckey", "dstkey"}:
            # The entry's own id comes last, after the ICMP ids of both directions.
            where = orig if name not in orig else reply if name not in reply else facts
            where[name] = value
        else:
            facts[name] = value
    plain = [token for token in tokens[5:] if "=" not in token]
    state = plain[0] if plain and plain[0].isupper() and plain[0][0] != "[" else None
    words = frozenset(token.strip("[]") for token in plain if token.startswith("["))
    return Listed(tokens[0], int(tokens[3]), int(tokens[4]), state, orig, reply, facts, words)


GATEWAY_RULES = """
table inet ct_test {
  chain pre {
    type nat hook prerouting priority dstnat;
    %(nat)s ip daddr 198.51.100.253 dnat ip to 198.51.100.10
    %(nat)s ip6 daddr 2001:db8:2::fd dnat ip6 to 2001:db8:2::10
    %(nat)s ip daddr 198.51.100.254 meta l4proto { tcp, udp } dnat ip to 192.0.2.10
    %(nat)s ip6 daddr 2001:db8:2::fe meta l4proto { tcp, udp } dnat ip6 to 2001:db8:1::10
  }
  chain post {
    type nat hook postrouting priority srcnat;
    %(nat)s ip saddr 192.0.2.10 snat ip to 198.51.100.254
    %(nat)s ip6 saddr 2001:db8:1::10 snat ip6 to 2001:db8:2::fe
  }
  chain forward {
    type filter hook forward priority filter;
    ct state invalid counter drop
    %(new)s
  }
}
"""


@dataclass(frozen=True)
class World:
    """The four namespaces of a traffic test."""

    client: str
    a: str
    b: str
    server: str

    def carry(self, gateway):
        """Route the packets of both directions through `gateway`."""
        number = {self.a: 1, self.b: 2}[gateway]
        near, far = [], []
        for version, family in (("-4", "10.7{}.{}.{}"), ("-6", "fd77:{}{}::{}")):
            to_server, to_client = _ENDS[version]
            way = family.format(number, 1, 1)
            near += [f"route replace {target} via {way}" for target in to_server]
            way = family.format(number, 2, 1)
            far += [f"route replace {target} via {way}" for target in to_client]
        batch(self.client, *near)
        batch(self.server, *far)


_ENDS = {
    "-4": (
        ("198.51.100.10", "198.51.100.253"),
        ("192.0.2.10", "192.0.2.11", "198.51.100.254"),
    ),
    "-6": (
        ("2001:db8:2::10", "2001:db8:2::fd"),
        ("2001:db8:1::10", "2001:db8:1::11", "2001:db8:2::fe"),
    ),
}
_ADDRESSES = {
    "client": ("192.0.2.10/32", "192.0.2.11/32", "2001:db8:1::10/128", "2001:db8:1::11/128"),
    "server": ("198.51.100.10/32", "2001:db8:2::10/128"),
}


@contextmanager
def world():
    """Build the four namespaces and yield them, with gateway a carrying the traffic."""
    with spaces("client", "a", "b", "server") as names:
        client, a, b, server = names
        for end, own in ((client, "client"), (server, "server")):
            add_addresses(end, "lo", *_ADDRESSES[own])
        for number, gateway in ((1, a), (2, b)):
            sysctl(gateway, *FORWARDING)
            strict(gateway)
            join(client, gateway, number, 1, _ADDRESSES["client"])
            join(server, gateway, number, 2, _ADDRESSES["server"])
        inside(a, "nft", "-f", "-", stdin=GATEWAY_RULES % {"nat": "", "new": ""})
        # Gateway b has NAT hooks, but translates nothing and drops new flows. Only replicas pass.
        rules = GATEWAY_RULES % {"nat": "ct mark 0xffffffff", "new": "ct state new counter drop"}
        inside(b, "nft", "-f", "-", stdin=rules)
        for gateway in (a, b):
            _wait_for_neighbours(gateway)
        one = World(client, a, b, server)
        one.carry(a)
        yield one


def _wait_for_neighbours(gateway):
    """Wait until the gateway can ping both ends, which can take about a second."""
    for address in sorted({text.split("/")[0] for own in _ADDRESSES.values() for text in own}):
        v6 = ":" in address
        family = socket.AF_INET6 if v6 else socket.AF_INET
        proto = socket.IPPROTO_ICMPV6 if v6 else socket.IPPROTO_ICMP
        with entered(gateway):
            sock = socket.socket(family, socket.SOCK_DGRAM, proto)
        with sock:
            sock.settimeout(0.2)
            patience = IdleTimeout(READY_S)
            while not _answers(sock, address, 128 if v6 else 8):
                assert not patience.is_over, f"{gateway} does not reach {address}"


def _answers(sock, address, kind):
    try:
        sock.sendto(struct.pack(">BBHHH", kind, 0, 0, 0, 1), (address, 0))
        return bool(sock.recv(100))
    except OSError:
        time.sleep(0.02)
        return False


def join(end, gateway, number, side, owned):
    """Connect an end to a gateway with a cable, and route the end's addresses over it."""
    four, six = f"10.7{number}.{side}.", f"fd77:{number}{side}::"
    near = Port(gateway, f"side{side}", [f"{four}1/24", f"{six}1/64"])
    far = Port(end, f"gw{number}", [f"{four}2/24", f"{six}2/64"])
    cable(near, far)
    for port in (near, far):
        sysctl(port.space, *(f"net.ipv4.conf.{name}.rp_filter=0" for name in (port.device, "all")))
    routes = (f"route add {address} via {six if ':' in address else four}2" for address in owned)
    batch(gateway, *routes)
