"""Test that checks move groups and choose uplinks in a lab, and respect a maintenance."""

import json
import os
import signal
from contextlib import ExitStack
from typing import Any

import pytest

from hafw.base.paths import NodePaths
from hafw.lab.namespaces import SWITCH, namespace_of
from hafw.runtime.clients import api
from hafw.runtime.clients.client import Unavailable, ask_hafwd
from tests.support.commands import hafwctl, table, well
from tests.support.nat_cases import Case, Flows, cluster_text, furnish, ip_both, spelled
from tests.support.network import batch, inside, spaces
from tests.support.own_lab import own_lab
from tests.support.site import Site
from tests.support.waiting import wait_20s

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("lab_alone"), pytest.mark.early]
TIMERS = "lease: {heartbeat_ms: 100, lease_ms: 1000}\ndamping: {losses: 0}\n"
FAST = "interval_ms: 200, timeout_ms: 2000"


def status(node):
    return json.loads(hafwctl("status", "--node", node, "--json").stdout)


def codes(node):
    reply = ask_hafwd(NodePaths(node), api.Status())
    tables: Any = {} if isinstance(reply, Unavailable) or not reply.ok else reply.result
    rows = [*tables.get("alarms", ()), *tables.get("notes", ())]
    return {(row["code"], row["fields"].get("check")) for row in rows}


def has(node, code, check):
    wait_20s(lambda: f"{node}: {codes(node)}", lambda: (code, check) in codes(node))


@pytest.mark.gate("features")
def test_a_command_moves_the_group_but_never_against_an_operator(tmp_path):
    run = f"{{run: 'test ! -e {tmp_path}/$HAFW_CHECK-$HAFW_NODE', user: root}}"
    more = f"""    preempt_after_s: 3600
{TIMERS}checks:
  proxy: {{command: {run}, interval_ms: 200, timeout_ms: 1000}}
  disk: {{command: {run}, {FAST}, weight: 0}}"""
    with own_lab(tmp_path, more) as lab:
        cluster = Site(lab)
        for node in lab.gateways:  # Until its first result, a check fails and may move the group.
            has(node, "check_passes", "proxy")
            has(node, "check_passes", "disk")
        lab.wait_ready(30)
        first, second = cluster.active(), cluster.backup()
        [row] = table("cluster", "groups", "--node", first)
        assert (row["preempt_after_s"], row["preempt_from"]) == (3600, "cluster.yaml")

        (tmp_path / f"disk-{first}").touch()
        has(first, "check_warns", "disk")
        metrics = well("metrics", "show", "--node", first)
        for name, value in (("disk", 0), ("proxy", 1)):
            assert (
                f'hafw_check_up{{cluster="lab",node="{first}",check="{name}"}} {value}' in metrics
            )
        assert cluster.holders() == [first]
        (tmp_path / f"disk-{first}").unlink()

        (tmp_path / f"proxy-{first}").touch()
        wait_20s("the group moves", lambda: cluster.holders() == [second])
        wait_20s(  # For a moment, the old holder is also not synced with the new one.
            "the check is the only problem",
            lambda: [row["code"] for row in status(first)["problems"]] == ["check_fails"],
        )

        epoch, pid = cluster.epoch(second), lab.pids(second)["hafwd"]
        os.kill(pid, signal.SIGKILL)
        (tmp_path / f"proxy-{first}").unlink()
        wait_20s("hafwd is back", lambda: lab.pids(second).get("hafwd") not in (None, pid))
        has(second, "check_passes", "proxy")
        has(first, "check_passes", "proxy")
        assert (cluster.holders(), cluster.epoch(second)) == ([second], epoch)

        (tmp_path / f"proxy-{second}").touch()
        for verb in ("drain", "maintenance"):
            wait_20s("the group moves back", lambda: cluster.holders() == [first])
            lab.wait_ready(30)  # The old holder must be synced before it can take the group again.
            well("node", verb, first, "--yes", "--force")
            assert cluster.holders() == [second], "the operator comes before the failing check"
            epoch = cluster.epoch(second)
            for _ in range(2):  # This takes longer than a move would.
                (tmp_path / f"disk-{first}").touch()
                has(first, "check_warns", "disk")
                (tmp_path / f"disk-{first}").unlink()
                has(first, "check_passes", "disk")
            assert (cluster.holders(), cluster.epoch(second)) == ([second], epoch)
            well("node", "online", first)


POLICY = spelled("""
zones: {lan: [lan], wan: [wan, wan2]}
rules: [{from: lan, to: any, action: accept}]
nat: {masquerade: [{from: lan, to: wan}]}
uplinks:
  fibre: {segment: wan, via: [<wan.10>]}
  cable: {segment: wan2, via: [<wan2.10>]}
marks: [{from: lan, uplink: {cable: 1, fibre: 0}}]
""")


def test_a_far_target_decides_whether_its_uplink_takes_new_flows(tmp_path):
    """Both providers have the far hosts, and the default route leads to the one that stays up."""
    more = spelled(f"""{TIMERS}checks:
  far: {{ping: {{addresses: [<far.2>], quorum: 2}}, uplink: cable,
        interval_ms: 200, timeout_ms: 500}}
  lost: {{ping: {{addresses: [<far.2>]}}, uplink: radio}}""")
    with (
        own_lab(tmp_path, more, POLICY, cluster_text()) as lab,
        spaces("other") as (other,),
        ExitStack() as stack,
    ):
        plug = f"link add other up master wan2 type veth peer name eth0 netns {other}"
        batch(namespace_of(SWITCH), plug)
        hosts = {name: namespace_of(name) for name in ("client", "server")} | {"other": other}
        cluster, flows = Site(lab), Flows(hosts, stack)
        furnish(hosts, map(namespace_of, (cluster.active(), cluster.backup())), "lan0")
        inside(other, "sysctl", "-qw", "net.ipv4.conf.eth0.arp_ignore=1")

        def routes_follow(node, code):
            """The notes on uplinks change after the ip rules, which follow the check's result."""
            wanted = {"uplink_up", "uplink_down"} if code == "check_fails" else {"uplink_up"}
            wait_20s(
                lambda: f"{node}: {codes(node)}",
                lambda: {at for at, _ in codes(node)} & {"uplink_up", "uplink_down"} == wanted,
            )

        def flows_take(code, arrives):
            for node in cluster.gateways:
                has(node, code, "far")
                has(node, "check_without_uplink", "lost")
                routes_follow(node, code)
            for family in (4, 6):
                flows.connect(Case("client lan.10 far.1 80", f"{arrives} far.1 80"), family)

        flows_take("check_passes", "other wan2.vip")
        active = cluster.active()
        epoch = cluster.epoch(active)
        ip_both(other, "address del far.2 dev lo")
        flows_take("check_fails", "server wan.vip")
        ip_both(other, "address add far.2 dev lo")
        flows_take("check_passes", "other wan2.vip")
        assert (cluster.active(), cluster.epoch(active)) == (active, epoch)
