"""Test the budget of ARP frames that a gateway's processes share."""

from hypothesis import given
from hypothesis import strategies as st

from hafw.base.frames import nameless_announcements, rarp_frame
from hafw.base.paths import NodePaths
from hafw.kernel.neighbours.budget import WINDOW_NS, ArpBudget, Share
from tests.support.arp_budgets import simulated_budget
from tests.support.arp_meter import busiest_second

MAC = bytes.fromhex("00005e000101")


@given(st.lists(st.tuples(st.floats(0, 0.4), st.sampled_from(Share), st.integers(1, 3))))
def test_no_second_has_more_frames_than_the_largest_share(requests):
    now = 0.0
    budget = simulated_budget(lambda: now)
    sent = []
    for pause, share, count in requests:
        now += pause
        is_due = budget.delay_ns(share) == 0
        if budget.take(share, count):
            sent += [(now, b"")] * count
        else:
            assert count > 1 or not is_due
    assert len(busiest_second(sent)) <= max((share for _, share, _ in requests), default=0)


def test_only_arp_counts_and_a_routine_sender_leaves_room():
    budget = simulated_budget(lambda: 0)
    assert budget.take(Share.ROUTINE, Share.ROUTINE)
    assert budget.admits(rarp_frame(MAC), Share.ROUTINE)
    assert not budget.admits(nameless_announcements(MAC)[0], Share.ROUTINE)
    assert budget.admits(nameless_announcements(MAC)[0], Share.URGENT)
    assert budget.delay_ns(Share.ROUTINE) == WINDOW_NS


def test_a_nodes_budgets_are_one_and_a_damaged_file_blocks_nothing(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    run = NodePaths("gw1").run
    run.mkdir()
    first, second, other = (ArpBudget(node, lambda: WINDOW_NS) for node in ("gw1", "gw1", "gw2"))
    assert first.take(Share.URGENT, Share.URGENT)
    assert not second.take(Share.URGENT)
    assert other.take(Share.URGENT)
    [file] = run.iterdir()
    with file.open("r+b") as damaged:
        damaged.write(b"\x7f" * file.stat().st_size)
    assert second.take(Share.URGENT)
