"""Test that manually configured routes and rules are read from a real kernel."""

import pytest

from hafw.kernel.netns import entered
from hafw.kernel.routes import KernelRoute, read_routes
from hafw.kernel.rules import RoutingRule, read_rules
from tests.support.network import batch, run, spaces

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600), pytest.mark.quick]


@pytest.fixture
def space():
    with spaces("routes") as [name]:
        batch(
            name,
            "link add one type veth peer name two",
            "link set one up",
            "link set two up",
            "address add 192.0.2.1/24 dev one",
            "address add 2001:db8::1/64 dev one nodad",
        )
        yield name


def test_routes_set_by_hand_are_read_and_a_routing_daemons_are_not(space):
    with entered(space):
        assert read_routes() == []
    batch(
        space,
        "route add default via 192.0.2.9",
        "route add 10.4.0.0/16 nexthop via 192.0.2.7 nexthop via 192.0.2.6",
        "route add 10.5.0.0/16 proto bgp via 192.0.2.8",
        "route add 10.8.0.0/16 proto static dev one",
        "route add 10.9.0.0/16 via 192.0.2.8 table 100",
        "route add default proto dhcp via 2001:db8::9",
        "route add unreachable 2001:db8:7::/48",
    )
    with entered(space):
        assert read_routes() == [
            KernelRoute(4, "0.0.0.0/0", ("192.0.2.9",), "boot"),
            KernelRoute(4, "10.4.0.0/16", ("192.0.2.6", "192.0.2.7"), "boot"),
            KernelRoute(4, "10.8.0.0/16", ("one",), "static", on_link=True),
            KernelRoute(6, "::/0", ("2001:db8::9",), "dhcp"),
            KernelRoute(6, "2001:db8:7::/48", (), "boot", "unreachable"),
        ]
        assert read_routes([100])[-1] == KernelRoute(
            4, "10.9.0.0/16", ("192.0.2.8",), "boot", table=100
        )


def test_rules_set_by_hand_are_read_and_the_kernels_own_are_not(space):
    with entered(space):
        assert read_rules() == []
    batch(
        space,
        "rule add from 192.0.2.0/25 iif one lookup 100",
        "rule add not fwmark 0xca6c lookup 51820 priority 9",
        "rule add from 192.0.2.1 prohibit",
    )
    rule = "to 2001:db8:9::/48 fwmark 1/3 lookup main"
    run("ip", "-6", "-n", space, "rule", "add", *rule.split())
    with entered(space):
        assert read_rules() == [
            RoutingRule(4, 51820, mark="0xca6c", inverted=True),
            RoutingRule(4, 100, "192.0.2.0/25", iif="one"),
            RoutingRule(6, 254, to="2001:db8:9::/48", mark="0x1/0x3"),
        ]
