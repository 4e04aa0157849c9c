"""Test the hand-off in a cluster with one routed link and one IPv6 link."""

import re
from contextlib import ExitStack

import pytest

from hafw.base.ipc.messages import SyncdStatus
from hafw.runtime.clients.client import LocalClient
from tests.integration.sync.handoff.test_handoff import TCP, UDP, direct, handed, who_forwards
from tests.support.own_lab import FOLDER, own_lab

pytestmark = [pytest.mark.integration, pytest.mark.gate("daemons")]
MORE = """\
    balance: syn-owner
    weights: {gw1: 0}
    handoff_packets: 6
routed: {links: [sync0]}
lease: {heartbeat_ms: 100, lease_ms: 1000}"""


def test_flows_are_dispatched_over_the_ipv6_link_alone(lab_alone, tmp_path):
    cluster = (FOLDER / "cluster.yaml").read_text()
    cluster = re.sub(r"203\.0\.113\.(\d)/25", r"10.8.\1.10/24", cluster)
    cluster = re.sub(r"203\.0\.113\.(\d+)/25", r'"fd00:9::\1/64"', cluster)
    with own_lab(tmp_path, MORE, cluster=cluster) as lab, ExitStack() as stack:
        direct(lab, "gw1")
        assert who_forwards(lab, handed(stack, TCP, UDP)) == ["gw2"]
        status = LocalClient(lab.paths("gw1")).ask_syncd(10)
        assert isinstance(status, SyncdStatus)
        assert [at.links for at in status.balance[0].owners if at.node_id == 2] == [["sync1"]]
        assert not status.alarms
