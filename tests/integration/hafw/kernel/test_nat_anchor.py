"""Test that a flush of the whole nftables ruleset neither ends a connection nor lets one in."""

import os
import select
import socket
import subprocess
from contextlib import closing

import pytest

from hafw.errors import KernelError
from hafw.flow import HANDOVER_MARK, OPEN_MARK
from hafw.kernel.netns import entered
from hafw.kernel.nft.foreign_chains import foreign_base_chains
from hafw.kernel.nft.nat_anchor import ANCHOR_TABLE, create_nat_anchor
from hafw.kernel.nft.tables import inet_table_exists

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]
CLIENT, GATEWAY, SERVER = (f"hafw-t-nat-{end}{os.getpid()}" for end in "cgs")
DNAT = """
table inet nat {
  chain pre {
    type nat hook prerouting priority -100
    ip daddr 192.0.2.1 tcp dport 80 dnat ip to 198.51.100.2
    ip6 daddr 2001:db8:1::1 tcp dport 80 dnat ip6 to 2001:db8:2::2
  }
}
"""
ENDS = ((CLIENT, "c0", "192.0.2", "2001:db8:1::"), (SERVER, "s0", "198.51.100", "2001:db8:2::"))
ANSWER_S = 3.0


def run(space, words, read=""):
    argv = ["ip", "netns", "exec", space, *words.split()]
    subprocess.run(argv, check=True, capture_output=True, text=True, input=read)


@pytest.fixture
def spaces():
    names = (CLIENT, GATEWAY, SERVER)
    try:
        for name in names:
            subprocess.run(["ip", "netns", "add", name], check=True)
            # A router finds no neighbour while its link-local address is tentative.
            run(name, "sysctl -w net.ipv6.conf.default.accept_dad=0")
        for space, device, four, six in ENDS:
            run(GATEWAY, f"ip link add {device} type veth peer name e0 netns {space}")
            for where, at, octet in ((GATEWAY, device, 1), (space, "e0", 2)):
                run(where, f"ip addr add {four}.{octet}/24 dev {at}")
                run(where, f"ip addr add {six}{octet}/64 dev {at} nodad")
                run(where, f"ip link set {at} up")
            run(space, f"ip route add default via {four}.1")
            run(space, f"ip -6 route add default via {six}1")
        run(GATEWAY, "sysctl -w net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1")
        run(GATEWAY, "nft -f -", read=DNAT)
        yield
    finally:
        for name in names:
            subprocess.run(["ip", "netns", "del", name], check=False, capture_output=True)


@pytest.mark.parametrize(
    ("vip", "inside"), [("192.0.2.1", "198.51.100.2"), ("2001:db8:1::1", "2001:db8:2::2")]
)
def test_an_established_connection_outlives_a_flush(spaces, vip, inside):
    with entered(GATEWAY):
        anchor = create_nat_anchor()
    family = socket.AF_INET6 if ":" in vip else socket.AF_INET
    with entered(SERVER):
        listening = socket.create_server((inside, 80), family=family)
    with entered(CLIENT):
        client = socket.create_connection((vip, 80), ANSWER_S)
    server, _ = listening.accept()
    with closing(anchor), listening, client, server:
        server.settimeout(ANSWER_S)
        run(GATEWAY, "nft flush ruleset")
        for _ in range(3):
            client.send(b"ask")
            assert server.recv(3) == b"ask"
            server.send(b"answer")
            assert client.recv(6) == b"answer"


def passes(inside, *, as_replica=False):
    """Return True if the first datagram of a flow reaches the server."""
    family = socket.AF_INET6 if ":" in inside else socket.AF_INET
    with entered(SERVER):
        server = socket.socket(family, socket.SOCK_DGRAM)
    with entered(CLIENT):
        client = socket.socket(family, socket.SOCK_DGRAM)
    with server, client:
        server.bind((inside, 0))
        client.connect(server.getsockname())
        if as_replica:
            (source, sport, *_), dport = client.getsockname(), server.getsockname()[1]
            ends = f"-s {source} -d {inside} --sport {sport} --dport {dport}"
            run(GATEWAY, f"conntrack -I -p udp {ends} -t 60")
        client.send(b"new")
        return bool(select.select([server], [], [], ANSWER_S)[0])


def set_in_prerouting(statement):
    chain = f"chain c {{ type filter hook prerouting priority -190; {statement}; }}"
    run(GATEWAY, "nft -f -", read=f"flush ruleset\ntable inet other {{ {chain}; }}\n")


@pytest.mark.parametrize("inside", ["198.51.100.2", "2001:db8:2::2"])
def test_a_flush_lets_no_new_flow_in_through_a_groups_interface(spaces, inside):
    mac = "00:00:5e:00:01:01"
    run(GATEWAY, f"ip link add hv1-lan link c0 address {mac} up type macvlan")
    run(GATEWAY, "ip addr add 192.0.2.254/32 dev hv1-lan")
    run(GATEWAY, "sysctl -w net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.hv1-lan.rp_filter=0")
    for router in ("192.0.2.1", "2001:db8:1::1"):
        run(CLIENT, f"ip neighbour replace {router} lladdr {mac} dev e0")
    with entered(GATEWAY):
        anchor = create_nat_anchor()
    with anchor:
        set_in_prerouting("ct mark set 0x10410000")  # As the policy's chain first_packets does.
        assert passes(inside)
        run(GATEWAY, "nft flush ruleset")
        assert not passes(inside)


@pytest.mark.parametrize(
    ("mark", "inside"), [(OPEN_MARK, "198.51.100.2"), (HANDOVER_MARK, "2001:db8:2::2")]
)
def test_a_new_flow_that_still_has_the_gates_mark_is_not_forwarded(spaces, mark, inside):
    with entered(GATEWAY):
        anchor = create_nat_anchor()
    with anchor:
        assert passes(inside)
        set_in_prerouting(f"meta mark set {mark}")
        assert not passes(inside)
        assert passes(inside, as_replica=True)


@pytest.mark.parametrize("inside", ["198.51.100.2", "2001:db8:2::2"])
def test_the_outer_packet_of_a_tunnel_may_have_the_inner_ones_mark(spaces, inside):
    """A marked socket stands in for ESP, which some kernels lack. See tests/vm/ipsec_story.py."""
    family = socket.AF_INET6 if ":" in inside else socket.AF_INET
    with entered(SERVER):
        server = socket.socket(family, socket.SOCK_DGRAM)
    with entered(GATEWAY):
        anchor = create_nat_anchor()
        tunnel = socket.socket(family, socket.SOCK_DGRAM)
    with anchor, server, tunnel:
        server.bind((inside, 0))
        server.settimeout(ANSWER_S)
        tunnel.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, OPEN_MARK)
        tunnel.sendto(b"outer", server.getsockname())
        assert server.recv(5) == b"outer"


def test_the_table_is_ours_and_goes_with_its_socket(spaces):
    with entered(GATEWAY):
        anchor = create_nat_anchor()
        assert inet_table_exists(ANCHOR_TABLE)
        assert foreign_base_chains(("nat", ANCHOR_TABLE)) == []
        with pytest.raises(KernelError, match=ANCHOR_TABLE):
            create_nat_anchor()
        anchor.close()
        assert not inet_table_exists(ANCHOR_TABLE)
        create_nat_anchor().close()
