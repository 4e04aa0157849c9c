"""Test moves behind a real Open vSwitch, whose bond in the mode balance-slb locks a guest's MAC.

gw1 and the client are guests of one hypervisor, and gw2 is elsewhere on the LAN.
"""

import re
import socket
import time
from contextlib import contextmanager

import pytest

from cluster.lease.stand_in import WAIT_VARIABLE
from hafw.base.frames import mac_octets, nameless_announcements
from hafw.kernel.netns import entered
from hafw.lab.namespaces import namespace_of
from tests.support.network import on
from tests.support.open_vswitch import LOCK_S, Hypervisor
from tests.support.own_lab import FOLDER, own_lab
from tests.support.stand_ins import count, wait_prepared
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.usefixtures("lab_alone"),
    pytest.mark.gate("lab"),
    pytest.mark.timeout(300),
]

VIRTUAL_MAC = "00:00:5e:00:01:01"
LINE_MAC = "02:00:00:00:77:01"
SETTINGS = "lease: {heartbeat_ms: 100, lease_ms: 1000}\ndamping: {losses: 0}\n"
LINE = f"""providers:
  cable: {{segment: isp, mac: "{LINE_MAC}", address: 198.18.3.254/24, router: 198.18.3.100}}
"""
QUIET_S = 3 * LOCK_S
"""By then, a holder's repeated announcements and their lock have ended."""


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


def test_a_move_outwaits_the_lock_of_a_holder_that_has_taken_its_mac_back(tmp_path, monkeypatch):
    """There is no self-test, which would make the switch follow in the end."""
    monkeypatch.setenv(WAIT_VARIABLE, "50")
    cluster = (FOLDER / "cluster.yaml").read_text() + "self_test: {enabled: false}\n"
    with hypervisor(tmp_path, cluster) as site:
        site.wait_followed(VIRTUAL_MAC, "gw1")
        time.sleep(QUIET_S)
        wait_prepared(site)
        site.lab.silence("gw2", direction="to")
        wait_for("gw1 takes the MAC back", lambda: count(site, "stand_ins_overruled"))
        site.lab.heal("gw2")
        wait_prepared(site)
        assert site.active() == "gw1"
        site.move("gw2")
        site.wait_followed(VIRTUAL_MAC, "gw2")


def test_the_mac_of_a_line_moves(tmp_path):
    port = r"\n      isp: {device: isp0, addresses: [10.255.0.\2/24]}"
    cluster = (FOLDER / "cluster.yaml").read_text()
    cluster = re.sub(r"(id: ([12])\n +segments:)", rf"\1{port}", cluster)
    policy = "zones: {lan: [lan], wan: [wan, isp]}"
    with hypervisor(tmp_path, cluster + LINE, policy, "isp0", ["gw1"]) as site:
        on("sw", f"ip address add 198.18.3.100/24 dev {site.bridge}")
        there_and_back(site, LINE_MAC)
