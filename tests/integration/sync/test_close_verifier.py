"""Test forged and genuine RST and FIN on connections that have been idle since a takeover."""

from __future__ import annotations

import socket
import struct
from contextlib import ExitStack
from dataclasses import dataclass

import pytest

from hafw.base.flow import TCP_STATES, WINDOW_PROBE_ACK, FlowKey
from hafw.kernel.netns import entered
from tests.support.ct_traffic import both_ways
from tests.support.helper_fixture import (
    FAMILY,
    INSIDE,
    OUTSIDE,
    HelperWorld,
    dial,
    helper_world,
    listener,
)
from tests.support.network import inside
from tests.support.policy_namespaces import tcp_segment
from tests.support.waiting import wait_for

pytestmark = pytest.mark.integration
FIN_ACK, RST, RST_ACK = 0x11, 0x04, 0x14
NO_WINDOW_PROBES = f"""
table inet unprobed {{
  chain out {{ type filter hook output priority 0; tcp ackseq {WINDOW_PROBE_ACK} drop; }}
}}
"""


@dataclass
class Stream:
    """A connection from the inside that has been idle since before the power cut."""

    world: HelperWorld
    version: int
    client: socket.socket
    server: socket.socket
    key: FlowKey

    def entry(self):
        return self.world.cluster[2].table().get(self.key)

    def state(self):
        entry = self.entry()
        if entry is None or entry.tcp is None:
            return "gone", 0
        return TCP_STATES[entry.tcp.state], entry.timeout_s or 0

    @property
    def undone(self):
        return self.world.cluster[2].counter("closings_undone")

    def reaches(self, what, right):
        wait_for(lambda: f"{what}: {self.state()}", lambda: right(*self.state()))

    def forge(self, flags):
        """Send a segment with the client's address and port, but a wrong sequence number."""
        ports = self.client.getsockname()[1], 8080
        ends = INSIDE[self.version], OUTSIDE[self.version]
        with entered(self.world.inside):
            raw = socket.socket(FAMILY[self.version], socket.SOCK_RAW, socket.IPPROTO_TCP)
        with raw:
            raw.bind((ends[0], 0))
            raw.sendto(tcp_segment(self.version, *ends, *ports, flags), (ends[1], 0))

    def talk(self):
        both_ways(self.client, self.server, 100_000)


@pytest.fixture(scope="module")
def open_streams():
    """Yield a function that returns one unused stream per family, which gw2 has taken over."""
    with helper_world() as world, ExitStack() as stack:
        inside(world.cluster[2].space, "nft", "-f", "-", stdin=NO_WINDOW_PROBES)
        made: list[Stream] = []
        for version, address in OUTSIDE.items():
            waiting = listener(world.outside, version, address, 8080, socket.SOCK_STREAM)
            stack.enter_context(waiting)
            for _ in range(5):
                before = set(world.cluster[1].table())
                client = stack.enter_context(dial(world.inside, version, address, 8080))
                server = stack.enter_context(waiting.accept()[0])
                server.settimeout(5)
                (key,) = set(world.cluster[1].table()) - before
                made.append(Stream(world, version, client, server, key))
        world.replicated()
        world.power_cut()
        world.cluster[2].wait_synced()
        world.passed(2)
        left = {version: [s for s in made if s.version == version] for version in OUTSIDE}
        yield lambda: [left[version].pop() for version in OUTSIDE]


@pytest.mark.parametrize("flags", [RST, RST_ACK, FIN_ACK], ids=["rst", "rst-ack", "fin"])
def test_a_strangers_end_does_not_cost_a_silent_connection_its_life(open_streams, flags):
    for stream in open_streams():
        assert stream.state()[0] == "ESTABLISHED"
        stream.forge(flags)
        stream.reaches("it is believed", lambda state, _: state != "ESTABLISHED")
        stream.reaches("asked", lambda state, left: state == "ESTABLISHED" and left > 3_600)
        stream.talk()


def test_true_ends_come_soon(open_streams):
    for stream in open_streams():
        stream.client.close()
        assert stream.server.recv(1) == b""
        stream.server.close()
        stream.reaches("over", lambda state, _: state == "TIME_WAIT")
    for stream in open_streams():
        asked = stream.undone
        stream.client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        stream.client.close()
        with pytest.raises(ConnectionResetError):
            stream.server.recv(1)
        wait_for("both are asked", lambda: stream.undone > asked)  # noqa: B023
        stream.reaches("believed", lambda state, left: state in ("CLOSE", "gone") and left <= 10)
