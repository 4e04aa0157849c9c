"""A pytest plugin that repeats an integration test once if a stalled CPU made it miss a deadline.

The lab's lease lasts 100 ms, and a busy host can stop a virtual CPU for longer. A test is repeated
only if its sole failure is a `TimeBoundError`, and steal time or the pause sampler shows a stall.
Drills can repeat themselves, but the two retries never add up. The summary prints every failure
that either of them has excused.
"""

import time

import pytest
from _pytest.runner import runtestprotocol

from hafw.lab.pause_watch import PauseWatch
from hafw.lab.steal_time import StallWatch
from tests.support.time_bounds import TimeBoundError, excused

LEASE_MS = 100
KERNEL_TICK_S = 0.01
MISSED_TIME_BOUND = pytest.StashKey[bool]()
PAUSE_WATCH = pytest.StashKey[PauseWatch]()


def pause_watch(config):
    """Return the pause watch that all tests of this process share."""
    if PAUSE_WATCH not in config.stash:
        config.stash[PAUSE_WATCH] = PauseWatch(LEASE_MS)
        config.add_cleanup(config.stash[PAUSE_WATCH].close)
    return config.stash[PAUSE_WATCH]


def is_only_late(error):
    """Return True for a missed time bound that has not replaced another exception."""
    return isinstance(error, TimeBoundError) and error.__context__ is None


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(item, call):
    if call.when == "call":
        item.stash[MISSED_TIME_BOUND] = bool(call.excinfo) and is_only_late(call.excinfo.value)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item, nextitem):
    if not item.nodeid.startswith("tests/integration/"):
        return None
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    excused.clear()
    pauses = pause_watch(item.config)
    pauses.take_ms()  # A pause before this test excuses nothing.
    with StallWatch(LEASE_MS) as watch:
        reports = runtestprotocol(item, nextitem=nextitem, log=False)
        failed = [report for report in reports if report.failed]
        late = len(failed) == 1 and item.stash.get(MISSED_TIME_BOUND, False)
        if late:
            time.sleep(KERNEL_TICK_S)  # The kernel adds up steal time at its next tick.
    paused_ms = pauses.take_ms() if late else 0
    if late and (watch.longest_ms or paused_ms) and not excused:
        evidence = f"steal time: {watch.longest_ms} ms, pause: {paused_ms} ms"
        excused.append(f"{evidence}\n{failed[0].longreprtext}")
        reports = runtestprotocol(item, nextitem=nextitem, log=False)
    reports[-1].user_properties += [("excused", text) for text in excused]
    for report in reports:
        item.ihook.pytest_runtest_logreport(report=report)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True


def pytest_terminal_summary(terminalreporter):
    reports = [report for reports in terminalreporter.stats.values() for report in reports]
    for report in reports:
        for name, text in getattr(report, "user_properties", ()):
            if name == "excused":
                title = f"STALLED by the machine, and repeated: {report.nodeid}"
                terminalreporter.section(title, "-", yellow=True)
                terminalreporter.line(text)
