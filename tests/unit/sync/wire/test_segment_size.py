"""Test that TCP on the links never takes its segment size from the interface's MTU.

A switch on the path may not carry that MTU. The loopback interface, with its MTU of 65,536, stands
in for a jumbo interface.
"""

import socket
from contextlib import closing
from unittest.mock import Mock

import pytest
import zmq

from hafw.runtime import channel
from sync.prober import PathProber
from sync.snapshots.server import SnapshotServer

HEADERS_BYTES = {"127.0.0.1": 40, "::1": 60}


def largest_packet(address, port):
    with socket.create_connection((address, port), 5) as client:
        return client.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) + HEADERS_BYTES[address]


@pytest.mark.parametrize(("address", "probe_bytes"), [("127.0.0.1", 1428), ("::1", 1448)])
def test_snapshots_and_table_requests_use_no_larger_packets_than_the_probes(address, probe_bytes):
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.create_server((address, 0), family=family) as free:
        port = free.getsockname()[1]
    key = Mock(key=bytes(32))
    ring = Mock(sealing=key, by_id={})
    with zmq.Context() as context:
        server = SnapshotServer(
            context, ring, node_id=1, addresses=[address], port=port, registry=Mock(),
            serving=Mock(),
        )  # fmt: skip
        with closing(server):
            assert server.listen() == []
            assert largest_packet(address, port) <= probe_bytes


def test_the_segment_size_stays_bounded_when_a_narrow_path_is_repaired():
    reach, server = Mock(), Mock()
    reach.detour.doubted = []
    reach.paths.due.return_value = []
    prober = PathProber(Mock(), reach, Mock(), Mock(), Mock(), server)
    for datagram_bytes in (1024, 1400):
        reach.paths.probed, reach.paths.datagram_bytes = True, datagram_bytes
        prober.work(now=0.0)
    assert [call.args for call in server.use_segments.call_args_list] == [(1012,), (1388,)]


def test_the_policy_channel_fits_every_path():
    with channel._bound("127.0.0.1", 0) as listener:
        listener.listen()
        assert largest_packet(*listener.getsockname()) <= 576
