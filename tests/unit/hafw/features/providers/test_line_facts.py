"""Test how a provider's replies become facts, and facts become addresses, routes and files."""

import json
import math
from ipaddress import IPv6Network, ip_interface, ip_network
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hafw.base.paths import NodePaths
from hafw.config.load import parse_new_cluster
from hafw.features.providers.facts import Fact, current, merge, shifted
from hafw.features.providers.memory import LineMemory
from hafw.features.providers.plan import LinePlanner, advertised_networks, configured_networks
from hafw.features.providers.program_files import (
    Advertisement,
    advertised_s,
    parse_password,
    radvd_file,
)
from hafw.features.providers.reports import REPORTS, parse_report
from tests.support.provider_lab import provider_cluster

CONFIG = parse_new_cluster(Path("cluster.yaml"), json.dumps(provider_cluster()))
SITE = configured_networks(CONFIG)
LEASE = {
    "reason": "BOUND",
    "new_ip_address": "100.64.0.100",
    "new_subnet_cidr": "1",
    "new_routers": "100.64.0.1 100.64.0.2",
    "new_domain_name_servers": "127.0.0.1 $(id) 192.0.2.10 198.19.0.53",
    "new_dhcp_lease_time": "600",
}
ROUTER = {"nd1_from": "fe80::98", "nd1_lifetime": "1800", "nd1_acquired": "90", "nd1_now": "100"}
QUICK = settings(max_examples=100, derandomize=True, deadline=None)


def delegation(prefix, preferred_s=300, valid_s=600, number=1):
    key = f"new_dhcp6_ia_pd1_prefix{number}"
    address, length = prefix.split("/")
    values = address, length, str(preferred_s), str(valid_s)
    return dict(zip((key, f"{key}_length", f"{key}_pltime", f"{key}_vltime"), values, strict=True))


def learn(facts, name, variables, at=100.0, origin="gw1"):
    text = "".join(f"{key}={value}\0" for key, value in {"HAFW_UPTIME": at, **variables}.items())
    merge(facts, parse_report(name, text.encode(errors="replace"), origin, facts))
    return facts


def plan_of(facts, now=101.0, routed=()):
    planner = LinePlanner(CONFIG, "gw2", "cable")
    return planner.plan(facts, SITE, routed, has_session=False, now=now)


def test_a_lease_gives_one_address_one_route_and_the_usable_name_servers():
    plan = plan_of(learn({}, "dhcp", LEASE))
    [entry] = plan.addresses
    assert (entry.device, entry.address, entry.is_on_link) == ("hp-cable", "100.64.0.100/1", False)
    assert [(route.to, route.router) for route in plan.default_routes] == [
        ("0.0.0.0/0", "100.64.0.1")
    ]
    assert plan.name_servers == ["198.19.0.53"]


def test_a_lease_ends_on_time_and_at_a_nak():
    facts = learn({}, "dhcp", LEASE)
    assert plan_of(facts, now=690.0).address
    assert plan_of(facts, now=700.0).addresses == []
    assert plan_of(learn(facts, "dhcp", {"reason": "NAK"}, at=110.0), now=111.0).addresses == []


@pytest.mark.parametrize(
    "change",
    [
        {"new_ip_address": "192.0.2.10"},
        {"new_ip_address": "203.0.113.9"},
        {"new_routers": "192.0.2.20"},
        {"new_ip_address": "203.0.112.9", "new_subnet_cidr": "23"},  # Its broadcast address is.
    ],
)
def test_an_address_or_a_router_in_the_site_is_refused(change):
    plan = plan_of(learn({}, "dhcp", LEASE | change))
    assert (plan.addresses, plan.default_routes) == ([], [])
    assert plan.refusal.code == "provider_conflict"


def test_each_segment_gets_its_part_of_the_prefix():
    facts = learn(learn({}, "dhcp6", delegation("2001:db8:7000::/56")), "ra", ROUTER)
    plan = plan_of(facts)
    assert plan.networks == {"lan": IPv6Network("2001:db8:7000:1::/64")}
    assert plan.addresses == [("lan0", "2001:db8:7000:1::141:2/64", 398, 698, True)]
    assert [route.router for route in plan.default_routes] == ["fe80::98"]
    assert [(route.to, route.device) for route in plan.other_routes] == [
        ("2001:db8:7000::/56", "")
    ]


