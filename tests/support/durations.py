"""A pytest plugin that stores how long each test takes, and a program that ranks the results.

Every run appends to `MEASURED`. ``python -m tests.support.durations`` prints the slowest files and
tests, and fails if the stored durations of CI exceed the budget. With ``--store`` it first
replaces `STORED`, by which tests are also put into tiers and ordered.
"""

import argparse
import os
import sys
from collections import defaultdict
from contextlib import suppress
from functools import cache
from pathlib import Path
from statistics import median
from typing import NamedTuple

import pytest

from tests.support.levels import CI, GATE, SOAK, level_of
from tests.support.paths import ROOT

MEASURED = {
    CI: "build/durations.tsv",
    GATE: "build/durations-gate.tsv",
    SOAK: "build/durations-soak.tsv",
}
STORED = {CI: ROOT / "tests/durations.tsv", GATE: ROOT / "tests/durations-gate.tsv"}
STORED_S_MIN = 0.7
"""Quicker functions are not stored. Every file is, so that the files add up to the whole."""
BUDGET_CPU_S = 2400
"""The CPU time of all tests of CI together: 20 minutes of two fast cores, or 40 of slow."""
COMPARED_FILES_MIN = 20
"""Fewer files do not show how fast a machine is."""
TICKS_PER_S = os.sysconf("SC_CLK_TCK")
IN_WORLD = Path("/run/world").exists()
"""True under `tests/world`, where /proc shows only the processes of this worker's tests."""


class Duration(NamedTuple):
    """The elapsed time and the CPU time of a test, including its fixtures."""

    seconds: float = 0.0
    cpu_s: float = 0.0

    def plus(self, other):
        return Duration(self.seconds + other.seconds, self.cpu_s + other.cpu_s)

    def divided_by(self, factor):
        return Duration(self.seconds / factor, self.cpu_s / factor)


def read(file):
    """Return the durations in a file by name. The last line for a name counts."""
    rows = (line.split("\t", 2) for line in file.read_text().splitlines())
    return {name: Duration(float(seconds), float(cpu_s)) for seconds, cpu_s, name in rows}


def summed(durations, separator):
    """Add up the durations whose names are equal up to `separator`."""
    totals = defaultdict(Duration)
    for name, duration in durations.items():
        prefix = name.partition(separator)[0]
        totals[prefix] = totals[prefix].plus(duration)
    return dict(totals)


@cache
def _stored(level):
    return read(STORED[level])


def stored_s(name, level=CI):
    """Return the stored seconds of a file or of all cases of a test, or 0 if it is quick."""
    return _stored(level).get(name, Duration()).seconds


def line_of(name, duration, digits):
    return f"{duration.seconds:.{digits}f}\t{duration.cpu_s:.{digits}f}\t{name}\n"


def used_cpu_s():
    """Return the CPU time of this process and its ended children, or of the whole world."""
    if not IN_WORLD:
        return sum(os.times()[:4])
    ticks = 0
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError), open(f"/proc/{pid}/stat", "rb") as file:
            # These are utime, stime, cutime and cstime (proc_pid_stat(5)).
            ticks += sum(map(int, file.read().rpartition(b")")[2].split()[11:15]))
    return ticks / TICKS_PER_S


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    began_s = os.times().elapsed
    began_cpu_s = used_cpu_s()
    result = yield
    cpu_s = max(used_cpu_s() - began_cpu_s, 0.0)
    # In the background, the elapsed time says more about the other tests than about this one.
    is_background = os.sched_getscheduler(0) == os.SCHED_IDLE
    duration = Duration(cpu_s if is_background else os.times().elapsed - began_s, cpu_s)
    measured = ROOT / MEASURED[level_of(item)]
    measured.parent.mkdir(exist_ok=True)
    with measured.open("a") as file:
        file.write(line_of(item.nodeid[:300], duration, 2))
    return result


def show_slowest(measured, count):
    for title, separator in (("file", "::"), ("test", "[")):
        totals = summed(measured, separator)
        sys.stdout.write(f"seconds\tCPU\t{title}\n")
        for name in sorted(totals, key=totals.get, reverse=True)[:count]:
            sys.stdout.write(line_of(name, totals[name], 1))
        sys.stdout.write("\n")


def slowdown(measured, stored):
    """Return by what factor the median file needed more CPU time than is stored for it."""
    ratios = []
    for name, duration in summed(measured, "::").items():
        if name in stored and stored[name].cpu_s > STORED_S_MIN:
            ratios.append(duration.cpu_s / stored[name].cpu_s)
    return median(ratios) if len(ratios) >= COMPARED_FILES_MIN else 1.0


def store(measured, file):
    """Store a run at the speed of the stored one, so that the budget fits any machine."""
    factor = slowdown(measured, read(file))
    sys.stdout.write(f"dividing the times by {factor:.2f}, for this machine's speed\n")
    measured = {name: duration.divided_by(factor) for name, duration in measured.items()}
    totals = summed(measured, "::")
    for name, duration in summed(measured, "[").items():
        if duration.seconds > STORED_S_MIN:
            totals[name] = duration
    file.write_text("".join(line_of(name, totals[name], 1) for name in sorted(totals)))


def check_budget():
    """Print the stored CPU time of CI, and return True if it is within the budget."""
    stored = read(STORED[CI])
    cpu_s = sum(duration.cpu_s for name, duration in stored.items() if "::" not in name)
    sys.stdout.write(f"stored for CI: {cpu_s:.0f} CPU seconds; the budget is {BUDGET_CPU_S}\n")
    if cpu_s > BUDGET_CPU_S:
        sys.stderr.write(
            "CI is over its budget: shorten a test, or move one in tests/levels.toml\n"
        )
    return cpu_s <= BUDGET_CPU_S


def main(argv=None):
    parser = argparse.ArgumentParser(description="List the slowest tests, and check CI's budget.")
    parser.add_argument("--top", type=int, default=20, help="how many to list")
    parser.add_argument("--level", choices=STORED, default=CI)
    parser.add_argument("--checkout", type=Path, default=ROOT, help="where the tests have run")
    parser.add_argument("--store", action="store_true", help="after a whole run of the level")
    arguments = parser.parse_args(argv)
    file = arguments.checkout / MEASURED[arguments.level]
    if file.exists():
        measured = read(file)
        show_slowest(measured, arguments.top)
        cpu_s = sum(duration.cpu_s for duration in measured.values())
        sys.stdout.write(f"measured: {cpu_s:.0f} CPU seconds in {len(measured)} tests\n")
        if arguments.store:
            store(measured, STORED[arguments.level])
    elif arguments.store:
        parser.error(f"there is nothing to store: {file} does not exist")
    return 0 if check_budget() else 1


if __name__ == "__main__":
    sys.exit(main())
