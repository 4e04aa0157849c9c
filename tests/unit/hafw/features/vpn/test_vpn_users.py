"""Test the tunnel that the first user gets, the users' peers in its file, and their profiles."""

import random
from dataclasses import replace
from ipaddress import ip_address, ip_interface, ip_network

import pytest
from ruamel.yaml import YAML

from hafw.base.errors import ConfigError, RefusedError, StateError
from hafw.cli.vpn import _print_qr_code
from hafw.config.load import read_cluster
from hafw.features.services.bundle import FileAccess, ServiceFile
from hafw.features.services.wireguard_check import check_tunnel
from hafw.features.services.wireguard_file import parse_tunnel
from hafw.features.uplinks.line_state import LineState
from hafw.features.vpn.first_tunnel import InUse, SiteTexts, plan_tunnel
from hafw.features.vpn.keys import new_private_key, public_key_of
from hafw.features.vpn.peers import render_peers
from hafw.features.vpn.site import VpnSite, free_addresses
from hafw.policy.hosts.document import HostsDocument, parse_hosts
from hafw.policy.hosts.vpn import VpnTunnel, VpnUser, parse_endpoint
from hafw.runtime.clients.vpn import PRIVATE_KEY
from hafw.tools.setup.dhcp import dnsmasq_text
from hafw.tools.setup.node_files import check_texts
from hafw.tools.setup.templates import cluster_text, policy_text
from tests.support.qr_codes import decode_terminal
from tests.unit.hafw.tools.setup.test_setup_plan import planned
from tests.unit.hafw.tools.setup.test_setup_provider import line_plan

WG0 = "/etc/wireguard/wg0.conf"
KEY = new_private_key()
PLAN = replace(planned(), dhcp=("lan",), dnsmasq_files=("/etc/dnsmasq.d/",))
CLUSTER = cluster_text(PLAN)
POLICY = policy_text(PLAN)
DNSMASQ = {"/etc/dnsmasq.d/office.conf": dnsmasq_text(read_cluster(CLUSTER), ["lan"]).encode()}
OWN_PEER = f"[Peer]\nPublicKey = {'B' * 42}A=\nAllowedIPs = 10.0.8.2/32, 10.0.8.4/30"


def set_up(cluster=CLUSTER, policy=POLICY, files=DNSMASQ, in_use=None, lines=None, endpoint=""):
    """Return the plan of a site's first tunnel, and the site after it."""
    site = VpnSite(read_cluster(cluster), "gw1", files, lines or {})
    texts = SiteTexts(1, "cluster.yaml", cluster, policy, "")
    plan = plan_tunnel(site, texts, in_use or InUse(), KEY, endpoint)
    check_texts(plan.texts["cluster.yaml"], plan.texts["policy.yaml"])
    added = {
        name.removeprefix("services"): text.encode()
        for name, text in plan.texts.items()
        if name.startswith("services/")
    }
    config = read_cluster(plan.texts["cluster.yaml"])
    return plan, VpnSite(config, "gw1", files | added, lines or {})


def user(number):
    return VpnUser(public_key_of(new_private_key()), (ip_address("10.0.9.0") + number,))


def rendered(site, text, **users):
    file = ServiceFile(text.encode(), FileAccess("root", "root", 0o600))
    document = HostsDocument(vpn_users=users, vpn_tunnels={"wg0": VpnTunnel()})
    return render_peers(site.config, document, {WG0: file})[WG0].content.decode()


@pytest.fixture(scope="module")
def site():
    return set_up()[1]


def test_the_first_tunnel_only_adds_lines_and_hides_its_key():
    plan, site = set_up()
    assert not [line for line in plan.diff.splitlines() if line[0] == "-" and line[:3] != "---"]
    assert KEY not in plan.diff + "".join(plan.summary)
    assert parse_hosts(plan.texts["hosts.yaml"]).vpn_tunnels == {"wg0": VpnTunnel()}
    assert "{from: remote, to: lan, action: accept}" in plan.texts["policy.yaml"]
    check_tunnel(site.config.services["vpn"], site.files)
    assert plan.diff == set_up()[0].diff


