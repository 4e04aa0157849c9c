"""bench-sync: the CPU, memory, bandwidth and delay of conntrack replication.

Each figure is compared with conntrackd or with a *floor*, which is a C loop that does only the
unavoidable kernel work. Targets are printed with the figures, but a missed target does not fail
the run.

Setup. Two gateways run in namespaces, each with a real `hafw-syncd`. There are two sync links, a
client and a server. The benchmark uses no lease, and assigns the roles by datagram. For both hafw
and conntrackd, the sending daemon (the owner) is pinned to the first CPU, and the receiving daemon
(the replica) to the second. Only the part `power-cut` builds the lab. `sync.postpone` is `false`,
so that every flow of a burst is replicated at once.

Flows. The flows are IPv4 TCP connections that are ESTABLISHED and ASSURED, with SNAT to the VIP.
Each causes one event. `tests/bench/ctbench.c` creates them through ctnetlink. One system call
creates 64 flows at full speed, or the flows of one millisecond at a fixed rate. The part `packets`
instead creates each flow with one UDP packet.

*CPU time* is the time of the process, minus what it uses when idle. Work that the kernel does for
the process in interrupts is not counted. *Memory* is the growth of the process's PSS.

- CPU per event: The sending daemon's CPU time is divided by the number of flows. Floor: A C loop
  receives the same events, 64 per system call, without parsing them.
- CPU per entry: The receiving daemon's CPU time is divided by the number of flows. Floor: Prebuilt
  requests create the same entries, 64 per system call. A listening socket's filter drops the
  resulting events.
- flows/s: The rate is raised in steps and then bisected. A rate passes if no event is lost, both
  tables are equal, and the last entry arrives in time.
- bytes per new flow: The datagrams on the first sync link are measured at a fixed rate, and their
  overhead is divided among the flows. conntrackd's figure includes its acknowledgements.
- event to entry: The kernel's timestamps of the event on the two gateways are compared.
- snapshot: gw2's hafw-syncd starts with an empty table. Floor: The loop of "CPU per entry" is
  measured in elapsed time instead of CPU time.
- takeover: The old owner is killed, and the new one is given its role. Both times include changing
  a route.
- successor: Three gateways run without CPU pinning. The ACTIVE one is killed, and the second is
  given its role. When the second has adopted the replicas, the first starts with an empty table.
- power cut: The power cut of bench-failover is repeated with replicas in the table.
"""

from __future__ import annotations

import platform
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import click
import msgspec

from hafw.base.errors import HafwError, StateError
from hafw.base.paths import NodePaths
from hafw.cli.progress import JSON_OPTION
from hafw.kernel.netns import entered
from hafw.lab.checkers.overlap import percentile
from hafw.lab.drills.conductor import Conductor
from hafw.lab.drills.run import lab_for_drills
from hafw.lab.lab import Lab
from hafw.lab.namespaces import namespace_of
from hafw.runtime.clients.client import LocalClient, Unavailable
from sync.groups.holder import DIGEST_S
from sync.wire.datagram import HEADER_BYTES, TAG_BYTES
from tests.bench.ctbench import (
    FLOW_KINDS,
    Ctbench,
    CtbenchResult,
    compile_ctbench,
    conntrack_count,
    count_differences,
    flush_conntrack,
    read_timestamps,
    wait_for_count,
    write_flows,
)
from tests.bench.harness import (
    Figure,
    Progress,
    UsageMeter,
    conntrack_capacity,
    cpu_count,
    join_notes,
    parse_names,
    pss_bytes,
    ratio_figure,
    render_figures,
    repeating,
    run_in,
    scratch_directory,
    socket_in,
    wait_for,
)
from tests.bench.options import run_benchmark
from tests.bench.sync_testbed import CLIENT, LABEL_RULE, SERVER, SyncTestbed, sync_testbed
from tests.bench.systems import (
    CONNTRACKD_MODES,
    NO_POSTPONING,
    ConntrackdPair,
    Replicator,
    SyncdPair,
    lab_with_settings,
    require_conntrackd,
)

FULL_BATCH = 64
DONE_BOUND_S = 600.0
PACED_S_MAX = 10
UNBATCHED_RATE_MAX = 1000
"""Up to this rate, a sender that does not gather events needs a datagram for each."""
QUIET_S = 0.3
SLOW_SHARE = 0.05
TAIL_SHARE, TAIL_S = 0.1, 1.0
"""The replica may lag by this share of the run plus these seconds. conntrackd delays a partly
filled datagram for most of a second.
"""
REPLICA_AIMS = {0: "<= 1.4 x floor", 1e4: "<= 1.5 x floor"}
FRAME_OVERHEAD_BYTES = 14 + 20 + 8
HAFW_OVERHEAD_BYTES = HEADER_BYTES + TAG_BYTES

LARGE_TABLE_BOUND_S = 1800.0
SNAPSHOT_PATIENCE_S = 30.0
LOAD_RATE = 50_000.0
PROBE_PORT = 7070
PROBE_MS = 1
POLL_S = 0.05

LAB_LOAD_RATE = 20_000.0
REPLICATED_S = 300.0
REJOIN_S = 0.5
PROBE_KINDS = frozenset({"snat udp", "snat tcp-echo"})


