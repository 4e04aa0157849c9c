"""Test the replay window against a plain set of the sequence numbers seen."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hafw.base.crypto.replay_window import ReplayWindow


class DumbWindow:
    """A reference replay window that keeps every sequence number in a set."""

    def __init__(self, size, highest):
        self.size, self.highest, self.came = size, highest, set(range(highest + 1))

    def accept(self, seq):
        if seq in self.came or seq <= self.highest - self.size:
            return False
        self.came.add(seq)
        self.highest = max(self.highest, seq)
        return True


@given(
    st.sampled_from([1, 2, 8, 64]),
    st.integers(-1, 20),
    st.lists(st.integers(0, 200), max_size=80),
)
def test_the_window_agrees_with_a_set(size, highest, sequence):
    window, oracle = ReplayWindow(size, highest=highest), DumbWindow(size, highest)
    for seq in sequence:
        seen = window.seen(seq)
        accepted = window.accept(seq)
        assert accepted == oracle.accept(seq) == (not seen)
        assert window.seen(seq)
        assert window.highest == oracle.highest


@pytest.mark.parametrize("shuffle", [lambda rng, seqs: rng.shuffle(seqs), lambda rng, seqs: None])
def test_the_default_window_takes_4096_out_of_order(shuffle):
    window = ReplayWindow()
    seqs = list(range(1, 4097))
    shuffle(random.Random(1), seqs)
    assert all(window.accept(seq) for seq in seqs)
    assert not any(window.accept(seq) for seq in seqs)
    assert window.accept(1 << 63)
    assert not window.accept((1 << 63) - 4096)
    assert window.accept((1 << 63) - 4095)
