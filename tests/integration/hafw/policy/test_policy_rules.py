"""Test each key of a rule with matching and non-matching packets, in IPv4 and IPv6."""

import json
import random
import socket
import struct

import pytest

from hafw.base.paths import NodePaths
from hafw.kernel.netlink import NETLINK_NETFILTER, attribute, message
from hafw.kernel.netns import entered
from hafw.policy.loader import large_sets
from hafw.policy.loader.client import read_ruleset
from tests.support.policy_namespaces import CLIENT, SERVER, VIP_WAN, tcp_segment
from tests.support.policy_packets import arrived, load, passing, udp

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("afresh")]
both = pytest.mark.parametrize("family", [4, 6])
NAMES = """
services: {one: {udp: 1}, two: {udp: 2}, all-udp: {protocols: udp}, sit: {protocols: 41}}
addresses: {some: [192.0.2.12, "2001:db8:1::12"], now: {live: true}}
"""
RANGE = '[192.0.2.11-192.0.2.13, "2001:db8:1::11-2001:db8:1::13"]'


@pytest.mark.parametrize(
    ("keys", "met", "others"),
    [
        (f"source: {RANGE}", [(1, 11), (1, 13)], [(1, 10), (1, 14)]),
        (f"source: {RANGE}, except_source: some", [(1, 11)], [(1, 12), (1, 10)]),
        ('except_destination: [198.51.100.9, "2001:db8:2::9"]', [(1, 10, 8)], [(1, 10, 9)]),
        ("services: all-udp, except_services: [one, ssh, ping]", [2, 22], [1]),
        ("source_ports: [53, 60-61]", [(1, 10, 10, 53), (2, 10, 10, 61)], [53, (1, 10, 10, 62)]),
        ("udp: [5, 7-8], tcp: 6, services: one", [1, 5, 7, 8], [2, 6, 9]),
        ("source_ports: 53, services: two", [(2, 10, 10, 53)], [2, (1, 10, 10, 53)]),
        ('nft: ["udp dport > 4", "udp dport < 7"], except_services: one', [5, 6], [4, 7]),
    ],
)
def test_a_condition(site, keys, met, others):
    load(site, NAMES + f"rules: [{{{keys}, action: accept}}]")
    assert arrived(site, met + others) == met
    load(site, NAMES + f"rules: [{{{keys}, action: reject}}, {{action: accept}}]")
    assert arrived(site, met + others) == others


def test_an_exception_of_one_family_leaves_the_other_whole(site):
    load(site, "rules: [{except_source: 192.0.2.10, action: accept}]")
    assert passing(site, [udp(4, 1), udp(6, 1), udp(4, 1, 11)]) == [1, 2]


@both
def test_a_protocol_by_its_number(site, family):
    load(site, NAMES + "rules: [{services: sit, action: accept}]")
    assert passing(site, [(CLIENT[family], SERVER[family], n, bytes(40)) for n in (41, 42)]) == [0]


@pytest.mark.parametrize(("key", "hosts"), [("source", [11, 12]), ("except_source", [10])])
def test_a_live_list_counts_beside_others_and_is_no_drift(site, key, hosts):
    load(site, NAMES + f"rules: [{{{key}: [now, some], action: accept}}]")
    before = site.digest()
    site.nft("add element inet hafw_policy live_now_4 { 192.0.2.11 }")
    site.nft("add element inet hafw_policy live_now_6 { 2001:db8:1::11 }")
    assert arrived(site, [(1, 10), (1, 11), (1, 12)]) == [(1, host) for host in hosts]
    assert site.digest() == before


def test_a_limit_has_one_bucket_for_what_meets_the_other_conditions(site):
    load(site, NAMES + 'rules: [{nft: "udp dport 1", limit: 2/hour, action: accept}]')
    assert passing(site, [udp(4, 2), udp(6, 2), udp(4, 1), udp(6, 1), udp(4, 1), udp(6, 1)]) == [
        2,
        3,
    ]


def test_a_source_has_so_many_open_flows(site):
    load(site, "rules: [{connections_per_source: 2, action: accept}]")
    before = site.digest()
    assert arrived(site, [1, 2, 3]) == [1, 2]
    assert passing(site, [udp(4, 4, 11), udp(6, 4, 11)]) == [0], "IPv6 counts by /64"
    assert site.digest() == before


