"""Test how the crashes of a unit are counted."""

from hafw.features.services.unit_state import STABLE_S, STEADY_S, RunHistory, UnitState


def running(since, restarts=0, sub_state="running"):
    return UnitState("loaded", "active", sub_state, "", "no", f"{since}000000", str(restarts), "7")


FAILED = running(1)._replace(active_state="failed", sub_state="failed")
STOPPING = running(1)._replace(active_state="deactivating", sub_state="stop", job="5")


def history_of(*states):
    history = RunHistory()
    for state in states:
        history.observe(state, now=state.started_at + 1)
    return history


def test_crashes_count_whoever_restarts_the_unit():
    assert history_of(*(running(20 * n + 1, restarts=n) for n in range(4))).keeps_crashing
    assert history_of(running(1), FAILED, running(21), FAILED, running(41), FAILED).keeps_crashing
    assert history_of(running(1), running(3), running(5), running(7)).keeps_crashing


def test_one_crash_counts_once():
    waiting = FAILED._replace(active_state="activating", sub_state="auto-restart")
    assert history_of(running(1), waiting, waiting, running(9, restarts=1)).crashes == 1


def test_deliberate_restarts_are_no_crashes():
    history = history_of(running(1), STOPPING, running(6), running(11), running(16), running(21))
    history.expect_restart()
    history.observe(running(22), now=22)
    assert (history.crashes, history.short_runs) == (0, 0)


def test_a_failure_ends_only_after_a_stable_run():
    history = history_of(running(1), FAILED, running(10))
    assert not history.is_stable(now=11)
    assert history.is_stable(now=10 + STABLE_S)
    history = history_of(*(running(n + 1, restarts=n) for n in range(4)))
    history.observe(running(4, restarts=3), now=3 + STEADY_S)
    assert history.keeps_crashing
    assert not history.is_stable(now=3 + STEADY_S)
    history.observe(running(4, restarts=3), now=4 + STEADY_S)
    assert not history.keeps_crashing


def test_a_unit_without_a_process_is_stable_at_once():
    assert history_of(running(1, sub_state="exited")).is_stable(now=1)
