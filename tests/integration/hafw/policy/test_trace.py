"""Test `hafwctl trace` and the judging of live flows on one gateway without daemons."""

import json
import socket
from contextlib import contextmanager
from ipaddress import ip_address

import pytest
from click.testing import CliRunner

from hafw.base.errors import HafwError
from hafw.base.flow import FlowEntry, FlowKey, Tuple, hafw_mark, inverse
from hafw.cli.traffic.trace import trace
from hafw.config.load import load_cluster
from hafw.features.uplinks.own_route import Detour, set_detours
from hafw.kernel.netns import empty_namespace, entered
from hafw.policy.loader.uplink_routes import LoadedUplink, update_uplink_routes
from hafw.policy.trace import sandbox
from hafw.policy.trace.changed import Control, GatewayCopy, PolicyVersion, changed_flows
from hafw.policy.trace.deterministic import CLOCK_SLOTS
from sync.conntrack.table import LocalConntrackTable
from tests.support.network import ip, run
from tests.support.policy_namespaces import CLIENT, INNER, OWN_LAN, SERVER, VIP_WAN, silent

pytestmark = [pytest.mark.integration, pytest.mark.gate("policy"), pytest.mark.early]
FAMILIES = pytest.mark.parametrize("family", [4, 6])
ZONES = "zones: {lan: [lan], wan: [wan], vpn: [vpn]}\n"
POLICY = f"""{ZONES}\
addresses: {{banned: {{live: true}}}}
services: {{odd: {{protocols: [esp, gre], sctp: [9]}}}}
rules:
  - {{from: lan, source: banned, action: drop}}
  - {{from: lan, to: wan, services: [smtp], action: reject}}
  - from: [lan, vpn]
    to: wan
    services: [http, ping, odd]
    action: accept
  - {{from: lan, to: wan, services: [dns], action: accept, sync: delayed}}
  - {{from: lan, to: self, services: [ssh], action: accept}}
  - {{from: self, to: wan, services: [smtp], action: drop}}
  - {{from: lan, to: wan, services: [ntp], jump: mine, action: drop}}
  - {{from: lan, to: wan, services: [https], synproxy: true, action: accept}}
nat:
  masquerade:
    - {{from: lan, to: wan}}
  dnat:
    - {{on: [wan, lan], ports: 443, to: ["192.0.2.20:8443", "[2001:db8:1::20]:8443"]}}
nft: [more.nft]
"""
MORE = """\
table inet more {
  set unused { type inet_service; elements = { 1,
    2 } }
  chain early {
    type filter hook prerouting priority -150; policy accept
    tcp sport { 1001,
                1002 } drop  # } ;
    tcp sport 1003 counter; tcp sport 1004 \\
      drop comment "rules.0"
    ether saddr 02:00:00:00:00:07 drop
  }
}
insert rule inet more early meta length 777 drop
table inet hafw_policy {
  chain mine { udp sport 123 accept; }
}
"""
EDGE = """\
table netdev edge {
  chain lan { type filter hook ingress device "lan0" priority 0;
    tcp sport 1005 drop
  }
}
"""


@pytest.fixture(scope="module")
def gateway(site):
    text = site.cluster.read_text() + 'devices:\n  vpn: {device: "tun*", group: main}\n'
    text += "  dsl: {device: dsl0, group: main}\n"
    site.cluster = site.run_root / "cluster.yaml"
    site.cluster.write_text(text)
    (site.run_root / "more.nft").write_text(MORE)
    for command in (
        "tuntap add tun7 mode tun",
        "link set tun7 up",
        "tuntap add dsl0 mode tun",
        "link set dsl0 up",
        "route add 10.7.0.0/16 dev tun7",
        "route add fd07::/48 dev tun7",
        "route add 10.9.0.0/16 nexthop via 198.51.100.8 nexthop via 198.51.100.9",
        "nexthop add id 5 via 198.51.100.9 dev wan0",
        "route add default nhid 5 table 7",
        "-6 route add default via 2001:db8:2::9 table 7",
        "rule add from 192.0.2.77 table 7",
        "-6 rule add from 2001:db8:1::77 table 7",
    ):
        ip(site.gateway, command)
    result = site.apply(POLICY)
    assert result.ok, result.error
    return site


