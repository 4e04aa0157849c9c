"""Test the fast path beside the real daemons, in IPv4 and IPv6, with SNAT and strict TCP."""

import json
import os
import signal
import time
from contextlib import ExitStack, closing

import pytest

from hafw.base.flow import TCP_FLAG_BE_LIBERAL, TCP_FLAG_OFFLOADED
from hafw.cli.live.flow_stats import FlowCounter, TopFilter
from hafw.config.cpus import plan_cpus, usable_cpus
from hafw.kernel.fast_flows import FastFlows
from hafw.lab.drills.faults import ClusterObserver
from hafw.lab.namespaces import call_in
from hafw.runtime.clients.client import LocalClient
from sync.conntrack import attributes as nl
from sync.conntrack.replies import messages
from sync.conntrack.requests import tcp_is_offloaded
from sync.conntrack.table import DumpFilter, LocalConntrackTable
from tests.integration.sync.handoff.test_handoff import (
    CLIENT,
    SERVER,
    TCP,
    UDP,
    Flow,
    forwarded,
    in_state,
    until,
)
from tests.support.commands import hafwctl, table, well
from tests.support.fast_path_checks import fast_path_interfaces
from tests.support.fast_path_machines import PARTS
from tests.support.network import on
from tests.support.own_lab import own_lab
from tests.support.waiting import wait_20s, wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timed, pytest.mark.early]
MORE = """\
lease: {{lease_ms: 1000}}
damping: {{losses: 0}}
fast_path: {{enabled: true}}
accounting: {{folder: {records}}}"""
POLICY = """
zones: {lan: [lan], wan: [wan]}
rules: [{from: lan, to: any, action: accept}]
nat: {masquerade: [{from: lan, to: wan}]}
helpers: {tftp: [69]}
"""
MANY_WINDOWS = 30 << 20


@pytest.fixture(scope="module")
def records(tmp_path_factory):
    return tmp_path_factory.mktemp("records")


@pytest.fixture(scope="module")
def lab(lab_alone, tmp_path_factory, records):
    with own_lab(tmp_path_factory.mktemp("lab"), MORE.format(records=records), POLICY) as lab:
        yield lab


@pytest.fixture
def stack(lab):
    with ExitStack() as stack:
        yield stack


def holder_and_backup(lab):
    holder = ClusterObserver(lab).holder().node
    return holder, next(node for node in lab.gateways if node != holder)


def wait_until_fast(lab, flows):
    """Talk until the flows go fast on the ACTIVE node, and check that they bypass its stack."""
    node, _ = holder_and_backup(lab)

    def are_fast():
        for flow in flows * 10:
            flow.talk()
        with closing(FastFlows.open(lab.paths(node))) as counters:
            return all(counters.counts(flow.key.orig).is_fast for flow in flows)

    wait_20s("the flows go fast", are_fast)
    before = forwarded(lab, node)
    for flow in flows * 50:
        flow.talk()
    assert forwarded(lab, node) - before < 25 * len(flows)


def fast_flows(lab, stack, *protocols):
    flows = [Flow(stack, version, protocol) for protocol in protocols for version in (4, 6)]
    wait_until_fast(lab, flows)
    for flow in flows:
        flow.talk(MANY_WINDOWS if flow.protocol == TCP else 1000)
    return flows


def words(flow):
    ends = (
        f"[{host[flow.version]}]" if flow.version == 6 else host[4] for host in (CLIENT, SERVER)
    )
    protocol = "tcp" if flow.protocol == TCP else "udp"
    return protocol, *(f"{end}:{port}" for end, port in zip(ends, flow.ports, strict=True))


def test_flows_survive_three_moves_and_go_fast_on_each_holder(lab, stack):
    flows = fast_flows(lab, stack, TCP, UDP)
    for _ in range(3):
        holder, backup = holder_and_backup(lab)
        for flow in flows[:2]:
            assert tcp_is_offloaded(flow.entry(holder))
            assert not flow.entry(backup).tcp.flags_orig & TCP_FLAG_OFFLOADED
        well("group", "move", "main", backup, "--yes", "--wait", "20")
        wait_until_fast(lab, flows)
        for flow in flows[:2]:
            flow.talk(MANY_WINDOWS)
        lab.wait_ready(30)


def test_flows_survive_the_death_of_syncd_while_they_are_idle(lab, stack):
    flows = fast_flows(lab, stack, TCP)
    holder, _ = holder_and_backup(lab)
    os.kill(lab.pids(holder)["syncd"], signal.SIGKILL)
    until(flows, holder, lambda entry: not tcp_is_offloaded(entry), talking=False)
    wait_until_fast(lab, flows)
    lab.wait_ready(30)


def test_syncd_avoids_the_lease_cpu_while_it_starts(lab):
    """The kernel allocates a large BPF map without giving up the CPU."""
    holder, _ = holder_and_backup(lab)
    plan, old = plan_cpus(lab.config.cpus, usable_cpus()), lab.pids(holder)["syncd"]
    os.kill(old, signal.SIGKILL)
    end = time.monotonic() + 40
    # The start is brief, and the growing pauses of `wait_for` could miss it.
    while (pid := lab.pids(holder).get("syncd", old)) == old:
        assert time.monotonic() < end, "no new syncd"
        time.sleep(0.002)
    while os.sched_getaffinity(pid) != plan.hafwd:
        assert time.monotonic() < end, "it never left the lease CPU"
        time.sleep(0.001)
    lab.wait_ready(30)
    assert os.sched_getaffinity(pid) == plan.syncd