def test_a_rule_logs_to_its_group_and_goes_on(site):
    load(site, NAMES + """
log_refused: {group: 7, prefix: rest}
rules:
- {services: one, action: continue, log: {group: 7, prefix: "ask $5 %s"}}
- {services: [one, two], action: accept, log: {level: debug, rate: 1/day}}
""")  # fmt: skip
    with (
        entered(site.gateway),
        socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER) as log,
    ):
        # linux/netfilter/nfnetlink_log.h: bind, and a message for each packet.
        bind = struct.pack("!BBH", 0, 0, 7) + attribute(1, b"\1") + attribute(5, (1).to_bytes(4))
        log.send(message(4 << 8 | 1, 1, bind))
        assert arrived(site, [1, 2, 3]) == [1, 2]
        for prefix in [b"ask $5 %s \0", b"rest \0"] * 2:
            assert prefix in log.recv(9000, socket.MSG_DONTWAIT)
    assert "level debug" in site.nft("list chain inet hafw_policy rules_1")


@both
def test_synproxy_answers_for_the_server_what_the_rules_accept(site, family):
    load(site, NAMES + """
rules:
- {source: [192.0.2.20, "2001:db8:1::20"], action: drop}
- {from: lan, to: wan, services: http, action: accept, synproxy: {mss: 1000}}
- {from: lan, action: accept}
- {from: self, services: http, action: drop}
nat: {masquerade: [{from: lan, to: wan}]}
""")  # fmt: skip
    ends = udp(family, 1, 99)[:2]
    syns = [(*ends, 6, tcp_segment(family, *ends, 999, port, 0x02)) for port in (80, 81)]
    forged = (*ends, 6, tcp_segment(family, *ends, 999, 80, 0x10))
    assert passing(site, [*syns, forged]) == [1]
    assert site.flows("-p", "tcp", "--dport", "80") == []
    listener = site.listen(site.server, family, 80)
    stream = site.connect(site.client, family, SERVER[family], 80)
    accepted, seen = site.accept(listener)
    stream.sendall(b"in")
    accepted.sendall(b"out")
    assert (seen, accepted.recv(2), stream.recv(3)) == (VIP_WAN[family], b"in", b"out")
    assert stream.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= 1000
    assert f"mark={0x10410000} " in site.flows("-p", "tcp", "--dport", "80")[0]
    dropped = site.socket(site.client, family, socket.SOCK_STREAM, udp(family, 1, 20)[0])
    dropped.settimeout(0.2)
    with pytest.raises(TimeoutError):
        dropped.connect((SERVER[family], 80))


def test_the_hook_of_a_removed_synproxy_rule_returns_after_a_flush(site):
    rule = "rules: [{from: lan, to: wan, services: http, action: accept, synproxy: %s}]"
    load(site, NAMES + rule % "true")
    site.nft("flush ruleset")
    load(site, NAMES + rule % "false")
    assert "hafw_synproxy" in site.nft("list tables")


@both
def test_what_is_not_tracked_passes_both_ways_without_an_entry(site, family):
    load(site, NAMES + """
notrack:
- {from: lan, to: wan, services: one}
- {from: wan, to: lan, destination: some, services: [two, ssh]}
""")  # fmt: skip
    ends = udp(family, 1, 12)[:2]
    answers = [udp(family, 9, host, 10, 2) for host in (12, 11)]
    answers += [(*ends, 6, tcp_segment(family, *ends, 22, 9, flags)) for flags in (0x12, 0x02)]
    assert passing(site, [udp(family, 1), udp(family, 2), *answers]) == [0, 2, 4]
    assert site.flows("-p", "udp") + site.flows("-p", "tcp") == []


def drawn_rule(draw):
    def some(four, six):
        host, bits = draw.choice([(2, 0), (3, 0), (4, 0), (5, 0), (6, 0), (7, 0), (4, 1), (6, 1)])
        nets = [f"{four}{host}/{32 - bits}", f"{six}{host}/{128 - bits}"]
        return [*draw.sample(nets, draw.randint(1, 2)), f"{four}99"]

    rule = {
        "from": draw.choice(["lan"] * 6 + ["any", "wan"]),
        "source": some("192.0.2.", "2001:db8:1::"),
        "destination": some("198.51.100.", "2001:db8:2::"),
        "services": draw.choice(["s1", "s2", "s3", "s4", "s2-3", "ssh"] * 3 + ["all"]),
    }
    if draw.random() < 0.15:
        del rule[draw.choice([*rule])]
    return (
        rule
        | draw.choice([{}] * 90 + [{"source_ports": "1-1023"}] * 9 + [{"limit": "9999/second"}])
        if rule.get("services") != "all"
        else rule
    )


