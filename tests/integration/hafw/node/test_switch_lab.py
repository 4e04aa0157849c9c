"""Test that running nodes take another cluster.yaml, and disturb nothing that has stayed."""

import os
import signal
from pathlib import Path

import pytest

from hafw.base.flow import GROUP_MASK, GROUP_SHIFT
from hafw.policy.loader.client import read_policy_record
from tests.support.changing_lab import DMZ_HOST, changing_lab
from tests.support.commands import well
from tests.support.config_edits import edited
from tests.support.config_series import BALANCED, OTHER_GROUP, START, command, dmz
from tests.support.network import on
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timeout(600),
    pytest.mark.usefixtures("lab_alone"),
]
KINDS = ("snat icmp", "snat tcp-echo", "dnat tcp-echo")
ROLES = {
    "groups.main.on_role": [command("added"), command("always")],
    "groups.main.routes": [{"to": "10.9.0.0/16"}],
}


def flows_of_second(node):
    return on(node, f"conntrack -L --mark {2 << GROUP_SHIFT}/{GROUP_MASK}").splitlines()


@pytest.mark.long
def test_a_segment_and_a_group_come_and_go_under_traffic(tmp_path):
    with changing_lab(tmp_path, KINDS) as cluster:
        before, holder = cluster.undisturbed(), cluster.active()
        replicating = cluster.pids("syncd", "raftd")
        name = Path(f"/proc/{cluster.lab.pids(holder)['hafwd']}/comm")
        name_before = name.read_text()

        cluster.switch(edited(START, dmz(), ROLES))
        cluster.check_kernels()
        cluster.pings(*DMZ_HOST)
        wait_for(
            "the new command has run", lambda: f"added {holder} ACTIVE" in cluster.commands_run()
        )
        assert "10.9.0.0/16" in on(holder, "ip route")
        assert cluster.pids("syncd", "raftd") == replicating

        cluster.switch(edited(START, OTHER_GROUP))
        cluster.check_kernels()
        assert "10.9.0.0/16" not in on(holder, "ip route")
        on("server", "ip address add 198.51.100.30/24 dev wan0")
        on("client", "ip route add 198.51.100.30 via 192.0.2.253")
        cluster.pings("198.51.100.30")
        cluster.execute("client", "bash", "-c", "echo >/dev/udp/198.51.100.30/9")
        wait_for("both have its flows", lambda: all(map(flows_of_second, cluster.gateways)), 30)

        cluster.switch(edited(START))
        cluster.check_kernels()
        assert not any(map(flows_of_second, cluster.gateways))
        assert (cluster.undisturbed(), name.read_text()) == (before, name_before)
        assert cluster.commands_run().count(f"always {holder} ACTIVE") == 1
        cluster.check_flows()
        cluster.check_no_packet_was_lost()


@pytest.mark.long
def test_a_switch_survives_kills_and_a_gateway_that_stays_behind(tmp_path):
    with changing_lab(tmp_path, KINDS) as cluster:
        holder, backup = cluster.active(), cluster.backup()
        paths, (_, terms) = cluster.lab.paths(holder), cluster.undisturbed()
        for config in (edited(START, dmz(), OTHER_GROUP), edited(START), edited(START, dmz())):
            cluster.write(config)
            pid, loaded = cluster.lab.pids(holder)["hafwd"], read_policy_record(paths)
            cluster.begin_switch(holder)
            wait_for(
                "the policy is loaded", lambda old=loaded: read_policy_record(paths) != old, 30
            )
            os.kill(pid, signal.SIGKILL)
            cluster.wait_until_taken(config, [holder])
            cluster.check_flows()
            cluster.switch(config, [backup, "wit"])
            cluster.check_kernels()
            assert cluster.undisturbed()[1] == terms
        cluster.check_healthy()
        well("group", "move", "main", backup, "--yes", "--wait", "20")
        cluster.pings(*DMZ_HOST)
        cluster.check_flows()
        cluster.check_no_packet_was_lost()


@pytest.mark.long
@pytest.mark.alone
def test_weights_and_vips_change_while_flows_are_handed_off(tmp_path):
    with changing_lab(tmp_path, (*KINDS, "snat udp", "dnat udp"), BALANCED) as cluster:
        before, holder, owner = cluster.undisturbed(), cluster.active(), cluster.backup()
        replicating = cluster.pids("syncd")
        for number, share in enumerate((1000, 0, 1000)):
            vips = {
                "groups.main.vips.lan": ["192.0.2.254", "2001:db8:1::fe", f"192.0.2.24{number}"]
            }
            weights = {"groups.main.weights": {owner: share, holder: 1000 - share}}
            cluster.switch(edited(START, BALANCED, vips, weights))
            cluster.pings(f"192.0.2.24{number}")
            if share:
                wait_for(
                    "the owner has flows", lambda: cluster.syncd(owner).balance[0].carried, 40
                )
        assert (cluster.undisturbed(), cluster.pids("syncd")) == (before, replicating)
        cluster.check_flows()
        cluster.check_no_packet_was_lost()
