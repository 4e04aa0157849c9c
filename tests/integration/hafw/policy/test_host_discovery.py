"""Test what a gateway learns about a host by asking, without entries in its neighbour table."""

import socket
from contextlib import closing, contextmanager, suppress
from ipaddress import ip_address
from socket import AF_PACKET, SOCK_RAW

import pytest

from hafw.base.frames import ARP_END, ARP_TARGET, is_arp
from hafw.config.load import load_cluster
from hafw.kernel import netns
from hafw.kernel.neighbours.hosts import ASKED_MAX, Neighbours
from sync.conntrack.table import LocalConntrackTable
from tests.support.network import ip
from tests.support.policy_namespaces import CLIENT

pytestmark = pytest.mark.integration
ALL = socket.htons(3)
HOST = ip_address(CLIENT[4]).packed


@contextmanager
def asking(site):
    ip(site.gateway, "neighbour flush all")
    with netns.entered(netns.path_of(site.gateway)):
        neighbours = Neighbours()
        with closing(LocalConntrackTable()) as table:
            neighbours.add(table.network())
        yield neighbours, load_cluster(site.cluster)


def lacks_ipv6(site, host):
    with asking(site) as (neighbours, config):
        return neighbours.lack_ipv6(config, "gw1", [host])


def stale_entry(neighbours, config, address):
    """Give the client's MAC a further address in the tables, and return both."""
    neighbours.ask(config, "gw1", [HOST])
    packed = ip_address(address).packed
    neighbours.macs[packed] = neighbours.macs[HOST]
    return packed, neighbours.macs[HOST]


@pytest.mark.parametrize("source", ["table", "lease"])
@pytest.mark.parametrize("answers", [False, True])
def test_another_address_of_a_mac_counts_only_if_it_answers(site, source, answers):
    address = "192.0.2.77" if answers else "192.0.2.79"
    ip(site.client, "address replace 192.0.2.77/24 dev eth0")
    with asking(site) as (neighbours, config):
        other, mac = stale_entry(neighbours, config, address)
        leases = {other: neighbours.macs.pop(other)} if source == "lease" else {}
        assert neighbours.confirm(config, "gw1", [HOST], leases) == []
        assert bool(neighbours.why_router(mac)) == answers


def test_a_stale_address_does_not_make_a_named_mac_a_router(site):
    with asking(site) as (neighbours, config):
        _, mac = stale_entry(neighbours, config, "192.0.2.79")
        assert neighbours.why_router(mac)
        neighbours.confirm(config, "gw1", [], {}, macs=[mac])
        assert not neighbours.why_router(mac)


def test_a_silent_address_has_a_mac_only_by_its_lease(site):
    with asking(site) as (neighbours, config):
        silent, mac = stale_entry(neighbours, config, "192.0.2.78")
        neighbours.confirm(config, "gw1", [silent], {})
        assert silent not in neighbours.macs
        neighbours.confirm(config, "gw1", [silent], {silent: mac})
        assert neighbours.macs[silent] == mac


def test_a_range_is_not_scanned(site):
    addresses = [ip_address(f"192.0.2.{number}").packed for number in range(8, 128)]
    with asking(site) as (neighbours, config), socket.socket(AF_PACKET, SOCK_RAW, ALL) as wire:
        neighbours.ask(config, "gw1", [HOST])
        unasked = neighbours.confirm(config, "gw1", addresses, {})
        assert set(unasked) == set(addresses) - {HOST}
        assert HOST in neighbours.macs
        wire.setblocking(False)
        targets = set()
        with suppress(BlockingIOError):
            while frame := wire.recv(ARP_END):
                if is_arp(frame):
                    targets.add(frame[ARP_TARGET:])
        assert targets.intersection(addresses) == {HOST}


def test_an_address_beside_a_range_is_asked(site):
    addresses = [HOST, *(ip_address(f"192.0.2.{number}").packed for number in range(64, 96))]
    with asking(site) as (neighbours, config):
        neighbours.macs.pop(HOST, None)
        assert neighbours.confirm(config, "gw1", addresses, {}, singles={HOST}) == addresses[1:]
        assert HOST in neighbours.macs


def test_an_address_beside_a_range_of_known_hosts_is_asked(site):
    known = [ip_address(f"192.0.2.{number}").packed for number in range(64, 64 + ASKED_MAX)]
    with asking(site) as (neighbours, config):
        neighbours.macs.pop(HOST, None)
        leases = {address: b"\x02\x00" + address for address in known}
        assert not neighbours.confirm(config, "gw1", [*known, HOST], leases, singles={HOST})
        assert HOST in neighbours.macs


def test_only_a_host_that_answers_without_ipv6_lacks_it(site):
    assert not lacks_ipv6(site, ip_address("192.0.2.99").packed)
    assert not lacks_ipv6(site, HOST)
    ip(site.client, "address flush dev eth0 scope global to ::/0")
    assert lacks_ipv6(site, HOST)
