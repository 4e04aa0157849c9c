"""Test long random policies with many zones against an oracle that tries rule after rule.

Such policies are split into chains for zones and merged into maps. The oracle predicts the verdict
of each packet, the use of each limit, and each rule's counter. `test_policy_oracle` covers what a
rule can match.
"""

import json
import random
import re
import socket
from collections import Counter
from functools import cache
from ipaddress import ip_address, ip_network
from typing import Any

import pytest

from hafw.config.load import parse_cluster
from hafw.kernel.netns import entered
from hafw.policy.compiler import dispatch, ordering, verdict_maps
from hafw.policy.loader.install import prepare
from hafw.policy.loader.kernel_state import send_ruleset
from tests.support.tap_routers import Packet, gateway

pytestmark = pytest.mark.integration
SEEDS = [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 40))]
RULES = 400
PACKETS = 1500
SEGMENTS = ["wan", *(f"s{number}" for number in range(12))]
TUNNELS = ["tun", "dial"]
PLACES = [*SEGMENTS, *TUNNELS]
ZONES = {place: [place] for place in PLACES if place != "s11"}
ZONES["s1"].append("s11")
BUSY = ("s0", "s1")
"""The zones between which so many rules are drawn that they become maps."""
HOSTS = range(8, 20)
PORTS = range(1, 13)
PROTOCOLS = {"tcp": 6, "udp": 17}
GATEWAY = 1
COUNTER = re.compile(r'counter packets (\d+) bytes [^,\n]*?comment "rules\.(\d+)"')


def address(place, host, family):
    number = PLACES.index(place)
    return f"10.0.{number}.{host}" if family == 4 else f"fd00:0:0:{number + 1}::{host:x}"


def own_addresses(place, host):
    return [f"{address(place, host, 4)}/24", f"{address(place, host, 6)}/64"]


def cluster_of(directory, *, wildcard):
    nodes: dict[str, Any] = {}
    for host, name in enumerate(("gw1", "gw2", "wit"), GATEWAY):
        link = {"device": "sync0", "address": f"10.9.0.{host}/24"}
        nodes[name] = {"id": host, "links": {"sync": link}}
        if name == "wit":
            nodes[name]["role"] = "witness"
            continue
        nodes[name]["segments"] = {
            segment: {"device": f"e{segment}", "addresses": own_addresses(segment, host)}
            for segment in SEGMENTS
        }
    vips = {segment: [address(segment, 254, family) for family in (4, 6)] for segment in SEGMENTS}
    groups = {"main": {"index": 1, "vrid": 1, "order": ["gw1", "gw2"], "vips": vips}}
    devices = {
        "tun": {"device": "tun0", "group": "main"},
        "dial": {"device": "dial*" if wildcard else "dial0", "group": "main"},
    }
    text = json.dumps({"name": "order", "nodes": nodes, "groups": groups, "devices": devices})
    return parse_cluster(directory / "cluster.yaml", text)


@pytest.fixture(scope="module")
def router(tmp_path_factory):
    cluster = cluster_of(tmp_path_factory.mktemp("order"), wildcard=False)
    with gateway(cluster, {name: own_addresses(name, GATEWAY) for name in TUNNELS}) as made:
        yield made


def some_zones(rng, key, wide):
    """Return one side of a rule. `wide` is the share of rules that name more than one zone."""
    if rng.random() > wide:
        return {key: [rng.choice([*ZONES])]}
    several = rng.sample([*ZONES], rng.randint(2, 4))
    return rng.choice([{key: several}, {key: ["any"]}, {f"except_{key}": several}])


def some_addresses(rng, zones):
    place = rng.choice(ZONES.get(rng.choice(zones), PLACES))
    host = rng.choice(HOSTS)
    bits = rng.choice([0, 0, 0, 0, 0, 2, 5])
    return [
        str(ip_network((address(place, host, family), length - bits), strict=False))
        for family, length in ((4, 32), (6, 128))
    ]


