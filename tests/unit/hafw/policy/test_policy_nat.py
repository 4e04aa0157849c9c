"""Test the errors and warnings for NAT, marks and uplinks, and the documented recipes."""

import re
from typing import get_args

import pytest

from hafw.base.errors import ConfigError
from hafw.base.flow import HANDOVER_MARK, HOST_PROBE_MARK
from hafw.config.document import parse_document, validate
from hafw.config.model import ClusterConfig
from hafw.policy.compiler.compile import compile_policy, policy_hash
from hafw.policy.compiler.gate_marks import GATE_OPEN_MARK, SHUT_MARK
from hafw.policy.lint.warnings import policy_warnings
from hafw.policy.reader import validate_policy
from hafw.policy.schema.helpers import KERNEL_HELPERS, HelperName
from hafw.policy.schema.marks import OWN_PACKET_MARKS, uplink_id
from hafw.policy.schema.nft_text import Line, NftText
from tests.support.nat_cases import at, cluster_text
from tests.support.paths import ROOT

PAGE = (ROOT / "docs/reference/nat.md").read_text()
UPLINKS_PAGE = (ROOT / "docs/operating/second-provider.md").read_text()
RECIPES = re.findall(r"(?ms)^```yaml\n(?!# )(.*?)^```", PAGE + UPLINKS_PAGE)
"""The blocks that start with a file's name need providers (test_policy_providers.py)."""
TEXT = cluster_text().replace("wan: [", "wan: [198.51.100.252, 198.51.100.253, ")
ONE, TWO = (
    validate(parse_document("c", at(TEXT + more, 4)), ClusterConfig)
    for more in (
        'devices: {dial: {device: "ppp*"}}',
        "  second: {index: 2, vrid: 2, order: [gw2, gw1], vips: {lan: [lan.251], wan: [wan.251]}}",
    )
)
SINGLE_VIP = validate(parse_document("c", at(cluster_text(), 4)), ClusterConfig)
BY_PORT = "marks: [{services: %s, source_ports: 5, mark: 1}]"
UPLINK = "uplinks: {isp: {segment: wan2, via: wan2.10}}\n"


def read(text, cluster=ONE):
    zones = "" if "zones" in text else "zones: {lan: [lan], wan: [wan], wan2: [wan2]}\n"
    return validate_policy(parse_document("p", zones + at(text, 4)), cluster)


def snat(keys):
    return f"nat: {{snat: [{{from: lan, to: wan, {keys}}}]}}\n"


def dnat(*entries):
    return f"nat: {{dnat: [{', '.join(f'{{on: wan, {keys}}}' for keys in entries)}]}}\n"


