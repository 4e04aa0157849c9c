"""Send the same packets through an original ruleset and through the policy imported from it."""

import re
from contextlib import suppress
from ipaddress import ip_address, ip_network
from typing import NamedTuple

from tests.support.tap_routers import ICMP, Packet

FAR = ["198.18.0.9", "2001:db8:ff::9"]
USUAL_PORTS = [22, 53, 80, 443, 4444]


class Fate(NamedTuple):
    """The outcome of a flow's first packet. `place` is where it went, "dropped" or "rejected"."""

    place: str
    source: str = ""
    destination: str = ""
    port: int = 0
    answered: bool = False
    """Whether the reply comes back from the address that the packet was sent to."""
    changeable: str = ""


def fate(router, packet):
    came = router.send(packet)
    passed = [s for s in came if not s.is_refusal and s.packet.protocol == packet.protocol]
    if not passed:
        told = any(s.packet.destination == packet.source for s in came)
        return Fate("rejected" if told else "dropped")
    there = passed[0].packet
    if there.place == "self":
        return Fate("self", there.source, "", there.port)
    answers = router.send(there.back(), there.back().frame(answer=True))
    answered = any(s.packet.source == packet.destination and not s.is_refusal for s in answers)
    return Fate(*there[:3], there.port, answered, passed[0].changeable)


def compare(old, new, packets):
    """Yield (packet, fate in the original, fate in the import) for each packet.

    One difference is tolerated: a VIP may drop a packet that the original rejects.
    """
    for packet in packets:
        was = fate(old, packet)
        before = new.counter("inet test local") if was.place == "rejected" else None
        now = fate(new, packet)
        if (
            before is not None
            and now.place == "dropped"
            and new.counter("inet test local") > before
        ):
            now = was
        yield packet, was, now


def _spoken_of(text):
    """Return the addresses and ports that a text mentions, and values next to them."""
    hosts = []
    for word in re.findall(r"\d+\.\d+\.\d+\.\d+(?:/\d+)?|[\da-f]+:[\da-f:]+(?:/\d+)?", text):
        with suppress(ValueError):
            net = ip_network(word, strict=False)
            hosts += [net[min(9, net.num_addresses - 1)], net[net.num_addresses // 2], net[-1] + 1]
    ports = [
        int(n) for n in re.findall(r"(?<![\w./])\d{1,5}(?![\w./])", text) if 1 < int(n) < 65535
    ]
    return hosts, [port + step for port in ports for step in (0, 0, 0, 0, 1, -1)]


def drawn_packets(rng, text, addresses, cluster, families, count):
    """Yield `count` random packets, most of them aimed at a line of the ruleset.

    No packet has a spoofed source or uses a node's own address.
    """
    own = {a.ip: place for place, some in addresses.items() for a in some}
    nets = {
        a.network: place
        for place, some in addresses.items()
        for a in some
        if a.network.num_addresses > 16
    }
    never = {
        a.ip for n in cluster.nodes.values() for p in n.segments.values() for a in p.addresses
    }
    never |= {net[end] for net in nets for end in (0, -1)}
    usual = [
        *own,
        *(net[10] for net in nets),
        *(net[11] for net in nets),
        *map(ip_address, FAR * 3),
    ]
    lines = [found for line in text.splitlines() if any(found := _spoken_of(line))] or [([], [])]

    def place_of(address):
        return next((place for net, place in nets.items() if address in net), "wan")

    def host(named, family):
        pool = rng.choice([named, named, usual, usual, rng.choice(lines)[0]])
        fit = [
            a for a in pool
            if a.version == family and a not in never and a.packed[0] not in (0, 127)
            and not (a.is_multicast or a.is_link_local or a.is_reserved)
        ]  # fmt: skip
        return rng.choice(fit) if fit else host(named, family)

    flows = set()
    while len(flows) < count:
        (hosts, ports), family = rng.choice(lines), rng.choice(families)
        source, destination = host(hosts, family), host(hosts, family)
        if source == destination or (
            source in own and (destination in own or own[source] != place_of(destination))
        ):
            continue
        protocol = rng.choice([6] * 9 + [17] * 6 + [ICMP[family]] * 2 + [50])
        port = rng.choice(
            rng.choice([ports, ports, ports, rng.choice(lines)[1], []]) or USUAL_PORTS
        )
        source_port = rng.choice(ports) if ports and rng.random() < 0.1 else 33_000 + len(flows)
        port, source_port = (
            (port, source_port) if protocol in (6, 17) else (0, source_port * (protocol != 50))
        )
        # Keep the flows distinct even after NAT, so that no packet matches an earlier flow.
        flow = (protocol, frozenset((port, source_port)), source if protocol == 50 else None)
        if flow not in flows:
            flows.add(flow)
            place = "self" if source in own else place_of(source)
            yield Packet(place, str(source), str(destination), protocol, port, source_port)
