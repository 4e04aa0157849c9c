"""Test the limits of a merge: clashes, idle times, failed transfers and the deletion log."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from hafw.base.flow import IPS_CONFIRMED, TCP_FLAG_BE_LIBERAL, TCP_OVER, TcpState, hafw_mark
from sync.groups import merge_rules
from sync.groups.follower import NO_PROGRESS_S
from sync.groups.merge_rules import DeletionLog, FlowMerge
from sync.groups.merger import ATTEMPTS_MAX, Merger
from sync.groups.roles import RoleState
from sync.snapshots.messages import SnapshotChunk, SnapshotEnd, SnapshotHead, SnapshotRefused
from sync.wire.delta import Upsert, Version
from sync.wire.delta_codec import encode_delta
from tests.support.reference_registry import Registry
from tests.support.sync_flows import HASHES
from tests.support.syncd_flows import flow

VERSION = Version(2, 0)


def is_taken(entry, *, own=None, in_step_at=None):
    registry = Registry(HASHES)
    merge = FlowMerge(
        1,
        2,
        registry=registry,
        deletions=DeletionLog(registry),
        look_up=lambda _: own,
        in_step_at=in_step_at,
    )
    merge.established_s = 1000
    return bool(merge.on_delta(Upsert(entry, 1, VERSION), now=60))


@pytest.mark.parametrize(
    ("changes", "gives_way"),
    [
        ({}, False),
        ({"tcp": TcpState(TCP_OVER[0], 0, 0, 7, 7)}, True),
        ({"tcp": TcpState(3, TCP_FLAG_BE_LIBERAL, TCP_FLAG_BE_LIBERAL, 7, 7)}, True),
        ({"status": IPS_CONFIRMED, "mark": 0}, True),
        ({"status": IPS_CONFIRMED, "mark": hafw_mark(2, 1, 1)}, False),
    ],
)
def test_only_an_unused_entry_gives_way(changes, gives_way):
    own = replace(flow(2), reply=flow(1).reply, **changes)
    assert is_taken(flow(1), own=own) == gives_way


@pytest.mark.parametrize(
    ("timeout_s", "in_step_at", "expected"),
    [(939, 0, True), (900, 0, False), (900, None, True), (300, 0, True)],
)
def test_a_connection_is_left_out_only_if_it_surely_predates_the_split(
    timeout_s, in_step_at, expected
):
    assert is_taken(replace(flow(1), timeout_s=timeout_s), in_step_at=in_step_at) == expected


def test_a_flow_of_another_group_is_ignored():
    assert not is_taken(flow(1, group=2))


def test_the_log_has_the_latest_deletions_that_were_not_undone(monkeypatch):
    monkeypatch.setattr(merge_rules, "DELETIONS_MAX", 2)
    registry = Registry(HASHES)
    log = DeletionLog(registry)
    for number in range(3):
        registry.put(flow(number), 1, VERSION)
        log.add(flow(number).key)
        registry.remove(flow(number).key)
    registry.put(flow(2), 2, VERSION)
    assert [delta.key for delta in log.deltas()] == [flow(1).key]


def make_merger(role, replies, attempts):
    client = SimpleNamespace(
        ask_for_merge=lambda *_, attempt: attempts.append(attempt),
        receive=lambda: replies.pop(0) if replies else None,
        credit=lambda *_, **__: None,
        close=lambda: None,
    )
    return Merger(
        registry=Registry(HASHES),
        roles={1: role},
        applier=SimpleNamespace(look_up=None),
        deletions=None,
        client=client,
        peer_ids=frozenset({2}),
    )


@pytest.mark.parametrize(
    "replies",
    [
        [],
        [SnapshotRefused(1, "busy")],
        [SnapshotHead(1, 2, 1, 0, 2), SnapshotChunk(1, 0, b"\xff"), SnapshotEnd(1, 1, 1, 0)],
    ],
)
def test_a_merge_that_keeps_failing_is_given_up(replies):
    attempts = []
    merger = make_merger(RoleState(active=True), list(replies), attempts)
    now = 0
    while merger.on_offer(1, 2, 7):
        now += NO_PROGRESS_S
        result = merger.work(now=now)
    assert not result.is_complete
    assert attempts == list(range(ATTEMPTS_MAX))
    assert merger.on_offer(1, 2, 8)


def test_an_offer_stands_while_the_group_is_not_held_here():
    role = RoleState(active=True)
    merger = make_merger(role, [], [])
    assert not merger.on_offer(9, 2, 7)
    assert not merger.on_offer(1, 9, 7)
    assert merger.on_offer(1, 2, 7)
    role.active = False
    assert merger.work(now=0) is None
    assert merger.on_offer(1, 2, 7)
    assert not merger.has_job


def merge_two_groups(tables):
    """Merge a rival that answers each request for a group with that group's next table.

    Return the keys of the written flows in order, and the attempt of each request.
    """
    replies = []
    attempts = []
    operations = []

    def ask_for_merge(_rival_id, group, *, attempt):
        attempts.append(attempt)
        table = tables[group].pop(0)
        deltas = [encode_delta(Upsert(entry, 1, VERSION), header_epoch=2) for entry in table]
        replies.append(SnapshotHead(1, 2, 1, 0, 2))
        replies.append(SnapshotChunk(1, 0, b"".join(deltas)))
        replies.append(SnapshotEnd(1, 1, len(table), 0))

    registry = Registry(HASHES)
    merger = Merger(
        registry=registry,
        roles={1: RoleState(active=True), 2: RoleState(active=True)},
        applier=SimpleNamespace(
            look_up=lambda _: None, apply=operations.extend, take_refused=list
        ),
        deletions=DeletionLog(registry),
        client=SimpleNamespace(
            ask_for_merge=ask_for_merge,
            receive=lambda: replies.pop(0),
            credit=lambda *_, **__: None,
            close=replies.clear,
        ),
        peer_ids=frozenset({2}),
    )
    merger.on_offer(1, 2, 7)
    merger.on_offer(2, 2, 7)
    while merger.has_job:
        merger.work(now=0)
    assert merger.counters["merges_done"] == 2
    return [operation.entry.key for operation in operations], attempts


def test_the_connections_of_all_groups_are_merged_before_any_short_flow():
    first = [flow(1), replace(flow(4), status=IPS_CONFIRMED)]
    second = [flow(2, group=2), replace(flow(3, group=2), status=IPS_CONFIRMED)]
    written, attempts = merge_two_groups({1: [first, first], 2: [second]})
    assert written == [flow(number).key for number in (1, 2, 3, 4)]
    assert attempts == [0, 0, 0]


def test_an_expected_flow_is_merged_if_the_short_flows_expired_while_its_offer_waited():
    short = replace(flow(4), status=IPS_CONFIRMED)
    child = replace(flow(3), master=flow(1).key.orig)
    tables = {1: [[flow(1), short, child], [flow(1), child]], 2: [[flow(2, group=2)]]}
    written, _ = merge_two_groups(tables)
    assert written == [flow(number).key for number in (1, 2, 3)]
