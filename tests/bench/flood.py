"""bench-flood: failover and replication while new flows arrive faster than the BACKUP stores them.

A large gateway forwards on many cores, but inserts replicas on one. To get that proportion in the
lab, the BACKUP's replication daemon is stopped for most of the time. A first lab measures how many
flows hafw then replicates. Every system gets the same multiple of that rate, each time in a new
lab.

Signals stop that daemon for 44 of every 48 ms. The limit stays after a takeover and after the
flood. The lease lasts one second, so that these pauses are short beside it. Each flood has a new
lab, with IPv4, NAT and strict TCP.

*The floods* are raw frames from the client and the server. An *unanswered* flow is one UDP
datagram. An *answered* flow is a TCP connection that is closed right after its handshake. The
*capacity* for each kind is the rate at which the limited BACKUP stores a burst of such flows, with
hafw and without postponing. Every system then gets three times that rate. The run fails if a flood
is more than a tenth too slow.

- `hafw`: The replication has its default settings.
- `hafw-control`: `sync.postpone` is `false`.
- `peer-tuned`: keepalived and conntrackd are tuned as in bench-peers. Their ruleset reports only
  assured flows, so unanswered flows are never replicated. keepalived's timeout counts as its
  lease.
- `peer`: The same pair gets all events, so it also replicates unanswered flows.

- `unanswered`, `answered`: Four times a second, an idle and a busy TCP connection are opened
  through SNAT, and a busy one through DNAT. After 10 s of flood, the ACTIVE node is cut off, and
  the flood continues. A connection is lost if it fails, or if it gets no answer after the takeover
  within 2 s plus the length of the outage. Unanswered flows expire after 5 s.
- `cpu`: The CPU time of the ACTIVE node's replication daemon, minus what it uses when idle, is
  divided by the number of unanswered flows in 4 s of a steady flood. The flows expire after 2 s,
  so the figure includes both their start and their end. The baseline is hafw at the same rate,
  without postponing and without the limit. The kernel's work to create and filter the events is
  not counted.
- `recovery`: An unanswered flood ends after 10 s without a failover, and its flows stay. The time
  runs until both kernels have the same flows with the same translations. After a minute, the
  number of differing flows is reported instead.

The JSON also has the status of both hafw-syncd during each flood.
"""

from __future__ import annotations

import os
import platform
import random
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path

import click
import msgspec
from msgspec.structs import replace

from hafw.base.errors import HafwError, RefusedError, StateError
from hafw.base.ipc.messages import SyncdStatus
from hafw.cli.progress import JSON_OPTION
from hafw.kernel import sysctl
from hafw.lab.drills.faults import ClusterObserver
from hafw.lab.lab import Lab
from hafw.lab.namespaces import call_in, kill_all_in, namespace_of
from hafw.lab.probes.plan import Addresses, ProbeSet, lab_addresses, plan_probes
from hafw.runtime.clients.client import LocalClient
from tests.bench import bad_days, harness, systems
from tests.bench.ct_compare import raw_tuples
from tests.bench.ctbench import conntrack_count, wait_for_count
from tests.bench.failover import ESTABLISH_BOUND_S
from tests.bench.flood_sender import ALL_FLOWS, ENDPOINTS, SERVER_PORTS, FloodSender
from tests.bench.harness import Figure, Progress, UsageMeter, parse_names, ratio_figure
from tests.bench.options import option, run_benchmark

