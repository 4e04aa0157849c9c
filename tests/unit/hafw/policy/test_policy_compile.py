"""Test the policy compiler against golden files, and the properties of every compiled ruleset.

The golden files have one command per line. After an intended change, run ``HAFW_GOLDEN=write
pytest THIS_FILE`` and review the diff.
"""

import json
import os
from ipaddress import ip_network
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.gate.program import GATE_HANDOVER_MARK as GATE_MARK
from cluster.gate.program import GATE_OPEN_MARK as OPEN_MARK
from hafw.base.errors import ConfigError, RefusedError
from hafw.base.flow import MARK_MASK, hafw_mark
from hafw.config.document import parse_document, validate
from hafw.config.load import load_cluster
from hafw.config.model import ClusterConfig
from hafw.policy.compiler.compile import compile_policy, document_hash, document_rules, policy_hash
from hafw.policy.compiler.gate_marks import GATE_HANDOVER_MARK, GATE_OPEN_MARK
from hafw.policy.compiler.names import FORMER_TABLES, TABLES
from hafw.policy.reader import load_policy, validate_policy
from hafw.policy.schema.model import Policy
from tests.bench.forward import gateway_rules
from tests.support.paths import ROOT

GOLDEN = Path(__file__).parent / "golden"
LAB = load_cluster(ROOT / "hafw/lab/cluster.yaml")
LAB_POLICY = load_policy(ROOT / "hafw/lab/policy.yaml", LAB)

TWO_GROUPS = validate(
    parse_document(
        "two.yaml",
        (ROOT / "hafw/lab/cluster.yaml").read_text()
        + "  second:\n    index: 2\n    vrid: 7\n    order: [gw2, gw1]\n    vips:\n"
        "      lan: [192.0.2.253, '2001:db8:1::fd']\n"
        "      wan: [198.51.100.253, '2001:db8:2::fd']\n",
    ),
    ClusterConfig,
)

EVERYTHING = """
zones: {lan: [lan], wan: [wan]}
services:
  game: {udp: [27015, 27020-27030, 27025-27040]}
  probe: {icmp: [timestamp-request], icmpv6: [echo-request], protocols: [gre, esp]}
ssh_from: [203.0.113.0/25, "2001:db8:5::/64"]
rules:
- {from: wan, source: [192.0.2.66, 10.0.0.0/9, 10.128.0.0/9, "2001:db8:66::/48"], action: drop,
   comment: blocked}
- {from: lan, to: wan, services: [http, https, dns, ping, game, probe], action: accept}
- {from: [lan, wan], to: [wan, lan], destination: "2001:db8:9::9", services: ssh, action: reject}
- {from: any, to: [self, any], services: [ping], action: accept, log: true, counter: false}
- {from: wan, to: self, action: reject, comment: no}
- {from: self, to: wan, services: smtp, action: drop}
- {from: lan, to: wan, services: ntp, action: accept, sync: never}
- {from: lan, to: [wan, self], services: [dns, ping], action: accept, sync: delayed}
- {from: lan, action: accept, nft: [{match: {op: "==", left: {meta: {key: skuid}}, right: 0}}]}
nat:
  snat:
  - {from: lan, to: wan, source: [192.0.2.128/25, "2001:db8:1::/65"],
     address: [198.51.100.253, "2001:db8:9::1"]}
  masquerade:
  - {from: lan, to: any, comment: out and hairpin}
  dnat:
  - {on: wan, vip: 198.51.100.253, protocol: [tcp, sctp], ports: [80, 8000-8010], to: 192.0.2.20,
     sync: delayed,
     source: [192.0.2.0/24, 198.51.100.128/25]}
helpers: {ftp: [21, 2121], sip: 5060}
"""


def document(policy, cluster=LAB, node="gw1"):
    return compile_policy(policy, cluster, node)


def lines(made):
    return "".join(json.dumps(command) + "\n" for command in made["nftables"])


