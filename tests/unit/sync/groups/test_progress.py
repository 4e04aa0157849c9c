"""Test the progress that is reported for table passes and snapshots."""

from hafw.base.ipc.messages import SyncPassStatus
from sync.groups.follower import SnapshotFetch, SnapshotPhase
from sync.groups.holder_state import PassProgress
from sync.snapshots.messages import SnapshotHead


def test_a_pass_is_followed_to_its_end():
    progress = PassProgress("take", 300, 100.0)
    assert progress.facts(now=100.0) == SyncPassStatus("take", True, 0, 300, 0, 0.0)
    progress.note(100, 90)
    assert progress.facts(now=100.5) == SyncPassStatus("take", True, 100, 300, 90, 200.0)
    progress.note(100, 80)
    progress.end(now=101.0)
    # A hundred flows ended during the pass, which does not change the rate.
    assert progress.facts(now=200.0) == SyncPassStatus("take", False, 200, 200, 170, 200.0)


def test_the_kernel_may_show_more_than_was_known():
    progress = PassProgress("take", 0, 0.0)
    progress.note(100, 0)
    facts = progress.facts(now=1.0)
    assert (facts.done, facts.total) == (100, 100)


def test_a_snapshot_tells_how_long_it_still_takes():
    fetch = SnapshotFetch(
        1, 1, 1, SnapshotPhase.RECEIVING, 0.0, SnapshotHead(1, 1, 1, 0, 1, 1000), began_at=10.0
    )
    assert fetch.left_s(now=11.0) == 0
    fetch.entries = 250
    assert fetch.left_s(now=12.0) == 6
    fetch.head = SnapshotHead(1, 1, 1, 0, 1)
    assert fetch.left_s(now=12.0) == 0
