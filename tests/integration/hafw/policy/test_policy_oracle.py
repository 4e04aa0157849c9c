"""Test random policies in the real kernel against an oracle that knows nothing of nftables.

The oracle decides whether a policy accepts a first packet. A seed determines the policies and the
packets. Each packet carries a number, which the test looks for at the packet's destination: a
host's interface, or behind the gateway's own rules. `test_policy_order` draws long policies.
"""

from __future__ import annotations

import json
import random
import re
import select
import socket
import time
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from itertools import count, product
from typing import Any

import pytest

from hafw.base.errors import ConfigError
from hafw.config.document import parse_document
from hafw.config.load import load_cluster
from hafw.kernel.netns import entered
from hafw.kernel.nft.libnftables import Nftables
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.reader import validate_policy
from tests.support.policy_namespaces import (
    CLIENT,
    INNER,
    LAB,
    OWN_LAN,
    SERVER,
    VIP_LAN,
    VIP_WAN,
    datagram,
    echo_request,
    ip_frame,
    tcp_segment,
)
from tests.support.policy_packets import split_by_zones

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("afresh"), pytest.mark.quick]
CLUSTER = load_cluster(LAB / "cluster.yaml")
POLICIES = 24
PACKETS = 80
"""The number of packets for each policy."""
WAIT_S = 10.0

ROUTED = {"lan": {4: "10.7.0.5", 6: "2001:db8:77::5"}, "wan": {4: "198.18.0.9", 6: "2600::9"}}
SOURCES = {"lan": [CLIENT, INNER, ROUTED["lan"]], "wan": [SERVER, ROUTED["wan"]]}
HOSTS = {"lan": [CLIENT, INNER], "wan": [SERVER]}
NODE = [VIP_LAN, VIP_WAN, OWN_LAN]
SERVICES = {
    "dns": [("tcp", 53, 53), ("udp", 53, 53)],
    "web": [("tcp", 80, 89)],
    "high": [("udp", 5000, 5999)],
    "ping": [("icmp", 0, 0)],
    "last": [("udp", 9, 9)],
}
ASKED = [("tcp", 53), ("udp", 53), ("tcp", 85), ("tcp", 443), ("udp", 5500), ("icmp", 0)]
LISTS = {"some": ["192.0.2.16-192.0.2.31", "2001:db8:2::/48"], "none": []}
NETWORKS = [
    "0.0.0.0/0", "::/0", "192.0.2.10", "192.0.2.0/24", "198.51.100.0/25", "10.0.0.0/8",
    "2001:db8:1::/64", "2001:db8:2::10", "2600::/16", "198.51.100.254", "2001:db8:1::fe",
]  # fmt: skip
UDP_ALONE = {"match": {"op": "==", "left": {"meta": {"key": "l4proto"}}, "right": "udp"}}
LAST_RULE = {"to": ["any", "self"], "services": ["last"], "action": "accept"}
NUMBER = re.compile(rb"(?s)\xa5\x5a(..)")


@dataclass(frozen=True)
class Packet:
    """A first packet, with the place where it enters the gateway (`came`)."""

    came: str
    source: str
    destination: str
    protocol: str
    port: int


def where(address):
    """Return the segment of an address, or "self" if it belongs to the node."""
    if any(address in node.values() for node in NODE):
        return "self"
    return next(s for s, hosts in HOSTS.items() if any(address in h.values() for h in hosts))


def decide(policy, packet):
    """Return whether the policy accepts the packet, and where the packet goes."""
    destination, port, translated = packet.destination, packet.port, False
    for dnat in policy["nat"]["dnat"]:
        vips = {"lan": VIP_LAN, "wan": VIP_WAN}
        asked = [vip for segment in dnat["on"] for vip in vips[segment].values()]
        same = packet.came in dnat["on"] and destination in asked
        if same and packet.protocol in dnat["protocol"] and port in dnat["ports"]:
            for target in dnat["to"]:
                if ip_address(target).version == ip_address(destination).version:
                    destination, translated = target, True
                    break
            if translated:
                break
    goes = where(destination)
    for rule in policy["rules"]:
        if says(rule, packet, destination, goes):
            return rule["action"] == "accept", goes
    return translated, goes


