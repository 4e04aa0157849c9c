"""Test that hafw-syncd gathers events under load, and that nothing else waits for them."""

import signal
import socket
import time

import pytest

from hafw.base.ipc.messages import (
    DATAGRAM_BYTES_MAX,
    ConfigOffered,
    FlowReply,
    FlowRequest,
    decode_syncd,
    encode,
)
from hafw.config.load import load_cluster
from hafw.config.running import offer_config
from sync.event_reader import EVENTS_PER_TURN, PLAIN_PER_EVENT
from tests.support.syncd_fixture import syncd_world
from tests.support.syncd_flows import flow, mixed
from tests.support.waiting import wait_for

pytestmark = pytest.mark.integration


@pytest.fixture
def world(tmp_path):
    """Yield gateways with rare beacons, because every beacon ends the gathering."""
    with syncd_world(tmp_path, sync="beacon_ms: 200, gather_ms: 0") as world:
        yield world


def test_a_running_daemon_takes_a_new_interval_and_sends_once_in_each(pair):
    holder = pair[1]
    pair.config.write_text(pair.config.read_text().replace("gather_ms: 0", "gather_ms: 10"))
    offer_config(holder.paths, "syncd", load_cluster(pair.config))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.sendto(encode(ConfigOffered()), str(holder.paths.syncd_socket))
    wait_for("the new configuration", lambda: "config_taken" in holder.log.read_text())

    began = time.monotonic()
    before = holder.status()
    for entry in mixed(400):
        holder.put([entry])
        time.sleep(0.001)
    after = holder.status()
    intervals = (time.monotonic() - began) / 0.01
    turns = after.counters["loop_full_turns"] - before.counters["loop_full_turns"]
    assert after.seq - before.seq <= intervals + 3 * turns
    pair.wait_equal(1, 2)


def test_unread_events_are_sent_before_an_answer_and_before_a_stop(pair):
    holder = pair[1]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind(str(holder.paths.run / "asker"))
        sock.settimeout(10)
        holder.signal(signal.SIGSTOP)
        sock.sendto(encode(FlowRequest(flow(0).key)), str(holder.paths.syncd_socket))
        holder.put([flow(0)])
        holder.signal(signal.SIGCONT)
        assert decode_syncd(sock.recv(DATAGRAM_BYTES_MAX)) == FlowReply(replicated=True)

    more_than_a_turn = mixed(EVENTS_PER_TURN * PLAIN_PER_EVENT + 10, first=1)
    holder.signal(signal.SIGSTOP)
    holder.put(more_than_a_turn)
    holder.signal(signal.SIGTERM)
    assert holder.stop(signal.SIGCONT) == 0
    pair.wait_equal(1, 2)
