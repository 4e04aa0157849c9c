"""Test which routes count as leading to the `networks` of a routed segment."""

import asyncio

import pytest

from hafw.config.load import load_cluster
from hafw.features.network.inside_routes import InsideRouteMonitor
from hafw.kernel.netns import entered
from hafw.lab.config_files import routed_config_file
from hafw.runtime.faults import FaultSource
from tests.support.network import Port, cable, ip, namespaces

pytestmark = [pytest.mark.integration, pytest.mark.quick]
NAMESPACE = "hafw-inside-routes"


@pytest.fixture
def unrouted():
    """Enter a gateway without routes, and yield a function that returns what it reports."""
    reports = [[]]
    config = load_cluster(routed_config_file())
    monitor = InsideRouteMonitor(config, "gw1", FaultSource(reports.append))

    def check():
        asyncio.run(monitor.reconcile())
        return {fault.condition.fields["network"] for fault in reports[-1]}

    with namespaces(NAMESPACE), entered(NAMESPACE):
        cable(Port(NAMESPACE, "lan0"), Port(NAMESPACE, "wan0"))
        yield check


@pytest.mark.parametrize(
    ("network", "part", "default", "other"),
    [
        ("192.0.2.0/24", "192.0.2.64/28", "0.0.0.0/0", "10.5.0.0/16"),
        ("2001:db8:1::/64", "2001:db8:1:0:5::/80", "::/0", "2001:db8:5::/48"),
    ],
)
def test_any_overlapping_route_through_the_interface_counts(
    unrouted, network, part, default, other
):
    ip(NAMESPACE, f"route add {default} dev wan0 metric 5")
    ip(NAMESPACE, f"route add {other} dev lan0")
    for route in (network, f"{part} proto bgp", f"{default} table 100"):
        assert network in unrouted()
        ip(NAMESPACE, f"route add {route} dev lan0")
        assert network not in unrouted()
        ip(NAMESPACE, f"route del {route} dev lan0")