def typed(site, words):
    with entered(site.gateway):
        where = ["--node", "gw1", "--config", str(site.cluster)]
        return CliRunner().invoke(
            trace, [*words.split(), *where], standalone_mode=False, catch_exceptions=False
        )


def traced(site, words, *keys):
    done = typed(site, f"{words} --json")
    row = json.loads(done.stdout)
    assert done.return_value == (row["verdict"] in ("dropped", "rejected"))
    assert not any("copied" in note for note in row["notes"])
    row["why"] = row["why"].replace(f"{site.run_root}/", "")
    row["lines"] = [step["line"] for step in row["steps"] if step["key"]]
    return tuple(row[key] for key in keys) if keys else f"{row['verdict']}: {row['why']}"


@FAMILIES
@pytest.mark.ci
def test_it_tells_rules_translation_ways_and_owner(gateway, family):
    client, server, vip = CLIENT[family], SERVER[family], VIP_WAN[family]
    keys = ("why", "lines", "in", "out", "nat_src", "owner", "sync")
    for packet in ("tcp {} {} 80", "ping {} {}", "esp {} {}", "gre {} {}", "sctp {} {} 9"):
        assert traced(gateway, packet.format(client, server), *keys) == (
            "accepted by rules.2 (policy.yaml:7)", [7, 18],
            "hv1-lan", "wan0", vip, "gw1", "always",
        )  # fmt: skip
    assert traced(gateway, f"udp {client} {server} 53", "group", "sync") == ("main", "delayed")
    published = traced(gateway, f"tcp {server} {vip} 443", "why", "nat_dst", "nat_dport", "out")
    assert published == ("accepted by nat.dnat.0 (policy.yaml:20)", INNER[family], 8443, "lan0")
    behind = {4: "10.7.0.1", 6: "fd07::1"}[family]
    by_tunnel = traced(gateway, f"tcp {behind} {server} 80", "verdict", "in", "group")
    assert by_tunnel == ("forwarded", "tun7", "main")


@FAMILIES
def test_it_says_why(gateway, family):
    client, own = CLIENT[family], OWN_LAN[family]
    names = {"c": client, "s": SERVER[family], "own": own, "vip": VIP_WAN[family]}
    names |= {"far": {4: "198.18.0.1", 6: "2001:db8:f::1"}[family], "ruled": client[:-2] + "77"}
    names |= {"many": {4: "224.0.0.5", 6: "ff02::5"}[family]}
    for packet, words in {
        "tcp {c} {s} 25": "rejected: by rules.1 (policy.yaml:6)",
        "tcp {c} {s} 81": "dropped: no rule accepts it",
        "tcp {c} {s} 443": "taken: rules.7 (policy.yaml:15) answers the SYN",
        "tcp {c} {s} 80 --flags ack": "dropped: it belongs to no known flow",
        "tcp {c} {s} 80 --in wan": "dropped: its source belongs to another segment",
        "tcp {c} {s} 80 --in lan0": "dropped: it comes to the gateway's own MAC",
        "tcp {c} {s} 80 --ttl 1": "dropped: its TTL expires",
        "tcp {c} {far} 80": "dropped: gw1 has no route",
        "tcp {ruled} {far} 80": "forwarded",
        "tcp {c} {own} 22": "delivered: accepted by rules.4 (policy.yaml:12)",
        "tcp {c} {own} 23": "dropped: no rule with `to: self`",
        "89 {c} {many} --ttl 1": "dropped: no rule with `to: self`",
        "ah {c} {s}": "dropped: no rule accepts it",
        "tcp {s} {vip} 23": "dropped: it is for a VIP",
        "tcp {own} {s} 25": "dropped: by rules.5 (policy.yaml:13)",
        "tcp {own} {s} 26": "sent: traffic from the gateway passes",
    }.items():
        assert traced(gateway, packet.format(**names)).startswith(words), packet


