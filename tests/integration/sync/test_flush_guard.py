"""Test what happens when another program deletes conntrack entries on their group's holder."""

import socket
from contextlib import ExitStack

import pytest

from tests.support.conditions import codes
from tests.support.ct_traffic import both_ways
from tests.support.helper_fixture import OUTSIDE, dial, helper_world, listener
from tests.support.network import inside
from tests.support.syncd_flows import mixed
from tests.support.waiting import wait_for

pytestmark = pytest.mark.integration


@pytest.fixture
def carrying():
    with helper_world() as made:
        yield made


def test_connections_survive_a_flush_of_the_table(carrying):
    first, second = carrying.cluster.gateways
    with ExitStack() as stack:
        streams = []
        for version, address in OUTSIDE.items():
            waiting = listener(carrying.outside, version, address, 8080, socket.SOCK_STREAM)
            stack.enter_context(waiting)
            client = stack.enter_context(dial(carrying.inside, version, address, 8080))
            server = stack.enter_context(waiting.accept()[0])
            streams.append((client, server))
        carrying.replicated()
        before = set(second.table())
        assert len(before) == 2
        first.flush()
        wait_for("put back", lambda: first.counter("flushed_flows_put_back") == 2)
        for client, server in streams:
            server.settimeout(5)
            both_ways(client, server, 300_000)
        assert set(second.table()) == before, "the peer was told nothing"
        assert second.counter("destroy_unknown") == 0
        status = first.status()
        assert status is not None
        assert "conntrack_flushed" in codes(status)
        wait_for("a line in the log", lambda: "table_flushed" in first.log.read_text())


def test_all_of_a_large_table_is_put_back_and_the_peer_keeps_its_replicas(pair):
    first, second = pair.gateways
    flows = mixed(3_000)
    first.put(flows)
    pair.wait_equal(1, 2)
    first.flush()
    wait_for(
        lambda: f"put back: {len(first.table())}, {first.status()}",
        lambda: len(first.table()) == len(flows),
        30,
    )
    pair.wait_equal(1, 2)
    assert second.counter("updates") == 0


@pytest.mark.parametrize("which", [["-p", "udp"], ["-p", "tcp"], ["-s", "192.0.2.10"]])
def test_what_is_deleted_by_a_filter_is_gone(pair, which):
    first, second = pair.gateways
    first.put(mixed(400))
    pair.wait_equal(1, 2)
    inside(first.space, "conntrack", "-D", *which)
    left = len(first.table())
    assert left < 400
    wait_for("their replicas too", lambda: len(second.table()) == left)
    assert len(first.table()) == left
    first.delete(list(first.table().values()))
    wait_for("all that is left, one by one", lambda: not second.table())
    assert not first.table()
