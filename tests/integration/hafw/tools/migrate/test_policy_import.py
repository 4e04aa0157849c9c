"""Test that an imported ruleset on a gateway behaves like the original on a plain router.

The same packets must get the same verdict, reach the same host and port from the same source, and
get the same answer.
"""

import random
import shutil
from contextlib import contextmanager

import pytest

from hafw.config.load import load_cluster
from hafw.tools.migrate.firewall.importer import import_policy
from hafw.tools.migrate.firewall.review import review
from tests.support import random_rulesets
from tests.support.paths import SUPPORT
from tests.support.same_packets import compare, drawn_packets, fate
from tests.support.tap_routers import Packet, addresses_of, gateway, load, plain_router

pytestmark = [pytest.mark.integration, pytest.mark.gate("lab")]
RULESETS = SUPPORT / "rulesets"
CLUSTER = load_cluster(RULESETS / "cluster.yaml")
OLD = {
    "wan": "eth0",
    "lan": "eth1",
    "dmz": "eth2",
    "isp": "eth3",
    "vpn": "wg0",
    "docker": "docker0",
}
TUNNELS = {
    "vpn": ["10.8.0.1/24", "2001:db8:8::1/64"],
    "docker": ["172.17.0.1/16", "2001:db8:9::1/64"],
}
ADDRESSES = addresses_of(CLUSTER, TUNNELS)
LOADERS = {".v4": ["iptables-restore"], ".v6": ["ip6tables-restore"], ".nft": ["nft", "-f"]}
HOST, FAR, PUBLIC = "192.0.2.10", "198.18.0.9", "198.51.100.254"