def says(rule, packet, destination, goes):
    return (
        not {"any", packet.came}.isdisjoint(rule.get("from", ["any"]))
        and not {goes, "self" if goes == "self" else "any"}.isdisjoint(rule.get("to", ["any"]))
        and among(packet.source, rule.get("source"))
        and among(destination, rule.get("destination"))
        and ("nft" not in rule or packet.protocol == "udp")
        and ("services" not in rule or any(asks_for(packet, name) for name in rule["services"]))
    )


def asks_for(packet, service):
    return any(
        packet.protocol == protocol and first <= packet.port <= last
        for protocol, first, last in SERVICES[service]
    )


def among(address, entries):
    if entries is None:
        return True
    here = ip_address(address)
    for entry in (e for name in entries for e in LISTS.get(name, [name])):
        first, dash, last = entry.partition("-")
        if dash:
            ends = ip_address(first), ip_address(last)
            if here.version == 4 and int(ends[0]) <= int(here) <= int(ends[1]):
                return True
        elif here in ip_network(entry):
            return True
    return False


def some(rng, items, most=2):
    return rng.sample(list(items), rng.randint(1, most))


def some_rule(rng):
    rule: dict[str, Any] = {"action": rng.choice(["accept", "accept", "drop", "reject"])}
    keys = {
        "from": ["any", "lan", "wan"],
        "to": ["any", "self", "lan", "wan"],
        "source": [*NETWORKS, *LISTS],
        "destination": [*NETWORKS, *LISTS],
        "services": [name for name in SERVICES if name != "last"],
    }
    rule |= {key: some(rng, items, 3) for key, items in keys.items() if rng.random() < 0.5}
    more = {"log": True, "counter": False, "nft": [UDP_ALONE]}
    if rule["action"] == "accept":
        more |= {"limit_per_source": "99999/second", "sync": "delayed"}
    return rule | {key: value for key, value in more.items() if rng.random() < 0.15}


def some_policy(rng):
    """Return a random policy that compiles."""
    while True:
        targets = [
            [INNER[4]],
            [INNER[6]],
            [*INNER.values()],
            [*SERVER.values()],
            [*VIP_LAN.values()],
        ]
        dnat = {
            "on": some(rng, ["lan", "wan"]),
            "protocol": some(rng, ["tcp", "udp"]),
            "ports": some(rng, [53, 85, 443, 5500]),
            "to": rng.choice(targets),
        }
        policy = {
            "zones": {"lan": ["lan"], "wan": ["wan"]},
            "services": {
                "web": {"tcp": "80-89"},
                "high": {"udp": "5000-5999"},
                "last": {"udp": 9},
            },
            "addresses": LISTS,
            "rules": [LAST_RULE, *(some_rule(rng) for _ in range(rng.randint(1, 7)))],
            "nat": {"dnat": [dnat] if rng.random() < 0.5 else []},
        }
        with suppress(ConfigError):
            compiled(policy)
            return policy


def compiled(policy, *, vrf=False):
    made = validate_policy(parse_document("policy.yaml", json.dumps(policy)), CLUSTER)
    return compile_policy(made, CLUSTER.model_copy(update={"vrf": vrf}), "gw1")


def every_packet():
    found = []
    for came, (protocol, port), family in product(SOURCES, ASKED, (4, 6)):
        there = [host for segment, hosts in HOSTS.items() if segment != came for host in hosts]
        for source, to in product(SOURCES[came], [*there, *NODE]):
            found.append(Packet(came, source[family], to[family], protocol, port))
    return found


LAST = [
    Packet(came, SOURCES[came][0][family], to[family], "udp", 9)
    for came, to, family in product(SOURCES, [CLIENT, SERVER, VIP_LAN], (4, 6))
    if to is not SOURCES[came][0]
]
"""Packets that every policy accepts. They are sent last, so their arrival ends the wait."""


def is_error(frame):
    """Return True if the frame is an ICMP "destination unreachable", which quotes the refused
    packet.
    """
    if frame[12:14] == b"\x08\x00":
        return (frame[23:24], frame[34:35]) == (b"\x01", b"\x03")
    return (frame[20:21], frame[54:55]) == (b"\x3a", b"\x01")


