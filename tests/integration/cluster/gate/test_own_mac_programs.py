"""Test `own_mac` in two gateways' kernels, without daemons. Only the LAN has that mode."""

import errno
import socket
import struct
from contextlib import closing
from ipaddress import IPv4Address
from types import SimpleNamespace

import pytest
import structlog

from cluster.gate import own_mac
from hafw.base.errors import KernelError, RefusedError
from hafw.cli import run_alone
from hafw.config.attraction.virtual_mac import arp_frames
from hafw.config.load import parse_cluster
from hafw.features.network.node_setup import (
    SegmentSetupError,
    check_node,
    prepare_node,
    teardown_node,
)
from hafw.features.network.segment_options import SegmentOptions
from hafw.kernel import bpf
from hafw.kernel.device_list import index_of, is_up, mac_of
from hafw.kernel.nft.libnftables import Nftables
from hafw.policy.schema.addresses import mac_text
from hafw.tools.setup import vrid
from sync.conflict_listener import ConflictListener
from tests.support.gate_env import (
    CONFIG_TEXT,
    GROUP,
    LINK_LOCAL,
    MAC,
    VIP4,
    VIP6,
    Renewal,
    Sniffer,
    built_net,
)
from tests.support.waiting import wait_for

pytestmark = pytest.mark.integration
LOG = structlog.stdlib.get_logger()
VIPS = (VIP4, VIP6, LINK_LOCAL)
OWN_MAC = f"{CONFIG_TEXT}    own_mac: [lan]\n"


@pytest.fixture(scope="module")
def wires(tmp_path_factory):
    yield from built_net(tmp_path_factory)


@pytest.fixture
def net(wires):
    wires.config = parse_cluster(wires.file, OWN_MAC)
    with wires.prepared("gw1", "gw2"):
        yield wires
    wires.ip("client", "neigh flush dev eth0 nud all")


def octets(mac):
    return bytes.fromhex(mac.replace(":", ""))


def card(net, node):
    with net.inside(node):
        return mac_of("lan0")


def holding(net, node, **options):
    return Renewal(net.paths(node), ahead_ms=1900, **options)


def answers(net, address, wait_s=5.0):
    return net.ping(f"{address}%eth0" if address == LINK_LOCAL else address, wait_s=wait_s)


def wait_learnt(net, mac):
    wait_for(f"the client has {mac}", lambda: all(mac in net.neighbour(vip) for vip in VIPS))


def point_at(net, node, state, addresses=VIPS):
    for address in addresses:
        net.ip("client", f"neigh replace {address} dev eth0 lladdr {card(net, node)} nud {state}")


def relayed(net, node):
    return own_mac.MacTranslation(net.config, net.paths(node)).relayed()[GROUP, "lan"]


def repair(net, node):
    with net.inside(node):
        assert SegmentOptions(net.config, net.paths(node), LOG).repair() == ""


def programs():
    hooks = bpf.TCX_INGRESS, bpf.TCX_EGRESS
    return [bpf.query_tcx(index_of("lan0"), hook, "lan0") for hook in hooks]


def test_hosts_follow_the_holders_card_and_never_see_the_virtual_mac(net):
    with closing(Sniffer(net, "client", "eth0")) as wire:
        with holding(net, "gw1"):
            assert all(answers(net, vip) for vip in VIPS)
            wait_learnt(net, card(net, "gw1"))
        with holding(net, "gw2"):
            net.announce("gw2")
            wait_learnt(net, card(net, "gw2"))
            assert all(answers(net, vip) for vip in VIPS)
            with net.inside("gw2"):  # A new interface sends MLD reports at once.
                net.ip("gw2", "link del hv7-lan")
                prepare_node(net.config, "gw2")
            assert all(answers(net, vip) for vip in VIPS)
        assert [frame for frame in wire.frames() if octets(MAC) in frame] == []


def test_a_daemon_on_the_groups_interface_sends_from_the_card(net):
    header = struct.pack("!B15x", 134)
    other_options = struct.pack("!BB30x", 3, 4) * 40
    with net.inside("client"):
        discovery = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
        dhcp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    with (
        discovery,
        dhcp,
        closing(Sniffer(net, "client", "eth0")) as wire,
        holding(net, "gw1"),
        net.inside("gw1"),
        socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as router,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server,
    ):
        advertisement = header + other_options + b"\1\1"
        router.sendto(advertisement + octets(MAC), ("ff02::1", 0, 0, index_of("hv7-lan")))
        discovery.settimeout(10)
        while (received := discovery.recv(2000))[0] != header[0]:  # The checksum is verified.
            pass
        assert received[4:] == advertisement[4:] + octets(mac_of("lan0"))

        dhcp.bind(("", 68))
        dhcp.settimeout(10)
        server.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"hv7-lan")
        server.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        for address in ("255.255.255.255", "192.0.2.10"):
            server.sendto(b"offer", (address, 68))
            assert dhcp.recvfrom(10)[1][0] == VIP4
        assert [frame for frame in wire.frames() if octets(MAC) in frame] == []