@pytest.mark.parametrize(
    ("prefix", "routed", "codes"),
    [
        ("2001:db8:1::/64", [], ["provider_prefix_too_small", "provider_conflict"]),
        ("fd00:66::/56", ["fd00::/8"], ["provider_conflict"]),
        ("2001:db8:7000::/56", ["2001:db8:7000::/60"], ["provider_conflict"]),
        ("::/0", [], []),
        ("fe80::/56", [], []),
    ],
)
def test_a_prefix_takes_over_no_network_of_the_site(prefix, routed, codes):
    plan = plan_of(learn({}, "dhcp6", delegation(prefix)), routed=list(map(ip_network, routed)))
    assert (plan.addresses, plan.other_routes) == ([], [])
    assert [problem.code for problem in plan.ipv6_refusals] == codes


def test_a_reply_with_the_old_and_the_new_prefix_gives_the_new_one():
    facts = learn({}, "dhcp6", delegation("2001:db8:7000::/56"))
    reply = delegation("2001:db8:7000::/56", 0, 900) | delegation("2001:db8:7100::/56", number=2)
    assert plan_of(learn(facts, "dhcp6", reply, at=110.0)).prefix == "2001:db8:7100::/56"


def test_a_reply_ends_the_prefix_only_if_it_says_so():
    facts = learn({}, "dhcp6", delegation("2001:db8:7000::/56"))
    for at, reply in enumerate(({}, delegation("2001:db8:7100::/56", 0, 0)), 110):
        assert plan_of(learn(facts, "dhcp6", reply, at=at), now=120).prefix == "2001:db8:7000::/56"
    assert not plan_of(facts, now=700.0).prefix
    withdrawal = delegation("2001:db8:7000::/56", 0, 0)
    assert not plan_of(learn(facts, "dhcp6", withdrawal, at=130.0), now=131.0).prefix


@pytest.mark.parametrize(
    ("routes", "router"),
    [
        ("100.64.0.9/32 0.0.0.0 0.0.0.0/0 100.64.0.9", "100.64.0.9"),
        ("192.0.2.0/25 100.64.0.9", "100.64.0.1"),
        ("0.0.0.0/0 0.0.0.0 0.0.0.0/0", "100.64.0.1"),
    ],
)
def test_of_the_classless_routes_only_the_default_counts(routes, router):
    plan = plan_of(learn({}, "dhcp", LEASE | {"new_classless_static_routes": routes}))
    routed = [(route.to, route.router) for route in plan.default_routes + plan.other_routes]
    assert routed == [("0.0.0.0/0", router)]


@pytest.mark.parametrize(("named", "used"), [("1400", 1400), ("576", 0), ("9000", 0), ("x", 0)])
def test_a_lease_may_lower_the_mtu_as_far_as_ipv6_allows(named, used):
    assert plan_of(learn({}, "dhcp", LEASE | {"new_interface_mtu": named})).mtu == used


def test_a_very_short_lease_lasts_until_dhcpcd_has_renewed_it():
    facts = learn({}, "dhcp", LEASE | {"new_dhcp_lease_time": "10"})
    assert plan_of(facts, now=112.0).address
    assert not plan_of(facts, now=120.0).address


def test_only_the_router_itself_withdraws_the_route():
    facts = learn({}, "ra", ROUTER)
    assert current(learn(facts, "ra", {}, at=101.0), "router6", now=102.0)
    withdrawn = learn(facts, "ra", ROUTER | {"nd1_lifetime": "0"}, at=103.0)
    assert current(withdrawn, "router6", now=104.0) is None


def test_a_stored_reply_does_not_extend_the_lease():
    reply = LEASE | {"HAFW_MESSAGE": "AAAA"}
    facts = learn(learn({}, "dhcp", reply), "dhcp", reply, at=500.0, origin="gw2")
    assert facts["lease"].valid_until == 698
    renewed = learn(facts, "dhcp", reply | {"HAFW_MESSAGE": "AAAB"}, at=500.0, origin="gw2")
    assert renewed["lease"].valid_until == 1098


