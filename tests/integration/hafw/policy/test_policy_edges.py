"""Test random policies on two gateways against the manual, with the packets that rules forget.

A seed draws the rules, each kind of NAT, competing routes and the packets. These have true or
forged sources, enter at segments, a tunnel, a management port or an undeclared interface, and go
to hosts and to every address of both gateways. `test_policy_oracle` covers what a rule can match.
"""

import json
import random
from contextlib import ExitStack, contextmanager, suppress
from itertools import product
from typing import Any

import pytest

from hafw.base.errors import ConfigError
from hafw.base.flow import OPEN_MARK
from hafw.config.load import parse_cluster
from hafw.kernel.netns import entered
from hafw.policy.loader.install import prepare
from hafw.policy.loader.kernel_state import send_ruleset
from tests.support.policy_model import (
    ACTIVE,
    BACKUP,
    FAMILIES,
    GATEWAYS,
    LINK,
    MANAGEMENT,
    NETWORKS,
    PLACES,
    SEGMENTS,
    SERVICES,
    TUNNEL,
    UNDECLARED,
    VIP,
    ZONES,
    Arrival,
    Model,
    Probe,
    address,
    family_of,
    network,
    subnet,
)
from tests.support.policy_namespaces import VIRTUAL_MAC, _sum
from tests.support.policy_packets import split_by_zones
from tests.support.tap_routers import ECHO, ICMP, Packet, Router

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]
POLICIES = 30
PROBES = 1000
"""The number of packets for each policy."""
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 4))]
OWN_MAC = bytes.fromhex("020000000099")
HOSTS = (10, 20)
"""A host outside `subnet`, and one inside."""
HOST_NETWORKS = [name for name in NETWORKS if name != LINK]
STEPS = (
    *("forged", "misrouted", "peer", TUNNEL, MANAGEMENT, UNDECLARED),
    *("dnat", "redirect", "snat", "masquerade", "hairpin"),
)
"""What each seed must meet in both families."""


def both(name, host):
    return [address(name, host, family) for family in FAMILIES]


def own_addresses(place, host):
    return [f"{address(place, host, 4)}/24", f"{address(place, host, 6)}/64"]


def cluster_text():
    nodes: dict[str, Any] = {}
    for name, host in (GATEWAYS | {"wit": 9}).items():
        link = {"device": f"{LINK}0", "address": own_addresses(LINK, host)[0]}
        nodes[name] = {"id": host, "links": {LINK: link}}
    nodes["wit"]["role"] = "witness"
    for name, host in GATEWAYS.items():
        nodes[name]["segments"] = {
            segment: {"device": f"{segment}0", "addresses": own_addresses(segment, host)}
            for segment in SEGMENTS
        }
    vips = {segment: both(segment, VIP) for segment in SEGMENTS}
    groups = {"main": {"index": 1, "vrid": 1, "order": [*GATEWAYS], "vips": vips}}
    devices = {
        TUNNEL: {"device": f"{TUNNEL}0", "group": "main"},
        MANAGEMENT: {"device": f"{MANAGEMENT}0"},
    }
    return json.dumps({"name": "edges", "nodes": nodes, "groups": groups, "devices": devices})


def build_gateway(stack, name):
    router = Router(stack, {place: f"{place}0" for place in PLACES})
    lines = []
    for place in PLACES:
        lines.append(f"link set dev {place}0 address {OWN_MAC.hex(':')}")
        addresses = own_addresses(place, GATEWAYS[name])
        lines += [f"address add {own} dev {place}0 metric 100" for own in addresses]
    for segment in SEGMENTS:
        mac = VIRTUAL_MAC.hex(":")
        lines.append(f"link add hv1-{segment} link {segment}0 address {mac} up type macvlan")
        vips = both(segment, VIP)
        lines += [f"address add {vip} dev hv1-{segment} noprefixroute" for vip in vips]
    for family in FAMILIES:
        lines.append(f"route add default via {address('wan', 100, family)}")
        branch = network("branch", family)
        lines.append(f"route add {branch} via {address('lan', 100, family)} metric 100")
    router.ip(*lines)
    if name == ACTIVE:
        router.nft.text_cmd(
            f"""table inet test {{
                chain gate {{
                    type filter hook prerouting priority -999;
                    iifname {TUNNEL}0 meta mark set {OPEN_MARK};
                }}
            }}""",
            "what stands in for the open gate",
        )
    router.wait_for_addresses()
    return router


