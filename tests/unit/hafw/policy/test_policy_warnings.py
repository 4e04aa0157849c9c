"""Test the warnings of `check` and `apply` about policies that are valid but probably wrong."""

import re

import pytest

from hafw.config.document import parse_document
from hafw.config.load import load_cluster
from hafw.policy.compiler.nat_coverage import coverage_gaps
from hafw.policy.lint.warnings import WARNINGS_MAX, policy_warnings
from hafw.policy.reader import validate_policy
from hafw.revisions.validation import check_file
from tests.support.paths import ROOT

LAB_FOLDER = ROOT / "hafw/lab"
LAB = load_cluster(LAB_FOLDER / "cluster.yaml")
HEAD = """
zones: {lan: [lan], wan: [wan]}
addresses: {office: [192.0.2.0/28], nobody: []}
"""


def warned(text):
    return policy_warnings(validate_policy(parse_document("p", HEAD + text), LAB), LAB)


def noted(text):
    return coverage_gaps(validate_policy(parse_document("p", HEAD + text), LAB), LAB)


def test_a_block_list_after_the_rule_that_accepts_all_blocks_nobody():
    (line,) = warned("""
rules:
- {from: lan, to: wan, action: accept}
- {from: lan, to: wan, destination: [198.51.100.66, "2001:db8:2::66"], action: drop}
""")  # fmt: skip
    assert line.startswith(
        "rules.1 does nothing: rules.0 comes first and matches all of its traffic"
    )


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("action: drop", "from: lan, services: [dns], action: accept"),
        ("from: [lan, wan], action: reject", "from: wan, to: lan, action: accept"),
        ("services: [dns, ping], action: accept", "services: dns, action: accept, sync: never"),
        ("source: office, action: accept", "source: office, to: wan, action: drop"),
        (
            "to: [any, self], source: 192.0.2.7, action: accept",
            "to: self, source: 192.0.2.7, destination: 192.0.2.254, action: drop",
        ),
        (
            "to: self, services: ssh, action: accept",
            "from: wan, to: self, services: ssh, action: accept, limit_per_source: 5/minute",
        ),
    ],
)
def test_who_comes_too_late_is_named(first, second):
    (line,) = warned(f"rules: [{{{first}}}, {{{second}}}]")
    assert line.startswith("rules.1 does nothing: rules.0 ")
    assert warned(f"rules: [{{{second}}}, {{{first}}}]") == []


@pytest.mark.parametrize(
    "rules",
    [
        "{action: drop}, {to: self, action: accept}",
        "{from: lan, action: drop}, {from: [lan, wan], action: accept}",
        "{services: dns, action: drop}, {action: accept}",
        "{source: office, destination: 0.0.0.0/0, action: drop}, {action: accept}",
        "{action: accept}, {services: dns, action: accept}",
        "{action: drop, nft: [{match: {op: '==', left: {meta: {key: mark}}, right: 1}}]},"
        " {action: accept}",
    ],
)
def test_a_rule_with_something_left_to_say_is_not_late(rules):
    assert warned(f"rules: [{rules}]") == []


@pytest.mark.parametrize(
    ("nat", "said"),
    [
        (
            "dnat: [{on: wan, ports: [80, 443], to: 192.0.2.20},"
            " {on: wan, vip: 198.51.100.254, ports: 443, to: 192.0.2.21}]",
            "nat.dnat.1 does nothing for tcp port 443: nat.dnat.0 comes first",
        ),
        (
            "redirect: [{on: lan, ports: 80, to: 192.0.2.20},"
            " {on: lan, ports: 80, to: 192.0.2.21}]",
            "nat.redirect.1 does nothing for tcp port 80: nat.redirect.0 comes first",
        ),
        (
            "snat: [{from: lan, to: wan, address: [203.0.113.9, '2001:db8:9::9']}],"
            " masquerade: [{from: lan, to: wan}]",
            "nat.masquerade.0 does nothing: nat.snat.0 comes first and matches all of its traffic",
        ),
    ],
)
def test_a_translation_behind_another_is_told(nat, said):
    assert warned(f"nat: {{{nat}}}") == [said]


