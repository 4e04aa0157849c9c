"""Test which policy changes cause a warning because they cut established flows."""

import pytest

from hafw.config.load import load_cluster
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.loader.cut_flows import statements
from hafw.policy.loader.load_record import cut_flows
from hafw.policy.reader import load_policy
from tests.support.paths import ROOT

LAB = load_cluster(ROOT / "hafw/lab/cluster.yaml")
POLICY = """
zones: {lan: [lan], wan: [wan]}
services: {echo: {tcp: 7777}, other: {tcp: 1}}
addresses: {some: [192.0.2.20, "2001:db8:1::20"], unused: [192.0.2.30]}
notrack: [{from: lan, to: wan, services: echo, source: some, comment: first}]
nft: [own.nft]
"""
FILE = """
define fast = { 53, 123 }
define unrelated = 5
table inet own {
  set quick { type ipv4_addr; elements = { 10.0.0.1,
                                           10.0.0.2 } }
  chain raw {
    type filter hook prerouting priority raw
    ip saddr 10.9.9.9 accept
    iifname $lan_in jump exempt
    iifname "zoned" ct zone set 7
    tcp dport 81 ip daddr set 10.0.0.3
    tcp dport 23 drop  # no notrack here
  }
  chain exempt {
    udp dport $fast ip saddr @quick counter notrack comment "second"
    tcp dport { 8001,
                8002 } notrack
  }
}
"""


def warnings(folder, old, new):
    assert (POLICY + FILE).count(old) == 1
    found = []
    for replacement in (old, new):
        (folder / "policy.yaml").write_text(POLICY.replace(old, replacement))
        (folder / "own.nft").write_text(FILE.replace(old, replacement))
        found.append(statements(GatewayView(load_policy(folder / "policy.yaml", LAB), LAB, "gw1")))
    return list(cut_flows(*found))


@pytest.mark.parametrize(
    ("old", "new", "place"),
    [
        ("7777", "7778", "notrack.0"),
        ("db8:1::20", "db8:1::21", "notrack.0"),
        ("[lan], wan: [wan]", "[wan], wan: [lan]", "notrack.0"),
        ("notrack: [", "# [", "notrack.0"),
        ("53, 123", "53", "own.nft:16"),
        ("10.0.0.2", "10.0.0.4", "own.nft:16"),
        ("8001", "8003", "own.nft:17"),
        ("$lan_in", "$wan_in", "own.nft:16"),
        ("10.9.9.9", "10.9.9.8", "own.nft:16"),
        ("zone set 7", "zone set 8", "own.nft:11"),
        ("10.0.0.3", "10.0.0.5", "own.nft:12"),
    ],
)
def test_a_change_that_cuts_flows_is_named(tmp_path, old, new, place):
    assert place in " ".join(warnings(tmp_path, old, new))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("comment: first", "comment: another"),
        ("{tcp: 1}", "{tcp: 2}"),
        ("192.0.2.30", "192.0.2.31"),
        ("unrelated = 5", "unrelated = 6\n\n"),
        ("dport 23", "dport 24"),
        ('counter notrack comment "second"', "notrack  # A comment."),
    ],
)
def test_other_changes_give_no_warning(tmp_path, old, new):
    assert warnings(tmp_path, old, new) == []


def test_thousands_of_statements_are_compared_and_few_are_named(tmp_path):
    rules = [f"tcp dport {port} ip daddr set 10.0.0.3 accept" for port in range(1, 3001)]
    (warning,) = warnings(tmp_path, "tcp dport 81 ip daddr set 10.0.0.3", "\n".join(rules))
    assert warning.count("own.nft:") == 3
    assert "own.nft:14 and 2997 more" in warning


@pytest.mark.parametrize(
    ("before", "after", "words"),
    [
        ((True, 5), (False, 5), "from `accounting` to `marks`"),
        ((True, 5), (True, 17), "from `accounting` to `marks`"),
        ((True, 17), (True, 1), "from `marks` to `accounting`"),
        ((False, 5), (True, 5), None),
        ((True, 5), (True, 15), None),
        ((False, 5), (False, 500), None),
        ((True, None), (False, None), None),
    ],
)
def test_a_new_layout_of_the_ct_mark_is_reported(tmp_path, before, after, words):
    found = []
    for has_accounting, mark in (before, after):
        text = (ROOT / "hafw/lab/cluster.yaml").read_text()
        if has_accounting:
            text += "accounting: {folder: /var/log/hafw}\n"
        (tmp_path / "cluster.yaml").write_text(text)
        marks = f"marks: [{{mark: {mark}}}]" if mark else ""
        (tmp_path / "policy.yaml").write_text(f"zones: {{lan: [lan]}}\n{marks}")
        cluster = load_cluster(tmp_path / "cluster.yaml")
        policy = load_policy(tmp_path / "policy.yaml", cluster)
        found.append(statements(GatewayView(policy, cluster, "gw1")))
    assert [words in warning for warning in cut_flows(*found)] == ([True] if words else [])