def golden(name, made):
    file = GOLDEN / name
    if os.environ.get("HAFW_GOLDEN") == "write":
        file.write_text(lines(made))
    assert lines(made) == file.read_text(), f"{name}: see the head of this file"


def rules(made, table, chain):
    found = [c["add"]["rule"] for c in made["nftables"] if "rule" in c.get("add", {})]
    return [r["expr"] for r in found if (r["table"], r["chain"]) == (table, chain)]


@pytest.mark.parametrize("node", ["gw1", "gw2"])
def test_lab_policy_golden(node):
    golden(f"policy_lab_{node}.jsonl", document(LAB_POLICY, LAB, node))


def test_everything_golden():
    policy = validate_policy(parse_document("p", EVERYTHING), TWO_GROUPS)
    golden("policy_everything.jsonl", document(policy, TWO_GROUPS))


def test_no_two_features_share_the_name_of_a_chain():
    policy = validate_policy(parse_document("p", EVERYTHING), TWO_GROUPS)
    added = [command.get("add", {}) for command in document(policy, TWO_GROUPS)["nftables"]]
    chains = [(each["chain"]["table"], each["chain"]["name"]) for each in added if "chain" in each]
    assert len(set(chains)) == len(chains)


def test_only_our_tables_are_ever_named():
    policy = validate_policy(parse_document("p", EVERYTHING), TWO_GROUPS)
    for command in document(policy, TWO_GROUPS)["nftables"]:
        (objects,) = command.values()
        ((kind, fields),) = objects.items()
        assert fields["family"] == "inet"
        assert fields["name" if kind == "table" else "table"] in (*TABLES, *FORMER_TABLES)
        assert "flush" not in command or kind == "chain"


def test_state_is_kept_and_the_others_are_swapped():
    commands = document(LAB_POLICY)["nftables"]
    deleted = [c["delete"]["table"]["name"] for c in commands if "delete" in c]
    assert sorted(deleted) == ["hafw_cluster", "hafw_policy"]  # The first is an older release's.
    flushed = {c["flush"]["chain"]["table"] for c in commands if "flush" in c}
    assert flushed == {"hafw_state"}


def test_the_same_input_gives_the_same_bytes():
    again = load_policy(ROOT / "hafw/lab/policy.yaml", LAB)
    assert lines(document(again)) == lines(document(LAB_POLICY))
    assert policy_hash(again) == policy_hash(LAB_POLICY)


def test_hashes_tell_policies_and_nodes_apart():
    changed = LAB_POLICY.model_copy(update={"rules": LAB_POLICY.rules[:1]})
    assert policy_hash(changed) != policy_hash(LAB_POLICY)
    hashes = {document_hash(document(LAB_POLICY, LAB, node)) for node in ("gw1", "gw2")}
    assert len(hashes) == 2
    assert document_hash(document(changed)) not in hashes


def test_a_policy_without_newer_keys_keeps_its_hash():
    """Nodes of different releases compare their policy hashes during an upgrade."""
    text = "zones: {lan: [lan], wan: [wan]}\nrules: [{to: self, action: accept}]\n"
    policy = validate_policy(parse_document("p", text), LAB)
    assert policy_hash(policy) == "aeb8fd93581e6937"
    logged = validate_policy(parse_document("p", text + "log_refused: true"), LAB)
    assert policy_hash(logged) != policy_hash(policy)


def test_what_is_refused_is_logged_with_one_bucket_for_both_chains():
    text = "zones: {lan: [lan]}\nlog_refused: true"
    made = document(validate_policy(parse_document("p", text), LAB))
    (logging,) = rules(made, "hafw_policy", "log_refused")
    assert [next(iter(part)) for part in logging] == ["limit", "log"]
    for chain in ("forward", "input"):
        jump = {"jump": {"target": "log_refused"}}
        assert jump in [expr[0] for expr in rules(made, "hafw_policy", chain)]


