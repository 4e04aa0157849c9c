"""Test that a dry run in several transactions builds the same ruleset as a single one."""

import pytest

from hafw.base.errors import ConfigError
from hafw.config.load import load_cluster
from hafw.kernel.netns import empty_namespace, entered
from hafw.kernel.nft.libnftables import Nftables
from hafw.policy.compiler import expressions
from hafw.policy.loader import dry_run
from hafw.policy.loader.install import prepare
from tests.bench.forward import LAB_CLUSTER

pytestmark = [pytest.mark.integration, pytest.mark.quick]

HEAD = """
zones: {lan: [lan], wan: [wan]}
addresses: {office: [10.1.0.0/16, 10.3.0.1, "2001:db8:7::/48"]}
services: {several: {tcp: [80, 443, 8000-8010]}}
rules:
"""
RULES = """
- {from: lan, to: wan, source: 10.0.0.1, except_destination: 10.0.0.2, action: drop}
- {from: lan, to: wan, services: several, action: accept}
- {from: lan, to: wan, source: office, action: reject}
- {from: lan, to: wan, services: ssh, limit_per_source: 5/second, action: accept}
- {from: lan, to: wan, services: ssh, limit: 5/second, log: true, action: accept}
- {from: wan, to: self, except_source: office, services: ping, action: accept}
- {from: lan, to: wan, nft: ["ip ttl 5"], action: drop}
- {from: lan, to: wan, source: "2001:db8::/64", action: accept}
"""


@pytest.fixture
def prepare_rules(tmp_path, monkeypatch):
    monkeypatch.setattr(expressions, "PIECE_RULES", 11)
    monkeypatch.setattr(dry_run, "_RULES_PER_DECLARATION_MIN", 0)

    def run(rules, transaction_rules):
        monkeypatch.setattr(dry_run, "TRANSACTION_RULES", transaction_rules)
        file = tmp_path / "policy.yaml"
        file.write_text(HEAD + rules)
        with empty_namespace() as namespace, entered(namespace):
            return prepare(load_cluster(LAB_CLUSTER), "gw1", file, merged=False)

    return run


def test_the_ruleset_is_the_same(prepare_rules, monkeypatch):
    whole = prepare_rules(RULES * 6, 10_000)
    sizes = []
    json_cmd = Nftables.json_cmd

    def measured(nft, document):
        sizes.append(len(document["nftables"]))
        return json_cmd(nft, document)

    monkeypatch.setattr(Nftables, "json_cmd", measured)
    split = prepare_rules(RULES * 6, 7)
    assert len(sizes) > 4
    assert max(sizes[1:]) == 7
    assert (split.digest, split.counts, split.result) == (whole.digest, whole.counts, whole.result)


def test_a_refused_rule_is_still_located(prepare_rules):
    match = '{match: {op: "==", left: {meta: {key: length}}, right: nonsense}}'
    refused = f"- {{from: lan, to: wan, nft: [{match}], action: drop}}\n"
    with pytest.raises(ConfigError, match=r"(?s)rules.24.*nft refuses"):
        prepare_rules(RULES * 3 + refused, 7)
