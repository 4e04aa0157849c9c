"""Build a small office with `hafwctl setup`, behind ports that pass only each card's own MAC."""

from contextlib import closing

import pytest

from hafw.config.load import load_cluster
from hafw.lab.drills.faults import ClusterObserver
from hafw.lab.lab import Lab
from tests.bench.mac_filter import filter_macs
from tests.support.busy_connections import connections
from tests.support.doctor import shell
from tests.support.operated_site import BareMachines
from tests.support.own_lab import FOLDER
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("setup")]
SETUP = (
    "setup --yes --name lab --gateway gw2 --witness wit=192.0.2.9 --lease-ms 1000 "
    "--vip 192.0.2.254 --vip 2001:db8:1::fe --vip 198.51.100.254 --vip 2001:db8:2::fe "
    "--own-mac-if-needed"
)
PROVIDER_ROUTES = """
ip route replace 198.51.100.0/24 dev wan0
ip route replace default via 198.51.100.10 dev wan0 metric 100
"""


@pytest.fixture
def site(lab_alone, tmp_path):
    lab = Lab(FOLDER / "small-office.yaml")
    lab.up(bare=True)
    try:
        for gateway in lab.gateways:
            shell(PROVIDER_ROUTES, gateway)
        with closing(BareMachines(lab, tmp_path)) as made:
            yield made
    finally:
        lab.down()


@pytest.mark.parametrize(
    ("filtered", "flag"),
    [(("gw1", "gw2", "wit"), "--spare-mac"), (("gw2",), "--no-spare-mac")],
    ids=["all-ports", "found-by-the-move"],
)
def test_connections_survive_a_power_cut(site, filtered, flag):
    filter_macs(site.lab.topology, filtered)
    site.build("gw1", ("gw2", "wit"), *SETUP.split(), flag)
    written = load_cluster(site.machines["gw2"].etc / "cluster.yaml")
    assert written.nodes["gw2"] == site.lab.config.nodes["gw2"]
    assert sorted(written.groups["main"].own_mac) == ["lan", "wan"]
    observer = ClusterObserver(site.lab)
    status = {}

    def is_promised():
        status.update(site.status("gw1"))
        return status["survives_any_loss"] and not status["problems"]

    with connections():
        wait_for(lambda: f"{status['problems']} {status['survival']}", is_promised, 30)
        sources = shell("ss -Htn state established", "server")
        assert "198.51.100.254:" in sources
        assert "[2001:db8:2::fe]:" in sources
        for reading in observer.strict("before"):
            assert (reading.tcp_loose, reading.tcp_be_liberal) == (0, 0)
        (holder,) = observer.open_gateways()
        (successor,) = observer.others(holder)
        site.lab.silence(holder)
        site.lab.power_off(holder)
        wait_for(f"{successor} takes over", lambda: observer.open_gateways() == [successor])
    wait_for(
        "the successor itself sends from the VIP",
        lambda: "src 198.51.100.254" in shell("ip route get 203.0.113.1", successor),
    )
