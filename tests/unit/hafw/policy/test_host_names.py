"""Test what the names from hosts.yaml stand for in a policy, and how the file is packed."""

import re

import pytest

from hafw.base.errors import ConfigError
from hafw.config.load import parse_cluster
from hafw.policy.compiler.compile import compile_policy, policy_hash
from hafw.policy.hosts.document import parse_hosts
from hafw.policy.hosts.names import with_names_resolved
from hafw.policy.reader import pack, read_policy
from hafw.policy.sources import MAGIC, hosts_text, with_hosts_text
from tests.support.own_lab import FOLDER

LAB_TEXT = (FOLDER / "cluster.yaml").read_text()
LAB = parse_cluster(FOLDER / "cluster.yaml", LAB_TEXT)
DELEGATING = re.sub(r" +wan: .*\n", "", LAB_TEXT).replace(
    "      lan: {", "      wan: {device: wan0}\n      lan: {"
)
DELEGATING += "providers:\n  cable: {segment: wan, dhcp: true, delegate: {lan: 1}}\n"
ZONES = "zones: {lan: [lan], wan: [wan]}\n"
PC, WIFI, NAS = (f"02:00:5e:10:00:0{n}" for n in "123")
HOSTS = f"""\
hosts:
  pc: {{mac: [{PC}, {WIFI}]}}
  nas: {{mac: {NAS}, address: [192.0.2.20, "2001:db8:1::20"]}}
  six: {{mac: 02:00:5e:10:00:04, address: "2001:db8:1::6"}}
  far: {{mac: 02:00:5e:10:00:05, address: 10.9.9.9}}
"""
RESERVED = "192.0.2.20, '2001:db8:1::20'"
POSSIBLE = f"{RESERVED}, '2001:db8:1::/64'"


@pytest.fixture
def read(tmp_path):
    def read(text, cluster=LAB):
        (tmp_path / "hosts.yaml").write_text(HOSTS)
        (tmp_path / "policy.yaml").write_text(ZONES + text)
        return read_policy(tmp_path / "policy.yaml", cluster)

    return read


@pytest.mark.parametrize(
    ("text", "name", "meaning"),
    [
        ("rules: [{destination: [%s], action: accept}]", "nas", RESERVED),
        ("rules: [{except_destination: [%s], action: drop}]", "nas", RESERVED),
        ("rules: [{destination: [%s], action: drop}]", "nas", POSSIBLE),
        ("rules: [{destination: [%s], action: REJECT}]", "nas", POSSIBLE),
        ("rules: [{except_destination: [%s], action: accept}]", "nas", POSSIBLE),
        (
            "rules: [{destination: [%s], action: drop}]",
            "six",
            "'2001:db8:1::6', 192.0.2.0/24, '2001:db8:1::/64'",
        ),
        ("notrack: [{from: lan, to: wan, source: [%s], udp: 53}]", "nas", RESERVED),
        ("notrack: [{from: wan, to: lan, except_destination: [%s], udp: 53}]", "nas", POSSIBLE),
        ("notrack: [{from: lan, to: wan, except_source: [%s], udp: 53}]", "nas", POSSIBLE),
        ("marks: [{destination: [%s], mark: 1}]", "nas", RESERVED),
        ("tests: [{destination: [%s], expect: refused}]", "nas", RESERVED),
        ("nat: {dnat: [{from: wan, tcp: 80, to: '%s:8080'}]}", "nas", "192.0.2.20"),
        ("nat: {dnat: [{from: wan, tcp: 80, to: ['%s:8080']}]}", "six", "[2001:db8:1::6]"),
        ("addresses: {kids: [%s, 192.0.2.9]}", "pc", None),
    ],
)
def test_a_name_is_the_same_as_its_meaning_written_out(read, text, name, meaning):
    named = read(text % name)[1]
    if meaning is None:
        assert named.addresses["kids"].texts() == ["192.0.2.9", PC, WIFI]
    else:
        assert policy_hash(named) == policy_hash(read(text % meaning)[1])
    compile_policy(named, LAB, "gw1")


@pytest.mark.parametrize(
    "text",
    [
        "rules: [{from: lan, source: %s, action: drop}]",
        "rules: [{from: lan, except_source: [%s], action: accept}]",
        "nat: {masquerade: [{from: lan, to: wan, source: %s}]}",
        "marks: [{source: %s, mark: 1}]",
        "ssh_from: %s",
    ],
)
def test_a_source_is_all_macs_of_a_host_and_no_address(read, text):
    policy = read(text % "pc")[1]
    assert policy.listed("pc").texts() == [PC, WIFI]
    assert WIFI in str(compile_policy(policy, LAB, "gw1"))
    assert read(text % "nas")[1].listed("nas").texts() == [NAS]


def test_one_list_of_names_serves_as_a_source_and_as_a_destination(read):
    document, policy = read(
        "addresses: {servers: [nas, 192.0.2.9]}\n"
        "rules: [{from: lan, source: servers, action: drop}, {destination: servers, action: drop}]"
    )
    assert policy.macs_in(policy.rules[0].source) == {int(NAS.replace(":", ""), 16)}
    assert {"192.0.2.9/32", "2001:db8:1::/64"} < set(map(str, policy.rules[1].destination))
    assert "all of lan in IPv6" in document.warnings[0]


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("rules: [{destination: pc, action: accept}]", "pc needs a reserved address"),
        ("nat: {dnat: [{from: wan, tcp: 80, to: pc}]}", "pc needs a reserved address"),
        ("rules: [{source: far, action: drop}]", "behind a router"),
        ("rules: [{destination: far, action: drop}]", "behind a router"),
        ("addresses: {pc: [192.0.2.9]}", "hosts.yaml has this name too"),
        ("rules: [{source: pcc, action: drop}]", "pcc"),
        ("rules: [7, {source: {pc: 1}, destination: [[nas]], action: drop}]", "rules.0"),
    ],
)
def test_a_name_that_cannot_be_matched_is_refused(read, text, words):
    with pytest.raises(ConfigError, match=f"policy.yaml:2: .*{words}"):
        read(text)


def test_in_a_delegated_network_a_refusal_needs_the_hosts_zone(read):
    cluster = parse_cluster(FOLDER / "cluster.yaml", DELEGATING)
    document = read("rules: [{to: lan, destination: nas, action: drop}]")[0]
    resolved = with_names_resolved(document, parse_hosts(HOSTS), cluster)[0]
    assert "::/0" in resolved.value["rules"][0]["destination"]
    document = read("rules: [{destination: nas, action: drop}]")[0]
    with pytest.raises(ConfigError, match="give `to` only the zone of lan"):
        with_names_resolved(document, parse_hosts(HOSTS), cluster)


def test_only_a_pack_with_hosts_is_closed_to_0_12_0(tmp_path):
    file = tmp_path / "policy.yaml"
    file.write_text(ZONES)
    bare = pack(file)
    inherited = pack(file, hosts=HOSTS)
    assert [packed[len(MAGIC)] for packed in (bare, inherited)] == [1, 2]
    file.with_name("hosts.yaml").write_text(HOSTS)
    assert pack(file, hosts="hosts:\n") == inherited == with_hosts_text(bare, HOSTS)
    assert (hosts_text(bare), hosts_text(inherited)) == ("", HOSTS)
