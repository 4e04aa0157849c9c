"""Test that valid policies load, and that IPv4 and IPv6 packets are treated as the policy says."""

from __future__ import annotations

import json
import re
import socket
from contextlib import suppress
from itertools import product
from typing import Any

import pytest

from hafw.policy.schema.fields import ICMP_TYPES, ICMPV6_TYPES
from hafw.policy.schema.services import BUILT_IN
from hafw.revisions.validation import check_file
from tests.support.kernel_helpers import PRESENT_HELPERS
from tests.support.network import ip
from tests.support.policy_namespaces import CLIENT, INNER, SERVER, VIP_WAN, WAIT_S, silent

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("afresh")]
both = pytest.mark.parametrize("family", [4, 6])
VIP_LAN = {4: "192.0.2.254", 6: "2001:db8:1::fe"}
ZONES = "zones: {lan: [lan], wan: [wan]}\n"


def load(site, text):
    result = site.apply(ZONES + text)
    assert result.ok, result.error


@both
def test_a_published_server_is_reached_by_its_public_address_from_its_own_segment(site, family):
    load(site, """
nat:
  dnat:
  - {on: [wan, lan], ports: 8080, to: ["192.0.2.20:80", "[2001:db8:1::20]:80"]}
""")  # fmt: skip
    inner = site.listen(site.client, family, 80, INNER[family])
    inside = site.connect(site.client, family, VIP_WAN[family], 8080)
    accepted, seen = site.accept(inner)
    assert seen == VIP_LAN[family], "else the server answers the host itself"
    accepted.sendall(b"in")
    assert inside.recv(2) == b"in"
    site.connect(site.server, family, VIP_WAN[family], 8080)
    assert site.accept(inner)[1] == SERVER[family]


@both
def test_a_service_of_the_node_is_published_on_its_vip_as_it_is(site, family):
    """A port forward to the VIP itself translates nothing."""
    load(site, """
nat: {dnat: [{on: wan, ports: 6110, to: [198.51.100.254, "2001:db8:2::fe"]}]}
""")  # fmt: skip
    listener = site.listen(site.gateway, family, 6110)
    site.connect(site.server, family, VIP_WAN[family], 6110)
    assert site.accept(listener)[1] == SERVER[family]


@both
def test_a_rule_has_one_bucket_for_all_that_it_becomes(site, family):
    load(site, """
services: {a: {udp: 5201}, b: {icmp: echo-request, icmpv6: echo-request}}
rules:
- {from: lan, to: [any, self], services: [a, b], action: accept, log: true,
   nft: [{limit: {rate: 1, per: hour, burst: 4}}]}
""")  # fmt: skip
    server = site.socket(site.server, family, socket.SOCK_DGRAM, port=5201)
    for _ in range(6):
        site.socket(site.client, family, socket.SOCK_DGRAM).sendto(b"x", (SERVER[family], 5201))
    server.settimeout(1.0)
    came = 0
    with suppress(TimeoutError):
        while server.recv(1):
            came += 1
    assert came == 4
    assert not site.ping(site.client, family, VIP_LAN[family], 0.3)


@both
def test_a_vip_does_not_say_that_a_port_is_closed(site, family):
    """This holds even if a rule accepts the packet. The node's own address does report a closed
    port.
    """
    load(site, "rules: [{to: self, action: accept}]")
    own = {4: "198.51.100.1", 6: "2001:db8:2::1"}[family]
    for address, answers in ((VIP_WAN[family], False), (own, True)):
        asking = site.socket(site.server, family, socket.SOCK_DGRAM)
        asking.connect((address, 6100))
        asking.send(b"x")
        asking.settimeout(WAIT_S if answers else 0.5)
        with pytest.raises(ConnectionRefusedError if answers else TimeoutError):
            asking.recv(1)
        caller = site.socket(site.server, family, socket.SOCK_STREAM)
        caller.settimeout(WAIT_S if answers else 0.5)
        with pytest.raises(ConnectionRefusedError if answers else TimeoutError):
            caller.connect((address, 6100))
    # A listening service answers, and may close with a reset.
    listener = site.listen(site.gateway, family, 6101)
    stream = site.connect(site.server, family, VIP_WAN[family], 6101)
    accepted, _ = site.accept(listener)
    accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
    accepted.close()
    with pytest.raises(ConnectionResetError):
        stream.recv(1)
    assert silent(listener)


