"""Test the queues of `inspect` with real packets, on one gateway without daemons."""

import select
import socket

import pytest
from netfilterqueue import NetfilterQueue

from hafw.features.inspection.components import loaded_queues
from hafw.kernel.netns import entered
from hafw.kernel.nfqueue import read_queues
from tests.support.policy_namespaces import SERVER, silent
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.parametrize("family", [4, 6])]
POLICY = """
zones: {lan: [lan], wan: [wan]}
inspection: {%s}
rules: [{from: lan, action: accept, inspect: true}]
nat: {masquerade: [{from: lan, to: wan}]}
"""


@pytest.fixture(autouse=True)
def close_sockets(site):
    yield
    site.close_sockets()


def sockets(site, family):
    server = site.socket(site.server, family, socket.SOCK_DGRAM, SERVER[family])
    return site.socket(site.client, family, socket.SOCK_DGRAM), server


@pytest.fixture
def bind(site):
    """Return a function that binds a queue, whose packets are accepted when it is run."""

    def bound(number, **options):
        with entered(site.gateway):
            queues.append(queue := NetfilterQueue())
            queue.bind(number, lambda packet: packet.accept(), **options)
        return queue

    queues = []
    yield bound
    for queue in queues:
        queue.unbind()


def samples(site):
    with entered(site.gateway):
        return read_queues()


def test_without_an_engine_the_fail_mode_decides_also_for_established_flows(site, family):
    client, server = sockets(site, family)
    assert site.apply(POLICY % "fail: accept, queue: 3, queues: 2").ok
    with entered(site.gateway):
        assert loaded_queues() == {3: True, 4: True}
    client.sendto(b"first", server.getsockname())
    server.sendto(*server.recvfrom(9))
    assert client.recv(9) == b"first"
    assert site.apply(POLICY % "").ok
    client.sendto(b"second", server.getsockname())
    assert silent(server)


def test_hosts_are_spread_over_the_queues_and_replies_take_the_same_one(site, family, bind):
    assert site.apply(POLICY % "queues: 4").ok
    queues = {queue.get_fd(): queue for queue in map(bind, range(4))}
    client, server = sockets(site, family)

    def queue_of(sender, *datagram):
        sender.sendto(*datagram)
        [ready] = select.select(queues, [], [], 5)[0]
        queues[ready].run(block=False)
        return ready

    assert queue_of(client, b"x", server.getsockname()) == queue_of(server, *server.recvfrom(9))
    others = [(f"{SERVER[family][:-2]}{number}", 9) for number in range(100, 120)]
    assert len({queue_of(client, b"x", other) for other in others}) > 1


def test_packets_that_overflow_the_socket_do_not_count_as_verdicts(site, family, bind):
    assert site.apply(POLICY % "").ok
    queue, (client, server) = bind(0, sock_len=8192), sockets(site, family)
    for _ in range(50):
        client.sendto(bytes(1000), server.getsockname())
    wait_for("all arrive", lambda: (at := samples(site)[0]).waiting + at.dropped >= 50)
    full = samples(site)[0]
    assert full.dropped
    assert full.judged == 0
    queue.run(block=False)
    assert samples(site)[0].judged >= full.waiting > 0
