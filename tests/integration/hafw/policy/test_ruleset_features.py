"""Test the features that 30 published gateway rulesets use, and count the rulesets that they
cover.

Each feature is a hand-written policy, tested with matching and non-matching packets in IPv4 and
IPv6. The rulesets themselves are not in the repository: a survey counted their features and
grouped them by what they need. test_policy_import.py compares whole rulesets that were modelled on
the survey.
"""

import re
from itertools import count

import pytest

from hafw.base.errors import ConfigError
from hafw.config.load import load_cluster
from hafw.kernel.netns import entered
from hafw.kernel.nft.blocking_chains import chains_blocking_flows
from hafw.policy.compiler.names import TABLES
from hafw.policy.loader.uplink_routes import loaded_uplinks, update_uplink_routes
from tests.integration.hafw.tools.migrate.test_policy_import import CLUSTER, RULESETS, TUNNELS
from tests.support.policy_namespaces import datagram, ip_frame
from tests.support.same_packets import fate
from tests.support.tap_routers import ICMP, Packet, gateway, load

pytestmark = pytest.mark.integration
NETWORKS = {
    "lan": ("192.0.2.", 1), "wan": ("198.51.100.", 2), "dmz": ("10.3.0.", 3),
    "isp": ("203.0.113.", 4), "vpn": ("10.8.0.", 8), "docker": ("172.17.0.", 9),
    "far": ("198.18.0.", "ff"),
}  # fmt: skip
ZONES = "zones: {lan: lan, wan: wan, dmz: dmz, isp: isp, vpn: vpn, docker: docker}\n"
OPEN = "rules: [{to: [any, self], action: accept}]\n"
FORWARD = "nat: {dnat: [{on: wan, ports: 2222, to: [<lan.20:22>]}]}\n"
FILES = {
    "list.txt": "".join(f"198.18.{n}.9\n2001:db8:{n:x}::9\n" for n in range(256)),
    "chain.nft": "table inet hafw_policy { chain own { tcp dport 81 accept; }; }",
    "dialled.nft": "table inet dialled { chain out { type nat hook postrouting priority 101\n"
    "oifname $vpn_out masquerade; }; }",
    "fast.nft": "table inet fast { flowtable f { hook ingress priority 0; }; }",
}
SOURCE_PORTS = count(20000)


def accept(keys):
    return f"rules: [{{{keys}, action: accept}}]\n"


