"""Test proofs that depend on source NAT, the BACKUP or the uplink, and the model's budget."""

import pytest

from hafw.policy.model import gateway, space
from hafw.policy.reader import read_policy
from hafw.policy.testing.proof import prove_tests
from hafw.policy.testing.run import FailedTestsError, run_tests
from tests.support.random_policies import CLUSTERS

pytestmark = pytest.mark.integration
SITE = CLUSTERS["site"]
ZONES = "zones: {lan: [lan], guest: [guest], wan: [wan], wan2: [wan2]}\n"
TO_SELF = "rules: [{from: guest, to: self, tcp: 2222, udp: 2222, action: accept}]\n"
UPLINKS = """\
rules: [{from: lan, to: wan, action: accept}]
uplinks: {wan: {via: [198.51.100.100]}, wan2: {via: [198.18.3.100]}}
"""
MASQUERADE = """\
rules: [{from: lan, to: wan, action: accept}]
nat: {masquerade: [{from: lan, to: wan}]}
"""
OUT = "from: lan, to: wan, source: 192.0.2.0/24, tcp: 443"


@pytest.fixture
def read(tmp_path):
    def policy(text, test, hook="", rule=""):
        if hook:
            chain = f"chain own {{\ntype filter hook {hook} priority 150;\n{rule}\n}}"
            (tmp_path / "own.nft").write_text(f"table inet own {{\n{chain}\n}}\n")
            text += "nft: [own.nft]\n"
        (tmp_path / "policy.yaml").write_text(f"{ZONES}{text}tests: [{{{test}}}]\n")
        return read_policy(tmp_path / "policy.yaml", SITE)

    return policy


def assert_broken(document, policy, words):
    """Require that the model finds a packet, and that the kernel confirms it."""
    [proof] = prove_tests(policy, SITE)
    assert proof.is_broken
    assert words in proof.reason
    with pytest.raises(FailedTestsError):
        run_tests(document, policy, SITE)


def test_a_port_that_only_the_backup_opens_breaks_a_test(read):
    test = "from: guest, destination: 10.0.2.2, tcp: 2222, expect: refused"
    assert_broken(*read(TO_SELF, test, "forward", "tcp dport 2222 drop"), "rules.0 on gw2")


@pytest.mark.parametrize("address", ["10.0.2.2", "192.0.2.2"], ids=["direct", "relayed"])
def test_the_way_to_the_backup_is_proven(read, address):
    test = f"source: 10.0.2.10, destination: {address}, tcp: 2222, expect: accepted"
    assert prove_tests(read(TO_SELF, test)[1], SITE)[0].is_proven
    assert_broken(*read(TO_SELF, test, "input", "tcp dport 2222 drop"), "on gw2")


def test_udp_does_not_reach_the_backup_through_the_active_gateway(read):
    test = "source: 10.0.2.10, destination: 192.0.2.2, udp: 2222, expect: accepted"
    assert_broken(*read(TO_SELF, test), "on gw2")


def test_the_uplink_that_marks_chooses_is_known(read):
    test = f"{OUT}, expect: accepted"
    chosen = UPLINKS + "marks: [{from: lan, uplink: wan}]\n"
    assert prove_tests(read(chosen, test)[1], SITE)[0].is_proven
    assert_broken(*read(chosen.replace("uplink: wan", "uplink: wan2"), test), "another uplink")
    assert_broken(*read(UPLINKS, test), "another uplink")


def test_a_chain_after_source_nat_sees_the_new_address(read):
    after = "postrouting", "ip saddr 198.51.100.254 drop"
    assert prove_tests(read(MASQUERADE, f"{OUT}, expect: refused", *after)[1], SITE)[0].is_proven
    assert_broken(*read(MASQUERADE, f"{OUT}, expect: accepted", *after), "own.nft")


@pytest.mark.parametrize(
    ("module", "bound", "value"),
    [(space, "CPU_S_MAX", 0), (space, "NODES_MAX", 50_000), (gateway, "RULES_MAX", 0)],
)
def test_beyond_each_budget_a_test_gets_packets_and_says_so(
    read, monkeypatch, module, bound, value
):
    monkeypatch.setattr(module, bound, value)
    passed = run_tests(*read(TO_SELF, "from: guest, to: lan, tcp: 22, expect: refused"), SITE)
    assert (passed.proven, passed.samples > 0) == (0, True)
    assert "too large" in passed.notes[0]
    with pytest.raises(FailedTestsError):
        run_tests(*read(TO_SELF, "from: guest, to: self, tcp: 2222, expect: refused"), SITE)
