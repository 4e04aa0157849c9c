"""Test the hafwctl commands that move, locate and drain the flows of a balanced group.

With ``--node`` a command knows only what it would know on that node's own machine.
"""

import json
import socket
from contextlib import ExitStack

import pytest

from hafw.kernel.netns import entered
from tests.support.commands import hafwctl, table, told
from tests.support.own_lab import own_lab
from tests.support.site import Site
from tests.support.waiting import wait_20s as wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.gate("features"),
    pytest.mark.timeout(600),
    pytest.mark.usefixtures("lab_alone"),
]
BALANCED = """\
    balance: syn-owner
    weights: {gw2: 0}
    handoff_packets: 4
lease: {heartbeat_ms: 100, lease_ms: 1000}"""


def connect(stack, family, server):
    with entered("hafw-server"):
        door = stack.enter_context(socket.create_server((server, 7777), family=family))
    with entered("hafw-client"):
        near = stack.enter_context(socket.create_connection((server, 7777), 10))
    far = stack.enter_context(door.accept()[0])
    far.settimeout(10)
    return near, far


def test_flows_are_moved_found_explained_and_drained(tmp_path):
    with own_lab(tmp_path, BALANCED) as lab, ExitStack() as stack:
        if Site(lab).active() != "gw1":  # It has started later than gw2.
            told("group", "move", "main", "gw1", "--wait", "20", "--yes")
            lab.wait_ready(60)
        four = connect(stack, socket.AF_INET, "198.51.100.10")
        six = connect(stack, socket.AF_INET6, "2001:db8:2::10")

        def owners():
            for one, other in [four, four[::-1], six, six[::-1]] * 5:
                one.send(b"x")
                assert other.recv(1) == b"x"
            return [row["owner"] for row in table("flows", "--port", "7777", "--node", "gw2")]

        def shares():
            rows = json.loads(hafwctl("status", "--json", "--node", "wit").stdout)["balance"]
            return [(row["flows"], row["why_not"]) for row in rows]

        wait_for("both with the director", lambda: owners() == ["gw1", "gw1"])
        told("group", "weights", "main", "gw1=0", "gw2=1", "--node", "wit")
        wait_for("both handed off", lambda: owners() == ["gw2", "gw2"])
        wait_for("the witness knows", lambda: shares() == [(0, ""), (2, "")])
        [counted] = table("flows", "--summary", "--owner", "gw2", "--address", "192.0.2.0/25")
        assert (counted["flows"], counted["handed_off"]) == (1, True)

        [flow] = table("explain", "198.51.100.10:7777", "{}:{}".format(*four[1].getpeername()))
        assert (flow["src"], flow["owner"], flow["replicas"]) == ("192.0.2.10", "gw2", ["gw1"])
        [flow] = table("explain", "[2001:db8:2::10]:7777", "--node", "gw2")
        assert flow["replicas_presumed"] == ["gw1"]
        assert flow["since_s"] is not None

        assert "carries no flow" in told("node", "drain", "gw2", "--node", "wit")
        assert shares()[1] == (0, "drained")
        assert owners() == ["gw1", "gw1"]
