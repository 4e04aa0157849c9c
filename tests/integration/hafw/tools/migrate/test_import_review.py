"""Test what the model says about an import: equal or not, its tests, and that it applies."""

from pathlib import Path

import pytest

from hafw.policy.reader import read_policy
from hafw.policy.sources import Sources
from hafw.tools.migrate.firewall import review as review_module
from hafw.tools.migrate.firewall.importer import import_policy
from hafw.tools.migrate.firewall.review import review
from tests.integration.hafw.tools.migrate.test_policy_import import CLUSTER, KINDS, OLD, RULESETS
from tests.support.applies import assert_applies

pytestmark = [pytest.mark.integration, pytest.mark.gate("policy")]
DEVICES = {old: place for place, old in OLD.items()}
QUICK = ("home-server",)
UNPROVEN = {"limits", "zone-chains", "rich", "docker", "shorewall"}
"""These have limits, a `fib` or `ct` match that the model lacks, or an unknown address."""
ROUTER = """\
*filter
:INPUT DROP
:FORWARD DROP
:OUTPUT ACCEPT
-A FORWARD -m state --state RELATED,ESTABLISHED -j ACCEPT
-A FORWARD -i eth1 -o eth0 -p tcp --dport 443 -j ACCEPT
-A FORWARD -d 192.0.2.20 -m conntrack --ctstate DNAT -j ACCEPT
{more}
COMMIT
*nat
-A PREROUTING -i eth0 -d 198.51.100.254 -p tcp --dport 80 -j DNAT --to-destination 192.0.2.20
{nat}
-A POSTROUTING -o eth0 -j MASQUERADE
COMMIT
"""
OWN = {"from": ["wan"], "to": ["self"], "tcp": 23, "action": "accept"}
CLOSED = "-A PREROUTING -i eth0 -p tcp --dport 8080 -j DNAT --to-destination 192.0.2.99"


@pytest.fixture
def router(tmp_path):
    def imported(more="", nat=""):
        (tmp_path / "rules.v4").write_text(ROUTER.format(more=more, nat=nat))
        return import_policy([tmp_path / "rules.v4"], CLUSTER, devices=DEVICES, addresses={})

    return imported


def judgement(made):
    before = set(made.notes)
    review(made, CLUSTER)
    [note] = [n for n in made.notes if n not in before and n.outcome != "left out"]
    return note


@pytest.mark.parametrize(
    "kind",
    [k if k in QUICK else pytest.param(k, marks=pytest.mark.gate("lab")) for k in KINDS],
)
def test_an_imported_ruleset_equals_its_original_and_applies(kind):
    files = [RULESETS / kind] if kind == "shorewall" else sorted(RULESETS.glob(f"{kind}.*"))
    made = import_policy(files, CLUSTER, devices=DEVICES, addresses={})
    note = judgement(made)
    assert note.outcome == ("unproven" if kind in UNPROVEN else "equal"), note
    assert "report this" not in note.why
    file = Path("policy.yaml")
    assert_applies(*read_policy(file, CLUSTER, Sources(file, made.files)), CLUSTER)


def set_rule(policy, **keys):
    rules = [rule for rule in policy["rules"] if isinstance(rule, dict)]
    next(rule for rule in rules if rule["to"] == ["wan"]).update(keys)


@pytest.mark.parametrize(
    ("spoil", "outcome", "words"),
    [
        (lambda p: set_rule(p, udp=4711), "more open", ":4711 (lan to wan) passes the policy"),
        (lambda p: p["rules"].insert(1, OWN), "more open", "to self) passes the policy"),
        (lambda p: set_rule(p, except_source="192.0.2.7"), "unequal", "tcp 192.0.2.7:"),
        (lambda p: p["nat"]["dnat"][0].update(to="192.0.2.20:81"), "unequal", "translated"),
        (lambda p: p["nat"].pop("masquerade"), "unequal", "translated"),
    ],
    ids=["hole", "gateway", "loss", "server", "source"],
)
def test_a_wrong_import_gets_a_packet(router, spoil, outcome, words):
    made = router()
    spoil(made.policy)
    note = judgement(made)
    assert (note.outcome, words in note.why) == (outcome, True), note


def test_a_difference_that_the_kernel_does_not_see_is_not_claimed(router, monkeypatch):
    made = router()
    set_rule(made.policy, udp=4711)
    monkeypatch.setattr(review_module, "example_fates", lambda _, some: {some[0]: set()})
    assert judgement(made).outcome == "unproven"


@pytest.mark.parametrize("match", ["-m u32 --u32 0=1", "-m limit --limit 5/s"])
def test_a_rule_that_keeps_the_answer_open_is_named(router, match):
    note = judgement(router(more=f"-A FORWARD -i eth2 {match} -j ACCEPT"))
    assert (note.outcome, note.origin.line) == ("unproven", 8)


def test_a_port_forward_that_the_filter_closes_is_left_out(router):
    made = router(nat=CLOSED)
    assert judgement(made).outcome == "equal"
    assert [note.outcome for note in made.notes if note.origin.text == CLOSED] == ["left out"]
    assert "192.0.2.99" not in made.files["policy.yaml"]


def test_a_closed_port_forward_stays_if_it_hides_a_port_of_the_router(router):
    made = router(more="-A INPUT -p tcp --dport 8080 -j ACCEPT", nat=CLOSED)
    assert judgement(made).outcome == "equal"
    assert "192.0.2.99" in made.files["policy.yaml"]


def test_the_tests_state_what_holds(router):
    made = router(more="-A FORWARD -o eth2 -j ACCEPT\n-A INPUT -p udp --dport 53 -j ACCEPT")
    review(made, CLUSTER)
    inside, own = made.policy["tests"]
    assert (inside["from"], inside["to"]) == (["wan"], ["lan", "isp", "vpn", "docker"])
    assert own["services"] == ["snmp"]


def test_a_port_that_is_forwarded_for_every_address_is_left_out_of_the_test(router):
    made = router(nat="-A PREROUTING -i eth0 -p udp --dport 53 -j DNAT --to 192.0.2.20")
    review(made, CLUSTER)
    [test] = [test for test in made.policy["tests"] if test["to"] == ["lan"]]
    assert test["udp"] == ["1-52", "54-65535"]
