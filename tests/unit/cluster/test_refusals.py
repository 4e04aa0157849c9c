"""Test that repeated refusals of one kind are all counted but logged only once."""

from collections import Counter

from cluster.refusals import LEASED_REFUSALS, QUIET_NS, RAFTD_REFUSALS, RefusalLogLimiter

START = 50_000_000_000


def test_the_first_of_a_kind_is_said_and_the_others_are_counted():
    counters: Counter[str] = Counter()
    refusals = RefusalLogLimiter(("bad_tag", "replayed"))
    assert refusals.due_for_log(counters, START) == []
    said = []
    for number in range(1000):
        counters["bad_tag"] += 1
        counters["something_else"] += 1
        said += refusals.due_for_log(counters, START + number)
    assert said == [("bad_tag", 1)]
    counters["replayed"] += 2
    assert refusals.due_for_log(counters, START + 2000) == [("replayed", 2)]


def test_it_is_said_again_after_quiet_and_not_while_it_goes_on():
    counters: Counter[str] = Counter()
    refusals = RefusalLogLimiter(("bad_tag",))
    said = []
    now_ns = START
    for pause_ns in (0, QUIET_NS - 1, QUIET_NS - 1, QUIET_NS, 1):
        now_ns += pause_ns
        counters["bad_tag"] += 1
        said += refusals.due_for_log(counters, now_ns)
    assert said == [("bad_tag", 1), ("bad_tag", 4)]
    # A check that finds no new refusal logs nothing.
    assert refusals.due_for_log(counters, now_ns + 3 * QUIET_NS) == []


def test_no_name_is_watched_twice():
    for names in (LEASED_REFUSALS, RAFTD_REFUSALS):
        assert len(set(names)) == len(names)
