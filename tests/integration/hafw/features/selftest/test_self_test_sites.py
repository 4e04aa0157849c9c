"""Test the self-test beside other features, each time in a lab of its own."""

import os
import select
import signal
import socket

import pytest

from hafw.kernel.netns import entered
from hafw.lab.drills.faults import ClusterObserver, FaultInjector
from tests.support.commands import well
from tests.support.network import on
from tests.support.own_lab import FOLDER, own_lab
from tests.support.probed_lab import MORE, ProbedLab, planted
from tests.support.waiting import wait_20s, wait_for

pytestmark = pytest.mark.long

POLICY = """
zones: {lan: [lan], wan: [wan]}
rules:
  - {from: self, to: any, action: drop}
uplinks:
  fibre: {segment: wan, via: [198.51.100.10, "2001:db8:2::10"]}
marks:
  - {from: lan, uplink: {fibre: 1}, mark: 5}
nat:
  masquerade:
    - {from: lan, to: wan}
"""
SECOND_GROUP = """
  side:
    index: 2
    vrid: 2
    order: [gw3, gw2]
    vips: {lan: [192.0.2.253], wan: [198.51.100.253]}
"""
HOOK = "type filter hook ingress device hv1-lan priority 0"
CHAIN = f"add chain netdev planted in {{{HOOK}; policy drop;}}"
BEHIND_THE_GATE = f"nft 'add table netdev planted; {CHAIN}'", "nft delete table netdev planted"
OWN_ZONE = (
    "nft 'add table inet planted; add chain inet planted in "
    "{type filter hook prerouting priority -350;}; add rule inet planted in ct zone set 7'",
    "nft delete table inet planted",
)
TO_BRIDGE = """
sysctl -qw net.bridge.bridge-nf-call-iptables=0 net.bridge.bridge-nf-call-ip6tables=0
ip address flush lan0; ip link set lan0 down; ip link set lan0 name eth1
ip link add lan0 type bridge; ip link set eth1 master lan0 up; ip link set lan0 up
ip address add 192.0.2.1/24 dev lan0; ip address add 2001:db8:1::1/64 dev lan0 nodad
"""


def test_three_gateways_with_balance_uplinks_and_a_second_group(lab_alone, tmp_path):
    text = (FOLDER / "balanced-3.yaml").read_text().replace("balanced-policy", "policy")
    with own_lab(tmp_path, SECOND_GROUP + MORE, POLICY, text) as lab:
        cluster, faults = ProbedLab(lab), FaultInjector(lab)
        cluster.settle()
        faults.unplug("gw3", "wan0")
        cluster.rounds("gw1", "inconclusive", 6)
        assert not any(map(cluster.failures, lab.gateways))
        with planted("gw1", *BEHIND_THE_GATE):
            wait_20s("a failover", lambda: ClusterObserver(lab).open_gateways() == ["gw2"])
            cluster.rounds("gw2", "passed", 10)
        assert [list(cluster.report(node).unfit) for node in lab.gateways] == [["main"], [], []]


def test_two_nodes_move_once_for_a_fault_that_both_have_only_while_active(lab_alone, tmp_path):
    text = (FOLDER / "cluster.yaml").read_text()
    pair = text[: text.index("  wit:")] + text[text.index("groups:") :]
    with own_lab(tmp_path, f"{MORE}\nquorum: two-node", cluster=pair) as lab:
        cluster = ProbedLab(lab)
        cluster.settle()
        with planted("gw2", *BEHIND_THE_GATE), planted("gw1", *BEHIND_THE_GATE):
            cluster.alarm("gw2", "self_test_forwarding", segment="lan", family=0)
            # A new hafwd adopts hafw-probed, and the node stays unfit.
            probed, hafwd = cluster.report("gw1").pid, lab.pids("gw1")["hafwd"]
            os.kill(hafwd, signal.SIGKILL)
            wait_20s("another hafwd", lambda: lab.pids("gw1").get("hafwd", hafwd) != hafwd)
            cluster.rounds("gw2", "lost", 20)
            assert (cluster.holder(), cluster.report("gw1").pid) == ("gw2", probed)
            assert not cluster.report("gw2").unfit
            assert "self_test_failed" in cluster.problems("gw1")
        FaultInjector(lab).restart("gw1")
        wait_for("a new daemon", lambda: cluster.report("gw1").pid not in (0, probed), 40)
        cluster.settle()
        assert "self_test_forwarding" not in well("status", "--json")


def test_probes_and_hosts_fare_alike_on_a_bridge_with_br_netfilter(lab_alone, tmp_path):
    def host_gets_through():
        with entered("hafw-server"):
            server = socket.socket(type=socket.SOCK_DGRAM)
        with server, entered("hafw-client"), socket.socket(type=socket.SOCK_DGRAM) as client:
            server.bind(("198.51.100.10", 0))
            client.sendto(b"?", server.getsockname())
            return bool(select.select([server], [], [], 2)[0])

    with own_lab(tmp_path, MORE.replace("true", "true, failover: false")) as lab:
        lab.power_off("gw1")
        on("gw1", TO_BRIDGE)
        lab.start("gw1")
        cluster = ProbedLab(lab)
        cluster.settle()
        with planted("gw1", *OWN_ZONE):
            cluster.rounds("gw1", "passed", 8)
            assert cluster.passes("gw1")
        assert host_gets_through()
        on("gw1", "sysctl -qw net.bridge.bridge-nf-call-iptables=1")
        wait_20s("the same result", lambda: host_gets_through() != bool(cluster.failures("gw1")))
        assert cluster.holder() == "gw1"
