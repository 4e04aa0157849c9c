"""Test that a rule to `self` opens neither the link addresses nor hafw's TCP ports."""

import socket

import pytest

from tests.integration.hafw.policy.test_policy_own_protocols import _link, _taken
from tests.support.policy_namespaces import OWN_LAN, WAIT_S
from tests.support.policy_packets import load

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("afresh"), pytest.mark.quick]
LINK = "203.0.113.1"


def test_a_host_that_may_reach_the_node_reaches_neither(site):
    load(site, "ssh_from: [192.0.2.0/24]\nrules: [{from: lan, to: self, action: accept}]\n")

    def connects(address, port, source="", wait_s=0.3):
        stream = site.socket(site.client, 4, socket.SOCK_STREAM, source)
        stream.settimeout(wait_s)
        return stream.connect_ex((address, port)) == 0

    with _link(site):
        for port in (22, 5009, 7412, 7413):
            site.listen(site.gateway, 4, port)
        assert connects(LINK, 22, wait_s=WAIT_S)
        assert [port for port in (5009, 7412, 7413) if connects(LINK, port)] == []
        assert connects(OWN_LAN[4], 5009, wait_s=WAIT_S)
        assert [port for port in (7412, 7413) if connects(OWN_LAN[4], port)] == []
        with _taken(site, 4, "lan") as gateway:  # The segment remains a fallback for cut links.
            assert connects(OWN_LAN[4], 7412, gateway, WAIT_S)
            assert not connects(OWN_LAN[4], 7413, gateway)
