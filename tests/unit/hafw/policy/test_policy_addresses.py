"""Test how named address lists are read, also from files, and compiled to nftables sets."""

from ipaddress import IPv4Address, IPv4Network, ip_address, ip_network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hafw.base.errors import ConfigError
from hafw.config.load import load_cluster
from hafw.policy.compiler.compile import compile_policy, policy_hash
from hafw.policy.reader import load_policy
from hafw.policy.schema.addresses import AddressList, _parse_list, referenced_files, set_elements
from tests.support.paths import ROOT

LAB = load_cluster(ROOT / "hafw/lab/cluster.yaml")
ZONES = "zones: {lan: [lan], wan: [wan]}\n"


def load(folder, text, banned=None):
    (folder / "policy.yaml").write_text(ZONES + text)
    if banned is not None:
        (folder / "banned.txt").write_bytes(banned)
    return load_policy(folder / "policy.yaml", LAB)


def refused(folder, text, banned=None):
    with pytest.raises(ConfigError) as caught:
        load(folder, text, banned)
    return [line.removeprefix(f"{folder}/") for line in str(caught.value).splitlines()]


def sets(policy):
    added = [command.get("add", {}) for command in compile_policy(policy, LAB, "gw1")["nftables"]]
    found = [part["set"] for part in added if "set" in part]
    return {made["name"]: made for made in found if made["name"].startswith("list")}


def uses(policy):
    added = [command.get("add", {}) for command in compile_policy(policy, LAB, "gw1")["nftables"]]
    return "\n".join(str(part["rule"]) for part in added if "rule" in part)


BANNED = "addresses: {banned: {file: banned.txt}}\nrules: [{source: banned, action: drop}]\n"
LINES = b"""\xef\xbb\xbf# a list from the net\r
192.0.2.66\r
\r
10.0.0.0/8   ; private\r
  2001:db8:66::/48 # all of it
198.51.100.7-198.51.100.9"""


def test_a_file_is_read_as_people_save_it(tmp_path):
    policy = load(tmp_path, BANNED, LINES)
    assert policy.addresses["banned"].texts() == [
        "10.0.0.0/8",
        "192.0.2.66",
        "198.51.100.7-198.51.100.9",
        "2001:db8:66::/48",
    ]
    assert sets(policy)["list_banned_4"]["elem"] == [
        {"prefix": {"addr": "10.0.0.0", "len": 8}},
        "192.0.2.66",
        {"range": ["198.51.100.7", "198.51.100.9"]},
    ]
    written = "[192.0.2.66, 10.0.0.0/8, '2001:db8:66::/48', 198.51.100.7-198.51.100.9]"
    assert policy == load(tmp_path, BANNED.replace("{file: banned.txt}", written))
    other = load(tmp_path, BANNED, LINES + b"\n203.0.113.9")
    assert policy_hash(other) != policy_hash(policy), "the peers must see that it differs"


def test_what_is_wrong_in_a_file_is_named_with_its_line(tmp_path):
    assert refused(tmp_path, BANNED, b"192.0.2.1\n\n192.0.2.1/24\nexample.net\n") == [
        "banned.txt:3: has host bits set; write 192.0.2.0/24 or the address without a prefix "
        "length (got 192.0.2.1/24)",
        "banned.txt:4: must be an IPv4 or IPv6 address or network (got example.net)",
    ]
    assert refused(tmp_path, BANNED, b"\xff\x001")[0].startswith("banned.txt: is not text")
    (tmp_path / "banned.txt").unlink()
    assert refused(tmp_path, BANNED) == ["banned.txt: cannot be read: No such file or directory"]
    assert len(refused(tmp_path, BANNED, b"nothing\n" * 1000)) == 20


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (
            "addresses: {office: [192.0.2.7]}\nrules: [{source: offise, action: drop}]",
            "policy.yaml:3: rules.0.source: no list under addresses is named offise; did you "
            "mean office? (got offise)",
        ),
        (
            "rules: [{source: office, action: drop}]",
            "policy.yaml:2: rules.0.source: office is neither an address or network nor a list "
            "under addresses (got office)",
        ),
        (
            "addresses: {office: [192.0.2.7, 192.0.2.999]}",
            "policy.yaml:2: addresses.office.1: must be an IPv4 or IPv6 address or network "
            "(got 192.0.2.999)",
        ),
        (
            "addresses: {office: [192.0.2.9-192.0.2.7]}",
            "policy.yaml:2: addresses.office.0: a range goes from a lower to a higher address of "
            "one family (got 192.0.2.9-192.0.2.7)",
        ),
        (
            "addresses: {office: }",
            "policy.yaml:2: addresses.office: must be a list of addresses, or {file: NAME}",
        ),
        ("addresses: {any: [192.0.2.7]}", "policy.yaml:2: addresses.any: this name is reserved"),
    ],
)
def test_what_is_wrong_in_a_list(tmp_path, text, said):
    assert any(line.startswith(said) for line in refused(tmp_path, text)), refused(tmp_path, text)


