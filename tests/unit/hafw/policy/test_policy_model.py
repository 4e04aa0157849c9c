"""Test what policy.yaml accepts, and the error messages for what it refuses."""

from __future__ import annotations

import copy
import json
from ipaddress import ip_address
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hafw.base.errors import ConfigError
from hafw.config.document import parse_document
from hafw.config.load import load_cluster
from hafw.policy.lint.warnings import policy_warnings
from hafw.policy.reader import load_policy, policy_file, validate_policy
from hafw.policy.schema.fields import _parse_target, merge_ranges
from hafw.policy.schema.model import Nat, Policy
from tests.support.paths import ROOT

CLUSTER = load_cluster(ROOT / "hafw/lab/cluster.yaml")
HEAD = "zones: {lan: [lan], wan: [wan]}\n"


def policy(text):
    return validate_policy(parse_document("p.yaml", HEAD + text), CLUSTER)


def refused(text):
    with pytest.raises(ConfigError) as caught:
        policy(text)
    return str(caught.value).splitlines()


def test_the_lab_policy_says_what_the_lab_promises():
    file = policy_file(ROOT / "hafw/lab/cluster.yaml", CLUSTER)
    lab = load_policy(file, CLUSTER)
    assert {name: list(ports) for name, ports in lab.helpers.items()} == {
        "ftp": [(21, 21)],
        "tftp": [(69, 69)],
    }
    (dnat,) = lab.nat.dnat
    assert dnat.protocol == ["tcp", "udp"]
    assert [str(target) for target in dnat.to] == ["192.0.2.20:8080", "[2001:db8:1::20]:8080"]


def test_one_item_may_stand_for_a_list():
    one = policy("rules: [{from: lan, to: wan, services: http, source: 192.0.2.7, action: drop}]")
    many = policy(
        "rules: [{from: [lan], to: [wan], services: [http], source: [192.0.2.7], action: drop}]"
    )
    assert one == many


