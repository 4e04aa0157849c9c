"""Test the split-brain checkers against a real kernel, each with the mistakes that it must
catch.
"""

import json
import os
import signal
import socket
import subprocess
import sys
import time

import pytest

from cluster.gate.program import Hook, program_name
from cluster.leased.realtime import FIFO_PRIORITY
from hafw.config.cpus import lease_cpu, usable_cpus
from hafw.features.network.node_setup import prepare_node, teardown_node
from hafw.kernel import bpf
from hafw.kernel.bpf_loader import load_compiled
from hafw.lab.checkers.forwarding import TEST_MAC
from hafw.lab.checkers.gate_record import SAMPLER_PRIORITY
from hafw.lab.checkers.overlap import DEVICE_CHECK_GAP_NS_MAX, MoveWindow
from hafw.lab.checkers.processes import FrameChecker, GateChecker
from hafw.lab.probes.loop import now_ns
from hafw.lab.probes.plan import Addresses
from tests.support.gate_env import CONFIG_TEXT, GROUP, Renewal, built_net
from tests.support.network import Port, bridge, ip, namespaces, sysctl
from tests.support.time_bounds import assert_gates_clean, assert_in_time
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timed]
DEVICE = "hv7-wan"
HOLD_CPU = """
import os, sys, time
os.sched_setaffinity(0, {int(sys.argv[1])})
os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(int(sys.argv[2])))
begun = time.monotonic()
while time.monotonic() - begun < 0.2:
    pass
print((time.monotonic() - begun) * 1e3)
"""
LOOK_S = 0.35
"""Long enough for three checks of the interfaces."""


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    yield from built_net(tmp_path_factory)


@pytest.fixture
def nodes(net):
    for node in ("gw1", "gw2"):
        with net.inside(node):
            prepare_node(net.config, node)
    yield net
    for node in ("gw1", "gw2"):
        with net.inside(node):
            teardown_node(net.config, node)


@pytest.fixture
def judge(nodes, tmp_path):
    # The checker may pause for half a lease, and the kernel can hold both CPUs for 90 ms.
    file = tmp_path / "cluster.yaml"
    file.write_text(nodes.file.read_text() + "lease: {heartbeat_ms: 100, lease_ms: 500}\n")
    judge = GateChecker(file, "main", nodes.namespace(""))
    discard_until_checked_again(judge)
    yield judge
    judge.close()


def take_until(judge, what, amount, above):
    """Take records until their `amount` adds up to more than `above`, and return the last."""
    records = []

    def is_enough():
        time.sleep(LOOK_S)
        records.append(judge.take())
        return sum(map(amount, records)) > above

    wait_for(what, is_enough)
    return records[-1]


def discard_until_checked_again(judge):
    """Discard records until a check of the interfaces has begun and ended after this call."""
    judge.take()
    take_until(judge, "two checks", lambda record: record.devices.looks, 1)


def wait_for_dual(judge):
    """Wait for more than 100 ms of split brain, and return the reasons by gateway."""
    last = take_until(judge, "split brain", lambda record: record.verdict([]).dual_ms, 100)
    return last.devices.reasons


def verdict(judge, moves=None):
    return judge.take().verdict(moves or [])


def test_shut_gates_and_one_holder_after_the_other_are_clean(nodes, judge):
    start_ns = now_ns()
    with Renewal(nodes.paths("gw1")):
        time.sleep(LOOK_S)
    second_ns = now_ns()
    with Renewal(nodes.paths("gw2")):
        time.sleep(LOOK_S)
    over_ns = now_ns()
    record = judge.take()
    found = record.verdict([])
    assert found.unguarded_ms == 0
    assert_gates_clean(found)
    assert_in_time(found.samples > 300, f"only {found.samples} samples")
    takeover_ns = record.takeover_ns(start_ns, "gw1")
    assert takeover_ns is not None
    assert second_ns < takeover_ns < over_ns


def hold_lease_cpu(nodes, priority):
    """Keep the lease loops' CPU busy at a real-time priority, and return for how many ms."""
    cpu = lease_cpu(nodes.config.cpus, usable_cpus())
    argv = [sys.executable, "-c", HOLD_CPU, str(cpu), str(priority)]
    held = subprocess.run(argv, capture_output=True, text=True, timeout=90, check=False)
    assert held.returncode == 0, held.stderr
    held_ms = float(held.stdout)
    assert held_ms >= 200
    return held_ms


