"""Compare the verdicts of random `tests` and traces with real packets through two gateways.

A seed determines a policy with mapped prefixes, uplinks and hours, and its tests and traces.
test_policy_oracle.py checks what the kernel does with random rules; here the kernel is the oracle.
The rules tell hosts apart only by zone and family, so a few probes cover all that a test is about.
Real packets meet other times of day because the rules' hours are shifted against the clock.
"""

import json
import random
import re
import time
from collections import defaultdict
from ipaddress import IPv6Address, ip_address, ip_network
from itertools import product
from typing import NamedTuple

import pytest

from hafw.config.document import parse_document
from hafw.features.operations.trace import trace_flow
from hafw.kernel.netns import entered
from hafw.policy.reader import validate_policy
from hafw.policy.testing.run import FailedTestsError, run_tests
from tests.support.two_gateways import (
    CLUSTER,
    FENCE_RULE,
    GATEWAYS,
    NETWORKS,
    ROUTER,
    VIP,
    Probe,
    TablesOn,
    host,
    two_gateways,
)

pytestmark = pytest.mark.integration
SEEDS = [*range(3), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 60))]
TESTS = 60
"""The number of tests in each policy."""

ZONES = {"lan": "lan", "dmz": "dmz", "fibre": "wan", "cable": "wan2"}
INNER = ["lan", "dmz"]
UPLINKS = ["fibre", "cable"]
RECEIVERS = {
    "lan": ["dmz", "self", *UPLINKS],
    "dmz": ["lan", "self", *UPLINKS],
    "fibre": [*INNER, "self"],
}
REMOTE = {4: ip_address("203.0.113.9"), 6: ip_address("2600::9")}
INSIDE = {4: ip_network("10.0.0.0/16"), 6: ip_network("fd00::/48")}
OUTSIDE = {4: ip_network("198.19.0.0/16"), 6: ip_network("2001:db8:9::/48")}
HOURS = ['meta hour "08:00"-"17:00"', 'meta hour != "08:00"-"17:00"', 'meta hour "10:00"-"12:00"']
TIMES = [3, 9, 11]
"""An hour within each part of the day that `HOURS` tell apart."""


class Routing(NamedTuple):
    """The segment of the machines' default route, and whether the uplinks take flows."""

    default: str
    uplinks_up: bool


ROUTINGS = [Routing(*state) for state in product(["wan", "wan2"], [False, True])]


def some_rule(rng):
    sender = rng.choice(list(RECEIVERS))
    rule = {"from": sender, "to": rng.sample(RECEIVERS[sender], rng.randint(1, 2))}
    conditions = {
        rng.choice(["tcp", "udp"]): "1000-1999",
        "source": rng.choice(["0.0.0.0/0", "::/0"]),
        "nft": rng.choice(HOURS),
    }
    rule |= {key: value for key, value in conditions.items() if rng.random() < 0.25}
    return rule | {"action": rng.choice(["accept", "accept", "accept", "drop"])}


def some_policy(rng):
    choices = [*UPLINKS, {"fibre": 1, "cable": 0}, {"fibre": 0, "cable": 1}]
    marks = [{"from": zone, "uplink": rng.choice(choices)} for zone in INNER]
    uplinks = {}
    for name in UPLINKS:
        routers = [str(host(ZONES[name], ROUTER, family)) for family in (4, 6)]
        uplinks[name] = {"segment": ZONES[name], "via": routers}
    maps = {f: {"on": "wan", "inside": str(INSIDE[f]), "outside": str(OUTSIDE[f])} for f in (4, 6)}
    maps[6]["checksum_neutral"] = rng.random() < 0.5
    return {
        "zones": {zone: [segment] for zone, segment in ZONES.items()},
        "rules": [FENCE_RULE, *(some_rule(rng) for _ in range(rng.randint(5, 9)))],
        "uplinks": uplinks,
        "marks": [mark for mark in marks if rng.random() < 0.75],
        "nat": {"netmap": [maps[4]], "nptv6": [maps[6]]},
    }


def mapped(policy, address):
    """Return the outside address of a host (RFC 6296, section 3.2, if checksum-neutral)."""
    inside = int(INSIDE[address.version][0])
    outside = OUTSIDE[address.version][int(address) - inside]
    if address.version == 4 or not policy["nat"]["nptv6"][0]["checksum_neutral"]:
        return outside
    subnet = int(address) >> 64 & 0xFFFF
    adjusted = (subnet + inside - int(OUTSIDE[6][0])) % 0xFFFF
    return IPv6Address(int(outside) + (adjusted - subnet << 64))


def some_receivers(rng, policy, sender, expect):
    """Return the keys that name a test's receivers, and addresses that stand for all of them."""
    family = rng.choice([4, 6])
    segment = rng.choice(INNER)
    kind = rng.choice(["zone", "zone", "gateways", "map" if sender == "fibre" else "zone"])
    if kind == "gateways":
        # A failover swaps the roles, so a refusal is about both gateways.
        numbers = rng.choice([[1], [2], [1, 2]]) if expect == "accepted" else [1, 2]
        addresses = [host(segment, number, family) for number in numbers]
        return {"destination": list(map(str, addresses))}, addresses
    if kind == "map" and expect == "refused":
        hosts = [host(s, number, family) for s, number in product(INNER, [1, 2, 10, VIP])]
        return {"destination": str(OUTSIDE[family])}, [mapped(policy, one) for one in hosts]
    if kind == "map":
        address = mapped(policy, host(segment, 10, family))
        length = ip_network(NETWORKS[segment][family]).prefixlen
        return {"destination": str(ip_network((address, length), strict=False))}, [address]
    zone = rng.choice([zone for zone in RECEIVERS[sender] if zone != "self"])
    addresses = [host(ZONES[zone], 10, 4), host(ZONES[zone], 10, 6)]
    return {"to": zone}, addresses + (list(REMOTE.values()) if zone in UPLINKS else [])


