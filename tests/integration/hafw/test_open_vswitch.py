"""Test moves behind a real Open vSwitch, whose bond in the mode balance-slb locks a guest's MAC.

gw1 and the client are guests of one hypervisor, and gw2 is elsewhere on the LAN.
"""

import json
import re
import socket
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from cluster.leased.arp_schedule import LOCK_NS
from hafw.base.frames import mac_octets, nameless_announcements
from hafw.kernel.netns import entered
from hafw.lab.namespaces import namespace_of
from tests.support.network import on
from tests.support.own_lab import FOLDER, own_lab
from tests.support.site import Site
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.usefixtures("lab_alone"),
    pytest.mark.gate("lab"),
    pytest.mark.timeout(300),
]

ROOT = Path(sys.prefix, "openvswitch-switch")
VIRTUAL_MAC = "00:00:5e:00:01:01"
LINE_MAC = "02:00:00:00:77:01"
SETTINGS = "lease: {heartbeat_ms: 100, lease_ms: 1000}\ndamping: {losses: 0}\n"
LINE = f"""providers:
  cable: {{segment: isp, mac: "{LINE_MAC}", address: 198.18.3.254/24, router: 198.18.3.100}}
"""
LOCK_S = LOCK_NS / 1e9
QUIET_S = 3 * LOCK_S
"""By then, a holder's repeated announcements and their lock have ended."""


class Hypervisor(Site):
    """A lab whose LAN has an Open vSwitch in user space, which needs no kernel module."""

    def __init__(self, lab, folder):
        super().__init__(lab)
        self._folder = folder
        self._own_port = self.bridge = ""

    def ovs(self, script):
        programs = ":".join(
            f"{ROOT}/usr/{part}" for part in ("bin", "sbin", "lib/openvswitch-switch")
        )
        libraries = ":".join(map(str, [ROOT / "usr/lib", *ROOT.glob("usr/lib/*-linux-gnu")]))
        places = " ".join(f"OVS_{name}DIR={self._folder}" for name in ("RUN", "LOG", "DB"))
        return on(
            "sw", f"export PATH={programs}:$PATH LD_LIBRARY_PATH={libraries} {places}\n{script}"
        )

    @contextmanager
    def running(self, device, guests):
        """Move the guests' ports on one segment to the hypervisor."""
        ports = [f"{guest}-{device}" for guest in guests]
        for host in (*guests, "gw2"):  # The switch in user space completes no checksums.
            on(host, f"ethtool -K {device} tx off")
        self.bridge = json.loads(on("sw", f"ip -j link show gw2-{device}"))[0]["master"]
        self._own_port = ports[0]
        daemon = "--pidfile --detach --log-file -vconsole:off >/dev/null 2>&1"
        try:
            self.ovs(f"""
                cd $OVS_DBDIR
                ovsdb-tool create conf.db {ROOT}/usr/share/openvswitch/vswitch.ovsschema
                ovsdb-server $PWD/conf.db --remote=punix:$PWD/db.sock {daemon}
                ovs-vswitchd {daemon}
                for n in 1 2; do
                    ip link add up$n up type veth peer name uplink$n
                    ip link set uplink$n master {self.bridge}
                done
                ovs-vsctl -t 20 add-br host -- set bridge host datapath_type=netdev \
                    -- add-bond host bond up1 up2 bond_mode=balance-slb
                for port in {" ".join(ports)}; do
                    ovs-vsctl -t 20 add-port host $port
                    ip link set $port nomaster
                done
                for n in 1 2; do ip link set uplink$n up; done
            """)
            yield self
        finally:
            self.ovs("cat $OVS_RUNDIR/*.pid | xargs -r kill")

    def holder_for_guests(self, mac):
        """Return the gateway to which the hypervisor sends the frames for a MAC."""
        own_port = self.ovs(f"ovs-vsctl get interface {self._own_port} ofport").strip()
        entry = re.search(rf"(\S+) +\d+ +{mac}", self.ovs("ovs-appctl fdb/show host"))
        return entry and ("gw1" if entry[1] == own_port else "gw2")

    def wait_followed(self, mac, node):
        wait_for(f"{mac} is at {node}", lambda: self.holder_for_guests(mac) == node, 2 * LOCK_S)

    def codes(self):
        status = self.status("gw2")
        return {row.get("code") for row in status["problems"] + status["notes"]}


@contextmanager
def hypervisor(folder, cluster, policy=None, device="lan0", guests=("gw1", "client")):
    with own_lab(folder, SETTINGS, policy, cluster) as lab:
        site = Hypervisor(lab, folder)
        if site.active() != "gw1":
            site.move("gw1")
        with site.running(device, guests):
            yield site


def there_and_back(site, mac):
    site.wait_followed(mac, "gw1")
    time.sleep(QUIET_S)  # A holder at rest must set no lock in all this time.
    site.move("gw2")
    assert site.holder_for_guests(mac) == "gw2"
    for node in ("gw1", "gw2"):  # The second move meets the lock of the first.
        site.move(node)
        site.wait_followed(mac, node)
        assert site.active() == node


def test_a_virtual_mac_moves_and_the_self_test_outwaits_a_lock(tmp_path):
    with hypervisor(tmp_path, (FOLDER / "cluster.yaml").read_text()) as site:
        there_and_back(site, VIRTUAL_MAC)
        site.wait_healthy()

        # gw2 cannot know of this lock, so only its self-test makes the switch follow.
        site.move("gw1")
        time.sleep(QUIET_S)
        with entered(namespace_of("gw1")):
            sender = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
        with sender:
            moving = site.begin("gw1", "group move main gw2 --yes --wait 20")
            with pytest.raises(OSError, match="buffer space"):
                keep_locked(sender)
        assert moving.wait() == 0, moving.communicate()
        moving.communicate()
        site.wait_followed(VIRTUAL_MAC, "gw2")
        assert site.active() == "gw2"
        wait_for("status names the switch", lambda: "self_test_switch_waited" in site.codes())
        assert "self_test_mac_refused" not in site.codes()


def keep_locked(sender):
    """Broadcast from gw1's virtual MAC until its gate closes."""
    for _ in range(300):
        sender.sendto(nameless_announcements(mac_octets(VIRTUAL_MAC))[0], ("hv1-lan", 0))
        time.sleep(0.1)


def test_the_mac_of_a_line_moves(tmp_path):
    port = r"\n      isp: {device: isp0, addresses: [10.255.0.\2/24]}"
    cluster = (FOLDER / "cluster.yaml").read_text()
    cluster = re.sub(r"(id: ([12])\n +segments:)", rf"\1{port}", cluster)
    policy = "zones: {lan: [lan], wan: [wan, isp]}"
    with hypervisor(tmp_path, cluster + LINE, policy, "isp0", ["gw1"]) as site:
        on("sw", f"ip address add 198.18.3.100/24 dev {site.bridge}")
        there_and_back(site, LINE_MAC)