FEATURES = {
    "answers": (accept("from: lan"), "lan.10 far.9 tcp 80 > wan; far.9 lan.10 tcp 80 > dropped"),
    "masquerade": (
        OPEN + "nat: {masquerade: [{from: lan, to: wan}]}",
        "lan.10 far.9 tcp 80 > wan wan.vip; lan.10 dmz.9 tcp 80 > dmz lan.10",
    ),
    "to the gateway": (
        accept("from: lan, to: self, services: [ssh, dns]"),
        "lan.10 lan.1 tcp 22 > self; lan.10 lan.vip udp 53 > self; far.9 wan.1 tcp 22 > dropped",
    ),
    "icmp": (accept("services: icmp"), "lan.10 far.9 ping 0 > wan; lan.10 far.9 udp 7 > dropped"),
    "published services": (
        "nat: {dnat: [{on: wan, ports: 6000-6010, source: [<far.9>], to: [<lan.20>]}]}",
        "far.9 wan.vip tcp 6010 > lan far.9 lan.20 6010; far.9 wan.vip tcp 6011 > dropped;"
        "far.8 wan.vip tcp 6010 > dropped",
    ),
    "published, and the rest logged": (
        FORWARD + "log_refused: {group: 2}",
        "far.9 wan.vip tcp 2222 > lan far.9 lan.20 22; far.9 lan.20 tcp 22 > dropped logged",
    ),
    "published, before a last drop": (
        FORWARD + "rules: [{nft: ct status dnat, action: accept}, {from: wan, action: drop}]",
        "far.9 wan.vip tcp 2222 > lan far.9 lan.20 22; far.9 lan.20 tcp 22 > dropped",
    ),
    "log and go on": (
        "rules: [{services: ssh, log: {group: 2}, action: continue}, {action: accept}]",
        "lan.10 far.9 tcp 22 > wan logged; lan.10 far.9 tcp 80 > wan",
    ),
    "verdicts by zones": (
        "rules: [{from: lan, to: dmz, action: reject}, {from: lan, to: wan, action: accept}]",
        "lan.10 dmz.9 udp 7 > rejected; lan.10 far.9 udp 7 > wan; dmz.9 far.9 udp 7 > dropped",
    ),
    "named groups": (
        accept("source: admins") + "addresses: {admins: [<lan.10>]}",
        "lan.10 far.9 tcp 80 > wan; lan.11 far.9 tcp 80 > dropped",
    ),
    "port lists": (
        accept("services: web") + "services: {web: {tcp: [80, 8000-8010]}}",
        "lan.10 far.9 tcp 80 > wan; lan.10 far.9 tcp 8010 > wan; lan.10 far.9 tcp 8011 > dropped",
    ),
    "tunnels": (
        accept("from: vpn, to: lan"),
        "vpn.9 lan.10 tcp 22 > lan; vpn.9 dmz.9 tcp 22 > dropped",
    ),
    "single hosts": (
        accept("source: [<lan.10>], destination: [<far.9>]"),
        "lan.10 far.9 udp 7 > wan; lan.10 far.8 udp 7 > dropped; lan.11 far.9 udp 7 > dropped",
    ),
    "reject, silent at a VIP": (
        "rules: [{to: [any, self], action: reject}]",
        "far.9 lan.10 tcp 7 > rejected; far.9 wan.1 udp 7 > rejected;"
        "far.9 wan.vip tcp 7 > dropped; far.9 wan.vip udp 7 > dropped",
    ),
    "own chains": (
        "nft: chain.nft\nrules: [{jump: own, action: drop}]",
        "lan.10 far.9 tcp 81 > wan; lan.10 far.9 tcp 80 > dropped",
    ),
    "source ports": (
        accept("source_ports: 123"),
        "lan.10 far.9 udp 7 123 > wan; lan.10 far.9 udp 123 > dropped",
    ),
    "negation": (
        accept("except_source: [<lan.11>]"),
        "lan.10 far.9 udp 7 > wan; lan.11 far.9 udp 7 > dropped",
    ),
    "from the gateway": (
        "rules: [{from: self, except_services: ntp, action: drop}]",
        "self:wan.1 far.9 udp 123 > wan; self:wan.1 far.9 udp 7 > dropped",
    ),
    "marks": (
        accept("mark: 5") + "marks: [{from: lan, services: ssh, mark: 5}]",
        "lan.10 far.9 tcp 22 > wan; lan.10 far.9 tcp 80 > dropped",
    ),
    "tcp flags": (
        "rules: [{services: ssh, nft: tcp flags == syn, action: accept},\n"
        "  {services: http, nft: tcp flags != syn, action: accept}]",
        "lan.10 far.9 tcp 22 > wan; lan.10 far.9 tcp 80 > dropped",
    ),
    "redirect": (
        "nat: {redirect: [{on: lan, ports: 80, to: [<lan.vip:3128>]},\n"
        "  {on: lan, protocol: udp, ports: 53, to: [<dmz.53>]}]}",
        "lan.10 far.9 tcp 80 > self; lan.10 far.9 udp 53 > dmz lan.10 dmz.53;"
        "lan.10 far.9 tcp 81 > dropped; dmz.9 far.9 udp 53 > dropped",
    ),
    "uplinks": (
        OPEN
        + "uplinks: {one: {segment: wan, via: [<wan.9>]}, two: {segment: isp, via: [<isp.9>]}}"
        "\nmarks: [{from: lan, services: https, uplink: two}]"
        "\nnat: {masquerade: [{from: lan, to: [wan, isp]}]}",
        "lan.10 far.9 tcp 443 > isp isp.vip; lan.10 far.9 tcp 80 > wan wan.vip",
    ),
    "rate limit": (
        accept("limit: 1/hour"),
        "lan.10 far.9 udp 7 > wan; lan.11 far.9 tcp 7 > dropped",
    ),
    "spoofing": (OPEN, "lan.10 dmz.9 udp 7 > dmz; wan:lan.10 dmz.9 udp 7 > dropped"),
    "lists in files": (
        accept("except_source: bad") + "addresses: {bad: {file: list.txt}}",
        "far.8 lan.10 udp 7 > lan; far.9 lan.10 udp 7 > dropped",
    ),
    "masquerade except": (
        OPEN + "nat: {masquerade: [{from: lan, to: wan, except_destination: [<far.8>]}]}",
        "lan.10 far.9 udp 7 > wan wan.vip; lan.10 far.8 udp 7 > wan lan.10",
    ),
    "hairpin": (
        FORWARD.replace("wan", "[wan, lan]"),
        "lan.10 wan.vip tcp 2222 > lan lan.vip lan.20 22; far.9 wan.vip tcp 2222 > lan far.9;"
        "dmz.9 wan.vip tcp 2222 > dropped",
    ),
    "limit per source": (
        accept("limit_per_source: 1/hour"),
        "far.9 lan.10 tcp 22 > lan; far.9 lan.10 tcp 22 > dropped; wan.9 lan.10 tcp 22 > lan",
    ),
    "snat": (
        OPEN + "nat: {snat: [{from: lan, to: wan, address: [<far.77>]}]}",
        "lan.10 far.9 udp 7 > wan far.77; dmz.9 far.9 udp 7 > wan dmz.9",
    ),
    "address range": (
        accept("source: [<lan.11-lan.13>]"),
        "lan.13 far.9 udp 7 > wan; lan.14 far.9 udp 7 > dropped",
    ),
}
"""For each feature: a policy, and packets with a prefix of each expected outcome.

Every forwarded packet is also answered.
"""