def some_test(rng, policy, port):
    """Return a test and its probes. With a port of its own, it is no exception to another test."""
    sender = rng.choice(list(RECEIVERS))
    protocol = rng.choice(["tcp", "udp"])
    expect = rng.choice(["accepted", "refused"])
    keys, destinations = some_receivers(rng, policy, sender, expect)
    probes = []
    for destination in destinations:
        sources = [host(ZONES[sender], 10, destination.version)]
        if sender in UPLINKS:
            sources.append(REMOTE[destination.version])
        probes += [Probe(ZONES[sender], one, destination, protocol, port) for one in sources]
    return {"from": sender, **keys, protocol: port, "expect": expect}, probes


def as_if_at(hour, policy):
    """Return a policy's text with its hours shifted, so that the present acts as `hour`."""
    now = time.localtime()

    def shifted(written):
        return f"{(int(written[1]) - hour + now.tm_hour) % 24:02}:{now.tm_min:02}"

    return re.sub(r'(?<=")(\d\d):00(?=\\")', shifted, json.dumps(policy))


def real_arrivals(pair, policy, probes, file):
    """Return where each probe arrives at some time of day, for each routing."""
    found = defaultdict(set)
    for hour in TIMES:
        file.write_text(as_if_at(hour, policy))
        pair.load(file)
        for routing in ROUTINGS:
            pair.route(routing.default, down=() if routing.uplinks_up else ("wan", "wan2"))
            for probe, place in zip(probes, pair.destinations(probes), strict=True):
                found[probe, routing] |= {place} - {None}
    return found


def really_holds(test, probes, arrivals):
    """Return whether real packets do what a test expects."""
    segment = ZONES.get(test.get("to"))
    if test["expect"] == "refused":
        places = set().union(*(arrivals[key] for key in product(probes, ROUTINGS)))
        return segment not in places if segment else not places
    routings = [
        routing for routing in ROUTINGS if routing.uplinks_up or routing.default == segment
    ]
    return all(arrivals[key] for key in product(probes, routings))


def failed_tests(policy):
    """Return the messages of the tests that hafw reports as failed, by their paths."""
    document = parse_document("policy.yaml", json.dumps(policy))
    try:
        run_tests(document, validate_policy(document, CLUSTER), CLUSTER)
    except FailedTestsError as error:
        return {problem.path: problem.message for problem in error.problems}
    return {}


@pytest.fixture(scope="module")
def pair():
    with two_gateways() as made:
        yield made


def drawn(seed):
    """Return a seed's random source, its policy, and the policy's tests with their probes."""
    rng = random.Random(seed)
    policy = some_policy(rng)
    return rng, policy, [some_test(rng, policy, 1000 + number) for number in range(TESTS)]


@pytest.mark.parametrize("seed", SEEDS)
def test_a_test_passes_exactly_if_real_packets_do_what_it_expects(pair, seed, tmp_path):
    _, policy, tests = drawn(seed)
    every_probe = [probe for _, probes in tests for probe in probes]
    arrivals = real_arrivals(pair, policy, every_probe, tmp_path / "policy.yaml")
    failed = failed_tests(policy | {"tests": [test for test, _ in tests]})
    wrong = []
    for number, (test, probes) in enumerate(tests):
        message = failed.get(f"tests.{number}")
        if really_holds(test, probes, arrivals) != (message is None):
            wrong.append(f"{test}: {message or 'passes'}, unlike real packets")
    assert not wrong, "\n".join([*wrong, json.dumps(policy)])
    assert 0 < len(failed) < TESTS


@pytest.mark.parametrize("seed", [SEEDS[0], *SEEDS[3:]])
def test_a_trace_ends_where_the_real_packet_does(pair, seed, tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    rng, policy, tests = drawn(seed)
    file = tmp_path / "policy.yaml"
    file.write_text(as_if_at(rng.choice(TIMES), policy))
    pair.load(file)
    pair.route(rng.choice(["wan", "wan2"]))
    probes = [probe for _, its_probes in tests for probe in its_probes]
    probes += [probe._replace(protocol="ping") for probe in probes[::5]]
    for probe in [probe for probe in probes if probe.segment in INNER]:
        probes.append(probe._replace(destination=host(probe.segment, 2, probe.source.version)))
    places = dict(zip(probes, pair.destinations(probes), strict=True))
    chosen = {}
    for probe in rng.sample(probes, len(probes)):
        is_for_backup = probe.destination.packed[-1] == GATEWAYS["gw2"]
        is_direct = probe.destination in ip_network(NETWORKS[probe.segment][probe.source.version])
        chosen[places[probe], is_for_backup and probe.protocol == "udp", is_direct] = probe
    for (real_place, _, is_direct), probe in chosen.items():
        node = "gw1" if is_direct and real_place == "gw2" else rng.choice(list(GATEWAYS))
        with entered(pair.spaces[node]):
            tables = TablesOn(node, pair.tables)
            row = trace_flow(tables, probe.packet(1000), way=probe.segment, file=file)
        place = {"delivered": row["node"], "forwarded": row["out"]}.get(row["verdict"])
        if place in NETWORKS and row["nat_dst"] == str(host(place, 2, probe.source.version)):
            place = "forwarded to gw2" if is_direct else "gw2"
        assert place == places[probe], f"{probe} on {node}: {row['why']}\n{file.read_text()}"
