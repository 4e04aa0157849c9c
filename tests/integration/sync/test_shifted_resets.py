"""Test a server's resets on adopted connections while the gateways have a `synproxy` rule."""

from __future__ import annotations

import socket
import struct
from contextlib import ExitStack

import pytest

from hafw.kernel.netns import entered
from tests.support.ct_traffic import both_ways
from tests.support.helper_fixture import FAMILY, OUTSIDE, dial, helper_world, listener
from tests.support.network import inside
from tests.support.policy_namespaces import tcp_segment
from tests.support.waiting import wait_for

pytestmark = pytest.mark.integration
RST = 0x04
UNRELATED_RULE = """
table inet proxy {
  chain answer {
    type filter hook forward priority -5;
    tcp dport 80 ct state invalid synproxy mss 1460 wscale 7 timestamp sack-perm
  }
}
"""


@pytest.fixture(scope="module")
def adopted():
    """Yield the world, and for each IP version three connections that gw2 has taken over."""
    with helper_world() as world, ExitStack() as stack:
        inside(world.cluster[2].space, "nft", "-f", "-", stdin=UNRELATED_RULE)
        pairs: dict[int, list[tuple[socket.socket, socket.socket]]] = {4: [], 6: []}
        for version, address in OUTSIDE.items():
            waiting = listener(world.outside, version, address, 8080, socket.SOCK_STREAM)
            stack.enter_context(waiting)
            for _ in range(3):
                client = stack.enter_context(dial(world.inside, version, address, 8080))
                server = stack.enter_context(waiting.accept()[0])
                server.settimeout(5)
                pairs[version].append((client, server))
        world.replicated()
        world.power_cut()
        world.cluster[2].wait_synced()
        world.passed(2)
        yield world, pairs


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize("is_busy", [False, True], ids=["idle", "busy"])
def test_the_client_gets_the_servers_reset(adopted, version, is_busy):
    _, pairs = adopted
    client, server = pairs[version].pop()
    if is_busy:
        both_ways(client, server, 10_000)
    server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    server.close()
    with pytest.raises(ConnectionResetError):
        client.recv(1)


@pytest.mark.parametrize("version", [4, 6])
def test_a_connection_survives_stray_resets(adopted, version):
    world, pairs = adopted
    client, server = pairs[version].pop()
    before = world.cluster[2].counter("closings_undone")
    vip, port = server.getpeername()[:2]
    with entered(world.outside):
        raw = socket.socket(FAMILY[version], socket.SOCK_RAW, socket.IPPROTO_TCP)
    with raw:
        raw.bind((OUTSIDE[version], 0))
        for seq in (0x12345678, 0x23456789):
            segment = tcp_segment(version, OUTSIDE[version], vip, 8080, port, RST, (seq, 0))
            raw.sendto(segment, (vip, 0))
    wait_for("it is reopened", lambda: world.cluster[2].counter("closings_undone") > before)
    both_ways(client, server, 100_000)
