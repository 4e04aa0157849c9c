"""Test ports in a rule against named services, and disabled entries against deleted ones."""

import copy
import json
import random
import re

import pytest

from hafw.base.errors import ConfigError
from hafw.config.document import parse_document
from hafw.config.load import load_cluster
from hafw.policy.compiler.compile import compile_policy, policy_hash
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.handoff_hints import classifier_queues
from hafw.policy.lint.warnings import policy_warnings
from hafw.policy.loader.cut_flows import statements
from hafw.policy.reader import validate_policy
from hafw.policy.schema.model import Policy
from hafw.revisions.validation import check_file
from hafw.tools.migrate.firewall.importer import import_policy
from hafw.tools.setup.adapt import closed_ssh_ports
from tests.support.paths import ROOT

LAB = load_cluster(ROOT / "hafw/lab/cluster.yaml")
ZONES = "zones: {lan: [lan], wan: [wan]}\n"
EVERY_SECTION = f"""{ZONES}
addresses: {{office: [203.0.113.0/28, "2001:db8:77::/48"], nobody: []}}
classifiers: {{judge: {{file: judge.py}}}}
rules:
- {{from: wan, source: office, action: drop, log: true}}
- {{from: wan, source: nobody, action: drop}}
- {{from: wan, destination: 192.0.2.0, action: reject}}
- {{from: lan, services: sip, helper: sip, action: accept, sync: delayed}}
- {{from: lan, services: http, synproxy: true, action: accept}}
- {{from: lan, services: dns, ask: judge, action: accept, owner: gw2}}
- {{from: lan, services: ssh, limit: 5/minute, limit_per_source: 1/hour, action: accept}}
- {{from: lan, nft: ip ttl 3, action: drop}}
- {{from: wan, action: drop}}
- {{from: wan, services: ping, action: accept}}
notrack: [{{from: lan, to: wan, services: ntp}}]
marks: [{{from: lan, mark: 3}}, {{from: lan, services: dns, mark: 4}}]
nat:
  snat: [{{from: lan, to: wan, source: 192.0.2.16/28, address: 203.0.113.64/30}}]
  masquerade: [{{from: lan, to: wan}}]
  dnat: [{{on: wan, ports: 53, to: 192.0.2.20, sync: never}},
         {{on: wan, ports: 80, to: 192.0.2.21, handoff: never}}]
  redirect: [{{on: lan, protocol: udp, ports: 123, to: 192.0.2.53}}]
  netmap: [{{on: wan, inside: 192.0.2.64/28, outside: 203.0.113.128/28}}]
  nptv6: [{{on: wan, inside: "2001:db8:1::/64", outside: "2001:db8:99::/64"}}]
"""


def read(text):
    return validate_policy(parse_document("p.yaml", ZONES + text), LAB)


def outcome(value):
    """Return all that follows from a policy, without its hash and the entries' numbers."""
    policy = Policy.model_validate(value)
    found = [
        compile_policy(policy, LAB, "gw1"),
        policy_warnings(policy, LAB),
        list(statements(GatewayView(policy, LAB, "gw1"))),
        classifier_queues(policy),
    ]
    numbered = r"\b(rules|marks|notrack|nat\.\w+)[._]\d+|loaded-\w+|limit_[0-9a-f]{16}"
    return re.sub(numbered, r"\1", json.dumps(found, indent=0)).splitlines()


def sections(value):
    return [value["rules"], value["notrack"], value["marks"], *value["nat"].values()]


def test_a_policy_without_the_keys_has_the_hash_of_earlier_releases():
    value = parse_document("p", EVERY_SECTION).value
    assert policy_hash(Policy.model_validate(value)) == "92c20c50c93c1e35"
    for item in (item for items in sections(value) for item in items):
        item["disabled"] = False
    assert policy_hash(Policy.model_validate(value)) == "92c20c50c93c1e35"


def test_each_key_changes_the_hash():
    keys = ("counter: true", "disabled: true", "tcp: 1", "udp: 1", "sctp: 1", "tcp: 1-2")
    assert len({policy_hash(read(f"rules: [{{{key}, action: drop}}]")) for key in keys}) == 6


@pytest.mark.parametrize("seed", range(12))
def test_a_disabled_entry_acts_like_a_deleted_one(seed):
    rng, value = random.Random(seed), parse_document("p", EVERY_SECTION).value
    value["rules"][:0] = [
        {"source": f"10.0.{n}.0/24", "tcp": 1000 + n, "action": "accept"} for n in range(40)
    ]
    deleted = copy.deepcopy(value)
    for items, left in zip(sections(value), sections(deleted), strict=True):
        for number in reversed(range(len(items))):
            if not seed or rng.random() < 0.4:
                items[number]["disabled"] = True
                del left[number]
    assert outcome(value) == outcome(deleted)


@pytest.mark.parametrize("count", [1, 30])
def test_ports_act_like_a_named_service(count):
    """Thirty rules become verdict maps."""
    rng, value = random.Random(count), parse_document("p", EVERY_SECTION).value
    value["rules"][:0] = [{"source": f"10.0.{n}.0/24", "action": "drop"} for n in range(count)]
    named = copy.deepcopy(value) | {"services": {}}
    for items, twins in zip(sections(value)[:5], sections(named), strict=False):
        for item, twin in zip(items, twins, strict=True):
            keys = rng.sample(("tcp", "udp", "sctp"), rng.randint(1, 2))
            ports = {key: rng.sample((53, 80, 7000, "70-90", "1-65535"), 2) for key in keys}
            item.update(ports)
            named["services"][name := f"s{len(named['services'])}"] = ports
            twin["services"] = [*filter(None, [twin.get("services")]), name]
    assert outcome(value) == outcome(named)


