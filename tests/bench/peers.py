"""bench-peers: hafw compared with keepalived and conntrackd, under the same faults and traffic.

Each setup runs in its own lab. The steps are: cost at rest, sessions through power cuts, outages
as in bench-failover, and cost under load. The load comes last, so that no takeover has to carry
its leftover flows. The structs are the JSON output, so their field names are a contract.

- failure: The switch drops all frames of the master until the other gateway has taken over. The
  master then returns with its state intact, as after a switch failure.
- outage: The longest gap in a 1 kHz UDP flow through SNAT. With hafw, a TCP connection must also
  survive all timed cuts. The slow setups get a tenth of the cuts.
- delay of new connections: The sum of the time that they spend in `connect` because of one cut,
  at 1,000 a second. A lost SYN costs a second. A fifth as many cuts are made for this.
- takeovers without a cut: A setup that has any is too fast for this machine.
- split brain: How long both gateways answered ARP for the VIP, per failure.
- NAT flows: Idle and busy TCP connections through SNAT and DNAT, 1.5 s old. A connection is lost
  if it is reset, receives wrong bytes, or gets no answer for 4 s. For busy connections, that
  limit is extended by twice the length of the outage.
- FTP flows: Active and passive FTP through the kernel's helper. At the failure, a session is
  either idle, has negotiated a transfer, or is in the middle of a transfer.
- CPU, memory: The total of all processes on all nodes, including hafw's witness and its privileged
  helper processes. Memory is the proportional set size (PSS).
- bytes: The traffic that all nodes send. While the cluster is idle, it is counted on all
  interfaces. At 1,000 new connections per second, it is counted on the sync links.
"""

from __future__ import annotations

import math
import platform
import random
import re
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from importlib.metadata import version
from pathlib import Path

import click
import msgspec

from hafw.base.errors import HafwError, RefusedError, StateError
from hafw.cli.progress import JSON_OPTION, check_writable, ended_by_sigterm, progress, write_json
from hafw.lab.checkers.overlap import percentile
from hafw.lab.drills.faults import ClusterObserver
from hafw.lab.lab import Lab
from hafw.lab.machine import require_machine
from hafw.lab.namespaces import call_in, namespace_of
from hafw.lab.probes.plan import lab_addresses
from hafw.status.layout import table
from tests.bench.failover import CutSeries, FailoverPlan, FaultResult
from tests.bench.harness import Progress, cpu_count, cpu_ns, parse_names, pss_bytes, utc_timestamp
from tests.bench.options import MARKDOWN_OPTION, option, save_report
from tests.bench.peers_connects import total_delay_s
from tests.bench.peers_sessions import SESSION_TIMEOUT_S, Check, Sessions
from tests.bench.systems import (
    HEALTHY_BOUND_S,
    LASTING_CUT_S,
    SYSTEMS,
    FailoverCluster,
    Keepalived,
    KeepalivedWithConntrackd,
    KeepalivedWithTunedConntrackd,
    SystemSpec,
    keepalived_command,
    require_conntrackd,
    running_cluster,
    wait_healthy,
    wait_prepared,
    wait_takeover,
)

SETUPS: dict[str, tuple[SystemSpec, type[Keepalived]]] = {
    "hafw-default": (SYSTEMS["hafw-default"], Keepalived),
    "peer-default": (SYSTEMS["keepalived-1s"], KeepalivedWithConntrackd),
    "peer-tuned": (SYSTEMS["keepalived-100ms"], KeepalivedWithTunedConntrackd),
    "peer-10ms": (SYSTEMS["keepalived-10ms"], KeepalivedWithTunedConntrackd),
    "peer-short": (SYSTEMS["keepalived-short"], KeepalivedWithTunedConntrackd),
    "peer-bfd": (SYSTEMS["keepalived-bfd"], KeepalivedWithTunedConntrackd),
}
SLOW_MS = 200
"""A setup that waits longer than this before a takeover gets a tenth of the timed cuts."""
EACH_KIND = 5
"""The number of sessions of each kind in one round."""
RATE = 1000
SETTLE_S = 1.5
"""The time for either system to replicate, and to finish the work of a start or a takeover."""
BUSY_S = 0.05