@both
def test_a_list_from_a_file_is_what_its_rules_meet(site, family):
    (site.run_root / "banned.txt").write_text(
        f"# two hosts and a network\r\n{CLIENT[family]}\r\n203.0.113.0/24\r\n2001:db8:99::/48"
        f"\r\n{CLIENT[4 if family == 6 else 6]}"  # An apply requires both IP versions.
    )
    load(site, """
addresses: {banned: {file: banned.txt}, servers: [198.51.100.10-198.51.100.12, "2001:db8:2::10"]}
rules:
- {source: banned, services: ping, action: drop}
- {from: lan, destination: servers, action: accept}
""")  # fmt: skip
    assert not site.ping(site.client, family, SERVER[family], 0.3)
    (site.run_root / "banned.txt").write_text("")
    load(site, """
addresses: {banned: {file: banned.txt}, servers: [198.51.100.10-198.51.100.12, "2001:db8:2::10"]}
rules:
- {source: banned, services: ping, action: drop}
- {from: lan, destination: servers, action: accept}
nat: {masquerade: [{from: lan, to: wan, destination: servers}]}
""")  # fmt: skip
    assert site.ping(site.client, family, SERVER[family], WAIT_S)


REDIRECT = """
rules: [{from: lan, to: wan, action: accept}]
nat:
  masquerade: [{from: lan, to: wan}]
  redirect:
  - {on: lan, protocol: [udp, tcp], ports: 53, to: ["192.0.2.20:5353", "[2001:db8:1::20]:5353"]}
  - {on: lan, ports: 80, to: ["192.0.2.254:3128", "[2001:db8:1::fe]:3128"]}
"""


@both
def test_requests_to_anywhere_go_to_one_server(site, family):
    """Requests are redirected to a neighbour of the client, and to a port of the gateway."""
    load(site, REDIRECT)
    inner = site.socket(site.client, family, socket.SOCK_DGRAM, INNER[family], 5353)
    asking = site.socket(site.client, family, socket.SOCK_DGRAM)
    asking.connect((SERVER[family], 53))
    asking.send(b"who?")
    text, asked_by = inner.recvfrom(10)
    assert (text, asked_by[0]) == (b"who?", VIP_LAN[family])
    inner.sendto(b"me", asked_by[:2])
    assert asking.recv(10) == b"me"
    proxy = site.listen(site.gateway, family, 3128, VIP_LAN[family])
    site.connect(site.client, family, SERVER[family], 80)
    assert site.accept(proxy)[1] == CLIENT[family]
    # The server's own queries are not redirected, or they would come back to it.
    outer = site.socket(site.server, family, socket.SOCK_DGRAM, port=53)
    inner.sendto(b"up", (SERVER[family], 53))
    assert outer.recv(10) == b"up"


@both
def test_what_goes_to_an_excepted_destination_keeps_its_source(site, family):
    other = {4: "198.51.100.11", 6: "2001:db8:2::11"}[family]
    ip(site.server, f"addr add {other}/{'24' if family == 4 else '64 nodad'} dev eth0")
    load(site, """
rules: [{from: lan, action: accept}]
nat: {masquerade: [{from: lan, to: wan, except_destination: [198.51.100.11, "2001:db8:2::11"]}]}
""")  # fmt: skip
    server = site.socket(site.server, family, socket.SOCK_DGRAM, port=5202)
    for address, seen in ((SERVER[family], VIP_WAN[family]), (other, CLIENT[family])):
        site.socket(site.client, family, socket.SOCK_DGRAM).sendto(b"x", (address, 5202))
        assert server.recvfrom(1)[1][0] == seen


@both
def test_connections_ask_for_segments_that_fit_the_way(site, family):
    rules = "rules: [{from: lan, action: accept}]\nnat: {masquerade: [{from: lan, to: wan}]}\n"
    listener = site.listen(site.server, family, 5203)
    largest = []
    ip(site.gateway, "link set wan0 mtu 1400")
    try:
        for more in ("", "clamp_mss: true"):
            load(site, rules + more)
            site.connect(site.client, family, SERVER[family], 5203)
            accepted, _ = site.accept(listener)
            largest.append(accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG))
    finally:
        ip(site.gateway, "link set wan0 mtu 1500")
        ip(site.gateway, "link set hv1-wan mtu 1500")
    headers = 20 + (20 if family == 4 else 40)
    assert largest[0] > 1400 - headers >= largest[1]


@both
def test_new_flows_are_counted_for_each_source(site, family):
    load(site, """
rules: [{from: lan, to: [wan, self], services: [ping], action: accept, limit_per_source: 3/hour}]
nat: {masquerade: [{from: lan, to: wan}]}
""")  # fmt: skip
    asked = [SERVER[family], VIP_LAN[family], SERVER[family], SERVER[family], VIP_LAN[family]]
    answered = [site.ping(site.client, family, address, 0.5) for address in asked]
    assert answered == [True, True, True, False, False]
    counting = site.nft("list chain inet hafw_policy rules_0_first")
    name = re.search(rf"@(\w+_sources{family})", counting)
    listed = site.nft(f"list set inet hafw_policy {name[1]}")
    assert (CLIENT[4] if family == 4 else "2001:db8:1::") in listed


