"""Test that a flush of the whole nftables ruleset neither ends a connection nor lets one in."""

import os
import select
import socket
from contextlib import closing

import pytest

from hafw.base.errors import KernelError
from hafw.base.flow import HANDOVER_MARK, OPEN_MARK
from hafw.kernel.netns import entered
from hafw.kernel.nft.foreign_chains import foreign_base_chains
from hafw.kernel.nft.nat_anchor import ANCHOR_TABLE, create_nat_anchor
from hafw.kernel.nft.tables import inet_table_exists
from tests.support.network import FORWARDING, Port, batch, cable, inside, ip, namespaces, sysctl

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


@pytest.fixture
def spaces():
    with namespaces(CLIENT, GATEWAY, SERVER):
        for space, device, four, six in ENDS:
            cable(
                Port(GATEWAY, device, [f"{four}.1/24", f"{six}1/64"]),
                Port(space, "e0", [f"{four}.2/24", f"{six}2/64"]),
            )
            batch(space, f"route add default via {four}.1", f"route add default via {six}1")
        sysctl(GATEWAY, *FORWARDING)
        inside(GATEWAY, "nft", "-f", "-", stdin=DNAT)
        yield


@pytest.mark.parametrize(
    ("vip", "inner"), [("192.0.2.1", "198.51.100.2"), ("2001:db8:1::1", "2001:db8:2::2")]
)
def test_an_established_connection_outlives_a_flush(spaces, vip, inner):
    with entered(GATEWAY):
        anchor = create_nat_anchor()
    family = socket.AF_INET6 if ":" in vip else socket.AF_INET
    with entered(SERVER):
        listening = socket.create_server((inner, 80), family=family)
    with entered(CLIENT):
        client = socket.create_connection((vip, 80), ANSWER_S)
    server, _ = listening.accept()
    with closing(anchor), listening, client, server:
        server.settimeout(ANSWER_S)
        inside(GATEWAY, "nft", "flush ruleset")
        for _ in range(3):
            client.send(b"ask")
            assert server.recv(3) == b"ask"
            server.send(b"answer")
            assert client.recv(6) == b"answer"


def passes(inner, *, as_replica=False):
    """Return True if the first datagram of a flow reaches the server."""
    family = socket.AF_INET6 if ":" in inner else socket.AF_INET
    with entered(SERVER):
        server = socket.socket(family, socket.SOCK_DGRAM)
    with entered(CLIENT):
        client = socket.socket(family, socket.SOCK_DGRAM)
    with server, client:
        server.bind((inner, 0))
        client.connect(server.getsockname())
        if as_replica:
            (source, sport, *_), dport = client.getsockname(), server.getsockname()[1]
            ends = f"-s {source} -d {inner} --sport {sport} --dport {dport}"
            inside(GATEWAY, "sh", "-c", f"conntrack -I -p udp {ends} -t 60")
        client.send(b"new")
        return bool(select.select([server], [], [], ANSWER_S)[0])


def set_in_prerouting(statement):
    chain = f"chain c {{ type filter hook prerouting priority -190; {statement}; }}"
    inside(GATEWAY, "nft", "-f", "-", stdin=f"flush ruleset\ntable inet other {{ {chain}; }}\n")


@pytest.mark.parametrize("inner", ["198.51.100.2", "2001:db8:2::2"])
def test_a_flush_lets_no_new_flow_in_through_a_groups_interface(spaces, inner):
    mac = "00:00:5e:00:01:01"
    ip(GATEWAY, f"link add hv1-lan link c0 address {mac} up type macvlan")
    ip(GATEWAY, "addr add 192.0.2.254/32 dev hv1-lan")
    sysctl(GATEWAY, "net.ipv4.conf.all.rp_filter=0", "net.ipv4.conf.hv1-lan.rp_filter=0")
    for router in ("192.0.2.1", "2001:db8:1::1"):
        ip(CLIENT, f"neighbour replace {router} lladdr {mac} dev e0")
    with entered(GATEWAY):
        anchor = create_nat_anchor()
    with anchor:
        set_in_prerouting("ct mark set 0x10410000")  # As the policy's chain first_packets does.
        assert passes(inner)
        inside(GATEWAY, "nft", "flush ruleset")
        assert not passes(inner)


@pytest.mark.parametrize(
    ("mark", "inner"), [(OPEN_MARK, "198.51.100.2"), (HANDOVER_MARK, "2001:db8:2::2")]
)
def test_a_new_flow_that_still_has_the_gates_mark_is_not_forwarded(spaces, mark, inner):
    with entered(GATEWAY):
        anchor = create_nat_anchor()
    with anchor:
        assert passes(inner)
        set_in_prerouting(f"meta mark set {mark}")
        assert not passes(inner)
        assert passes(inner, as_replica=True)


@pytest.mark.parametrize("inner", ["198.51.100.2", "2001:db8:2::2"])
def test_the_outer_packet_of_a_tunnel_may_have_the_inner_ones_mark(spaces, inner):
    """A marked socket stands in for ESP, which some kernels lack. See tests/vm/ipsec_story.py."""
    family = socket.AF_INET6 if ":" in inner else socket.AF_INET
    with entered(SERVER):
        server = socket.socket(family, socket.SOCK_DGRAM)
    with entered(GATEWAY):
        anchor = create_nat_anchor()
        tunnel = socket.socket(family, socket.SOCK_DGRAM)
    with anchor, server, tunnel:
        server.bind((inner, 0))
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
