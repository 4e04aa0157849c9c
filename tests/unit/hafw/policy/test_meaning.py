"""Test the words for what a policy lets through, and for what a change of it means."""

import pytest

from hafw.base.errors import RefusedError
from hafw.config.document import parse_document
from hafw.config.load import load_cluster
from hafw.policy.model.meaning import changed_passages, passages_to
from hafw.policy.reader import validate_policy
from tests.support.paths import ROOT

LAB = load_cluster(ROOT / "hafw/lab/cluster.yaml")
OUT = "from: lan, to: wan, action: accept"
SMB = "from: wan, to: lan, tcp: 445, action: accept"
MAIL = "from: lan, tcp: 25, action: drop"
FORWARD = "nat: {dnat: [{from: wan, tcp: 443, to: %s}]}"


def read(*rules, more=""):
    listed = ", ".join(f"{{{rule}}}" for rule in rules)
    text = f"zones: {{lan: [lan], wan: [wan]}}\nrules: [{listed}]\n{more}"
    return validate_policy(parse_document("policy.yaml", text), LAB), LAB


def said(old, new):
    return [passage.text for passage in changed_passages(old, new)]


@pytest.mark.parametrize(
    ("old", "new", "text"),
    [
        ([OUT], [OUT, SMB], "wan to lan, tcp 445, is now accepted (rules.1)"),
        ([OUT, SMB], [OUT], "wan to lan, tcp 445, is now refused (no rule accepts it)"),
        ([OUT, MAIL], [MAIL, OUT], "lan to wan, tcp 25, is now refused (rules.0)"),
        ([], [OUT], "lan to wan, all services, is now accepted (rules.0)"),
        ([MAIL], [MAIL, OUT], "lan to wan, all services except tcp 25, is now accepted (rules.1)"),
        ([], [f"{SMB}, limit: 1/second"], "wan to lan, tcp 445, may now be accepted (rules.0)"),
        ([], [f"{SMB}, source: 203.0.113.7, destination: 192.0.2.9"],
         "wan (203.0.113.7) to lan (192.0.2.9), tcp 445, is now accepted (rules.0)"),
        ([], [f"{SMB}, source: 0.0.0.0/0"],
         "wan (all of IPv4) to lan (all of IPv4), tcp 445, is now accepted (rules.0)"),
        ([OUT], ["from: lan, source: '02:00:5e:10:00:09', action: drop", OUT],
         "lan (02:00:5e:10:00:09) to wan, all services, is now refused (rules.0)"),
    ],
)  # fmt: skip
def test_a_change_is_said_in_the_policy_s_names(old, new, text):
    assert said(read(*old), read(*new)) == [text]


def test_a_port_forward_does_not_make_a_whole_zone_look_like_a_part():
    more = FORWARD % "192.0.2.20"
    [text] = said(read(more=more), read(SMB, more=more))
    assert text.startswith("wan to lan, tcp 445,")


def test_a_reordering_without_effect_changes_nothing():
    limited = f"{SMB}, limit: 1/second"
    assert said(read(MAIL, OUT, limited), read(limited, MAIL, OUT)) == []


def test_a_port_forward_to_another_server_is_a_change():
    old, new = (read(more=FORWARD % server) for server in ("192.0.2.20", "192.0.2.21"))
    [text] = said(old, new)
    assert text.endswith("(198.51.100.254), tcp 443, is now redirected (nat.dnat.0)")


def test_what_reaches_a_zone_or_a_host():
    policy = read(OUT, f"{SMB}, destination: 192.0.2.9", more=FORWARD % "192.0.2.20")

    def reaching(target):
        return [(row.from_, row.services, row.rule) for row in passages_to(*policy, target)]

    assert reaching("lan") == [("wan", "tcp 445", "rules.1"), ("wan", "tcp 443", "nat.dnat.0")]
    assert reaching("192.0.2.20") == [("wan", "tcp 443", "nat.dnat.0")]
    assert reaching("2001:db8:1::/64") == []
    with pytest.raises(RefusedError):
        reaching("dmz")
