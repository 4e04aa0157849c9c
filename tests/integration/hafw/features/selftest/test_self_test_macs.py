"""Test the self-test behind ports that filter MAC addresses, each time in a lab of its own."""

import os
import signal

import pytest

from hafw.config.probe_paths import spare_mac
from hafw.features.selftest.contract import DOUBTED_FILE
from hafw.lab.drills.faults import ClusterObserver
from hafw.status.attraction import attraction_states, foreign_macs
from hafw.status.client import collect_status
from hafw.status.departure import move_refusal
from tests.bench.mac_filter import filter_macs, refused_frames
from tests.support.commands import hafwctl, well
from tests.support.network import on
from tests.support.own_lab import FOLDER, READY_S, own_lab
from tests.support.probed_lab import MORE, ProbedLab, in_switch, planted
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.usefixtures("lab_alone"), pytest.mark.gate("lab")]

WITH_SPARE = MORE.replace("true", "true, spare_mac: true")
VIRTUAL_MAC = "00:00:5e:00:01:01"
REFUSED = "self_test_mac_refused"


class SettledSite(ProbedLab):
    """A settled lab, as the status on gw1 shows it."""

    def __init__(self, lab):
        super().__init__(lab)
        self.observer = ClusterObserver(lab)
        self.settle()
        self.wait_reach("gw1", "confirmed")

    def tables(self):
        return collect_status(self.lab.config, "gw1", self.lab.paths("gw1"))

    def states(self):
        return attraction_states(self.tables(), "main")

    def wait_until(self, condition):
        wait_for(lambda: f"{self.states()}\n{hafwctl('status').stdout}", condition, 40)

    def wait_reach(self, node, reach):
        self.wait_until(lambda: getattr(self.states().get(node), "reach", "") == reach)

    def wait_macs(self, node, **results):
        self.wait_until(lambda: foreign_macs(self.lab.config, self.tables(), node) == results)

    def wait_holder(self, node):
        self.wait_until(lambda: self.observer.open_gateways() == [node])

    def boot_gateways(self):
        for node in self.lab.gateways:
            self.lab.power_off(node)
        for node in self.lab.gateways:
            self.lab.start(node)
        self.lab.wait_ready(READY_S)

    def filter_sources(self, node, device):
        mac = on(node, f"ip -brief link show {device}").split()[2]
        return in_switch(f"iifname {node}-{device} ether saddr != {mac} drop")

    def filter_destinations(self, node, device):
        mac = on(node, f"ip -brief link show {device}").split()[2]
        chain = "add chain bridge outward out {type filter hook postrouting priority 0;}"
        rule = f"oifname {node}-{device} meta pkttype other ether daddr != {mac} drop"
        add = f"nft 'add table bridge outward; {chain}; add rule bridge outward out {rule}'"
        return planted("sw", add, "nft delete table bridge outward")


def remedies(site):
    return "\n".join(row["do"] for row in site.tables()["survival"] if not row["survives"])


@pytest.mark.gate("features")
def test_the_spare_mac_finds_a_backups_filters_before_a_failover(tmp_path):
    text = (FOLDER / "cluster.yaml").read_text().replace("192.0.2.254, ", "")  # IPv6 on the LAN.
    with own_lab(tmp_path, WITH_SPARE, "zones: {lan: [lan], wan: [wan]}", text) as lab:
        site = SettledSite(lab)
        site.wait_macs("gw2", lan="proven", wan="proven")
        with site.filter_sources("gw2", "lan0"), site.filter_destinations("gw2", "wan0"):
            site.wait_macs("gw2", lan="refused", wan="refused")
            tables = site.tables()
            assert move_refusal(lab.config, tables, "main", "gw2")
            survives = {row["losing"]: row["survives"] for row in tables["survival"]}
            assert not survives["gw1"]
            assert REFUSED in site.problems("gw2")
        site.wait_macs("gw2", lan="doubtful", wan="doubtful")
        site.wait_until(lambda: "hafwctl group move main gw2" in remedies(site))
        assert not move_refusal(lab.config, site.tables(), "main", "gw2")
        assert site.holder() == "gw1"
        assert VIRTUAL_MAC in (lab.paths("gw2").lib / DOUBTED_FILE).read_text()
        well("group", "move", "main", "gw2", "--yes", "--wait", "20")
        site.wait_macs("gw2", lan="proven", wan="proven")


