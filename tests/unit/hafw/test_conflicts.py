"""Test which claims on a segment count as a conflict, and when a conflict ends."""

from ipaddress import ip_address
from pathlib import Path

import pytest

import hafw.lab
from hafw.base.conditions.catalogue import FROM_SYNCD
from hafw.base.conditions.model import accept
from hafw.base.errors import ConfigError
from hafw.base.frames import is_arp
from hafw.config.attraction import node_methods
from hafw.config.load import load_cluster
from hafw.kernel import conflicts
from hafw.kernel.claims import AddressClaim, parse_claim, probe_frame
from hafw.kernel.conflicts import ConflictDetector
from tests.support.claim_frames import OTHER_MAC, advertisement, arp, carp, vrrp2, vrrp3

LAB_FILE = Path(hafw.lab.__file__).with_name("cluster.yaml")
LAB = load_cluster(LAB_FILE)
VIRTUAL = "00:00:5e:00:01:01"
VIP4, VIP6, LEASED = "192.0.2.254", "2001:db8:1::fe", "198.51.100.77"


class Gateway:
    """A detector on a fake clock, with the group ACTIVE for long enough."""

    def __init__(self, config=LAB):
        self.detector = ConflictDetector(config, "gw1", lambda address: str(address) == LEASED)
        self.now, self.held = 0.0, {1: 1}
        self.first_probes = self.wait(3)

    def wait(self, seconds):
        probes = []
        for _ in range(seconds):
            self.now += 1
            probes += self.detector.tick(self.held, now=self.now)
        return [(probe.interface.name, probe.frame) for probe in probes]

    def hear(self, *frames, on="lan0", overheard=False):
        for claim in filter(None, map(parse_claim, frames)):
            self.detector.on_claim(on, claim, overheard=overheard, now=self.now)
        return self.codes

    @property
    def codes(self):
        return [condition.code for condition in self.detector.conditions()]


def lab_with(tmp_path, old, new):
    file = tmp_path / "cluster.yaml"
    file.write_text(LAB_FILE.read_text().replace(old, new))
    return load_cluster(file)


@pytest.mark.parametrize(
    ("frame", "code", "address", "mac", "lasts_s"),
    [
        (vrrp2(1, VIRTUAL, "192.0.2.3"), "vrid_conflict", "192.0.2.3", VIRTUAL, 10),
        (carp(1, VIRTUAL, "fe80::3"), "vrid_conflict", "fe80::3", VIRTUAL, 10),
        (vrrp3(1, OTHER_MAC, "fe80::3", interval_cs=900), "vrid_shared", "fe80::3", OTHER_MAC, 27),
        (arp(VIRTUAL, "192.0.2.3"), "virtual_mac_conflict", "192.0.2.3", VIRTUAL, 90),
        (advertisement(VIRTUAL, "fe80::3"), "virtual_mac_conflict", "fe80::3", VIRTUAL, 90),
        (arp(OTHER_MAC, VIP4), "vip_conflict", VIP4, OTHER_MAC, 10),
        (advertisement(OTHER_MAC, VIP6), "vip_conflict", VIP6, OTHER_MAC, 10),
    ],
    ids=range(7),
)
def test_a_conflict_names_segment_and_host_and_ends_by_itself(frame, code, address, mac, lasts_s):
    gateway = Gateway()
    assert gateway.hear(frame) == [code]
    [found] = gateway.detector.conditions()
    assert {"segment": "lan", "address": address, "mac": mac}.items() <= found.fields.items()
    assert accept(found, "", FROM_SYNCD) == found
    for _ in range(2):
        gateway.wait(lasts_s - 1)
        assert gateway.codes == [code]
        gateway.hear(frame)
    gateway.wait(lasts_s)
    assert gateway.codes == []


def test_the_clusters_own_frames_are_no_conflict_when_they_come_back():
    gateway = Gateway()
    announcements = node_methods(LAB, "gw2")["main"].announcements(LAB.nodes["gw2"])
    frames = [frame for some in announcements.values() for frame in some]
    frames += [frame for _, frame in gateway.first_probes]
    frames += [arp(VIRTUAL, LEASED), arp(VIRTUAL, "192.0.2.2"), arp(OTHER_MAC, "192.0.2.2")]
    assert gateway.hear(*frames) == gateway.hear(*frames, on="wan0") == []
    assert gateway.hear(arp(VIRTUAL, "192.0.2.3"), overheard=True) == []  # Proxy ARP.


def test_another_vrid_and_a_vip_of_another_segment_are_no_conflict():
    assert Gateway().hear(vrrp2(2, OTHER_MAC, "192.0.2.3"), arp(OTHER_MAC, "198.51.100.254")) == []