def test_entries_after_a_disabled_one_keep_their_numbers():
    policy = read(
        "rules: [{tcp: 1, action: drop, disabled: true}, {tcp: 2, action: drop}]\n"
        "nat: {dnat: [{on: wan, ports: 1, to: 192.0.2.9, disabled: true},"
        " {on: wan, ports: 2, to: 192.0.2.9}]}"
    )
    comments = re.findall(
        r'"((?:rules|nat)\.[\w.]+)', json.dumps(compile_policy(policy, LAB, "gw1"))
    )
    assert set(comments) == {"rules.1", "nat.dnat.1"}


def test_the_chain_of_a_disabled_jump_is_still_declared():
    document = compile_policy(
        read("rules: [{jump: mine, action: drop, disabled: true}]"), LAB, "gw1"
    )
    assert json.dumps(document).count('"mine"') == 1


@pytest.mark.parametrize(
    ("key", "said"),
    [
        ("tcp: 0", "rules.0.tcp: must be a port between"),
        ("udp: [53, 90-80]", "rules.0.udp.1: the range ends before it begins"),
        ("tcp:", "rules.0.tcp: needs at least 1 entry"),
        ("sctp: []", "rules.0.sctp: needs at least 1 entry"),
        ("tcp: https", "rules.0.tcp: must be a port between"),
        ("ports: 80", "write tcp: 8080 or udp: 8080"),
        ("disabled:", "rules.0.disabled: must be true or false"),
        ("from: dmz\n  disabled: true", "rules.0.from: no zone is named dmz"),
        ("source: gone\n  disabled: true", "rules.0.source: gone is neither"),
        ("owner: gw2\n  disabled: true", "rules.0.owner: a rule that does not accept"),
    ],
)
def test_errors_name_their_line(key, said):
    with pytest.raises(ConfigError) as caught:
        read(f"rules:\n- action: drop\n  {key}\n")
    assert said in str(caught.value)
    assert [problem.line for problem in caught.value.problems] == [4]


def test_a_disabled_entry_is_checked_but_not_against_the_cluster():
    read("nat: {dnat: [{on: gone, ports: 1, to: 192.0.2.9, disabled: true}]}")
    with pytest.raises(ConfigError, match="which ports"):
        read("nat: {dnat: [{on: wan, to: 192.0.2.9, disabled: true}]}")


def test_ports_have_both_families():
    read("services: {p: {icmp: any}}\nrules: [{source: '::1', services: p, tcp: 1, action: drop}]")


@pytest.mark.parametrize(
    ("first", "second", "is_shadowed"),
    [
        ("tcp: 1-1024", "services: ssh", True),
        ("services: https", "udp: 443", True),
        ("tcp: [80-89, 90]", "tcp: 85-90", True),
        ("tcp: 443", "services: https", False),
        ("tcp: 80", "udp: 80", False),
        ("tcp: 80", "counter: true", False),
        ("tcp: 80", "tcp: 80, services: ping", False),
    ],
)
def test_ports_and_services_shadow_each_other(first, second, is_shadowed):
    policy = read(f"rules: [{{{first}, action: accept}}, {{{second}, action: drop}}]")
    assert bool(policy_warnings(policy, LAB)) == is_shadowed


@pytest.mark.parametrize(
    ("port", "warnings"), [(8443, ["rules.0 drops"]), (443, ["rules.0 does not refuse"]), (22, [])]
)
def test_a_port_blocks_only_its_own_port_forward(port, warnings):
    dnat = "nat: {dnat: [{on: wan, ports: 443, to: '192.0.2.20:8443'}]}"
    policy = read(f"rules: [{{from: wan, tcp: {port}, action: drop}}]\n{dnat}")
    assert [line.partition(" what ")[0] for line in policy_warnings(policy, LAB)] == warnings


@pytest.mark.parametrize(
    ("keys", "is_open"), [("tcp: 22-2222", True), ("udp: 22", False), ("disabled: true", False)]
)
def test_check_and_setup_know_whether_ssh_gets_in(tmp_path, keys, is_open):
    text = f"{ZONES}rules: [{{to: self, {keys}, action: accept}}]"
    (file := tmp_path / "policy.yaml").write_text(text)
    report = str(check_file(file))
    assert ("ssh_from" not in report) == is_open
    assert ("rules.0" in report) == ("disabled" in keys)
    assert closed_ssh_ports(text, [2222]) == ([] if is_open else [2222])


def test_an_import_writes_ports_into_the_rules(tmp_path):
    (file := tmp_path / "old").write_text(
        "*filter\n:FORWARD DROP [0:0]\n-A FORWARD -m conntrack --ctstate ESTABLISHED -j ACCEPT\n"
        "-A FORWARD -p tcp -m multiport --dports 22,7000:7010 -j ACCEPT\nCOMMIT\n"
    )
    made = import_policy([file], LAB, devices={}, addresses={})
    assert re.search(
        r'services: ssh, tcp: "?7000-7010"?, action: accept', made.files["policy.yaml"]
    )