CONTROL = "hafw-control"
PEERS = {
    "peer": systems.KeepalivedWithAllEvents,
    "peer-tuned": systems.KeepalivedWithTunedConntrackd,
}
FLOOD_SYSTEMS = ("hafw", CONTROL, *PEERS)
ROWS = {
    "unanswered": FLOOD_SYSTEMS,
    "answered": ("hafw", CONTROL, "peer-tuned"),
    "cpu": ("hafw", "peer"),
    "recovery": ("hafw", CONTROL, "peer"),
}
"""The measurements, each with the systems that it compares by default."""
AGES_S = {"unanswered": 1, "answered": 5}
"""For each kind of flood, the age from which a connection should survive."""
OVERLOAD = 3
RATE_TOLERANCE = 0.1
STOPPED_S = 0.044
RUNNING_S = 0.004
CAPACITY_FLOWS = {"unanswered": 12_000, "answered": 4000}
"""Bursts that keep the limited BACKUP busy for seconds, and fit into its socket buffer."""
FULL_SPEED = 1e9
OPEN_INTERVAL_S = 0.25
ECHO_INTERVAL_MS = 250
STATUS_BEFORE_CUT_S = 2
"""The status is read early, because the last connections would age during a slow answer."""
CUT_TIMEOUT_S = 5
CPU_TIMEOUT_S = 2
LASTING_TIMEOUT_S = 600
CPU_WARM_UP_S = 3.0
CPU_MEASURED_S = 4.0
EXPIRY_INTERVAL_S = 0.5
LASTING_FLOWS_MAX = 200_000
"""The most flows that outlive a flood. They must fit into the lab's conntrack table."""
IDLE_S = 1.0
RECOVERY_BOUND_S = 60
OWN_FLOWS_MAX = 100
"""The most conntrack entries that a gateway has for its own traffic."""
POLL_S = 0.1


class FloodPlan(msgspec.Struct, frozen=True):
    """The options of bench-flood. `capacity` replaces the measured capacity of the BACKUP."""

    systems: tuple[str, ...]
    rows: tuple[str, ...]
    flood_s: int
    lease_ms: int
    capacity: int | None = None

    def systems_of(self, row: str) -> tuple[str, ...]:
        """Return the chosen systems, or the row's own if none were chosen."""
        return self.systems or ROWS[row]


class FloodReport(msgspec.Struct):
    """The result of bench-flood. `problems` lists failed measurements and split brains."""

    plan: FloodPlan
    started: str
    machine: str = ""
    figures: list[Figure] = []
    problems: list[str] = []
    statuses: dict[str, list[SyncdStatus]] = {}
    """What hafw-syncd reported on the ACTIVE node and the BACKUP at the height of each flood."""


def discard_flood() -> None:
    """Make the lab's client and server drop the packets of a flood."""
    for host, port in (("client", "sport"), ("server", "dport")):
        rules = (
            "add table ip flood\n"
            "add chain ip flood discard { type filter hook prerouting priority raw; }\n"
            f"add rule ip flood discard th {port} {SERVER_PORTS} drop\n"
        )
        harness.load_nft(namespace_of(host), rules)


def set_udp_timeout(lab: Lab, seconds: int) -> None:
    """Set the lifetime of unanswered flows on both gateways."""
    key = "net/netfilter/nf_conntrack_udp_timeout"
    for node in lab.gateways:
        call_in(namespace_of(node), partial(sysctl.write, key, str(seconds)))