@dataclass(frozen=True, slots=True)
class SyncBenchSizes:
    """The flow counts, rates and durations of the bench-sync measurements.

    `rates` are the flows per second that are tried before bisection. `idle_s` is how long an idle
    daemon is sampled; with 0, idle CPU time is not subtracted. CPU time is also measured at
    `other_rates`, where 0 means unlimited.
    """

    cpu_flows: int = 300_000
    paced_rate: float = 10_000.0
    rates: tuple[float, ...] = (5e3, 2e4, 4e4, 6e4, 8e4, 1.2e5, 1.6e5, 2.4e5, 3.2e5)
    rate_s: float = 4.0
    bisections: int = 3
    wire_flows: int = 50_000
    delay_rate: float = 10_000.0
    delay_s: float = 10.0
    packets: int = 100_000
    snapshot_flows: int = 1_000_000
    takeover_flows: tuple[int, ...] = (1_000, 500_000)
    takeover_s: float = 10.0
    cuts: int = 5
    idle_s: float = 2.0
    other_rates: tuple[float, ...] = (0.0, 1e3, 5e4)
    modes: tuple[str, ...] = CONNTRACKD_MODES


QUICK = SyncBenchSizes(
    cpu_flows=400,
    paced_rate=2_000.0,
    rates=(1_000.0,),
    rate_s=0.4,
    bisections=0,
    wire_flows=400,
    delay_rate=1_000.0,
    delay_s=0.3,
    packets=400,
    snapshot_flows=1_000,
    takeover_flows=(500,),
    takeover_s=0.5,
    idle_s=0.0,
    other_rates=(),
    modes=("FTFW",),
)
"""Sizes for a smoke test that takes seconds. Its figures are meaningless."""

MEASUREMENTS = (
    "cpu", "rate", "wire", "delay", "packets", "snapshot", "takeover",
    "kinds", "successor", "power-cut",
)  # fmt: skip
QUICK_MEASUREMENTS = MEASUREMENTS[:-3]
"""The last three measurements are left out because they start many daemons."""


class SyncBenchReport(msgspec.Struct):
    """The result of a bench-sync run."""

    kernel: str
    cpus: int
    codec: str
    pinned: bool
    figures: list[Figure]
    problems: list[str] = []
    """The measurements that did not finish, with the reason."""


def parse_measurements(text: str) -> list[str]:
    """Parse the comma-separated value of --parts. Raise RefusedError for an unknown name."""
    return list(parse_names(text, MEASUREMENTS, "measurement")) if text else []


def run_sync_bench(
    sizes: SyncBenchSizes, parts: list[str], say: Progress, *, with_conntrackd: bool = True
) -> SyncBenchReport:
    """Run the named bench-sync measurements in private network namespaces. One that fails does not
    stop the others.
    """
    # The two daemons get a CPU each, unless the machine has only one.
    cpus = (0, 1) if cpu_count() > 1 else None
    report = SyncBenchReport(platform.release(), cpu_count(), "", cpus is not None, [])
    most = _most_flows(sizes)

    def attempt(name: str, measure: Callable[[], list[Figure]]) -> None:
        if name in parts:
            say(f"{name} ...")
            try:
                report.figures += measure()
            except HafwError as error:
                report.problems.append(f"{name}: {error}")

    with conntrack_capacity(most + 100_000), sync_testbed(postpone=False) as testbed:
        ours = SyncdPair(testbed, cpus)
        systems: list[Replicator] = [ours]
        if with_conntrackd:
            program = require_conntrackd()
            systems += [
                ConntrackdPair(testbed, cpus, mode=mode, program=program, flows=most)
                for mode in sizes.modes
            ]
        bench = SyncBench(
            testbed, Ctbench(compile_ctbench(testbed.folder)), ours, systems, say, sizes.idle_s
        )
        work: dict[str, Callable[[], list[Figure]]] = {
            "cpu": lambda: (
                measure_cpu(
                    bench, sizes.cpu_flows, sizes.paced_rate, other_rates=sizes.other_rates
                )
                + measure_memory(bench, sizes.snapshot_flows, 3 * sizes.paced_rate)
            ),
            "rate": lambda: measure_rate(bench, sizes.rates, sizes.rate_s, sizes.bisections),
            "kinds": lambda: measure_kinds(bench, sizes.wire_flows, sizes.paced_rate),
            "wire": lambda: measure_wire(bench, sizes.wire_flows, sizes.paced_rate),
            "delay": lambda: measure_delay(bench, sizes.delay_rate, sizes.delay_s),
            "packets": lambda: measure_packets(bench, sizes.packets, sizes.paced_rate),
            "snapshot": lambda: measure_snapshot(bench, sizes.snapshot_flows),
            "takeover": lambda: measure_takeover(bench, sizes.takeover_flows, sizes.takeover_s),
        }
        for name, measure in work.items():
            attempt(name, measure)
        report.codec = bench.codec
    with conntrack_capacity(most + 100_000):
        attempt("successor", lambda: measure_successor(sizes.takeover_flows[-1]))
        # The lab needs the usual node directories, which a testbed overrides.
        attempt("power-cut", lambda: measure_power_cut(sizes.takeover_flows, sizes.cuts, say))
    return report