def test_the_layout_of_the_file_does_not_change_the_hash():
    text = (ROOT / "hafw/lab/policy.yaml").read_text()
    other = validate_policy(parse_document("p", f"# moved\n\n{text}"), LAB)
    assert policy_hash(other) == policy_hash(LAB_POLICY)


def test_what_a_forwarded_packet_meets_does_not_grow_with_the_segments():
    """The test counts the rules before conntrack, and before established flows are accepted."""
    met = []
    for segments in (10, 50):
        made = gateway_rules(segments)
        forward = rules(made, "hafw_policy", "forward")
        accepting = next(n for n, rule in enumerate(forward) if rule[-1] == {"accept": None})
        chains = ("raw_prerouting", "from_lan_network", "from_s9_network", "from_elsewhere")
        met.append([accepting, *(len(rules(made, "hafw_policy", chain)) for chain in chains)])
    assert met[0] == met[1]
    on_the_way = [*forward[:accepting], *rules(made, "hafw_policy", "raw_prerouting")]
    of_self_test = [rule for rule in on_the_way if "self_test" in json.dumps(rule)]
    assert len(of_self_test) == 2
    assert sum(met[0]) - len(of_self_test) < 20


def test_only_sources_with_the_prefix_of_the_peers_are_looked_up_among_them():
    guard, lookup, _ = rules(document(LAB_POLICY), "hafw_policy", "raw_prerouting")[-1]
    assert lookup["match"]["right"] == "@linked4"
    prefix = ip_network("{addr}/{len}".format(**guard["match"]["right"]["prefix"]))
    peers = [node for name, node in LAB.nodes.items() if name != "gw1"]
    addresses = [link.address.ip for node in peers for link in node.links.values()]
    assert all(address in prefix for address in addresses)
    assert not any(all(address in half for address in addresses) for half in prefix.subnets())


def translations(made):
    found = rules(made, "hafw_policy", "nat_postrouting")
    return [rule for rule in found if "snat" in rule[-1]]


def test_nat_chains_are_there_without_any_nat():
    """Otherwise replicas would not be translated, because the first nat chain adds the hooks."""
    policy = Policy(zones={"lan": ["lan"]})
    chains = [
        c["add"]["chain"] for c in document(policy)["nftables"] if "chain" in c.get("add", {})
    ]
    hooks = {(c["hook"], c["prio"]) for c in chains if c.get("type") == "nat"}
    assert {("prerouting", -100), ("postrouting", 100)} < hooks


def test_the_mark_is_set_once_in_the_original_direction_between_conntrack_and_nat():
    made = document(LAB_POLICY)
    (setting,) = [
        rule for rule in rules(made, "hafw_policy", "first_packets") if "mangle" in rule[-1]
    ]
    mark = hafw_mark(1, 1, 1)
    assert setting == [
        {"match": {"op": "in", "left": {"ct": {"key": "state"}}, "right": "new"}},
        {
            "match": {
                "op": "==",
                "left": {"meta": {"key": "iifname"}},
                "right": {"set": ["hv1-lan", "hv1-wan"]},
            }
        },
        {"match": {"op": "==", "left": {"ct": {"key": "direction"}}, "right": "original"}},
        {"match": {"op": "==", "left": {"&": [{"ct": {"key": "mark"}}, MARK_MASK]}, "right": 0}},
        {
            "mangle": {
                "key": {"ct": {"key": "mark"}},
                "value": {"|": [{"&": [{"ct": {"key": "mark"}}, 0xFFFF]}, mark]},
            }
        },
    ]
    chain = next(
        c["add"]["chain"]
        for c in made["nftables"]
        if c.get("add", {}).get("chain", {}).get("name") == "first_packets"
    )
    assert -200 < chain["prio"] < -100


