"""Test `hafwctl doctor` on a running cluster, both healthy and with mistakes between its nodes."""

import json
import time

import pytest

from hafw.cli.doctor.command import diagnose
from hafw.cli.doctor.text import as_text
from hafw.cli.scope import find_scope
from hafw.lab.lab import Lab
from hafw.tools.doctor.findings import select_checks
from tests.support.commands import hafwctl
from tests.support.doctor import pasted, shell
from tests.support.waiting import wait_for

pytestmark = pytest.mark.integration


@pytest.fixture
def lab(lab_alone):
    """Yield a lab whose leases are long enough for a busy machine."""
    lab = Lab()
    lab.up(heartbeat_ms=100, lease_ms=1000)
    lab.wait_ready(60)
    yield lab
    lab.down()


def when(claim, *only):
    """Run the doctor until `claim` is true of the checks with findings, and return its
    document.
    """
    last = {}

    def look():
        last.update(diagnose(find_scope(None, None), select_checks(only)))
        return claim([row["check"] for row in last["findings"]]) or time.sleep(0.3)

    wait_for(lambda: as_text(last, 80), look, 60)
    return last


def test_nothing_is_found_on_a_healthy_cluster(lab):
    when(lambda checks: not checks, "cluster")
    done = hafwctl("doctor", "--fix")
    assert done.returncode == 0, done.stdout
    assert done.stdout.count(" ok  ") == 9 + 9 + 5 + 1
    assert "\nNo findings.\n" in done.stdout
    assert max(map(len, done.stdout.splitlines())) <= 80


@pytest.mark.long
def test_differences_are_found_and_cured(lab):
    shell("ip -6 route add 2001:db8:7::/48 via 2001:db8:2::10", "gw1")
    shell("sysctl -w net.netfilter.nf_conntrack_udp_timeout=90", "gw2")
    for row in when(lambda checks: checks == ["differs"] * 2)["findings"]:
        shell(pasted(row), row["node"])
    when(lambda checks: not checks)


@pytest.mark.long
def test_the_witness_names_the_cure_for_a_gateway(lab):
    shell("iptables -P FORWARD DROP", "gw2")
    scope = find_scope("wit", None)
    (row,) = wait_for("it has heard", lambda: diagnose(scope, {"drops-all"})["findings"], 60)
    shell(pasted(row), row["node"])
    when(lambda checks: not checks, "rules")


@pytest.mark.long
def test_a_switch_with_a_small_mtu(lab):
    shell("ip link set gw2-sync1 mtu 1350", "sw")
    row = when(lambda checks: set(checks) == {"path-mtu"})["findings"][0]
    shell(pasted(row).replace("PORT", "gw2-sync1"), "sw")
    when(lambda checks: not checks)


@pytest.mark.long
def test_a_snooping_switch_that_forgets_its_members(lab):
    bridge = json.loads(shell("ip -j link show gw2-sync0", "sw"))[0]["master"]
    for options in (
        "mcast_membership_interval 100 mcast_query_response_interval 100",
        "mcast_startup_query_interval 60000 mcast_snooping 1 mcast_querier 1",
    ):
        shell(f"ip link set {bridge} type bridge {options}", "sw")
    row = when(lambda checks: set(checks) == {"snooping"})["findings"][0]
    shell(pasted(row).replace("BRIDGE", bridge), "sw")
    when(lambda checks: not checks)


@pytest.mark.long
def test_the_peak_outlasts_its_flows(lab):
    def peak():
        seen = diagnose(find_scope("gw2", None), select_checks(["conntrack"]))["subjects"][0][
            "seen"
        ]
        return int(seen[0].rpartition(" ")[2])

    def counted():
        rows = json.loads(hafwctl("status", "--node", "gw2", "--json").stdout)["counters"]
        return any(row["counter"] == "conntrack_peak" and row["value"] >= 50 for row in rows)

    assert peak() < 50
    flow = "-p udp -s 192.0.2.2 -d 192.0.2.10 --dport 9"
    shell(f"for n in $(seq 50); do conntrack -I {flow} --sport $n -t 300; done", "gw2")
    wait_for("hafwd has looked", counted, 60)
    shell(f"conntrack -D {flow}", "gw2")
    assert peak() >= 50
