"""Test which routes count as leading to the `networks` of a routed segment."""

import asyncio
import subprocess

import pytest

from hafw.config.load import load_cluster
from hafw.kernel.device_list import has_carrier
from hafw.kernel.netns import entered
from hafw.lab.config_files import routed_config_file
from hafw.node.local.faults import FaultSource
from hafw.node.network.inside_routes import InsideRouteMonitor
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.quick]
NAMESPACE = "hafw-inside-routes"


def ip(command):
    subprocess.run(["ip", *command.split()], check=True)


@pytest.fixture
def unrouted():
    """Enter a gateway without routes, and yield a function that returns what it reports."""
    reports = [[]]
    config = load_cluster(routed_config_file())
    monitor = InsideRouteMonitor(config, "gw1", FaultSource(reports.append))

    def check():
        asyncio.run(monitor.reconcile())
        return {fault.condition.fields["network"] for fault in reports[-1]}

    ip(f"netns add {NAMESPACE}")
    try:
        with entered(NAMESPACE):
            ip("link add lan0 up type veth peer name wan0")
            ip("link set wan0 up")
            wait_for("lan0 has carrier", lambda: has_carrier("lan0"))
            yield check
    finally:
        ip(f"netns delete {NAMESPACE}")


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
    ip(f"route add {default} dev wan0 metric 5")
    ip(f"route add {other} dev lan0")
    for route in (network, f"{part} proto bgp", f"{default} table 100"):
        assert network in unrouted()
        ip(f"route add {route} dev lan0")
        assert network not in unrouted()
        ip(f"route del {route} dev lan0")