@pytest.mark.parametrize(("device", "skipped"), [("lan0", ["hv*"]), ("hvnet0", [])])
def test_the_check_for_the_own_mac_skips_no_interface_of_a_segment(device, skipped):
    text = (ROOT / "hafw/lab/cluster.yaml").read_text().replace("lan0", device)
    cluster = validate(parse_document("cluster.yaml", text), ClusterConfig)
    forward = rules(document(LAB_POLICY, cluster), "hafw_policy", "forward")
    [check] = [rule for rule in forward if rule[-1] == {"jump": {"target": "to_own_mac"}}]
    assert [part["match"]["right"] for part in check[:-1]] == [*skipped, "@unforwarded"]


def test_the_handover_mark_is_the_gates():
    assert GATE_HANDOVER_MARK == GATE_MARK
    assert GATE_OPEN_MARK == OPEN_MARK


def test_a_source_is_translated_to_the_vip_of_its_own_group():
    policy = validate_policy(
        parse_document("p", "zones: {lan: [lan], wan: [wan]}\n"
                       "nat: {masquerade: [{from: lan, to: wan}]}"),
        TWO_GROUPS,
    )  # fmt: skip
    found = {}
    for rule in translations(document(policy, TWO_GROUPS)):
        group = next(
            part["match"]["right"] >> 28
            for part in rule
            if "&" in part.get("match", {}).get("left", {})
        )
        found[group, rule[-1]["snat"]["family"]] = rule[-1]["snat"]["addr"]
    assert found == {
        (1, "ip"): "198.51.100.254",
        (1, "ip6"): "2001:db8:2::fe",
        (2, "ip"): "198.51.100.253",
        (2, "ip6"): "2001:db8:2::fd",
    }


def test_no_own_address_is_ever_a_translation():
    policy = validate_policy(parse_document("p", EVERYTHING), TWO_GROUPS)
    own = {
        str(a.ip)
        for node in TWO_GROUPS.nodes.values()
        for port in node.segments.values()
        for a in port.addresses
    }
    for node in ("gw1", "gw2"):
        for rule in translations(document(policy, TWO_GROUPS, node)):
            assert rule[-1]["snat"]["addr"] not in own


def test_a_reject_never_answers_from_a_vip():
    policy = validate_policy(
        parse_document("p", "zones: {lan: [lan]}\nrules: [{to: self, action: reject}]"), LAB
    )
    ours = [r for r in rules(document(policy), "hafw_policy", "input") if "reject" in r[-1]]
    before = rules(document(policy), "hafw_policy", "input")
    first = before.index(ours[0])
    said = [json.dumps(rule) for rule in before[first - 2 : first]]
    assert "@vips4" in said[0]
    assert "@vips6" in said[1]
    assert all('"drop"' in text for text in said)


def test_a_witness_and_a_stranger_have_no_ruleset():
    with pytest.raises(RefusedError, match="wit is a witness: only gateways have a policy"):
        document(LAB_POLICY, LAB, "wit")
    with pytest.raises(RefusedError, match="no node is named gw9; the cluster has gw1, gw2, wit"):
        document(LAB_POLICY, LAB, "gw9")


def test_a_policy_for_another_cluster_is_refused():
    policy = Policy(zones={"dmz": ["dmz"]})
    with pytest.raises(ConfigError, match="no segment is named dmz"):
        document(policy)


def test_a_gateway_outside_a_group_has_none_of_its_devices():
    alone = TWO_GROUPS.model_copy(deep=True)
    alone.groups["second"].order.remove("gw1")
    text = lines(document(LAB_POLICY, alone, "gw1"))
    assert "hv7-" not in text
    assert "192.0.2.253" not in text
    assert "hv7-" in lines(document(LAB_POLICY, alone, "gw2"))


def test_a_rules_comment_fits_and_names_the_rule():
    policy = validate_policy(
        parse_document(
            "p", f"zones: {{lan: [lan]}}\nrules: [{{action: drop, comment: {'é' * 100}}}]"
        ),
        LAB,
    )
    made = document(policy)
    comments = [
        c["add"]["rule"]["comment"]
        for c in made["nftables"]
        if "comment" in c.get("add", {}).get("rule", {})
    ]
    (comment,) = [c for c in comments if c.startswith("rules.0: é")]
    assert len(comment.encode()) <= 127


