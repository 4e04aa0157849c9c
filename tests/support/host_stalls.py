"""A pytest plugin that repeats a failed integration test if the hypervisor stalled a CPU in it.

The lab's lease lasts 100 ms. A busy host can stop a virtual CPU for longer than that, and then the
test says nothing about hafw. The kernel counts that time as `steal` in /proc/stat. A test that
fails without such a stall is never repeated, and each repetition is reported as STALLED.
"""

import os
import threading
from os import pread  # Bound here, like `monotonic`, because tests patch the modules.
from time import monotonic

import pytest
from _pytest.runner import runtestprotocol

REPEATS_MAX = 2
SAMPLE_S = 0.05
STALL_S = 0.05
"""Half of the default lease."""
STAT = os.open("/proc/stat", os.O_RDONLY)
"""It stays open, because some tests use up all descriptors while the thread takes samples."""
TICKS_PER_S = os.sysconf("SC_CLK_TCK")


def stolen_s():
    """Return the time that the hypervisor has taken from each CPU since boot."""
    rows = [line.split() for line in pread(STAT, 1 << 16, 0).splitlines()]
    return [int(row[8]) / TICKS_PER_S for row in rows[1:] if row[0].startswith(b"cpu")]


def stall_s(before, after, elapsed_s):
    """Return the stall between two samples, or 0 if only a small part of that time was stolen."""
    stolen = max(now - then for then, now in zip(before, after, strict=False))
    return stolen if stolen >= max(STALL_S, elapsed_s / 2) else 0.0


class StallWatch(threading.Thread):
    """A thread that records the longest stall of any CPU while it runs."""

    def __init__(self):
        super().__init__(daemon=True)
        self.longest_s = 0.0
        self.done = threading.Event()

    def run(self):
        before, began = stolen_s(), monotonic()
        while not self.done.wait(SAMPLE_S):
            after, now = stolen_s(), monotonic()
            self.longest_s = max(self.longest_s, stall_s(before, after, now - began))
            before, began = after, now


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item, nextitem):
    if not item.nodeid.startswith("tests/integration/"):
        return None
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    for repeats_left in range(REPEATS_MAX, -1, -1):
        watch = StallWatch()
        watch.start()
        try:
            reports = runtestprotocol(item, nextitem=nextitem, log=False)
        finally:
            watch.done.set()
            watch.join()
        failed = [report for report in reports if report.failed]
        if not (repeats_left and watch.longest_s and [r.when for r in failed] == ["call"]):
            break
        failed[0].outcome = "stalled"
        item.ihook.pytest_runtest_logreport(report=failed[0])
    for report in reports:
        item.ihook.pytest_runtest_logreport(report=report)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True


@pytest.hookimpl(tryfirst=True)
def pytest_report_teststatus(report):
    return ("stalled", "R", "STALLED") if report.outcome == "stalled" else None


def pytest_terminal_summary(terminalreporter):
    for report in terminalreporter.stats.get("stalled", ()):
        terminalreporter.line(f"STALLED by the hypervisor, and repeated: {report.nodeid}")
