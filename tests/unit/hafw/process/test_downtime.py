"""Test the checks by which hafwd shows that no hafw-leased has voted since its start."""

from types import SimpleNamespace

import pytest

from hafw.config.sections import RESTART_WAIT_MS
from hafw.paths import NodePaths
from hafw.process.downtime import GAP_NS_MAX, VARIABLE, DowntimeWatch, proven_downtime_ns
from hafw.process.instance import claim_instance

SECOND = 1_000_000_000


@pytest.fixture
def clock(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    clock = SimpleNamespace(now_ns=100 * SECOND)
    monkeypatch.setattr("hafw.process.downtime._now_ns", lambda: clock.now_ns)
    return clock


def test_no_daemon_can_start_and_vote_between_two_checks():
    assert GAP_NS_MAX <= RESTART_WAIT_MS * 1_000_000


@pytest.mark.parametrize(
    ("gaps_s", "daemon_start_s", "downtime_s"),
    [([1, 1, 1], 1, 4), ([1, 2, 1], 1, 2), ([1, 1, 1], 2, 0)],
)
def test_the_downtime_counts_from_the_last_long_gap(clock, gaps_s, daemon_start_s, downtime_s):
    watch = DowntimeWatch(NodePaths("gw1"))
    for gap_s in gaps_s:
        clock.now_ns += gap_s * SECOND
        watch.check()
    locked_ns = clock.now_ns + daemon_start_s * SECOND
    assert proven_downtime_ns(watch.finish(), locked_ns) == downtime_s * SECOND
    assert proven_downtime_ns(watch.finish(), locked_ns) == 0, "only the first daemon gets it"


@pytest.mark.parametrize("is_lock_removed", [False, True])
def test_a_running_daemon_leaves_no_downtime(clock, is_lock_removed):
    paths = NodePaths("gw1")
    with claim_instance(paths, "leased"):
        if is_lock_removed:
            paths.lock("leased").unlink()
        watch = DowntimeWatch(paths)
    assert proven_downtime_ns(watch.finish(), clock.now_ns + SECOND) == 0


def test_a_lock_that_cannot_be_checked_leaves_no_downtime(clock):
    paths = NodePaths("gw1")
    paths.lock("leased").mkdir(parents=True)
    assert proven_downtime_ns(DowntimeWatch(paths).finish(), clock.now_ns + SECOND) == 0


@pytest.mark.parametrize("value", ["", "1", "-5 9", "1 x", "1 11", "11 9", "1 2 3"])
def test_an_invalid_value_gives_no_downtime(value):
    assert proven_downtime_ns({VARIABLE: value}, 10) == 0
