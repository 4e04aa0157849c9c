"""Test that a deleted, renamed or unusable interface stops only its own segment."""

import socket
import subprocess

import pytest

from cluster.gate.attachment import attached, pinned_groups
from hafw.features.network.drift import DriftDetector
from hafw.features.network.node_setup import (
    SegmentSetupError,
    find_problems,
    prepare_node,
    teardown_node,
)
from hafw.kernel import sysctl
from tests.support.gate_env import GROUP, built_net
from tests.support.waiting import wait_5s

pytestmark = [pytest.mark.integration, pytest.mark.quick]
WAN = ("198.51.100.1/24", "2001:db8:2::1/64 nodad")
MISSING = "node gw1, segment wan: wan0 is missing"


@pytest.fixture(scope="module")
def spaces(tmp_path_factory):
    yield from built_net(tmp_path_factory)


def ip(net, *lines, force=False):
    command = net.command("gw1", "ip", "-force", "-batch", "-")
    subprocess.run(command, input="\n".join(lines), text=True, check=not force)


def plug_in(net):
    """Give gw1 a new wan0. Its other end is in the namespace of gw2, which plays a host."""
    ip(
        net,
        f"link add wan0 up type veth peer name far0 index 99 netns {net.namespace('gw2')}",
        *(f"addr add dev wan0 {address}" for address in WAN),
    )
    net.ip("gw2", "link set far0 up")


@pytest.fixture
def net(spaces):
    with spaces.inside("gw1"):
        ip(spaces, "link del wan0", "link del wan9", "link del br0", force=True)
        plug_in(spaces)
        yield spaces
        teardown_node(spaces.config, "gw1")


def virtual(net):
    lines = net.ip("gw1", "-br link show up type macvlan").splitlines()
    return {line.partition("@")[0] for line in lines}


@pytest.mark.parametrize("at_boot", [True, False])
def test_the_rest_is_set_up_and_the_segment_when_it_returns(net, at_boot):
    if not at_boot:
        prepare_node(net.config, "gw1")
    for _ in range(2):
        ip(net, "link del wan0")
        prepare_node(net.config, "gw1")
        assert find_problems(net.config, "gw1") == ([], [MISSING])
        assert virtual(net) == {"hv7-lan"}
        signs = DriftDetector(net.config, "gw1")
        assert not any(signs.changed() for _ in range(8))
        plug_in(net)
        prepare_node(net.config, "gw1")
        assert find_problems(net.config, "gw1") == ([], [])
        assert virtual(net) == {"hv7-lan", "hv7-wan"}
        assert attached(net.paths("gw1"), "hv7-wan", enforcing=True)


def test_a_group_without_any_interface_keeps_its_gate(net):
    prepare_node(net.config, "gw1")
    ip(net, "link del wan0", "link set lan0 name lan9")
    try:
        prepare_node(net.config, "gw1")
        assert virtual(net) == set()
        assert pinned_groups(net.paths("gw1")) == [GROUP]
    finally:
        ip(net, "link set lan9 name lan0")


def test_an_interface_that_takes_no_macvlan_stops_only_its_segment(net):
    ip(net, "link add br0 type bridge", "link set wan0 master br0")
    with pytest.raises(SegmentSetupError, match="interface wan0"):
        prepare_node(net.config, "gw1")
    assert virtual(net) == {"hv7-lan"}


def passes(net, source, target, address):
    """Return whether a datagram from one host reaches an address of another."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with net.inside(target):
        listener = socket.socket(family, socket.SOCK_DGRAM)
    with listener, net.inside(source), socket.socket(family, socket.SOCK_DGRAM) as sender:
        listener.bind((address, 0))
        listener.settimeout(0.2)
        sender.sendto(b"hi", listener.getsockname())
        try:
            return listener.recv(9) == b"hi"
        except TimeoutError:
            return False


def test_nothing_is_forwarded_through_a_renamed_interface(net):
    net.ip("gw2", "link set lan0 down")
    net.ip("gw2", "link set wan0 down")
    for host, device, four, six in (
        ("client", "eth0", "192.0.2.", "2001:db8:1::"),
        ("gw2", "far0", "198.51.100.", "2001:db8:2::"),
    ):
        net.ip(host, f"addr replace {four}10/24 dev {device}")
        net.ip(host, f"addr replace {six}10/64 dev {device} nodad")
        net.ip(host, f"route add default via {four}1")
        net.ip(host, f"route add default via {six}1")
    sysctl.enable_forwarding()
    ways = [("client", "gw2", at) for at in ("198.51.100.10", "2001:db8:2::10")]
    ways += [("gw2", "client", at) for at in ("192.0.2.10", "2001:db8:1::10")]
    prepare_node(net.config, "gw1")
    ip(net, "link set wan0 name wan9")
    wait_5s("the control passes", lambda: all(passes(net, *way) for way in ways))

    prepare_node(net.config, "gw1")
    to_repair, (missing, advice) = find_problems(net.config, "gw1")
    assert (to_repair, missing, virtual(net)) == ([], MISSING, {"hv7-lan"})
    assert "ip link set wan9 name wan0" in advice
    assert not any(passes(net, *way) for way in ways)
    assert passes(net, "gw2", "gw1", "198.51.100.1"), "the operator can still log in"

    ip(net, "link set wan9 name wan0")
    prepare_node(net.config, "gw1")
    assert find_problems(net.config, "gw1") == ([], [])
    wait_5s("all pass again", lambda: all(passes(net, *way) for way in ways))
