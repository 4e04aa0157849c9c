"""Test that following a warning's advice ends the warning, and stops the packets in the kernel."""

import itertools
import json
import re

import pytest

from hafw.config.document import parse_document
from tests.support.network import ip
from tests.support.policy_namespaces import SERVER, VIP_LAN, VIP_WAN, datagram
from tests.support.policy_packets import load, passing, udp

pytestmark = [
    pytest.mark.integration,
    pytest.mark.gate("policy"),
    pytest.mark.usefixtures("afresh"),
]
FRIEND = ["192.0.2.11", "2001:db8:1::11"]
STRANGER = ["192.0.2.12", "2001:db8:1::12"]
SOURCE_PORTS = itertools.count(30000)


def parsed(keys):
    return parse_document("advice", f"entry: {{{keys.strip('{}')}}}").value["entry"]


def advice(site, rules, *forwards):
    """Load a policy, and return the quoted parts of its first warning, or None without one."""
    text = f"rules: {json.dumps(rules)}\nnat: {json.dumps({'dnat': forwards})}"
    for warning in load(site, text, asks_model=True).warnings:
        assert re.search(r"is on line [23]\)$", warning)
        return re.findall("`(.*?)`", warning)
    return None


def passed(site, sources, destinations, port=2222):
    """Send one datagram in each IP version, and return how many are forwarded."""
    packets = []
    for family, source in zip((4, 6), sources, strict=True):
        ends = source, destinations[family]
        packets.append((*ends, 17, datagram(family, *ends, next(SOURCE_PORTS), port, b"")))
    return len(passing(site, packets))


@pytest.fixture
def forward():
    """A port forward that leads from the LAN to the WAN, because `passing` sends from the LAN."""
    return parsed(
        f"on: lan, protocol: udp, ports: 2222, to: ['{SERVER[4]}:22', '[{SERVER[6]}]:22']"
    )


@pytest.mark.parametrize(
    "keys",
    [
        f"action: accept, source: {FRIEND}, udp: 22",
        f"action: accept, except_source: {STRANGER}, udp: 22",
        f"action: accept, source: {FRIEND}, to: self, udp: 2222",
        f"action: drop, except_source: {FRIEND}, udp: 2222",
        f"action: drop, except_source: {FRIEND}, to: self, destination: {VIP_LAN[4]}, udp: 2222",
        f"action: drop, except_source: {FRIEND}, destination: {VIP_LAN[4]}, udp: 2222",
        f"action: drop, except_source: {FRIEND}, destination: {SERVER[4]}, udp: 22",
    ],
)
def test_the_advice_keeps_a_stranger_from_a_port_forward(site, forward, keys):
    rule = parsed(f"from: lan, {keys}")
    change = parsed(advice(site, [rule], forward)[0])
    assert passed(site, STRANGER, VIP_LAN)
    (forward if rule["action"] == "accept" else rule).update(change)
    assert advice(site, [rule], forward) is None
    assert passed(site, STRANGER, VIP_LAN) == 0
    assert passed(site, FRIEND, VIP_LAN) == 2


@pytest.mark.parametrize("port", [22, 2222])
def test_the_advice_limits_the_rate_of_a_port_forward(site, forward, port):
    rule = parsed(f"from: lan, udp: {port}, limit: 2/day, action: accept")
    change, drop = map(parsed, advice(site, [rule], forward))
    assert [passed(site, FRIEND, VIP_LAN) for _ in range(2)] == [2, 2]
    assert advice(site, [rule | change, drop], forward) is None
    assert [passed(site, FRIEND, VIP_LAN) for _ in range(2)] == [2, 0]


@pytest.mark.parametrize(
    "keys",
    [
        "action: accept, except_destination: [198.51.100.0/24]",
        "action: accept, except_source: ['2001:db8:1::/64']",
        "action: drop, destination: [198.51.0.0/16]",
        "action: drop, source: [192.0.2.0/24], destination: [198.51.100.0/24]",
    ],
)
def test_the_advice_closes_the_other_family(site, keys):
    rules = [parsed(f"from: lan, {keys}")]
    if "drop" in keys:
        rules.append(parsed("from: lan, action: accept"))
    quoted = advice(site, rules)
    assert len(passing(site, [udp(4, 1), udp(6, 1)])) == 1
    for networks, key in zip(quoted[::2], quoted[1::2], strict=True):
        rules[0][key] += parsed(f"{key}: {networks}")[key]
    assert advice(site, rules) is None
    assert passing(site, [udp(4, 1), udp(6, 1)]) == []


def test_the_advice_closes_an_undeclared_interface(site):
    hosts = {4: "198.18.9.10", 6: "2001:db8:9::10"}
    ip(site.gateway, "link add extra0 up type veth peer name extra1")
    ip(site.gateway, "link set extra1 up")
    for host in hosts.values():
        ip(site.gateway, f"route add {host} dev extra0")
    drop = parsed("from: lan, action: drop")
    accept = parsed("action: accept")
    change = parsed(advice(site, [drop, accept])[0])
    assert passed(site, FRIEND, hosts) == 2
    assert advice(site, [drop, accept | change]) is None
    assert passed(site, FRIEND, hosts) == 0


def test_the_advice_returns_a_port_to_the_gateway(site):
    rules = [parsed("from: lan, to: self, services: dns, action: accept")]
    hairpin = parsed(
        "on: [wan, lan], protocol: udp, ports: 53, to: [192.0.2.20, '2001:db8:1::20']"
    )
    change = parsed(advice(site, rules, hairpin)[0])
    assert passed(site, FRIEND, VIP_LAN, 53) == 2
    assert advice(site, rules, hairpin | change) is None
    assert passed(site, FRIEND, VIP_LAN, 53) == 0
    assert passed(site, FRIEND, VIP_WAN, 53) == 2
