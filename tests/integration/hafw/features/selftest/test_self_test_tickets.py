"""Test who can add a ticket of the self-test to a real ruleset. No daemon runs."""

import os
import socket
from contextlib import contextmanager, suppress

import pytest

from hafw.base.process.privileges import NOBODY_ID
from hafw.config.load import load_cluster
from hafw.config.sections import LinkConfig
from hafw.features.selftest.sockets import ProbeSockets
from hafw.features.selftest.wire import TICKET
from hafw.kernel.netns import entered
from hafw.policy.compiler.self_test import TICKETS
from tests.support.policy_namespaces import FAMILY, LAB

pytestmark = [pytest.mark.integration, pytest.mark.quick]


@pytest.fixture
def cluster(site, tmp_path, monkeypatch):
    """Load the lab's policy with the self-test on, and return the cluster's configuration."""
    file = tmp_path / "cluster.yaml"
    file.write_text((LAB / "cluster.yaml").read_text() + "self_test: {enabled: true}\n")
    monkeypatch.setattr(site, "cluster", file)
    result = site.apply(LAB / "policy.yaml")
    assert result.ok, result.error
    return load_cluster(file)


@contextmanager
def unprivileged():
    os.seteuid(NOBODY_ID)
    try:
        yield
    finally:
        os.seteuid(0)


def tickets(site):
    return site.nft(f"list set inet hafw_policy {TICKETS}")


@pytest.mark.parametrize(("family", "loopback"), [(4, "127.0.0.1"), (6, "::1")])
def test_a_user_who_takes_the_free_port_adds_no_ticket(site, cluster, family, loopback):
    with (
        entered(site.gateway),
        unprivileged(),
        socket.socket(FAMILY[family], socket.SOCK_DGRAM) as sock,
    ):
        sock.bind((loopback, cluster.self_test.port))
        with suppress(PermissionError):
            sock.sendto(TICKET.pack(0x11111111), sock.getsockname())
    assert "0x11111111" not in tickets(site)


def test_the_daemon_adds_tickets_after_it_has_given_up_root(site, cluster):
    with entered(site.gateway):
        sockets = ProbeSockets(cluster, "gw1")
    with sockets.messages, sockets._sender, unprivileged():
        for receiver in sockets._receivers:
            receiver.close()
        assert sockets.admit(0x22222222)
    assert "0x22222222" in tickets(site)


def test_one_socket_serves_links_of_both_families_from_their_own_addresses(site, cluster):
    links = {
        "four": LinkConfig(device="lo", address="127.0.0.2/32"),
        "six": LinkConfig(device="lo", address="::1/128"),
    }
    nodes = {"gw1": cluster.nodes["gw1"].model_copy(update={"links": links})}

    def opened(**changes):
        with entered(site.gateway):
            made = ProbeSockets(cluster.model_copy(update={"nodes": nodes, **changes}), "gw1")
        for unused in (made._sender, *made._receivers):
            unused.close()
        return made

    with (sockets := opened()).messages:
        assert sockets.admit(0x33333333)
    assert "0x33333333" in tickets(site)
    # On the usual port, the ruleset would take these messages for tickets.
    with (
        sockets := opened(self_test=cluster.self_test.model_copy(update={"port": 7499}))
    ).messages:
        sockets.send_message("gw1", b"hello")
        sockets.messages.settimeout(5)
        assert {sockets.messages.recvfrom(9)[1][0] for _ in links} == {"::ffff:127.0.0.2", "::1"}
