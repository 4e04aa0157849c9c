"""bench-leases: the leases that are lost without a fault, with a tuned and with a fixed lease.

Two labs run side by side under one load, each in private namespaces (`leases_lab`). One has the
default settings, so its lease tunes itself. The other has a heartbeat of 20 ms and a lease of
100 ms. The load begins when the tuned lease has settled, or when the warm-up is over.

- `none`: The benchmark adds no load. Use it to run under a load from outside.
- `starved`: Two busy loops for each CPU run at normal priority.
- `flood`: In each lab, the client sends unanswered UDP flows through the ACTIVE gateway, as in
  bench-flood. The run fails if a flood is more than a tenth too slow.

A lease is lost if it expires, or if its holder yields it to a higher epoch. A stand-in counts as
a loss too, because it moves the virtual MAC. Both labs are polled
every second. Times count from the start of the load, so those of the warm-up are negative. The
structs are the JSON output, so their field names are a contract.
"""

from __future__ import annotations

import math
import platform
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path

import click
import msgspec

from hafw.base.ipc.messages import LeaseLengthStatus
from hafw.cli.progress import JSON_OPTION, check_writable, ended_by_sigterm, progress
from hafw.config.cpus import usable_cpus
from hafw.lab.machine import require_machine
from hafw.status.layout import table
from tests.bench.failover import LOOPS_PER_CPU, busy_loops
from tests.bench.flood import RATE_TOLERANCE
from tests.bench.harness import Progress, cpu_count, utc_timestamp
from tests.bench.leases_lab import LabSample, PrivateLab
from tests.bench.options import option, save_report
from tests.bench.systems import TUNING_BOUND_S, is_settled

TUNED = "hafw-default"
FIXED = "hafw-fixed"
POLL_S = 1.0


class LeasesPlan(msgspec.Struct, frozen=True):
    """The options of bench-leases."""

    load: str
    minutes: float
    warm_up_s: float
    flood_rate: int


class LabHistory(msgspec.Struct):
    """What happened in one lab. All times are seconds since the load began."""

    lost_s: list[float] = []
    """The time of each lost lease."""
    leases_ms: list[tuple[float, int]] = []
    """The time and the new length for each change of the holder's lease."""
    flows: int = 0
    """The number of flows in the flood."""

    def add(self, time_s: float, sample: LabSample) -> None:
        """Record what has changed since the previous sample."""
        self.lost_s += [time_s] * (sample.lost - len(self.lost_s))
        previous_ms = self.leases_ms[-1][1] if self.leases_ms else None
        if sample.length.lease_ms != previous_ms:
            self.leases_ms.append((time_s, sample.length.lease_ms))
        self.flows = sample.flows

    def lease_range(self, start_s: float, end_s: float) -> str:
        """Format the shortest and the longest lease between two times."""
        earlier = [ms for time_s, ms in self.leases_ms if time_s <= start_s]
        within = [ms for time_s, ms in self.leases_ms if start_s < time_s <= end_s]
        leases_ms = earlier[-1:] + within
        return f"{min(leases_ms)} to {max(leases_ms)}" if leases_ms else "-"


class LeasesReport(msgspec.Struct):
    """The result of bench-leases. `seconds` is how long the load has lasted."""

    started: str
    kernel: str
    cpus: int
    plan: LeasesPlan
    labs: dict[str, LabHistory] = {}
    seconds: float = 0.0
    tuning: dict[str, LeaseLengthStatus] = {}
    """The state of the tuned lease before and after the load."""

    @property
    def problems(self) -> list[str]:
        """A message for each lab whose flood was too slow."""
        if self.plan.load != "flood":
            return []
        least = self.plan.flood_rate * self.seconds * (1 - RATE_TOLERANCE)
        return [
            f"{name}: the flood reached only {history.flows / self.seconds:,.0f} flows a second"
            for name, history in self.labs.items()
            if history.flows < least
        ]