def test_rules_of_nft_files_have_their_lines(gateway):
    for more, line in {
        "1002": 6, "1004": 8, "9 --mac 02:00:00:00:00:07": 10, "9 --length 777": 13,
    }.items():  # fmt: skip
        said = traced(gateway, f"tcp {CLIENT[4]} {more} {SERVER[4]}:80")
        assert said == f"dropped: by more.nft:{line}"
    (gateway.run_root / "edge.nft").write_text(EDGE)
    (file := gateway.run_root / "next.yaml").write_text(f"{ZONES}nft: [edge.nft]")
    said = traced(gateway, f"tcp {CLIENT[4]}:1005 {SERVER[4]}:80 --policy {file}")
    assert said == "dropped: by edge.nft:3"
    shown = typed(gateway, f"udp {CLIENT[4]}:123 -> {SERVER[4]}:123").stdout
    assert "rules.6 {from: lan, to: wan, services: [ntp], jump: mine, action: drop}" in shown
    assert "more.nft:15" in shown.partition("forwarded: accepted by")[2]


@FAMILIES
def test_what_was_added_at_run_time_counts(gateway, family):
    net = CLIENT[family][:-2]
    spans = f"{net}30-{net}31 timeout 1h, {net}32, {net}33 timeout 10ms, {net}35"
    gateway.nft(f"add element inet hafw_policy live_banned_{family} {{ {spans} }}")
    gateway.nft(f"add element inet hafw_state blocked{family} {{ {net}40 timeout 1h }}")
    for host, words in ((32, "by rules.0"), (33, "forwarded"), (40, "is blocked")):
        assert words in traced(gateway, f"ping {net}{host} {SERVER[family]}")


@FAMILIES
def test_of_a_long_list_only_the_needed_entries_are_copied(gateway, family, tmp_path, monkeypatch):
    monkeypatch.setattr(sandbox, "COPIED_ELEMENTS_MAX", 0)
    monkeypatch.setattr(sandbox, "_members", list)  # This fails for a set that has elements.
    net, server = CLIENT[family][:-2], SERVER[family]
    spans = f"{net}50-{net}52 timeout 1h, {net}53, {net}55 timeout 10ms, {INNER[family]}"
    gateway.nft(f"add element inet hafw_policy live_banned_{family} {{ {spans} }}")
    gateway.nft(f"add element inet hafw_state blocked{family} {{ {net}60 timeout 1h }}")
    (file := tmp_path / "next.yaml").write_text(
        POLICY.replace("lan, source: banned", "wan, destination: banned")
    )
    (tmp_path / "more.nft").write_text(MORE)
    try:
        dropped = [
            n for n in range(49, 56) if "rules.0" in traced(gateway, f"ping {net}{n} {server}")
        ]
        assert dropped == [50, 51, 52, 53]
        assert "is blocked" in traced(gateway, f"ping {net}60 {server}")
        assert "rules.0" in traced(gateway, f"tcp {server} {VIP_WAN[family]} 443 --policy {file}")
    finally:
        gateway.nft(f"flush set inet hafw_policy live_banned_{family}")
        gateway.nft(f"flush set inet hafw_state blocked{family}")


@FAMILIES
@pytest.mark.parametrize("name", ["blocked", "live_blocked"])
def test_a_note_says_that_a_blocked_destination_cannot_reply(gateway, family, name):
    packets = f"ping {CLIENT[family]} {SERVER[family]}"
    assert traced(gateway, packets, "verdict", "notes") == ("forwarded", [])
    gateway.nft(f"add element inet hafw_state {name}{family} {{ {SERVER[family]} }}")
    try:
        verdict, blocked, (note,) = traced(gateway, packets, "verdict", "replies_blocked", "notes")
    finally:
        gateway.nft(f"flush set inet hafw_state {name}{family}")
    assert (verdict, blocked) == ("forwarded", True)
    assert "replies are dropped" in note