def test_a_policy_survives_its_own_json():
    lab = load_policy(ROOT / "hafw/lab/policy.yaml", CLUSTER)
    text = lab.model_dump_json(by_alias=True, exclude_none=True)
    assert Policy.model_validate_json(text, strict=True) == lab


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (
            "rules: [{from: lan, to: wam, action: accept}]",
            "p.yaml:2: rules.0.to: no zone is named wam; did you mean wan? (got wam)",
        ),
        (
            "rules: [{from: dmz, action: accept}]",
            "p.yaml:2: rules.0.from: no zone is named dmz; there are any, lan, self, wan "
            "(got dmz)",
        ),
        (
            "rules: [{services: htpp, action: accept}]",
            "p.yaml:2: rules.0.services: no service is named htpp; did you mean http? (got htpp)",
        ),
        (
            "rules: [{action: allow}]",
            "p.yaml:2: rules.0.action: must be one of accept, drop, reject, continue (got allow)",
        ),
        (
            "rules: [{action: drop, sync: never}]",
            "p.yaml:2: rules.0.sync: a rule that does not accept leaves nothing to replicate "
            "(got never)",
        ),
        (
            "rules: [{to: self, action: accept, sync: delayed}]",
            "p.yaml:2: rules.0.sync: flows of the node itself are never replicated (got delayed)",
        ),
        (
            "rules: [{action: accept, sync: later}]",
            "p.yaml:2: rules.0.sync: must be one of always, delayed, never (got later)",
        ),
        (
            "rules: [{form: lan, action: drop}]",
            "p.yaml:2: rules.0.form: the key is not known; did you mean from?",
        ),
        (
            "rules:\n- {action: drop}\n- {source: 192.0.2.1/24, action: drop}",
            "p.yaml:4: rules.1.source: has host bits set; write 192.0.2.0/24 or the address "
            "without a prefix length (got 192.0.2.1/24)",
        ),
        (
            "rules: [{source: example.net, action: drop}]",
            "p.yaml:2: rules.0.source: must be an IPv4 or IPv6 address or network; put a host "
            "name into a list under addresses (got example.net)",
        ),
        (
            "rules: [{source: 192.0.2.1, destination: '2001:db8::1', action: drop}]",
            "p.yaml:2: rules.0: source, destination and services have no address family in common",
        ),
        (
            "services: {echo4: {icmp: [echo-request]}}\n"
            "rules: [{source: '::1', services: echo4, action: drop}]",
            "p.yaml:3: rules.0: source, destination and services have no address family in common",
        ),
        (
            "rules: [{from: self, to: self, action: drop}]",
            "p.yaml:2: rules.0.to: from self to self never leaves the node (got self)",
        ),
        (
            "services: {web: {tcp: [80-]}}",
            "p.yaml:2: services.web.tcp.0: must be a port between 1 and 65535 or a range such as "
            "5000-5010 (got 80-)",
        ),
        (
            "services: {web: {tcp: [90-80]}}",
            "p.yaml:2: services.web.tcp.0: the range ends before it begins; write 80-90 "
            "(got 90-80)",
        ),
        (
            "services: {web: {}}",
            "p.yaml:2: services.web: a service needs at least one of tcp, udp, sctp, icmp, "
            "icmpv6, protocols",
        ),
        (
            "helpers: {ftp: [0]}",
            "p.yaml:2: helpers.ftp.0: must be a port between 1 and 65535 or a range such as "
            "5000-5010 (got 0)",
        ),
        (
            "helpers: {rtsp: [554]}",
            "p.yaml:2: helpers.rtsp: must be one of amanda, ftp, h323, irc, netbios-ns, pptp, "
            "sane, sip, snmp, snmp-trap, tftp",
        ),
        (
            "nat: {masquerade: [{from: self, to: wan}]}",
            "p.yaml:2: nat.masquerade.0.from: the node's own packets are not translated "
            "(got self)",
        ),
        (
            "nat: {snat: [{from: lan, to: wan, address: 198.51.100.1}]}",
            "p.yaml:2: nat.snat.0.address.0: this is gw1's own address and would be lost in "
            "a failover; use a VIP",
        ),
        (
            "nat: {snat: [{from: lan, to: wan, address: 192.0.2.254}]}",
            "p.yaml:2: nat.snat.0.address.0: 192.0.2.254 is a VIP of another segment",
        ),
        (
            "nat: {snat: [{from: lan, to: wan, address: [198.51.100.9, 198.51.100.8]}]}",
            "p.yaml:2: nat.snat.0.address: more than one IPv4 address; a pool is a range: "
            "FIRST-LAST",
        ),
        (
            "nat: {snat: [{from: lan, to: wan, source: 192.0.2.9, address: '2001:db8:2::fe'}]}",
            "p.yaml:2: nat.snat.0.address.0: source or destination has no address of this family",
        ),
        (
            "nat: {dnat: [{on: wan, ports: 80, to: 192.0.2.20, vip: 198.51.100.9}]}",
            "p.yaml:2: nat.dnat.0.vip.0: not a VIP there; the VIPs are 198.51.100.254, "
            "2001:db8:2::fe",
        ),
        (
            "nat: {dnat: [{on: wan, ports: 80, to: '2001:db8:1::20', vip: 198.51.100.254}]}",
            "p.yaml:2: nat.dnat.0.to.0: there is no IPv6 VIP to translate",
        ),
        (
            "nat: {dnat: [{on: wan, ports: [80, 81], to: '192.0.2.20:8080'}]}",
            "p.yaml:2: nat.dnat.0.to.0: a port is given, so ports must be a single port",
        ),
        (
            "nat: {dnat: [{on: wan, ports: 80, to: 'web:80'}]}",
            "p.yaml:2: nat.dnat.0.to: must be address or address:port, such as 192.0.2.20:8080 "
            'or [2001:db8::20]:8080 (got "web:80")',
        ),
        (
            "nat: {dnat: [{on: wna, ports: 80, to: 192.0.2.20}]}",
            "p.yaml:2: nat.dnat.0.on: no segment is named wna; did you mean wan? (got wna)",
        ),
    ],
)
def test_what_is_refused(text, said):
    assert said in refused(text)