def test_a_profile_has_both_families_and_the_name_server(site):
    tunnel = site.tunnel("wg0")
    addresses = free_addresses(tunnel, (), 2)
    text, doubts = site.profile(tunnel, VpnTunnel(), addresses)
    profile = parse_tunnel(text.replace(PRIVATE_KEY, KEY))
    peer = profile.peers[public_key_of(KEY)]
    assert [address.version for address in addresses] == [4, 6]
    assert (peer.endpoint, doubts) == ("198.51.100.10:51820", [])
    assert peer.networks == {ip_network("192.0.2.0/24"), *tunnel.setup.main.connected}
    assert profile.value("DNS") == "10.0.8.1, home.arpa"


def test_a_providers_line_gives_the_endpoint_and_the_delegated_network():
    texts = cluster_text(line_plan()), policy_text(line_plan()), {}
    with pytest.raises(RefusedError, match="--endpoint"):
        set_up(*texts)
    delegated = ip_network("2001:db8:7000::/64")
    line = LineState(
        "hp-isp", addresses=(ip_interface("203.0.113.7/24"),), networks={"lan": delegated}
    )
    _, site = set_up(*texts, lines={"isp": line})
    text, (doubt,) = site.profile(site.tunnel("wg0"), VpnTunnel(), ())
    assert "Endpoint = 203.0.113.7:51820" in text
    assert str(delegated) in text
    assert "DNS" not in text
    assert "--endpoint" in doubt
    text, doubts = site.profile(site.tunnel("wg0"), VpnTunnel("[2001:db8::1]"), ())
    assert ("Endpoint = [2001:db8::1]:51820" in text, doubts) == (True, [])


def test_a_second_tunnel_shares_nothing_with_the_first_or_the_machine(site):
    plan, _ = set_up()
    in_use = InUse({"wg1"}, [ip_network("10.0.0.0/8")], {51821}, has_ipv6=False)
    _, both = set_up(plan.texts["cluster.yaml"], plan.texts["policy.yaml"], site.files, in_use)
    tunnel = both.tunnel("wg2")
    assert (tunnel.port, tunnel.setup.main.connected) == (51822, [ip_network("172.24.0.0/22")])


@pytest.mark.parametrize(
    "policy",
    [
        "zones: {lan: lan, wan: wan}\nrules: [{from: lan, to: wan, action: accept}]\n",
        "zones:\r\n    lan: [lan]\r\n    wan: [wan]\r\nrules:\r\n",
        '{"zones": {"lan": ["lan"], "wan": ["wan"]}}',
        "---\nzones: {lan: lan, wan: wan}\nrules:\n- from: lan\n  to: wan\n  action: accept",
    ],
)
def test_any_layout_of_the_policy_gets_the_zone_and_the_rules(policy):
    old = YAML(typ="safe").load(policy)
    new = YAML(typ="safe").load(set_up(policy=policy)[0].texts["policy.yaml"])
    assert new["zones"] == old["zones"] | {"remote": ["vpn"]}
    assert new["rules"][:-3] == (old.get("rules") or [])


def test_the_rules_follow_the_operators_refusals_but_precede_a_last_drop():
    rules = (
        "[{from: wan, to: self, source: 203.0.113.0/24, action: drop}, {to: self, action: drop}]"
    )
    plan, _ = set_up(policy=f"zones: {{lan: lan, wan: wan}}\nrules: {rules}\n")
    actions = [rule["action"] for rule in YAML().load(plan.texts["policy.yaml"])["rules"]]
    assert actions == ["drop", "accept", "accept", "accept", "drop"]


def test_a_dnsmasq_that_names_no_interface_is_not_restricted_to_the_tunnel():
    _, site = set_up(files={"/etc/dnsmasq.d/own.conf": b"listen-address=192.0.2.254\n"})
    assert site.dnsmasq_interfaces == []


