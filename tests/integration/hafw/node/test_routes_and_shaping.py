"""Test `routes` and `shaping` of cluster.yaml, and the comparison of qdiscs, with the kernel.

Not every kernel has cake, so tbf takes its place here. tests/vm/test_shaping.py has the real one.
"""

import random
import re
import socket

import pytest

from hafw.config.roles import StaticRoute
from hafw.features.network import shaping
from hafw.features.network.shaping import ShapedLine, set_shapers
from hafw.features.roles.routes import configured_route
from hafw.features.static_routes import set_static_routes
from hafw.kernel.device_list import index_of
from hafw.kernel.netns import empty_namespace, entered
from hafw.kernel.routes import STATIC_PROTOCOL
from hafw.kernel.traffic_control import TrafficControl
from tests.support.config_edits import edited
from tests.support.network import shell

pytestmark = [pytest.mark.integration, pytest.mark.quick, pytest.mark.usefixtures("gateway")]
CONFIG = edited()
SHAPED = {"shaping.wan": {"download_mbit": 1}}
ROUTES = [
    {"to": "10.0.7.0/24", "via": "192.0.2.10"},
    {"to": "10.0.7.0/24", "via": "192.0.2.20", "metric": 5},
    {"to": "10.0.8.0/24", "via": "192.0.2.10", "device": "lan", "source": "192.0.2.1"},
    {"to": "10.0.9.0/24", "device": "wan", "table": 1000},
    {"to": "10.0.0.0/16"},
    {"to": "0.0.0.0/0", "via": "198.51.100.10"},
    {"to": "2001:db8:0:7::/64", "via": "2001:db8:1::10"},
    {"to": "2001:db8:0:8::/64", "via": "fe80::10", "device": "lan", "metric": 0},
    {"to": "2001:db8:0:9::/64", "device": "wan"},
    {"to": "2001:db8::/48"},
]
SHOW_ROUTES = "ip route show table all type unicast; ip route show table all type blackhole"


@pytest.fixture
def gateway():
    with empty_namespace() as namespace, entered(namespace):
        shell("""
            ip link set lo up
            ip link add lan0 up type veth peer name host
            ip link add wan0 up type veth peer name modem
            ip link set host up
            ip link set modem up
            ip address add 192.0.2.1/24 dev lan0
            ip address add 2001:db8:1::1/64 dev lan0 nodad
            ip address add 198.51.100.1/24 dev wan0
        """)
        yield


def routes(entries):
    return [
        configured_route(CONFIG, "gw1", StaticRoute.model_validate(entry), STATIC_PROTOCOL)
        for entry in entries
    ]


def test_any_change_of_routes_gives_what_a_fresh_gateway_would_have():
    shell("ip route add 10.0.7.0/24 via 192.0.2.10")  # The system's own route must stay.
    bare = shell(SHOW_ROUTES)
    rng = random.Random(1)
    for _ in range(20):
        before, after = (routes(rng.sample(ROUTES, rng.randrange(11))) for _ in range(2))
        assert not set_static_routes(after)
        fresh = sorted(shell(SHOW_ROUTES).splitlines())
        assert sum("proto 143" in line for line in fresh) == len(after)
        for wanted in ([], before, after, after):
            assert not set_static_routes(wanted)
        assert sorted(shell(SHOW_ROUTES).splitlines()) == fresh
        set_static_routes([])
        assert shell(SHOW_ROUTES) == bare


def test_a_route_changes_its_router_and_returns_after_its_interface():
    set_static_routes(routes([ROUTES[0], ROUTES[6]]))
    wanted = routes([ROUTES[0] | {"via": "192.0.2.30"}, ROUTES[6] | {"via": "2001:db8:1::30"}])
    assert not set_static_routes(wanted)
    assert not set_static_routes(wanted)
    assert re.findall(r"via (\S+)", shell(SHOW_ROUTES)) == ["192.0.2.30", "2001:db8:1::30"]
    shell("ip link set lan0 down")
    assert set_static_routes(wanted).keys() == set(wanted)
    shell("ip link set lan0 up")
    set_static_routes(wanted)
    assert "via 192.0.2.30" in shell("ip route get 10.0.7.5")