FULL: dict[str, Any] = {
    "zones": {"lan": ["lan"], "wan": ["wan"]},
    "services": {"all": {"tcp": [80], "udp": [80], "sctp": [80], "icmp": ["any"],
                         "icmpv6": ["any"], "protocols": ["gre"]}},
    "rules": [{"from": ["lan"], "to": ["wan"], "source": ["192.0.2.7"],
               "destination": ["198.51.100.7"], "services": ["all"], "action": "accept",
               "log": True, "counter": True, "sync": "never", "comment": "x",
               "limit_per_source": "5/minute",
               "nft": [{"limit": {"rate": 1, "per": "second"}}]}],
    "nat": {
        "snat": [{"from": ["lan"], "to": ["wan"], "source": ["192.0.2.7"],
                  "destination": ["198.51.100.7"], "address": ["198.51.100.254"],
                  "comment": "x"}],
        "masquerade": [{"from": ["lan"], "to": ["wan"], "source": ["192.0.2.0/24"],
                        "destination": ["0.0.0.0/0"], "except_destination": ["10.0.0.0/8"],
                        "comment": "x"}],
        "dnat": [{"on": ["wan"], "vip": ["198.51.100.254"], "source": ["198.51.100.0/24"],
                  "protocol": ["tcp"], "ports": [80], "to": ["192.0.2.20"], "sync": "never",
                  "comment": "x"}],
        "redirect": [{"on": ["lan"], "source": ["192.0.2.0/24"], "protocol": ["udp"],
                      "except_destination": ["198.51.100.7"], "ports": [53], "to": ["192.0.2.20"],
                      "sync": "never", "comment": "x"}],
    },
    "clamp_mss": True,
    "addresses": {"office": ["192.0.2.7"]},
    "log_refused": True,
    "helpers": {"ftp": [21]},
    "ssh_from": ["192.0.2.0/24"],
}  # fmt: skip


def paths(value, path=()):
    """Yield the path of every nested value, without descending into `nft` keys."""
    items = value.items() if isinstance(value, dict) else enumerate(value)
    for key, inner in items:
        yield (*path, key)
        if isinstance(inner, dict | list) and key != "nft":
            yield from paths(inner, (*path, key))


def with_value(path, value):
    made = copy.deepcopy(FULL)
    here = made
    for part in path[:-1]:
        here = here[part]  # type: ignore[index]
    here[path[-1]] = value  # type: ignore[index]
    return made


MAY_BE: dict[str, list[Any] | None] = {"comment": None} | {
    key: []
    for key in (
        "rules",
        "ssh_from",
        "nft",
        "snat",
        "masquerade",
        "dnat",
        "redirect",
        "office",
        *FULL["services"]["all"],
    )
}
"""The keys that may be empty, because for them empty means *none* and not *all*."""


@pytest.mark.system
@pytest.mark.parametrize("path", list(paths(FULL)), ids=lambda p: ".".join(map(str, p)))
@pytest.mark.parametrize("empty", [None, []], ids=["null", "[]"])
def test_an_emptied_key_is_refused_wherever_it_stands(path, empty):
    """Otherwise a list whose last entry was removed would match everything."""
    document = parse_document("p", json.dumps(with_value(path, empty)))
    is_section = path in [("rules",), ("addresses",), ("helpers",), ("nat",), ("nat", path[-1])]
    if (empty is None and is_section) or MAY_BE.get(str(path[-1]), "never") == empty:
        validate_policy(document, CLUSTER)
        return
    with pytest.raises(ConfigError) as caught:
        validate_policy(document, CLUSTER)
    assert ".".join(map(str, path)) in str(caught.value)