def new_peers_report(names: Sequence[str]) -> PeersReport:
    """Return an empty bench-peers report with the versions of the programs that the setups need.

    Raise StateError if a program is missing, so that the run fails before it starts measuring.
    """
    versions = [f"hafw {version('hafw')}"]
    if any(SETUPS[name][0].advert_ms for name in names):
        commands = {"keepalived": keepalived_command(), "conntrackd": [str(require_conntrackd())]}
        for program, command in commands.items():
            output = subprocess.run(
                [*command, "-v"], text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                check=False,
            ).stdout  # fmt: skip
            if not (found := re.search(r" v(\d+(\.\d+)+)", output)):
                raise StateError(f"{program} does not run: {output.strip()[-200:]}")
            versions.append(f"{program} {found[1]}")
    return PeersReport(utc_timestamp(), platform.release(), cpu_count(), ", ".join(versions))


def measure_setup(
    name: str, say: Progress, *, rounds: int, cuts: int, cost_s: float
) -> SetupResult:
    """Measure one setup in a new lab. A step that fails is recorded, and the next one still runs.

    Raise RefusedError if a lab is already up.
    """
    spec, pair = SETUPS[name]
    column = SetupResult(
        name, "hafw" if spec.is_hafw else "keepalived + conntrackd", spec.timers_text
    )

    @contextmanager
    def step(what: str) -> Iterator[None]:
        """Announce a step, and record its failure instead of raising it."""
        say(f"{name}: {what}")
        try:
            yield
        except RefusedError:
            raise
        except (HafwError, OSError) as error:
            column.problems.append(f"{what}: {error}")

    with step("building the lab"), running_cluster(spec, say, pair) as cluster:
        with step("at rest"):
            column.rest = _measure_usage(cluster, 0, cost_s)
        for number in range(1, rounds + 1):
            with step(f"NAT and FTP through a cut, round {number}"):
                column.sessions += _sessions_through_cut(cluster, spec)
        if cuts:
            with step("timing cuts"):
                _time_cuts(cluster, spec, cuts, column)
            with step("new connections through cuts"):
                for _ in range(math.ceil(len(column.faults) / 5)):
                    column.connect_delays_s.append(_delay_of_connections(cluster, spec))
        with step("under load"):
            column.load = _measure_usage(cluster, RATE, cost_s)
        if isinstance(cluster, Keepalived):
            column.restarts = cluster.restarts()
    return column


def _time_cuts(cluster: FailoverCluster, spec: SystemSpec, cuts: int, column: SetupResult) -> None:
    """Cut off the ACTIVE node again and again, and record the outages and problems in `column`."""
    if spec.floor_ms > SLOW_MS:
        cuts = math.ceil(cuts / 10)
    with CutSeries(FailoverPlan(faults=cuts), spec, "idle", cluster, lambda _: None) as timed:
        timed.run(math.inf)
        result = timed.result()
        column.faults = result.faults
        column.flows_lost = result.flows_lost
        column.extra_takeovers = result.extra_takeovers
        column.problems += result.problems
        if result.own_dual_ms:
            column.problems.append(f"two gates were open for {result.own_dual_ms:g} ms")


def _delay_of_connections(cluster: FailoverCluster, spec: SystemSpec) -> float:
    """Cut the ACTIVE node off under new connections, and return their total delay in seconds."""
    lab = cluster.lab
    _settle(cluster)
    [node] = cluster.holders()
    if spec.is_hafw:
        wait_prepared(lab, node)
    time.sleep(random.uniform(0, spec.period_ms / 1000))
    try:
        return total_delay_s(lab_addresses(lab.config)[0].server, partial(lab.silence, node))
    finally:
        lab.heal_all()


def _settle(cluster: FailoverCluster) -> None:
    """Wait until the cluster is healthy, pause for replication, and check its health again."""
    wait_healthy(cluster)
    time.sleep(SETTLE_S)
    wait_healthy(cluster)


