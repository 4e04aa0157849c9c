"""Test what a gateway concludes from the answers of its neighbours, on a simulated switch."""

import json
import random
from ipaddress import ip_address

import pytest
from ruamel.yaml import YAML

from hafw.base.conditions.model import Need
from hafw.config.load import parse_cluster
from hafw.features.network.neighbour_check import REQUESTS_MAX, DefaultRouter, NeighbourCheck
from tests.support.node_facts import CONFIG, ROOT

PC = ip_address("192.0.2.10")
LAN_VIP = ip_address("192.0.2.254")
ROUTERS = {4: ip_address("198.51.100.100"), 6: ip_address("fe80::1")}
PEER_ON_WAN = ip_address("198.51.100.2")
MAC = bytes.fromhex("020000000001")


class Wire:
    """A gateway, and the neighbours that answer on each of its ports."""

    def __init__(self, config=CONFIG, routers=(4, 6), *, is_holder=True):
        self.check = NeighbourCheck(config, "gw1")
        self.check.held = config.nodes["gw1"].segments if is_holder else ()
        self.check.on_routers(DefaultRouter("wan", ROUTERS[family], family) for family in routers)
        self.behind = {"lan": {PC}, "wan": set(ROUTERS.values())}
        self.cut = set()
        self.now = 100
        self.sent = []

    def run(self, seconds):
        """Let time pass, and return the codes of the conditions."""
        for _ in range(seconds):
            self.now += 1
            self.check.on_cut(self.cut, now=self.now)
            for request in self.check.due(now=self.now)[:REQUESTS_MAX]:
                self.check.on_asked(request, now=self.now)
                self.sent.append(request)
                if request.address in self.behind.get(request.segment, ()):
                    self.check.on_answer(request.segment, request.address, MAC, now=self.now + 0.1)
        return [condition.code for condition in self.check.conditions()]

    def meet(self, host=PC, port="lan"):
        self.check.on_request(port, host, LAN_VIP, now=self.now)

    def swap(self):
        self.behind = {"lan": self.behind["wan"], "wan": self.behind["lan"]}

    def seen(self, need):
        return [seen for seen in self.check.evidence() if seen.need is need and not seen.doubt]


@pytest.fixture
def wire():
    wire = Wire()
    wire.meet()
    assert wire.run(30) == []
    return wire


def test_nothing_counts_as_seen_before_it_has_answered():
    wire = Wire()
    wire.meet()
    assert not wire.seen(Need.ROUTER) + wire.seen(Need.INTERNET)
    assert wire.run(2) == []
    assert {seen.segment for seen in wire.seen(Need.ROUTER)} == {"lan", "wan"}
    assert {seen.family for seen in wire.seen(Need.INTERNET)} == {4, 6}


def test_a_segment_without_known_hosts_is_never_asked():
    wire = Wire(routers=())
    assert wire.run(600) == []
    assert wire.sent == []


@pytest.mark.parametrize("family", [4, 6])
def test_a_silent_default_router_is_reported_until_it_answers(wire, family):
    wire.behind["wan"].remove(ROUTERS[family])
    assert wire.run(20) == ["default_router_silent"]
    assert [seen.family for seen in wire.seen(Need.INTERNET)] == [10 - family]
    wire.behind["wan"].add(ROUTERS[family])
    assert wire.run(3) == []


def test_a_backup_or_a_fixed_mac_reports_no_silent_router():
    backup = Wire(is_holder=False)
    fixed = Wire()
    fixed.check.on_routers([DefaultRouter("wan", ROUTERS[4], 4, has_fixed_mac=True)])
    for wire in (backup, fixed):
        wire.behind["wan"] = set()
        assert wire.run(60) == []
        assert not wire.seen(Need.INTERNET)


def test_requests_whose_answers_may_have_been_dropped_do_not_count(wire):
    wire.behind = {}
    for _ in range(60):
        assert wire.run(1) == []
        wire.check.on_answers_lost()


def test_hosts_and_gateways_that_go_together_show_a_dead_segment(wire):
    wire.behind["lan"] = set()
    wire.cut = {"lan"}
    assert wire.run(12) == ["segment_dead"]
    assert wire.run(3600) == ["segment_dead"]
    wire.behind["lan"] = {PC}
    wire.cut = set()
    assert wire.run(3) == []


