"""Test a router that sends the replies for one group's hosts to another group's VIP."""

import socket
import time
from contextlib import suppress

import pytest

from hafw.kernel.netns import entered
from tests.support.commands import well
from tests.support.own_lab import own_lab
from tests.support.policy_namespaces import CLIENT, SERVER, ip_frame, tcp_segment
from tests.support.site import Site
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("lab")]
SECOND_GROUP = """\
  second:
    index: 2
    vrid: 2
    order: [gw2, gw1]
    vips:
      lan: [192.0.2.253, "2001:db8:1::fd"]
      wan: [198.51.100.253, "2001:db8:2::fd"]
lease: {heartbeat_ms: 100, lease_ms: 1000}
"""
WITHOUT_NAT = "zones: {lan: [lan], wan: [wan]}\nrules: [{from: lan, to: any, action: accept}]"
WRONG_ROUTES = {4: "192.0.2.0/24 via 198.51.100.253", 6: "2001:db8:1::/64 via 2001:db8:2::fd"}
SECOND_MAC = bytes.fromhex("00005e000102")
SYN_ACK = 0x12
PORT = 9000


@pytest.fixture(scope="module")
def two_groups(lab_alone, tmp_path_factory):
    with own_lab(tmp_path_factory.mktemp("stray"), SECOND_GROUP, WITHOUT_NAT) as lab:
        for group, gateway in (("main", "gw1"), ("second", "gw2")):
            well("group", "move", group, gateway, "--yes")
        yield Site(lab)


def misdirected(site):
    rows = site.status("wit")["problems"]
    return [row["fields"] for row in rows if row["code"] == "replies_misdirected"]


def test_answers_that_no_host_has_asked_for_are_no_problem(two_groups):
    ends = SERVER[4], CLIENT[4]
    segment = tcp_segment(4, *ends, PORT, 40000, SYN_ACK)
    frame = ip_frame(4, *ends, socket.IPPROTO_TCP, segment, SECOND_MAC)
    until = time.monotonic() + 12
    while time.monotonic() < until:
        with entered("hafw-server"), socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as raw:
            raw.sendto(frame, ("wan0", 0))
        assert not misdirected(two_groups)
    assert CLIENT[4] in two_groups.run("gw2", "nft list set inet hafw_policy stray_replies4")


@pytest.mark.parametrize("family", [4, 6])
def test_replies_to_the_other_group_are_an_outage(two_groups, family):
    two_groups.run("server", f"ip route replace {WRONG_ROUTES[family]}")
    kind = socket.AF_INET if family == 4 else socket.AF_INET6

    def connect_and_ask():
        with entered("hafw-client"), socket.socket(kind) as client, suppress(TimeoutError):
            client.settimeout(0.5)
            client.connect((SERVER[family], PORT))
        return [fields for fields in misdirected(two_groups) if fields["family"] == family]

    with entered("hafw-server"):
        listener = socket.create_server((SERVER[family], PORT), family=kind)
    with listener:
        (fields,) = wait_for("the problem", connect_and_ask, 40)
    assert (fields["segment"], fields["group"], fields["peer"]) == ("wan", "second", "gw1")
    assert two_groups.status("wit")["verdict"]["state"] == "outage"
