"""Test that filter rules that block a port forward are reported with their numbers."""

import pytest

from hafw.config.document import parse_document
from hafw.config.load import load_cluster
from hafw.policy.lint.warnings import policy_warnings
from hafw.policy.reader import validate_policy
from hafw.revisions.validation import check_file
from tests.support.paths import ROOT

LAB = load_cluster(ROOT / "hafw/lab/cluster.yaml")
HEAD = "zones: {lan: [lan], wan: [wan]}\n"
DNAT = "{on: wan, ports: 443, to: ['192.0.2.20:8443', '[2001:db8:1::20]:8443']}"


def blocked_port_forwards(policy, cluster):
    return [text for text in policy_warnings(policy, cluster) if " translates to " in text]


def told(rules, dnat=DNAT):
    text = f"{HEAD}rules: [{rules}]\nnat: {{dnat: [{dnat}]}}"
    found = blocked_port_forwards(validate_policy(parse_document("p", text), LAB), LAB)
    return [line.split(":")[0].split(" translates")[0] for line in found]


@pytest.mark.parametrize(
    "rule",
    [
        "{from: wan, action: drop, log: true}",
        "{action: reject}",
        "{from: [wan, lan], to: lan, action: drop}",
        "{from: wan, destination: [192.0.2.0/24, '2001:db8:1::/64'], action: drop}",
        "{from: wan, services: any-tcp, action: drop}",
    ],
)
def test_a_last_line_that_refuses_the_rest_closes_published_ports(rule):
    text = (
        f"{HEAD}services: {{any-tcp: {{tcp: 1-65535}}}}\nrules: [{rule}]\nnat: {{dnat: [{DNAT}]}}"
    )
    found = blocked_port_forwards(validate_policy(parse_document("p", text), LAB), LAB)
    does = "rejects" if "reject" in rule else "drops"
    assert [line.split(":")[0] for line in found] == [
        f"rules.0 {does} what nat.dnat.0 translates to 192.0.2.20",
        f"rules.0 {does} what nat.dnat.0 translates to [2001",
    ]


@pytest.mark.parametrize(
    "rules",
    [
        "{from: wan, source: 198.51.100.66, action: drop}",
        "{from: lan, action: drop}",
        "{from: wan, to: [wan, self], action: drop}",
        "{from: wan, services: ssh, action: drop}",
        "{from: wan, destination: 192.0.2.21, action: drop}",
        "{from: wan, to: lan, action: accept}, {from: wan, action: drop}",
        "{from: wan, action: drop, nft: [{limit: {rate: 1, per: second, inv: true}}]}",
    ],
)
def test_a_rule_that_lets_some_through_is_what_the_order_is_for(rules):
    assert told(rules) == []


@pytest.mark.parametrize(
    ("rules", "count"),
    [
        ("{from: wan, tcp: 443, action: drop}", 1),
        ("{to: lan, services: https, action: reject}", 1),
        ("{source: 198.18.0.9, destination: 192.0.2.20, tcp: 443, action: drop}", 1),
        ("{from: wan, tcp: [443, 8443], action: drop}", 0),
        ("{tcp: 443, action: drop}, {tcp: 8443, action: drop}", 0),
        ("{from: wan, udp: 443, action: drop}", 0),
        ("{from: lan, tcp: 443, action: drop}", 0),
        ("{from: wan, to: self, tcp: 443, action: drop}", 0),
        ("{destination: 192.0.2.21, tcp: 443, action: drop}", 0),
        ("{tcp: 443, action: drop, disabled: true}", 0),
    ],
)
def test_a_rule_for_the_public_port_leaves_a_forward_open(rules, count):
    text = f"{HEAD}rules: [{rules}]\nnat: {{dnat: [{DNAT}]}}"
    found = policy_warnings(validate_policy(parse_document("p", text), LAB), LAB)
    assert sum("rules.0 does not refuse what nat.dnat.0" in line for line in found) == count


def test_the_first_rule_that_decides_is_named():
    rules = "{from: wan, services: ssh, action: accept}, {to: lan, action: drop}, {action: drop}"
    assert told(rules) == ["rules.1 drops what nat.dnat.0"] * 2


def test_a_service_of_the_node_behind_a_vip_meets_rules_to_self():
    dnat = "{on: wan, ports: 443, to: '192.0.2.254:8443'}"
    assert told("{from: wan, to: lan, action: drop}", dnat) == []
    assert told("{from: wan, to: self, action: drop}", dnat) == ["rules.0 drops what nat.dnat.0"]


def test_check_warns_of_the_policy_that_a_cluster_names(tmp_path):
    lab = ROOT / "hafw/lab"
    (tmp_path / "cluster.yaml").write_text((lab / "cluster.yaml").read_text())
    text = f"{HEAD}rules: [{{from: wan, action: drop}}]\nnat: {{dnat: [{DNAT}]}}"
    (tmp_path / "policy.yaml").write_text(text)
    report = check_file(tmp_path / "cluster.yaml").also
    assert report is not None
    assert report.ok
    assert "rules.0 drops what nat.dnat.0 translates" in report.warnings[0]