@pytest.mark.alone  # It would take the CPU from the checkers of other tests too.
def test_a_busy_cpu_does_not_blind_the_judge_of_the_gates(nodes, judge):
    """The CPU is held as the kernel would hold it: tasks that wake there wait, and none is
    preempted.
    """
    held_ms = hold_lease_cpu(nodes, SAMPLER_PRIORITY)
    record = judge.take()
    assert record.deadlines.lease_cpu_gap_ns / 1e6 > held_ms / 2
    gap_ms = record.verdict([]).sample_gap_max_ms
    assert_in_time(gap_ms < held_ms / 2, f"no sample for {gap_ms} ms")


@pytest.mark.alone
def test_a_lease_loop_with_a_backlog_does_not_pause_the_sampler(nodes, judge):
    held_ms = hold_lease_cpu(nodes, FIFO_PRIORITY)
    pause_ms = judge.take().deadlines.lease_cpu_gap_ns / 1e6
    assert_in_time(pause_ms < held_ms / 2, f"the sampler paused for {pause_ms} ms")


def test_two_holders_at_once_are_dual(nodes, judge):
    start_ns = now_ns()
    with Renewal(nodes.paths("gw1")), Renewal(nodes.paths("gw2")):
        time.sleep(0.2)
    found = verdict(judge)
    assert 190 < found.dual_ms < (now_ns() - start_ns) / 1e6
    assert found.spans


def test_accepting_twice_is_dual_unless_it_was_commanded(nodes, judge):
    for commanded in (False, True):
        start_ns = now_ns()
        with Renewal(nodes.paths("gw1"), announce=False), Renewal(nodes.paths("gw2")):
            time.sleep(0.15)
        end_ns = now_ns()
        moves = [MoveWindow(start_ns, end_ns, end_ns - start_ns)] if commanded else []
        found = verdict(judge, moves)
        assert (found.dual_ms == 0) is commanded
        # Until its first renewal, the accept deadline is that of a stand-in.
        assert (found.allowed_ms > found.dual_ms) is commanded


def test_programs_that_always_pass_are_no_gate(nodes, judge):
    for node in ("gw1", "gw2"):
        with nodes.inside(node):
            teardown_node(nodes.config, node)
            prepare_node(nodes.config, node, gate_always_pass=True)
    assert "is not the gate" in wait_for_dual(judge)["gw2"]


def test_a_program_that_only_has_the_gates_name_is_no_gate(nodes, judge):
    paths = nodes.paths("gw2")
    with nodes.inside("gw2"), bpf.closing(bpf.open_pin(paths.bpf / "gate")) as page:
        name = program_name(Hook.IN, GROUP, always_pass=False)
        pin = paths.bpf / f"prog-{GROUP}-in"
        pin.unlink()
        group = GROUP.to_bytes(4, sys.byteorder)
        program = load_compiled("gate", "hafw_always_pass", name, page=page, constants=group)
        with bpf.closing(program):
            bpf.pin(program, pin)
            for device in ("hv7-lan", DEVICE):
                link_pin = paths.bpf / f"link-{device}-in"
                ifindex = socket.if_nametoindex(device)
                with bpf.closing(bpf.tcx_attach(program, ifindex, Hook.IN.value, device)) as link:
                    link_pin.unlink()  # Only now, so that the hook is never seen empty.
                    bpf.pin(link, link_pin)
    with Renewal(nodes.paths("gw1")):
        assert "hook in is not the gate" in wait_for_dual(judge)["gw2"]


def test_a_device_that_lost_a_program_is_open_until_it_is_down(nodes, judge):
    (nodes.paths("gw2").bpf / f"link-{DEVICE}-out").unlink()
    with Renewal(nodes.paths("gw1")):
        assert "no program on hook out" in wait_for_dual(judge)["gw2"]
        nodes.ip("gw2", f"link set {DEVICE} down")
        discard_until_checked_again(judge)
        time.sleep(LOOK_S)
    found = verdict(judge)
    assert found.unguarded_ms == 0
    assert_gates_clean(found)


def test_processes_that_do_not_look_do_not_acquit(nodes, judge):
    """The checkers are stopped for longer than their allowed gaps, while nothing is wrong."""
    for pid in judge.pids:
        os.kill(pid, signal.SIGSTOP)
    time.sleep(DEVICE_CHECK_GAP_NS_MAX / 1e9 + 0.1)
    for pid in judge.pids:
        os.kill(pid, signal.SIGCONT)
    time.sleep(LOOK_S)
    found = verdict(judge)
    assert found.dual_ms == 0
    assert not found.clean
    assert "no sample of the gates was taken for" in found.problem
    assert "the interfaces were not checked for" in found.problem
    time.sleep(LOOK_S)
    assert_gates_clean(verdict(judge))  # The gap has been reported already.


