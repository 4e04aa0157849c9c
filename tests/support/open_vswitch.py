"""A lab in which some hosts of a segment are guests behind a real Open vSwitch."""

import json
import re
import sys
from contextlib import contextmanager
from pathlib import Path

from cluster.leased.arp_schedule import LOCK_NS
from tests.support.network import on
from tests.support.site import Site
from tests.support.waiting import wait_for

ROOT = Path(sys.prefix, "openvswitch-switch")
LOCK_S = LOCK_NS / 1e9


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