class FloodSite:
    """A running system whose hosts discard the flood. The roles are those at the start."""

    def __init__(self, cluster: systems.FailoverCluster) -> None:
        self.cluster = cluster
        self.lab = cluster.lab
        self.active = cluster.holders()[0]
        self.backup = next(node for node in self.lab.gateways if node != self.active)
        for reading in ClusterObserver(self.lab).strict("before the flood"):
            if reading.tcp_loose or reading.tcp_be_liberal:
                raise StateError(f"TCP is not strict on {reading.node}")
        discard_flood()

    def expire_flows(self, seconds: float) -> None:
        """Keep removing the ACTIVE node's expired flows. The kernel may take a minute."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            # A dump removes expired entries even if none matches (ctnetlink_dump_table).
            harness.run_in(namespace_of(self.active), "conntrack", "-L", "--mark", "1")
            time.sleep(EXPIRY_INTERVAL_S)

    def replicator_pid(self, node: str) -> int:
        """Return the pid of a gateway's hafw-syncd or conntrackd."""
        if isinstance(self.cluster, systems.KeepalivedWithConntrackd):
            return self.cluster.conntrackd_pids[node]
        if pid := self.lab.pids(node).get("syncd"):
            return pid
        raise StateError(f"hafw-syncd is not running on {node}")

    @contextmanager
    def limited_backup(self) -> Iterator[None]:
        """Limit the BACKUP's replication daemon. Raise StateError if it has exited meanwhile."""
        pid = self.replicator_pid(self.backup)
        # The priorities keep the daemon's share of time independent of the machine's load.
        os.setpriority(os.PRIO_PROCESS, pid, systems.CONNTRACKD_NICE)

        def stop_and_continue() -> None:
            with suppress(PermissionError):
                os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
            for number, seconds in ((signal.SIGSTOP, STOPPED_S), (signal.SIGCONT, RUNNING_S)):
                with suppress(ProcessLookupError):
                    os.kill(pid, number)
                time.sleep(seconds)

        with harness.repeating(stop_and_continue):
            yield
        if pid not in self.lab.all_pids(self.backup):
            raise StateError("the BACKUP's replication daemon has exited")

    def require_same_holder(self) -> None:
        """Raise StateError if the flood alone has caused a failover."""
        if self.cluster.holders() != [self.active]:
            raise StateError(f"{self.active} did not remain the only ACTIVE node in the flood")

    def statuses(self) -> list[SyncdStatus]:
        """Return the status of each hafw-syncd that answers, beginning with the ACTIVE node."""
        nodes = self.active, self.backup
        answers = [LocalClient(self.lab.paths(node)).ask_syncd() for node in nodes]
        return [answer for answer in answers if isinstance(answer, SyncdStatus)]

    def differing_flows(self) -> int:
        """Count the flood's flows that only one kernel has. A large number is an estimate."""
        active = namespace_of(self.active)
        backup = namespace_of(self.backup)
        surplus = abs(conntrack_count(active) - conntrack_count(backup))
        if surplus > OWN_FLOWS_MAX:
            return surplus  # Dumps would slow the replication down.
        return sum(ENDPOINTS.client in flow for flow in raw_tuples(active) ^ raw_tuples(backup))


