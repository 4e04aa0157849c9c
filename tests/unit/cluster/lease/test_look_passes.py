"""Test a look whose ARP requests are spread over several rounds."""

from hypothesis import given
from hypothesis import strategies as st

from cluster.lease.events import LookResult
from cluster.lease.look import CLEAR_ROUNDS, ROUND_NS_MIN, Rounds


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