def test_a_hung_syncd_sends_all_packets_the_slow_way(lab, stack):
    flows = fast_flows(lab, stack, TCP)
    holder, _ = holder_and_backup(lab)
    os.kill(pid := lab.pids(holder)["syncd"], signal.SIGSTOP)
    try:
        with closing(FastFlows.open(lab.paths(holder))) as counters:
            wait_20s("the deadline passes", lambda: not counters.counts(flows[0].key.orig).is_fast)
        flows[0].talk(MANY_WINDOWS)
    finally:
        os.kill(pid, signal.SIGCONT)
    wait_until_fast(lab, flows)
    lab.wait_ready(30)


def test_the_replica_learns_of_a_close_and_of_a_reset(lab, stack):
    closed, reset = fast_flows(lab, stack, TCP), fast_flows(lab, stack, TCP)
    for flow in closed:
        flow.client.close()
        assert flow.server.recv(1) == b""
        flow.server.close()
    for flow in reset:
        flow.reset()
    for node in lab.gateways:
        until(closed, node, in_state("TIME_WAIT"), talking=False)
        until(reset, node, in_state("CLOSE"), talking=False)


def test_a_deleted_flow_stops_and_a_flushed_one_goes_on(lab, stack):
    deleted, kept = fast_flows(lab, stack, TCP)
    holder, backup = holder_and_backup(lab)
    deleted.delete(holder)
    wait_20s("the replica is gone", lambda: deleted.entry(backup) is None)
    deleted.client.send(b"x")
    deleted.server.settimeout(0.5)
    with pytest.raises(TimeoutError):
        deleted.server.recv(1)
    on(holder, "conntrack -F 2>/dev/null")
    kept.talk(MANY_WINDOWS)
    wait_until_fast(lab, [kept])


def test_another_programs_rules_switch_it_off_while_they_exist(lab, stack):
    flows = fast_flows(lab, stack, TCP)
    holder, _ = holder_and_backup(lab)
    chain = "chain tally { type filter hook forward priority 10; counter; }"
    on(holder, f"nft 'table inet theirs {{ {chain}; }}'")
    try:
        ask = LocalClient(lab.paths(holder)).ask_syncd
        wait_20s("it is off", lambda: "fast_path_off" in [c.code for c in ask(10).conditions])
        assert "inet theirs tally" in table("explain", *words(flows[0]))[0]["fast_path"]
        assert "inet theirs tally" in " ".join(hafwctl("status").stdout.split())
        problems = json.loads(hafwctl("status", "--json").stdout)["problems"]
        assert not [row for row in problems if "fast path" in row["problem"]]
        before = forwarded(lab, holder)
        for flow in flows * 50:
            flow.talk()
        assert forwarded(lab, holder) - before >= 200
    finally:
        on(holder, "nft delete table inet theirs")
    wait_until_fast(lab, flows)


@pytest.mark.long
def test_busy_flows_survive_while_the_programs_are_detached_and_attached(lab, stack):
    flows = fast_flows(lab, stack, TCP, UDP)
    holder, _ = holder_and_backup(lab)

    def is_detached():
        for flow in flows:
            flow.talk()
        return not call_in(f"hafw-{holder}", fast_path_interfaces)

    on(holder, PARTS["class-action"].script)
    try:
        wait_for("the programs are detached", is_detached, 60)
        until(flows[:2], holder, lambda entry: not entry.tcp.flags_orig & TCP_FLAG_BE_LIBERAL)
    finally:
        on(holder, "tc qdisc del dev wan0 root")
    wait_until_fast(lab, flows)


def test_status_explain_and_trace_say_what_goes_fast(lab, stack):
    helped = Flow(stack, 4, UDP, (19999, 69))
    flow, _ = fast_flows(lab, stack, TCP)
    holder, _ = holder_and_backup(lab)
    wait_20s(
        "it is explained",
        lambda: flow.talk() or table("explain", *words(flow))[0]["fast_path"] == "yes",
    )
    assert "helper tftp" in table("explain", *words(helped))[0]["fast_path"]
    assert json.loads(well("trace", *words(flow), "--json"))["fast_path"].startswith("yes")
    assert "helper tftp" in json.loads(well("trace", *words(helped), "--json"))["fast_path"]
    assert f"Fast path on {holder}: " in hafwctl("status").stdout


def test_top_and_accounting_count_the_bytes_that_went_fast(lab, stack, records):
    flow, _ = fast_flows(lab, stack, TCP)
    holder, _ = holder_and_backup(lab)
    census = FlowCounter(TopFilter(), None, {}, now=0.0)
    with (
        closing(call_in(f"hafw-{holder}", LocalConntrackTable)) as kernel,
        closing(FastFlows.open(lab.paths(holder))) as counters,
    ):
        for chunk in kernel.dump(DumpFilter()):
            for kind, _, _, start, end in messages(chunk):
                if kind == nl.CT_NEW:
                    message = chunk[start - nl.HEADER_BYTES : end]
                    census.add(message, lambda _: (holder, True), counters)
    (shown,) = (row for row in census.result().flows if row["sport"] == flow.ports[0])
    assert 2 * MANY_WINDOWS < shown["bytes"] < 2.2 * MANY_WINDOWS
    flow.delete(holder)

    def recorded():
        lines = on(holder, f"cat {records}/{holder}.flows.jsonl").splitlines()
        return [row for row in map(json.loads, lines) if row.get("sport") == flow.ports[0]]

    (record,) = wait_20s("the flow is recorded", recorded)
    assert record["bytes"] + record["reply_bytes"] == pytest.approx(shown["bytes"], abs=200)