@pytest.fixture
def commands(monkeypatch):
    """The commands that have been run. tc checks cake's options before tbf takes its place."""
    seen = []
    run = shaping._run

    def run_with_tbf(command):
        seen.append(command)
        if " cake " in command:
            with empty_namespace() as namespace, entered(namespace):
                error = run(re.sub(r"dev \S+", "dev lo", command))
            assert error in ("", "Error: Specified qdisc kind is unknown.")
        return run(re.sub(r"cake bandwidth (\w+).*", r"tbf rate \1 burst 64k limit 64k", command))

    monkeypatch.setattr(shaping, "_run", run_with_tbf)
    return seen


def shapers():
    found = re.findall(r"qdisc tbf 4841: dev (\S+) .* rate (\w+)", shell("tc qdisc"))
    return dict(found)


def arrives():
    """Return True if a frame from the modem reaches the IP layer of wan0."""
    with (
        socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as modem,
        socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as port,
    ):
        port.bind(("wan0", 0x88B5))
        port.settimeout(0.2)
        modem.sendto(b"\xff" * 6 + b"\2" * 6 + b"\x88\xb5" + bytes(50), ("modem", 0))
        try:
            return bool(port.recv(100))
        except TimeoutError:
            return False


def test_shapers_follow_every_change_and_are_then_left_alone(commands):
    for upload, download, expected in (
        (125_000, 250_000, {"wan0": "1Mbit", "hafw-qwan": "2Mbit"}),
        (250_000, 375_000, {"wan0": "2Mbit", "hafw-qwan": "3Mbit"}),
        (250_000, 0, {"wan0": "2Mbit"}),
        (0, 125_000, {"hafw-qwan": "1Mbit"}),
    ):
        lines = [ShapedLine("wan", "wan0", upload, download), ShapedLine("dsl", "ppp-dsl", 1, 1)]
        assert not set_shapers(lines)
        assert shapers() == expected
        assert arrives()
        commands.clear()
        assert not set_shapers(lines)
        assert not commands
        assert not TrafficControl().foreign_shapers(index_of("wan0"))
    assert re.search(r"Sent [1-9]", shell("tc -s qdisc show dev hafw-qwan"))
    assert not set_shapers([])
    assert not shapers()
    assert "hafw-q" not in shell("ip link")
    assert arrives()


@pytest.mark.parametrize("damage", ["ip link delete hafw-qwan", "ip link set hafw-qwan down"])
def test_a_damaged_queue_of_downloads_is_repaired(commands, damage):
    lines = [ShapedLine("wan", "wan0", 0, 125_000)]
    set_shapers(lines)
    shell(damage)
    assert not arrives()
    assert not set_shapers(lines)
    assert arrives()
    assert shapers() == {"hafw-qwan": "1Mbit"}


def test_a_line_works_if_its_queue_cannot_be_set_up(monkeypatch):
    monkeypatch.setattr(shaping, "_DOWNLOAD", "no-such-option")
    assert set_shapers([ShapedLine("wan", "wan0", 0, 125_000)]).keys() == {"wan"}
    assert "mirred" not in shell("tc filter show dev wan0 ingress")
    assert arrives()
    assert list(shaping.new_shaping_problems(CONFIG, shaped := edited(SHAPED), "gw1"))
    assert not list(shaping.new_shaping_problems(shaped, shaped, "gw1"))


def test_qdiscs_and_filters_that_were_set_up_by_hand_are_described():
    assert not TrafficControl().foreign_shapers(index_of("wan0"))
    shell("""
        tc qdisc add dev wan0 root tbf rate 8mbit burst 32k latency 30ms
        tc qdisc add dev wan0 clsact
        tc filter add dev wan0 ingress u32 match u32 0 0 action mirred egress redirect dev host
    """)
    described = TrafficControl().foreign_shapers(index_of("wan0"))
    assert described == "an ingress filter, tbf at 8 Mbit/s"
    assert not set_shapers([])
    assert TrafficControl().foreign_shapers(index_of("wan0")) == described