def test_only_a_settled_holder_judges_or_probes():
    gateway, keepalived = Gateway(), (vrrp2(1, VIRTUAL, "192.0.2.2"), arp(OTHER_MAC, VIP4))
    assert gateway.hear(*keepalived) == ["vrid_conflict", "vip_conflict"]
    gateway.held = {}
    assert gateway.wait(1) == []
    assert gateway.hear(*keepalived) == []
    for epoch in (2, 3):  # The second time, the group left and came back between two ticks.
        gateway.held = {1: epoch}
        assert gateway.wait(2) == []
        assert gateway.hear(*keepalived) == []
        assert gateway.wait(1) == gateway.first_probes
        assert gateway.hear(*keepalived) == ["vrid_conflict", "vip_conflict"]


def test_advertisements_replace_the_conflict_about_the_mac():
    gateway, asks = Gateway(), arp(VIRTUAL, "192.0.2.3")
    assert gateway.hear(asks, vrrp2(1, VIRTUAL, "192.0.2.3"), asks) == ["vrid_conflict"]


def test_each_vip_is_probed_rarely_and_one_in_conflict_often():
    gateway = Gateway()
    assert len(set(gateway.first_probes)) == 4
    assert gateway.wait(60) == gateway.first_probes * 2
    gateway.hear(arp(OTHER_MAC, VIP4))
    assert gateway.wait(9) == [("hv1-lan", probe_frame(VIRTUAL, ip_address(VIP4)))] * 3


def test_a_flood_of_senders_changes_nothing_after_the_first():
    gateway = Gateway()
    gateway.hear(arp(OTHER_MAC, VIP4), vrrp2(1, OTHER_MAC, "192.0.2.3"))
    first = gateway.detector.conditions()
    for number in range(256):
        mac = f"02:00:00:00:01:{number:02x}"
        gateway.hear(arp(mac, VIP4), vrrp2(1, mac, f"10.0.0.{number}"))
    assert gateway.detector.conditions() == first


def test_probes_and_conditions_are_bounded_with_many_vips(tmp_path):
    vips = [f"192.0.2.{number}" for number in range(100, 200)]
    gateway = Gateway(lab_with(tmp_path, VIP4, ", ".join(vips)))
    gateway.hear(*(arp(OTHER_MAC, vip) for vip in vips[:50]))
    assert [found.fields["count"] for found in gateway.detector.conditions()] == [49]
    for number, vip in enumerate(vips[50:]):
        claim = AddressClaim(ip_address(vip), f"02:00:00:00:01:{number:02x}")
        gateway.detector.on_claim("lan0", claim, overheard=False, now=gateway.now)
    assert len(gateway.codes) == conflicts.CONDITIONS_MAX
    ticks = [gateway.wait(1) for _ in range(55)]
    assert max(sum(is_arp(frame) for _, frame in tick) for tick in ticks) == 4
    assert len({probe for tick in (gateway.first_probes, *ticks) for probe in tick}) == 103


def test_an_ignored_segment_is_neither_heard_nor_probed(tmp_path):
    gateway = Gateway(lab_with(tmp_path, "vrid: 1", "vrid: 1\n    ignore_conflicts: [wan]"))
    assert list(gateway.detector.filters()) == ["lan0"]
    assert {name for name, _ in gateway.first_probes} == {"hv1-lan"}
    with pytest.raises(ConfigError) as refused:
        lab_with(tmp_path, "vrid: 1", "vrid: 1\n    ignore_conflicts: [wna]")
    assert [at.path for at in refused.value.problems] == ["groups.main.ignore_conflicts.0"]


def test_the_announcements_for_proxied_hosts_are_the_clusters_own(tmp_path):
    host = "{address: 198.51.100.50, segment: lan, answer_on: wan}"
    gateway = Gateway(lab_with(tmp_path, "vrid: 1", f"vrid: 1\n    proxy_arp: [{host}]"))
    assert gateway.hear(arp(VIRTUAL, "198.51.100.50"), on="wan0") == []


def test_a_quiet_segment_is_heard_but_never_probed(tmp_path):
    gateway = Gateway(lab_with(tmp_path, "\ngroups:", "\nquiet_segments: [wan]\ngroups:"))
    assert list(gateway.detector.filters()) == ["lan0", "wan0"]
    claims = arp(OTHER_MAC, "198.51.100.254"), advertisement(OTHER_MAC, "2001:db8:2::fe")
    assert gateway.hear(*claims, on="wan0") == ["vip_conflict"]
    assert {name for name, _ in gateway.first_probes + gateway.wait(61)} == {"hv1-lan"}


def test_after_a_split_only_a_conflict_that_lasts_is_reported():
    gateway = Gateway()
    assert gateway.hear(arp(OTHER_MAC, VIP4)) == ["vip_conflict"]
    gateway.detector.settle_again(1)
    assert gateway.wait(3) == gateway.first_probes
    assert gateway.codes == []
    assert gateway.hear(arp(OTHER_MAC, VIP4)) == ["vip_conflict"]