def _most_flows(sizes: SyncBenchSizes) -> int:
    """Return the largest number of entries that any measurement puts into one conntrack table."""
    return max(
        sizes.cpu_flows,
        sizes.wire_flows,
        sizes.packets,
        sizes.snapshot_flows,
        *sizes.takeover_flows,
        int(max(sizes.rates) * sizes.rate_s),
        int(sizes.delay_rate * sizes.delay_s),
    )


def render_sync_bench(report: SyncBenchReport) -> str:
    """Format a bench-sync report as a table, followed by its problems."""
    title = (
        f"replication on Linux {report.kernel}, {report.cpus} CPUs, codec {report.codec or '-'}, "
        f"daemons {'pinned' if report.pinned else 'not pinned'}"
    )
    return render_figures(title, report.figures, *(f"PROBLEM: {p}" for p in report.problems))


@dataclass(slots=True)
class SyncBench:
    """The testbed, load generator and replication systems that all bench-sync measurements
    share.
    """

    spaces: SyncTestbed
    loops: Ctbench
    ours: SyncdPair
    systems: list[Replicator]
    say: Progress
    idle_s: float
    codec: str = ""

    def write_flow_file(self, count: int, *, replica: bool = False, kind: str = "") -> Path:
        """Write a file of requests that create `count` flows, and return its path."""
        return write_flows(
            self.spaces.folder / f"flows-{int(replica)}", count, replica=replica, kind=kind
        )

    @property
    def owner(self) -> str:
        """The namespace of the gateway that owns the flows."""
        return self.spaces[1].space

    @property
    def replica(self) -> str:
        """The namespace of the gateway that receives the replicas."""
        return self.spaces[2].space

    @contextmanager
    def running(self, system: Replicator) -> Iterator[None]:
        """Run a replication system for the duration of the block, starting with empty tables."""
        flush_conntrack(self.owner, self.replica)
        try:
            system.start()
            if system is self.ours:
                self.codec = self.spaces[1].status().codec
            yield
        finally:
            system.stop()

    def insert_flows(self, file: Path, rate: float) -> CtbenchResult:
        """Insert a file of flows into the owner's kernel, `rate` per second (0: unlimited)."""
        return self.loops.insert(self.owner, file, rate=rate, batch=_batch_size(rate))


def _batch_size(rate: float) -> int:
    """Return the insertions per system call: a millisecond's worth, or a full batch for rate 0."""
    return max(1, min(FULL_BATCH, int(rate / 1000))) if rate else FULL_BATCH


class PerFlowUsage(NamedTuple):
    """The CPU time (without idle use) and memory growth per flow of the sending and the receiving
    daemon.
    """

    owner_us: float
    replica_us: float
    idle_percent: float
    owner_bytes: float
    replica_bytes: float
    note: str


def idle_cpu(pids: Sequence[int], seconds: float) -> list[float]:
    """Sample each process for `seconds`, and return its CPU use in ns per second (0 if `seconds`
    is 0).
    """
    meters = [UsageMeter(pid) for pid in pids]
    time.sleep(seconds)
    return [meter.used() / seconds if seconds else 0.0 for meter in meters]


def per_flow_us(used_ns: float, idle_ns_s: float, passed_s: float, flows: int) -> float:
    """Return the CPU time per flow in µs, after subtracting what an idle daemon would have
    used.
    """
    return (used_ns - idle_ns_s * passed_s) / flows / 1e3


def measure_usage_per_flow(
    bench: SyncBench, system: Replicator, flows: int, rate: float, kind: str = ""
) -> PerFlowUsage:
    """Replicate `flows` flows with one system, and return its CPU time and memory per flow."""
    file = bench.write_flow_file(flows, kind=kind)
    with bench.running(system):
        pids = system.owner_pid(), system.replica_pid()
        idle_ns_s = idle_cpu(pids, bench.idle_s)
        cpu = [UsageMeter(pid) for pid in pids]
        memory = [UsageMeter(pid, read=pss_bytes) for pid in pids]
        begun = time.monotonic()
        bench.insert_flows(file, rate)
        complete, _ = wait_for_count(bench.replica, flows, DONE_BOUND_S)
        if complete:
            wait_for(f"{system.name} to finish", lambda: system.is_done(flows), DONE_BOUND_S)
        time.sleep(QUIET_S)
        passed = time.monotonic() - begun
        used = [
            per_flow_us(meter.used(), idle, passed, flows)
            for meter, idle in zip(cpu, idle_ns_s, strict=True)
        ]
        grown = [meter.used() / flows for meter in memory]
        missing = flows - conntrack_count(bench.replica)
        note = join_notes(system.describe_losses(), f"{missing} missing" if missing else "")
    return PerFlowUsage(used[0], used[1], sum(idle_ns_s) / 2e7, grown[0], grown[1], note)


def floor_receive(bench: SyncBench, flows: int, rate: float, *links: str) -> float:
    """Return the CPU µs per event of a C loop that only receives conntrack events and, with
    `links`, relays a datagram on each.
    """
    file = bench.write_flow_file(flows)
    flush_conntrack(bench.owner)
    with bench.loops.running(bench.owner, "receive", *links) as end:
        bench.insert_flows(file, rate)
        time.sleep(QUIET_S)
        outcome = end()
    flush_conntrack(bench.owner)
    if outcome.failed or outcome.done != flows:
        raise StateError(f"the floor loop received {outcome.done} of {flows} events")
    return outcome.cpu_ns / flows / 1e3