def netmap(outside, on="wan", key="netmap"):
    return f"nat: {{{key}: [{{on: {on}, inside: lan.8/31, outside: {outside}}}]}}"


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (snat("address: routed.9-routed.1"), "from a lower to a higher"),
        (snat("address: 'routed.9-2001:db8::1'"), "of one family"),
        (snat("address: routed.9/24"), "write 198.18.9.0/24"),
        (snat("address: {a: 1}"), "must be an IPv4 or IPv6 address or network"),
        (snat("address: wan.0/28"), "198.51.100.1 in it is gw1's own address"),
        (snat("address: wan.250-wan.253"), "VIPs of one group, or none"),
        (snat("address: routed.1, services: htp"), "did you mean http?"),
        (snat("address: routed.1, except_source: guests"), "nor a list under addresses"),
        (snat("address: routed.1, ports: "), "ports: is empty"),
        (dnat("to: lan.20"), "or `protocol: any` for the whole address"),
        (dnat("to: lan.20, protocol: tcp, ports: "), "needs at least 1 entry"),
        (dnat("to: lan.20, protocol: gre, ports: 1"), "gre has no ports"),
        (dnat("to: 'lan.20:80', protocol: tcp"), "must be a single port"),
        (dnat("to: [lan.20, lan.21], ports: 1, weights: [1]"), "one number for each"),
        (dnat("to: [lan.20, lan.21], ports: 1, weights: [0, 0]"), "every IPv4 target has 0"),
        (
            dnat("to: lan.20, ports: 1, vip: wan.vip, destination: routed.1"),
            "combined with",
        ),
        (dnat("to: lan.20, ports: 1, destination: '::1'"), "no address of this family"),
        (netmap("routed.0/24"), "an IPv4 /31"),
        (netmap("lan.8/31"), "is the same as inside"),
        (
            netmap("routed.0/31}, {on: wan, inside: lan.6/31, outside: routed.0/31"),
            "netmap.0 already uses",
        ),
        (netmap("wan.2/31"), "gw2's own address"),
        (netmap("wan.252/31", on="wan2"), "a VIP of another segment"),
        (netmap("routed.0/31", on="wam"), "did you mean wan?"),
        (netmap("routed.0/31", on="dial"), "no traffic arrives there"),
        (netmap("routed.0/31", key="nptv6"), "must be an IPv6 prefix"),
        (BY_PORT % "ipsec", "some of the services have no ports"),
        ("marks: [{from: lan}]", "give `mark`, `uplink` or both"),
        ("marks: [{from: self, mark: 1}]", "no zone is named self"),
        ("marks: [{mark: 0x4844}]", "hafw marks packets with this number"),
        ("marks: [{uplink: isp}]", "declare it under uplinks"),
        (UPLINK + "marks: [{uplink: ips}]", "did you mean isp?"),
        (UPLINK + "marks: [{uplink: []}]", "all weights are 0"),
        (UPLINK + "marks: [{uplink: {isp: -1}}]", "marks.0.uplink.isp: must be"),
        (UPLINK + "marks: [{mark: 256}]", "must be up to 255"),
        (UPLINK + "rules: [{mark: 256, action: drop}]", "must be up to 255"),
        ("uplinks: {a: {segment: wan}}", "which router on wan?"),
        ("uplinks: {a: {segment: wan3}}", "did you mean"),
        ("uplinks: {a: {segment: dial}}", "a route needs one device"),
        ("uplinks: {a: {segment: wan, via: wan2.10}}", "is not on segment wan"),
        ("uplinks: {a: {segment: wan, via: wan.vip}}", "the cluster's own address"),
        ("uplinks: {a: {segment: wan, via: [wan.8, wan.9]}}", "one router per address family"),
        ("uplinks: {a: {segment: wan, id: 1}, b: {segment: wan2, id: 1}}", "has id 1, as a has"),
    ],
)
def test_what_is_refused(text, words):
    with pytest.raises(ConfigError) as caught:
        read(text)
    assert re.match(r"p:[23]: ", str(caught.value))
    assert words in str(caught.value)


WEB, HOST = "vip: wan.vip, ports: 80, to: lan.20", "vip: wan.vip, protocol: any, to: lan.21"


