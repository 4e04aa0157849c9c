"""Assertions about time, which are the only ones that `host_stalls` may excuse.

A missed bound ends the test, so check for a split brain, forbidden packets, wrong bytes and lost
connections first, and with a plain `assert`.
"""

from hafw.lab.drills.report import is_inconclusive, render_drill
from hafw.lab.drills.run import run_drill

excused = []
"""The failures that have been excused in the running test, as text for pytest's summary."""


class TimeBoundError(AssertionError):
    """A missed time bound: something was late, a checker paused, or a short lease expired."""


def assert_in_time(claim, what):
    __tracebackhide__ = True
    if not claim:
        raise TimeBoundError(what)


def assert_lease_kept(claim):
    """Require a claim about epochs or lost leases, which is false if a renewal was too late."""
    __tracebackhide__ = True
    assert_in_time(claim, "the holder did not keep its lease")


def assert_still_holder(holders, node):
    """Require that only the gate of `node` is open. Two open gates are never excused."""
    assert len(holders) <= 1, f"split brain: {holders}"
    assert_in_time(holders == [node], f"{node} did not keep its lease; ACTIVE: {holders}")


def assert_gates_clean(verdict):
    """Require that the gate checker found no split brain, and did not pause for too long."""
    assert verdict.dual_ms == 0, f"split brain: {verdict}"
    assert_in_time(verdict.clean, verdict.problem)


def assert_drill_passed(result):
    """Require that a drill which the test has conducted itself, and only once, has passed."""
    assert_in_time(not is_inconclusive(result), render_drill(result))
    assert result.passed, render_drill(result)


def drill_result(lab, drill, variant):
    """Run a drill and return its result. An inconclusive drill uses up the test's only retry."""
    result = run_drill(lab, drill, variant, print)
    if is_inconclusive(result) and not excused:
        excused.append(render_drill(result))
        result = run_drill(lab, drill, variant, print)
    return result