def test_a_file_is_tried_and_the_gateway_notices_nothing(gateway, tmp_path):
    (file := tmp_path / "next.yaml").write_text(f"{ZONES}rules: [{{from: lan, action: accept}}]")
    digest, server = gateway.digest(), gateway.socket(gateway.server, 4, socket.SOCK_DGRAM, "", 53)
    for source, verdict in ((CLIENT[4], "forwarded"), ("198.51.100.1", "sent")):
        words = f"udp {source} {SERVER[4]}:53 --policy {file}"
        assert traced(gateway, words, "verdict", "nat_src") == (verdict, source)
    assert silent(server)
    assert (gateway.digest(), gateway.flows("-p", "udp")) == (digest, [])
    real = gateway.socket(gateway.client, 4, socket.SOCK_DGRAM, "", 5353)
    real.sendto(b"x", (SERVER[4], 53))
    *seen, notes = traced(
        gateway, f"udp {CLIENT[4]}:5353 {SERVER[4]}:53", "nat_src", "nat_sport", "notes"
    )
    assert server.recvfrom(1)[1] == tuple(seen)
    assert ["such a flow exists" in note for note in notes] == [True]
    gateway.close_sockets()


def test_an_unknown_way_in_is_asked_for(gateway):
    with pytest.raises(HafwError, match="add --in with one of lan, wan, vpn"):
        typed(gateway, f"ping 198.18.0.1 {SERVER[4]}")
    with pytest.raises(HafwError, match="no segment or device dmz"):
        typed(gateway, f"ping 198.18.0.1 {SERVER[4]} --in dmz")
    assert traced(gateway, "ping 198.18.0.1 10.9.0.1 --in vpn", "in", "out") == ("tun7", "wan0")


def test_a_segments_interface_as_the_way_in_points_to_the_segment(gateway):
    words = f"tcp {CLIENT[4]} {SERVER[4]} 80 --in lan0"
    verdict, notes = traced(gateway, words, "verdict", "notes")
    assert verdict == "dropped"
    assert any(note.endswith("name the segment: lan") for note in notes)


def test_devices_that_each_namespace_begins_with_are_not_in_the_way(gateway, monkeypatch):
    @contextmanager
    def inhabited():
        with empty_namespace() as path:
            with entered(path):
                run("ip", "link", "add", "tun7", "type", "veth", "peer", "name", "gre0")
            yield path

    monkeypatch.setattr("hafw.policy.trace.sandbox.empty_namespace", inhabited)
    assert traced(gateway, "ping 10.7.0.1 10.9.0.1", "in", "out") == ("tun7", "wan0")


# ---- which flows another policy would not have made ---------------------------------------------


def made(src, dst, port, *, by=None, to=None, sport=40000, by_port=None, master=None, proto=6):
    """Return the entry of a flow with optional SNAT to `by` and DNAT to `to`."""
    src, dst, by, to = (ip_address(each).packed for each in (src, dst, by or src, to or dst))
    family = 2 if len(src) == 4 else 10
    reply = inverse(Tuple(family, proto, by, to, by_port or sport, port))
    key = FlowKey(0, Tuple(family, proto, src, dst, sport, port))
    return FlowEntry(key, reply, 0xE, mark=hafw_mark(1, 1, 1), master=master and master.key.orig)


