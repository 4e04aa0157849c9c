"""Test that the users of `hafw.config.attraction` work with a method that has no virtual MAC.

A structure test lists the modules that may know about virtual MACs."""

import ast
import json
import re
from ipaddress import ip_address
from pathlib import Path

import pytest

from cluster.gate.device_plan import (
    AddAddress,
    AttachGate,
    CreateDevice,
    DeleteDevice,
    ObservedDevices,
    SetUp,
    plan,
)
from cluster.health.needs import ForwardingRequirements, InterfaceModel
from hafw.base.paths import NodePaths
from hafw.config import attraction
from hafw.config.attraction import gated_device_groups, group_interfaces, node_methods
from hafw.config.attraction.model import GroupInterface, Ingress
from hafw.config.load import load_cluster
from hafw.features.network.devices import devices_used
from hafw.kernel.device_list import DeviceState
from hafw.kernel.rtnetlink import LinkMessage
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.reader import load_policy
from hafw.status.gather import read_devices
from sync.handoff import settings as handoff

ROOT = Path(__file__).resolve().parents[3]
LAB = load_cluster(ROOT / "hafw/lab/cluster.yaml")
POLICY = load_policy(ROOT / "hafw/lab/policy.yaml", LAB)
ANYCAST = "203.0.113.77"


class Routed:
    """An attraction method that uses the node's own address, and a tunnel on `wan`."""

    def __init__(self, name, group):
        self._name, self._group = name, group

    @staticmethod
    def created(name, kind, mac):
        return kind == "vxlan" and name.startswith("relay")

    def summary(self):
        return "routed"

    def ingress(self, node):
        lan, wan = node.segments["lan"].device, node.segments["wan"].device
        return {
            "lan": Ingress(lan, lan, next_hop=True, required_families=frozenset({4})),
            "wan": Ingress("relay1", wan, next_hop=False, required_families=frozenset()),
        }

    def interfaces(self, node):
        parent, vips = node.segments["wan"].device, tuple(self._group.vips["wan"][:1])
        mac = "02:00:00:00:00:01"
        return [GroupInterface("relay1", self._name, 1, "wan", parent, mac, vips, "vxlan", "")]

    def implicit_addresses(self):
        return [ip_address(ANYCAST)]

    def announcements(self, node):
        return {}


@pytest.fixture
def routed(monkeypatch):
    def method(cluster, name):
        return Routed(name, cluster.groups[name])

    monkeypatch.setattr(attraction, "Routed", Routed)
    monkeypatch.setattr(attraction, "attraction_method", method)
    monkeypatch.setattr(handoff, "attraction_method", method)


def test_the_ruleset_follows_the_method(routed):
    document = compile_policy(POLICY, LAB, "gw1")
    text = json.dumps(document)
    assert "hv1-" not in text
    assert "fe80::200:5eff" not in text
    assert ANYCAST in text
    rules = [json.dumps(command) for command in document["nftables"]]
    (marking,) = [r for r in rules if '"first_packets"' in r and '"original"' in r]
    assert '"relay1"' in marking
    assert '"lan0"' in marking
    assert '"wan0"' not in marking


def test_the_gate_marks_where_the_node_is_a_next_hop(routed):
    assert gated_device_groups(LAB, "gw1") == {"lan0": 1}
    assert node_methods(LAB, "gw1")["main"].announcements(LAB.nodes["gw1"]) == {}


def test_an_interface_of_any_kind_is_gated_before_it_is_up_and_leftovers_are_deleted(routed):
    (relay,) = group_interfaces(LAB, "gw1")
    existing = (
        DeviceState("hv1-lan", 7, False, "00:00:5e:00:01:01", "macvlan", "private", 2),
        DeviceState("relay9", 8, False, "02:00:00:00:00:09", "vxlan", "", 3),
    )
    assert plan(
        [relay], ObservedDevices(existing, {"lan0": 2, "wan0": 3}, frozenset(), (), ())
    ) == [
        DeleteDevice("hv1-lan", "no longer configured"),
        DeleteDevice("relay9", "no longer configured"),
        CreateDevice(relay),
        AttachGate(relay),
        SetUp(relay),
        AddAddress("relay1", "198.51.100.254/32"),
    ]
    made = DeviceState("relay1", 9, False, relay.mac, "vxlan", "", 3)
    steps = plan([relay], ObservedDevices((made,), {"wan0": 3}, frozenset(), (), ()))
    assert steps[0] == AttachGate(relay), "an interface that matches is kept"


def test_fitness_requires_what_the_method_asks_for(routed):
    machine = InterfaceModel(ForwardingRequirements.from_config(LAB, "gw1"))
    machine.take([LinkMessage(2, "lan0", True, True), LinkMessage(3, "wan0", True, True)])
    assert [(why.code, why.fields["interface"]) for _, why in machine.unfit_reasons()] == [
        ("address_missing", "lan0"),
        ("vmac_missing", "relay1"),
    ]


