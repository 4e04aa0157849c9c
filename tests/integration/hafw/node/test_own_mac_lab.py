"""Test `own_mac` in the small office, behind ports that pass only each card's own MAC.

The link shares the LAN at MTU 1500, and the provider answers ARP only to the public address. The
connections are translated and tracked strictly. The tests build on each other.
"""

import os
import socket
from contextlib import ExitStack, contextmanager

import pytest

from hafw.kernel.netns import entered
from tests.bench.mac_filter import filter_macs, refused_frames
from tests.bench.systems import OFFICE_FILE, route_to_provider
from tests.support.commands import hafwctl, well
from tests.support.network import on
from tests.support.own_lab import own_lab
from tests.support.site import Site
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600), pytest.mark.gate("traffic")]
MORE = """\
    own_mac: []
lease: {heartbeat_ms: 100, lease_ms: 1000}
damping: {losses: 0}
self_test: {enabled: true}
"""
LAN_VIPS = ("192.0.2.254", "2001:db8:1::fe")
WAN_VIPS = ("198.51.100.254", "2001:db8:2::fe")
CLIENTS = ("192.0.2.10", "2001:db8:1::10")
SERVERS = ("198.51.100.10", "2001:db8:2::10")
HOSTS = (("client", "lan0", LAN_VIPS), ("server", "wan0", WAN_VIPS))


class Office(Site):
    """The running lab and the TCP connections through it."""

    def all_goes_on(self):
        """Send full-size packets both ways over the old connections and over two new ones."""
        for server, vip in zip(SERVERS, WAN_VIPS, strict=True):
            assert self.connect(len(self._streams), "client", "server", server) == vip
        self.speak(20)
        for ends in self._streams.values():
            for sender, receiver in (ends, ends[::-1]) * 20:
                content = os.urandom(8000)
                sender.sendall(content)
                with receiver.makefile("rb") as stream:
                    assert stream.read(len(content)) == content

    def swap(self):
        target = self.backup()
        self.move(target, wait_s=30)
        assert self.holders() == [target]

    def switch(self, old, new):
        file = self.lab.config_file
        file.write_text(file.read_text().replace(f"own_mac: {old}", f"own_mac: {new}"))
        well("config", "apply", "--yes", "--force")

    @contextmanager
    def hosts_keeping_the_mac(self):
        macs = {port.device: port.mac for port in self.lab.topology.host(self.active()).ports}
        for host, device, vips in HOSTS:
            for vip in vips:
                on(host, f"ip neigh replace {vip} dev {device} lladdr {macs[device]}")
        try:
            yield
        finally:
            forget_neighbours()


def forget_neighbours():
    for host, device, _ in HOSTS:
        on(host, f"ip neigh flush dev {device} nud all")


def answers(host, address):
    return "yes" in on(host, f"ping -qc1 -W1 {address} >/dev/null && echo yes || true")


@pytest.fixture(scope="module")
def office(lab_alone, tmp_path_factory):
    folder = tmp_path_factory.mktemp("office")
    with own_lab(folder, MORE, cluster=OFFICE_FILE.read_text()) as lab, ExitStack() as stack:
        route_to_provider(lab)
        on("server", "sysctl -w net.ipv4.conf.wan0.arp_ignore=2")
        yield Office(lab, stack)


def test_the_filter_stops_the_virtual_mac_and_own_mac_gets_through(office):
    office.all_goes_on()
    filter_macs(office.lab.topology, office.gateways)
    forget_neighbours()
    assert not any(answers("client", address) for address in SERVERS)
    assert refused_frames()

    office.switch("[]", "[lan, wan]")
    filter_macs(office.lab.topology, office.gateways)
    office.all_goes_on()
    office.wait_healthy()
    assert refused_frames() == 0


def test_zones_anti_spoofing_and_the_fast_path_work(office):
    holder = office.active()
    for client, vip in zip(CLIENTS, WAN_VIPS, strict=True):
        on("server", f"ip route add {client} via {vip}")
        assert not answers("server", client)
        family = socket.AF_INET6 if ":" in vip else socket.AF_INET
        with entered("hafw-server"), socket.socket(family, socket.SOCK_DGRAM) as sender:
            sender.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
            sender.bind((client, 0))
            sender.sendto(b"", (vip, 9))
    counter = "nft list counter inet hafw_policy spoofed"
    wait_for("both are dropped", lambda: "packets 2 " in on(holder, counter))

    def fast_packets():
        office.all_goes_on()
        return office.syncd(holder).counters.get("fast_path_packets", 0)

    before = fast_packets()
    wait_for("the fast path forwards", lambda: fast_packets() > before)


def test_a_move_loses_nothing_for_hosts_that_ignore_announcements(office):
    with office.hosts_keeping_the_mac():
        office.swap()
        office.all_goes_on()
    office.all_goes_on()
    assert refused_frames() == 0


def test_such_a_host_holds_up_a_drain(office):
    drained = office.active()
    with office.hosts_keeping_the_mac():
        pings = office.lab.spawn("client", ["ping", "-qi0.2", "-w90", SERVERS[0]])
        done = hafwctl("node", "drain", drained, "--yes", "--wait", "8")
        pings.kill()
        pings.wait()
    assert (done.returncode, "hosts on" in done.stderr) == (1, True), done.stderr
    well("node", "drain", drained, "--yes")
    well("node", "online", drained)
    office.all_goes_on()


def test_a_power_cut_and_a_move_back_after_the_boot(office):
    office.wait_healthy()
    lost = office.active()
    office.lab.silence(lost)
    office.lab.power_off(lost)
    office.all_goes_on()
    office.heal(60)
    office.swap()
    office.all_goes_on()
    office.wait_healthy()
    assert refused_frames() == 0


def test_the_return_to_the_virtual_mac(office):
    filter_macs(office.lab.topology, ())
    office.switch("[lan, wan]", "[]")
    office.all_goes_on()

    def entries():
        return [on(host, f"ip neigh show {vip}") for host, _, vips in HOSTS for vip in vips]

    # The announcements keep to the budget of ARP, and the card's MAC works meanwhile.
    wait_for(entries, lambda: all("00:00:5e:00:01:01" in entry for entry in entries()))
    office.all_goes_on()
    office.wait_healthy()
