"""Test what a gateway learns about a host by asking, without entries in its neighbour table."""

from contextlib import closing, contextmanager
from ipaddress import ip_address

import pytest

from hafw.config.load import load_cluster
from hafw.kernel import netns
from hafw.kernel.neighbours.hosts import Neighbours
from sync.conntrack.table import LocalConntrackTable
from tests.support.network import ip
from tests.support.policy_namespaces import CLIENT

pytestmark = pytest.mark.integration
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


def test_a_sweep_finds_the_other_addresses_of_a_mac(site):
    ip(site.client, "address add 192.0.2.77/24 dev eth0")
    with asking(site) as (neighbours, config):
        neighbours.ask(config, "gw1", [HOST])
        assert neighbours.why_router(neighbours.macs[HOST]) is None
        neighbours.sweep(config, "gw1", [HOST])
        assert neighbours.why_router(neighbours.macs[HOST])


def test_only_a_host_that_answers_without_ipv6_lacks_it(site):
    assert not lacks_ipv6(site, ip_address("192.0.2.99").packed)
    assert not lacks_ipv6(site, HOST)
    ip(site.client, "address flush dev eth0 scope global to ::/0")
    assert lacks_ipv6(site, HOST)