def frame_of(probe, packet):
    frame = bytearray(packet.frame())
    frame[:6] = VIRTUAL_MAC if probe.virtual else OWN_MAC
    if probe.family == 6:
        frame[21] = probe.ttl
    else:
        frame[22] = probe.ttl
        frame[24:26] = _sum(frame[14:24] + frame[26:34])
    return bytes(frame)


def is_probe(seen, packet):
    """Return True for the packet itself, translated or not, and False for an answer to it."""
    if (seen.packet.protocol, seen.packet.source_port) != (packet.protocol, packet.source_port):
        return False
    return packet.protocol != ICMP[packet.family] or seen.text[0] == ECHO[packet.family][0]


class Gateways:
    """An ACTIVE gateway and a BACKUP without daemons, and the wires between them."""

    def __init__(self, stack, directory):
        self._file = directory / "policy.yaml"
        self._cluster = parse_cluster(directory / "cluster.yaml", cluster_text())
        self._routers = {name: build_gateway(stack, name) for name in GATEWAYS}
        self._source_ports = iter(range(10_000, 65_536))

    def load(self, policy):
        self._file.write_text(json.dumps(policy))
        for name, router in self._routers.items():
            batch = prepare(self._cluster, name, self._file).batch
            with entered(router.space):
                send_ruleset(batch)

    @contextmanager
    def routing(self, detours):
        routes = []
        for prefix, place in detours.items():
            route = f"{prefix} dev {place}0 metric 1"
            family = family_of(prefix)
            if prefix == network("branch", family):
                route += f" via {address('lan', 100, family)}"
            routes.append(route)
        for router in self._routers.values():
            router.ip(*(f"route add {route}" for route in routes))
        yield
        for router in self._routers.values():
            router.ip(*(f"route del {route}" for route in reversed(routes)))

    def arrival(self, probe):
        """Send a probe as a new flow, and return where it ends, or None."""
        protocol = {"tcp": 6, "udp": 17, "icmp": ICMP[probe.family]}[probe.protocol]
        ports = (probe.port, next(self._source_ports))
        packet = Packet(probe.place, probe.source, probe.destination, protocol, *ports)
        return self._follow(probe.gateway, packet, frame_of(probe, packet))

    def _follow(self, name, packet, frame):
        for seen in self._routers[name].send(packet, frame):
            if not is_probe(seen, packet):
                continue
            left = seen.packet
            if left.place == "self":
                return Arrival(name, left.source, "", left.port)
            for peer, host in GATEWAYS.items():
                if left.destination in both(left.place, host):
                    return self._follow(peer, left, OWN_MAC + frame[6:14] + seen.head + seen.text)
            return Arrival(left.place, left.source, left.destination, left.port)
        return None


@pytest.fixture
def gateways(tmp_path):
    with ExitStack() as stack:
        yield Gateways(stack, tmp_path)


def some(rng, items, most=2):
    return rng.sample(list(items), rng.randint(1, most))


def some_prefixes(rng):
    found = []
    for name in some(rng, HOST_NETWORKS, 4):
        for family in some(rng, FAMILIES):
            prefix_of = rng.choice([network, network, subnet])
            found.append(prefix_of(name, family))
    return found


def some_limits(rng, *keys):
    return {key: some_prefixes(rng) for key in keys if rng.random() < 0.15}


def some_rule(rng):
    rule = some_limits(rng, "source", "destination", "except_source", "except_destination")
    rule["from"] = some(rng, ["any", *ZONES], 3)
    rule["to"] = some(rng, ["any", *ZONES], 3)
    if rng.random() < 0.4:
        rule["to"][0] = "self"
    if rng.random() < 0.4:
        rule["services"] = some(rng, SERVICES, 3)
    rule["action"] = rng.choice(["accept", "accept", "accept", "drop", "reject"])
    return rule


def some_port_forward(rng):
    four, six = both(rng.choice(["lan", "dmz"]), rng.choice([*HOSTS, *HOSTS, VIP]))
    protocols = rng.choice([["tcp"], ["tcp", "udp"]])
    port = 53 if "udp" in protocols else rng.choice([22, 80])
    return some_limits(rng, "source", "except_source") | {
        "on": some(rng, SEGMENTS, 3),
        "protocol": protocols,
        "ports": some(rng, [22, 53, 80, 123], 3),
        "to": some(rng, [f"{four}:{port}", f"[{six}]:{port}"]),
    }


def some_source_nat(rng):
    zones = {"from": some(rng, [*SEGMENTS, TUNNEL], 3), "to": some(rng, SEGMENTS)}
    return zones | some_limits(rng, "source", "except_destination")


