"""Test which revisions count as overruled, and how the gateways' lists of them merge."""

import pytest
from msgspec.structs import replace

from hafw.ledger.decisions import (
    ANCESTORS_MAX,
    HISTORY_MAX,
    Decision,
    OverruledRevision,
    Revision,
)
from hafw.ledger.overruled import (
    OVERRULED_MAX,
    Edit,
    find_overruled,
    merge_edits,
    merge_overruled,
)

BASE = Decision(1, "base", (Revision(0, "first"), Revision(1, "shared")))


def after(head, pack, count=1, **fields):
    for _ in range(count):
        revision = Revision(head.last.number + 1, pack, **fields)
        head = head.successor(head.step + 1, f"{pack}{head.step}", (*head.history, revision))
    return head


def lost(loser, winner):
    return [revision.original.pack for revision in find_overruled(loser, winner)]


@pytest.mark.parametrize("count", [1, HISTORY_MAX, ANCESTORS_MAX])
def test_a_long_absence_neither_hides_nor_invents_an_overruled_revision(count):
    winner = after(BASE, "won", count)
    assert lost(BASE, winner) == []
    assert lost(after(BASE, "lost"), winner) == ["lost"]


def test_revisions_before_the_known_ancestors_raise_no_alarm():
    winner = after(BASE, "won", ANCESTORS_MAX + 2 * HISTORY_MAX)
    assert len(winner.ancestors) == ANCESTORS_MAX
    assert lost(BASE, winner) == []
    assert lost(BASE, replace(winner, ancestors=())) == [], "as from an earlier release"


def test_a_trial_counts_only_once_it_is_confirmed():
    trial = after(BASE, "trial", confirm_s=60.0)
    confirmed = after(BASE, "trial")
    assert lost(trial, after(BASE, "won")) == []
    assert lost(confirmed, after(trial.undo("not confirmed"), "won")) == ["trial"]


def test_a_revision_that_was_undone_in_a_gateways_absence_is_not_overruled():
    failed = after(BASE, "failed")
    assert lost(failed, after(failed.undo("cannot be loaded"), "won")) == []


def test_a_revision_that_returns_to_the_history_is_no_longer_overruled():
    loser = after(BASE, "lost")
    overruled = find_overruled(loser, after(BASE, "won"))
    assert merge_overruled(after(loser, "later"), overruled) == ()


def test_at_the_limit_acknowledged_revisions_go_first():
    pending = [OverruledRevision(Revision(2, "lost", at_s=at)) for at in range(OVERRULED_MAX)]
    newest = Revision(3, "lost", at_s=1e9)
    assert merge_overruled(BASE, [*pending, OverruledRevision(newest, "root")]) == tuple(pending)
    pending.append(OverruledRevision(newest))
    assert merge_overruled(BASE, pending) == tuple(pending[1:])


@pytest.mark.parametrize(
    ("current", "edits", "taken", "is_conflict"),
    [
        ("a", "ab", "b", False),
        ("a", "ab bc", "c", False),
        ("b", "ab", None, False),
        ("b", "ab ba", None, False),
        ("c", "ab", None, True),
        ("a", "ab ac", None, True),
        ("a", "ab ab", "b", False),
    ],
)
def test_a_part_is_taken_only_if_one_side_has_changed_it(current, edits, taken, is_conflict):
    found, conflicts = merge_edits({"f": current}, [Edit("f", *pair) for pair in edits.split()])
    assert (found.get("f"), "f" in conflicts) == (taken, is_conflict)


def test_a_revision_is_merged_once_and_only_if_this_release_has_found_it():
    [found] = find_overruled(after(BASE, "lost"), after(BASE, "won"))
    relayed = OverruledRevision(found.original)
    examined = replace(found, conflicts=("f",))
    assert not relayed.awaits_merge
    assert merge_overruled(BASE, [found, relayed])[0].awaits_merge
    assert not merge_overruled(BASE, [examined, found, relayed])[0].awaits_merge
