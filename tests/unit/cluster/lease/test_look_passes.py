"""Test a look whose ARP requests are spread over several rounds."""

from hypothesis import given
from hypothesis import strategies as st

from cluster.lease.events import LookResult
from cluster.lease.look import CLEAR_ROUNDS, CLEAR_ROUNDS_MAX, ROUND_NS_MIN, Rounds


@given(st.lists(st.tuples(st.sampled_from([False] * 6 + [True]), st.booleans()), max_size=19))
def test_a_look_is_clear_only_after_whole_passes_without_an_answer(results):
    rounds = Rounds(ROUND_NS_MIN, 0)
    passes = []
    has_answer = False
    for number, (is_answered, ends_pass) in enumerate(results):
        rounds.begin(1, ("lan",), number * ROUND_NS_MIN, needs_neighbour=False)
        now_ns = (number + 1) * ROUND_NS_MIN
        result = LookResult(1, vip="192.0.2.254" if is_answered else "", ends_pass=ends_pass)
        rounds.end(result, now_ns, needs_neighbour=False)
        has_answer |= is_answered
        if ends_pass:
            passes.append(has_answer)
            has_answer = False
        is_silent = not has_answer and passes[-CLEAR_ROUNDS:] == [False] * CLEAR_ROUNDS
        assert rounds.is_clear(now_ns) == is_silent
        assert (rounds.obstacle is None) == (not has_answer and passes[-1:] != [True])


@given(st.lists(st.booleans(), max_size=40), st.lists(st.booleans(), max_size=19))
def test_early_rounds_never_replace_the_last_pass_or_a_clear_round(early, later):
    rounds = Rounds(ROUND_NS_MIN, 0)
    for number, ends_pass in enumerate(early + later):
        is_early = number < len(early)
        rounds.begin(1, ("lan",), number * ROUND_NS_MIN, needs_neighbour=False, is_early=is_early)
        now_ns = (number + 1) * ROUND_NS_MIN
        rounds.end(LookResult(1, ends_pass=ends_pass), now_ns, needs_neighbour=False)
        counted = [] if is_early else later[: number + 1 - len(early)]
        passes = min(sum(early), CLEAR_ROUNDS - 1) + sum(counted)
        assert rounds.is_clear(now_ns) == (len(counted) >= CLEAR_ROUNDS and passes >= CLEAR_ROUNDS)


def test_a_look_keeps_competing_while_the_budget_delays_its_passes():
    rounds = Rounds(ROUND_NS_MIN, 0)
    for number in range(2 * CLEAR_ROUNDS_MAX):
        assert rounds.begin(1, ("lan",), number * ROUND_NS_MIN, needs_neighbour=False).competes
        now_ns = (number + 1) * ROUND_NS_MIN
        rounds.end(LookResult(1, ends_pass=False), now_ns, needs_neighbour=False)
