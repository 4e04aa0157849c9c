"""bench-bad-days: a routine event strikes a site that already has a fault.

Each trial builds a new lab, injects the standing fault, opens connections and carries out the
event. The outcome is judged only by traffic, in the same way for both systems.

- lost connections: Of 12 TCP connections (idle and busy through SNAT, busy through DNAT), those
  that are reset, corrupted or silent. After traffic has returned, they get 2 s plus the length of
  the outage to answer.
- split brain: How long two connected gateways both answered ARP for the LAN's VIP. A gateway that
  answers while it is cut off shows only in the JSON file; for hafw, that too fails the run.
"""

from __future__ import annotations

import sys
import time
from contextlib import closing
from pathlib import Path

import click
from msgspec.structs import replace

from hafw.base.errors import HafwError, RefusedError, StateError
from hafw.cli.progress import JSON_OPTION, check_writable, ended_by_sigterm, progress, write_json
from hafw.lab.drills.faults import ClusterObserver
from hafw.lab.machine import require_machine
from hafw.lab.probes.loop import now_ns
from hafw.lab.probes.plan import Addresses, DrillProbe, ProbeSet, lab_addresses, plan_probes
from hafw.lab.probes.record import outage_ns, progressed
from tests.bench import bad_days_report
from tests.bench.arp_checker import ArpChecker
from tests.bench.bad_days_report import (
    BadDaysReport,
    BadDaysSetup,
    Trial,
    TrialOutcome,
    TrialResult,
)
from tests.bench.bad_days_sites import BadDaySite, running_site
from tests.bench.failover import ESTABLISH_BOUND_S
from tests.bench.harness import utc_timestamp, wait_for
from tests.bench.options import MARKDOWN_OPTION, option, save_report
from tests.bench.peers import SETTLE_S, new_peers_report
from tests.bench.systems import LAN_VIP

UDP_FLOW = 100
TCP_KINDS = frozenset({"snat tcp-idle", "snat tcp-echo", "dnat tcp-echo"})
EACH_KIND = 4
ECHO_INTERVAL_MS = 50
STEADY_NS = 1_000_000_000
STEADY_GAP_NS = 80_000_000
"""Traffic is steady once it has had no longer gap than this for `STEADY_NS`."""
ANSWER_S = 2.0
"""Enough time for three retransmissions."""
POLL_S = 0.05


def new_bad_days_report(lasting_s: int, *, slow_timers: bool) -> BadDaysReport:
    """Return an empty report. Raise StateError if keepalived or conntrackd is missing."""
    machine = new_peers_report(["peer-tuned"])
    setup = BadDaysSetup(
        machine.kernel, machine.cpus, machine.versions, lasting_s,
        heartbeat_ms=20, lease_ms=100, advert_ms=100,
    )  # fmt: skip
    if slow_timers:
        setup = replace(setup, heartbeat_ms=100, lease_ms=1000, advert_ms=330)
    return BadDaysReport(setup)


def measure_trial(trial: Trial, setup: BadDaysSetup) -> TrialResult:
    """Measure a trial in a new lab. Raise RefusedError if a lab is up; record other failures."""
    started = utc_timestamp()
    began = time.monotonic()
    outcome: TrialOutcome | None
    problem = ""
    try:
        with running_site(trial, setup) as site:
            outcome = _observe(site, trial, setup.lasting_s)
    except RefusedError:
        raise
    except (HafwError, OSError) as error:
        outcome = None
        problem = str(error)
    return TrialResult(trial, started, round(time.monotonic() - began, 1), outcome, problem)


def _observe(site: BadDaySite, trial: Trial, lasting_s: int) -> TrialOutcome:
    """Inject a trial's fault, carry out its event under traffic, and return the outcome."""
    lab = site.lab
    place = lab_addresses(lab.config)[0]
    probes = ProbeSet(
        lambda host, argv, options: lab.spawn(host, argv, **options), (place,), _plan_flows(place)
    )
    with closing(probes), closing(ArpChecker(lab.config_file, LAN_VIP)) as checker:
        site.add_fault(trial.fault)
        checker.take()
        _establish(probes)
        _require_valid_start(site, checker)
        event_ns = now_ns()
        site.run_event(trial.event)
        lasting = not _wait_steady(probes, lasting_s)
        connections = len(probes.probes) - 1
        lost = connections
        if not lasting:
            lost = len(find_lost(probes, event_ns))
        outage_ms = udp_outage_ms(probes, event_ns)
        answers = checker.take()
    # The checker sends one request per millisecond.
    cut_off_dual_ms = sum(frame.sent_ns in site.cut_off_ns for frame in answers.dual)
    split_brain_ms = len(answers.dual) + answers.unnoted - cut_off_dual_ms
    return TrialOutcome(outage_ms, lasting, connections, lost, split_brain_ms, cut_off_dual_ms)


