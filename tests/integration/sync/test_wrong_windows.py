"""Test that a connection survives if the new holder's first guess of its TCP windows is wrong."""

import socket
import time
from contextlib import ExitStack, contextmanager

import pytest

from hafw.base.flow import TCP_FLAG_MAXACK_SET
from sync.groups.liberal import POLL_S
from sync.groups.table_pass import is_liberal
from tests.support.ct_traffic import both_ways
from tests.support.helper_fixture import OUTSIDE, dial, helper_world, inside, listener
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.system]
SEGMENTS = bytes(6000)


@contextmanager
def dropping(space, match):
    name = f"drop_{match}"
    chain = f"chain c {{ type filter hook prerouting priority raw; tcp {match} 8080 drop; }}"
    inside(space, "nft", f"table inet {name} {{ {chain}; }}")
    yield
    inside(space, "nft", f"delete table inet {name}")


@pytest.fixture
def connected():
    """Yield the gateways, and both ends of one replicated connection for each family."""
    with helper_world() as world, ExitStack() as stack:
        streams = []
        for version, address in OUTSIDE.items():
            with listener(world.outside, version, address, 8080, socket.SOCK_STREAM) as waiting:
                ends = dial(world.inside, version, address, 8080), waiting.accept()[0]
            for end in ends:
                stack.enter_context(end).settimeout(20)  # Retransmissions have backed off.
            streams.append(ends)
        world.replicated()
        yield world, streams


def test_a_retransmission_hides_data_that_the_old_holder_has_delivered(connected):
    world, streams = connected
    gw2 = world.cluster[2]

    def has_seen(side):
        return all(getattr(at.tcp, side) & TCP_FLAG_MAXACK_SET for at in gw2.table().values())

    with dropping(world.outside, "dport"):  # The server gets no acknowledgements.
        for client, server in streams:
            server.sendall(SEGMENTS)
            with client.makefile("rb") as received:
                assert received.read(len(SEGMENTS)) == SEGMENTS
        time.sleep(0.3)  # After its tail loss probe, the server repeats only its first segment.
        with dropping(gw2.space, "sport"):
            world.power_cut()
            gw2.wait_synced()
            world.passed(2)
            for client, _ in streams:
                client.sendall(b"x")
            wait_for("gw2 sees the clients", lambda: has_seen("flags_orig"))
        wait_for("gw2 sees the servers", lambda: has_seen("flags_reply"), 20)
        time.sleep(2.2 * POLL_S)
    for client, server in streams:
        assert server.recv(1) == b"x"
        both_ways(client, server, 100_000)


def test_correct_windows_become_strict(connected):
    world, streams = connected
    world.power_cut()

    def is_strict():
        for ends in streams:
            both_ways(*ends, 10_000)
        return [is_liberal(entry) for entry in world.cluster[2].table().values()] == [False] * 2

    wait_for("both entries are strict", is_strict)
    assert is_strict()
