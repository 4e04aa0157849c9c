"""Test which rules of nft files keep the flows of a balanced group on the director."""

import pytest

from hafw.config.load import load_cluster
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.lint.handoff import handoff_blockers
from hafw.policy.lint.warnings import policy_warnings
from hafw.policy.reader import load_policy
from tests.support.paths import ROOT

LAB = ROOT / "hafw/lab"
BOUND = "ip saddr 192.0.2.10 ether saddr != 02:00:00:00:00:01 drop"


def table(rules, hook="filter hook forward", more="", family="inet"):
    return (
        f"table {family} own {{\n{more}\n"
        f"  chain base {{\n    type {hook} priority 0; policy accept;\n    {rules}\n  }}\n}}\n"
    )


@pytest.fixture
def load(tmp_path):
    def loaded(text, balance="syn-owner", more=""):
        cluster = (LAB / "cluster.yaml").read_text()
        (tmp_path / "cluster.yaml").write_text(f"{cluster}    balance: {balance}\n")
        (tmp_path / "policy.yaml").write_text(
            "zones: {lan: [lan], wan: [wan]}\nnft: own.nft\n" + more
        )
        (tmp_path / "own.nft").write_text(text)
        cluster = load_cluster(tmp_path / "cluster.yaml")
        return load_policy(tmp_path / "policy.yaml", cluster), cluster

    return loaded


@pytest.mark.parametrize(
    "text",
    [
        table(BOUND),
        table(BOUND, "filter hook prerouting", family="ip6"),
        table(BOUND, "filter hook ingress device lan0", family="netdev"),
        table("drop", 'filter hook ingress devices = { "hv1-lan" }', family="netdev"),
        table("ip saddr . ether saddr != @pairs drop"),
        table("@ll,48,48 0x020000000001 drop"),
        table("ether \\\n saddr 02:00:00:00:00:01 drop"),
        table(f"ct state != new {BOUND}"),
        table(f"ct state {{ new, established }} {BOUND}"),
        table(f"tcp dport 22 ct state established accept\n{BOUND}"),
        table("jump first", more=f"chain first {{ goto last; }}\nchain last {{ {BOUND}; }}"),
        table("ip saddr vmap @to", more=f"map to {{ elements = {{ 192.0.2.9 : jump c }} }}\n"
              f"chain c {{ {BOUND} }}"),
        table("ct state established accept") + f"insert rule inet own base {BOUND}\n",
        "add table own\nadd chain own c { type filter hook forward priority 0; }\n"
        f"add rule own c {BOUND}\n",
        table('iifname "hv1-lan" ip dscp set ef'),
        table('iifname "hv*" oifname "lan0" oifname "wan0" accept'),
        table("iif lan0 drop"),
        table("iifname $lan_out drop"),
        'define inner = { "hv1-lan",\n "wg0" }\n' + table("iifname $inner accept"),
        table("iifname @in accept", more='set in { type ifname; elements = { "hv1-wan" } }'),
        table("fib saddr . iif oif missing drop", "filter hook prerouting"),
    ],
)  # fmt: skip
def test_a_rule_that_an_owner_would_evaluate_differently_keeps_the_flows(load, text):
    assert handoff_blockers(*load(text))["main"].startswith("own.nft:")
    assert any("stay on the director" in warning for warning in policy_warnings(*load(text)))
    assert handoff_blockers(*load(text, balance="off")) == {}


@pytest.mark.parametrize(
    "text",
    [
        table(f"ct state new {BOUND}"),
        table(f"ct state established,related accept\n{BOUND}"),
        table(f"ct state vmap {{ established : accept, invalid : drop }}\n{BOUND}"),
        table("ct state new jump c", more=f"chain c {{ {BOUND}; }}"),
        table(BOUND, "filter hook input"),
        table(BOUND, "nat hook prerouting"),
        f"table inet hafw_policy {{ chain of_a_rule {{ {BOUND}; }} }}\n",
        table(f'counter comment "ether saddr {{" # {BOUND}'),
        table('iifname $lan_in oifname "wan0" ip dscp set ef'),
        table('iifname { "hv1-lan", "lan0" } oifname $wan_out accept'),
        table('iifname "wg0" accept; iif lo accept'),
        table("ip saddr 10.0.0.0/8 drop", "filter hook ingress device wan0", family="netdev"),
    ],
)
def test_other_rules_let_flows_move(load, text):
    assert handoff_blockers(*load(text)) == {}


def test_the_reason_names_the_line(load):
    assert handoff_blockers(*load(table(BOUND))) == {"main": "own.nft:5 matches MAC addresses"}


@pytest.mark.parametrize("rule", ["limit rate over 2 mbytes/second", "quota over 20 mbytes"])
def test_limits_and_quotas_hold_for_the_cluster_unless_marked(load, rule):
    def warns(text, **keys):
        return any("for itself" in warning for warning in policy_warnings(*load(text, **keys)))

    assert warns(table(f"{rule} drop"))
    assert not warns(table(f"{rule} drop"), balance="off")
    assert not warns(table(f"ct state new {rule} drop"))
    assert "own.nft:5 counts traffic" in handoff_blockers(*load(table(f"{rule} drop")))["main"]
    assert handoff_blockers(*load(table(f"{rule} drop  # Per gateway."))) == {}


@pytest.mark.parametrize(
    ("hook", "is_shared"),
    [("filter hook forward", True), ("nat hook postrouting", True), ("route hook output", False)],
)
def test_a_chain_on_the_way_from_the_queue_prevents_shared_inspection(load, hook, is_shared):
    rules = "rules: [{from: lan, to: wan, action: accept, inspect: true}]\n"
    loaded = load(table("counter", hook), more=rules)
    assert ("inspect_divert" in str(compile_policy(*loaded, "gw1"))) == is_shared
    assert any("own.nft:4 has a chain" in at for at in policy_warnings(*loaded)) != is_shared