def plan_udp_flow(place: Addresses) -> DrillProbe:
    """Return the UDP flow that times the outage."""
    (udp,) = plan_probes((place,), octets_s=0, kinds=frozenset({"snat udp"}))
    return replace(udp, spec=replace(udp.spec, flow=UDP_FLOW))


def _plan_flows(place: Addresses) -> tuple[DrillProbe, ...]:
    """Return the UDP flow that times the outage, and the TCP connections that should survive."""
    probes = [plan_udp_flow(place)]
    for probe in plan_probes((place,) * EACH_KIND, octets_s=0, kinds=TCP_KINDS):
        interval_ms = ECHO_INTERVAL_MS if probe.measures_outage else 0
        probes.append(replace(probe, spec=replace(probe.spec, interval_ms=interval_ms)))
    return tuple(probes)


def _establish(probes: ProbeSet) -> None:
    """Open all flows, and give the system time to replicate them."""

    def all_answered() -> bool:
        return all(flow.exchanges for flow in probes.snapshot().flows.values())

    probes.start()
    wait_for("traffic before the event", all_answered, ESTABLISH_BOUND_S, poll_s=POLL_S)
    time.sleep(SETTLE_S)


def _require_valid_start(site: BadDaySite, checker: ArpChecker) -> None:
    """Raise StateError unless TCP is strict and only the expected gateway has answered ARP."""
    for reading in ClusterObserver(site.lab).strict("before the event"):
        if reading.tcp_loose or reading.tcp_be_liberal:
            raise StateError(f"TCP is not strict on {reading.node}")
    answering = [node for node, count in checker.take().forwarded.items() if count]
    if answering != [site.active]:
        raise StateError(
            f"before the event, the VIP was on {' and '.join(answering) or 'no node'} "
            f"instead of {site.active}"
        )


def _wait_steady(probes: ProbeSet, lasting_s: int) -> bool:
    """Wait until the traffic is steady. Return False if that does not begin within `lasting_s`."""
    time.sleep(STEADY_NS / 1e9)
    deadline = time.monotonic() + lasting_s
    while udp_outage_ms(probes, now_ns() - STEADY_NS) > STEADY_GAP_NS / 1e6:
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_S)
    return True


def udp_outage_ms(probes: ProbeSet, since_ns: int) -> float:
    """Return the longest gap of the UDP flow that ended after `since_ns`, or is still open."""
    snapshot = probes.snapshot()
    return outage_ns(snapshot.flows[UDP_FLOW], since_ns, snapshot.taken_ns) / 1e6


def find_lost(probes: ProbeSet, event_ns: int) -> list[int]:
    """Return the TCP connections that have failed after an event, or get no new answer in time."""
    # TCP backs off exponentially, so it may wait as long again as the outage lasted.
    bound_s = ANSWER_S + udp_outage_ms(probes, event_ns) / 1000
    before = probes.snapshot().flows
    probes.exchange()
    deadline = time.monotonic() + bound_s
    while True:
        time.sleep(POLL_S)
        silent = [
            flow
            for number, flow in probes.snapshot().flows.items()
            if number != UDP_FLOW
            and (flow.wrong or not progressed(before[number], flow, exchanges=1))
        ]
        if time.monotonic() > deadline or all(flow.state == "failed" for flow in silent):
            return [flow.flow for flow in silent]


@click.command()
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
@option(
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
@MARKDOWN_OPTION
@JSON_OPTION
def main(
    faults: str | None, events: str | None, systems: str | None, lasting_s: int,
    slow_timers: bool, resume: bool, merge: bool, markdown: Path | None, json_file: Path | None,
) -> None:  # fmt: skip
    """Cross standing faults with routine events, for hafw and for keepalived with conntrackd.

    Measures the outage, lost connections and split brain of each pair in a new lab, in about 15
    minutes. Run nothing else meanwhile. Exits 1 only if hafw had two ACTIVE nodes, or if a
    measurement failed. docs/internals/bad-days.md describes the method.
    """
    trials = bad_days_report.select_trials(faults, events, systems)
    if resume and merge:
        raise RefusedError("give either --resume or --merge, not both")
    if (resume or merge) and json_file is None:
        raise RefusedError("--resume and --merge need --json with the file of the earlier run")
    check_writable(json_file)
    check_writable(markdown, "--markdown")
    require_machine()
    report = new_bad_days_report(lasting_s, slow_timers=slow_timers)
    if (resume or merge) and json_file is not None and json_file.exists():
        report.take_results(json_file.read_bytes())
    if resume:
        trials = report.missing(trials)
    try:
        with ended_by_sigterm(), progress() as say:
            for number, trial in enumerate(trials, 1):
                say(f"{number} of {len(trials)}: {trial}")
                report.add(measure_trial(trial, report.setup))
                save_report(json_file, report)
    finally:
        if report.results:
            click.echo(bad_days_report.render_bad_days(report), nl=False)
            write_json(markdown, bad_days_report.render_bad_days(report, markdown=True).encode())
    if any(result.failed for result in report.results):
        sys.exit(1)
