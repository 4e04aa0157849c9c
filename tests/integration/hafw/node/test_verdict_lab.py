"""Test the verdict on a lab with fixed addresses, whose switch and routers fail silently."""

from contextlib import contextmanager

import pytest

from hafw.lab.namespaces import SWITCH, namespace_of
from tests.support.network import inside
from tests.support.own_lab import own_lab
from tests.support.site import Site, dropped_in_switch
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("lab")]
ROUTERS = {4: "198.51.100.10", 6: "2001:db8:2::10"}
NOTICE_S = 45


@pytest.fixture(scope="module")
def lab_site(lab_alone, tmp_path_factory):
    timers = "lease: {heartbeat_ms: 100, lease_ms: 1000}"
    with own_lab(tmp_path_factory.mktemp("verdict"), timers) as lab:
        site = Site(lab)
        assert verdict(site)["state"] == "online"  # No host has sent anything yet.
        for gateway in site.gateways:
            for router in ROUTERS.values():
                site.run(gateway, f"ip route add default via {router}")
        yield site


@pytest.fixture
def quiet_site(lab_site):
    """Return a healthy site whose client has asked for its router, and sends nothing more."""
    lab_site.wait("client", "ip neighbour flush all; ping -c1 -W1 198.51.100.10")
    lab_site.wait_healthy(60)
    await_verdict(lab_site, "online")
    return lab_site


def verdict(site):
    return site.status("wit")["verdict"]


def await_verdict(site, state):
    wait_for(lambda: str(verdict(site)), lambda: verdict(site)["state"] == state, NOTICE_S)
    return verdict(site)


@contextmanager
def swapped(*gateways):
    """Put the gateways' LAN ports on the WAN and the reverse, without a loss of carrier."""

    def plug(lan, wan):
        for gateway in gateways:
            for port, bridge in (("lan0", lan), ("wan0", wan)):
                words = f"ip link set {gateway}-{port} master {bridge}".split()
                inside(namespace_of(SWITCH), *words)

    plug("wan", "lan")
    try:
        yield
    finally:
        plug("lan", "wan")


@pytest.mark.ci
def test_a_dead_lan_with_carrier_is_an_outage(quiet_site):
    with dropped_in_switch('iifname {"gw1-lan0", "gw2-lan0", "client-lan0"}'):
        found = await_verdict(quiet_site, "outage")
        assert found["summary"] == "hosts have no router for segment lan"
        quiet_site.wait_problem("wit", "segment_dead")
    await_verdict(quiet_site, "online")


def test_hosts_that_are_cut_off_or_switched_off_are_unknown_without_an_alarm(quiet_site):
    def causes():
        return {row["code"] for row in verdict(quiet_site)["needs"]}

    with dropped_in_switch('iifname "client-lan0"'):
        wait_for(causes, lambda: causes() == {"hosts_silent"}, NOTICE_S)
        for _ in range(5):
            assert verdict(quiet_site)["state"] == "unknown"
        assert quiet_site.status("wit")["healthy"]
    quiet_site.wait("client", "ip neighbour flush all; ping -c1 -W1 198.51.100.10")
    wait_for("the witness is told at once", lambda: verdict(quiet_site)["state"] == "online", 10)


@pytest.mark.parametrize("family", [4, 6])
def test_a_dead_default_router_is_an_outage_of_its_family(quiet_site, family):
    match = f"arp saddr ip {ROUTERS[4]}" if family == 4 else f"ip6 saddr {ROUTERS[6]}"
    with dropped_in_switch(match):
        found = await_verdict(quiet_site, "outage")
        assert found["summary"] == f"hosts have no Internet over IPv{family}"
        row = quiet_site.wait_problem("wit", "default_router_silent")
        assert row["fields"] == {"router": ROUTERS[family], "segment": "wan"}


def test_ports_that_are_swapped_on_both_gateways_are_named(quiet_site):
    with swapped("gw1", "gw2"):
        row = quiet_site.wait_problem("wit", "ports_swapped", NOTICE_S)
        assert {row["fields"]["segment"], row["fields"]["other"]} == {"lan", "wan"}
        await_verdict(quiet_site, "outage")


def test_ports_that_are_swapped_on_the_standby_are_named(quiet_site):
    active, standby = quiet_site.active(), quiet_site.backup()
    with swapped(standby):
        row = quiet_site.wait_problem("wit", "port_misplaced", NOTICE_S)
        assert (row["scope"], row["fields"]["peer"]) == (active, standby)
        status = quiet_site.status("wit")
        assert (status["verdict"]["state"], status["survives_any_loss"]) == ("online", False)