def compare(site, old, new, *, stay=(), go=(), unclear=(), any_translation=False, **how):
    files = {"old": site.run_root / "old.yaml", "new": site.run_root / "new.yaml"}
    files["old"].write_text(ZONES + old)
    files["new"].write_text(ZONES + new)
    with entered(site.gateway):
        table = LocalConntrackTable()
    network = list(table.network())
    table.close()
    flows = [*stay, *go, *unclear]
    cluster = load_cluster(site.cluster)
    found = changed_flows(
        GatewayCopy(cluster, "gw1", network, []), flows, PolicyVersion(files["new"], cluster),
        [Control(PolicyVersion(files["old"], cluster))], any_translation=any_translation, **how,
    )  # fmt: skip
    assert (set(found.changed), found.unclear) == (set(go), len(unclear))
    return found.changed


OPEN = "rules: [{from: [lan, vpn], to: [wan, self], action: accept}]\n"


@FAMILIES
def test_refused_flows_go_with_those_that_they_expected(gateway, family):
    client, server, own = CLIENT[family], SERVER[family], OWN_LAN[family]
    (gateway.run_root / "no.nft").write_text(
        "table inet no { chain no { type filter hook forward priority 5; tcp dport 81 drop; }; }\n"
    )
    new = """nft: [no.nft]
rules:
  - {from: lan, to: [wan, self], services: [smtp], action: reject}
  - {from: self, to: wan, services: [smtp], action: reject}
  - {from: lan, to: [wan, self], action: accept}
"""
    kept, refused = made(client, server, 21), made(client, server, 25)
    child = made(server, client, 5001, master=refused)
    compare(
        gateway, OPEN, new,
        stay=[kept, made(server, client, 5000, master=kept), made(client, own, 22),
              made(own, server, 22)],
        go=[made(server, client, 5002, master=child), child, refused, made(client, server, 81),
            made(client, own, 25), made(own, server, 25),
            made({4: "10.7.0.1", 6: "fd07::1"}[family], server, 80)],
        unclear=[made(server, client, 80)],
    )  # fmt: skip


@FAMILIES
def test_limits_and_what_an_entry_does_not_tell_end_nothing(gateway, family):
    new = """rules:
  - {from: lan, services: [http], limit: 1/minute, log: true, action: accept}
  - {from: lan, services: [https], limit_per_source: 1/minute, connections_per_source: 1,
     action: accept}
  - {from: lan, services: [ssh], nft: "ether saddr { 02:00:00:00:00:01, 02:00:00:00:00:02 }",
     action: accept}
  - {from: lan, services: [dns], nft: 'meta time < "2001-01-01 00:00"', action: accept}
  - {from: lan, services: [imaps], synproxy: true, action: accept}
"""
    ends = f"{CLIENT[family][:-2]}99", SERVER[family]  # No neighbour has this address.
    stay = [made(*ends, port, sport=n) for port in (80, 443, 22, 53, 993) for n in range(1, 100)]
    compare(gateway, OPEN, new, stay=stay, go=[made(*ends, 25)])


def test_a_flow_that_meets_two_limits_with_the_same_slot_is_judged(gateway):
    others = range(1000, 1000 + min(CLOCK_SLOTS) - 1)
    new = "rules:\n" + "".join(
        f"  - {{from: lan, tcp: {port}, limit: 1/minute, action: drop}}\n"
        for port in (25, *others, 25)
    )
    compare(gateway, OPEN, new, stay=[], go=[made(CLIENT[4], SERVER[4], 25)])


@FAMILIES
def test_a_mac_is_judged_by_the_neighbour_table(gateway, family):
    named, other, unknown = (f"{CLIENT[family][:-2]}{host}" for host in (61, 62, 63))
    for host, mac in ((named, "02:00:00:00:00:61"), (other, "02:00:00:00:00:62")):
        ip(gateway.gateway, f"neighbour replace {host} lladdr {mac} dev lan0")
    new = """rules:
  - {from: lan, tcp: 80, source: "02:00:00:00:00:61", action: drop}
  - {from: lan, tcp: 81, except_source: "02:00:00:00:00:61", action: drop}
  - {from: lan, action: accept}
"""

    def flows(host, *ports):
        return [made(host, SERVER[family], port) for port in ports]

    compare(
        gateway, OPEN, new, any_translation=True,
        stay=[*flows(named, 81), *flows(other, 80), *flows(unknown, 80, 81)],
        go=[*flows(named, 80), *flows(other, 81)],
    )  # fmt: skip


