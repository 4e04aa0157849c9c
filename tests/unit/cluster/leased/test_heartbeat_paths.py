"""Test that heartbeats rotate over a gateway's segments, and use all of them for a lost peer."""

import pytest

from cluster.lease.events import SendEnvelope
from cluster.lease.wire import Beat, GroupBeat
from cluster.leased.heartbeat_paths import PathPlan, PathRotation, plan_paths, rounds
from cluster.leased.meters import FirstCopy, LinkMeter
from hafw.config.load import load_cluster
from hafw.lab.config_files import generate_cluster_yaml
from tests.support.lease_fixture import HEARTBEAT, VOTED, Bench, T


@pytest.fixture(params=[2, 3, 50])
def many(request, tmp_path):
    file = tmp_path / "cluster.yaml"
    file.write_text(generate_cluster_yaml(2, 1, request.param))
    return file, request.param


def test_a_datagram_takes_every_link_and_two_segments_and_none_is_left_out(many):
    file, segments = many
    plans = plan_paths(load_cluster(file), "gw1")
    assert len(plans) == 2 + segments
    ways = [{plans[place].name for place in places} for places in rounds(plans)]
    assert all({"sync0", "sync1"} <= way and len(way) <= 4 for way in ways)
    assert set().union(*ways) == {plan.name for plan in plans}
    assert {len(ways)} == {plan.turns for plan in plans if not plan.link}


def test_two_nodes_without_a_witness_leave_out_no_path(tmp_path):
    file = tmp_path / "cluster.yaml"
    text = generate_cluster_yaml(2, 1, 20)
    before, _, after = text.partition("  wit:")
    file.write_text(f"quorum: two-node\n{before}groups:{after.partition('groups:')[2]}")
    plans = plan_paths(load_cluster(file), "gw1")
    assert rounds(plans) == [list(range(22))]


def test_a_path_is_alive_for_as_long_as_its_turns_take():
    meter = LinkMeter([("sync0", [2]), ("v7", [2])], {"v7": 25})
    for path in ("sync0", "v7"):
        meter.first(FirstCopy(2, 1, None), path)

    def alive(now_ns):
        return [at.name for at in meter.read(2, now_ns=now_ns, alive_ns=T) if at.alive]

    assert alive(T + 1) == ["sync0", "v7"]
    assert alive(T + 2) == ["v7"]
    assert alive(25 * T + 2) == []


def test_a_link_that_comes_and_goes_is_counted_and_a_late_loop_is_not():
    meter = LinkMeter([("sync0", [2]), ("lan", [2])])
    now = 0

    def beat(*paths):
        copy = FirstCopy(2, now, None)
        meter.first(copy, paths[0])
        for path in paths[1:]:
            meter.again(copy, path, now)

    def returns():
        return [at.returns for at in meter.read(2, now_ns=now, alive_ns=T)]

    for _ in range(12):  # sync0 is dead for half of each second.
        for tick in range(50):
            now += 20_000_000
            beat(*(["lan", "sync0"] if tick < 25 else ["lan"]))
    assert returns() == [11, 0]
    now += 400_000_000  # No heartbeat arrives, because the peers are silent or this loop was late.
    beat("lan", "sync0")
    assert returns() == [12, 0]
    now += 300_000_000_000
    assert returns() == [0, 0]


@pytest.mark.parametrize(("is_backlog", "returns"), [(True, 0), (False, 1)])
def test_a_socket_that_overflowed_during_a_stall_is_no_flapping_link(is_backlog, returns):
    meter = LinkMeter([("sync0", [2]), ("lan", [2])])
    copies = [FirstCopy(2, T + number, None) for number in range(60)]
    if is_backlog:
        meter.on_backlog(T)
    for copy in copies:
        meter.first(copy, "sync0")
    for copy in (*copies[:30], copies[-1]):  # This socket got each datagram twice, and was full.
        meter.again(copy, "lan", T + 60)
    assert [at.returns for at in meter.read(2, now_ns=T + 60, alive_ns=T)] == [0, returns]


def sent_to_all(effects):
    return [effect for effect in effects if isinstance(effect, SendEnvelope) and not effect.to]


def test_a_peer_that_has_heard_nothing_for_three_beats_is_looked_for_everywhere():
    """The peer's heartbeats still arrive. Only their echoes show that it does not receive ours."""
    bench = Bench()
    bench.hold()
    heard = None
    wide: list[bool] = []
    for beat in range(40):
        bench.now += HEARTBEAT
        sent = sent_to_all(bench.core.tick(now_ns=bench.now))
        wide += [send.everywhere for send in sent]
        if heard is None or not 10 <= beat < 20:
            heard = sent[-1].envelope.seq
        group = GroupBeat(1, 0, 0, 1, True, True, "")
        bench.hear(2, Beat(1, True, True, [group], [(1, heard, 0)], VOTED, None))
    lost = wide.index(True)
    assert not any(wide[:10])
    assert 12 <= lost <= 15
    assert all(wide[lost:]), "what hid it once may do so again"


def test_each_recipient_hears_every_segment_whatever_others_are_sent_between():
    plans = [PathPlan("sync0", "sync0", link=True)]
    plans += [PathPlan(name, name, turns=2) for name in ("lan", "wan", "v3")]
    turns = PathRotation(plans)
    heard: dict[int, set[int]] = {0: set(), 2: set(), 3: set()}
    for _ in range(2):
        for to in (0, 2, 3, 2):  # Two grants and an answer with each heartbeat.
            heard[to].update(turns.next(to))
    assert all(places == {0, 1, 2, 3} for places in heard.values())
