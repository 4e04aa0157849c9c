"""The benchmark commands of `hafwctl drill`.

Each command imports its benchmark only when it runs, so that hafwctl starts quickly.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from hafw.cli.bench.measuring import (
    JSON_OPTION,
    check_writable,
    ended_by_sigterm,
    progress,
    write_json,
)
from hafw.cli.show.render import format_option, render
from hafw.errors import RefusedError

if TYPE_CHECKING:
    from hafw.lab.bench.failover import SeriesResult
    from hafw.lab.bench.harness import Progress

Report = TypeVar("Report")
benchmarks = click.Group()
"""All benchmark commands. `hafwctl drill` adds them as its own."""
_MARKDOWN_OPTION = click.option(
    "--markdown", type=click.Path(dir_okay=False, path_type=Path), metavar="FILE",
    help="Write the table as Markdown to FILE.",
)  # fmt: skip


def _run_benchmark(
    measure: Callable[[Progress], Report],
    to_text: Callable[[Report], str],
    json_file: Path | None,
) -> Report:
    """Run a benchmark with a progress line, then save, print and return its report."""
    check_writable(json_file)
    with ended_by_sigterm(), progress() as say:
        report = measure(say)
    _save_report(json_file, report)
    click.echo(to_text(report), nl=False)
    return report


def _save_report(json_file: Path | None, report: object) -> None:
    """Write a report as JSON to the file of --json, if one was given."""
    from hafw.lab.bench.harness import to_json

    write_json(json_file, to_json(report))


def _option(name: str, kind: Any, default: object, text: str) -> Callable[[Any], Any]:
    """Declare a click option whose help text shows its default."""
    return click.option(name, type=kind, default=default, show_default=True, help=text)


def _rounds_option(
    default: int, most: int | None, text: str = "Number of rounds; the best one counts."
) -> Callable[[Any], Any]:
    """Declare the option --rounds, with its default and its upper limit."""
    return _option("--rounds", click.IntRange(1, most), default, text)


@benchmarks.command("bench-failover")
@click.option(
    "--systems",
    default="",
    help="Comma-separated: hafw-default (20/100 ms), hafw-fast (10/40), hafw-experimental (5/20), "
    "hafw-office (two ports, one public address), hafw-office-own-mac (that office with own_mac "
    "behind MAC filters), hafw-bird and hafw-frr (between BGP routers), hafw-frr-bird (FRR "
    "between routers with BIRD), keepalived-1s, keepalived-100ms, keepalived-10ms. [default: all "
    "but experimental, the offices and BGP]",
)
@_option("--loads", str, "idle,starved", "Comma-separated: idle, starved.")
@_option("--faults", click.IntRange(1), 300, "Power cuts for each system under each load.")
@_option("--minutes", click.FloatRange(0.1), 45.0, "Time limit for the whole run.")
@_option(
    "--quiet-s",
    click.FloatRange(0),
    60.0,
    "How many seconds to count false takeovers, with overloaded CPUs and no fault; 0 to skip.",
)
@_option("--seed", int, 1, "Random seed for the timing of the cuts.")
@click.option(
    "--resume", is_flag=True, help="Skip the measurements that are complete in the --json file."
)
@JSON_OPTION
def bench_failover(
    systems: str, loads: str, faults: int, minutes: float, quiet_s: float, seed: int,
    resume: bool, json_file: Path | None,
) -> None:  # fmt: skip
    """Measure the outage over many power cuts, for hafw and keepalived.

    Each system runs in its own lab. Time that a fast system does not need is given to the slower
    ones. Run nothing else meanwhile. Results are saved after each system and load, and are also
    shown after an interrupt. Exits 1 only if hafw lost a flow or had two ACTIVE nodes, or if a
    measurement failed. docs/internals/measurements.md explains the figures.
    """
    from hafw.lab.bench import failover
    from hafw.lab.bench.harness import parse_names
    from hafw.lab.bench.systems import SYSTEMS

    plan = failover.FailoverPlan(
        parse_names(systems or ",".join(failover.DEFAULT_SYSTEMS), tuple(SYSTEMS), "system"),
        parse_names(loads, failover.LOADS, "load"),
        faults=faults, minutes=minutes, quiet_s=quiet_s, seed=seed,
    )  # fmt: skip
    check_writable(json_file)
    report = failover.new_failover_report(plan)
    if resume:
        if json_file is None:
            raise RefusedError("--resume needs --json with the file of the earlier run")
        if json_file.exists():
            earlier = failover.read_failover(json_file.read_bytes())
            report.parts.extend(series for series in earlier.parts if not series.failed)
    done = {(series.system, series.load) for series in report.parts}

    def record(series: SeriesResult) -> None:
        report.parts[:] = failover.merge_series(report.parts, [series])
        _save_report(json_file, report)
        faults = f"{len(series.faults)} faults in {series.seconds:.0f} s"
        click.echo(f"{series.system}, {series.load}: {faults}")

    try:
        with ended_by_sigterm(), progress() as say:
            failover.run_failover(plan, say, record, lambda *key: key in done)
    finally:
        click.echo(failover.render_failover(report), nl=False)
    if any(series.failed for series in report.parts):
        sys.exit(1)


@benchmarks.command("bench-peers")
@click.option(
    "--setups",
    default="",
    help="Comma-separated: hafw-default, hafw-best, peer-default, peer-tuned, peer-best. "
    "[default: all]",
)
@_option(
    "--rounds",
    click.IntRange(0),
    2,
    "Power cuts for each setup, each under 50 new NAT and FTP sessions.",
)
@_option("--cuts-s", click.IntRange(0), 15, "Seconds of timed power cuts for each setup.")
@_option(
    "--cost-s",
    click.IntRange(1, 20),
    5,
    "Seconds to measure at rest, and again under 1,000 new connections per second.",
)
@_MARKDOWN_OPTION
@JSON_OPTION
def bench_peers(
    setups: str, rounds: int, cuts_s: int, cost_s: int, markdown: Path | None,
    json_file: Path | None,
) -> None:  # fmt: skip
    """Compare hafw with keepalived and conntrackd, with default and with tuned settings.

    Measures outage, split brain, lost NAT and FTP flows, CPU, memory and traffic in under 5
    minutes. Run nothing else meanwhile. Exits 1 only if hafw lost a flow or had two ACTIVE nodes,
    or if a measurement failed. With --rounds 0 --cuts-s 0, it measures only the costs.
    docs/internals/drills.md describes the method.
    """
    from hafw.lab.bench import peers
    from hafw.lab.bench.harness import parse_names
    from hafw.lab.machine import require_machine

    names = parse_names(setups or ",".join(peers.SETUPS), tuple(peers.SETUPS), "setup")
    check_writable(json_file)
    check_writable(markdown, "--markdown")
    require_machine()
    report = peers.new_peers_report(names)
    try:
        with ended_by_sigterm(), progress() as say:
            for name in names:
                result = peers.measure_setup(
                    name, say, rounds=rounds, cuts_s=cuts_s, cost_s=cost_s
                )
                report.columns.append(result)
                _save_report(json_file, report)
                write_json(markdown, peers.render_peers_markdown(report).encode())
    finally:
        if report.columns:
            click.echo(peers.render_peers(report), nl=False)
    if any(result.failed for result in report.columns):
        sys.exit(1)


@benchmarks.command("bench-bad-days")
@click.option(
    "--faults",
    help="Comma-separated standing faults: none, witness-off, backup-off, disks-full, "
    "backup-read-only, sync-lossy, sync-cut, backup-port-dead. [default: all]",
)
@click.option(
    "--events",
    help="Comma-separated: active-reboot, backup-reboot, witness-crash, active-cut-off, "
    "active-dies, late-repair. [default: all]",
)
@click.option("--systems", help="Comma-separated: hafw, peer, hafw-strict. [default: all]")
@_option(
    "--lasting-s",
    click.IntRange(2, 120),
    10,
    "An outage is lasting if it has not ended this many seconds after the event.",
)
@click.option("--slow-timers", is_flag=True, help="Use timeouts of 1 s, for a busy machine.")
@click.option("--resume", is_flag=True, help="Measure only the pairs that the --json file lacks.")
@click.option(
    "--merge",
    is_flag=True,
    help="Measure the selected pairs again, and keep the other results of the --json file.",
)
@_MARKDOWN_OPTION
@JSON_OPTION
def bench_bad_days(
    faults: str | None, events: str | None, systems: str | None, lasting_s: int,
    slow_timers: bool, resume: bool, merge: bool, markdown: Path | None, json_file: Path | None,
) -> None:  # fmt: skip
    """Cross standing faults with routine events, for hafw and for keepalived with conntrackd.

    Measures the outage, lost connections and split brain of each pair in a new lab, in about 15
    minutes. Run nothing else meanwhile. Exits 1 only if hafw had two ACTIVE nodes, or if a
    measurement failed. docs/internals/bad-days.md describes the method.
    """
    from hafw.lab.bench import bad_days, bad_days_report
    from hafw.lab.machine import require_machine

    trials = bad_days_report.select_trials(faults, events, systems)
    if resume and merge:
        raise RefusedError("give either --resume or --merge, not both")
    if (resume or merge) and json_file is None:
        raise RefusedError("--resume and --merge need --json with the file of the earlier run")
    check_writable(json_file)
    check_writable(markdown, "--markdown")
    require_machine()
    report = bad_days.new_bad_days_report(lasting_s, slow_timers=slow_timers)
    if (resume or merge) and json_file is not None and json_file.exists():
        report.take_results(json_file.read_bytes())
    if resume:
        trials = report.missing(trials)
    try:
        with ended_by_sigterm(), progress() as say:
            for number, trial in enumerate(trials, 1):
                say(f"{number} of {len(trials)}: {trial}")
                report.add(bad_days.measure_trial(trial, report.setup))
                _save_report(json_file, report)
    finally:
        if report.results:
            click.echo(bad_days_report.render_bad_days(report), nl=False)
            write_json(markdown, bad_days_report.render_bad_days(report, markdown=True).encode())
    if any(result.failed for result in report.results):
        sys.exit(1)


@benchmarks.command("bench-flood")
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
@_option("--flood-s", click.IntRange(6, 30), 10, "Seconds of flood before a cut or the recovery.")
@_option("--lease-ms", click.IntRange(100, 1000), 1000, "The lease, and keepalived's timeout.")
@click.option(
    "--capacity",
    type=click.IntRange(10, 100_000),
    help="Assume that the BACKUP stores this many flows a second. [default: measured]",
)
@JSON_OPTION
def bench_flood(
    systems: str | None, rows: str | None, flood_s: int, lease_ms: int, capacity: int | None,
    json_file: Path | None,
) -> None:  # fmt: skip
    """Measure a failover while new flows arrive three times as fast as the BACKUP stores them.

    Also measures the ACTIVE node's CPU time per flow, and the time until both tables are equal
    after a flood. Builds its own labs. Run nothing else meanwhile. Exits 1 only if hafw had two
    ACTIVE nodes, or if a measurement failed. docs/internals/measurements.md describes the method.
    """
    from hafw.lab.bench.flood import FLOOD_SYSTEMS, ROWS, FloodBench, FloodPlan, render_flood
    from hafw.lab.bench.harness import parse_names

    plan = FloodPlan(
        () if systems is None else parse_names(systems, FLOOD_SYSTEMS, "system"),
        tuple(ROWS) if rows is None else parse_names(rows, tuple(ROWS), "row"),
        flood_s, lease_ms, capacity,
    )  # fmt: skip
    if _run_benchmark(lambda say: FloodBench(plan, say).run(), render_flood, json_file).problems:
        sys.exit(1)


@benchmarks.command("bench-watching")
@_option(
    "--flows", click.IntRange(1, 2_000_000), 1_000_000, "Flows in the table during the scrapes."
)
@_option("--rate", click.IntRange(100, 200_000), 50_000, "Flows that begin and end per second.")
@_rounds_option(6, 100, "Number of rounds; each adds about 20 s.")
@JSON_OPTION
def bench_watching(flows: int, rate: int, rounds: int, json_file: Path | None) -> None:
    """Measure the cost of metrics, accounting, and live views such as `hafwctl top`.

    Also measures their effect on the lease loop. Builds its own lab. Run nothing else meanwhile.
    """
    from hafw.lab.bench.monitoring import MonitoringReport, measure_monitoring, render_monitoring

    _run_benchmark(
        lambda say: MonitoringReport(measure_monitoring(flows, rate, rounds, say)),
        lambda report: render_monitoring(report.figures),
        json_file,
    )


@benchmarks.command("churn")
@click.option("--flows", type=click.IntRange(100), default=1_000_000, help="Flows to create.")
@click.option(
    "--standing", type=click.IntRange(10), default=300_000, help="Flows left at the end."
)
@click.option("--rate", type=click.FloatRange(0), default=10_000.0, help="New flows per second.")
@click.option("--loss", type=click.IntRange(0, 90), default=1, help="Percent of frames to drop.")
@click.option("--connections", type=click.IntRange(1), default=200, help="Real TCP connections.")
@click.option("--seed", type=int, default=1, help="Random seed for the flows.")
@click.option(
    "--sweep",
    type=click.Choice(["refresh", "take"]),
    default="refresh",
    help="Wait for the next refresh, or start a new epoch so that all flows are resent at once.",
)
@click.option("--refresh-s", type=click.IntRange(10), default=60, help="Value of sync.refresh_s.")
@click.option("--hold-s", type=click.IntRange(60), default=900, help="Value of sync.hold_s.")
@JSON_OPTION
def churn(
    flows: int, standing: int, rate: float, loss: int, connections: int, seed: int, sweep: str,
    refresh_s: int, hold_s: int, json_file: Path | None,
) -> None:  # fmt: skip
    """Replicate changing flows under packet loss, then compare both tables.

    Flows of every kind are created, changed, reused and deleted, and the receiver is restarted
    halfway through. Uses private namespaces, not the lab. Exits 0 only if both kernels end up with
    the same flows.
    """
    from hafw.lab.bench.churn import ChurnPlan, render_churn, run_churn

    if refresh_s * 2 > hold_s:  # The daemons would reject their configuration (`SyncConfig`).
        raise click.BadParameter(
            f"must be at most half of --hold-s ({hold_s})", param_hint="--refresh-s"
        )
    if not math.isfinite(rate):
        raise click.BadParameter("must be a number", param_hint="--rate")
    plan = ChurnPlan(
        flows, standing, rate, loss, connections, seed,
        sweep="take" if sweep == "take" else "refresh", hold_s=hold_s, refresh_s=refresh_s,
    )  # fmt: skip
    if _run_benchmark(lambda say: run_churn(plan, say), render_churn, json_file).problems:
        sys.exit(1)


@benchmarks.command("bench-sync")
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
def bench_sync(
    quick: bool, parts: str, flows: int | None, snapshot_flows: int | None,
    takeover_flows: int | None, without_conntrackd: bool, json_file: Path | None,
) -> None:  # fmt: skip
    """Compare the cost of replication with that of conntrackd, and of the kernel's work alone.

    Uses private namespaces; only power-cut needs the lab. Run nothing else meanwhile. Exits 1 only
    if a measurement failed. docs/internals/measurements.md explains the figures.
    """
    from hafw.lab.bench import sync as bench

    sizes = bench.QUICK if quick else bench.SyncBenchSizes()
    sizes = replace(
        sizes,
        cpu_flows=flows or sizes.cpu_flows,
        snapshot_flows=snapshot_flows or sizes.snapshot_flows,
        takeover_flows=(1000, takeover_flows) if takeover_flows else sizes.takeover_flows,
    )
    names = bench.parse_measurements(parts) or list(
        bench.QUICK_MEASUREMENTS if quick else bench.MEASUREMENTS
    )
    report = _run_benchmark(
        lambda say: bench.run_sync_bench(
            sizes, names, say, with_conntrackd=not without_conntrackd
        ),
        bench.render_sync_bench,
        json_file,
    )
    if report.problems:
        sys.exit(1)


@benchmarks.command("bench-rest")
@_option("--seconds", click.FloatRange(1, 600), 60.0, "Duration of each measurement.")
@_option(
    "--segments",
    click.IntRange(2),
    50,
    "Segments of a second lab in which hafw-leased is measured again; 2 to skip it.",
)
@JSON_OPTION
def bench_rest(seconds: float, segments: int, json_file: Path | None) -> None:
    """Measure the CPU time of each idle daemon, and of a minimal heartbeat loop.

    A daemon's figures include its privileged helper process. The benchmark uses the lab, and
    powers the nodes off while it measures the minimal loop. Run nothing else meanwhile.
    docs/internals/measurements.md explains the figures.
    """
    from hafw.lab.bench.idle import render_rest, run_rest_bench

    _run_benchmark(lambda say: run_rest_bench(seconds, segments, say), render_rest, json_file)


@benchmarks.command("bench-scale")
@_option("--gateways", str, "2,4,8", "Comma-separated cluster sizes, from 2 to 8.")
@_option("--flows", click.IntRange(1, 10_000), 2000, "Open connections for each gateway.")
@_option("--rate", click.IntRange(1, 500), 50, "Short connections a second for each gateway.")
@_option("--seconds", click.IntRange(1, 40), 10, "Duration of each measurement.")
@JSON_OPTION
def bench_scale(
    gateways: str, flows: int, rate: int, seconds: int, json_file: Path | None
) -> None:
    """Measure each gateway's table, traffic and CPU time as gateways are added.

    Each gateway holds one shard and gets the same load. Builds its own routed labs. Run nothing
    else meanwhile. docs/internals/measurements.md explains the figures.
    """
    from hafw.lab.bench.harness import parse_names
    from hafw.lab.bench.scale import SIZES, ShardLoad, measure_scale, render_scale

    sizes = sorted(map(int, parse_names(gateways, SIZES, "cluster size")))
    load = ShardLoad(flows, rate, seconds)
    _run_benchmark(lambda say: measure_scale(sizes, load, say), render_scale, json_file)


@benchmarks.command("bench-forward")
@_rounds_option(50, 1000, "Number of rounds; their median counts.")
@click.option(
    "--workloads",
    default="",
    help="Comma-separated: udp, tcp, udp-100k, tcp-100k, thin, web, handshakes. [default: all]",
)
@JSON_OPTION
def bench_forward(rounds: int, json_file: Path | None, workloads: str = "") -> None:
    """Measure the cost of forwarding a packet, against a plain nft ruleset.

    Reports the CPU time per packet for several kinds of traffic, for IPv4 and IPv6, with 2 and
    with 50 segments, and with the fast path. Uses private namespaces. Run nothing else meanwhile.
    docs/internals/measurements.md explains the figures.
    """
    from hafw.lab.bench.forward import measure_forward, render_forward
    from hafw.lab.bench.forward_traffic import WORKLOADS
    from hafw.lab.bench.harness import parse_names

    chosen = parse_names(workloads, list(WORKLOADS), "workload") if workloads else tuple(WORKLOADS)
    _run_benchmark(
        lambda say: measure_forward(rounds, say, workloads=chosen, fast_path=True),
        render_forward,
        json_file,
    )


@benchmarks.command("bench-dispatch")
@_rounds_option(30, 1000)
@JSON_OPTION
def bench_dispatch(rounds: int, json_file: Path | None) -> None:
    """Measure a balanced group's CPU time per packet, on the director and on the flow's owner.

    Reports the CPU time against normal forwarding, for IPv4 and IPv6, and derives the throughput
    of 1, 2 and 3 gateways. Builds its own lab. Run nothing else meanwhile.
    docs/internals/drills.md explains the figures.
    """
    from hafw.lab.bench.dispatch import measure_dispatch, render_dispatch

    _run_benchmark(lambda say: measure_dispatch(rounds, say), render_dispatch, json_file)


@benchmarks.command("bench-policy")
@_rounds_option(3, 100)
@JSON_OPTION
def bench_policy(rounds: int, json_file: Path | None) -> None:
    """Measure the load time of large policies, against nft -f and iptables-restore.

    Also measures the cost of a flow's first packet with 10 and with 10,000 rules. Uses private
    namespaces. Run nothing else meanwhile.
    """
    from hafw.lab.bench.policy import measure_policy, render_policy

    _run_benchmark(lambda say: measure_policy(rounds, say), render_policy, json_file)


@benchmarks.command("bench-conntrack")
@_option("--entries", click.IntRange(1000, 2_000_000), 500_000, "Flows in the table.")
@format_option
def bench_conntrack(entries: int, fmt: str) -> None:
    """Measure how fast `hafwctl conntrack delete` is, against `conntrack -D`.

    Reports the best of three runs on one table in a private namespace, without hafwctl's startup
    time and without replicas. nf_conntrack_max is raised meanwhile if it is too low.
    """
    from hafw.lab.bench.conntrack import measure_conntrack

    with ended_by_sigterm():
        click.echo(render(measure_conntrack(entries), fmt), nl=False)


@benchmarks.command("bench-doctor")
@_rounds_option(21, 1000, "Number of rounds; the median counts.")
@JSON_OPTION
def bench_doctor(rounds: int, json_file: Path | None) -> None:
    """Measure packets per second before and after `hafwctl doctor --fix`.

    Sends small packets of 1,000 translated flows through a gateway whose NIC has one queue, and
    counts them on arrival. Uses private namespaces. Run nothing else meanwhile.
    """
    from hafw.lab.bench.doctor import measure_doctor

    def to_text(report: dict[str, Any]) -> str:
        return (
            f"packets per second on {report['cpus']} CPUs, load {report['load']:.2f} before\n"
            f"{render(report['figures'], 'pretty')}"
            f"--fix ran: {'; '.join(report['commands']) or 'nothing'}\n"
        )

    _run_benchmark(lambda say: measure_doctor(rounds, say), to_text, json_file)


@benchmarks.command("bench-balance")
@_rounds_option(3, 100, "Number of rounds; the median counts.")
@click.option(
    "--seconds",
    type=click.IntRange(1, 600),
    default=8,
    show_default=True,
    help="Length of each measurement.",
)
@click.option(
    "--suricata-root",
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    default="/",
    help="A chroot in which Suricata is installed.",
)
@JSON_OPTION
def bench_balance(rounds: int, seconds: int, suricata_root: Path, json_file: Path | None) -> None:
    """Measure the throughput through Suricata on one to four gateways.

    Builds its own lab, and gives each gateway's engine a tenth of a CPU. Run nothing else
    meanwhile. See docs/internals/drills.md.
    """
    from hafw.lab.bench.balance import measure_balance
    from hafw.lab.bench.harness import render_figures

    _run_benchmark(
        lambda say: measure_balance(suricata_root, rounds, seconds, say),
        lambda figures: render_figures("HTTP through Suricata", figures, baseline="one engine"),
        json_file,
    )
