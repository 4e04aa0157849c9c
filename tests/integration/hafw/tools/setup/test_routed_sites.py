"""Build routed clusters from bare machines with `hafwctl setup --routed`, and operate them."""

import os
import re
import signal
from contextlib import closing

import pytest

from cluster.gate.deadlines import GateReader
from hafw.base.human import epoch_node
from hafw.base.ipc.messages import LeasedStatus
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.config.load import load_cluster
from hafw.lab.config_files import routed_cluster_yaml
from hafw.lab.lab import Lab
from hafw.runtime.clients.client import LocalClient
from tests.support.busy_connections import connections
from tests.support.operated_site import BareMachines
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("generations")]
ONE_LINK = re.sub(r" +sync1:.*\n|, sync1", "", routed_cluster_yaml(2))
CLUSTERS = {
    "ipv6-link": re.sub(r"10\.8\.(\d)\.10/24", r'"fd00:\1::10/64"', ONE_LINK),
    "one-interface": re.sub(
        r"10\.\d\.(\d)\.10/24", r"10.1.\1.10/32", re.sub(r"device: \w+", "device: eth0", ONE_LINK)
    ).replace("db8:b:", "db8:a:"),
}
COMMON = (
    "setup --yes --routed --name lab --vip 203.0.113.1 --vip 2001:db8:f::1 --inside 192.0.2.0/24 "
    "--inside 2001:db8:1::/64 --lease-ms 1000"
)


@pytest.fixture
def site(lab_alone, tmp_path, request):
    (file := tmp_path / "cluster.yaml").write_text(CLUSTERS[request.param])
    lab = Lab(file)
    lab.up(bare=True)
    try:
        with closing(BareMachines(lab, tmp_path)) as made:
            yield made
    finally:
        lab.down()


def leased(node):
    def answer():
        status = LocalClient(NodePaths(node)).ask_leased()
        return isinstance(status, LeasedStatus) and status

    return wait_for(f"hafw-leased answers on {node}", answer, 30)


@pytest.mark.timed
@pytest.mark.parametrize(
    ("site", "flags"),
    [
        pytest.param(
            "ipv6-link",
            "--segment lan=lan0 --segment wan=wan0 --witness wit=fd00:9::10 --gateway gw2=lan="
            "10.1.2.10,lan=2001:db8:a:2::10,wan=10.2.2.10,wan=2001:db8:b:2::10,sync0=fd00:2::10",
            id="ipv6-link",
        ),
        pytest.param(
            "one-interface",
            "--gateway gw2=10.1.2.10,2001:db8:a:2::10 --witness wit=10.1.9.10",
            id="one-interface",
        ),
    ],
    indirect=["site"],
)
def test_bare_machines_become_a_routed_cluster_without_warnings(site, flags):
    site.build("gw1", ("gw2", "wit"), *COMMON.split(), *flags.split())
    site.machines["gw1"].says("^group main is ACTIVE on gw[12] with epoch")
    written = load_cluster(site.machines["wit"].etc / "cluster.yaml")
    assert written.routed == site.lab.config.routed
    assert written.nodes["gw2"] == site.lab.config.nodes["gw2"]
    with connections():
        other = "gw2" if leased("gw1").groups[0].active else "gw1"
        site.run("gw1", "group", "move", "main", other, "--yes", "--wait", "20")
    wait_for("pulses renew the lease", lambda: leased("gw1").counters.get("rests_begun"), 30)

    def problems():
        return site.ask("gw1", "status")["problems"]

    wait_for(lambda: str(problems()), lambda: not problems(), 30)


@pytest.mark.long
@pytest.mark.parametrize("site", ["ipv6-link"], indirect=True)
def test_a_long_lease_outlasts_a_pause_and_is_shortened_under_traffic(site):
    text = CLUSTERS["ipv6-link"] + "lease: {heartbeat_ms: 300, lease_ms: %d}\n"
    site.set_up(text % 6000, "gw2", "wit")
    holder, backup = sorted(("gw1", "gw2"), key=lambda node: not leased(node).groups[0].active)
    with (
        connections(),
        closing(GateReader.open(NodePaths(holder))) as gate,
        closing(GateReader.open(NodePaths(backup))) as relay,
    ):
        epoch, pid = gate.epoch(1), running_pid(NodePaths(holder), "leased")
        assert epoch_node(epoch) == site.lab.config.nodes[holder].id
        assert gate.left_s(1) > 5
        os.kill(pid, signal.SIGSTOP)
        wait_for("the lease is running out", lambda: gate.left_s(1) < 3, 10)
        os.kill(pid, signal.SIGCONT)
        wait_for("the lease is renewed", lambda: gate.left_s(1) > 5, 10)
        assert relay.epoch(1) == epoch
        site.wait_healthy("gw1", "gw2", "wit")
        (site.machines["gw1"].etc / "cluster.yaml").write_text(text % 1000)
        assert NodePaths("wit").longest_lease.read_text() == "6000\n"
        site.machines["gw1"].ends(site.begin("gw1", "config", "apply", "--yes"), 0, 240)
        wait_for("the file is gone", lambda: not NodePaths("wit").longest_lease.exists(), 30)
    site.lose("wit")
    site.bring_in("gw1", "replace", "wit")
    site.wait_healthy("gw1", "gw2", "wit")