def test_users_come_and_go_without_a_restart_or_a_change_of_own_peers(site):
    rng = random.Random(1)
    own = site.files[WG0].decode() + OWN_PEER
    text = own
    users = {}
    for number in range(60):
        if users and rng.random() < 0.4:
            del users[rng.choice(sorted(users))]
        else:
            users[f"user{number}"] = user(number)
        text = rendered(site, text, **users)
        tunnel = parse_tunnel(text)
        named = {peer.name: key for key, peer in tunnel.peers.items() if peer.name}
        assert named == {name: each.public_key for name, each in users.items()}
        assert tunnel.restart_digest == parse_tunnel(own).restart_digest
        assert text.startswith(own)
    later = f"[Peer]\nPublicKey = {'C' * 42}A=\n"
    assert rendered(site, text + later) == f"{own}\n{later}"


def test_a_deletion_by_hand_is_refused_and_not_silently_undone(site):
    users = {"anna": user(1), "bob": user(2)}
    text = rendered(site, site.files[WG0].decode(), **users)
    saved_on_windows = text.replace("\n", "\r\n")
    assert len(parse_tunnel(rendered(site, saved_on_windows, **users)).peers) == 2
    lines = text.splitlines(keepends=True)
    for edit in (lines[:-5] + lines[-1:], lines[:-5], lines[:4] + lines[5:]):
        with pytest.raises(StateError, match="hafwctl vpn"):
            rendered(site, "".join(edit), **users)


def test_a_user_without_a_key_is_no_peer_and_one_outside_the_tunnel_is_refused(site):
    own = site.files[WG0].decode()
    assert rendered(site, own, anna=user(1)._replace(public_key="")) == own
    with pytest.raises(StateError, match="anna"):
        rendered(site, own, anna=user(5000))
    with pytest.raises(StateError, match="another peer"):
        rendered(site, own + OWN_PEER, anna=user(1)._replace(public_key="B" * 42 + "A="))


def test_each_free_address_is_given_out_once(site):
    own = site.files[WG0].replace(b"/22", b"/28") + OWN_PEER.encode()
    tunnel = VpnSite(site.config, "gw1", {WG0: own}).tunnel("wg0")
    given = []
    for turn in range(10, 18):
        given += free_addresses(tunnel, {address.packed for address in given}, turn)
    assert sorted(address.packed[-1] for address in given[::2]) == [3, *range(8, 15)]
    with pytest.raises(RefusedError, match="no free address"):
        free_addresses(tunnel, {address.packed for address in given}, 0)


@pytest.mark.parametrize("text", ["a\nPostUp = id", "a b", "a:0", "a:70000", "1:2:3", "", "-a"])
def test_an_endpoint_is_nothing_but_a_host_and_a_port(text):
    with pytest.raises(ValueError, match="host name"):
        parse_endpoint(text)


@pytest.mark.parametrize(
    "entry",
    [
        pytest.param(f'{{public_key: "{KEY}", address: 10.0.8.3}}', id="the same key"),
        '{public_key: "short", address: 10.0.8.3}',
        "{address: 10.0.8.2}",
        "{address: [10.0.8.3, 10.0.8.4]}",
        "{private_key: x, address: 10.0.8.3}",
        "{}",
    ],
)
def test_hosts_yaml_refuses_a_wrong_or_duplicate_user(entry):
    first = f'vpn_users:\n  anna: {{public_key: "{KEY}", address: 10.0.8.2}}\n'
    assert parse_hosts(first).identities["anna"].addresses == (ip_address("10.0.8.2"),)
    with pytest.raises(ConfigError, match="bob"):
        parse_hosts(f"{first}  bob: {entry}\n")


def test_the_qr_code_has_the_profile(site, capsys):
    tunnel = site.tunnel("wg0")
    text, _ = site.profile(tunnel, VpnTunnel(), free_addresses(tunnel, (), 2))
    _print_qr_code(text)
    assert decode_terminal(capsys.readouterr().err) == text
