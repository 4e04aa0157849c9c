"""bench-failover: the distribution of outages over many power cuts, for hafw and for keepalived.

A cut drops all frames of the ACTIVE node in the switch, whose forwarding table still points at the
node. The cut ends as soon as another node forwards the flow, and the next cut waits until the
cluster is healthy. Each cut falls at a random point of the heartbeat or advert interval. A
lease that tunes itself gets up to five minutes to settle before the first series. Each cut
then waits until the BACKUP would stand in again, and lasts for half a second, because a very short
cut would lengthen the wait for a sign of life.

A *series* is one system under one load. The load *starved* adds two busy loops per CPU at normal
priority. The structs are the JSON output, so their field names are a contract.

Outage. The client sends one UDP datagram per millisecond through SNAT, and the server answers
each. The outage is the longest gap between two answers from the cut to the reconnection, with a
resolution of 2 ms. With hafw, a TCP flow through SNAT must also survive. keepalived does not
replicate connections. The client and the server stand for other machines, so they run at a
real-time priority above that of either system's daemons. They use the CPU that hafw keeps free of
long system calls, which a kernel without preemption would not interrupt for them.

Split brain (`dual`). Every millisecond, an ARP request for the VIP is sent to both gateways, each
at its own switch port. Two answers to one request count as a millisecond of split brain. For hafw,
the deadlines of the gates are checked too.

False takeovers. The benchmark counts the takeovers in one minute without a fault on the starved
machine, and multiplies them by 60. A result of 0 therefore means fewer than 60 an hour.

The disconnected node's processes keep running. A hafw node knows that it has lost its lease, but a
keepalived node remains MASTER until it receives an advertisement. The lab is rebuilt for each
system. Each part of the benchmark gets an equal share of the remaining time, and slow systems run
last.
"""

from __future__ import annotations

import os
import platform
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import click
import msgspec

from hafw.base.errors import HafwError, RefusedError, StateError
from hafw.cli.progress import JSON_OPTION, check_writable, ended_by_sigterm, progress
from hafw.config.cpus import lease_cpu, usable_cpus
from hafw.lab.checkers.overlap import percentile
from hafw.lab.checkers.processes import FrameChecker
from hafw.lab.probes.loop import now_ns
from hafw.lab.probes.plan import ProbeSet, Snapshot, lab_addresses, plan_probes
from hafw.lab.probes.record import lost_reason, outage_ns
from hafw.lab.timeouts import wait_for_one, wait_until
from hafw.status.layout import table
from tests.bench.arp_checker import ArpChecker
from tests.bench.harness import Progress, cpu_count, parse_names, utc_timestamp
from tests.bench.options import option, save_report
from tests.bench.systems import (
    HEALTHY_BOUND_S,
    LAN_VIP,
    LASTING_CUT_S,
    SYSTEMS,
    ClusterFindings,
    FailoverCluster,
    SystemSpec,
    running_cluster,
    wait_healthy,
    wait_prepared,
    wait_takeover,
)

LOADS = ("idle", "starved")
DEFAULT_SYSTEMS = ("hafw-default", "keepalived-1s", "keepalived-100ms", "keepalived-10ms")
COMPARISONS = (
    (
        "hafw-office-own-mac",
        "hafw-office",
        "own_mac behind MAC filters, as a ratio to the virtual MAC",
    ),
    ("hafw-frr", "hafw-bird", "FRR on gateways and routers, as a ratio to BIRD on both"),
    ("hafw-frr-bird", "hafw-bird", "FRR on the gateways only, as a ratio to BIRD on both"),
)
"""The system, its baseline and the title of each ratio in the report."""
LAB_S = 12.0
"""The time to build and remove a lab and to establish its flows."""
SHARE_S_MIN = 5.0
BINS = 10
BAR = 40
_STEPS = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 2000, 5000, 10000)

TAKEOVER_BOUND_S = 15.0
ALIVE_BOUND_S = 15.0
ESTABLISH_BOUND_S = 10.0
ESTABLISHED_S = 1.0
HOSTS_PRIORITY = 60
POLL_S = 0.005
ROUTING_REST_S = 0.2
"""The pause before a cut with BGP. A running timer of FRR would shorten the outage."""
LOOPS_PER_CPU = 2
QUIET_SLICE_S = 20.0
"""The interval at which the gate checker is read, because it keeps a limited number of samples."""