def test_a_flow_stays_if_a_range_of_hours_accepts_it(gateway):
    new = """rules:
  - {from: lan, tcp: 80, nft: 'meta hour "08:00"-"17:00"', action: accept}
  - {from: lan, tcp: 81, nft: 'meta hour "22:00"-"06:00"', action: accept}
  - {from: lan, tcp: 82, nft: "meta length 1000-1200", action: accept}
"""
    ends = CLIENT[4], SERVER[4]
    stay = [made(*ends, port) for port in (80, 81, 82)]
    compare(gateway, OPEN, new, stay=stay, go=[made(*ends, 25)])


@FAMILIES
def test_a_translation_stays_while_it_could_be_chosen(gateway, family):
    client, server, vip = CLIENT[family], SERVER[family], VIP_WAN[family]
    inner, outer = client[:-2], {4: "198.18.0.", 6: "2001:db8:9::"}[family]

    def policy(pool, ports, targets, weights):
        snat = {"from": "lan", "to": "wan", "address": "-".join(f"{outer}{n}" for n in pool)}
        dnat = {"on": "wan", "ports": 80, "to": [f"{inner}{n}" for n in targets]}
        nat = {"snat": [snat | {"ports": ports}], "dnat": [dnat | {"weights": weights}]}
        return f"{OPEN}nat: {json.dumps(nat)}\n"

    def out(host, port):
        by = f"{outer}{host}"
        return [
            made(f"{inner}{n}", server, port + host, by=by, by_port=port) for n in (10, 11, 12)
        ]

    def led(host):
        return [made(server, vip, 80, to=f"{inner}{host}", sport=host * 99 + n) for n in range(20)]

    compare(
        gateway,
        policy((1, 4), "20000-29999", (21, 22, 23), [1, 1, 1]),
        policy((2, 9), "25000-39999", (24, 22, 21), [100, 1, 1]),
        stay=[*out(2, 25000), *out(4, 29999), *led(21), *led(22)],
        go=[*out(1, 25000), *out(3, 24999), *led(23)],
    )


@FAMILIES
def test_by_default_only_refused_and_redirected_flows_go(gateway, family):
    client, server, vip = CLIENT[family], SERVER[family], VIP_WAN[family]
    first, second = (f"{client[:-2]}{host}" for host in (21, 22))

    def policy(rules, forwards, **nat):
        dnat = [
            {"on": "wan", "protocol": ["tcp", "udp"], "ports": port, "to": to}
            for port, to in forwards.items()
        ]
        rules = f"rules: [{rules}, {{from: [lan, wan], to: [wan, self], action: accept}}]"
        return f"{rules}\nnat: {json.dumps({'dnat': dnat, **nat})}\n"

    def led(port, proto=6):
        return made(server, vip, port, to=first, proto=proto)

    both = [first, second]
    masquerade = [{"from": "lan", "to": "wan"}]
    refusal = f'{{from: wan, destination: "{first}", tcp: 83, action: reject, comment: closed}}'
    old = policy(
        "{action: continue}", {80: first, 81: first, 82: first, 83: both}, masquerade=masquerade
    )
    new = policy(refusal, {80: second, 82: both, 83: both})
    outgoing = [made(client, server, 53, by=vip, proto=proto) for proto in (6, 17)]
    reasons = compare(
        gateway, old, new, any_translation=True, names_rules=True,
        stay=[led(80), led(82), led(82, 17), *outgoing], go=[led(80, 17), led(81), led(83)],
    )  # fmt: skip
    assert reasons[led(83)] == "rules.0: closed"
    assert reasons[led(80, 17)] == "it is translated differently"