def test_gateways_with_different_clocks_keep_the_younger_fact():
    first = {"lease": Fact("gw1", 9000.0, 9000.0, "100.64.0.100", valid_s=600)}
    second = {"lease": Fact("gw2", 50.0, 50.0, "100.64.0.101", valid_s=600)}
    from_first = shifted(shifted(first, -9100.0), 60.0)
    from_second = shifted(shifted(second, -60.0), 9100.0)
    assert not merge(second, from_first)
    assert merge(first, from_second)
    assert first["lease"].valid_until == 9690
    # An echo seems younger by the time that it has travelled.
    assert not merge(second, shifted(shifted(first, -9100.0), 61.0))


_WORDS = st.sampled_from(["", "0", "64", "4294967295", "::", "2001:db8:1::", "fe80::1%lo", "nan"])
_VALUES = _WORDS | st.text(max_size=12) | st.ip_addresses().map(str)
_KEYS = [*LEASE, *ROUTER, *delegation("::/0"), "new_dhcp6_ia_na1_ia_addr1", "HAFW_UPTIME"]


@QUICK
@given(st.dictionaries(st.sampled_from(_KEYS), _VALUES))
def test_whatever_a_provider_sends_leaves_the_sites_networks_alone(change):
    facts = {}
    for name in REPORTS:
        learn(facts, name, LEASE | ROUTER | delegation("2001:db8:7000::/56") | change)
    plan = plan_of(facts)
    taken = []
    for entry in plan.addresses:
        own = ip_interface(entry.address)
        ends = ip_network(own.ip), ip_network(own.network.broadcast_address)
        taken += [own.network] if entry.is_on_link else ends
    taken += [ip_network(server) for server in plan.name_servers]
    for network in taken:
        assert not any(own.version == network.version and own.overlaps(network) for own in SITE)


def test_a_replaced_network_is_advertised_with_lifetimes_of_zero_for_a_while():
    old, new = "2001:db8:7000:1::/64", "2001:db8:7100:1::/64"
    known = {"lan": {old: math.inf}}
    present = {"lan": IPv6Network(new)}
    known = advertised_networks(known, present, until=5500, now=100, limit=8)
    assert known == {"lan": {new: math.inf, old: 5500}}
    later = advertised_networks(known, present, until=10900, now=5500, limit=8)
    assert later == {"lan": {new: math.inf}}
    text = radvd_file([Advertisement("hv1-lan", "fe80::1", new, math.inf, 1e5, [old], False)])
    assert f"{old} {{ AdvPreferredLifetime 0; AdvValidLifetime 0; }}" in text
    assert f"{new} {{ AdvPreferredLifetime 2700; AdvValidLifetime 5400; }}" in text


@QUICK
@given(st.floats(-10, 1e4))
def test_an_advertised_lifetime_never_outlasts_the_lease(left_s):
    assert min(left_s, 5400) / 2 - 1 <= advertised_s(left_s, 5400) <= max(left_s, 0)


@pytest.mark.parametrize(
    "content",
    [b'pa "ss', b'pa "ss\r\n\r\n', b'\xef\xbb\xbf\npa "ss \n', 'pa "ss\r\n'.encode("utf-16")],
)
def test_a_password_file_may_come_from_any_editor(content):
    assert parse_password(content) == 'pa "ss'


@pytest.mark.parametrize("content", [b"", b"user\nsecret\n", b"secret\xff", b"secret" * 50])
def test_a_bad_password_file_is_refused_without_quoting_it(content):
    with pytest.raises(ValueError, match=r"^(must have|is not)") as raised:
        parse_password(content)
    assert "secret" not in str(raised.value)


def test_a_line_with_another_mac_forgets_its_lease_and_the_reports(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path / "run"))
    monkeypatch.setenv("HAFW_LIB_ROOT", str(tmp_path / "lib"))
    paths = NodePaths("gw1")
    report = paths.providers / "cable/dhcp"
    report.parent.mkdir(parents=True)
    report.touch()
    memory = LineMemory(paths, "cable", "dhcp 02:00:00:00:05:05", now=100)
    learn(memory.facts, "dhcp", LEASE)
    memory.save()
    assert LineMemory(paths, "cable", "dhcp 02:00:00:00:05:05", now=101).facts == memory.facts
    assert LineMemory(paths, "cable", "dhcp 02:00:00:00:06:06", now=101).facts == {}
    assert not report.exists()