class FailoverPlan(msgspec.Struct, frozen=True):
    """The parameters of a bench-failover run.

    `minutes` is the time for all series together. A series ends after `faults` cuts or when its
    share of the time is used up. A starved series then runs for `quiet_s` without a fault.
    """

    systems: tuple[str, ...] = DEFAULT_SYSTEMS
    loads: tuple[str, ...] = LOADS
    faults: int = 300
    minutes: float = 45.0
    quiet_s: float = 60.0
    seed: int = 1


class FaultResult(msgspec.Struct, frozen=True):
    """The measured effect of one power cut.

    `outage_ms` runs from the last reply before the takeover to the first after it. `return_ms` is
    the longest gap after the cut node is reconnected. `dual_ms` is how long two gateways answered
    ARP for the VIP, or forwarded the same frames in a routed lab. `lease_ms` is hafw's lease
    just before the cut.
    """

    node: str
    outage_ms: float
    return_ms: float
    dual_ms: float
    lease_ms: float | None = None


class SeriesResult(msgspec.Struct, frozen=True):
    """The result of a series of power cuts on one system under one load.

    `own_dual_ms` is how long two of hafw's gates were open, according to their deadlines.
    `false_takeovers` counts takeovers during `quiet_s` without a fault, and is None if not
    measured. Running out of time is not listed in `problems`.
    """

    system: str
    load: str
    timers: str
    floor_ms: float
    faults_wanted: int
    faults: list[FaultResult]
    flows_lost: list[str]
    own_dual_ms: float
    own_possible_ms: float
    agent_late_ms: float
    quiet_s: float
    false_takeovers: int | None
    seconds: float
    interrupted: bool
    problems: list[str]
    extra_takeovers: int = 0
    """The takeovers among the cuts that no cut explains."""

    @property
    def is_hafw(self) -> bool:
        """True if the measured system is hafw."""
        return self.system.startswith("hafw")

    @property
    def outages(self) -> list[float]:
        """The outages of all cuts in ms, in ascending order."""
        return sorted(fault.outage_ms for fault in self.faults)

    @property
    def failed(self) -> bool:
        """True if the series had a problem, lost a flow or was interrupted, or if hafw had a split
        brain.
        """
        broken = self.is_hafw and (
            self.own_dual_ms > 0 or any(fault.dual_ms for fault in self.faults)
        )
        return bool(self.problems or self.flows_lost or broken or self.interrupted)


class FailoverReport(msgspec.Struct, frozen=True):
    """The result of a bench-failover run: the machine, the plan and one result for each series."""

    started: str
    kernel: str
    cpus: int
    plan: FailoverPlan
    parts: list[SeriesResult]


def series_in_order(plan: FailoverPlan) -> list[tuple[str, str]]:
    """Return the (system, load) pairs of a plan, slowest system last, so that it gets the unused
    time.
    """
    systems = sorted(plan.systems, key=lambda name: SYSTEMS[name].floor_ms)
    return [(system, load) for system in systems for load in plan.loads]


def share_s(plan: FailoverPlan, left_s: float, parts: Sequence[tuple[str, str]]) -> float:
    """Return the seconds that the first of the remaining series may spend on cuts, with `left_s`
    left for all.

    The series share equally what remains after building labs and quiet periods. A minimum ensures
    at least one cut.
    """
    quiet_s = plan.quiet_s * sum(load == "starved" for _, load in parts)
    labs_s = LAB_S * len({system for system, _ in parts} - {parts[0][0]})
    return max((left_s - quiet_s - labs_s) / len(parts), SHARE_S_MIN)


def merge_series(old: Sequence[SeriesResult], new: Sequence[SeriesResult]) -> list[SeriesResult]:
    """Combine two lists of series results in the standard order. A new result replaces an old
    one.
    """
    found = {(series.system, series.load): series for series in (*old, *new)}
    order = [(system, load) for system in SYSTEMS for load in LOADS]
    return [found[key] for key in order if key in found]