KINDS = {
    "home-server": {
        ("wan", FAR, PUBLIC, 6, 2222): ("lan", FAR, "192.0.2.20", 22, True),
        ("wan", FAR, PUBLIC, 6, 8080): ("dropped",),
        ("wan", FAR, "192.0.2.20", 6, 22): ("dropped",),
        ("vpn", "10.8.0.10", "10.8.0.1", 17, 53): ("dropped",),
        ("vpn", "10.8.0.10", HOST, 6, 22): ("lan", "10.8.0.10", HOST, 22, True),
    },
    "lan-behind-nat": {("lan", HOST, FAR, 6, 80): ("wan", PUBLIC, FAR, 80, True)},
    "vlans": {
        ("wan", FAR, PUBLIC, 6, 80): ("dmz", FAR, "10.3.0.20", 8080, True),
        ("dmz", "2001:db8:3::a", "2001:db8:ff::9", 6, 25): ("rejected",),
        ("vpn", "2001:db8:8::a", "2001:db8:1::a", 6, 22): ("lan",),
        ("isp", "203.0.113.10", FAR, 6, 443): ("wan", PUBLIC),
        ("isp", "2001:db8:4::a", "2001:db8:1::a", 6, 443): ("dropped",),
        ("docker", "172.17.0.10", FAR, 17, 123): ("wan", PUBLIC),
        ("docker", "172.17.0.10", FAR, 6, 443): ("dropped",),
        ("lan", "2001:db8:1::a", "2001:db8:9::a", 6, 80): ("docker",),
    },
    "dmz": {("lan", HOST, FAR, 17, 53): ("dmz", HOST, "10.3.0.53", 53, True)},
    "shorewall": {
        ("wan", FAR, PUBLIC, 6, 2222): ("dmz", FAR, "10.3.0.20", 22, True),
        ("wan", FAR, "10.3.0.20", 6, 22): ("dropped",),
        ("lan", HOST, FAR, 6, 80): ("self", HOST, "", 3128),
    },
    "open-gateway": {
        ("wan", FAR, HOST, 17, 53): ("rejected",),
        ("wan", FAR, HOST, 6, 80): ("rejected",),
        ("lan", HOST, "192.0.2.254", 6, 4444): ("self",),
    },
    "hairpin": {
        ("lan", HOST, PUBLIC, 6, 443): ("lan", "192.0.2.254", "192.0.2.20", 8443, True),
        ("wan", FAR, PUBLIC, 6, 2222): ("self", FAR, "", 22),
        ("wan", FAR, PUBLIC, 6, 22): ("dropped",),
    },
    "tunnels": {
        ("vpn", "10.8.0.10", "10.99.0.7", 6, 22): ("lan", "10.8.0.10", "192.0.2.7", 22, True),
        ("lan", HOST, "10.3.0.10", 6, 22): ("dmz", HOST, "10.3.0.10", 22, False),
        ("lan", HOST, "10.2.0.9", 6, 22): ("wan", HOST),
    },
    "uplinks": {
        ("lan", HOST, FAR, 6, 443): ("isp", "203.0.113.254", FAR, 443, True),
        ("lan", HOST, FAR, 6, 80): ("wan", PUBLIC),
        ("dmz", "10.77.0.1", FAR, 6, 80): ("dropped",),
    },
    "limits": {
        **{("wan", FAR, PUBLIC, 6, 22, 900 + n): ("self",) for n in range(3)},
        ("wan", FAR, PUBLIC, 6, 22): ("dropped",),
        ("wan", FAR, PUBLIC, 6, 26, 910): ("dropped",),
        ("wan", FAR, PUBLIC, 6, 26, 911): ("self",),
        ("wan", FAR, PUBLIC, 6, 26, 912): ("dropped",),
    },
    "rich": {
        ("wan", "198.18.7.7", PUBLIC, 6, 443): ("dropped",),
        ("wan", FAR, PUBLIC, 6, 22): ("dropped",),
        ("wan", FAR, PUBLIC, 17, 7000): ("dropped",),
        ("wan", FAR, PUBLIC, 6, 22, 999): ("self",),
    },
    "untracked": {
        ("lan", HOST, FAR, 17, 53): ("wan", HOST, FAR, 53, True),
        ("dmz", "10.3.0.10", FAR, 17, 53): ("dropped",),
    },
    "scans": {
        ("wan", FAR, HOST, 6, 80): ("lan",),
        ("wan", FAR, PUBLIC, 6, 23): ("dropped",),
        ("wan", FAR, HOST, 6, 80, 900): ("dropped",),
    },
    "zone-chains": {
        ("wan", FAR, PUBLIC, 6, 22, 900): ("self",),
        ("wan", FAR, PUBLIC, 6, 22): ("dropped",),
        ("wan", FAR, PUBLIC, 6, 25): ("dropped",),
        ("lan", HOST, FAR, 6, 80): ("wan", HOST, FAR, 80, True),
        ("lan", HOST, "10.3.0.10", 6, 80): ("dmz", HOST, "10.3.0.10", 80, False),
        ("lan", HOST, "203.0.113.9", 6, 80): ("isp", HOST, "203.0.113.9", 80, False),
    },
    "docker": {
        ("lan", HOST, "192.0.2.254", 6, 8080): ("docker", HOST, "172.17.0.2", 80, True),
        ("wan", FAR, PUBLIC, 6, 8080): ("dropped",),
        ("docker", "172.17.0.2", FAR, 6, 80): ("wan", PUBLIC),
    },
}
"""For each ruleset: its characteristic packets, and a prefix of each expected outcome."""
YAML_ALONE = {"home-server", "lan-behind-nat", "vlans", "dmz", "open-gateway", "hairpin"}


def imported(files, folder, *, reviewed=False, **options):
    devices = {old: place for place, old in OLD.items()}
    made = import_policy(files, CLUSTER, devices=devices, addresses={}, **options)
    if reviewed:
        review(made, CLUSTER)
    for name, text in made.files.items():
        if name == "policy.yaml" and "clamp_mss" not in text:
            text += "clamp_mss: false\n"  # By default hafw clamps tunnels, unlike the original.
        (folder / name).write_text(text)
    return made