def _sessions_through_cut(cluster: FailoverCluster, spec: SystemSpec) -> list[SessionOutcome]:
    """Open sessions of every kind, cut and reconnect the ACTIVE node, and return which sessions
    survived.
    """
    lab = cluster.lab
    taken = threading.Event()
    if any(
        reading.tcp_loose or reading.tcp_be_liberal
        for reading in ClusterObserver(lab).strict("now")
    ):
        raise StateError("TCP is not strict")

    def through_cut(outcome: SessionOutcome, check: Check) -> None:
        """Check a session after the takeover, and a busy one during the outage too."""
        # TCP backs off exponentially, so it may wait as long again as the outage lasted.
        bound_s = SESSION_TIMEOUT_S + 2 * spec.floor_ms / 1000
        while "busy" in outcome.kind and not outcome.takeover and not taken.wait(BUSY_S):
            outcome.takeover = _why_lost(check, bound_s)
        taken.wait()
        outcome.takeover = outcome.takeover or _why_lost(check, SESSION_TIMEOUT_S)

    def once_back(outcome: SessionOutcome, check: Check) -> None:
        """Check a surviving session again after the cut node has returned."""
        outcome.back = "" if outcome.takeover else _why_lost(check, SESSION_TIMEOUT_S)

    with Sessions(lab_addresses(lab.config)[0]) as sessions:
        kinds = sessions.kinds()
        outcomes = [SessionOutcome(kind) for kind in kinds for _ in range(EACH_KIND)]
        checks = [kinds[outcome.kind]() for outcome in outcomes]
        with ThreadPoolExecutor(len(outcomes)) as pool:
            try:
                cut = pool.map(through_cut, outcomes, checks)
                time.sleep(random.uniform(0, spec.period_ms / 1000))
                _cut_holder(cluster)
                taken.set()
                list(cut)
            finally:
                taken.set()
                lab.heal_all()
            _settle(cluster)
            list(pool.map(once_back, outcomes, checks))
    return outcomes


def _cut_holder(cluster: FailoverCluster) -> None:
    """Cut off the node that holds the VIP, and return a while after the takeover."""
    _settle(cluster)
    node = next(iter(cluster.holders()), None)
    if node is None:
        raise StateError("no node holds the VIP")
    cluster.lab.silence(node)
    wait_takeover(cluster, node, HEALTHY_BOUND_S, poll_s=0.02)
    time.sleep(LASTING_CUT_S)


def _why_lost(check: Check, bound_s: float) -> str:
    """Run a session's check, and return why it failed, or "" if the session works."""
    try:
        check(bound_s)
    except OSError as error:
        return error.strerror or "no answer"
    return ""


def _measure_usage(cluster: FailoverCluster, rate: int, seconds: float) -> ResourceUsage:
    """Measure the CPU, memory and traffic of all nodes at `rate` new connections per second (0:
    idle).

    Under load only the bytes on the sync links count, because the segments carry the load itself.
    """
    lab = cluster.lab
    devices = ("sync",) if rate else ("sync", "lan", "wan")
    _settle(cluster)
    with Sessions(lab_addresses(lab.config)[0]) as sessions:
        began = time.monotonic()
        before = _read_all_processes(lab, cpu_ns)
        sent = _sent_bytes(lab, devices)
        count = 0
        if rate:
            count = sessions.load(rate, seconds)
        else:
            time.sleep(seconds)
        took_s = time.monotonic() - began
        used_ns = sum(
            ns - before.get(pid, 0) for pid, ns in _read_all_processes(lab, cpu_ns).items()
        )
        return ResourceUsage(
            cpu_percent=used_ns / took_s / 1e7,
            sent_bytes_s=(_sent_bytes(lab, devices) - sent) / took_s,
            memory_bytes=sum(_read_all_processes(lab, pss_bytes).values()),
            connections_s=count / took_s,
        )


def _read_all_processes(lab: Lab, read: Callable[[int], int]) -> dict[int, int]:
    """Apply `read` to every process on the lab's nodes, root helpers included, and return the
    values by pid.
    """
    found = {}
    for pid in (pid for node in lab.config.nodes for pid in lab.all_pids(node)):
        with suppress(StateError, OSError):  # The process has exited.
            found[pid] = read(pid)
    return found


def _sent_bytes(lab: Lab, devices: tuple[str, ...]) -> int:
    """Return the bytes that all nodes have sent on interfaces whose names start with one of
    `devices`.
    """
    read = Path("/proc/thread-self/net/dev").read_text
    lines = "".join(call_in(namespace_of(node), read) for node in lab.config.nodes).splitlines()
    return sum(
        int(line.partition(":")[2].split()[8])
        for line in lines
        if line.lstrip().startswith(devices)
    )


class SessionOutcome(msgspec.Struct):
    """The outcome of one session: why it was lost at the takeover or on the cut node's return (""
    if it survived).
    """

    kind: str
    takeover: str = ""
    back: str = ""