@pytest.mark.parametrize(
    ("cluster", "text", "words"),
    [
        (ONE, snat("address: wan.70-wan.77"), "no node answers ARP"),
        (ONE, snat("address: '2001:db8:2::70'"), "no node answers neighbour"),
        (ONE, netmap("wan.70/31"), "no node answers ARP"),
        (ONE, dnat("destination: wan.70, protocol: any, to: lan.21"), "no node answers ARP"),
        (ONE, dnat("ports: 80, to: lan.20"), "nat.dnat.0 opens its port on each of"),
        (ONE, snat("address: wan.252-wan.254"), None),
        (ONE, netmap("wan.252/31"), None),
        (ONE, snat("address: routed.1"), None),
        (ONE, snat("address: wan2.70"), None),
        (TWO, snat("address: routed.1"), "groups main and second both translate"),
        (TWO, netmap("routed.0/31"), "groups main and second both translate"),
        (TWO, "nat: {masquerade: [{from: lan, to: wan}]}", None),
        (ONE, UPLINK + snat("address: wan.vip") + "marks: [{uplink: isp}]", "is not translated"),
        (ONE, "marks: [{mark: 1}, {services: ssh, mark: 2}]", "marks.1 does nothing"),
        (ONE, dnat(HOST, WEB), "nat.dnat.1 does nothing for tcp port 80"),
        (ONE, dnat(WEB, HOST), None),
        (ONE, "services: {t: {protocols: udp}}\n" + BY_PORT % "t", None),
        (ONE, dnat(HOST) + "rules: [{action: drop}]", "rules.0 drops what nat.dnat.0"),
        (ONE, dnat(HOST) + "rules: [{services: ssh, action: drop}]", None),
        (ONE, dnat(HOST) + "rules: [{services: ssh, action: accept}, {action: drop}]", None),
        (ONE, dnat(WEB) + "rules: [{action: continue}, {action: drop}]", "rules.1 drops"),
        (ONE, dnat(WEB) + "rules: [{except_services: http, action: drop}]", None),
        (ONE, dnat(WEB) + "rules: [{limit: 9/second, action: accept}, {action: drop}]", None),
        (
            ONE,
            dnat(WEB) + "services: {t: {protocols: tcp}}\nrules: [{services: t, action: drop}]",
            "rules.0 drops",
        ),
    ],
)
def test_what_is_warned_of(cluster, text, words):
    warnings = policy_warnings(read(text, cluster), cluster)
    assert len(warnings) == bool(words), warnings
    assert all(words in warning for warning in warnings)


@pytest.mark.parametrize("text", RECIPES, ids=len)
def test_the_recipes_pass_without_a_warning(text):
    cluster = SINGLE_VIP if "dnat:" in text else ONE
    assert policy_warnings(read(text, cluster), cluster) == []


def test_a_vip_that_any_translation_uses_resets_no_unknown_connection():
    def silent(policy):
        sets = [
            c.get("add", {}).get("set") for c in compile_policy(policy, ONE, "gw1")["nftables"]
        ]
        return next(
            made.get("elem", []) for made in sets if made and made["name"] == "translated4"
        )

    pair = ["198.51.100.252", "198.51.100.253"]
    assert silent(read("")) == []
    assert silent(read(snat("address: wan.252/31"))) == pair
    assert silent(read(netmap("wan.252/31"))) == pair
    assert silent(read(dnat("destination: wan.252/31, protocol: any, to: lan.21"))) == pair
    by_file = read("").with_nft_text(NftText((Line("a.nft", 1, "snat ip to $wan_vip4"),)))
    assert set(silent(by_file)) > set(pair)


def test_numbers_that_gateways_of_two_releases_must_agree_on():
    assert uplink_id(read(UPLINK), "isp") == 77
    old = """nat:
      snat: [{from: lan, to: wan, address: routed.1}]
      masquerade: [{from: lan, to: wan}]
      dnat: [{on: wan, ports: 80, to: lan.20}]
      redirect: [{on: lan, ports: 53, to: lan.20}]"""
    assert policy_hash(read(old)) == "7cc416fd5f5624a8"


def test_what_is_written_twice_agrees():
    assert set(OWN_PACKET_MARKS) == {HANDOVER_MARK, HOST_PROBE_MARK, GATE_OPEN_MARK, SHUT_MARK}
    assert get_args(HelperName) == tuple(KERNEL_HELPERS)
    assert all(f"`{name}`" in PAGE for name in KERNEL_HELPERS)


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("notrack: [{from: lan, to: wan2, services: ntp}]", 1),
        ("notrack: [{from: lan, to: lan, services: ntp}]", 0),
        ("rules: [{from: wan2, to: lan, services: http, action: accept, synproxy: true}]", 1),
        ("rules: [{from: self, to: wan2, action: drop}]", 1),
        ("rules: [{from: self, to: [wan, wan2], action: drop}]", 0),
    ],
)
def test_entries_that_follow_the_main_table_are_warned_of(text, count):
    uplinks = "uplinks: {a: {segment: wan, via: wan.10}, b: {segment: wan2, via: wan2.10}}\n"
    warnings = policy_warnings(read(uplinks + text), ONE)
    assert sum("uplink" in warning for warning in warnings) == count