def floor_insert(bench: SyncBench, flows: int, rate: float) -> float:
    """Return the CPU µs per entry of a C loop that only inserts conntrack entries, with an event
    socket open.
    """
    file = bench.write_flow_file(flows, replica=True)
    flush_conntrack(bench.replica)
    outcome = bench.loops.insert(
        bench.replica, file, rate=rate, batch=_batch_size(rate), listens=True
    )
    flush_conntrack(bench.replica)
    return outcome.cpu_ns / flows / 1e3


def measure_cpu(
    bench: SyncBench, most: int, rate: float, *, other_rates: Sequence[float]
) -> list[Figure]:
    """Measure each system's CPU time per flow on both gateways at several rates, against the
    floors.
    """
    figures: list[Figure] = []
    for pace in sorted({rate, *other_rates}):
        label = f"{pace:,.0f}/s" if pace else "full speed"
        flows = most if pace in (0, rate) else min(most, int(pace * PACED_S_MAX))
        bench.say(f"cpu: floors, {label}")
        receive = floor_receive(bench, flows, pace)
        insert = floor_insert(bench, flows, pace)
        if 0 < pace <= UNBATCHED_RATE_MAX:
            relay = floor_receive(bench, flows, pace, "sync0", "sync1")
            figures.append(
                ratio_figure(f"CPU per event, {label}", "bare relay", relay, "us", receive)
            )
        for system in bench.systems:
            bench.say(f"cpu: {system.name}, {label}")
            usage = measure_usage_per_flow(bench, system, flows, pace)
            aim = "< conntrackd" if system is bench.ours else ""
            for what, used, floor, target in (
                ("event", usage.owner_us, receive, aim),
                ("entry", usage.replica_us, insert, aim and REPLICA_AIMS.get(pace, aim)),
            ):
                figure = f"CPU per {what}, {label}", system.name, used, "us", floor
                figures.append(ratio_figure(*figure, aim=target, note=usage.note))
            if pace == rate:
                figures.append(Figure("CPU when idle", system.name, usage.idle_percent, "%"))
    return figures


def measure_memory(bench: SyncBench, flows: int, rate: float) -> list[Figure]:
    """Measure how much each system's daemons grow per replicated flow, including their buffers."""
    figures = []
    for system in bench.systems:
        bench.say(f"memory: {system.name}")
        usage = measure_usage_per_flow(bench, system, flows, rate)
        aim = "<= 32 bytes" if system is bench.ours else ""
        figures += [
            Figure(
                f"memory per flow, {side}", system.name, grown, "bytes", aim=aim, note=usage.note
            )
            for side, grown in (("owner", usage.owner_bytes), ("replica", usage.replica_bytes))
        ]
    return figures


def measure_packets(bench: SyncBench, flows: int, rate: float) -> list[Figure]:
    """Measure the sending hafw-syncd's CPU time per flow when real UDP packets create the
    flows.
    """
    bench.say("packets: floor")
    bench.spaces.carry(1)
    flush_conntrack(bench.owner)
    with bench.loops.running(bench.owner, "receive") as end:
        bench.loops.packets(bench.spaces.client, rate, flows)
        time.sleep(QUIET_S)
        floor = end()
    bench.say("packets: hafw")
    with bench.running(bench.ours):
        pid = bench.ours.owner_pid()
        (idle_ns_s,) = idle_cpu((pid,), bench.idle_s)
        # The table already holds the sentinel entries.
        cpu = UsageMeter(pid)
        initial = conntrack_count(bench.owner)
        begun = time.monotonic()
        bench.loops.packets(bench.spaces.client, rate, flows)
        created = conntrack_count(bench.owner) - initial
        complete, _ = wait_for_count(bench.replica, created, DONE_BOUND_S)
        passed = time.monotonic() - begun
        used_us = per_flow_us(cpu.used(), idle_ns_s, passed, max(1, created))
        missing = created - conntrack_count(bench.replica)
        note = "" if complete else f"{missing} of {created} missing"
        trouble = bench.ours.describe_losses()
    return [
        ratio_figure(f"CPU per event, real packets, {rate:,.0f}/s", bench.ours.name,
               used_us, "us", floor.cpu_ns / max(1, floor.done) / 1e3,
               aim="<= 1.25 x floor", note=join_notes(note, trouble)),
    ]  # fmt: skip


def measure_rate(
    bench: SyncBench, rates: tuple[float, ...], seconds: float, bisections: int
) -> list[Figure]:
    """Find the highest flow rate that each system replicates without loss or lag, by steps and
    then bisection.
    """
    best: dict[str, float] = {}
    notes: dict[str, str] = {}
    for system in bench.systems:
        good = 0.0
        bad = 0.0
        why = ""
        for rate in rates:
            bench.say(f"rate: {system.name}, {rate:,.0f}/s")
            if why := try_rate(bench, system, rate, seconds):
                bad = rate
                break
            good = rate
        for _ in range(bisections if good and bad else 0):
            middle = (good + bad) / 2
            bench.say(f"rate: {system.name}, {middle:,.0f}/s")
            reason = try_rate(bench, system, middle, seconds)
            if reason:
                bad = middle
                why = reason
            else:
                good = middle
        best[system.name] = good
        notes[system.name] = f"{bad:,.0f}/s: {why}" if bad else "no step failed"
    ours = best.pop(bench.ours.name)
    label = "flows/s, nothing lost"
    figures = [Figure(label, bench.ours.name, ours, "1/s", note=notes[bench.ours.name])]
    for name, rate in best.items():
        ratio = ours / rate if rate else None
        figures.append(Figure(label, name, rate, "1/s", ours, ratio, "hafw >= 2 x", notes[name]))
    return figures + _cpu_left(bench, min([ours, *best.values()]) or rates[0], seconds)