class ResourceUsage(msgspec.Struct, frozen=True):
    """The resource use of all nodes together, including hafw's witness. CPU is in percent of one
    core; memory is PSS.
    """

    cpu_percent: float
    memory_bytes: int
    sent_bytes_s: float
    connections_s: float


class SetupResult(msgspec.Struct):
    """The results of one bench-peers setup, shown as one column of the table.

    `problems` lists what could not be measured. `restarts` counts keepalived's respawned
    processes.
    """

    name: str
    system: str
    timers: str
    faults: list[FaultResult] = []
    flows_lost: list[str] = []
    extra_takeovers: int = 0
    sessions: list[SessionOutcome] = []
    rest: ResourceUsage | None = None
    load: ResourceUsage | None = None
    problems: list[str] = []
    restarts: int = 0
    connect_delays_s: list[float] = []

    @property
    def outages(self) -> list[float]:
        """The outages of the timed cuts in ms, in ascending order."""
        return sorted(fault.outage_ms for fault in self.faults)

    @property
    def failed(self) -> bool:
        """True if a step could not be measured, or if hafw lost a flow or had a split brain."""
        lost = any(outcome.takeover or outcome.back for outcome in self.sessions)
        dual = any(fault.dual_ms for fault in self.faults)
        return bool(self.problems) or (
            self.system == "hafw" and (lost or dual or self.flows_lost != [])
        )


class PeersReport(msgspec.Struct):
    """The result of a bench-peers run, with one column for each setup."""

    started: str
    kernel: str
    cpus: int
    versions: str
    columns: list[SetupResult] = []
    version: int = 1


def render_peers(report: PeersReport) -> str:
    """Format a bench-peers report as a text table, followed by the reasons for lost sessions."""
    head = ["", *(column.name for column in report.columns)]
    lines = [
        *table(head, _table_rows(report)),
        "",
        "peer: keepalived + conntrackd",
        *_footnotes(report),
    ]
    for column in report.columns:
        lost = Counter(
            f"{outcome.kind}, at the {'takeover' if outcome.takeover else 'return'}: {why}"
            for outcome in column.sessions
            if (why := outcome.takeover or outcome.back)
        )
        lines += [f"{column.name} lost {count} of {what}" for what, count in sorted(lost.items())]
        lines += [f"{column.name}, {text}" for text in column.flows_lost]
    return "\n".join(lines) + "\n"


def render_peers_markdown(report: PeersReport) -> str:
    """Format a bench-peers report as a Markdown table."""
    head = [
        "",
        *(f"{column.system}, {column.name.partition('-')[2]}" for column in report.columns),
    ]
    rows = [head, ["---", *["---:"] * len(report.columns)], *_table_rows(report)]
    return "\n".join([*(f"| {' | '.join(row)} |" for row in rows), "", *_footnotes(report)]) + "\n"


def _footnotes(report: PeersReport) -> list[str]:
    """Return the footnotes of the bench-peers table."""
    return [
        f"{report.versions}; Linux {report.kernel}, {report.cpus} CPUs; IPv4, strict TCP.",
        "A cut disconnects the master until the other node has taken over. The master then "
        "returns without a restart.",
        "Costs are totals for all nodes. hafw has three nodes and encrypts over two links.",
        *(
            f"In {column.name}, a process of keepalived died "
            f"and was restarted ({column.restarts}x)."
            for column in report.columns
            if column.restarts
        ),
        *(
            f"NOT MEASURED, {column.name}: {text}"
            for column in report.columns
            for text in column.problems
        ),
    ]


def _table_rows(report: PeersReport) -> list[list[str]]:
    """Return the rows of the bench-peers table: a label, then one cell for each setup."""
    own = next((column.outages for column in report.columns if column.system == "hafw"), [])
    columns = [_setup_cells(column, own) for column in report.columns]
    names = dict.fromkeys(name for cells in columns for name in cells)
    return [[name, *(cells.get(name, "-") for cells in columns)] for name in names]