def test_a_closed_gate_answers_only_for_the_nodes_own_addresses(net):
    assert net.announce("gw1") == 0
    assert not any(answers(net, vip, 0.1) for vip in VIPS)
    assert not any("lladdr" in net.neighbour(vip) for vip in VIPS)
    point_at(net, "gw1", "probe")
    assert not any(answers(net, vip, 0.1) for vip in VIPS)
    assert not any("REACHABLE" in net.neighbour(vip) for vip in VIPS)
    assert answers(net, "192.0.2.1")
    assert answers(net, "2001:db8:1::1")


@pytest.mark.parametrize(("far", "vip"), [("198.51.100.9", VIP4), ("2001:db8:2::9", VIP6)])
def test_only_the_gate_decides_what_is_forwarded(net, far, vip):
    net.run("gw1", "sysctl", "-w", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
    net.ip("gw1", f"neigh replace {far} dev wan0 lladdr 02:00:00:00:00:09")
    net.ip("client", f"route replace {far} via {vip}")
    point_at(net, "gw1", "permanent", [vip])

    def is_forwarded():
        with closing(Sniffer(net, "gw1", "wan0p")) as wire:
            net.ping(far)
            return any(frame.startswith(octets("02:00:00:00:00:09")) for frame in wire.frames())

    with holding(net, "gw2"):
        net.announce("gw2")
        assert not is_forwarded()
    with holding(net, "gw1"):
        net.announce("gw1")
        wait_for("the holder forwards", is_forwarded)
    with holding(net, "gw1", announce=False):
        wait_for("it forwards during a handover", is_forwarded)
    assert not is_forwarded()


def test_a_backup_relays_packets_but_confirms_no_outdated_entry(net):
    point_at(net, "gw1", "permanent", [VIP4, VIP6])
    with holding(net, "gw2"):
        net.announce("gw2")
        assert answers(net, VIP4)
        assert answers(net, VIP6)
        assert relayed(net, "gw1") == 2
        point_at(net, "gw1", "probe")
        assert answers(net, "192.0.2.1")
        assert relayed(net, "gw1") == 2


def test_a_backup_relays_nothing_from_a_mac_that_the_ruleset_names(net):
    def load(elements):
        ruleset = (
            "table inet hafw_policy; delete table inet hafw_policy; table inet hafw_policy; "
            f"add set inet hafw_policy s {{ type ether_addr; flags interval; {elements} }}"
        )
        with net.inside("gw1"), Nftables() as nft:
            nft.text_cmd(ruleset, "the test's set")
        repair(net, "gw1")

    with net.inside("client"):
        client = int.from_bytes(octets(mac_of("eth0")))
    point_at(net, "gw1", "permanent", [VIP4])
    with holding(net, "gw2"):
        net.announce("gw2")
        try:
            for first, last, is_relayed in ((-2, -1, True), (-1, 1, False), (1, 1 << 17, False)):
                load(f"elements = {{ {mac_text(client + first)}-{mac_text(client + last)} }};")
                assert answers(net, VIP4, 5.0 if is_relayed else 0.3) == is_relayed
        finally:
            load("")
        assert answers(net, VIP4)


def test_two_backups_do_not_pass_a_packet_back_and_forth(net):
    with net.inside("client"), socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as sender:
        for node in ("gw1", "gw2"):
            sender.sendto(arp_frames(card(net, node), IPv4Address(VIP4))[0], ("eth0", 0))
    assert answers(net, "192.0.2.1")  # The switch learns the true ports again.
    assert answers(net, "192.0.2.2")
    point_at(net, "gw1", "permanent", [VIP4])
    assert not answers(net, VIP4, 0.2)
    assert (relayed(net, "gw1"), relayed(net, "gw2")) == (1, 0)


def test_new_addresses_and_a_new_mac_are_followed(net):
    added = ("192.0.2.77", "2001:db8:1::77")
    for address in added:
        net.ip("gw2", f"address add {address} dev lan0")
    repair(net, "gw2")
    assert all(answers(net, address) for address in added)
    with holding(net, "gw1"):
        assert all(answers(net, vip) for vip in VIPS)
        net.ip("gw1", "link set lan0 address 02:00:00:00:00:77")
        repair(net, "gw1")
        wait_learnt(net, "02:00:00:00:00:77")


def test_a_proxied_host_has_the_holders_mac(net):
    hosts = ("192.0.2.50", "2001:db8:1::50")
    entries = ", ".join(f'{{address: "{host}", segment: wan, answer_on: lan}}' for host in hosts)
    net.config = parse_cluster(net.file, f"{OWN_MAC}    proxy_arp: [{entries}]\n")
    net.run("gw1", "sysctl", "-w", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
    repair(net, "gw1")
    with holding(net, "gw1"):
        point_at(net, "gw1", "probe", hosts)
        wait_for("answers", lambda: all("REACHABLE" in net.neighbour(host) for host in hosts))
        wait_for("the MAC", lambda: all(card(net, "gw1") in net.neighbour(host) for host in hosts))


def test_the_mode_changes_on_a_holder_and_leaves_nothing_behind(net):
    virtual = parse_cluster(net.file, CONFIG_TEXT)
    with net.inside("gw1"):
        with holding(net, "gw1"):
            assert all(answers(net, vip) for vip in VIPS)
            for config, mac in ((virtual, MAC), (net.config, mac_of("lan0"))):
                assert len(check_node(config, "gw1")) == 1
                prepare_node(config, "gw1")
                wait_learnt(net, mac)
                assert check_node(config, "gw1") == []
        attached = programs()
        repair(net, "gw1")
        assert (prepare_node(net.config, "gw1"), programs()) == ([], attached)
        teardown_node(net.config, "gw1")
        assert programs() == [[], []]


def test_the_groups_interface_is_down_while_the_programs_are_refused(net, monkeypatch):
    def refuse(*_arguments, **_options):
        raise KernelError(errno.ENOMEM, "a BPF program", "own_mac")

    with net.inside("gw1"):
        bpf.tcx_remove_named("hafw_om_", index_of("lan0"), "lan0", bpf.TCX_EGRESS)
        monkeypatch.setattr(own_mac, "load_compiled", refuse)
        with pytest.raises(SegmentSetupError):
            prepare_node(net.config, "gw1")
        assert (is_up("hv7-lan"), is_up("hv7-wan")) == (False, True)
        monkeypatch.undo()
        prepare_node(net.config, "gw1")
        assert is_up("hv7-lan")


def test_a_gateway_may_not_run_alone_beside_a_holder(net, monkeypatch):
    bind_tap = vrid.bind_tap

    def bind_and_announce(*arguments):
        is_bound = bind_tap(*arguments)
        with holding(net, "gw2"):
            net.announce("gw2")
        return is_bound

    monkeypatch.setattr(run_alone, "node_namespace", lambda name, _paths: net.inside(name))
    run_alone._listen(net.config, "gw1", 0.1)
    monkeypatch.setattr(vrid, "bind_tap", bind_and_announce)
    with pytest.raises(RefusedError):
        run_alone._listen(net.config, "gw1", 0.5)


def test_only_a_stranger_with_a_vip_is_a_conflict(net, monkeypatch):
    with net.inside("gw1"), closing(ConflictListener(net.config, "gw1")) as listener:
        listener.poll({}, now=0)
        with holding(net, "gw2"):
            net.announce("gw2")
        with holding(net, "gw1"):
            with monkeypatch.context() as patch:  # Other segments' taps use up these turns.
                patch.setattr(listener, "_readable", SimpleNamespace(poll=lambda *_: []))
                listener.poll({GROUP: 1}, now=1)
            net.ip("sw", "link set gw1 type bridge_slave hairpin on")
            net.announce("gw1")
            net.ip("sw", "link set gw1 type bridge_slave hairpin off")
            listener.poll({GROUP: 1}, now=3)
            assert listener.counters["conflict_frames_read"]
            assert listener.conditions() == []

            net.ip("client", f"address add {VIP4} dev eth0")
            net.ip("client", f"address add {VIP6} dev eth0 nodad")

            def found():
                listener.poll({GROUP: 1}, now=40)
                return [(found.code, found.fields["count"]) for found in listener.conditions()]

            try:
                wait_for(found, lambda: found() == [("vip_conflict", 1)])
            finally:
                net.ip("client", f"address del {VIP4}/32 dev eth0")
                net.ip("client", f"address del {VIP6}/128 dev eth0")