def at(text, family):
    def address(found):
        four, six = NETWORKS[found[1]]
        host = found[2].replace("vip", "254" if family == 4 else "fe")
        return four + host if family == 4 else f"2001:db8:{six}::{host}"

    return re.sub(rf"\b({'|'.join(NETWORKS)})\.(\d+|vip)\b", address, text)


def in_both(found):
    six = re.sub(r"(.*):", r"[\1]:", found[1])
    return f'"{at(found[1], 4)}", "{at(six, 6)}"'


def a_router(tmp_path_factory):
    with gateway(CLUSTER, TUNNELS) as made:
        made.folder = tmp_path_factory.mktemp("policy")
        for name, text in FILES.items():
            (made.folder / name).write_text(text)
        made.listen_to_log()
        yield made


router = pytest.fixture(a_router, scope="module", name="router")
own_router = pytest.fixture(a_router, name="own_router")


def say(router, policy, cluster=CLUSTER):
    (router.folder / "policy.yaml").write_text(ZONES + re.sub("<(.*?)>", in_both, policy))
    load(router, cluster, router.folder / "policy.yaml")
    with entered(router.space):
        assert not update_uplink_routes(loaded_uplinks() or [], ()).refusals


def packet(text, family):
    """Parse a packet written as "[PLACE:]SOURCE DESTINATION PROTOCOL PORT [SOURCE PORT]"."""
    place = re.search(r"\w+", text)[0].replace("far", "wan")
    source, to, protocol, *ports = at(text.rpartition(":")[2], family).split()
    number = {"tcp": 6, "udp": 17, "ping": ICMP[family]}[protocol]
    return Packet(place, source, to, number, *[*map(int, ports), next(SOURCE_PORTS)][:2])


def expect(router, cases, family):
    for case in cases.split(";"):
        sent, wanted = case.removesuffix("logged").split(">")
        found, meant = fate(router, packet(sent, family)), at(wanted, family).split()
        assert [*map(str, found[: len(meant)])] == meant, case
        assert found.answered == (found.place in NETWORKS), case
        assert router.logged() == case.endswith("logged"), case


both = pytest.mark.parametrize("family", [4, 6])


@both
@pytest.mark.parametrize("feature", FEATURES)
def test_a_feature(router, feature, family):
    policy, cases = FEATURES[feature]
    say(router, policy)
    expect(router, cases, family)


def test_mss_clamp(router):
    for clamp, sizes in (("true", [1460, 1440]), ("false", [9000, 9000])):
        say(router, f"{OPEN}clamp_mss: {clamp}")
        seen = [router.send(packet("lan.10 far.9 tcp 80", family))[0] for family in (4, 6)]
        assert [int.from_bytes(each.text[22:24]) for each in seen] == sizes


@both
@pytest.mark.parametrize(("key", "mtu"), [("", 1400), ("clamp_mss: false", 0)])
def test_the_mss_of_a_tunnel_is_clamped_by_default(own_router, family, key, mtu):
    own_router.ip("link set wg0 mtu 1400")
    say(own_router, OPEN + key)
    ways = ("lan.10 vpn.9", "vpn.9 lan.10", "lan.10 far.9")
    seen = [own_router.send(packet(f"{way} tcp 80", family))[0] for way in ways]
    mss = mtu - (40 if family == 4 else 60) if mtu else 9000
    assert [int.from_bytes(each.text[22:24]) for each in seen] == [mss, mss, 9000]


