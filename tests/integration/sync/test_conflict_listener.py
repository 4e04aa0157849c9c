"""Test the taps for conflicts and for setup on real interfaces, without daemons."""

import os
import socket
import threading
from contextlib import closing

import pytest

from hafw.config.load import load_cluster
from hafw.kernel.netns import entered
from hafw.lab.config_files import default_config_file
from hafw.tools.setup import vrid
from sync import conflict_listener
from sync.conflict_listener import ConflictListener
from tests.support.claim_frames import OTHER_MAC, advertisement, arp, carp, tagged, vrrp2, vrrp3
from tests.support.config_edits import edited
from tests.support.network import batch, inside, spaces
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.quick]
VIRTUAL = "00:00:5e:00:01:01"
VIP4, VIP6 = "192.0.2.254", "2001:db8:1::fe"


class Segment:
    """A gateway's LAN with the group's interface, and one other host. The clock is fake."""

    def __init__(self, gateway, host):
        self.gateway, self.host, self.now = gateway, host, 0.0
        self.plug_in()
        with entered(gateway):
            self.listener = ConflictListener(load_cluster(default_config_file()), "gw1")

    def plug_in(self):
        batch(
            self.gateway,
            f"link add lan0 up type veth peer eth0 netns {self.host}",
            f"link add hv1-lan link lan0 address {VIRTUAL} up type macvlan mode private",
            f"address add {VIP4} dev hv1-lan",
            "address add 192.0.2.77 dev hv1-lan",
        )
        batch(self.host, f"link set eth0 address {OTHER_MAC} up")
        wait_for(
            "carrier", lambda: "state UP" in inside(self.gateway, "ip", "link", "show", "lan0")
        )

    def send(self, *frames):
        with entered(self.host), socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as wire:
            wire.bind(("eth0", 0))
            for frame in frames:
                wire.send(frame)

    def poll(self, times=1):
        with entered(self.gateway):
            for _ in range(times):
                self.now += 1
                self.listener.poll({1: 1}, now=self.now)
        return [(found.code, found.fields.get("address")) for found in self.listener.conditions()]


@pytest.fixture
def segment():
    with spaces("gateway", "host") as names:
        made = Segment(*names)
        with closing(made.listener):
            assert made.poll(3) == []
            yield made


def test_a_frame_from_the_virtual_mac_arrives_without_promiscuous_mode(segment):
    batch(segment.gateway, "link set hv1-lan down")  # A macvlan makes a veth promiscuous.
    assert "promiscuity 0" in inside(segment.gateway, "ip", "-d", "link", "show", "lan0")
    joined = inside(segment.gateway, "ip", "maddress", "show", "lan0")
    assert "01:00:5e:00:00:12" in joined
    assert "33:33:00:00:00:12" in joined
    batch(segment.gateway, "link set hv1-lan up")
    segment.send(carp(1, VIRTUAL, "fe80::3"))
    assert wait_for("the conflict", segment.poll) == [("vrid_conflict", "fe80::3")]


def test_other_vlans_and_own_addresses_are_ignored(segment):
    segment.send(tagged(vrrp2(1, VIRTUAL, "192.0.2.3"), 10), arp(VIRTUAL, "192.0.2.77"))
    segment.send(tagged(advertisement(OTHER_MAC, VIP6), 0))
    assert wait_for("the conflict", segment.poll) == [("vip_conflict", VIP6)]


@pytest.mark.parametrize("vip", [VIP4, VIP6])
def test_a_silent_host_is_found_and_reported_while_it_has_the_vip(segment, vip):
    batch(segment.host, f"address add {vip}/24 dev eth0")
    assert wait_for("the conflict", segment.poll) == [("vip_conflict", vip)]
    assert all(segment.poll() for _ in range(60))
    batch(segment.host, f"address del {vip}/24 dev eth0")
    assert segment.poll(12) == []


def test_it_listens_again_on_an_interface_that_was_created_anew(segment):
    for _ in range(3):
        batch(segment.gateway, "link del lan0")
        assert segment.poll(40) == []
        segment.plug_in()
        segment.poll()
        segment.send(vrrp3(1, OTHER_MAC, "192.0.2.3"))
        assert wait_for("the conflict", segment.poll) == [("vrid_shared", "192.0.2.3")]


def test_a_flood_costs_one_bounded_read(segment):
    counters = segment.listener.counters
    counters.clear()
    segment.send(*[arp(OTHER_MAC, VIP4)] * 20_000)
    assert segment.poll(3) == [("vip_conflict", VIP4)]
    assert counters["conflict_frames_read"] <= 2 * conflict_listener.FRAMES_MAX


def test_setup_hears_advertisements_and_virtual_macs_without_root(segment, monkeypatch):
    parse = vrid.parse_claim
    monkeypatch.setattr(vrid, "parse_claim", lambda frame: os.getuid() and parse(frame))
    frames = vrrp2(51, OTHER_MAC, "192.0.2.3"), carp(255, OTHER_MAC, "fe80::3")
    done = threading.Event()

    def advertise():
        while not done.wait(0.02):
            segment.send(*frames, arp("00:00:5e:00:01:09", "192.0.2.4"), arp(OTHER_MAC, VIP4))

    sender = threading.Thread(target=advertise)
    sender.start()
    try:
        with entered(segment.gateway):
            wait_for(
                "all three are heard",
                lambda: vrid.listen_for_vrids(["lan0", "missing0"], 0.5) >= {9, 51, 255},
            )
    finally:
        done.set()
        sender.join()


def test_a_tap_is_kept_for_other_vips_and_comes_back_with_its_segment(segment):
    listener, tap = segment.listener, segment.listener._taps["lan0"]

    def finds(vip):
        listener.use(edited({"groups.main.vips.lan": [vip]}), "gw1")
        assert segment.poll(3) == []
        segment.send(arp(OTHER_MAC, vip))
        return wait_for("the conflict", segment.poll) == [("vip_conflict", vip)]

    assert finds("192.0.2.200")
    assert listener._taps["lan0"] is tap
    listener.use(edited({"groups.main.ignore_conflicts": ["lan"]}), "gw1")
    wait_for("the tap is closed", lambda: tap.fileno() < 0)
    assert finds("192.0.2.201")