@pytest.mark.parametrize("order", ["hosts only", "hosts first", "peer first"])
def test_hosts_that_are_switched_off_are_only_a_note(wire, order):
    if order == "peer first":
        wire.cut = {"lan"}
        assert wire.run(60) == []
    wire.behind["lan"] = set()
    assert wire.run(60) == ["hosts_silent"]
    if order == "hosts first":
        wire.cut = {"lan"}
    assert wire.run(60) == ["hosts_silent"]


def test_old_answers_do_not_outlast_a_cut_even_without_requests(wire):
    wire.check.on_cut({"lan"}, now=wire.now + 1)
    wire.check.due(now=wire.now + 10)
    assert [seen.segment for seen in wire.seen(Need.ROUTER)] == ["wan"]


@pytest.mark.parametrize("seed", range(20))
def test_one_host_that_stays_keeps_its_segment_seen(wire, seed):
    rng = random.Random(seed)
    others = [PC + number for number in range(1, 6)]
    for _ in range(30):
        wire.behind["lan"] = {PC, *rng.sample(others, rng.randrange(5))}
        for host in sorted(wire.behind["lan"] - {PC}):
            wire.check.on_answer("lan", host, MAC, now=wire.now)
        for _ in range(rng.randrange(60)):
            assert wire.run(1) == []


@pytest.mark.parametrize("has_hosts", [True, False])
def test_swapped_ports_are_named_although_no_host_sends(has_hosts):
    wire = Wire()
    if has_hosts:
        wire.meet()
    wire.run(30)
    wire.swap()
    assert wire.run(35)[0] == "ports_swapped"
    fields = wire.check.conditions()[0].fields
    assert (fields["segment"], fields["other"]) == ("wan", "lan")
    wire.swap()
    assert wire.run(10) == []


def test_a_host_that_asks_for_its_vip_on_the_wrong_port_names_the_swap():
    wire = Wire(routers=())
    wire.swap()
    wire.meet(port="wan")
    assert wire.run(12)[0] == "ports_swapped"


def test_a_shared_switch_or_a_misplaced_host_is_no_swap(wire):
    wire.behind["lan"] = set()
    for _ in range(10):
        wire.meet(port="wan")
        assert "ports_swapped" not in wire.run(10)


@pytest.mark.parametrize(("answers", "code"), [(True, "port_misplaced"), (False, "ports_crossed")])
def test_a_peer_on_the_wrong_port_is_blamed_only_if_the_own_one_is_right(wire, answers, code):
    wire.check.on_request("lan", PEER_ON_WAN, ROUTERS[4], now=wire.now)
    assert wire.run(1) == []  # Its heartbeats arrive on both segments.
    wire.cut = {"lan", "wan"}
    if not answers:
        wire.swap()
    wire.run(4)
    wire.check.on_request("lan", PEER_ON_WAN, ROUTERS[4], now=wire.now)
    assert wire.run(1) == [code]
    wire.cut = set()
    assert wire.run(1) == []


def test_forty_segments_get_less_than_one_request_a_second_at_rest():
    file = ROOT / "hafw/lab/cluster.yaml"
    cluster = YAML(typ="safe").load(file)
    hosts = {f"v{number}": ip_address(f"10.0.{number}.10") for number in range(38)}
    for name, host in hosts.items():
        for number, gateway in ((1, "gw1"), (2, "gw2")):
            port = {"device": name, "addresses": [f"{host - 10 + number}/24"]}
            cluster["nodes"][gateway]["segments"][name] = port
        cluster["groups"]["main"]["vips"][name] = [str(host + 244)]
    wire = Wire(parse_cluster(file, json.dumps(cluster)))
    for name, host in hosts.items():
        wire.behind[name] = {host}
        wire.meet(host, name)
    wire.run(60)
    wire.sent = []
    assert wire.run(600) == []
    assert len(wire.sent) < 0.7 * 600
    assert all(request.mac for request in wire.sent)
    assert {request.address for request in wire.sent} == {*hosts.values(), *ROUTERS.values()}