@pytest.mark.parametrize("comment", ["é" * 100, "x" + "é" * 99, "€" * 100, "𝄞" * 100])
def test_a_log_prefix_fits_libnftables_buffer(comment):
    """NF_LOG_PREFIXLEN is 128 including the NUL. A longer prefix overflows libnftables' stack."""
    text = f"zones: {{lan: [lan]}}\nrules: [{{action: drop, log: true, comment: {comment}}}]"
    made = document(validate_policy(parse_document("p", text), LAB))
    (prefix,) = {
        part["log"]["prefix"]
        for expr in rules(made, "hafw_policy", "rules_0")
        for part in expr
        if "log" in part
    }
    assert 120 < len(prefix.encode()) <= 127
    assert prefix == f"hafw {comment[: len(prefix) - 6]} "


zones = st.lists(
    st.sampled_from(["lan", "wan", "any", "self"]), min_size=1, max_size=2, unique=True
)
nets = st.none() | st.lists(
    st.sampled_from(["192.0.2.7", "10.0.0.0/8", "2001:db8::/32", "::1"]), min_size=1, max_size=3
)
some_rules = st.fixed_dictionaries(
    {
        "from": zones,
        "to": zones,
        "source": nets,
        "destination": nets,
        "services": st.none() | st.lists(st.sampled_from(["http", "dns", "ping", "ipsec"]),
                                         min_size=1, max_size=3),
        "action": st.sampled_from(["accept", "drop", "reject"]),
        "log": st.booleans(),
        "sync": st.sampled_from(["always", "delayed", "never"]),
    }
)  # fmt: skip


def statements(expr):
    for part in expr:
        yield from part


@given(st.lists(some_rules, max_size=4))
def test_whatever_is_valid_compiles_to_rules_with_one_verdict_at_the_end(given_rules):
    said = [{key: value for key, value in rule.items() if value} for rule in given_rules]
    text = json.dumps({"zones": {"lan": ["lan"], "wan": ["wan"]}, "rules": said})
    try:
        policy = validate_policy(parse_document("p", text), LAB)
    except ConfigError:
        # The rule has no common family, goes from self to self, or classifies unreplicated flows.
        return
    made = document(policy)
    assert document_rules(made) >= len(given_rules)
    for chain in ("forward", "input", "output"):
        for expr in rules(made, "hafw_policy", chain):
            words = list(statements(expr))
            verdicts = [w for w in words if w in ("accept", "drop", "reject", "goto", "jump")]
            assert verdicts == [words[-1]] or words[-1] in ("counter", "log", "mangle")
            families = {
                part["match"]["left"]["payload"].get("protocol")
                for part in expr
                if "payload" in part.get("match", {}).get("left", {})
            }
            assert not {"ip", "ip6"} <= families, "a rule that can match nothing"


@given(some_rules, st.booleans())
def test_a_limit_and_a_log_have_one_bucket_whatever_the_rule_becomes(given_rule, limited):
    limit = {"limit": {"rate": 7, "per": "minute"}}
    said = {key: value for key, value in given_rule.items() if value}
    text = json.dumps({
        "zones": {"lan": ["lan"], "wan": ["wan"]},
        "rules": [said | {"nft": [limit] if limited else []}],
    })  # fmt: skip
    try:
        made = document(validate_policy(parse_document("p", text), LAB))
    except ConfigError:
        return
    parts = [
        part
        for command in made["nftables"]
        for part in command.get("add", {}).get("rule", {}).get("expr", [])
    ]
    assert parts.count(limit) == limited
    assert sum("log" in part for part in parts) == given_rule["log"]
    chains = [c["add"]["chain"]["name"] for c in made["nftables"] if "chain" in c.get("add", {})]
    jumps = [part["jump"]["target"] for part in parts if "jump" in part]
    own = [name for name in chains if name.startswith("rules_0")]
    assert set(own) <= set(jumps)
    assert bool(own) == (limited or given_rule["log"])