def test_forwarding_status_and_handoff_use_the_interfaces_of_the_method(routed):
    assert devices_used(LAB, "gw1") == ["lan0", "wan0", "relay1"]
    assert [facts.device for facts in read_devices(LAB, "gw1", NodePaths("gw1"))] == ["relay1"]
    segments = handoff.HandoffSettings(LAB, "gw1", "main").segments
    assert [(at.device, at.virtual) for at in segments] == [("lan0", "lan0"), ("wan0", "relay1")]


KNOWLEDGE = re.compile(
    r"macvlan|virtual_mac|VirtualMac|\bvrid\b|00:00:5e|\bown_next_hop\b|group\.device\(",
    re.IGNORECASE,
)
MAY_KNOW = {
    "hafw.config.attraction.virtual_mac": "the implementation",
    "hafw.config.attraction.routed": "uses the virtual MAC on a group's Ethernet segments",
    "hafw.config.attraction": "chooses the method",
    "hafw.base.conditions.syncd": "declares the conflicts",
    "hafw.config.sections": "declares the keys",
    "hafw.config.group_constraints": "checks the keys",
    "hafw.config.routed_constraints": "checks that a routed group has no VRID",
    "hafw.config.changes": "says how a change of the keys takes effect",
    "hafw.config.lease_changes": "says which changes of the keys hafw-leased can take",
    "hafw.config.balance": "keeps flows that need the virtual MAC on the director",
    "cluster.leased.plan": "notices that a VRID has changed",
    "cluster.gate.source_mac": "sends from the virtual MAC",
    "hafw.status.host": "knows which kinds of interface have a parent",
    "hafw.features.uplinks.own_route": "knows which kinds of interface lead to a provider",
    "hafw.config.attraction.provider_line": "gives a provider's line a macvlan",
    "hafw.config.provider_entries": "checks that a line's ports pass a second MAC",
    "hafw.features.providers.transit_path": "creates a BACKUP's macvlan beside a line",
    "hafw.features.providers.line": "advertises a delegated network from the virtual MAC",
    "hafw.features.providers.kernel": "recognizes a line's macvlan",
    "hafw.revisions.service_files": "reviews the services again when a VRID changes",
    "hafw.features.services.dnsmasq_rules": "requires that dnsmasq serves where the VIPs are",
    "hafw.features.services.radvd_file": "gives radvd the names of the virtual MAC interfaces",
    "hafw.cli.run_alone": "listens for another user of the VRID",
    "hafw.features.selftest.reach": "knows on which segments probes leave from the virtual MAC",
    "hafw.cli.setup_command": "takes the option --vrid",
    "hafw.cli.setup_questions": "asks for the VRID",
    "hafw.features.providers.system_clients": "keeps network managers off the virtual interfaces",
}
MAY_KNOW_PACKAGES = {
    "hafw.kernel": "encodes every link type, parses VRRP and reports other users of a VRID",
    "hafw.tools.migrate.keepalived": "converts VRRP instances",
    "hafw.tools.setup": "writes the key `vrid`",
    "hafw.lab": "builds and checks Ethernet clusters",
}


def code_knowing_virtual_macs(source):
    """Return the names and literals that concern virtual MACs. Sentences do not count."""
    words = []
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Name(word) | ast.alias(word) | ast.ImportFrom(str(word)):
                words.append(word)
            case ast.Call(ast.Attribute(_, "device") as function):
                words.append(f"{ast.unparse(function)}(")
            case ast.Attribute(_, word):
                words.append(word)
            case ast.Constant(str(word)) if " " not in word and word != "vrid":  # A key of status.
                words.append(word)
    return sorted({word for word in words if KNOWLEDGE.search(word)})


@pytest.mark.system
def test_only_the_listed_modules_know_about_virtual_macs():
    found = {}
    for top in ("hafw", "cluster", "sync"):
        for path in (ROOT / top).rglob("*.py"):
            name = ".".join(path.relative_to(ROOT).with_suffix("").parts)
            if name.startswith(tuple(f"{package}." for package in MAY_KNOW_PACKAGES)):
                continue
            words = code_knowing_virtual_macs(path.read_text())
            if name.startswith("hafw.status"):  # Status repeats the configured key.
                words = [word for word in words if word != "vrid"]
            if words:
                found[name.removesuffix(".__init__")] = words
    assert set(found) == set(MAY_KNOW), found


@pytest.mark.parametrize(
    "mistake",
    [
        "group.vrid",
        "group.virtual_mac",
        "group.device(segment)",
        "segment in group.own_next_hop",
        'kind == "macvlan"',
        'mac.startswith("00:00:5e")',
        "from hafw.config.attraction.virtual_mac import arp_frames",
    ],
)
def test_such_knowledge_is_noticed(mistake):
    assert code_knowing_virtual_macs(mistake)