def _cpu_left(bench: SyncBench, rate: float, seconds: float) -> list[Figure]:
    """Measure the share of the machine's CPU that each system leaves free at a rate that all
    sustain.

    This matters because the rate search is usually limited by the CPU that the generator needs.
    """
    left = {}
    for system in bench.systems:
        usage = measure_usage_per_flow(bench, system, int(rate * seconds), rate)
        used = (usage.owner_us + usage.replica_us) * rate / 1e4 + 2 * usage.idle_percent
        left[system.name] = max(0.0, 100 - used / cpu_count())
    ours = left[bench.ours.name]
    note = f"at {rate:,.0f}/s"
    return [
        Figure("CPU left", name, share, "%", ours, ours / share if share else None, note=note)
        for name, share in left.items()
    ]


def measure_kinds(bench: SyncBench, flows: int, rate: float) -> list[Figure]:
    """Measure hafw-syncd's CPU time for SCTP, related and labelled flows, against plain TCP
    flows.
    """
    plain = measure_usage_per_flow(bench, bench.ours, flows, rate)
    figures = []
    for kind in FLOW_KINDS:
        bench.say(f"kinds: {kind}")
        with ExitStack() as undo:
            for space in (bench.owner, bench.replica) if kind == "labels" else ():
                setup = f"add table labels; add chain labels c; add rule labels c {LABEL_RULE}"
                run_in(space, "nft", setup)
                undo.callback(run_in, space, "nft", "delete table labels")
            usage = measure_usage_per_flow(bench, bench.ours, flows, rate, kind)
        for what, used, floor in (
            ("event", usage.owner_us, plain.owner_us),
            ("entry", usage.replica_us, plain.replica_us),
        ):
            name = f"CPU per {what}, {kind}"
            aim = "<= 2 x plain"
            figures.append(
                ratio_figure(name, bench.ours.name, used, "us", floor, aim=aim, note=usage.note)
            )
    return figures


def try_rate(bench: SyncBench, system: Replicator, rate: float, seconds: float) -> str:
    """Replicate flows at one rate, and describe why the system failed to keep up. Return "" on
    success.
    """
    flows = int(rate * seconds)
    file = bench.write_flow_file(flows)
    with bench.running(system):
        insertion = bench.insert_flows(file, rate)
        ended = time.monotonic()
        complete, completed_at = wait_for_count(bench.replica, flows, DONE_BOUND_S)
        if not complete:
            missing = flows - conntrack_count(bench.replica)
            return f"{missing} of {flows} missing; {system.describe_losses()}".rstrip("; ")
        if trouble := system.describe_losses():
            return trouble
        if differ := count_differences(bench.owner, bench.replica):
            return f"{differ} entries differ"
    tail = completed_at - ended
    if insertion.wall_ns / 1e9 > seconds * (1 + SLOW_SHARE):
        return f"the generator made only {flows / insertion.wall_ns * 1e9:,.0f}/s"
    return f"{tail:.1f} s behind" if tail > seconds * TAIL_SHARE + TAIL_S else ""


def measure_wire(bench: SyncBench, flows: int, rate: float) -> list[Figure]:
    """Measure the bytes that each system sends per new flow, by capturing on the first sync
    link.
    """
    figures: list[Figure] = []
    for system in bench.systems:
        bench.say(f"wire: {system.name}")
        is_hafw = system is bench.ours
        with (
            bench.running(system),
            _capture_sync_link(bench.replica, _is_delta if is_hafw else _is_conntrackd) as seen,
        ):
            bench.insert_flows(bench.write_flow_file(flows), rate)
            wait_for_count(bench.replica, flows, DONE_BOUND_S)
            time.sleep(QUIET_S)
        datagrams = len(seen)
        payload = sum(seen)
        overhead = HAFW_OVERHEAD_BYTES if is_hafw else 0
        note = f"{datagrams} datagrams, {flows / max(1, datagrams):.1f} flows each"
        aim = "<= 48 bytes" if is_hafw else ""
        frames = payload + datagrams * FRAME_OVERHEAD_BYTES
        inner = (payload - datagrams * overhead) / flows
        if is_hafw:
            figures.append(Figure("bytes per NEW, delta alone", system.name, inner, "bytes",
                                  aim=aim, note=note))  # fmt: skip
        figures += [
            Figure("bytes per NEW, UDP payload", system.name, payload / flows, "bytes", note=note),
            Figure("bytes per NEW, Ethernet frames", system.name, frames / flows, "bytes"),
        ]
    return figures


