"""Test that connections which reuse a port after a reset are kept apart across a takeover."""

import socket
import struct
from contextlib import ExitStack

import pytest

from hafw.base.flow import TCP_STATES
from hafw.kernel.netns import entered
from tests.support.helper_fixture import FAMILY, INSIDE, OUTSIDE, WAIT_S, helper_world, listener
from tests.support.waiting import wait_for

pytestmark = pytest.mark.integration
PORTS = range(41_000, 41_016)
LONG_S = 3_600
"""A timeout that only the state ESTABLISHED exceeds."""


@pytest.fixture
def world():
    with helper_world() as made:
        yield made


def connect(world, version, port):
    with entered(world.inside):
        sock = socket.socket(FAMILY[version], socket.SOCK_STREAM)
    sock.settimeout(WAIT_S)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.bind((INSIDE[version], port))
    sock.connect((OUTSIDE[version], 8080))
    return sock


def reset(sock):
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sock.close()


def tcp(world, number):
    table = world.cluster[number].table()
    return [entry for key, entry in table.items() if key.orig.sport in PORTS]


def states(world, number):
    found = [(e.tcp.state, e.timeout_s) for e in tcp(world, number) if e.tcp is not None]
    return sorted((TCP_STATES[state], left or 0) for state, left in found)


@pytest.mark.parametrize("who", ["client", "server"])
def test_a_port_that_was_reset_before_the_cut_is_used_again(world, who):
    with ExitStack() as stack:
        waiting = {v: stack.enter_context(_waiting(world, v)) for v in (4, 6)}
        ends = [(v, port) for v in (4, 6) for port in PORTS]
        for version, port in ends:
            client = connect(world, version, port)
            server, _ = waiting[version].accept()
            for sock in (client, server) if who == "client" else (server, client):
                reset(sock)
        world.replicated()
        assert {state for state, _ in states(world, 2)} == {"CLOSE"}
        world.power_cut()
        for version, port in ends:  # Reconnect while the flows are being adopted.
            stack.enter_context(connect(world, version, port))
            stack.enter_context(waiting[version].accept()[0])
        world.cluster[2].wait_synced()

        def open_for_long(number):
            found = states(world, number)
            return len(found) == len(ends) and all(
                state == "ESTABLISHED" and left > LONG_S for state, left in found
            )

        wait_for(lambda: f"all have a life of their own: {states(world, 2)}",
                 lambda: open_for_long(2), 3)  # fmt: skip
        assert world.cluster[2].counter("reused_unheard") == 0, "each SYN made a new entry"
        world.cluster[1].start()
        world.cluster[1].follow(2, 2)
        world.cluster[1].wait_synced()
        wait_for(lambda: f"and their replicas: {states(world, 1)}", lambda: open_for_long(1), 3)


def _waiting(world, version):
    made = listener(world.outside, version, OUTSIDE[version], 8080, socket.SOCK_STREAM)
    made.listen(len(PORTS))
    return made
