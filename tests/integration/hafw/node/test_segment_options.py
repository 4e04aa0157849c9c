"""Test proxy ARP, the source MAC and `active_only` devices in one gateway's kernel, without
daemons.
"""

import asyncio
import socket
from contextlib import closing, contextmanager
from ipaddress import ip_address

import pytest
import structlog
from ruamel.yaml import YAML

from cluster.gate.deadlines import GateWriter
from cluster.gate.source_mac import map_entries, program_loader, wanted_source_macs
from hafw.config.model import ClusterConfig
from hafw.features.network import group_devices
from hafw.features.network.node_setup import prepare_node, teardown_node
from hafw.features.network.segment_options import SegmentOptions
from hafw.kernel import bpf
from hafw.kernel.device_list import read_devices
from hafw.status.host import HostReader
from tests.support.booted_lab import added
from tests.support.gate_env import CONFIG_TEXT, GROUP, MAC, Renewal, built_net, now_ns

pytestmark = pytest.mark.integration
OWN, OTHER, SECOND_MAC = "02:00:00:00:00:01", "02:00:00:00:00:02", "00:00:5e:00:01:08"
LOG = structlog.stdlib.get_logger()


@pytest.fixture
def net(tmp_path_factory):
    for made in built_net(tmp_path_factory):
        with made.prepared("gw1"), made.inside("gw1"):
            yield made


def cluster(more=None, **keys):
    whole = added(YAML(typ="safe").load(CONFIG_TEXT), {"groups": {"main": keys}})
    return ClusterConfig.model_validate(added(whole, more or {}))


def hosts(*addresses):
    return [{"address": at, "segment": "lan", "answer_on": "wan"} for at in addresses]


def repair(net, config):
    return SegmentOptions(config, net.paths("gw1"), LOG).repair()


def proxied(net):
    """Return the addresses of the proxy entries, and those of the host routes with a metric."""
    routes = "ip -4 route show metric 141; ip -6 route show metric 141"
    return [
        sorted(line.split()[0] for line in net.run("gw1", "sh", "-c", script).stdout.splitlines())
        for script in ("ip neigh show proxy", routes)
    ]


def programs(device):
    return [at for at, _ in bpf.query_tcx(socket.if_nametoindex(device), 47, device)]


def test_each_change_leaves_only_what_is_configured(net):
    foreign = "198.51.100.99"
    net.ip("gw1", f"neigh add proxy {foreign} dev hv7-wan")
    net.ip("gw1", "route add 2001:db8:2::50 dev lan0")
    for addresses, segments in (
        (["198.51.100.50", "2001:db8:2::50"], ["wan"]),
        (["198.51.100.51", "2001:db8:2::50"], ["lan", "wan"]),
        ([], []),
        (["198.51.100.50", "2001:db8:2::51"], ["lan"]),
    ):
        config = cluster(proxy_arp=hosts(*addresses), send_from_virtual_mac=segments)
        assert repair(net, config) == ""
        assert proxied(net) == [sorted([foreign, *addresses]), addresses]
        attached = {name: programs(f"{name}0") for name in ("lan", "wan")}
        assert [len(ids) for ids in attached.values()] == [1, 1]
        assert repair(net, config) == ""
        assert attached == {name: programs(f"{name}0") for name in attached}
    net.ip("gw1", f"link set lan0 address {OTHER}")
    assert repair(net, config) == ""
    assert len(programs("lan0")) == 1
    assert programs("lan0") != attached["lan"]
    teardown_node(config, "gw1")
    assert (proxied(net), programs("lan0")) == ([[], []], [])
    assert net.run("gw1", "ip", "-6", "route", "show", "2001:db8:2::50").stdout


def test_a_refusal_is_reported_and_stops_nothing_else(net):
    net.run("gw1", "sysctl", "-w", "net.ipv6.conf.lan0.disable_ipv6=1")
    config = cluster(proxy_arp=hosts("2001:db8:2::50", "198.51.100.50"))
    options = SegmentOptions(config, net.paths("gw1"), LOG)
    asyncio.run(options.reconcile())
    assert [at.code for at in options.conditions()] == ["device_setup_failed"]
    assert proxied(net)[1] == ["198.51.100.50"]
    prepare_node(config, "gw1")
    asyncio.run(options.reconcile())
    assert options.conditions() == []