@contextmanager
def _capture_sync_link(space: str, wanted: Callable[[bytes], bool]) -> Iterator[list[int]]:
    """Capture UDP datagrams from gw1 on sync0, and yield the growing list of payload lengths of
    the wanted ones.
    """
    lengths: list[int] = []
    with entered(space):
        sock = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(0x0800))
    sock.setsockopt(socket.SOL_SOCKET, 33, 64 << 20)  # SO_RCVBUFFORCE
    sock.bind(("sync0", 0x0800))
    sock.settimeout(0.1)

    def capture() -> None:
        packet = sock.recv(65536)
        start = (packet[0] & 15) * 4 + 8
        if packet[9] == 17 and packet[15] & 127 == 1 and wanted(packet[start - 8 :]):
            lengths.append(len(packet) - start)

    with sock, repeating(capture):
        yield lengths


def _is_delta(udp: bytes) -> bool:
    """Return True if a UDP datagram carries hafw's flow deltas (`sync.wire.datagram`)."""
    return udp[8:12] == b"hCTS" and udp[13] == 1


def _is_conntrackd(udp: bytes) -> bool:
    """Return True if a UDP datagram goes to conntrackd's port. Acknowledgements and heartbeats
    count too.
    """
    return int.from_bytes(udp[2:4], "big") == 3780


def measure_delay(bench: SyncBench, rate: float, seconds: float) -> list[Figure]:
    """Measure the delay from a flow's creation on the owner to its creation on the replica, by
    kernel timestamps.
    """
    flows = int(rate * seconds)
    file = bench.write_flow_file(flows)
    figures: list[Figure] = []
    for system in bench.systems:
        bench.say(f"delay: {system.name}")
        stamps = [bench.spaces.folder / f"stamps{number}" for number in (1, 2)]
        with (
            bench.running(system),
            bench.loops.running(bench.owner, "stamp", str(stamps[0])) as end_owner,
            bench.loops.running(bench.replica, "stamp", str(stamps[1])) as end_replica,
        ):
            bench.insert_flows(file, rate)
            wait_for_count(bench.replica, flows, DONE_BOUND_S)
            time.sleep(QUIET_S)
            lost = end_owner().failed + end_replica().failed
        first, second = (read_timestamps(path) for path in stamps)
        by_kernel = all(stamp.kernel_ns for stamp in first.values())
        delays_ms = sorted(
            ((after.kernel_ns - before.kernel_ns) if by_kernel else after.seen_ns - before.seen_ns)
            / 1e6
            for key, before in first.items()
            if (after := second.get(key)) is not None
        )
        missing = flows - len(delays_ms)
        note = join_notes(
            f"{missing} not matched" if missing else "",
            "overrun" if lost else "",
            "" if by_kernel else "by the listeners' clocks",
        )
        for name, percent, aim in (("p50", 50, "<= 1.5 ms"), ("p99", 99, "<= 4 ms"),
                                   ("max", 100, "")):  # fmt: skip
            figures.append(
                Figure(f"event to entry at {rate:,.0f}/s, {name}", system.name,
                       percentile(delays_ms, percent), "ms",
                       aim=aim if system is bench.ours else "", note=note)
            )  # fmt: skip
    return figures


def measure_snapshot(bench: SyncBench, flows: int) -> list[Figure]:
    """Measure how long a gateway with an empty table takes to receive `flows` flows, against bare
    insertion.
    """
    bench.say("snapshot: bare insertion")
    flush_conntrack(bench.replica)
    replicas = bench.write_flow_file(flows, replica=True)
    bare = bench.loops.insert(bench.replica, replicas, listens=True)
    flush_conntrack(bench.replica)
    bare_s = bare.wall_ns / 1e9
    other = bench.spaces[2]
    with bench.running(bench.ours):
        other.stop(signal.SIGKILL)
        bench.say("snapshot: loading the owner")
        bench.insert_flows(bench.write_flow_file(flows), LOAD_RATE)
        _wait_owned(bench, flows)
        bench.say("snapshot: into the empty node")
        if left := conntrack_count(bench.replica):
            raise StateError(f"gw2 should be empty but has {left} entries")
        other.start()
        begun = time.monotonic()
        complete, last = wait_for_count(
            bench.replica, flows, LARGE_TABLE_BOUND_S, patience_s=SNAPSHOT_PATIENCE_S
        )
        wait_for(
            lambda: f"gw2 to be synced ({other.reason})", lambda: other.synced, LARGE_TABLE_BOUND_S
        )
        synced_s = time.monotonic() - begun
        missing = "" if complete else f"{flows - conntrack_count(bench.replica)} missing"
        note = join_notes(missing, bench.ours.describe_losses())
        # All namespaces share the kernel's hash tables, so the owner's entries slow an insertion.
        bench.say("snapshot: bare insertion beside the owner's table")
        other.stop(signal.SIGKILL)
        flush_conntrack(bench.replica)
        beside_s = bench.loops.insert(bench.replica, replicas, listens=True).wall_ns / 1e9
    name = f"snapshot of {flows:,}, answer to"
    aim = "<= 2 x bare insertion"
    return [
        ratio_figure(f"{name} last entry", "hafw", last - begun, "s", bare_s, aim=aim, note=note),
        ratio_figure(f"{name} synced", "hafw", synced_s, "s", bare_s),
        ratio_figure(f"{name} synced, floor beside the owner", "hafw", synced_s, "s", beside_s),
    ]


def measure_takeover(bench: SyncBench, sizes: tuple[int, ...], seconds: float) -> list[Figure]:
    """Measure the packet gap and adoption time when gw2 takes over, for each number of
    replicas.
    """
    figures: list[Figure] = []
    for flows in sizes:
        bench.say(f"takeover: with {flows:,} replicas")
        figures += _measure_one_takeover(bench, flows, seconds)
    return figures


