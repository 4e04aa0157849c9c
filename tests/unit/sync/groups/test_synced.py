"""Test when a node counts as synced for a group, and each reason why it may not."""

import pytest
from msgspec.structs import replace

from sync.groups.synced import (
    FollowFacts,
    HoldFacts,
    SmallLosses,
    VacantGroups,
    why_follower_unsynced,
    why_holder_unsynced,
)

IN_STEP = FollowFacts(
    holder="gw1",
    holder_is_self=False,
    holder_lives=True,
    session_accepted=True,
    snapshot_done=True,
    caught_up=True,
    stale=0,
    heard_age_s=0.01,
    gap_age_at_contact_s=0.0,
    lag=0,
    beacon_s=0.02,
    table_full=False,
)


def test_a_follower_in_step_is_synced():
    assert why_follower_unsynced(IN_STEP) == ""


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"holder": ""}, "no holder known yet"),
        ({"session_accepted": False}, "stream of gw1 not accepted yet"),
        ({"snapshot_done": False}, "snapshot from gw1 not finished"),
        ({"caught_up": False}, "catching up with the stream of gw1"),
        ({"repair": "1 of 256 buckets"}, "1 of 256 buckets"),
        ({"repair": "x", "snapshot_done": False}, "snapshot from gw1 not finished"),
        ({"stale": 7}, "7 stale entries await replacement from gw1"),
        ({"heard_age_s": 3.2}, "replication from gw1 silent for 3 s"),
        ({"gap_age_at_contact_s": 0.05}, "gap in the stream of gw1"),
        ({"lag": 1000}, "gap in the stream of gw1"),
        (
            {"snapshot_done": False, "unanswered_over": "sync0, sync1"},
            "no snapshot from gw1 over sync0, sync1: no answer",
        ),
        (
            {"stale": 7, "unanswered_over": "sync0, sync1"},
            "no snapshot from gw1 over sync0, sync1: no answer",
        ),
        ({"unanswered_over": "sync0, sync1"}, ""),
        ({"snapshot_done": False, "refusal": "EINVAL"}, "kernel refused replicas: EINVAL"),
        ({"table_full": True}, "conntrack table full: replicas refused"),
    ],
)
def test_each_reason(change, reason):
    assert why_follower_unsynced(replace(IN_STEP, **change)) == reason  # type: ignore[arg-type]


def test_it_stays_synced_when_the_holder_dies():
    assert why_follower_unsynced(replace(IN_STEP, holder_lives=False, heard_age_s=500.0)) == ""


def test_whoever_held_last_is_synced():
    facts = replace(IN_STEP, holder_is_self=True, session_accepted=False, snapshot_done=False)
    assert why_follower_unsynced(facts) == ""


def test_a_holder():
    well = HoldFacts(overrun=False, stale=0, replacing=False, recovering=False)
    assert why_holder_unsynced(well) == ""
    assert "events were lost" in why_holder_unsynced(replace(well, overrun=True))
    assert "3 known" in why_holder_unsynced(replace(well, replacing=True, stale=3))
    assert "restarted" in why_holder_unsynced(replace(well, recovering=True))


def test_a_follower_stays_synced_if_the_last_holder_reboots_before_a_takeover():
    vacant, dead = VacantGroups(), replace(IN_STEP, holder_lives=False)
    rebooted = replace(dead, snapshot_done=False)
    assert not vacant.judge(1, dead, epoch=5, session=100)
    assert not vacant.judge(1, rebooted, epoch=5, session=101)
    assert not vacant.judge(1, rebooted, epoch=5, session=102)
    assert vacant.judge(2, rebooted, epoch=5, session=102)
    assert vacant.judge(1, rebooted, epoch=6, session=102)


@pytest.mark.parametrize("last", [IN_STEP, replace(IN_STEP, holder_lives=False, stale=1)])
def test_a_new_stream_needs_a_snapshot_if_the_holder_lived_or_flows_were_missing(last):
    vacant = VacantGroups()
    vacant.judge(1, last, epoch=5, session=100)
    restarted = replace(IN_STEP, holder_lives=False, snapshot_done=False)
    assert vacant.judge(1, restarted, epoch=5, session=101)