@pytest.mark.parametrize(
    "nat",
    [
        "dnat: [{on: wan, ports: 443, source: 203.0.113.7, to: 192.0.2.20},"
        " {on: wan, ports: 443, to: 192.0.2.21}]",
        "dnat: [{on: wan, ports: 443, to: 192.0.2.20},"
        " {on: wan, ports: 443, to: '2001:db8:1::20'}]",
        "dnat: [{on: wan, ports: 80, to: 192.0.2.20}, {on: wan, ports: 80-89, to: 192.0.2.21}]",
        "snat: [{from: lan, to: wan, address: 203.0.113.9}], masquerade: [{from: lan, to: wan}]",
    ],
)
def test_the_special_case_before_the_general_one_is_what_the_order_is_for(nat):
    assert warned(f"nat: {{{nat}}}") == []


@pytest.mark.parametrize(
    ("rule", "said"),
    [
        ("from: wan, destination: 198.51.100.254", "destination.0: this is a VIP"),
        ("from: wan, destination: '2001:db8:2::fe'", "destination.0: this is a VIP"),
        ("from: lan, to: wan, destination: 192.0.2.20", "192.0.2.20/32 is on segment lan"),
        (
            "from: wan, to: self, destination: 192.0.2.20",
            "no gateway has an address in 192.0.2.20",
        ),
        ("from: wan, source: 192.0.2.0/25", "source.0: 192.0.2.0/25 is on segment lan"),
        ("from: wan, source: '2001:db8:1::/64'", "source.0: 2001:db8:1::/64 is on segment lan"),
        ("from: wan, to: self, source: 0.0.0.0", "one address that no host has; write 0.0.0.0/0"),
        ("to: lan, destination: '::'", "one address that no host has; write ::/0 for all"),
        ("from: lan, source: 192.0.2.0", "write 192.0.2.0/24 for the network"),
    ],
)
def test_addresses_that_no_such_packet_has_are_told(rule, said):
    (line,) = warned(f"rules: [{{{rule}, action: accept}}]")
    assert line.startswith("rules.0.")
    assert said in line


@pytest.mark.parametrize(
    "rule",
    [
        "from: wan, to: [any, self], destination: 198.51.100.254",
        "from: self, to: wan, destination: 198.51.100.254",
        "from: wan, to: self, destination: [192.0.2.2, 224.0.0.251, 192.0.2.255, 192.0.2.0/24]",
        "from: lan, to: self, source: 0.0.0.0, services: dhcp",
        "from: lan, source: [10.7.0.0/16, 192.0.2.7], destination: 10.9.0.0/16",
        "source: 192.0.2.7, destination: 198.51.100.10",
        "from: wan, to: lan, source: office",
    ],
)
def test_addresses_that_packets_may_have_are_fine(rule):
    assert warned(f"rules: [{{{rule}, action: accept}}]") == []


def test_a_port_that_is_asked_by_udp_is_not_published_by_tcp_alone():
    assert warned("nat: {redirect: [{on: lan, ports: [53, 80], to: 192.0.2.53}]}") == [
        "nat.redirect.0: dns uses port 53 over UDP; write services: dns"
    ]
    assert warned("nat: {dnat: [{on: wan, ports: 51820, to: 192.0.2.20}]}") == [
        "nat.dnat.0: wireguard uses port 51820 over UDP; write services: wireguard"
    ]
    assert warned("nat: {dnat: [{on: wan, ports: 53, protocol: udp, to: 192.0.2.20}]}") == []


@pytest.mark.parametrize(
    ("rule", "said"),
    [
        ("source: nobody", "rules.0.source: the list is empty, so it matches nothing"),
        (
            "source: [10.7.0.0/16, '2001:db8:7::/48'], destination: 198.51.100.10",
            "rules.0.source: nothing else in this rule is IPv6: its addresses are unused",
        ),
        (
            "source: office, destination: [198.51.100.10, '2001:db8:2::10']",
            "rules.0.destination: nothing else in this rule is IPv6: its addresses are unused",
        ),
    ],
)
def test_a_family_that_only_one_condition_has_is_told(rule, said):
    assert noted(f"rules: [{{{rule}, action: accept}}]") == [said]