def some_rule(rng, wide, *, is_simple):
    """Return a rule. One that `is_simple` can go into a map."""
    rule = some_zones(rng, "from", wide) | some_zones(rng, "to", wide)
    is_busy = rng.random() < 0.35
    if is_busy:
        rule = {"from": [BUSY[0]], "to": [BUSY[1]]}
    if rng.random() < 0.25:
        rule["source"] = some_addresses(rng, rule.get("from", PLACES))
    if not (is_busy or is_simple) and "except_to" not in rule and rng.random() < 0.15:
        rule["to"] = rng.choice([["self"], [*rule["to"], "self"]])
    elif is_busy or is_simple or rng.random() < 0.6:
        key = "except_destination" if not is_simple and rng.random() < 0.05 else "destination"
        rule[key] = some_addresses(rng, rule.get("to", PLACES))
    if rng.random() < 0.97:
        port = rng.choice(PORTS)
        ports = rng.choice([[port]] * 12 + [[port, rng.choice(PORTS)], ["3-4"], ["12-99"]])
        rule[rng.choice([*PROTOCOLS])] = ports
    rule["action"] = rng.choice(["accept", "accept", "drop", "reject"])
    if not is_simple and rng.random() < 0.1:
        rule["action"] = "continue"
    if rng.random() < 0.15:
        rule["log"] = {"group": 9}
    if rng.random() < 0.2:
        rule["limit"] = f"{rng.randint(1, 3)}/day"
    return rule


def some_packet(rng, rule, source_port):
    """Return a first packet that is likely to match a rule, and the place that it is for."""
    family = rng.choice((4, 6))

    def some_end(key, places):
        for _ in range(50):
            place = rng.choice(places)
            host = address(place, rng.choice(HOSTS), family)
            if is_among(host, rule.get(key, [host])):
                break
        return place, host

    came, source = some_end("source", places_of(rule, "from"))
    others = [place for place in places_of(rule, "to") if place != came]
    goes, destination = some_end("destination", others or sorted({*PLACES} - {came}))
    if rng.random() < (0.6 if "self" in rule.get("to", ()) else 0.03):
        goes = "self"
        destination = address(came, GATEWAY, family)
    for _ in range(rng.choice([1, 50, 50, 50])):
        protocol = rng.choice([*PROTOCOLS.values()])
        packet = Packet(came, source, destination, protocol, rng.choice(PORTS), source_port)
        if has_port(rule, packet):
            break
    return packet, goes


def places_of(rule, key):
    return [place for place in PLACES if is_in_zones(rule, key, place)]


def is_in_zones(rule, key, place):
    zones = rule.get(key, ["any"])
    if place == "self":
        return "self" in zones
    if excepted := rule.get(f"except_{key}"):
        zones = ZONES.keys() - excepted
    return "any" in zones or any(place in ZONES.get(zone, ()) for zone in zones)


@cache
def is_in_network(text, network):
    return ip_address(text) in ip_network(network)


def is_among(text, networks):
    return any(is_in_network(text, network) for network in networks)


def has_port(rule, packet):
    for name, protocol in PROTOCOLS.items():
        for ports in rule.get(name, ()):
            first, _, last = str(ports).partition("-")
            if protocol == packet.protocol and int(first) <= packet.port <= int(last or first):
                return True
    return rule.keys().isdisjoint(PROTOCOLS)


def matches(rule, packet, goes):
    return (
        has_port(rule, packet)
        and is_in_zones(rule, "from", packet.place)
        and is_in_zones(rule, "to", goes)
        and ("source" not in rule or is_among(packet.source, rule["source"]))
        and ("destination" not in rule or is_among(packet.destination, rule["destination"]))
        and not is_among(packet.destination, rule.get("except_destination", ()))
    )


def decide(rules, counters, packet, goes):
    """Return the policy's verdict for a packet, and count the packet for the rules that apply."""
    for number, rule in enumerate(rules):
        if not matches(rule, packet, goes):
            continue
        if "limit" in rule and counters[number] == int(rule["limit"].removesuffix("/day")):
            continue
        counters[number] += 1
        if rule["action"] != "continue":
            return rule["action"]
    return "drop"