def test_a_long_policy_is_judged_and_traced_by_the_rules_of_its_zones(gateway):
    rule = "- {{from: [lan, vpn], to: wan, source: 192.0.2.{}, tcp: 80, {}}}\n".format
    endings = "action: drop", "action: reject, log: true", "action: accept, limit: 1/day"
    new = "rules:\n" + "".join(rule(30 + n, endings[n % 3]) for n in range(30))
    refused = [made(f"192.0.2.{host}", SERVER[4], 80) for host in (33, 34, 99)]
    flows = {"stay": [made("192.0.2.35", SERVER[4], 80)], "go": refused}
    compare(gateway, OPEN, new, **flows)
    reasons = compare(gateway, OPEN, new, names_rules=True, **flows)
    assert [reasons[flow] for flow in refused] == ["rules.3", "rules.4", "no rule accepts it"]
    said = traced(gateway, f"tcp 192.0.2.34 {SERVER[4]} 80 --policy {gateway.run_root}/new.yaml")
    assert said == "rejected: by rules.4 (new.yaml:7)"


def test_new_translations_and_the_maps_of_nft_files_count(gateway):
    def spread(name, *hosts):
        targets = ", ".join(f"{at}0-{at}9 : 192.0.2.{n}" for at, n in enumerate(hosts, 1))
        (gateway.run_root / name).write_text(
            "table ip lb { chain lb { type nat hook prerouting priority -110\n"
            f"tcp dport 80 dnat to numgen random mod 20 offset 10 map {{ {targets} }}; }}; }}\n"
        )
        return f"rules: [{{from: any, action: accept}}]\nnft: [{name}]\n"

    masquerade = "nat: {masquerade: [{from: lan, to: wan}]}\n"
    led = {n: made(SERVER[4], VIP_WAN[4], 80, to=f"192.0.2.{n}", sport=n) for n in (21, 22)}
    compare(
        gateway, spread("a.nft", 21, 22), spread("b.nft", 23, 21) + masquerade,
        stay=[led[21], made(CLIENT[4], SERVER[4], 23, by=VIP_WAN[4], by_port=1025)],
        go=[led[22], made(CLIENT[4], SERVER[4], 22)],
    )  # fmt: skip


def test_uplinks_and_prefixes_of_a_policy_that_is_not_applied(gateway):
    def policy(shares, outside):
        return f"""{OPEN}uplinks: {{a: {{segment: wan, via: 198.51.100.9}}, b: {{segment: dsl}}}}
marks: [{{from: lan, uplink: {shares}}}]
nat:
  masquerade: [{{from: lan, to: wan}}]
  nptv6: [{{on: wan, inside: "2001:db8:1::/64", outside: "{outside}::/64"}}]
""".replace("[wan, self]", "any")

    def flows(by):
        return [made(CLIENT[4], "198.18.0.1", len(by), by=by, sport=n) for n in range(1, 20)]

    both = policy("{a: 1, b: 1}", "2001:db8:8")
    (file := gateway.run_root / "next.yaml").write_text(ZONES + both)
    [by] = traced(gateway, f"tcp {CLIENT[6]} {SERVER[6]} 80 --policy {file}", "nat_src")
    assert by.startswith("2001:db8:8:")
    by_a, others = flows(VIP_WAN[4]), [*flows(CLIENT[4]), made(CLIENT[6], SERVER[6], 80, by=by)]
    compare(gateway, both, policy("{a: 1, b: 99}", "2001:db8:8"), stay=by_a + others)
    compare(gateway, both, policy("a", "2001:db8:9"), stay=by_a, go=others)
    # By default, flows stay on a standby uplink: they may be from a failure of the first one.
    by_b = flows(CLIENT[4])
    standby = policy("{a: 1, b: 0}", "2001:db8:8")
    compare(gateway, both, standby, stay=by_a, go=by_b)
    compare(gateway, both, standby, stay=by_a + by_b, any_translation=True)