@both
def test_helpers(router, family):
    say(router, accept("from: lan") + "helpers: {tftp: 69}")
    for port, place in ((69, "lan"), (70, "dropped")):
        asked = packet(f"lan.10 far.9 udp {port}", family)
        text = datagram(family, *asked[1:3], asked.source_port, port, b"\0\1a\0octet\0")
        assert router.send(asked, ip_frame(family, *asked[1:3], 17, text))
        expect(router, f"far.9 lan.10 udp {asked.source_port} > {place}", family)


def test_dhcp_and_multicast(own_router):
    router = own_router
    mdns = "services: {mdns: {udp: 5353}, leases: {udp: 547}}"
    say(router, accept("from: lan, to: self, services: [dhcp, leases, mdns]") + mdns)
    for source, to, port, mac in (
        ("0.0.0.0", "255.255.255.255", 67, "ffffffffffff"),
        ("169.254.0.9", "224.0.0.1", 5353, "01005e000001"),
        *(("fe80::9", "ff02::1", port, "333300000001") for port in (547, 5353)),
    ):
        for place in ("wan", "lan"):
            # A macvlan gets its copy later, so each packet is identified by its port.
            sent = Packet(place, source, to, 17, port, next(SOURCE_PORTS))
            seen = router.send(sent, bytes.fromhex(mac) + sent.frame()[6:])
            assert any(each.packet[4:] == sent[4:] for each in seen) == (place == "lan"), sent


@both
def test_device_wildcard(router, family):
    file = router.folder / "cluster.yaml"
    for pattern, place in (('"wg*"', "lan"), ('"wh*"', "dropped")):
        file.write_text((RULESETS / "cluster.yaml").read_text().replace("wg0", pattern))
        say(router, accept("from: vpn"), load_cluster(file))
        expect(router, f"vpn.9 lan.10 tcp 22 > {place}", family)


@both
def test_an_uplink_whose_address_changes(own_router, family):
    """The interface is listed in `devices`, as ppp0 would be, and the policy is not reloaded."""
    say(own_router, OPEN + "nft: dialled.nft")
    for address in ("vpn.77", "vpn.78"):
        own_router.ip(
            "addr flush dev wg0",
            # Without `nodad`, masquerade skips the address until a kernel worker has run.
            f"addr add {at(address, family)}/{24 if family == 4 else '64 nodad'} dev wg0",
        )
        cases = f"lan.10 vpn.9 tcp 80 > vpn {address}; lan.10 far.9 tcp 80 > wan lan.10"
        expect(own_router, cases, family)


def test_docker_s_own_chains_beside_the_policy(own_router):
    """Docker keeps its chains, and a packet must be accepted by both them and the policy."""
    rules = (RULESETS / "docker.v4").read_text().replace("FORWARD DROP", "FORWARD ACCEPT")
    own_router.run("iptables-restore", text=re.sub(r".*eth\d.*\n", "", rules))
    say(own_router, accept("from: [lan, docker]"))
    with entered(own_router.space):
        assert not chains_blocking_flows(TABLES, ["hv1-lan", "wan0"])
    cases = (
        "lan.10 lan.vip tcp 8080 > docker lan.10 docker.2 80; far.9 wan.vip tcp 8080 > dropped;"
        "lan.10 far.9 tcp 80 > wan lan.10; docker.2 far.9 tcp 80 > wan wan.1"
    )
    expect(own_router, cases, 4)


NOT_SAYABLE = {
    "flow offload": (2, "nft: fast.nft", "replicas would not follow"),
    "host name": (1, accept("source: host.example"), "source"),
}
"""For each unsupported feature: how many rulesets use it, an attempt, and the error text."""


def test_what_cannot_be_said_is_refused(router):
    """The survey does not say which rulesets use these features, so the count assumes no
    overlap.
    """
    for _, policy, words in NOT_SAYABLE.values():
        with pytest.raises(ConfigError, match=words):
            say(router, policy)
    lost = {name: users for name, (users, *_) in NOT_SAYABLE.items()}
    print(f"\nat least {30 - sum(lost.values())} of 30; not sayable: {lost}")  # noqa: T201