@contextmanager
def routers(originals, folder):
    with plain_router(OLD, ADDRESSES) as old, gateway(CLUSTER, TUNNELS) as new:
        for router, device in ((old, "eth3"), (new, "isp0")):
            router.ip("rule add fwmark 2 table 2", f"route add default dev {device} table 2")
        for file in originals:
            old.run(*LOADERS[file.suffix], file)
        load(new, CLUSTER, folder / "policy.yaml")
        yield old, new


def differences(old, new, originals, seed, count=500):
    text = "".join(file.read_text() for file in originals)
    families = [4, 6] if len(originals) > 1 or "table inet" in text else [4]
    packets = drawn_packets(random.Random(seed), text, ADDRESSES, CLUSTER, families, count)
    return [f"{p}\n  {was}\n  {now}" for p, was, now in compare(old, new, packets) if was != now]


@pytest.mark.ci
@pytest.mark.parametrize("only_nft", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.parametrize("kind", KINDS)
def test_an_import_treats_packets_as_its_original(kind, only_nft, tmp_path):
    originals = sorted(RULESETS.glob(f"{kind}.*"))
    files = [RULESETS / kind] if kind == "shorewall" else originals
    made = imported(files, tmp_path, only_nft=only_nft)
    assert not [note for note in made.notes if note.outcome in ("left out", "more open")]
    with routers(originals, tmp_path) as (old, new):
        packets = [Packet(*(*fields, 800 + n)[:6]) for n, fields in enumerate(KINDS[kind])]
        for (packet, was, now), meant in zip(
            compare(old, new, packets), KINDS[kind].values(), strict=True
        ):
            assert (now, now[: len(meant)]) == (was, meant), packet
        wrong = differences(old, new, originals, kind)
    assert not wrong, "\n".join([*wrong[:5], *made.files.values()])
    assert (len(made.files) == 1) == (kind in YAML_ALONE and not only_nft)


def test_so_does_one_without_the_port_forward_that_passes_nothing(tmp_path):
    originals = [RULESETS / "home-server.v4"]
    assert "8080" not in imported(originals, tmp_path, reviewed=True).files["policy.yaml"]
    with routers(originals, tmp_path) as (old, new):
        assert not differences(old, new, originals, "home-server")


@pytest.mark.parametrize(
    "seed", [*range(6), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(6, 200))]
)
def test_so_does_that_of_a_drawn_ruleset(seed, tmp_path):
    rng = random.Random(seed)
    texts = {f"rules.v{family}": random_rulesets.iptables_text(rng, family) for family in (4, 6)}
    texts = {"rules.nft": random_rulesets.nft_text(rng)} if seed % 2 else texts
    originals = [tmp_path / name for name in texts]
    for file in originals:
        file.write_text(texts[file.name])
    made = imported(originals, tmp_path)
    with routers(originals, tmp_path) as (old, new):
        wrong = differences(old, new, originals, seed)
    assert not wrong, "\n".join([*wrong[:5], *texts.values(), *made.files.values()])


@pytest.mark.parametrize(
    ("kind", "file", "right", "wrong"),
    [
        ("home-server", "policy.yaml", "to: 192.0.2.21", "to: 192.0.2.22"),
        ("home-server", "policy.yaml", "action: drop", "action: continue"),
        ("tunnels", "policy.nft", "ct state != established accept", "accept"),
    ],
    ids=["host", "what-dnat-accepts", "answers"],
)
def test_a_wrong_import_is_found(kind, file, right, wrong, tmp_path):
    originals = [RULESETS / f"{kind}.v4"]
    (tmp_path / file).write_text(imported(originals, tmp_path).files[file].replace(right, wrong))
    with routers(originals, tmp_path) as (old, new):
        assert differences(old, new, originals, kind)


def test_rules_that_no_later_packet_meets_are_in_policy_yaml_alone(tmp_path):
    made = imported([RULESETS / "zone-chains.v4"], tmp_path)
    outcomes = {(n.origin.line, n.outcome) for n in made.notes}
    assert {(15, "yaml"), (19, "yaml"), (24, "yaml")} <= outcomes
    assert not {(15, "nft"), (19, "nft"), (24, "nft")} & outcomes