class FloodBench:
    """One run of bench-flood."""

    def __init__(self, plan: FloodPlan, say: Progress) -> None:
        self._plan = plan
        self._say = say
        self._report = FloodReport(plan, harness.utc_timestamp())
        self._figures = self._report.figures
        self._rates: dict[str, float] = {}
        self._replicated_us = 0.0

    def run(self) -> FloodReport:
        """Measure the plan's rows for its systems. Raise RefusedError if a lab is up."""
        plan = self._plan
        load_before = harness.load_average()
        if any(PEERS.keys() & plan.systems_of(row) for row in plan.rows):
            systems.find_keepalived()
            systems.require_conntrackd()
        self._calibrate()
        for row in plan.rows:
            for system in plan.systems_of(row):
                with (
                    self._step(f"{system}, {row}"),
                    self._site(system) as site,
                    site.limited_backup(),
                ):
                    if row == "cpu":
                        self._figures.append(self._holder_cpu(site, system))
                    elif row == "recovery":
                        self._figures.append(self._recovery(site, system))
                    else:
                        self._power_cut(site, system, row)
        load = load_before, harness.load_average()
        self._report.machine = harness.describe_machine(
            platform.release(), harness.cpu_count(), load
        )
        return self._report

    @contextmanager
    def _step(self, name: str) -> Iterator[None]:
        """Announce a measurement, and record its failure instead of raising it."""
        self._say(name)
        try:
            yield
        except RefusedError:
            raise
        except (HafwError, OSError) as error:
            self._report.problems.append(f"{name}: {error}")

    @contextmanager
    def _site(self, system: str) -> Iterator[FloodSite]:
        """Yield a system in a new lab. Raise StateError if it has had a split brain."""
        spec = flood_spec(system, self._plan.lease_ms)
        peer = PEERS.get(system, systems.Keepalived)
        with systems.running_cluster(spec, lambda _: None, peer) as cluster:
            yield FloodSite(cluster)
            if dual_ms := cluster.take_findings().dual_ms:
                raise StateError(f"two gates were open for {dual_ms:g} ms")
            # An orderly stop would wait for the replication.
            for node in cluster.lab.config.nodes:
                cluster.lab.hold(node)
            kill_all_in(cluster.lab.namespaces)

    def _calibrate(self) -> None:
        """Find the rate of each flood, and the CPU time of a flow that is replicated in time."""
        plan = self._plan
        kinds = dict.fromkeys(row if row in AGES_S else "unanswered" for row in plan.rows)
        if plan.capacity:
            self._rates = dict.fromkeys(kinds, OVERLOAD * plan.capacity)
            if "cpu" not in plan.rows:
                return
        self._say("measuring the baselines")
        with self._site(CONTROL) as site:
            set_udp_timeout(site.lab, LASTING_TIMEOUT_S)
            for kind in () if plan.capacity else kinds:
                capacity = _measure_capacity(site, kind)
                self._rates[kind] = OVERLOAD * capacity
                self._figures.append(Figure(f"{kind}: capacity", CONTROL, capacity, "flows/s"))
            if "cpu" in plan.rows:
                self._replicated_us = self._holder_cpu(site, "baseline").value

    def _record_flood(self, site: FloodSite, name: str, kind: str, rate: float) -> None:
        """Record the daemons' status in a flood, and a problem if the flood is too slow."""
        if statuses := site.statuses():
            self._report.statuses[name] = statuses
        wanted = self._rates[kind]
        if rate < wanted * (1 - RATE_TOLERANCE):
            problem = f"{name}: the flood reached only {rate:,.0f} of {wanted:,.0f} flows a second"
            self._report.problems.append(problem)
        site.require_same_holder()

    def _power_cut(self, site: FloodSite, system: str, kind: str) -> None:
        """Open connections throughout a flood, cut the ACTIVE node off, and record the outcome."""
        set_udp_timeout(site.lab, CUT_TIMEOUT_S)
        lab = site.lab
        place = lab_addresses(lab.config)[0]
        probes = ProbeSet(
            lambda host, argv, options: lab.spawn(host, argv, **options),
            (place,),
            (bad_days.plan_udp_flow(place),),
        )
        with closing(probes):
            probes.start()
            with closing(FloodSender(kind, self._rates[kind])) as flood:
                _open_connections(probes, place, self._plan.flood_s - STATUS_BEFORE_CUT_S)
                rate = flood.actual_rate()
                self._record_flood(site, f"{system}, {kind}", kind, rate)
                _open_connections(probes, place, STATUS_BEFORE_CUT_S)
                cut_ns = lab.silence(site.active)
                systems.wait_takeover(site.cluster, site.active, systems.HEALTHY_BOUND_S, POLL_S)
                lost = bad_days.find_lost(probes, cut_ns)
                outage_ms = bad_days.udp_outage_ms(probes, cut_ns)
            ages_s = {
                number: (cut_ns - flow.opened_ns) / 1e9
                for number, flow in probes.snapshot().flows.items()
                if number != bad_days.UDP_FLOW
            }
        self._figures.append(survival_figure(system, kind, ages_s, lost))
        leases = outage_ms / flood_spec(system, self._plan.lease_ms).floor_ms
        aim = "at most 2" if system == "hafw" and kind == "unanswered" else ""
        note = f"{outage_ms:,.0f} ms, at {rate:,.0f} flows/s"
        self._figures.append(
            Figure(f"{kind}: outage", system, leases, "leases", aim=aim, note=note)
        )

    def _recovery(self, site: FloodSite, system: str) -> Figure:
        """Send flows that outlive their flood, and return the time until the tables are equal."""
        set_udp_timeout(site.lab, LASTING_TIMEOUT_S)
        rate = self._rates["unanswered"]
        with closing(FloodSender("unanswered", rate)) as flood:
            time.sleep(min(self._plan.flood_s, LASTING_FLOWS_MAX / rate))
            self._record_flood(site, f"{system}, recovery", "unanswered", flood.actual_rate())
            sent = flood.sent()
        if conntrack_count(namespace_of(site.active)) < sent * (1 - RATE_TOLERANCE):
            raise StateError(f"{site.active} has not tracked the flood's flows")
        # The tuned peer never replicates unanswered flows, so waiting would not help.
        return _measure_recovery(site, system, 0 if system == "peer-tuned" else RECOVERY_BOUND_S)

    def _holder_cpu(self, site: FloodSite, system: str) -> Figure:
        """Return the holder's CPU time per unanswered flow, while as many flows end as begin."""
        set_udp_timeout(site.lab, CPU_TIMEOUT_S)
        pid = site.replicator_pid(site.active)
        meter = UsageMeter(pid)
        time.sleep(IDLE_S)
        idle_ns_s = meter.per_second()
        unused_flows = ALL_FLOWS[CAPACITY_FLOWS["unanswered"] :]
        with closing(FloodSender("unanswered", self._rates["unanswered"], unused_flows)) as flood:
            site.expire_flows(CPU_WARM_UP_S)
            entries_before = conntrack_count(namespace_of(site.active))
            sent_before = flood.sent()
            meter = UsageMeter(pid)
            site.expire_flows(CPU_MEASURED_S)
            rate = (flood.sent() - sent_before) / meter.elapsed_s()
            busy_ns_s = meter.per_second()
            growth = conntrack_count(namespace_of(site.active)) - entries_before
            self._record_flood(site, f"{system}, cpu", "unanswered", rate)
        if growth > rate * CPU_MEASURED_S / 2:
            raise StateError("the flood's flows did not expire")
        flow_us = max(busy_ns_s - idle_ns_s, 0) / rate / 1000
        return ratio_figure(
            "cpu: holder, per flow", system, flow_us, "µs", self._replicated_us,
            aim="ratio 0.3" if system == "hafw" else "",
            note=f"{busy_ns_s / 1e6:.0f} ms/s at {rate:,.0f} flows/s, {idle_ns_s / 1e6:.0f} idle",
        )  # fmt: skip