def test_sets_that_many_rules_repeat_are_shared_and_say_the_same():
    """The load time of nf_tables is quadratic in the number of a table's anonymous sets."""
    each = [
        {"from": "lan", "to": "wan", "services": ["http", "https"], "action": "accept",
         "source": [f"10.0.{n}.0/24", "2001:db8::/32", "192.0.2.7", "192.0.2.9"]}
        for n in range(40)
    ]  # fmt: skip
    text = json.dumps({"zones": {"lan": ["lan"], "wan": ["wan"]}, "rules": each})
    made = compile_policy(
        validate_policy(parse_document("p", text), LAB), LAB, "gw1", merged=False
    )
    forward = rules(made, "hafw_policy", "zones_forward_from_lan_to_wan")
    named = {
        c["add"]["set"]["name"]: c["add"]["set"]
        for c in made["nftables"]
        if "set" in c.get("add", {})
    }
    ports = [
        part["match"]["right"]
        for expr in forward
        for part in expr
        if part.get("match", {}).get("left", {}).get("payload", {}).get("field") == "dport"
    ]
    shared = next(name for name in named if name.startswith("inet_service_"))
    assert named[shared]["elem"] == [80, 443]
    assert ports.count(f"@{shared}") == 80  # TCP, for IPv4 and IPv6 sources.
    used = {part["match"]["right"] for expr in forward for part in expr if "match" in part
            and isinstance(part["match"]["right"], str)}  # fmt: skip
    own = [name for name in named if name.startswith("ipv4_addr_") and f"@{name}" in used]
    assert len(own) == 40  # Each rule's own sources, once for TCP and UDP.


def test_a_large_ruleset_has_no_anonymous_sets():
    """A short set that only one rule uses is expanded into copies of the rule.

    The exceptions are negated sets, and rules whose copies would each get their own token bucket.
    """
    odd = {"match": {"op": "!=", "left": {"payload": {"protocol": "tcp", "field": "dport"}},
                     "right": {"set": [7, 9]}}}  # fmt: skip
    each: list[dict[str, Any]] = [
        {"source": [f"10.0.{n}.1", f"10.0.{n}.9"], "destination": [f"10.1.{n}.1", f"10.1.{n}.9"],
         "action": "accept"}
        for n in range(80)
    ]  # fmt: skip
    each += [
        {"source": [f"10.2.{n}.1" for n in range(9)], "action": "drop"},
        {"action": "drop", "nft": [odd]},
    ]
    text = json.dumps({"zones": {"lan": ["lan"]}, "rules": each})
    made = compile_policy(
        validate_policy(parse_document("p", text), LAB), LAB, "gw1", merged=False
    )
    ours = [c for c in made["nftables"] if '"hafw_policy"' in json.dumps(c)]
    assert not [c for c in ours if '"right": {"set"' in json.dumps(c)]
    forward = [json.dumps(expr) for expr in rules(made, "hafw_policy", "forward")]
    for source, destination in (("10.0.5.1", "10.1.5.9"), ("10.0.5.9", "10.1.5.1")):
        assert len([e for e in forward if f'"{source}"' in e and f'"{destination}"' in e]) == 1
    assert len([expr for expr in forward if '"dport"' in expr and "self_test" not in expr]) == 1
    elements = [c["add"]["set"].get("elem") for c in made["nftables"] if "set" in c.get("add", {})]
    assert [7, 9] in elements
    assert [f"10.2.{n}.1" for n in range(9)] in elements


def test_a_small_ruleset_keeps_its_sets_in_its_rules():
    names = [
        c["add"]["set"]["name"]
        for c in document(LAB_POLICY)["nftables"]
        if "set" in c.get("add", {})
    ]
    assert not [name for name in names if name.startswith(("inet_", "ipv4_", "ipv6_", "ifname_"))]
