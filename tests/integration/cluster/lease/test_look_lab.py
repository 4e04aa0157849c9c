"""Test the look on the wire with real daemons, over ARP and over neighbour discovery."""

import json
import os
import signal

import pytest

from tests.integration.cluster.lease.test_last_gateway import (
    TIMERS,
    active_and_backup,
    is_active,
    lease_codes,
    wait_for_code,
)
from tests.support.commands import hafwctl
from tests.support.own_lab import FOLDER, own_lab
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("last-gateway")]
FALLBACK = TIMERS.replace(", alone_after_s: 5", "") + "quorum: take-over\n"
NO_HEARTBEATS = """table inet cut {
    chain i { type filter hook input priority 0; udp dport 7410 drop; }
    chain o { type filter hook output priority 0; udp dport 7410 drop; }
}"""
PRUNING = """table bridge cards { chain out {
    type filter hook forward priority 0; oifname "gw*" ether saddr 00:00:5e:00:01:01 drop;
}; }"""
POLICY = "zones: {lan: [lan], wan: [wan]}\nrules: [{from: lan, to: wan, action: accept}]\n"
LAN_VIPS = {4: "192.0.2.254", 6: "2001:db8:1::fe"}
WAN_VIPS = {4: "198.51.100.254", 6: "2001:db8:2::fe"}
ROUTERS = {4: "198.51.100.10", 6: "2001:db8:2::10"}


@pytest.mark.parametrize(("version", "own_mac"), [(4, True), (6, False), (6, True)])
def test_a_gateway_takes_over_only_while_nobody_answers(lab_alone, tmp_path, version, own_mac):
    def run(host, *command):
        assert lab.spawn(host, list(command)).wait() == 0

    cluster = (FOLDER / "cluster.yaml").read_text().partition("    vips:")[0]
    cluster += f'    vips: {{lan: ["{LAN_VIPS[version]}"], wan: ["{WAN_VIPS[version]}"]}}\n'
    if own_mac:
        cluster += "    own_mac: [lan, wan]\n"
    with own_lab(tmp_path, FALLBACK, POLICY, cluster) as lab:
        active, backup = active_and_backup()
        for node in (active, backup):
            run(node, "ip", "route", "add", "default", "via", ROUTERS[version])
        run("sw", "nft", PRUNING)
        run(backup, "nft", NO_HEARTBEATS)
        wait_for_code("vip_answered", backup)
        assert not is_active(backup)

        lab.power_off("wit")
        lab.power_off(active)
        wait_for("the BACKUP has taken over", lambda: is_active(backup), 30)
        assert "took_over_alone" in lease_codes(backup)

        # A host with the VIP does not depose the holder, but delays its next claim.
        run("client", "ip", "address", "add", LAN_VIPS[version], "dev", "lan0")
        run(backup, "nft", "delete table inet cut")
        assert is_active(backup)
        os.kill(lab.pids(backup)["leased"], signal.SIGKILL)
        wait_for_code("vip_answered", backup)
        assert not is_active(backup)
        done = hafwctl("node", "run-alone", "--node", backup, "--yes", "--listen", "0")
        assert is_active(backup), done


@pytest.mark.parametrize("own_mac", ["", "    own_mac: [lan, wan]\n"], ids=["virtual", "own"])
def test_a_host_with_the_vip_stops_a_takeover_until_the_witness_returns(
    lab_alone, tmp_path, own_mac
):
    def remedy():
        status = json.loads(hafwctl("status", "--node", backup, "--json").stdout)
        rows = [row for row in status["survival"] if row["losing"] == active]
        return "" if status["survives_any_loss"] else " ".join(row["do"] for row in rows)

    timers = TIMERS + "quorum: take-over\n"
    with own_lab(tmp_path, own_mac + timers) as lab:
        active, backup = active_and_backup()
        add_vip = ["ip", "address", "add", LAN_VIPS[4], "dev", "lan0"]
        assert lab.spawn("client", add_vip).wait() == 0
        lab.power_off("wit")
        wait_for_code("two_node_fallback", active, backup)
        wait_for("the promise is withdrawn", lambda: "ignore_conflicts" in remedy(), 60)

        lab.power_off(active)
        wait_for_code("vip_answered", backup)
        assert not is_active(backup)
        lab.start("wit")
        wait_for("the BACKUP has taken over", lambda: is_active(backup), 30)
