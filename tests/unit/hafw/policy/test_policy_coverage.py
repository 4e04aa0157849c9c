"""Test that the parts of a NAT rule that compile to nothing are reported."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hafw.base.errors import ConfigError
from hafw.config.document import parse_document, validate
from hafw.config.model import ClusterConfig
from hafw.config.sections import GroupConfig
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.compiler.nat_coverage import coverage_gaps
from hafw.policy.reader import validate_policy
from tests.support.paths import ROOT

LAB = (ROOT / "hafw/lab/cluster.yaml").read_text()
ZONES = "zones: {lan: [lan], wan: [wan], dmz: [dmz]}\n"


def three_segments():
    """Return the lab's cluster configuration with a third segment, dmz."""
    text = LAB
    for node in (1, 2):
        (wan,) = [line for line in LAB.splitlines() if f"198.51.100.{node}/24" in line]
        dmz = wan.replace("wan", "dmz").replace("198.51.100", "10.3.0").replace("db8:2", "db8:3")
        text = text.replace(wan, f"{wan}\n{dmz}")
    return validate(parse_document("cluster.yaml", text), ClusterConfig)


THREE = three_segments()


def cluster(main, second):
    """Return a cluster whose groups `main` and `second` have the given VIPs."""
    groups = {
        name: GroupConfig.model_validate(
            {"index": index, "vrid": index, "order": ["gw1", "gw2"], "vips": vips}
        )
        for index, (name, vips) in enumerate((("main", main), ("second", second)), 1)
    }
    return THREE.model_copy(update={"groups": groups})


BOTH = cluster(
    {
        "lan": ["192.0.2.254", "2001:db8:1::fe"],
        "wan": ["198.51.100.254", "2001:db8:2::fe"],
        "dmz": ["10.3.0.254"],
    },
    {"wan": ["198.51.100.253"], "dmz": ["10.3.0.253"]},
)


def refused(nat, site=BOTH):
    with pytest.raises(ConfigError) as caught:
        validate_policy(parse_document("p", ZONES + f"nat: {{{nat}}}"), site)
    return str(caught.value).splitlines()


def test_an_address_of_another_group_is_refused_where_nothing_comes_by_that_group():
    (line,) = refused("snat: [{from: lan, to: wan, address: 198.51.100.253}]")
    assert line.startswith(
        "p:2: nat.snat.0.address.0: 198.51.100.253 is a VIP of group second, and nothing comes "
        "from lan by that group"
    )
    assert "use a VIP of the group that does" in line


def test_flows_of_a_group_without_a_vip_there_would_leave_untranslated():
    site = cluster({"lan": ["192.0.2.254"], "wan": ["198.51.100.254"]}, {"lan": ["192.0.2.253"]})
    text = "masquerade: [{from: lan, to: wan}]"
    assert refused(text, site) == [
        "p:2: nat.masquerade.0.to: IPv4 flows by group second leave wan untranslated: the VIPs "
        "there are another group's (got wan)"
    ]


def test_rules_for_what_no_group_forwards_are_told():
    site = cluster({"wan": ["198.51.100.254"]}, {"dmz": ["10.3.0.253"]})
    rules = "rules: [{from: lan, to: self, action: accept}, {from: [wan, lan], action: accept}]"
    policy = validate_policy(parse_document("p", ZONES + rules), site)
    assert coverage_gaps(policy, site) == [
        "rules.1.from: nothing is forwarded from lan: no group has a VIP or a device there"
    ]


@pytest.mark.parametrize("device", ["{device: wg0, group: main}", "{device: wg0}"])
def test_what_comes_out_of_a_tunnel_is_forwarded(device):
    text = LAB + f"\ndevices:\n  vpn: {device}\n"
    site = validate(parse_document("cluster.yaml", text), ClusterConfig)
    rules = "rules: [{from: road, to: lan, action: accept}, {from: lan, to: road, action: accept}]"
    text = "zones: {lan: [lan], wan: [wan], road: [vpn]}\n" + rules
    assert coverage_gaps(validate_policy(parse_document("p", text), site), site) == []


def test_who_asks_in_the_other_family_is_told_not_to_be_redirected():
    text = ZONES + "nat: {redirect: [{on: lan, ports: 53, to: 192.0.2.20}]}"
    (gap,) = coverage_gaps(validate_policy(parse_document("p", text), BOTH), BOTH)
    assert (
        gap
        == "nat.redirect.0: only IPv4 is redirected; `to` may have one target per address family"
    )


def test_what_only_one_group_has_is_told():
    text = ZONES + (
        "nat: {snat: [{from: dmz, to: wan, address: 198.51.100.253}],"
        " masquerade: [{from: dmz, to: wan}]}"
    )
    policy = validate_policy(parse_document("p", text), BOTH)
    assert coverage_gaps(policy, BOTH) == [
        "nat.snat.0: IPv4 flows by group main leave wan with another address"
    ]


def test_ipv6_that_is_only_routed_is_told_and_not_refused():
    site = cluster(
        {"lan": ["192.0.2.254", "2001:db8:1::fe"], "wan": ["198.51.100.254"]},
        {"dmz": ["10.3.0.253"]},
    )
    policy = validate_policy(
        parse_document("p", ZONES + "nat: {masquerade: [{from: lan, to: wan}]}"), site
    )
    (gap,) = coverage_gaps(policy, site)
    assert gap.startswith("nat.masquerade.0: IPv6 flows by group main leave wan untranslated")