def histogram(outages: Sequence[float]) -> list[tuple[float, float, int]]:
    """Sort outages into at most `BINS` bins of a round width, and return (from, to, count) for
    each.
    """
    if not outages:
        return []
    low = min(outages)
    high = max(outages)
    width = next((s for s in _STEPS if high // s - low // s < BINS), _STEPS[-1])
    first = int(low // width)
    last = int(high // width)
    counts = [0] * (last - first + 1)
    for outage in outages:
        counts[int(outage // width) - first] += 1
    return [
        (float((first + n) * width), float((first + n + 1) * width), count)
        for n, count in enumerate(counts)
    ]


def render_failover(report: FailoverReport) -> str:
    """Format a failover report as a table, a histogram for each series, and a list of problems."""
    head = (
        "system", "timers ms", "load", "floor ms", "faults", "min", "p50", "p90", "p99", "max",
        "return max", "dual ms", "dual max", "lost", "false/h",
    )  # fmt: skip
    lines = [
        "outage of a 1 kHz UDP flow through SNAT over power cuts of the ACTIVE node, "
        "ms (resolution 2 ms):"
    ]
    lines += (
        table(head, [_series_row(series) for series in report.parts])
        if report.parts
        else ["nothing"]
    )
    lines += [
        "floor: the shortest time from the last heartbeat to a takeover. A cut falls between two "
        "heartbeats, so an outage can be up to one interval shorter.",
        "dual: split brain. Two gateways answered ARP for the VIP (with BGP: forwarded the same "
        "frames), or two gates were open.",
        "return max: the longest gap after the cut node was reconnected.",
        *_ratios(report),
    ]
    for series in report.parts:
        lines += ["", f"{series.system}, {series.load}:", *_histogram_lines(series.outages)]
    problems = [
        f"{series.system}, {series.load}: {words}"
        for series in report.parts
        for words in (
            *series.problems,
            *series.flows_lost,
            *(["interrupted"] if series.interrupted else []),
        )
    ]
    return "\n".join([*lines, *([""] if problems else []), *problems]) + "\n"


def _ratios(report: FailoverReport) -> Iterator[str]:
    """Compare the outages of the pairs in `COMPARISONS`, for each load that has both series."""
    outages = {(series.system, series.load): series.outages for series in report.parts}
    for system, baseline, title in COMPARISONS:
        for load in LOADS:
            own = outages.get((system, load))
            base = outages.get((baseline, load))
            if own and base and percentile(base, 50):
                median = percentile(own, 50) / percentile(base, 50)
                yield f"{title} ({load}): p50 {median:.2f}, max {max(own) / max(base):.2f}"


def _series_row(series: SeriesResult) -> tuple[str, ...]:
    """Format one series as a row of the failover table."""
    figures = [percentile(series.outages, percent) for percent in (0, 50, 90, 99, 100)]
    duals = [fault.dual_ms for fault in series.faults]
    return (
        series.system,
        series.timers,
        series.load,
        f"{series.floor_ms:.0f}",
        f"{len(series.faults)}/{series.faults_wanted}",
        *(f"{figure:.0f}" if series.faults else "-" for figure in figures),
        f"{max((fault.return_ms for fault in series.faults), default=0):.0f}",
        f"{max(sum(duals), series.own_dual_ms):.1f}",
        f"{max(duals, default=0):.1f}",
        str(len(series.flows_lost)),
        _false_takeover_rate(series),
    )


def _false_takeover_rate(series: SeriesResult) -> str:
    """Format the false takeovers of a series as a rate per hour, or "-" if not measured."""
    if series.false_takeovers is None or not series.quiet_s:
        return "-"
    return f"{series.false_takeovers * 3600 / series.quiet_s:.0f}"


def _histogram_lines(outages: Sequence[float]) -> list[str]:
    """Draw a histogram of outages as lines of text."""
    bins = histogram(outages)
    most = max((count for _, _, count in bins), default=1)
    return [
        f"  {low:>6.0f} to {high:<6.0f} {'#' * -(-count * BAR // most):<{BAR}} {count}"
        for low, high, count in bins
    ]


def read_failover(octets: bytes) -> FailoverReport:
    """Parse the JSON report of an earlier bench-failover run. Raise RefusedError if it is
    invalid.
    """
    try:
        return msgspec.json.decode(octets, type=FailoverReport)
    except msgspec.DecodeError as error:
        raise RefusedError(f"this is no report of bench-failover: {error}") from None


def new_failover_report(plan: FailoverPlan) -> FailoverReport:
    """Return an empty failover report for a plan, with the current time and this machine's
    details.
    """
    return FailoverReport(utc_timestamp(), platform.release(), cpu_count(), plan, [])


def run_failover(
    plan: FailoverPlan,
    say: Progress,
    record: Callable[[SeriesResult], None],
    is_done: Callable[[str, str], bool] = lambda _system, _load: False,
) -> None:
    """Run every series of a plan for which `is_done` is false, with a new lab for each system.

    `record` is called with the result of each series when it ends, even if it was interrupted.
    """

    def say_for(system: str, text: str) -> None:
        say(f"{system}: {text}")

    end = time.monotonic() + plan.minutes * 60
    remaining = [series for series in series_in_order(plan) if not is_done(*series)]
    for name in dict.fromkeys(system for system, _ in remaining):
        with running_cluster(SYSTEMS[name], partial(say_for, name)) as cluster:
            while remaining and remaining[0][0] == name:
                share = share_s(plan, end - time.monotonic(), remaining)
                _, load = remaining.pop(0)
                say(f"{name}, {load}: at most {share:.0f} s of faults")
                with CutSeries(plan, SYSTEMS[name], load, cluster, say) as series:
                    try:
                        series.run(share)
                    finally:
                        record(series.result())


@contextmanager
def busy_loops(count: int) -> Iterator[list[int]]:
    """Run `count` processes that spin on the CPU for the duration of the block, and yield their
    pids.
    """
    argv = [sys.executable, "-S", "-E", "-c", "while True: pass"]
    loops: list[subprocess.Popen[bytes]] = []
    try:
        for _ in range(count):
            loop = subprocess.Popen(argv, stdin=subprocess.DEVNULL, start_new_session=True)
            loops.append(loop)
        yield [loop.pid for loop in loops]
    finally:
        for loop in loops:
            loop.kill()
        for loop in loops:
            loop.wait()


class CutSeries:
    """A series of power cuts on one running cluster under one load, with its probe flows and
    checkers.
    """

    def __init__(
        self,
        plan: FailoverPlan,
        spec: SystemSpec,
        load: str,
        cluster: FailoverCluster,
        say: Progress,
    ) -> None:
        self._plan = plan
        self._spec = spec
        self._load = load
        self._cluster = cluster
        self._lab = cluster.lab
        self._say = say
        self._rng = random.Random(f"{plan.seed} {spec.name} {load}")
        self._faults: list[FaultResult] = []
        self._lost: dict[str, str] = {}
        self._problems: list[str] = []
        self._findings = ClusterFindings(0)
        self._false_takeovers: int | None = None
        self._quiet_s = 0.0
        self._late_ms = 0.0
        self._ended = False
        self._began = time.monotonic()
        addresses = tuple(a for a in lab_addresses(self._lab.config) if a.family == 4)
        self._probes = plan_probes(addresses, octets_s=0, kinds=cluster.kinds)
        self._checker: ArpChecker | FrameChecker
        if spec.routing is None:
            self._checker = ArpChecker(self._lab.config_file, LAN_VIP)
        else:
            self._checker = FrameChecker(self._lab.config_file, addresses)
        try:
            self._agents = ProbeSet(
                lambda host, argv, options: self._lab.spawn(host, argv, **options),
                addresses,
                self._probes,
            )
        except BaseException:
            self._checker.close()
            raise

    def __enter__(self) -> CutSeries:
        return self

    def __exit__(self, *_error: object) -> None:
        self._agents.close()
        self._checker.close()
        self._lab.heal_all()

    def run(self, share_s: float) -> None:
        """Cut power repeatedly until the planned number is reached or `share_s` has passed.

        An error ends the series and is recorded in its result. KeyboardInterrupt is passed on.
        """
        loops = LOOPS_PER_CPU * len(usable_cpus()) if self._load == "starved" else 0
        try:
            with busy_loops(loops):
                self._establish()
                end = time.monotonic() + share_s
                while len(self._faults) < self._plan.faults and time.monotonic() < end:
                    count = f"fault {len(self._faults) + 1} of {self._plan.faults}"
                    self._say(f"{self._spec.name}, {self._load}: {count}")
                    self._faults.append(self._cut_power())
                    self._add_findings(self._cluster.take_findings())
                if loops and self._plan.quiet_s:
                    self._count_false_takeovers()
        except HafwError as error:
            self._problems.append(f"stopped early: {error}")
        self._ended = True

    def _establish(self) -> None:
        """Start the probe flows, wait until they and the cluster are healthy, and reset the
        checkers.
        """
        self._agents.start()
        # Not before they run: their imports would stall the lease loops, and lengthen the lease.
        for pid in self._agents.pids:
            os.sched_setaffinity(pid, {lease_cpu(self._lab.config.cpus, usable_cpus())})
            os.sched_setscheduler(pid, os.SCHED_FIFO, os.sched_param(HOSTS_PRIORITY))
        if not wait_until(ESTABLISH_BOUND_S, self._is_established, poll_s=0.05):
            raise StateError(
                f"no flow within {ESTABLISH_BOUND_S:g} s: {self._cluster.health_problem()}"
            )
        time.sleep(ESTABLISHED_S)
        wait_healthy(self._cluster)
        self._agents.forget()
        self._checker.take()
        self._cluster.take_findings()

    def _is_established(self) -> bool:
        """Return True if every probe flow has received a reply."""
        flows = self._agents.snapshot().flows
        return all(flows[probe.spec.flow].exchanges for probe in self._probes)

    def _cut_power(self) -> FaultResult:
        """Cut off the ACTIVE node, wait for the takeover, reconnect the node and return the
        measured outage.
        """
        if self._spec.routing is not None:
            time.sleep(ROUTING_REST_S)
        lease_ms = None
        if self._spec.is_hafw:
            # The answer may come with a heartbeat, so the random pause must follow it.
            lease_ms = wait_prepared(self._lab, self._wait_one_holder())
        time.sleep(self._rng.uniform(0, self._spec.period_ms / 1000))
        node = self._wait_one_holder()
        fault_ns = self._lab.silence(node)
        wait_takeover(self._cluster, node, TAKEOVER_BOUND_S, POLL_S)
        self._wait_alive(self._agents.snapshot())
        if self._spec.is_tuned:
            time.sleep(max(LASTING_CUT_S - (now_ns() - fault_ns) / 1e9, 0))
        heal_ns = self._lab.heal(node)
        wait_healthy(self._cluster)
        self._wait_alive(self._agents.snapshot())
        after = self._agents.snapshot()
        self._agents.forget()
        self._late_ms = max(self._late_ms, after.late_ms)
        answers = self._checker.verdict((), [fault_ns], share_min=0.0)
        if answers.problem:
            self._problems.append(answers.problem)
        return FaultResult(
            node=node,
            outage_ms=self._outage_ms(after, fault_ns, heal_ns),
            return_ms=self._outage_ms(after, heal_ns, after.taken_ns),
            dual_ms=answers.dual_ms,
            lease_ms=lease_ms,
        )

    def _wait_one_holder(self) -> str:
        """Wait until exactly one node holds the VIP, and return it.

        Call this just before the cut, because the VIP can move without a fault on a starved
        machine.
        """
        return wait_for_one(HEALTHY_BOUND_S, self._cluster.holders, "the VIP is on", POLL_S)

    def _outage_ms(self, after: Snapshot, start_ns: int, end_ns: int) -> float:
        """Return the longest gap in any UDP probe flow between two times."""
        flows = [p.spec.flow for p in self._probes if p.spec.kind == "udp"]
        return max(outage_ns(after.flows[flow], start_ns, end_ns) for flow in flows) / 1e6

    def _wait_alive(self, before: Snapshot) -> None:
        """Wait until every probe flow has made progress since `before`, and record those that do
        not as lost.
        """
        if wait_until(ALIVE_BOUND_S, lambda: not self._stalled_flows(before), poll_s=POLL_S):
            return
        self._lost |= self._stalled_flows(before)
        if len(self._lost) == len(self._probes):
            raise StateError("all flows are lost")

    def _stalled_flows(self, before: Snapshot) -> dict[str, str]:
        """Return a message for each flow that has made no progress since `before` and is not yet
        recorded as lost.
        """
        after = self._agents.snapshot()
        found = {}
        for probe in self._probes:
            flow = probe.spec.flow
            why = lost_reason(
                before.flows[flow], after.flows[flow],
                exchanges=probe.exchanges_min, bound_s=ALIVE_BOUND_S,
            )  # fmt: skip
            if why and probe.name not in self._lost:
                found[probe.name] = f"flow lost: {probe.name}: {why}"
        return found

    def _count_false_takeovers(self) -> None:
        """Run without faults for the plan's quiet period, and count every takeover as a false
        one.
        """
        wait_healthy(self._cluster)
        self._cluster.take_findings()
        self._false_takeovers = 0
        while self._quiet_s < self._plan.quiet_s:
            self._say(f"{self._spec.name}, {self._load}: {self._quiet_s:.0f} s without a fault")
            piece_s = min(QUIET_SLICE_S, self._plan.quiet_s - self._quiet_s)
            time.sleep(piece_s)
            self._quiet_s += piece_s
            found = self._cluster.take_findings()
            self._false_takeovers += found.takeovers
            self._add_findings(found)

    def _add_findings(self, found: ClusterFindings) -> None:
        """Add the latest findings of the cluster's own checker to the totals."""
        self._findings = ClusterFindings(
            takeovers=self._findings.takeovers + found.takeovers,
            dual_ms=self._findings.dual_ms + found.dual_ms,
            possible_ms=self._findings.possible_ms + found.possible_ms,
        )
        if found.problem:
            self._problems.append(found.problem)

    def result(self) -> SeriesResult:
        """Return the result of the series so far."""
        leases_ms = sorted(fault.lease_ms for fault in self._faults if fault.lease_ms)
        explained = len(self._faults) + (self._false_takeovers or 0)
        return SeriesResult(
            system=self._spec.name,
            load=self._load,
            timers=self._spec.timers_text,
            floor_ms=percentile(leases_ms, 50) or self._spec.floor_ms,
            faults_wanted=self._plan.faults,
            faults=self._faults,
            flows_lost=list(self._lost.values()),
            own_dual_ms=self._findings.dual_ms,
            own_possible_ms=self._findings.possible_ms,
            agent_late_ms=self._late_ms,
            quiet_s=self._quiet_s,
            false_takeovers=self._false_takeovers,
            seconds=time.monotonic() - self._began,
            interrupted=not self._ended,
            problems=list(dict.fromkeys(self._problems)),
            extra_takeovers=max(self._findings.takeovers - explained, 0),
        )


@click.command()
@click.option(
    "--systems",
    default="",
    help="Comma-separated: hafw-default (the lease tunes itself), hafw-fixed (20/100 ms, as in "
    "all that follow), hafw-office (two ports, one public address), hafw-office-own-mac (that "
    "office with own_mac behind MAC filters), hafw-bird and hafw-frr (between BGP routers), "
    "hafw-frr-bird (FRR between routers with BIRD), keepalived-1s, keepalived-100ms, "
    "keepalived-10ms, keepalived-short (waits for fewer adverts), keepalived-bfd. "
    f"[default: {', '.join(DEFAULT_SYSTEMS)}]",
)
@option("--loads", str, "idle,starved", "Comma-separated: idle, starved.")
@option("--faults", click.IntRange(1), 300, "Power cuts for each system under each load.")
@option("--minutes", click.FloatRange(0.1), 45.0, "Time limit for the whole run.")
@option(
    "--quiet-s",
    click.FloatRange(0),
    60.0,
    "How many seconds to count false takeovers, with overloaded CPUs and no fault; 0 to skip.",
)
@option("--seed", int, 1, "Random seed for the timing of the cuts.")
@click.option(
    "--resume", is_flag=True, help="Skip the measurements that are complete in the --json file."
)
@JSON_OPTION
def main(
    systems: str, loads: str, faults: int, minutes: float, quiet_s: float, seed: int,
    resume: bool, json_file: Path | None,
) -> None:  # fmt: skip
    """Measure the outage over many power cuts, for hafw and keepalived.

    Each system runs in its own lab. Time that a fast system does not need is given to the slower
    ones. Run nothing else meanwhile. Results are saved after each system and load, and are also
    shown after an interrupt. Exits 1 only if hafw lost a flow or had two ACTIVE nodes, or if a
    measurement failed. tests/bench/failover.py explains the figures.
    """
    plan = FailoverPlan(
        parse_names(systems or ",".join(DEFAULT_SYSTEMS), tuple(SYSTEMS), "system"),
        parse_names(loads, LOADS, "load"),
        faults=faults, minutes=minutes, quiet_s=quiet_s, seed=seed,
    )  # fmt: skip
    check_writable(json_file)
    report = new_failover_report(plan)
    if resume:
        if json_file is None:
            raise RefusedError("--resume needs --json with the file of the earlier run")
        if json_file.exists():
            earlier = read_failover(json_file.read_bytes())
            report.parts.extend(series for series in earlier.parts if not series.failed)
    done = {(series.system, series.load) for series in report.parts}

    def record(series: SeriesResult) -> None:
        report.parts[:] = merge_series(report.parts, [series])
        save_report(json_file, report)
        faults = f"{len(series.faults)} faults in {series.seconds:.0f} s"
        click.echo(f"{series.system}, {series.load}: {faults}")

    try:
        with ended_by_sigterm(), progress() as say:
            run_failover(plan, say, record, lambda *key: key in done)
    finally:
        click.echo(render_failover(report), nl=False)
    if any(series.failed for series in report.parts):
        sys.exit(1)