def _setup_cells(column: SetupResult, hafw_outages: Sequence[float]) -> dict[str, str]:
    """Format the results of one setup, keyed by row label."""
    faults = column.faults
    leases_ms = [fault.lease_ms for fault in faults if fault.lease_ms]
    cells = {
        "timers, ms": column.timers,
        "cuts timed": str(len(faults)),
        "lease at the cuts, ms: median (worst)": _median_and_max(leases_ms),
        "outage, ms: median (worst)": _median_and_max(column.outages),
        "hafw's outage to this: median (worst)": _ratios(hafw_outages, column.outages),
        "delay of new connections, s: median (worst)": _median_and_max(column.connect_delays_s, 1),
        "cuts with a split brain": str(sum(fault.dual_ms > 0 for fault in faults)),
        "split brain after return, ms": _median_and_max([fault.dual_ms for fault in faults]),
        "takeovers without a cut": str(column.extra_takeovers),
        "flows lost in the timed cuts": str(len(column.flows_lost)),
    }
    for kind in ("NAT", "FTP"):
        own = [outcome.takeover for outcome in column.sessions if outcome.kind.startswith(kind)]
        cells[f"{kind} flows lost at takeover"] = _count_lost(own)
    left = [outcome.back for outcome in column.sessions if not outcome.takeover]
    cells["of the rest, lost on return"] = _count_lost(left)
    if rest := column.rest:
        cells["at rest: CPU, % of a core"] = f"{rest.cpu_percent:.2f}"
        cells["at rest: memory, MB"] = f"{rest.memory_bytes / 1e6:.0f}"
        cells["at rest: sent, kB/s"] = f"{rest.sent_bytes_s / 1e3:.1f}"
    if load := column.load:
        cells["load: new connections/s"] = f"{load.connections_s:.0f}"
        cells["load: CPU, % of a core"] = f"{load.cpu_percent:.1f}"
        cells["load: memory, MB"] = f"{load.memory_bytes / 1e6:.0f}"
        cells["load: on sync links, kB/s"] = f"{load.sent_bytes_s / 1e3:.0f}"
    return cells


def _median_and_max(values: Sequence[float], digits: int = 0) -> str:
    """Format values as "median (maximum)"."""
    if not values:
        return "-"
    return f"{percentile(sorted(values), 50):.{digits}f} ({max(values):.{digits}f})"


def _ratios(own: Sequence[float], other: Sequence[float]) -> str:
    """Format the ratios of the medians and of the maxima of two sorted lists."""
    if not own or not percentile(other, 50):
        return "-"
    return f"{percentile(own, 50) / percentile(other, 50):.2f} ({own[-1] / other[-1]:.2f})"


def _count_lost(reasons: Sequence[str]) -> str:
    """Format "N of M", where N counts the non-empty reasons for a loss."""
    return f"{sum(map(bool, reasons))} of {len(reasons)}" if reasons else "-"


@click.command()
@click.option(
    "--setups",
    default="",
    help=f"Comma-separated: {', '.join(SETUPS)}. [default: all]",
)
@option(
    "--rounds",
    click.IntRange(0),
    2,
    "Power cuts for each setup, each under 50 new NAT and FTP sessions.",
)
@option("--cuts", click.IntRange(0), 100, "Timed power cuts for each fast setup.")
@option(
    "--cost-s",
    click.IntRange(1, 20),
    5,
    "Seconds to measure at rest, and again under 1,000 new connections per second.",
)
@MARKDOWN_OPTION
@JSON_OPTION
def main(
    setups: str, rounds: int, cuts: int, cost_s: int, markdown: Path | None,
    json_file: Path | None,
) -> None:  # fmt: skip
    """Compare hafw with keepalived and conntrackd, with default and with tuned settings.

    Measures outage, split brain, lost NAT and FTP flows, CPU, memory and traffic in about 15
    minutes. Run nothing else meanwhile. Exits 1 only if hafw lost a flow or had two ACTIVE nodes,
    or if a measurement failed. With --rounds 0 --cuts 0, it measures only the costs.
    tests/bench/peers.py describes the method.
    """
    names = parse_names(setups or ",".join(SETUPS), tuple(SETUPS), "setup")
    check_writable(json_file)
    check_writable(markdown, "--markdown")
    require_machine()
    report = new_peers_report(names)
    try:
        with ended_by_sigterm(), progress() as say:
            for name in names:
                result = measure_setup(name, say, rounds=rounds, cuts=cuts, cost_s=cost_s)
                report.columns.append(result)
                save_report(json_file, report)
                write_json(markdown, render_peers_markdown(report).encode())
    finally:
        if report.columns:
            click.echo(render_peers(report), nl=False)
    if any(result.failed for result in report.columns):
        sys.exit(1)