def frame(source, mac=OWN, to=OTHER, destination=None):
    address = ip_address(source)
    ends = address.packed + ip_address(destination or source).packed
    head = bytes.fromhex((to + mac).replace(":", ""))
    if address.version == 4:
        return head + b"\x08\x00\x45" + bytes(11) + ends + bytes(30)
    return head + b"\x86\xdd\x60" + bytes(7) + ends + bytes(30)


@contextmanager
def wan_program(net, config):
    """Yield the gate, and the program that gw1 would attach on the WAN."""
    settings, paths = wanted_source_macs(config, "gw1")["wan0"], net.paths("gw1")
    with (
        closing(GateWriter.open(paths)) as gate,
        program_loader(paths, map_entries(settings.senders, read_devices())) as load,
        bpf.closing(load("hafw_as_test", constants=settings.constants(OWN))) as fd,
    ):
        yield gate, fd


@pytest.mark.parametrize(("listed", "mac"), [([], OWN), (["wan"], MAC)])
def test_another_gateway_gets_the_virtual_mac_only_where_it_is_required(net, listed, mac):
    with wan_program(net, cluster(send_from_virtual_mac=listed)) as (gate, fd):
        until = now_ns() + 2 * 10**9
        gate.store(GROUP, announce_ns=until, accept_ns=until)
        for vip, peer in (("198.51.100.254", "198.51.100.2"), ("2001:db8:2::fe", "2001:db8:2::2")):
            sent = bpf.run_program(fd, frame(vip, destination=peer)).frame
            assert sent == frame(vip, mac, destination=peer)


def test_a_segment_with_own_mac_gets_no_program():
    assert list(wanted_source_macs(cluster(own_mac=["wan"]), "gw1")) == ["lan0"]


def test_only_an_open_gate_lets_a_frame_have_its_groups_mac(net):
    order = ["gw1", "gw2"]
    second = {"index": 15, "vrid": 8, "order": order, "vips": {"wan": ["198.51.100.253"]}}
    third = {"index": 1, "vrid": 9, "order": order, "vips": {"wan": ["198.51.100.252"]}}
    groups = {"second": second, "third": third | {"order": ["gw2"]}}
    config = cluster({"groups": groups}, proxy_arp=hosts("198.51.100.50"))
    senders = {
        "198.51.100.254": (GROUP, MAC),
        "2001:db8:2::fe": (GROUP, MAC),
        "198.51.100.50": (GROUP, MAC),
        "198.51.100.253": (15, SECOND_MAC),
        "198.51.100.252": (1, OWN),
        "198.51.100.1": (0, OWN),
        "fe80::9": (0, OWN),  # In a test run every frame has a socket, like the node's own.
    }
    with wan_program(net, config) as (gate, fd):
        for held in ((), (GROUP,), (15,), (1, GROUP, 15)):
            for source, (group, mac) in senders.items():
                for index in (1, GROUP, 15):
                    until = now_ns() + 2 * 10**9
                    gate.store(index, announce_ns=until * (index in held), accept_ns=until)
                sent = bpf.run_program(fd, frame(source)).frame
                assert sent == frame(source, mac if group in held else OWN), (source, held)
                for other in (frame(source, mac=OTHER), frame(source, to="01:00:5e:00:00:01")):
                    assert bpf.run_program(fd, other).frame == other


def test_an_active_only_device_is_reported_once_it_contradicts_the_role(net, monkeypatch):
    config = cluster(
        {"devices": {"isp": {"device": "isp0", "group": "main", "active_only": True}}}
    )
    devices = group_devices.GroupDevices(config, "gw1", net.paths("gw1"), LOG)

    def codes(command=""):
        if command:
            net.ip("gw1", command)
        asyncio.run(devices.reconcile())
        return [at.code for at in devices.conditions()]

    routes = HostReader(config, None, "gw1").read().routes
    with Renewal(net.paths("gw1"), ahead_ms=1900):
        assert codes() == []
        monkeypatch.setattr(group_devices, "SETTLE_S", 0)
        assert codes() == ["active_device_unusable"]
        assert codes("link add isp0 link wan0 up type macvlan") == ["active_device_unusable"]
        assert codes("address add 100.64.0.2/24 dev isp0") == []
        net.ip("gw1", "route add 100.65.0.0/24 via 100.64.0.1")
        assert HostReader(config, None, "gw1").read().routes == routes
    assert codes() == ["backup_device_up"]
    assert codes("link set isp0 down") == []
    assert codes("link del isp0") == []