@pytest.mark.parametrize(
    ("nat", "said"),
    [
        ("dnat: [{on: [wan, lan], ports: 80, to: 10.3.0.9}]", "nat.dnat.0.on.1: no group has a"),
        (
            "dnat: [{on: wan, vip: [198.51.100.254, '2001:db8:2::fe'], ports: 80, to: 10.3.0.9}]",
            "nat.dnat.0.vip.1: it leads nowhere: `to` has no IPv6 address",
        ),
        ("masquerade: [{from: [dmz, lan], to: wan}]", "nat.masquerade.0.from.1: no group has a"),
        ("snat: [{from: lan, to: wan, address: 203.0.113.9}]", "nat.snat.0.address.0: no group"),
        ("dnat: [{on: wan, ports: 80, to: '10.3.0.1:80'}]", "nat.dnat.0.to.0: this is gw1's own"),
    ],
)
def test_each_part_that_comes_to_nothing_is_named(nat, said):
    site = cluster({"wan": ["198.51.100.254", "2001:db8:2::fe"]}, {"dmz": ["10.3.0.253"]})
    assert any(said in line for line in refused(nat, site)), refused(nat, site)


def test_a_zone_whose_group_does_not_have_the_new_source_is_named():
    site = cluster(
        {"lan": ["192.0.2.254", "2001:db8:1::fe"], "wan": ["2001:db8:2::fe"]},
        {"dmz": ["10.3.0.253"]},
    )
    (line,) = refused("snat: [{from: [dmz, lan], to: wan, address: '2001:db8:2::fe'}]", site)
    assert "nat.snat.0.from.0: traffic from dmz is not translated: the VIPs differ" in line


VIPS = {
    "lan": ["192.0.2.254", "2001:db8:1::fe", "192.0.2.253"],
    "wan": ["198.51.100.254", "2001:db8:2::fe", "198.51.100.253"],
    "dmz": ["10.3.0.254", "2001:db8:3::fe", "10.3.0.253"],
}
segments = st.lists(st.sampled_from(sorted(VIPS)), min_size=1, max_size=3, unique=True)


@st.composite
def some_clusters(draw):
    """Draw a cluster in which each VIP belongs to one of two groups, or to none."""
    groups: list[dict[str, list[str]]] = [{}, {}]
    for segment, vips in VIPS.items():
        for vip in vips:
            if (owner := draw(st.integers(0, 2))) < 2:
                groups[owner].setdefault(segment, []).append(vip)
    for group, spare in zip(groups, ("192.0.2.77", "192.0.2.78"), strict=True):
        if not group:
            group["lan"] = [spare]
    return cluster(*groups)


targets = st.lists(st.sampled_from(["192.0.2.20", "2001:db8:1::20"]), min_size=1, unique=True)
some_dnat = st.fixed_dictionaries(
    {"on": segments, "ports": st.just([80]), "to": targets},
    optional={
        "vip": st.lists(
            st.sampled_from([v for some in VIPS.values() for v in some]), min_size=1, unique=True
        )
    },
)
some_snat = st.fixed_dictionaries(
    {
        "from": segments,
        "to": segments,
        "address": st.lists(
            st.sampled_from(["198.51.100.254", "198.51.100.253", "2001:db8:2::fe", "203.0.113.9"]),
            min_size=1, max_size=2, unique=True,
        ),
    }
)  # fmt: skip


@given(some_clusters(), st.lists(some_dnat, max_size=1), st.lists(some_snat, max_size=1))
def test_whatever_is_accepted_is_in_the_ruleset(site, dnat, snat):
    """Each segment, VIP, target and address must appear in one of the compiled nft rules."""
    said = {"zones": {name: [name] for name in VIPS}, "nat": {"dnat": dnat, "snat": snat}}
    try:
        policy = validate_policy(parse_document("p", json.dumps(said)), site)
    except ConfigError:
        return
    text: dict[str, str] = {"nat_prerouting": "", "nat_postrouting": ""}
    added = [command.get("add", {}) for command in compile_policy(policy, site, "gw1")["nftables"]]
    sets = {f'"@{item["set"]["name"]}"': item["set"] for item in added if "set" in item}
    for rule in (item.get("rule", {}) for item in added):
        if rule.get("chain") in text and "hairpin" not in rule.get("comment", ""):
            written = json.dumps(rule["expr"])
            text[rule["chain"]] += written + json.dumps([sets[n] for n in sets if n in written])
    for rule in dnat:
        for segment in rule["on"]:
            assert f'-{segment}"' in text["nat_prerouting"]
        for address in (*rule["to"], *rule.get("vip", [])):
            assert f'"{address}"' in text["nat_prerouting"]
    for rule in snat:
        for address in rule["address"]:
            assert f'"{address}"' in text["nat_postrouting"]
        for zone in rule["from"]:
            assert f"@zone_{zone}_in" in text["nat_postrouting"]
        for zone in rule["to"]:
            assert f'"{zone}0"' in text["nat_postrouting"]