def test_an_empty_list_is_nobody(tmp_path):
    rules = "rules: [{source: banned, action: accept, comment: never}]"
    policy = load(tmp_path, f"addresses: {{banned: {{file: banned.txt}}}}\n{rules}", b"# none\n")
    assert not sets(policy)
    assert "never" not in uses(policy)


def test_one_set_serves_all_rules_that_name_a_list(tmp_path):
    policy = load(tmp_path, """
addresses: {office: [192.0.2.7, "2001:db8::7"], home: [198.51.100.7]}
rules:
- {source: office, services: [dns, ping], action: accept}
- {destination: [home, office, 203.0.113.9], action: accept}
- {destination: [203.0.113.9, office, home], action: drop}
nat:
  masquerade: [{from: lan, to: wan, source: office, destination: home}]
  dnat: [{on: wan, ports: 80, to: 192.0.2.20, source: home}]
ssh_from: office
""")  # fmt: skip
    found = sets(policy)
    together = [name for name in found if name.startswith("lists_")]
    assert sorted(set(found) - set(together)) == ["list_home_4", "list_office_4", "list_office_6"]
    (both4,) = [name for name in together if name.endswith("4")]
    assert found[both4]["elem"] == ["192.0.2.7", "198.51.100.7", "203.0.113.9"]
    text = uses(policy)
    assert all(f"@{name}'" in text for name in found)


def test_a_long_list_in_a_rule_is_a_set_of_its_own(tmp_path):
    addresses = ", ".join(str(IPv4Address("10.9.0.0") + n) for n in range(0, 4000, 2))
    rule = f"{{source: [{addresses}], services: [dns, ping], action: drop}}"
    policy = load(tmp_path, f"rules: [{rule}, {rule}]")
    (made,) = sets(policy).values()
    assert len(made["elem"]) == 2000
    assert made["flags"] == ["constant"], "plain addresses need no intervals"


networks = st.one_of(
    st.ip_addresses(v=4, network="10.0.0.0/28").map(str),
    st.tuples(st.integers(0, 15), st.integers(28, 32)).map(
        lambda p: str(ip_network((int(IPv4Address("10.0.0.0")) + p[0], p[1]), strict=False))
    ),
)


@given(st.lists(networks, max_size=12))
def test_a_list_has_the_addresses_that_it_was_given(entries):
    made: AddressList = _parse_list(entries)
    said = {address for entry in entries for address in IPv4Network(entry)}
    for address in IPv4Network("10.0.0.0/27"):
        assert (address in made) == (address in said)
    assert ip_address("2001:db8::1") not in made
    assert _parse_list(made.texts()) == made
    assert len(set_elements(made.ipv4, 4)) <= max(1, len(said))


def test_the_files_that_a_policy_names_are_found_without_reading_it():
    text = b'a: {file: x.txt}\nb:\n  file: \'my list\'\n# file: old\n{"file": "y.json"}'
    assert referenced_files(text) == ["x.txt", "my list", "old", "y.json"]