LISTS = {
    "mixed": ["10.0.0.1", "2001:db8::1-2001:db8::9"],
    "none": [],
    "world": ["0.0.0.0/0", "::/0"],
}
PLACES: list[list[str] | None] = [
    None, ["0.0.0.0/0"], ["::/0"], ["10.0.0.0/8", "192.0.2.7", "2001:db8::/32"],
    ["mixed"], ["mixed", "198.51.100.0/24"], ["none"], ["world"],
]  # fmt: skip
PROTOCOLS = ["ah", "esp", "gre", "igmp", "ipencap", "ospf", "vrrp"]


def _filled(**fields):
    return {key: value for key, value in fields.items() if value is not None}


def _every_rule():
    """Return rules that use every key of a rule and every pair of conditions."""
    ways = [("lan", "wan"), (["lan", "wan"], ["any", "self"]), ("self", "wan")]
    rules = [
        _filled(**{"from": a}, to=b, source=source, destination=place, action=action, log=log)
        for (a, b), source, place, (action, log) in product(
            ways, PLACES, PLACES, [("accept", None), ("reject", True)]
        )
    ]
    rules += [
        _filled(services=services, action=action, sync=sync, limit_per_source=rate, source=place)
        for services, (action, sync, rate), place in product(
            [[name] for name in (*BUILT_IN, "types", "whole")],
            [("accept", "never", "999999/day"), ("accept", "delayed", None), ("drop", None, None)],
            [None, ["mixed"]],
        )
    ]
    limit = {"limit": {"rate": 3, "per": "week"}}
    udp = {"match": {"op": "==", "left": {"meta": {"key": "l4proto"}}, "right": "udp"}}
    return [
        *rules,
        {"action": "reject", "nft": [limit], "log": True, "comment": "$x; {} #" * 9},
        {"action": "reject", "nft": [udp], "services": ["dns"]},
    ]


def _every_translation():
    to: list[Any] = [
        ["192.0.2.20"],
        ["192.0.2.20", "2001:db8:1::20"],
        ["192.0.2.254", "2001:db8:1::fe"],
    ]
    ports: list[Any] = [[80], [80, "90-99"]]
    common = [
        _filled(ports=p, to=t, protocol=["tcp", "udp", "sctp"], sync=sync, source=place)
        for p, t, sync, place in product(ports, to, ["never", "delayed"], [None, ["world"]])
    ]
    source = [
        {"from": ["lan", "any"], "to": "wan"} | _filled(except_destination=p) for p in PLACES
    ]
    return {
        "dnat": [{"on": ["lan", "wan"], **rule} for rule in common],
        "redirect": [
            {"on": "lan", **rule} | _filled(except_destination=place)
            for rule, place in product(common, PLACES)
        ],
        "masquerade": source,
        "snat": [{**rule, "address": ["198.51.100.254", "2001:db8:2::fe"]} for rule in source],
    }


def test_the_kernel_takes_whatever_check_calls_fine(site):
    """One dry run covers every key of the policy model."""
    policy = {
        "zones": {"lan": ["lan"], "wan": ["wan"]},
        "services": {"types": {"icmp": list(ICMP_TYPES), "icmpv6": list(ICMPV6_TYPES)},
                     "whole": {"protocols": PROTOCOLS, "tcp": "1-65535"}},
        "addresses": LISTS,
        "rules": [r for r in _every_rule() if _has_a_family(r)],
        "nat": _every_translation(),
        "helpers": {"ftp": [21, "5070-5080"], "tftp": 69} | PRESENT_HELPERS,
        "ssh_from": ["0.0.0.0/0", "::/0", "mixed"],
        "log_refused": True,
        "clamp_mss": True,
    }  # fmt: skip
    result = site.apply(json.dumps(policy), check=True)
    assert result.ok, result.error


def _has_a_family(rule):
    """Return True unless the rule combines IPv4 with IPv6 addresses, which `check` refuses."""
    return {str(rule.get(key)) for key in ("source", "destination")} != {
        "['0.0.0.0/0']",
        "['::/0']",
    }


def test_check_names_a_condition_that_nft_refuses(site):
    """The check runs in its own namespace, so no existing table is touched."""
    before = site.nft("list ruleset")
    condition = "{match: {op: '==', left: {payload: {protocol: tcp, field: dprt}}, right: 80}}"
    file = site.run_root / "policy.yaml"
    for word, said in (
        ("dprt", "rules.1.nft: nft refuses this: Unknown tcp field"),
        ("dport", ""),
    ):
        rule = f"- {{from: lan, action: accept, nft: [{condition.replace('dprt', word)}]}}\n"
        file.write_text(f"{ZONES}rules:\n- {{to: self, action: accept}}\n{rule}")
        report = check_file(file, site.cluster)
        assert report.ok == (not said)
        assert said in " ".join(report.lines)
    assert site.nft("list ruleset") == before
