"""Test that a flow carried by two gateways is counted once, as is each of its packets."""

import json
import os
import signal
from contextlib import ExitStack

import pytest

from hafw.features.accounting.contract import AcctdReport
from hafw.lab.namespaces import call_in
from sync.conntrack.requests import build_update
from sync.conntrack.sockets import RequestSocket
from tests.integration.sync.handoff.test_handoff import (
    MORE,
    TCP,
    UDP,
    Flow,
    direct,
    owned_by,
    until,
)
from tests.support.commands import hafwctl, well
from tests.support.local_revisions import store_locally
from tests.support.own_lab import own_lab
from tests.support.waiting import wait_20s

pytestmark = pytest.mark.integration
POLICY = """
zones: {lan: [lan], wan: [wan]}
rules: [{from: lan, to: any, action: accept, comment: way out}]
nat: {masquerade: [{from: lan, to: wan}]}
"""


class Counted(Flow):
    talks = 0

    def talk(self, size=1000):
        super().talk(size)
        self.talks += 1


def records(folder, flow):
    lines = [line for f in folder.glob("*.jsonl") for line in f.read_text().split("\n")[:-1]]
    return [one for one in map(json.loads, lines) if one.get("sport") == flow.ports[0]]


def opened(stack):
    flows = [Counted(stack, version, protocol) for protocol in (TCP, UDP) for version in (4, 6)]
    talk(flows)
    return flows


def talk(flows):
    for flow in flows * 3:
        flow.talk()


def caught_up(lab, nodes):
    for _ in range(2):
        was = {node: AcctdReport.read(lab.paths(node)).at for node in nodes}
        wait_20s("reports", lambda w=was: all(AcctdReport.read(lab.paths(n)).at > w[n] for n in w))


def expire(lab, flows, *nodes):
    """Make the flows time out on the first node, and wait until they are gone from all nodes."""

    def gone():
        with call_in(f"hafw-{nodes[0]}", RequestSocket) as kernel:
            kernel.execute([build_update(flow.key, timeout_s=0) for flow in flows])
        return not any(flow.entry(node) for flow in flows for node in nodes)

    wait_20s("their end", gone)
    caught_up(lab, nodes)


def once(folder, flow, ended_on, carried_by, talks=None):
    found = records(folder, flow)
    assert [one["node"] for one in found if one["flows"]] == [ended_on], found
    assert {one["node"] for one in found if one["packets"]} == carried_by, found
    vip = "198.51.100.254" if flow.version == 4 else "2001:db8:2::fe"
    assert {(one["rule"], one["nat_src"]) for one in found} == {("way out", vip)}
    packets, octets = (sum(one[key] for one in found) for key in ("reply_packets", "reply_bytes"))
    talks = flow.talks if talks is None else talks
    if flow.protocol == UDP:
        assert (packets, octets) == (talks, talks * (1028 if flow.version == 4 else 1048))
    else:
        assert octets >= talks * 1000


def test_through_a_move_and_a_power_cut(lab_alone, tmp_path):
    more = f"lease: {{heartbeat_ms: 100, lease_ms: 1000}}\naccounting: {{folder: {tmp_path}}}"
    with own_lab(tmp_path, more, POLICY) as lab, ExitStack() as stack:
        hafwctl("group", "move", "main", "gw1", "--yes")
        lab.wait_ready(60)
        wait_20s("acctd", lambda: all(AcctdReport.read(lab.paths(n)).at for n in lab.gateways))
        moved, stale = opened(stack), opened(stack)
        well("group", "move", "main", "gw2", "--yes")
        until(moved + stale, "gw2", owned_by(2))
        talk(moved + stale)
        for flow in stale:  # The end of an entry on a BACKUP does not end the flow.
            with call_in("hafw-gw1", RequestSocket) as kernel:
                kernel.execute([build_update(flow.key, timeout_s=0)])
            flow.entry("gw1")
        expire(lab, moved + stale, "gw2", "gw1")
        for flow in moved + stale:
            once(tmp_path, flow, "gw2", {"gw1", "gw2"})

        lab.wait_ready(60)
        cut, idle = opened(stack), opened(stack)[2:]
        until(cut + idle, "gw1", owned_by(2), talking=False)
        lab.silence("gw2")
        lab.power_off("gw2")
        until(cut + idle, "gw1", owned_by(1), talking=False)
        talk(cut)
        expire(lab, cut + idle, "gw1")
        for flow in cut:
            once(tmp_path, flow, "gw1", {"gw1"}, talks=3)
        for flow in idle:
            once(tmp_path, flow, "gw1", set(), talks=0)


@pytest.mark.long
def test_through_a_hand_off_and_restarts(lab_alone, tmp_path):
    section = f"accounting: {{folder: {tmp_path}}}"
    with own_lab(tmp_path, f"{MORE}\n{section}", POLICY) as lab, ExitStack() as stack:
        direct(lab, "gw1")
        caught_up(lab, lab.gateways)
        there, back = opened(stack), opened(stack)
        until(there + back, "gw2", owned_by(2))
        talk(there + back)
        expire(lab, there, "gw1", "gw2")
        well("group", "weights", "main", "gw1=1", "gw2=0")
        until(back, "gw1", owned_by(1))
        talk(back)
        expire(lab, back, "gw1", "gw2")
        for flow in there + back:
            once(tmp_path, flow, "gw1", {"gw1", "gw2"})

        paths = lab.paths("gw1")
        os.kill(AcctdReport.read(paths).pid, signal.SIGKILL)
        wait_20s("a gap", lambda: AcctdReport.read(paths).counters["gaps"] == 1)
        wait_20s("its alarm", lambda: "hafw-acctd was down" in hafwctl("status").stdout)
        assert AcctdReport.read(paths).counters["flows"] == 8

        pid, hafwd = AcctdReport.read(paths).pid, lab.pids("gw1")["hafwd"]
        os.kill(hafwd, signal.SIGKILL)
        wait_20s("another hafwd", lambda: lab.pids("gw1").get("hafwd", hafwd) != hafwd)
        lab.wait_ready(60)
        caught_up(lab, ["gw1"])
        assert AcctdReport.read(paths).pid == pid

        lab.config_file.write_text(lab.config_file.read_text().replace(section, ""))
        store_locally(paths, lab.config_file)
        os.kill(lab.pids("gw1")["hafwd"], signal.SIGKILL)
        wait_20s(
            "its end", lambda: pid not in lab.all_pids("gw1") and not AcctdReport.read(paths).at
        )