@pytest.mark.parametrize("how", ["-j", "-g"])
def test_a_long_chain_that_many_rules_ask_is_there_once(how, tmp_path):
    lines = ["*filter", ":FORWARD ACCEPT", ":usual -"]
    lines += [f"-A FORWARD -s 192.0.2.{8 * n}/30 {how} usual" for n in range(20)]
    lines += [f"-A usual -p tcp --dport {80 + n} -j {('DROP', 'ACCEPT')[n % 2]}" for n in range(8)]
    lines += ["-A FORWARD -p tcp -j REJECT", "COMMIT", ""]
    (original := tmp_path / "rules.v4").write_text("\n".join(lines))
    assert imported([original], tmp_path).files["policy.yaml"].count("action:") < 50
    with routers([original], tmp_path) as (old, new):
        assert not differences(old, new, [original], how)


@pytest.mark.parametrize("only_nft", [False, True])
def test_what_the_router_refused_does_not_reach_a_standby(only_nft, tmp_path):
    """This router forwards everything, and the standby would see the packet come from the LAN."""
    (tmp_path / "rules").write_text("-P INPUT DROP\n-A INPUT -i eth1 -j ACCEPT\n")
    imported([tmp_path / "rules"], tmp_path, only_nft=only_nft)
    with gateway(CLUSTER, TUNNELS) as new:
        load(new, CLUSTER, tmp_path / "policy.yaml")
        assert new.send(Packet("wan", FAR, HOST, 6, 22, 900))
        assert not new.send(Packet("wan", FAR, "192.0.2.2", 6, 22, 901))


@pytest.mark.parametrize("only_nft", [False, True])
def test_a_node_s_own_flows_keep_their_source(only_nft, tmp_path):
    """A standby would get no answer if its source were translated to the VIP."""
    imported([RULESETS / "dmz.v4"], tmp_path, only_nft=only_nft)
    with gateway(CLUSTER, TUNNELS) as new:
        load(new, CLUSTER, tmp_path / "policy.yaml")
        (seen,) = new.send(Packet("self", "198.51.100.1", FAR, 17, 53, 900))
        assert seen.packet.source == "198.51.100.1"


@pytest.mark.parametrize(
    ("policy", "fates"),
    [
        ("net all DROP", "dropped rejected dropped"),
        ("all+ all+ ACCEPT", "dropped rejected dropped"),
        ("all+ all+ DROP", "dropped rejected dropped"),
        ("all $FW REJECT\n$FW all ACCEPT\nall all DROP", "rejected dropped isp"),
        ("$FW all DROP\nall all ACCEPT", "self isp dropped"),
    ],
)
def test_a_device_in_no_zone_of_shorewall(policy, fates, tmp_path):
    """Packets to, through and from the router follow the final rules that Shorewall 5.2.8
    generates.
    """
    folder = shutil.copytree(RULESETS / "shorewall", tmp_path / "shorewall")
    (folder / "policy").write_text(policy)
    imported([folder], tmp_path)
    own, there = "203.0.113.1", "203.0.113.9"
    ways = ("isp", there, own), ("lan", HOST, there), ("self", own, there)
    with routers([], tmp_path) as (_, new):
        found = [fate(new, Packet(*way, 17, 7, 900)).place for way in ways]
    assert found == fates.split()


@pytest.mark.parametrize(("setting", "place"), [("Yes", "rejected"), ("No", "dropped")])
def test_shorewall_s_route_filter_leaves_the_way_back_to_the_policy(setting, place, tmp_path):
    folder = shutil.copytree(RULESETS / "shorewall", tmp_path / "shorewall")
    (folder / "shorewall.conf").write_text(f"ROUTE_FILTER={setting}\n")
    imported([folder], tmp_path)
    with routers([], tmp_path) as (_, new):
        assert fate(new, Packet("wan", FAR, "198.18.0.10", 17, 7, 900)).place == place