def measure_successor(flows: int) -> list[Figure]:
    """Measure how long the other two of three gateways take to be synced again after the holder
    dies.

    A second fault during that time would lose flows.
    """
    with sync_testbed(gateways=3, postpone=False) as testbed:
        testbed.start()
        first, _, third = testbed.nodes
        file = write_flows(testbed.folder / "flows", flows)
        Ctbench(compile_ctbench(testbed.folder)).insert(first.space, file, rate=LOAD_RATE)
        wait_for(
            "replicas",
            lambda: all(n.entries() >= flows for n in testbed.nodes),
            LARGE_TABLE_BOUND_S,
        )
        time.sleep(DIGEST_S)
        first.stop(signal.SIGKILL)
        flush_conntrack(first.space)
        begun = time.monotonic()
        testbed.lead(2)
        third.status()  # The reply proves that the daemon has processed the role change.
        third_s = 0.0  # The last time it was seen unsynced; it may fall behind during adoption.
        while not (_is_adopted(testbed) and third.synced):
            if time.monotonic() - begun > LARGE_TABLE_BOUND_S:
                raise StateError(f"the third gateway is not synced: {third.reason}")
            unsynced = not third_s or not third.synced
            time.sleep(POLL_S)
            third_s = time.monotonic() - begun if unsynced else third_s
        first.start()
        returned_s = first.wait_synced(LARGE_TABLE_BOUND_S)
        if any(node.entries() < flows for node in testbed.nodes):
            raise StateError("a synced gateway lacks flows")
    return [
        Figure(f"successor, {flows:,} flows: {what} synced", "hafw", took, "s", aim="<= 5 s")
        for what, took in (("third gateway", third_s), ("returned gateway", returned_s))
    ]


def _measure_one_takeover(bench: SyncBench, flows: int, seconds: float) -> list[Figure]:
    """Measure one takeover by gw2 with `flows` replicas, under a 1 kHz UDP flow."""
    testbed = bench.spaces
    (old_owner, other) = bench.spaces.nodes
    with bench.running(bench.ours):
        testbed.carry(1)
        bench.insert_flows(bench.write_flow_file(flows), LOAD_RATE)
        _wait_owned(bench, flows)
        wait_for(
            "replicas", lambda: other.status().groups[0].replicas >= flows, LARGE_TABLE_BOUND_S
        )
        with _udp_probe(bench) as arrivals:
            wait_for("the probe's replica", lambda: conntrack_count(bench.replica) > flows, 30.0)
            old_owner.stop(signal.SIGKILL)  # The old owner goes silent.
            changed_at = time.monotonic()
            testbed.lead(2)
            testbed.carry(2)
            wait_for("the adoption", lambda: _is_adopted(testbed), LARGE_TABLE_BOUND_S)
            adopted_s = time.monotonic() - changed_at
            time.sleep(max(0.0, seconds - adopted_s))
            after = [arrived_at for arrived_at in arrivals.copy() if arrived_at > changed_at]
            note = bench.ours.describe_losses()
    if not after:
        raise StateError("no packet passed after the takeover")
    gap = max(b - a for a, b in zip([changed_at, *after], after, strict=False))
    name = f"takeover, {flows:,} replicas"
    first_ms = (after[0] - changed_at) * 1e3
    route = "includes changing a route"
    return [
        Figure(f"{name}: role change to first packet", "hafw", first_ms, "ms", note=route),
        Figure(f"{name}: longest gap after it", "hafw", gap * 1e3, "ms"),
        Figure(f"{name}: all adopted", "hafw", adopted_s, "s", note=note),
    ]


def _wait_owned(bench: SyncBench, flows: int) -> None:
    """Wait until gw1 is synced and owns at least `flows` flows."""
    node = bench.spaces[1]
    wait_for(
        lambda: f"gw1 to own {flows} flows (it owns {node.status().groups[0].owned})",
        lambda: node.status().groups[0].owned >= flows and node.synced,
        LARGE_TABLE_BOUND_S,
    )


def _is_adopted(testbed: SyncTestbed) -> bool:
    """Return True if gw2 has finished adopting the flows after a takeover."""
    own_pass = testbed[2].status().groups[0].own_pass
    return own_pass is not None and own_pass.kind == "take" and not own_pass.running


@contextmanager
def _udp_probe(bench: SyncBench) -> Iterator[list[float]]:
    """Send a UDP datagram to the server every millisecond, and yield the growing list of arrival
    times.
    """
    arrivals: list[float] = []
    with (
        socket_in(bench.spaces.server, socket.SOCK_DGRAM) as receiver,
        socket_in(bench.spaces.client, socket.SOCK_DGRAM) as sender,
    ):
        receiver.bind((SERVER, PROBE_PORT))
        receiver.settimeout(0.1)
        sender.bind((CLIENT, 0))
        send_at = time.monotonic()

        def send() -> None:
            nonlocal send_at
            with suppress(OSError):  # The route is being replaced.
                sender.sendto(b"probe", (SERVER, PROBE_PORT))
            send_at += PROBE_MS / 1e3
            time.sleep(max(0.0, send_at - time.monotonic()))

        def receive() -> None:
            receiver.recv(64)
            arrivals.append(time.monotonic())

        with repeating(receive), repeating(send):
            yield arrivals


