"""Test the thresholds for disks, memory and kernel tables."""

import pytest
from msgspec.structs import replace

from hafw.base.conditions.capacity import CONNECTIONS_DROPPED
from hafw.kernel.capacity import DiskUsage, Supply, TableUsage
from hafw.status.capacity import CapacityReading, CapacityTracker
from hafw.tools.doctor.status_findings import findings_from_status
from tests.support.node_facts import document, healthy

MIB = 1 << 20
GIB = 1 << 30
NOTHING = CapacityReading({}, Supply(), TableUsage(), {})


def codes(tracker, now=0, **parts):
    return [found.code for found in tracker.update(NOTHING._replace(**parts), now=now)]


@pytest.mark.parametrize(
    ("disk", "expected"),
    [
        (DiskUsage(Supply(3 * GIB, 500 * GIB), Supply(50_000, 30_000_000)), []),
        (DiskUsage(Supply(30 * MIB, 48 * MIB), Supply()), []),
        (DiskUsage(Supply(), Supply()), []),
        (DiskUsage(Supply(900 * MIB, 20 * GIB), Supply()), ["disk_low"]),
        (DiskUsage(Supply(GIB, GIB), Supply(5, 1000)), ["disk_low"]),
        (DiskUsage(Supply(4096, GIB), Supply()), ["disk_full"]),
        (DiskUsage(Supply(GIB, GIB), Supply(0, 1000)), ["disk_full"]),
        (DiskUsage(Supply(GIB, GIB), Supply(), read_only=True), ["disk_read_only"]),
    ],
)
def test_disks(disk, expected):
    assert codes(CapacityTracker(), disks={"/var": disk}) == expected


def test_the_connection_table_fills_drops_and_recovers():
    tracker = CapacityTracker()
    for now, entries, drops, expected in [
        (0, 500, 3, []),
        (5, 890, 9, []),  # These drops have another cause.
        (10, 910, 9, ["connection_table_nearly_full"]),
        (15, 1000, 12, ["connection_table_full"]),
        (40, 1000, 12, ["connection_table_full"]),
        (50, 890, 12, ["connection_table_nearly_full"]),
        (55, 800, 12, []),
    ]:
        assert codes(tracker, now, connections=TableUsage(entries, 1000, drops)) == expected, now


@pytest.mark.parametrize("family", [4, 6])
def test_only_new_overflows_of_a_neighbour_table_are_a_problem(family):
    tracker = CapacityTracker()
    for entries, drops, expected in [
        (10, 7, []),
        (1000, 7, ["neighbour_table_nearly_full"]),
        (600, 8, ["neighbour_table_full"]),
    ]:
        assert codes(tracker, neighbours={family: TableUsage(entries, 1024, drops)}) == expected


def test_memory():
    tracker = CapacityTracker()
    steps = [(GIB, []), (400 * MIB, ["memory_low"]), (MIB, ["memory_exhausted"])]
    for drops, (free, expected) in enumerate(steps):
        table = TableUsage(1, 1000, drops)
        assert codes(tracker, memory=Supply(free, 64 * GIB), connections=table) == expected


def test_doctor_does_not_repeat_a_full_table_that_it_has_read_itself():
    nodes = healthy()
    nodes["gw1"] = replace(nodes["gw1"], conditions=[CONNECTIONS_DROPPED(limit=9)])
    assert [node for node, _ in findings_from_status(document(nodes), ["gw2"])] == ["gw1"]
    assert list(findings_from_status(document(nodes), ["gw1"])) == []