def measure_leases(report: LeasesReport, say: Progress) -> None:
    """Build both labs, warm them up, and fill the report while the load lasts."""
    plan = report.plan
    with ExitStack() as stack:
        say("building both labs")
        labs = {name: stack.enter_context(closing(PrivateLab(name))) for name in (TUNED, FIXED)}
        warm_up = _warm_up(labs, plan.warm_up_s, say)
        report.tuning["before the load"] = labs[TUNED].sample().length
        if plan.load == "starved":
            stack.enter_context(busy_loops(LOOPS_PER_CPU * len(usable_cpus())))
        elif plan.load == "flood":
            for lab in labs.values():
                lab.start_flood(plan.flood_rate)
        began = time.monotonic()
        report.labs = {name: LabHistory() for name in labs}
        for taken, name, sample in warm_up:
            report.labs[name].add(taken - began, sample)
        say(f"the load begins, and lasts for {plan.minutes:g} minutes")
        while report.seconds < plan.minutes * 60:
            time.sleep(POLL_S)
            report.seconds = time.monotonic() - began
            for name, lab in labs.items():
                report.labs[name].add(report.seconds, lab.sample())
        report.tuning["after the load"] = labs[TUNED].sample().length


def _warm_up(
    labs: dict[str, PrivateLab], seconds: float, say: Progress
) -> list[tuple[float, str, LabSample]]:
    """Wait until the tuned lease has settled. Return the time and the lab of each sample."""
    for lab in labs.values():
        lab.sample()  # A lab answers once it is ready.
    say("waiting for the lease to settle")
    end = time.monotonic() + seconds
    history = []
    while True:
        samples = {name: lab.sample() for name, lab in labs.items()}
        now = time.monotonic()
        history += [(now, name, sample) for name, sample in samples.items()]
        if is_settled(samples[TUNED].length) or now >= end:
            return history
        time.sleep(POLL_S)


def render_leases(report: LeasesReport) -> str:
    """Format the lost leases of each lab, and the tuned lease in each minute."""
    lines = [
        f"load {report.plan.load} for {report.seconds:.0f} s "
        f"on Linux {report.kernel}, {report.cpus} CPUs"
    ]
    for name, history in report.labs.items():
        lines += [
            f"{name}: leases lost {when}: {_count_and_times(times)}"
            for when, times in (
                ("in the warm-up", [time_s for time_s in history.lost_s if time_s < 0]),
                ("under the load", [time_s for time_s in history.lost_s if time_s >= 0]),
            )
        ]
        if history.flows:
            lines.append(f"{name}: flood of {history.flows / report.seconds:,.0f} flows a second")
    for when, tuning in report.tuning.items():
        lines.append(f"tuned lease {when}: {tuning.lease_ms} ms, limit: {tuning.limit}")
    rows = [
        (str(minute + 1), report.labs[TUNED].lease_range(minute * 60, (minute + 1) * 60))
        for minute in range(math.ceil(min(report.seconds / 60, report.plan.minutes)))
    ]
    lines += table(("minute", "tuned lease, ms"), rows)
    return "\n".join([*lines, *report.problems]) + "\n"


def _count_and_times(times_s: Sequence[float]) -> str:
    """Format the number of some times, followed by the times."""
    listed = ", ".join(f"{time_s:.0f}" for time_s in times_s)
    return f"{len(times_s)}, at {listed} s" if times_s else "0"


@click.command()
@option("--load", click.Choice(["none", "starved", "flood"]), "none", "The load on both labs.")
@option("--minutes", click.FloatRange(0.05, 60), 30.0, "Duration of the load.")
@option(
    "--warm-up-s",
    click.FloatRange(0),
    TUNING_BOUND_S,
    "The longest wait for the tuned lease to settle.",
)
@option("--flood-rate", click.IntRange(1, 12_000), 10_000, "New flows a second in each lab.")
@JSON_OPTION
def main(
    load: str, minutes: float, warm_up_s: float, flood_rate: int, json_file: Path | None
) -> None:
    """Count the leases that are lost without a fault, with a tuned and with a fixed lease.

    Several runs can share a machine, if each has its own --json file. The results are also shown
    after an interrupt. Exits 1 only if a measurement failed. tests/bench/leases.py describes the
    method.
    """
    check_writable(json_file)
    require_machine()
    plan = LeasesPlan(load, minutes, warm_up_s, flood_rate)
    report = LeasesReport(utc_timestamp(), platform.release(), cpu_count(), plan)
    try:
        with ended_by_sigterm(), progress() as say:
            measure_leases(report, say)
    finally:
        if report.seconds:
            save_report(json_file, report)
            click.echo(render_leases(report), nl=False)
    if report.problems:
        sys.exit(1)
