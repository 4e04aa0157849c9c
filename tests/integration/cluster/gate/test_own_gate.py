"""Test that a daemon bound to a VIP can send only while its node is ACTIVE."""

import socket

import pytest

from cluster.gate.deadlines import GateReader, GateWriter
from cluster.gate.own_packets import own_gate_is_right
from hafw.features.network.node_setup import check_node, prepare_node, vips_of
from tests.support.gate_env import GROUP, VIP4, VIP6, built_net, now_ns

pytestmark = [pytest.mark.integration, pytest.mark.quick]
OWN = {VIP4: "192.0.2.1", VIP6: "2001:db8:1::1"}
FAR = {VIP4: "192.0.2.10", VIP6: "2001:db8:1::10"}
S = 1_000_000_000


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    for made in built_net(tmp_path_factory):
        with made.prepared("gw1"):
            yield made


def says(net, source, far):
    """Return True if a datagram from `source` on gw1 reaches `far`, on the client or on gw1."""
    family = socket.AF_INET6 if ":" in source else socket.AF_INET
    host = "gw1" if far == source else "client"
    with net.inside(host):
        ear = socket.socket(family, socket.SOCK_DGRAM)
    with net.inside("gw1"):
        mouth = socket.socket(family, socket.SOCK_DGRAM)
    with ear, mouth:
        ear.bind((far, 0))
        ear.settimeout(1)
        mouth.bind((source, 0))
        try:
            mouth.sendto(b"dial", ear.getsockname())
        except PermissionError:  # The sender gets this error if the output hook drops it.
            return False
        return ear.recv(9) == b"dial"


@pytest.mark.parametrize("vip", [VIP4, VIP6])
def test_only_an_open_gate_lets_a_vip_speak(net, vip):
    with net.inside("gw1"):
        assert check_node(net.config, "gw1") == []
        gate = GateWriter.open(net.paths("gw1"))
    try:
        gate.store(GROUP, announce_ns=0, accept_ns=0)
        assert not says(net, vip, FAR[vip])
        assert says(net, OWN[vip], FAR[vip]), "a standby speaks for itself"
        assert says(net, vip, vip), "a health check of the own VIP stays on the node"
        gate.store(GROUP, announce_ns=now_ns() + S, accept_ns=now_ns() + S)
        assert says(net, vip, FAR[vip])
        gate.store(GROUP, announce_ns=now_ns() - 1, accept_ns=now_ns() - 1)
        assert not says(net, vip, FAR[vip]), "nobody needs to shut it"
    finally:
        gate.close()


def test_what_was_taken_away_is_missed_and_put_back(net):
    paths = net.paths("gw1")
    with net.inside("gw1"):
        (paths.bpf / "own-6").unlink()
        assert check_node(net.config, "gw1") == [
            "what this node sends itself with a VIP's address is not gated"
        ]
        assert prepare_node(net.config, "gw1") == [
            "gated what this node sends itself with a VIP's address"
        ]
        vips = vips_of(net.config, "gw1")
        assert own_gate_is_right(paths, vips)
        assert not own_gate_is_right(paths, dict(list(vips.items())[1:]))
        GateReader.open(paths).close()