def flood_spec(system: str, lease_ms: int) -> systems.SystemSpec:
    """Return the settings of a system. keepalived waits about as long as a lease lasts."""
    if system in PEERS:
        # VRRP counts in centiseconds, and waits for three advertisements.
        return systems.SystemSpec(system, advert_ms=lease_ms // 30 * 10)
    settings = systems.NO_POSTPONING if system == CONTROL else ""
    heartbeat_ms = min(lease_ms // 5, 100)
    return systems.SystemSpec(system, timers=(heartbeat_ms, lease_ms), settings=settings)


def _measure_capacity(site: FloodSite, kind: str) -> float:
    """Return how many flows of a burst the limited BACKUP stores in a second."""
    backup = namespace_of(site.backup)
    flows = CAPACITY_FLOWS[kind]
    awaited = flows - OWN_FLOWS_MAX
    count = conntrack_count(backup) + awaited
    with site.limited_backup(), closing(FloodSender(kind, FULL_SPEED, range(flows))) as flood:
        is_complete, ended = wait_for_count(backup, count, RECOVERY_BOUND_S)
    if not is_complete:
        raise StateError(f"the BACKUP did not store a burst of {flows:,} {kind} flows")
    systems.wait_healthy(site.cluster)
    return awaited / (ended - flood.began)


def _open_connections(probes: ProbeSet, place: Addresses, seconds: float) -> None:
    """Keep opening idle and busy connections, and return when all have carried data."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        # A fixed interval could keep step with a timer of the system under test.
        time.sleep(OPEN_INTERVAL_S * random.uniform(0.8, 1.2))
        for probe in plan_probes((place,), octets_s=0, kinds=bad_days.TCP_KINDS):
            number = bad_days.UDP_FLOW + len(probes.probes)
            interval_ms = ECHO_INTERVAL_MS if probe.measures_outage else 0
            spec = replace(probe.spec, flow=number, interval_ms=interval_ms)
            probes.add(replace(probe, spec=spec))

    def all_answered() -> bool:
        return all(flow.exchanges for flow in probes.snapshot().flows.values())

    harness.wait_for("traffic in the flood", all_answered, ESTABLISH_BOUND_S, poll_s=POLL_S)


def survival_figure(
    system: str, kind: str, ages_s: dict[int, float], lost: Sequence[int]
) -> Figure:
    """Return how many of the connections that were old enough at the cut have survived."""
    old = {number for number, age_s in ages_s.items() if age_s > AGES_S[kind]}
    note = f"none lost; the youngest was {min(ages_s.values()):.1f} s old"
    if lost:
        note = f"the oldest lost one was {max(ages_s[number] for number in lost):.1f} s old"
    return ratio_figure(
        f"{kind}: survivors over {AGES_S[kind]} s", system, len(old - {*lost}), "connections",
        len(old), aim="all" if system == "hafw" else "", note=note,
    )  # fmt: skip


def _measure_recovery(site: FloodSite, system: str, bound_s: float) -> Figure:
    """Return the time until both tables are equal, or their difference after `bound_s`."""
    began = time.monotonic()
    flows = conntrack_count(namespace_of(site.active))
    waited_s = 0.0
    while (differing := site.differing_flows()) and waited_s < bound_s:
        time.sleep(POLL_S)
        waited_s = time.monotonic() - began
    site.require_same_holder()
    if differing:
        note = f"after {bound_s:g} s" if bound_s else "does not replicate unanswered flows"
        return ratio_figure(
            "recovery: still unequal", system, differing, "flows", flows, note=note
        )
    aim = f"at most {RECOVERY_BOUND_S}" if system == "hafw" else ""
    return Figure("recovery: equal after", system, waited_s, "s", aim=aim, note=f"{flows:,} flows")


def render_flood(report: FloodReport) -> str:
    """Format a bench-flood report as a table."""
    return harness.render_figures(
        f"Floods of {OVERLOAD} times the BACKUP's capacity; {report.machine}",
        report.figures,
        f"{CONTROL}: sync.postpone is false. peer: keepalived + conntrackd.",
        "CPU times are compared with hafw's for a flow that an unlimited BACKUP replicates.",
        *(f"FAILED, {problem}" for problem in report.problems),
        baseline="of",
    )


@click.command()
@click.option(
    "--systems",
    help="Comma-separated: hafw, hafw-control (without postponing), peer (keepalived with "
    "conntrackd), peer-tuned (with fewer events). [default: those that suit each row]",
)
@click.option(
    "--rows",
    help="Comma-separated: unanswered and answered (a power cut in a flood of such flows), cpu, "
    "recovery. [default: all]",
)
@option("--flood-s", click.IntRange(6, 30), 10, "Seconds of flood before a cut or the recovery.")
@option("--lease-ms", click.IntRange(100, 1000), 1000, "The lease, and keepalived's timeout.")
@click.option(
    "--capacity",
    type=click.IntRange(10, 100_000),
    help="Assume that the BACKUP stores this many flows a second. [default: measured]",
)
@JSON_OPTION
def main(
    systems: str | None, rows: str | None, flood_s: int, lease_ms: int, capacity: int | None,
    json_file: Path | None,
) -> None:  # fmt: skip
    """Measure a failover while new flows arrive three times as fast as the BACKUP stores them.

    Also measures the ACTIVE node's CPU time per flow, and the time until both tables are equal
    after a flood. Builds its own labs. Run nothing else meanwhile. Exits 1 only if hafw had two
    ACTIVE nodes, or if a measurement failed. tests/bench/flood.py describes the method.
    """
    plan = FloodPlan(
        () if systems is None else parse_names(systems, FLOOD_SYSTEMS, "system"),
        tuple(ROWS) if rows is None else parse_names(rows, tuple(ROWS), "row"),
        flood_s, lease_ms, capacity,
    )  # fmt: skip
    if run_benchmark(lambda say: FloodBench(plan, say).run(), render_flood, json_file).problems:
        sys.exit(1)