def test_a_wiped_node_is_shut_and_followed_when_it_returns(nodes, judge):
    with Renewal(nodes.paths("gw1"), ahead_ms=1000):
        time.sleep(0.05)
    with nodes.inside("gw1"):
        teardown_node(nodes.config, "gw1")
    gone_ns = now_ns()
    with Renewal(nodes.paths("gw2")):
        time.sleep(0.1)
    with nodes.inside("gw1"):
        prepare_node(nodes.config, "gw1")
    time.sleep(0.05)
    with Renewal(nodes.paths("gw1")):
        time.sleep(0.1)
    record = judge.take()
    found = record.verdict([])
    assert_gates_clean(found)
    back_ns = record.takeover_ns(gone_ns, "gw2")
    assert back_ns is not None, "the new page of gw1 was not found"


# ---- the frame checker --------------------------------------------------------------------------

FRAMES_PREFIX = f"hafw-t-drill-{os.getpid()}"
VIRTUAL_MAC = "00:00:5e:00:01:07"
SERVER_MAC = "02:00:00:00:00:aa"
PLACES = (
    Addresses(4, "192.0.2.10", "198.51.100.10", "", ""),
    Addresses(6, "2001:db8:1::10", "2001:db8:2::10", "", ""),
)


def forward(node, on):
    sysctl(f"{FRAMES_PREFIX}-{node}", f"net.ipv4.ip_forward={int(on)}")
    sysctl(f"{FRAMES_PREFIX}-{node}", f"net.ipv6.conf.all.forwarding={int(on)}")


@pytest.fixture(scope="module")
def switch():
    """Create two plain routers that both have the virtual MAC, connected to two bridges."""
    routers = {node: f"{FRAMES_PREFIX}-{node}" for node in ("gw1", "gw2")}
    with namespaces(f"{FRAMES_PREFIX}-sw", *routers.values()) as (switch, *_):
        for segment, four, six, options in (
            ("lan", "192.0.2.", "2001:db8:1::", f"address {VIRTUAL_MAC}"),
            ("wan", "198.51.100.", "2001:db8:2::", ""),
        ):
            ports = {}
            for number, (node, space) in enumerate(routers.items(), 1):
                addresses = f"{four}{number}/24", f"{six}{number}/64"
                ports[f"{node}-{segment}0"] = Port(space, f"{segment}0", addresses, options)
            bridge(switch, segment, ports)
        for space in routers.values():
            for place in PLACES:
                ip(space, f"neigh add {place.server} lladdr {SERVER_MAC} dev wan0 nud permanent")
        yield switch


@pytest.fixture
def frame_judge(switch, tmp_path):
    file = tmp_path / "cluster.yaml"
    file.write_text(CONFIG_TEXT)
    judge = FrameChecker(file, PLACES, switch)
    yield judge
    judge.close()


def wait_for_frames(count):
    """Wait until the switch port of gw1 has sent `count` more frames, without asking the judge."""

    def sent():
        (link,) = json.loads(ip(f"{FRAMES_PREFIX}-sw", "-j -s link show gw1-lan0"))
        return link["stats64"]["tx"]["packets"]

    before = sent()
    wait_for(f"{count} frames", lambda: sent() >= before + count)


def watch(judge, *, gw1, gw2):
    forward("gw1", gw1)
    forward("gw2", gw2)
    wait_for_frames(50)  # By then the judge has read what was forwarded before the change.
    judge.take()
    wait_for_frames(300)
    return judge.verdict([])


@pytest.mark.parametrize(("gw1", "gw2"), [(True, False), (False, True)])
def test_one_forwarder_is_clean(frame_judge, gw1, gw2):
    found = watch(frame_judge, gw1=gw1, gw2=gw2)
    assert found.clean, found
    assert found.forwarded["gw1" if gw1 else "gw2"] > 0.9 * found.injected
    assert found.forwarded["gw2" if gw1 else "gw1"] == 0
    assert found.injected > 200


def test_two_forwarders_are_dual(frame_judge):
    found = watch(frame_judge, gw1=True, gw2=True)
    assert found.dual_ms > 0.9 * found.injected
    assert not found.problem


def test_nobody_forwarding_blinds_the_judge_and_is_said(frame_judge):
    found = watch(frame_judge, gw1=False, gw2=False)
    assert not found.clean
    assert found.problem == "only 0% of the injected frames were forwarded by anybody"


def test_the_switch_learns_nothing_from_injected_frames(switch, frame_judge):
    watch(frame_judge, gw1=True, gw2=False)
    argv = ["nsenter", f"--net=/run/netns/{switch}", "bridge", "fdb", "show"]
    learnt = subprocess.run(argv, check=True, capture_output=True, text=True, timeout=90).stdout
    assert TEST_MAC.hex(":") not in learnt