def test_a_full_policy_is_right():
    validate_policy(parse_document("p", json.dumps(FULL)), CLUSTER)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("rules: [{source: any, action: drop}]", 'write 0.0.0.0/0 and "::/0" for all'),
        ("rules: [{source: 10.0.0.4-10.0.0.1, action: drop}]",
         "from a lower to a higher address"),
        ("rules: [{action: accept, limit_per_source: 5 a minute}]", "such as 5/minute"),
        ("rules: [{action: accept, limit_per_source: 5/week}]", "second, minute, hour, day"),
        ("rules: [{action: drop, limit_per_source: 5/hour}]", "only a rule that accepts has one"),
        ("nat: {redirect: [{on: lan, ports: 53, to: 192.0.2.1}]}", "gw1's own address"),
        ("rules: [{services: any, action: drop}]", "remove the key for all of them"),
        ("rules: [{except_services: 22, action: accept}]", "to exclude a port, define a service"),
        ("rules: [{services: 80-90, action: drop}]", "for a port, write tcp: 80-90"),
        ("rules: [{action: drop, comment: 'a\"b'}]", "one line of 1 to 100 characters"),
        ("services: {a: {tcp: all}}", "write 1-65535 for all ports"),
        ("services: {a: {icmp: 8}}", "write echo-request"),
        ("services: {a: {icmpv6: ping}}", "must be any or one of destination-unreachable, "),
        ("services: {a: {icmp: [ttl-exceeded]}}", "did you mean time-exceeded?"),
        ("nat: {dnat: [{on: wan, ports: 1, to: 192.0.2.9, vip: 198.51.100.7-198.51.100.9}]}",
         "one address, not a range"),
        ("nat: {dnat: [{on: wan, vip: 198.51.100.0/24, ports: 80, to: 192.0.2.20}]}",
         "one address, without a prefix length"),
        ("nat: {dnat: [{on: wan, ports: 443, to: '2001:db8:1::20:8443'}]}",
         "write [2001:db8:1::20]:8443, or [2001:db8:1::20:8443] if it is all address"),
    ],
)  # fmt: skip
def test_a_hint_says_what_is_right(text, said):
    (line,) = refused(text)
    assert said in line


@pytest.mark.parametrize(
    "text",
    [
        "2001:db8::20",
        "[2001:db8::20:8443]",
        "2001:db8::1:80a",
        "2001:db8::5054:ff:fe12:3456",
        "2001:db8:0:0:1:2:3:4",
    ],
)
def test_an_address_without_a_port_is_read_as_it_stands(text):
    target = policy(f"nat: {{dnat: [{{on: wan, ports: 80, to: '{text}'}}]}}").nat.dnat[0].to[0]
    assert (target.address, target.port) == (ip_address(text.strip("[]")), None)
    assert _parse_target(str(target)) == target


def test_one_port_and_one_network_may_stand_for_a_list_everywhere():
    one = policy("services: {web: {tcp: 8080, icmp: any}}\nssh_from: 192.0.2.0/24")
    assert one == policy("services: {web: {tcp: [8080], icmp: [any]}}\nssh_from: [192.0.2.0/24]")


DEEP: object = 1
for _ in range(20):
    DEEP = {"&": [DEEP, 1]}
IS = {"op": "==", "right": 1}


