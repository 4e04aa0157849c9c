"""Test how hafw-leased applies and stores the group orders, drains and maintenance from Raft."""

import pytest

from cluster.lease.candidacy import ranked_successors
from cluster.lease.events import Announce, PlacementChanged
from cluster.lease.wire import LeasePrepare, LeaseRelease
from cluster.leased.placement_file import placement_of, read_placement, write_placement
from cluster.raft.state import ClusterMember, GroupSettings, State
from hafw.base.ipc.messages import Placement
from tests.support.lease_fixture import HEARTBEAT, MS, Bench, T, sent

NOBODY = Placement({}, [], [])


def told(bench, standing):
    return bench.core.handle(PlacementChanged(standing), now_ns=bench.now)


def first_claim(bench):
    """Return how many heartbeats after voting starts the node claims, or None if over 10."""
    bench.pass_time(2010 * MS, bench.calm)
    start = bench.now
    for _ in range(200):
        if sent(bench.pass_time(MS, bench.calm), LeasePrepare):
            return (bench.now - start) / HEARTBEAT
    return None


@pytest.mark.parametrize(
    ("node", "standing", "first"),
    [
        (1, NOBODY, True),
        (2, NOBODY, False),
        (1, Placement({1: [2, 1]}, [], []), False),
        (2, Placement({1: [2, 1]}, [], []), True),
        (1, Placement({}, [1], []), False),
        (2, Placement({}, [1], []), True),
        # An order with other nodes than the file's is ignored.
        (2, Placement({1: [2, 7]}, [], []), False),
    ],
)
def test_the_agreed_order_says_who_claims_first(node, standing, first):
    bench = Bench(node)
    told(bench, standing)
    waited = first_claim(bench)
    assert waited is not None
    assert (waited < 1) == first


def test_in_maintenance_nothing_is_claimed_even_if_nobody_else_is_there():
    bench = Bench()
    told(bench, Placement({}, [], [1]))
    effects = bench.pass_time(2100 * MS + 40 * T, bench.calm_with(synced=False))
    assert sent(effects, LeasePrepare) == []
    told(bench, NOBODY)
    assert sent(bench.pass_time(T, bench.calm), LeasePrepare)


def test_who_goes_into_maintenance_as_holder_keeps_what_it_has():
    bench = Bench()
    bench.hold()
    told(bench, Placement({}, [], [1]))
    for _ in range(20):
        bench.renew()
    assert bench.core.groups[1].active


def test_a_carrier_lost_gives_the_group_to_a_drained_node_last():
    bench = Bench()
    bench.hold()
    told(bench, Placement({1: [1, 2]}, [2], []))
    group = bench.core.groups[1]
    assert ranked_successors(bench.core.view, group.params, bench.now) == [
        2
    ]  # Node 2 is the only possible target.
    assert not sent(bench.renew(), LeaseRelease)
    assert not [e for e in bench.renew() if isinstance(e, Announce)]


def test_the_file_says_what_was_agreed(tmp_path):
    state = State(
        members=(
            ClusterMember("a", 1, "gateway", {}, "draining"),
            ClusterMember("b", 2, "gateway", {}),
            ClusterMember("c", 3, "gateway", {}, "maintenance"),
            ClusterMember("d", 4, "gateway", {}, "left"),
        ),
        groups=(
            GroupSettings("g", 5, ("a", "b")),
            GroupSettings("h", 6, ("a", "b"), preferred=("b", "a")),
        ),
    )
    standing = placement_of(state)
    assert standing == Placement({5: [1, 2], 6: [2, 1]}, [1], [3, 4])
    file = tmp_path / "standing"
    assert read_placement(file) == NOBODY
    write_placement(file, standing)
    assert read_placement(file) == standing
    file.write_bytes(file.read_bytes().replace(b"{", b'{"added":1,', 1))
    assert read_placement(file) == standing, "a later release wrote more"
    file.write_bytes(file.read_bytes()[:-9])
    assert read_placement(file) == NOBODY


def test_the_largest_cluster_has_its_file_too(tmp_path):
    everybody = list(range(1, 63))
    orders, cleared = dict.fromkeys(range(1, 16), everybody), dict.fromkeys(everybody, 1234)
    largest = Placement(orders, everybody, [7], cleared)
    write_placement(tmp_path / "standing", largest)
    assert read_placement(tmp_path / "standing") == largest