@pytest.mark.parametrize("seed", range(4))
def test_rules_in_maps_decide_as_they_do_one_by_one(site, seed):
    draw, action, rules = random.Random(seed), "accept", []
    for _ in range(250):
        if draw.random() < (0.5 if seed % 2 else 0.05):
            action = draw.choice(["drop", "reject"]) if action == "accept" else "accept"
        rules.append(drawn_rule(draw) | {"action": action})
    services = {f"s{ports}": {"udp": ports} for ports in (1, 2, 3, 4, "2-3")}
    services["all"] = {"protocols": "udp", "icmp": "any", "icmpv6": "echo-request"}
    text = f"services: {json.dumps(services)}\nrules: {json.dumps(rules)}"
    hosts = range(3, 9)
    packets = [
        udp(f, port, a, b, draw.choice([7, 7000]))
        for f in (4, 6)
        for port in range(1, 6)
        for a in hosts
        for b in hosts
    ]
    load(site, text, merged=False)
    wanted = passing(site, packets)
    assert 20 < len(wanted) < len(packets) - 20
    load(site, text)
    before = site.digest()
    assert passing(site, packets) == wanted
    assert "@rules_map_0" in site.nft("list table inet hafw_policy")
    assert site.digest() == before


def test_host_rules_are_one_look_up_and_each_counts(site):
    def rules(many):
        host = "- {{source: 192.0.2.{}, services: one, action: {}}}\n".format
        return (
            NAMES + "rules:\n" + "".join(host(n, ("accept", "drop")[n % 2]) for n in range(many))
        )

    assert load(site, rules(20)).rules == load(site, rules(250)).rules
    assert passing(site, [udp(4, 1, 100), udp(4, 1, 101), udp(4, 2, 100)]) == [0]
    (line,) = [
        each
        for each in site.nft("list map inet hafw_policy rules_map_0").splitlines()
        if '"rules.101"' in each
    ]
    assert "packets 1 " in line


def test_a_packet_beyond_a_limit_in_a_map_meets_the_next_rule_for_its_key(site):
    host = "- {{source: 192.0.2.{}, services: one, {}}}\n".format
    endings = "limit: 1/day, action: drop", "limit: 2/day, action: accept", "action: reject"
    rules = [host(number, ending) for ending in endings for number in range(10, 20)]
    load(site, NAMES + "rules:\n" + "".join(rules) + "- {action: accept}")
    assert passing(site, [udp(4, 1) for _ in range(5)]) == [1, 2]
    assert "@rules_map_2" in site.nft("list table inet hafw_policy")


def test_a_long_chain_keeps_its_order_in_pieces(site):
    idle = "- {services: ssh, action: accept}\n" * 999
    load(
        site,
        NAMES
        + f"rules:\n{idle}- {{services: one, action: drop}}\n{idle}"
        + "- {except_services: two, action: accept}",
    )
    assert "_piece_1" in site.nft("list table inet hafw_policy")
    assert arrived(site, [1, 2, 3]) == [3]


def test_a_long_list_that_goes_round_libnftables_is_what_that_would_make(site, monkeypatch):
    hosts = [f"{net}{n >> 8}.{n & 255}" for net in ("10.0.", "::10.0.") for n in range(2500)]
    hosts += ["0.0.0.0", "192.0.2.12", "2001:db8:1::12"]
    text = f"addresses: {{many: {json.dumps(hosts)}}}\nrules: [{{source: many, action: accept}}]"
    load(site, text)
    assert passing(site, [udp(f, 1, host) for f in (4, 6) for host in (12, 13)]) == [0, 2]
    short_way = site.digest()
    assert read_ruleset(NodePaths("gw1")).kernel == short_way, "or it would be drift"
    monkeypatch.setattr(large_sets, "LARGE_SET_MIN", len(hosts))
    load(site, text)
    assert site.digest() == short_way