@pytest.mark.parametrize(
    ("nat", "said"),
    [
        (
            "dnat: [{on: wan, ports: 80, source: nobody, to: 192.0.2.20}]",
            "nat.dnat.0.source: the list is empty, so it matches nothing",
        ),
        (
            "dnat: [{on: wan, ports: 80, source: office, to: '2001:db8:1::20'}]",
            "nat.dnat.0: nothing matches: its conditions have no address family in common",
        ),
        (
            "masquerade: [{from: lan, to: wan, source: office, destination: '2001:db8:7::/48'}]",
            "nat.masquerade.0: nothing matches: its conditions have no address family in common",
        ),
    ],
)
def test_a_translation_that_its_lists_leave_nothing_is_told(nat, said):
    assert noted(f"nat: {{{nat}}}") == [said]


def test_a_segment_in_no_zone_is_told(tmp_path):
    (tmp_path / "cluster.yaml").write_text((LAB_FOLDER / "cluster.yaml").read_text())
    (tmp_path / "policy.yaml").write_text("zones: {lan: [lan]}\nrules: [{action: accept}]\n")
    notes = check_file(tmp_path / "policy.yaml").notes
    assert "segment wan is in no zone: only rules with `any` match it" in notes


def test_whole_families_and_lists_may_be_wider_than_a_rule():
    rule = "source: ['0.0.0.0/0', '::/0'], destination: office, action: accept"
    assert noted(f"rules: [{{{rule}}}]") == []


def test_a_long_list_of_warnings_ends():
    rules = ", ".join(["{from: wan, destination: 198.51.100.254, action: accept}"] * 50)
    told = warned(f"rules: [{rules}]")
    assert len(told) == WARNINGS_MAX + 1
    assert told[-1] == "there are more such warnings"


def test_nothing_is_to_be_said_of_the_manual_s_own_policies():
    manual = (LAB_FOLDER.parents[1] / "docs/operating/policy.md").read_text()
    examples = re.findall(r"```yaml\n(.*?)```", manual, re.DOTALL)
    assert len(examples) == 11
    for text in examples:
        if "zones:" not in text:
            text = f"zones: {{lan: [lan], wan: [wan]}}\n{text}"
        document = parse_document("p", text.replace("{file: banned.txt}", "[203.0.113.9]"))
        policy = validate_policy(document, LAB)
        assert [*policy_warnings(policy, LAB), *coverage_gaps(policy, LAB)] == [], text


def test_a_service_for_the_wan_is_not_exposed_by_outbound_traffic():
    rules = "{from: wan, to: self, udp: 500, action: accept}, {from: lan, to: wan, action: accept}"
    assert warned(f"rules: [{rules}]") == []


@pytest.mark.parametrize(
    ("inside", "outside", "other"),
    [
        ("192.0.2.70", "198.51.100.254", "192.0.2.254"),
        ("2001:db8:1::70", "2001:db8:2::fe", "2001:db8:1::fe"),
    ],
)
def test_entries_that_overlook_a_mapped_vip(inside, outside, other):
    netmap = f"nat:\n  netmap: [{{on: wan, inside: '{inside}', outside: '{outside}'}}]\n"
    forward = netmap + f"  dnat:\n  - ports: 443\n    to: '{inside}'\n"
    (line,) = warned(forward + "    on: [wan, lan]")
    assert line.startswith(f"nat.dnat.0 also takes traffic for {outside}")
    assert f'`vip: ["{other}"]`' in line
    assert warned(forward + f'    on: [wan, lan]\n    vip: ["{other}"]') == []
    assert warned(forward + "    on: wan") == []
    (line,) = warned(netmap + f"rules: [{{from: wan, destination: '{outside}', action: accept}}]")
    assert line.endswith(f"name the inside address, {inside}")