def test_checksum_neutral_addresses_are_traced_and_compared(gateway):
    entry = 'on: wan, inside: "fd07::/48", outside: "2001:db8:9::/48"'
    plain = f"{OPEN}nat: {{nptv6: [{{{entry}}}]}}\n"
    neutral = plain.replace(entry, f"{entry}, checksum_neutral: true")
    flow = made("fd07::5", SERVER[6], 80, by="2001:db8:9:cf45::5")
    compare(gateway, neutral, plain, go=[flow])
    compare(gateway, neutral, neutral + "log_refused: true", stay=[flow])
    rest = f"{SERVER[6]} 80 --policy {gateway.run_root}/new.yaml"
    assert traced(gateway, f"tcp fd07::5 {rest}", "nat_src") == ("2001:db8:9:cf45::5",)
    assert traced(gateway, f"tcp fd07:0:0:ffff::5 {rest}").startswith("rejected: RFC 6296")


def test_a_trace_takes_the_uplinks_that_are_up_on_the_gateway(gateway):
    uplinks = "uplinks: {a: {segment: wan, via: 198.51.100.9, id: 1}, b: {segment: dsl, id: 2}}"
    text = f"{ZONES}{OPEN}{uplinks}\nmarks: [{{from: lan, uplink: {{a: 0, b: 1}}}}]\n"
    (file := gateway.run_root / "next.yaml").write_text(text.replace("[wan, self]", "any"))
    ways = [LoadedUplink(1, 4, "wan0", "198.51.100.9"), LoadedUplink(2, 4, "dsl0", "")]
    try:
        for down, out in (((), "dsl0"), ([2], "wan0")):
            with entered(gateway.gateway):
                update_uplink_routes(ways, down)
            packet = f"tcp {CLIENT[4]} 198.18.0.1 80 --policy {file}"
            assert traced(gateway, packet, "out") == (out,)
    finally:
        with entered(gateway.gateway):
            update_uplink_routes([])


def test_a_trace_follows_the_detour_of_the_gateways_own_traffic(gateway):
    (file := gateway.run_root / "next.yaml").write_text(ZONES + OPEN)
    packet = f"tcp {OWN_LAN[4]} 198.18.0.1 80 --policy {file}"
    ip(gateway.gateway, "route add 0.0.0.0/0 via 198.51.100.9")
    try:
        assert traced(gateway, packet, "out") == ("wan0",)
        with entered(gateway.gateway):
            set_detours({4: Detour(LoadedUplink(2, 4, "dsl0", ""))})
        assert traced(gateway, packet, "out") == ("dsl0",)
    finally:
        with entered(gateway.gateway):
            set_detours({})
        ip(gateway.gateway, "route del 0.0.0.0/0 via 198.51.100.9")


def test_a_classifier_is_taken_to_accept(gateway):
    (gateway.run_root / "judge.py").write_text("def classify(packet): ...")
    asking = """classifiers: {judge: {file: judge.py, function: classify, fail: drop}}
rules: [{from: lan, action: accept, ask: judge}]
"""
    compare(gateway, OPEN, asking, stay=[made(CLIENT[4], SERVER[4], 80)])
    said = traced(gateway, f"ping {CLIENT[4]} {SERVER[4]} --policy {gateway.run_root}/new.yaml")
    assert said.endswith("by rules.0 (new.yaml:3), if the program that is asked agrees")


@pytest.mark.long
def test_300_000_flows_are_judged(gateway):
    def flows(port, hosts):
        return [
            made(f"192.0.2.{h}", SERVER[4], port, sport=n) for h in hosts for n in range(1, 10_001)
        ]

    new = "rules: [{from: lan, services: [http], action: accept}]\n"
    compare(gateway, OPEN, new, stay=flows(80, range(10, 37)), go=flows(25, range(10, 13)))