class Wires:
    """A sender of numbered packets that records where they arrive."""

    def __init__(self, site):
        self._numbers = count(0, 2)  # Even numbers, because a reset carries the next one.
        self._hosts = {"lan": self._sniffer(site.client), "wan": self._sniffer(site.server)}
        with entered(site.gateway):
            self._node = [
                socket.socket(family, socket.SOCK_RAW, protocol)
                for family, icmp in ((socket.AF_INET, 1), (socket.AF_INET6, 58))
                for protocol in (socket.IPPROTO_TCP, socket.IPPROTO_UDP, icmp)
            ]

    def _sniffer(self, space):
        with entered(space):
            made = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))  # ETH_P_ALL
        made.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 22)
        made.bind(("eth0", 3))
        return made

    def close(self):
        for made in (*self._hosts.values(), *self._node):
            made.close()

    def send(self, packet):
        number = next(self._numbers)
        family, ends = ip_address(packet.source).version, (packet.source, packet.destination)
        mark, port = b"\xa5\x5a" + number.to_bytes(2), 20_000 + number
        if packet.protocol == "icmp":
            protocol = 1 if family == 4 else 58
            text = echo_request(family, *ends, number, mark)
        elif packet.protocol == "udp":
            protocol, text = 17, datagram(family, *ends, port, packet.port, mark)
        else:
            numbers = int.from_bytes(mark), 0
            protocol, text = 6, tcp_segment(family, *ends, port, packet.port, 2, numbers)
        self._hosts[packet.came].send(ip_frame(family, *ends, protocol, text))
        return number

    def seen(self, wanted):
        """Wait for the wanted packets or a timeout, and return (place, number) of all that
        arrived.
        """
        found: set[tuple[str, int]] = set()
        places = {made: place for place, made in self._hosts.items()}
        places |= dict.fromkeys(self._node, "self")
        ends_at = time.monotonic() + WAIT_S
        while not wanted <= found and time.monotonic() < ends_at:
            for made in select.select(list(places), [], [], 0.1)[0]:
                frame, address = made.recvfrom(2048)
                if places[made] == "self" or not (
                    address[2] == socket.PACKET_OUTGOING or is_error(frame)
                ):
                    numbers = (int.from_bytes(n) for n in NUMBER.findall(frame))
                    found |= {(places[made], number) for number in numbers}
        return found


@contextmanager
def wires(site):
    made = Wires(site)
    try:
        yield made
    finally:
        made.close()


def judged_otherwise(site, wire, policy, packets, document):
    """Return the packets for which the kernel's verdict differs from the oracle's."""
    with entered(site.gateway), Nftables() as nft:
        nft.json_cmd(document)
    sent = {wire.send(packet): packet for packet in (*packets, *LAST)}
    said = {number: decide(policy, packet) for number, packet in sent.items()}
    seen = wire.seen({(goes, number) for number, (accepted, goes) in said.items() if accepted})
    return [
        f"{packet} is {'accepted' if said[number][0] else 'refused'} by the policy alone"
        for number, packet in sent.items()
        if said[number][0] != ((said[number][1], number) in seen)
    ]


@pytest.mark.parametrize("vrf", [False, True])
def test_the_kernel_judges_packets_as_the_policy_reads(site, vrf):
    rng = random.Random(7)
    with wires(site) as wire:
        for number in range(POLICIES):
            policy = some_policy(rng)
            packets = rng.sample(every_packet(), PACKETS)
            with split_by_zones(number % 2):
                document = compiled(policy, vrf=vrf)
            wrong = judged_otherwise(site, wire, policy, packets, document)
            assert not wrong, f"{json.dumps(policy)}\n" + "\n".join(wrong)


def test_a_compiler_that_forgets_a_condition_is_found(site):
    rule = {"from": ["lan"], "to": ["wan", "self"], "services": ["dns"], "action": "accept"}
    policy = some_policy(random.Random(7)) | {"nat": {"dnat": []}}
    policy["rules"] = [policy["rules"][0], rule]
    forgetful = policy | {"rules": [policy["rules"][0], {**rule, "services": ["dns", "ping"]}]}
    with wires(site) as wire:
        wrong = judged_otherwise(site, wire, policy, every_packet(), compiled(forgetful))
    assert wrong
    assert all("'icmp'" in line and "refused" in line for line in wrong)