@pytest.mark.parametrize(
    ("snippet", "said"),
    [
        ({}, "must be one condition, match or limit, not nothing"),
        ({"match": {}, "limit": {}}, "must be one condition, match or limit, not limit, match"),
        ({"accept": None}, "must be one condition, match or limit, not accept"),
        ({"counter": "nowhere"}, "must be one condition, match or limit, not counter"),
        ({"notrack": None}, "must be one condition, match or limit, not notrack"),
        (
            {"mangle": {"key": {"ct": {"key": "mark"}}, "value": 0}},
            "must be one condition, match or limit, not mangle",
        ),
        ({"match": "x"}, "match must be a mapping"),
        ({"match": None}, "match must be a mapping"),
        ({"match": {"left": {"payload": None}}}, "match.left.payload must be a word, a number"),
        ({"match": {"left": {"meta": {"key": "mark"}}, "right": 1}}, "match must have op, left"),
        ({"match": {**IS, "left": [1]}}, "match.left must be an expression"),
        ({"match": {**IS, "left": "x"}}, "match.left must be an expression"),
        ({"match": {**IS, "left": {}}}, "match.left: an expression has one key"),
        ({"match": {**IS, "left": {"payload": "tcp"}}}, "match.left.payload must be a mapping"),
        ({"match": {**IS, "left": {"payload": {}}}}, "match.left.payload must be a mapping"),
        ({"match": {**IS, "left": {"meta": {"key": ["mark"]}}}}, "match.left.meta must be a map"),
        ({"match": {**IS, "left": {"&": [{"ct": "mark"}, 1]}}}, "match.left.&.ct must be a map"),
        ({"match": {**IS, "left": {"fib": 1}}}, "match.left.fib must be a mapping or a list"),
        ({"match": {"op": "~", "left": {"meta": {"key": "mark"}}, "right": 1}}, "match.op must"),
        (
            {"match": {"op": "==", "left": {"meta": {"key": "mark"}}, "right": {"set": []}}},
            "match.right.set must be a list of at least one",
        ),
        ({"match": {**IS, "left": DEEP}}, "is nested more than 12 deep"),
        ({"match": {**IS, "left": {"meta": {"key": "é" * 64}}}}, "longer than 127 bytes"),
        ({"match": {**IS, "left": {"meta": {"key": 1 << 64}}}}, "is too large a number"),
        ({"match": {**IS, "left": {"meta": {"key": 1.5}}}}, "must be a word, a number"),
        ({"limit": "named"}, "limit must be a mapping"),
        ({"limit": {"rate": "4", "per": "second"}}, "limit.rate must be a whole number"),
        ({"limit": {"rate": 4}}, "limit.per must be one of"),
        ({"limit": {"rate": 4, "per": "second", "name": "x"}}, "limit has no name"),
    ],
)
def test_a_snippet_of_the_wrong_shape_is_refused(snippet, said):
    rule = {"action": "reject", "from": "lan", "to": "wan", "nft": [snippet]}
    found = refused("rules: " + json.dumps([rule]))
    assert len(found) == 1, found
    assert "rules.0.nft.0" in found[0]
    assert said in found[0]


def test_zones_are_disjoint_and_two_names_are_taken():
    with pytest.raises(ConfigError) as caught:
        validate_policy(parse_document("p", "zones: {any: [lan], lan: [lan], self: [wan]}"))
    assert str(caught.value).splitlines() == [
        "p:1: zones.any: any is built in and cannot be declared",
        "p:1: zones.lan: segment lan is already in zone any",
        "p:1: zones.self: self is built in and cannot be declared",
    ]


ranges = st.tuples(st.integers(1, 200), st.integers(0, 20)).map(lambda p: (p[0], p[0] + p[1]))


@given(st.lists(ranges, max_size=8))
def test_merged_ports_are_the_same_ports(ports):
    merged = merge_ranges(ports)
    members = {p for low, high in ports for p in range(low, high + 1)}
    assert {p for low, high in merged for p in range(low, high + 1)} == members
    assert all(a[1] + 1 < b[0] for a, b in pairwise(merged))


def test_targets_print_as_they_are_written():
    made = policy(
        "nat: {dnat: [{on: wan, ports: 80, to: ['192.0.2.20:81', '[2001:db8:1::20]:82']}]}"
    )
    four, six = made.nat.dnat[0].to
    assert (str(four), str(six)) == ("192.0.2.20:81", "[2001:db8:1::20]:82")
    assert six.address == ip_address("2001:db8:1::20")


PAGE = (ROOT / "docs/operating/policy.md").read_text()
EXAMPLES = [part.split("```")[0] for part in PAGE.split("```yaml\n")[1:]]


@pytest.mark.parametrize("example", EXAMPLES, ids=range(len(EXAMPLES)))
def test_the_examples_of_the_operating_page_are_right(example, tmp_path):
    (tmp_path / "banned.txt").write_text("192.0.2.66\n")
    text = example if "zones:" in example else HEAD + example
    policy = validate_policy(parse_document(str(tmp_path / "policy.yaml"), text), CLUSTER)
    assert policy.rules or policy.nat != Nat()
    assert " translates to " not in str(policy_warnings(policy, CLUSTER))