def test_a_new_holder_gives_the_group_back_only_for_its_own_port(tmp_path):
    with own_lab(tmp_path, MORE) as lab:
        site = SettledSite(lab)
        site.wait_macs("gw2", lan="proven", wan="proven")  # Its ports are veths.
        with site.filter_sources("gw2", "lan0"), site.filter_destinations("gw2", "wan0"):
            assert hafwctl("node", "drain", "gw1", "--yes", "--wait", "12").returncode
            site.wait_holder("gw1")
            on("client", "ping -c1 -w10 198.51.100.10; ping -c1 -w10 2001:db8:2::10")
            holder = site.observer.holder()
            pid = site.report("gw2").pid
            os.kill(pid, signal.SIGTERM)
            site.wait_until(lambda: site.report("gw2").pid not in (0, pid))
            site.rounds("gw2", "passed", 6)
            results = foreign_macs(lab.config, site.tables(), "gw2")
            assert results["wan"] == "refused"
            assert results["lan"] in ("refused", "doubtful")  # Its diagnosis needs more ARP.
            assert site.observer.holder().has_held_since(holder)
        well("node", "online", "gw1")
        site.move("gw2", "--force")
        site.wait_reach("gw2", "confirmed")
        assert REFUSED not in site.problems("gw2")

        entry = f"{VIRTUAL_MAC} dev client-lan0 master"
        with (
            planted("sw", f"bridge fdb replace {entry} static sticky", f"bridge fdb del {entry}"),
            in_switch(f"iifname gw1-wan0 ether saddr {VIRTUAL_MAC} arp operation reply drop"),
        ):
            site.move("gw1", "--force")
            codes = {"self_test_group_mac", "self_test_unresolved"}
            site.wait_until(lambda: codes <= set(site.problems("gw1")))
            site.wait_reach("gw1", "failed")
            site.stays()
            assert site.states()["gw1"].able


def test_pruning_cards_and_an_empty_segment_stop_no_move_and_prove_nothing(tmp_path):
    chain = "add chain bridge cards out {type filter hook forward priority 0;}"
    with own_lab(tmp_path, f"    send_from_virtual_mac: [wan]\n{MORE}") as lab:
        site = SettledSite(lab)
        # A real card gets no unasked probe with the spare MAC, so a veth's must prove nothing.
        spares = [spare_mac(lab.config, name, "lan") for name in lab.gateways]
        macs = ", ".join([VIRTUAL_MAC, *spares])
        rule = f'add rule bridge cards out oifname "gw*" ether saddr {{ {macs} }} drop'
        pruning = f"nft 'add table bridge cards; {chain}; {rule}'"
        with planted("sw", pruning, "nft delete table bridge cards"):
            site.boot_gateways()  # They forget what they have proven.
            well("group", "move", "main", "gw1", "--yes", "--wait", "20")  # gw2 may boot faster.
            site.wait_holder("gw1")
            on("client", "ping -c1 -w10 198.51.100.10")
            with in_switch("iifname client-lan0 drop"):
                site.wait_macs("gw1", lan="inconclusive", wan="proven")
                well("group", "move", "main", "gw2", "--yes", "--wait", "20")
                site.wait_macs("gw2", lan="inconclusive", wan="proven")
                site.wait_reach("gw2", "untested")
                site.wait_until(
                    lambda: "ports of gw1 pass the virtual MAC" in hafwctl("status").stdout
                )
                well("status")
                assert "self_test_inconclusive" in [row["code"] for row in site.tables()["notes"]]
                well("node", "drain", "gw2", "--yes", "--wait", "20")
                well("node", "online", "gw2")
            on("client", "ping -c1 -w10 198.51.100.10")
            site.wait_reach("gw1", "confirmed")
            with in_switch(f"iifname gw1-lan0 ether saddr {VIRTUAL_MAC} drop"):
                site.wait_until(lambda: REFUSED in site.problems("gw1"))


def test_a_small_office_is_tested_with_own_macs_and_a_link_on_the_lan(tmp_path):
    text = (FOLDER / "small-office.yaml").read_text()
    with own_lab(tmp_path, f"    own_mac: [lan, wan]\n{WITH_SPARE}", cluster=text) as lab:
        filter_macs(lab.topology, lab.gateways)
        site = SettledSite(lab)
        on("client", "ping -c1 -w10 2001:db8:2::10")
        mute = "bridge link set dev gw1-lan0 state {}"
        with planted("sw", mute.format(0), mute.format(3)):
            site.wait_holder("gw2")
            assert site.report("gw1").dead_segments == ["lan"]
        site.wait_reach("gw2", "confirmed")
        site.wait_until(lambda: all(map(site.passes, lab.gateways)))
        assert refused_frames() == 0
