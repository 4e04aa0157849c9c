"""Test the gap of a rule that keeps out a host in only one IP version."""

import pytest

from hafw.config.document import parse_document
from hafw.config.load import load_cluster
from hafw.policy.lint.gap import Gap
from hafw.policy.lint.warnings import lint
from hafw.policy.reader import validate_policy
from tests.support.paths import ROOT
from tests.support.provider_site import CLUSTER

LAB = load_cluster(ROOT / "hafw/lab/cluster.yaml")
OUT = "from: lan, to: wan, action: accept"
DROP = "from: lan, to: wan, action: drop, source:"
MAC = "02:ab:00:00:00:09"


def gaps(*rules, cluster=LAB, zones="{lan: [lan], wan: [wan]}"):
    listed = ", ".join(f"{{{rule}}}" for rule in rules)
    lists = f"{{printer: [192.0.2.9], whole: [192.0.2.9, {MAC}]}}"
    text = f"zones: {zones}\naddresses: {lists}\nrules: [{listed}]"
    policy = validate_policy(parse_document("policy.yaml", text), cluster)
    return [found for found in lint(policy, cluster) if isinstance(found, Gap)]


@pytest.mark.parametrize(
    ("rules", "remedy"),
    [
        ([f"{DROP} 192.0.2.9", OUT], "out 192.0.2.9 only in IPv4"),
        ([f"{DROP} printer", OUT], "out 192.0.2.9 only in IPv4"),
        ([f"{DROP} '2001:db8:1::9'", OUT], "out 2001:db8:1::9 only in IPv6"),
        ([f"{DROP} [whole, 192.0.2.7]", OUT], "out 192.0.2.7 and 192.0.2.9 only"),
        ([f"{DROP} [192.0.2.10, 192.0.2.30]", OUT], "out 192.0.2.10 and 192.0.2.30 only"),
        ([f"{DROP} 192.0.2.0/25", OUT], "out 192.0.2.0-192.0.2.127 only"),
        ([f"{DROP} 192.0.2.10-192.0.2.11", OUT], "out 192.0.2.10-192.0.2.11 only"),
        ([f"{OUT}, except_source: 192.0.2.9"], "in `except_source`, replace each"),
    ],
)
def test_a_host_that_passes_in_the_other_version_is_a_gap(rules, remedy):
    [gap] = gaps(*rules)
    assert gap.paths == ("rules.0",)
    assert remedy in gap.text


@pytest.mark.parametrize(
    "rules",
    [
        [f"{DROP} whole", OUT],
        [f"{DROP} [192.0.2.9, '2001:db8:1::9']", OUT],
        [f"{DROP} 192.0.2.9", f"{DROP} '2001:db8:1::9'", OUT],
        [f"{DROP} 192.0.2.9, destination: 0.0.0.0/0", OUT],
        [f"{DROP} 192.0.2.9, destination: 198.51.100.10", OUT],
        [f"{DROP} 192.0.2.9", f"{OUT}, source: 192.0.2.0/24"],
        [f"{DROP} 192.0.2.9, tcp: 25", f"{OUT}, tcp: 443"],
        [f"{DROP} 10.9.0.9", OUT],
        [f"{DROP} 0.0.0.0/0", OUT],
        [f"{DROP} [192.0.2.0/25, '2001:db8:1::/65']", OUT],
        ["from: wan, source: 198.51.100.9, action: drop", "from: wan, to: lan, action: accept"],
    ],
)
def test_no_gap_without_a_bypass(rules):
    assert gaps(*rules) == []


def test_a_delegated_prefix_gives_a_segment_ipv6(tmp_path):
    (tmp_path / "cluster.yaml").write_text(CLUSTER)
    cluster = load_cluster(tmp_path / "cluster.yaml")
    lan = next(a.network for a in cluster.nodes["gw1"].segments["lan"].addresses if a.version == 4)
    zones = f"{{lan: [lan], wan: [{next(iter(cluster.providers))}]}}"
    [gap] = gaps(f"{DROP} {lan[9]}", OUT, cluster=cluster, zones=zones)
    assert "in IPv6" in gap.text
    assert len(gaps(f"{DROP} {lan}", OUT, cluster=cluster, zones=zones)) == 1


@pytest.mark.parametrize(
    ("entries", "count"), [("192.0.2.9", 1), (f"192.0.2.9, {MAC}", 0), ("203.0.113.9", 0)]
)
def test_an_inside_host_that_the_policy_blocks_needs_its_mac(entries, count):
    text = f"zones: {{lan: [lan], wan: [wan]}}\naddresses: {{blocked: [{entries}]}}"
    found = lint(validate_policy(parse_document("policy.yaml", text), LAB), LAB)
    assert [isinstance(gap, Gap) for gap in found] == [True] * count