@pytest.mark.parametrize(
    ("changes", "replicas", "missing", "after_s", "is_small"),
    [
        ({}, 100, 0, 1, False),
        ({"repair": "a replica disappeared"}, 100, 1, 60, True),
        ({"repair": "replicas disappeared"}, 100, 50, 1, False),
        ({"repair": "the table was flushed"}, 0, 3, 1, False),
        ({"gap_age_at_contact_s": 0.2}, 100, 0, 1, True),
        ({"snapshot_done": False}, 100, 0, 1, True),
        ({"snapshot_done": False}, 100, 0, 60, False),
        ({"snapshot_done": False, "holder_lives": False}, 100, 0, 60, True),
        ({"snapshot_done": False, "holder": "gw7"}, 100, 0, 1, True),
        ({"snapshot_done": False, "holder": "gw7"}, 100, 0, 60, False),
        ({"snapshot_done": False, "holder": "gw7", "holder_lives": False}, 100, 0, 60, False),
        ({"stale": 5}, 100, 0, 1, False),
    ],
)
def test_which_losses_are_small(changes, replicas, missing, after_s, is_small):
    losses = SmallLosses(lease_s=0.1)
    losses.observe(1, IN_STEP, replicas=100, missing=0, now=0)
    losses.observe(1, replace(IN_STEP, **changes), replicas=replicas, missing=missing, now=after_s)
    assert (1 in losses.groups) is is_small


def test_unfinished_first_snapshot_is_no_small_loss():
    losses = SmallLosses(lease_s=0.1)
    losses.observe(1, replace(IN_STEP, snapshot_done=False), replicas=100, missing=0, now=0)
    assert not losses.groups


REPLACING = replace(IN_STEP, holder="gw2", snapshot_done=False, caught_up=False, stale=100)
SUCCESSOR_DEAD = replace(REPLACING, holder_lives=False)
SUCCESSOR_SILENT = replace(REPLACING, heard_age_s=2)
CUT_OFF = replace(IN_STEP, holder_is_self=True, holder_lives=False)


@pytest.mark.parametrize(
    ("course", "is_small"),
    [
        pytest.param([(REPLACING, 1), (SUCCESSOR_DEAD, 60)], True, id="successor-dies"),
        pytest.param([(REPLACING, 60)], True, id="long-snapshot"),
        pytest.param([(SUCCESSOR_SILENT, 6), (REPLACING, 1)], False, id="stream-missed"),
        pytest.param([(SUCCESSOR_SILENT, 3), (REPLACING, 1)] * 2, False, id="losses-add-up"),
        pytest.param([(replace(REPLACING, refusal="EPERM"), 6)], False, id="replicas-refused"),
        pytest.param([(CUT_OFF, 60), (REPLACING, 1)], False, id="partition"),
        pytest.param([(CUT_OFF, 60), (SUCCESSOR_DEAD, 1)], False, id="partition-then-dead"),
        pytest.param([(SUCCESSOR_DEAD, 60), (REPLACING, 1)], False, id="successor-was-unheard"),
    ],
)
def test_a_former_holder_has_a_small_loss_while_it_follows_its_successor(course, is_small):
    losses = SmallLosses(lease_s=0.1)
    now = 0.0
    losses.on_held(1, now=now)
    for facts, duration_s in course:
        for _ in range(2 * duration_s):
            now += 0.5
            losses.observe(1, facts, replicas=100, missing=0, now=now)
    assert (1 in losses.groups) is is_small


def test_a_former_holder_that_has_lost_many_entries_has_no_small_loss():
    losses = SmallLosses(lease_s=0.1)
    losses.on_held(1, now=0)
    losses.observe(1, REPLACING, replicas=50, missing=50, now=0.5)
    losses.observe(1, REPLACING, replicas=50, missing=0, now=1)
    assert not losses.groups