def some_mapping(rng, family):
    inside = rng.choice(["lan", "dmz"])
    return {
        "on": rng.choice([["wan"], ["wan", inside], ["wan", TUNNEL]]),
        "inside": subnet(inside, family),
        "outside": subnet("public", family),
    }


def some_policy(rng):
    routed = {"destination": both("public", 10), "on": some(rng, ["wan", "lan", TUNNEL])}
    candidates = {
        "dnat": [some_port_forward(rng), some_port_forward(rng) | routed],
        "redirect": [some_port_forward(rng)],
        "netmap": [some_mapping(rng, 4)],
        "nptv6": [some_mapping(rng, 6)],
        "snat": [some_source_nat(rng) | {"to": ["wan"], "address": both("public", 99)}],
        "masquerade": [some_source_nat(rng)],
    }
    nat = {}
    for kind, entries in candidates.items():
        nat[kind] = [entry for entry in entries if rng.random() < 0.5]
    rules = [some_rule(rng) for _ in range(rng.randint(2, 7))]
    if rng.random() < 0.3:
        rules.append({"to": some(rng, ["any", "self"]), "action": "accept"})
    return {
        "zones": {name: [name] for name in ZONES},
        "ssh_from": some_prefixes(rng),
        "rules": rules,
        "nat": nat,
    }


def load_some_policy(rng, gateways):
    """Draw policies until one is valid. A rule whose addresses share no family is refused."""
    for _ in range(50):
        policy = some_policy(rng)
        with suppress(ConfigError):
            gateways.load(policy)
            return policy
    pytest.fail("every policy is refused")


def some_detours(rng):
    """Return routes that take all or a part of a segment's network through another interface."""
    detours = {}
    for segment, family in product(SEGMENTS, FAMILIES):
        if rng.random() < 0.2:
            prefix = rng.choice([network, subnet])(segment, family)
            others = [place for place in (*ZONES, UNDECLARED) if place != segment]
            detours[prefix] = rng.choice(others)
            if prefix == network("lan", family) and detours[prefix] not in SEGMENTS:
                detours[network("branch", family)] = detours[prefix]  # Its router is on the LAN.
    return detours


def some_destination(rng, gateway, place, family):
    places = [name for name in PLACES if name != LINK or family == 4]
    candidates = [
        (rng.choice(HOST_NETWORKS), rng.choice(HOSTS)),
        ("public", rng.choice(HOSTS)),
        (rng.choice(SEGMENTS), VIP),
        (rng.choice(places), rng.choice([*GATEWAYS.values()])),
        (place, GATEWAYS[gateway]),
    ]
    [(name, host)] = rng.choices(candidates, weights=(4, 2, 2, 4, 1))
    return address(name, host, family)


def some_probe(rng):
    family = rng.choice(FAMILIES)
    gateway = BACKUP if rng.random() < 0.2 else ACTIVE
    place = rng.choice([*SEGMENTS, *ZONES, UNDECLARED])
    # The BACKUP's gate drops frames for the virtual MAC before the policy sees them.
    virtual = gateway == ACTIVE and place in SEGMENTS and rng.random() < 0.8
    home = place
    if rng.random() < 0.4:
        home = rng.choice([*SEGMENTS, TUNNEL, "branch", "internet"])
    source = address(home, rng.choice(HOSTS) + rng.choice([0, 1]), family)
    destination = some_destination(rng, gateway, place, family)
    protocol, port = rng.choice(rng.choice([*SERVICES.values()]))
    ttl = rng.choice([64, 64, 254, 255])
    return Probe(gateway, place, virtual, source, destination, protocol, port, ttl)


@pytest.mark.parametrize("seed", SEEDS)
def test_packets_at_the_edges_arrive_where_the_manual_says(gateways, seed):
    rng = random.Random(seed)
    steps = set()
    for number in range(POLICIES):
        with split_by_zones(number % 2):
            policy = load_some_policy(rng, gateways)
        model = Model(policy, some_detours(rng))
        wrong = []
        with gateways.routing(model.detours):
            for _ in range(PROBES):
                probe = some_probe(rng)
                expected = model.arrival(probe)
                found = gateways.arrival(probe)
                if found != expected:
                    wrong.append(f"{probe}\n  manual: {expected}\n  kernel: {found}")
        assert not wrong, "\n".join([json.dumps(model.policy), str(model.detours), *wrong[:10]])
        steps |= model.steps
    assert steps >= {*product(STEPS, FAMILIES), ("netmap", 4), ("nptv6", 6)}