def measure_power_cut(sizes: tuple[int, ...], cuts: int, say: Progress) -> list[Figure]:
    """Measure the median and worst outage over `cuts` power cuts in the lab, for each number of
    replicas.

    The outage is the longest gap in a 1 kHz UDP flow, as in bench-failover. It must not depend on
    the number of replicas, because a takeover has nothing to commit.
    """
    figures: list[Figure] = []
    for flows in sizes:
        with lab_with_settings(NO_POSTPONING) as lab, lab_for_drills(lab, say):
            figures += _measure_lab_cuts(lab, flows, cuts, say)
    return figures


def _measure_lab_cuts(lab: Lab, flows: int, cuts: int, say: Progress) -> list[Figure]:
    """Load `flows` flows into a running lab, cut power `cuts` times and return the outage
    figures.
    """
    with Conductor(
        lab, lambda _text: None, octets_s=0, frames=False, kinds=PROBE_KINDS, families=(4,)
    ) as conductor:
        problem = ""
        try:
            conductor.establish()
            say(f"power cut: {flows:,} flows into the ACTIVE node")
            _load_active_node(lab, conductor.observer.holder().node, flows)
            for number in range(1, cuts + 1):
                say(f"power cut {number} of {cuts} with {flows:,} replicas")
                _cut_and_heal(conductor)
        except HafwError as error:
            problem = f"stopped early: {error}"
        drill = conductor.finish("bench-sync", "power-cut", problem)
    outages = sorted(step.outage_ms for step in drill.steps)
    note = "; ".join(drill.reasons)
    name = f"power cut, {flows:,} replicas: outage"
    return [
        Figure(f"{name}, median of {len(outages)}", "hafw", percentile(outages, 50), "ms",
               note=note),
        Figure(f"{name}, max", "hafw", percentile(outages, 100), "ms"),
    ]  # fmt: skip


def _cut_and_heal(conductor: Conductor) -> None:
    """Cut off the ACTIVE node, reconnect it after the takeover and wait until it is synced
    again.
    """
    cut: list[str] = []

    def act(active: str) -> int:
        cut.append(active)
        return conductor.faults.silence(active)

    conductor.fault("power cut", act, takeover="must")
    conductor.faults.heal(cut[0])
    # The returned node reports itself as synced until it learns that it has lost the group.
    time.sleep(REJOIN_S)
    conductor.lab.wait_ready(REPLICATED_S)
    conductor.await_recovery()


def _load_active_node(lab: Lab, active: str, flows: int) -> None:
    """Insert flows on the ACTIVE node and wait until all other gateways have their replicas."""
    node_id = lab.config.nodes[active].id
    with scratch_directory() as directory:
        file = write_flows(directory / "flows", flows, owner=node_id)
        Ctbench(compile_ctbench(directory)).insert(
            namespace_of(active), file, rate=LAB_LOAD_RATE, batch=20
        )
    others = [name for name in lab.gateways if name != active]

    def replicated() -> bool:
        answers = [LocalClient(NodePaths(name)).ask_syncd() for name in others]
        return all(
            not isinstance(answer, Unavailable) and answer.groups[0].replicas >= flows
            for answer in answers
        )

    wait_for(f"{flows} replicas", replicated, REPLICATED_S)


@click.command()
@click.option("--quick", is_flag=True, help="Finish in seconds, with meaningless figures.")
@click.option(
    "--parts",
    default="",
    help="Comma-separated measurements: cpu, rate, wire, delay, packets, snapshot, takeover, "
    "kinds, successor, power-cut. [default: all]",
)
@click.option("--flows", type=click.IntRange(100), help="Flows for CPU time. [default: 300000]")
@click.option(
    "--snapshot-flows",
    type=click.IntRange(100),
    help="Flows for the snapshot and for memory. [default: 1000000]",
)
@click.option(
    "--takeover-flows",
    type=click.IntRange(100),
    help="Replicas in the large takeover; the small one has 1,000. [default: 500000]",
)
@click.option("--without-conntrackd", is_flag=True, help="Do not compare with conntrackd.")
@JSON_OPTION
def main(
    quick: bool, parts: str, flows: int | None, snapshot_flows: int | None,
    takeover_flows: int | None, without_conntrackd: bool, json_file: Path | None,
) -> None:  # fmt: skip
    """Compare the cost of replication with that of conntrackd, and of the kernel's work alone.

    Uses private namespaces; only power-cut needs the lab. Run nothing else meanwhile. Exits 1 only
    if a measurement failed. tests/bench/sync.py explains the figures.
    """
    sizes = QUICK if quick else SyncBenchSizes()
    sizes = replace(
        sizes,
        cpu_flows=flows or sizes.cpu_flows,
        snapshot_flows=snapshot_flows or sizes.snapshot_flows,
        takeover_flows=(1000, takeover_flows) if takeover_flows else sizes.takeover_flows,
    )
    names = parse_measurements(parts) or list(QUICK_MEASUREMENTS if quick else MEASUREMENTS)
    report = run_benchmark(
        lambda say: run_sync_bench(sizes, names, say, with_conntrackd=not without_conntrackd),
        render_sync_bench,
        json_file,
    )
    if report.problems:
        sys.exit(1)
