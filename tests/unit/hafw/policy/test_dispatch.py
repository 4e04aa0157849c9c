"""Test the layout of a long policy. `test_policy_order` checks its verdicts in the kernel."""

import json
from collections import Counter, defaultdict

from hafw.config.document import parse_document
from hafw.config.load import load_cluster
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.compiler.ordering import Item, regroup
from hafw.policy.reader import load_policy, validate_policy
from tests.bench.forward import LAB_CLUSTER, with_segments
from tests.bench.zones import ZONES, mixed_rules, policy_text

CLUSTER = with_segments(load_cluster(LAB_CLUSTER), len(ZONES))
HOSTS = [
    {"from": "lan", "to": "wan", "source": f"192.0.2.{n}", "udp": 7, "action": "drop"}
    for n in range(30)
]


def added(rules, kind, cluster=CLUSTER):
    policy = validate_policy(parse_document("policy.yaml", policy_text(rules)))
    commands = compile_policy(policy, cluster, "gw1")["nftables"]
    return [command["add"][kind] for command in commands if kind in command.get("add", {})]


def numbers_by_chain(rules):
    """Return the numbers of the policy's rules in each chain, except for the rules' own chains."""
    chains = defaultdict(list)
    for rule in added(rules, "rule"):
        if rule.get("comment", "").startswith("rules.") and not rule["chain"].startswith("rules_"):
            chains[rule["chain"]].append(int(rule["comment"].split()[0].removeprefix("rules.")))
    return chains


def test_a_chain_has_only_the_rules_of_its_zones_in_their_order():
    rules = mixed_rules(1000, ZONES)
    chains = numbers_by_chain(rules)
    assert len(chains) > 500
    for chain, numbers in chains.items():
        assert numbers == sorted(numbers)
        for rule in map(rules.__getitem__, numbers):
            assert chain == f"zones_forward_from_{rule['from']}_to_{rule['to']}"


def test_rules_for_all_zones_are_not_copied_without_bound():
    chains = numbers_by_chain(mixed_rules(1000, ZONES, wide=0.3))
    copies = Counter(number for numbers in chains.values() for number in set(numbers))
    assert len(copies) == 1001
    assert copies.total() < 1600


def test_a_log_a_reject_and_a_limit_do_not_break_a_map():
    extras = [{}, {"log": True}, {"action": "reject"}, {"limit": "5/second"}]
    rules = [rule | extras[number % 4] for number, rule in enumerate(HOSTS)]
    assert [len(found["elem"]) for found in added(rules, "map")] == [len(HOSTS)]
    assert numbers_by_chain(rules) == {"zones_forward_from_lan_to_wan": [0]}


def test_rules_for_any_zone_do_not_break_up_a_run_with_their_verdict():
    for_all = [{"destination": f"198.51.100.{n}", "udp": 7, "action": "drop"} for n in range(30)]
    rules = [rule for pair in zip(HOSTS, for_all, strict=True) for rule in pair]
    assert [len(found["elem"]) for found in added(rules, "map")] == [30, 30]


def test_rules_that_make_no_map_are_spread_by_their_destination_host():
    common = {"from": "lan", "to": "wan", "source": "list0", "action": "drop"}
    rules = [common | {"destination": f"198.51.100.{n}"} for n in range(32)]
    assert numbers_by_chain(rules) == {f"zones_hosts_0_{n}": [n, n + 16] for n in range(16)}


def test_a_rule_in_several_chains_has_one_limit():
    shared = {"from": ["lan", "s2"], "to": "wan", "limit": "5/second", "action": "accept"}
    rules = [shared, *HOSTS]
    assert sum(0 in numbers for numbers in numbers_by_chain(rules).values()) == 2
    assert len(added(rules, "limit")) == 1


def test_a_vrf_is_seen_behind_a_lookup():
    rules = mixed_rules(100, ZONES[:8])
    condition = {"match": {"op": "!=", "left": {"meta": {"key": "iifname"}}, "right": "tap7"}}
    rules[0] |= {"nft": [condition]}
    compiled = added(rules, "rule", CLUSTER.model_copy(update={"vrf": True}))
    texts = [json.dumps(rule) for rule in compiled]
    assert ["sdifname" in text for text in texts if '"tap7"' in text] == [False, True]
    assert sum("sdifname" in text and "@zones_map_" in text for text in texts) == 1


def test_a_zone_that_an_nft_file_extends_is_still_looked_up(tmp_path):
    (tmp_path / "more.nft").write_text("add element inet hafw_policy zone_lan_in { tap7 }\n")
    file = tmp_path / "policy.yaml"
    file.write_text(json.dumps(json.loads(policy_text(HOSTS)) | {"nft": ["more.nft"]}))
    commands = compile_policy(load_policy(file, CLUSTER), CLUSTER, "gw1")["nftables"]
    [lookup] = [text for text in map(json.dumps, commands) if "@rules_map_0" in text]
    assert "@zone_lan_in" in lookup


def test_an_item_passes_only_those_that_no_packet_shares_with_it():
    ports = [[1], [2], [3], [2], None, [4]]
    items = [Item("abaaab"[number], (port,), number) for number, port in enumerate(ports)]
    assert [group.positions for group in regroup(items)] == [[0, 2], [1], [3, 4], [5]]