def kernel_verdict(router, packet, goes):
    frame = packet.frame()
    if goes == "self" and packet.place in SEGMENTS:
        frame = own_mac(router, packet.place) + frame[6:]
    seen = router.send(packet, frame)
    if any(one.packet.place == goes and one.packet[3:] == packet[3:] for one in seen):
        return "accept"
    return "reject" if any(one.is_refusal for one in seen) else "drop"


def own_mac(router, segment):
    with entered(router.space), socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as bound:
        bound.bind((f"e{segment}", 0))
        return bound.getsockname()[4]


def kernel_counters(router):
    """Return the packets of each rule, summed over its nft rules and its elements in maps."""
    counters: Counter[int] = Counter()
    listing = router.nft.text_cmd("list table inet hafw_policy", "the policy")
    for packets, number in COUNTER.findall(listing):
        counters[int(number)] += int(packets)
    return counters


def summed(rules, counters):
    """Add up the counters of the rules that maps may take for each other."""
    sums: Counter[object] = Counter()
    for number, packets in counters.items():
        rule = rules[number]
        is_exact = rule["action"] == "continue" or rule.keys() & {"log", "limit"}
        sums[number if is_exact else rule["action"]] += packets
    return sums


def disagreements(router, directory, seed):
    """Load a seed's policy, send its packets, and describe what differs from the oracle."""
    rng = random.Random(seed)
    merged = seed % 4 != 3
    wide = (0.3, 0.1, 0.03)[seed % 3]
    rules = [some_rule(rng, wide, is_simple=number % 200 < 80) for number in range(RULES)]
    file = directory / "policy.yaml"
    file.write_text(json.dumps({"zones": ZONES, "rules": rules}))
    batch = prepare(cluster_of(directory, wildcard=seed % 2), "gw1", file, merged=merged).batch
    assert b"zones_map_0" in batch
    assert (b"rules_map_0" in batch) == merged
    assert b"zones_hosts_" in batch or not merged or verdict_maps.SPREAD_MIN > 2
    with entered(router.space):
        send_ruleset(batch)
    router.run("conntrack", "--flush")
    wrong = []
    counters: Counter[int] = Counter()
    verdicts = set()
    for source_port in range(20_000, 20_000 + PACKETS):
        packet, goes = some_packet(rng, rng.choice(rules), source_port)
        expected = decide(rules, counters, packet, goes)
        verdicts.add(expected)
        if (found := kernel_verdict(router, packet, goes)) != expected:
            wrong.append(f"{packet}: the verdict is {found}, not {expected}")
    assert verdicts == {"accept", "drop", "reject"}
    counted = kernel_counters(router)
    if merged:
        counted = summed(rules, counted)
        counters = summed(rules, counters)
    miscounted = (counted - counters) | (counters - counted)
    return wrong + [f"{key} has counted {counted[key]}, not {counters[key]}" for key in miscounted]


@pytest.mark.parametrize("seed", SEEDS)
def test_a_long_policy_decides_and_counts_as_rule_after_rule(router, tmp_path, monkeypatch, seed):
    if seed % 5 in (1, 2):
        monkeypatch.setattr(verdict_maps, "MAP_MIN", 2)
    if seed % 3 != 2:
        monkeypatch.setattr(verdict_maps, "SPREAD_MIN", 2)
    if seed % 5 == 1:
        monkeypatch.setattr(ordering, "BLOCK_ITEMS", 50)
        monkeypatch.setattr(ordering, "GROUPS_PASSED_MAX", 4)
    assert disagreements(router, tmp_path, seed)[:10] == []


def test_a_rule_that_overtakes_one_for_more_zones_is_found(router, tmp_path, monkeypatch):
    def stages_by_kind(items):
        return ordering.regroup(item._replace(effect=None) for item in items)

    monkeypatch.setattr(dispatch, "regroup", stages_by_kind)
    assert any("the verdict is" in line for line in disagreements(router, tmp_path, 0))
