"""Test that a replica is written although the node has its own entry of the same flow."""

import socket
from dataclasses import replace

import pytest

from hafw.base.flow import IPS_CONFIRMED, IPS_EXPECTED, IPS_SEEN_REPLY, hafw_mark
from hafw.kernel.netns import entered
from sync.conntrack.applier import Applier
from sync.conntrack.operations import Create
from sync.conntrack.sockets import RequestSocket
from tests.support.helper_fixture import listener
from tests.support.network import inside, spaces
from tests.support.sync_flows import MASTER, tcp

pytestmark = pytest.mark.integration

RULES = """
table inet own {
  chain input { type filter hook input priority 0; ct state invalid drop; }
  chain translate { type nat hook postrouting priority srcnat; }
}
"""


@pytest.fixture
def node():
    with spaces("clash") as (space,):
        inside(space, "ip", "link", "set", "lo", "up")
        inside(space, "nft", "-f", "-", stdin=RULES)
        with entered(space):
            kernel = RequestSocket()
        applier = Applier(hold_s=600, requests=kernel)
        yield space, kernel, applier
        applier.close()


@pytest.mark.parametrize(("version", "address"), [(4, "127.0.0.1"), (6, "::1")])
def test_a_backup_that_has_answered_a_forwarded_packet_takes_its_replica(node, version, address):
    space, kernel, applier = node
    with (
        listener(space, version, address, 53, socket.SOCK_DGRAM) as server,
        listener(space, version, address, 4000, socket.SOCK_DGRAM) as client,
    ):
        client.sendto(b"query", (address, 53))
        server.sendto(b"answer", server.recvfrom(100)[1])
        assert client.recv(100) == b"answer"
    (own,) = [entry for chunk in kernel.dump() for entry in chunk]
    assert own.status & IPS_SEEN_REPLY
    # The holder has published the flow with its first packet.
    replica = replace(own, status=IPS_CONFIRMED, mark=hafw_mark(1, 1, 1))
    applier.apply([Create(replica)])
    assert applier.take_refused() == {}
    assert applier.get(own.key).mark == replica.mark


def test_an_expected_flow_takes_an_entry_that_was_created_without_its_master(node):
    _, _, applier = node
    child = replace(tcp(50), status=tcp().status | IPS_EXPECTED, master=MASTER.key.orig)
    applier.apply([Create(replace(child, mark=0))])
    applier.apply([Create(MASTER), Create(child)])
    assert applier.take_refused() == {}
    assert applier.get(child.key).mark == child.mark
