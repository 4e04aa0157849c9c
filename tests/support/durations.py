"""A pytest plugin that stores how long each test takes, and a program that ranks the results.

Every run appends to `MEASURED`. ``python -m tests.support.durations`` prints the slowest files and
tests. With ``--store`` it also replaces `STORED`, by which tests are put into tiers and ordered.
"""

import argparse
import os
import sys
from collections import defaultdict
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.paths import ROOT

MEASURED = ROOT / "build/durations.tsv"
STORED = ROOT / "tests/durations.tsv"
STORED_S_MIN = 0.7
TICKS_PER_S = os.sysconf("SC_CLK_TCK")
IN_WORLD = Path("/run/world").exists()
"""True under `tests/world`, where /proc shows only the processes of this worker's tests."""


class Duration(NamedTuple):
    """The elapsed time and the CPU time of a test, including its fixtures."""

    seconds: float = 0.0
    cpu_s: float = 0.0

    def plus(self, other):
        return Duration(self.seconds + other.seconds, self.cpu_s + other.cpu_s)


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
def _stored():
    return read(STORED)


def stored_s(name):
    """Return the stored seconds of a file or of all cases of a test, or 0 if it is quick."""
    return _stored().get(name, Duration()).seconds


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
    MEASURED.parent.mkdir(exist_ok=True)
    with MEASURED.open("a") as file:
        file.write(line_of(item.nodeid[:300], duration, 2))
    return result


def main():
    parser = argparse.ArgumentParser(description="List the slowest tests of the latest runs.")
    parser.add_argument("--top", type=int, default=20, help="how many to list")
    parser.add_argument("--store", action="store_true", help="after a whole run of .ci/run")
    arguments = parser.parse_args()
    if not MEASURED.exists():
        sys.exit("no test has run in this checkout yet")
    measured = read(MEASURED)
    files = summed(measured, "::")
    functions = summed(measured, "[")
    for title, totals in (("file", files), ("test", functions)):
        sys.stdout.write(f"\nseconds\tCPU\t{title}\n")
        for name in sorted(totals, key=totals.get, reverse=True)[: arguments.top]:
            sys.stdout.write(line_of(name, totals[name], 1))
    if arguments.store:
        totals = files | functions
        slow = [name for name in sorted(totals) if totals[name].seconds > STORED_S_MIN]
        STORED.write_text("".join(line_of(name, totals[name], 1) for name in slow))


if __name__ == "__main__":
    main()
