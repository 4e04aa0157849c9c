"""Test that replication continues over a segment when both sync links are cut."""

import json
from collections import Counter
from signal import SIGKILL

import pytest

from tests.support.network import inside, ip
from tests.support.syncd_fixture import LAN, LAN4, LAN6, syncd_world
from tests.support.syncd_flows import mixed
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("features"), pytest.mark.early]

LINKS = (0, 1)
UNICAST = "ether daddr & 01:00:00:00:00:00 == 00:00:00:00:00:00"


def over(gateway, peer):
    status = gateway.status()
    return next(p.over for p in status.peers if p.node_id == peer) if status else "?"


def wait_over(gateway, peer, wanted):
    wait_for(
        lambda: f"{gateway.name} reaches gw{peer} over {wanted!r}: {over(gateway, peer)!r}",
        lambda: over(gateway, peer) == wanted,
    )


def alarms(gateway):
    status = gateway.status()
    return "" if status is None else "\n".join(status.alarms)


def cut_links(world):
    for link in LINKS:
        world.cut(link)


def heal_links(world):
    for link in LINKS:
        world.heal(link)


def lan_packets(gateway):
    return _lan_sent(gateway, "tx_packets")


def lan_bytes(gateway):
    return _lan_sent(gateway, "tx_bytes")


def _lan_sent(gateway, name):
    (link,) = json.loads(ip(gateway.space, "-json -stats link show lan0"))
    return link["stats64"]["tx"][name.removeprefix("tx_")]


@pytest.fixture
def lan():
    return LAN4


@pytest.fixture
def pair(lan, tmp_path):
    with syncd_world(tmp_path, lan=lan) as world:
        world.start()
        world.lead(1, 1)
        world[2].wait_synced()
        yield world


@pytest.mark.parametrize("lan", [LAN4, LAN6], ids=["ipv4", "ipv6"])
@pytest.mark.ci
def test_with_both_links_cut_all_goes_on_over_a_segment_and_back(pair):
    gw1, gw2 = pair[1], pair[2]
    gw1.put(mixed(200))
    pair.wait_equal(1, 2)
    wait_for("the segment is probed", lambda: lan_packets(gw1) > 4)
    for gateway, peer in ((gw1, 2), (gw2, 1)):  # A peer is unreachable while it starts.
        wait_over(gateway, peer, "links")
    before = gw2.status()
    assert before is not None
    gw2.beacons = []
    cut_links(pair)
    gw1.put(mixed(400, first=200))  # Sent before the cut is detected.
    wait_over(gw1, 2, "segment lan")
    wait_over(gw2, 1, "segment lan")
    wait_for("gw1 says that gw2 lives", lambda: "all sync links to gw2 are cut" in alarms(gw1))
    assert "segment lan (lan0)" in alarms(gw1)
    pair.wait_equal(1, 2)
    gw1.delete(mixed(100))
    gw1.put(mixed(300, first=600))
    pair.wait_equal(1, 2)
    reasons = {beacon.reasons.get(1, "") for beacon in gw2.beacons}
    assert reasons <= {"", "gap in the stream of gw1"}, "the hole of the cut is mended at once"
    # A repair by digest, and a whole snapshot, over the segment too.
    gw2.delete(mixed(5, first=300))
    pair.wait_equal(1, 2)
    gw2.wait_synced()
    heal_links(pair)
    wait_over(gw1, 2, "links")
    wait_over(gw2, 1, "links")
    gw1.put(mixed(300, first=900))
    pair.wait_equal(1, 2)
    wait_for(lambda: f"the end of: {alarms(gw1)}", lambda: not alarms(gw1))
    after = gw2.status()
    assert after is not None
    new = Counter(after.counters)
    new.subtract(before.counters)
    assert new["streams_broken"] == 0
    assert new["snapshots_asked"] == new["repairs_asked"] > 0
    assert new["detours_begun"] == new["detours_ended"] == 1


def test_a_node_that_starts_with_both_links_cut_becomes_synced(pair):
    gw1, gw2 = pair[1], pair[2]
    gw1.put(mixed(3000))
    pair.wait_equal(1, 2)
    gw2.stop()
    cut_links(pair)
    gw2.flush()
    wait_over(gw1, 2, "")  # Nothing is sent to a peer that is down.
    assert "sync links" not in alarms(gw1)
    gw2.start()
    gw2.wait_synced()
    pair.wait_equal(1, 2)
    gw1.put(mixed(200, first=3000))
    pair.wait_equal(1, 2)


def test_links_that_are_dead_in_one_direction_count_as_cut(pair):
    gw1, gw2 = pair[1], pair[2]
    for link in LINKS:
        pair.drop(link, f'oifname "l{link}p2"')  # gw2 receives nothing; gw1 still does.
    wait_over(gw1, 2, "segment lan")
    gw1.put(mixed(200))
    pair.wait_equal(1, 2)
    heal_links(pair)
    wait_over(gw1, 2, "links")
    assert gw2.reason == ""


def test_to_a_gateway_that_died_no_delta_is_sent_over_the_segment(pair):
    gw1, gw2 = pair[1], pair[2]
    gw1.put(mixed(8000))
    pair.wait_equal(1, 2, 30)
    wait_over(gw2, 1, "links")
    sent, said = lan_bytes(gw2), gw2.counter("deltas_sent")
    gw1.say(None)
    gw1.stop(SIGKILL)
    gw2.hold(2)
    wait_for("gw2 has said all", lambda: gw2.counter("deltas_sent") >= said + 8000, 20)
    wait_over(gw2, 1, "")
    assert lan_bytes(gw2) - sent < 100_000, "probes alone; the deltas are 400 kB"


def test_links_that_pass_multicast_alone_count_as_cut(pair):
    gw1, gw2 = pair[1], pair[2]
    gw1.put(mixed(300))
    pair.wait_equal(1, 2)
    for gateway, peer in ((gw1, 2), (gw2, 1)):
        wait_over(gateway, peer, "links")
    for link in LINKS:
        pair.drop(link, UNICAST)
    for gateway, peer in ((gw1, 2), (gw2, 1)):
        wait_over(gateway, peer, "segment lan")
    wait_for("gw1 names it", lambda: "from gw2 pass multicast and no unicast" in alarms(gw1))
    gw2.stop(SIGKILL)
    gw2.flush()
    gw2.start()
    gw2.wait_synced()
    pair.wait_equal(1, 2)
    heal_links(pair)
    for gateway, peer in ((gw1, 2), (gw2, 1)):
        wait_over(gateway, peer, "links")
    wait_for(lambda: f"the end of: {alarms(gw1)}", lambda: not alarms(gw1))


def test_ends_that_chose_different_segments_serve_each_other_on_both(tmp_path):
    with syncd_world(tmp_path, lan=LAN4, wan=True) as world:
        world.start()
        world.lead(1, 1)
        gw1, gw2 = world[1], world[2]
        gw2.wait_synced()
        gw1.put(mixed(200))
        world.wait_equal(1, 2)
        for gateway, peer in ((gw1, 2), (gw2, 1)):
            wait_over(gateway, peer, "links")
        wait_for("both segments are probed", lambda: min(map(lan_packets, (gw1, gw2))) > 8)
        cut_links(world)
        wait_over(gw1, 2, "segment lan")
        wait_over(gw2, 1, "segment lan")
        world.drop(LAN, f'oifname "l{LAN}p2"')  # Briefly cut the LAN from gw1 to gw2.
        wait_over(gw2, 1, "segment wan")
        world.heal(LAN)
        assert over(gw1, 2) == "segment lan", "each end keeps what works"
        gw2.delete(mixed(5, first=100))  # The digests detect this and trigger a repair.
        world.wait_equal(1, 2)
        gw2.wait_synced()


def test_a_segment_that_is_forbidden_carries_nothing(tmp_path):
    with syncd_world(tmp_path, lan=LAN4, sync="segments: []") as world:
        # IPv6 would send several packets in the interface's first seconds.
        inside(world[1].space, "sysctl", "-qw", "net.ipv6.conf.lan0.disable_ipv6=1")
        world.start()
        world.lead(1, 1)
        gw1, gw2 = world[1], world[2]
        gw2.wait_synced()
        before = lan_packets(gw1)
        cut_links(world)
        gw2.wait_reason("replication from gw1 silent")
        gw1.put(mixed(50))
        assert over(gw1, 2) == ""
        assert lan_packets(gw1) - before < 5
        assert not gw2.table()


def test_of_three_only_the_one_without_links_is_reached_over_the_segment(tmp_path):
    with syncd_world(tmp_path, 3, lan=LAN4) as world:
        world.start()
        world.lead(1, 1)
        for number in (2, 3):
            world[number].wait_synced()
        gw1 = world[1]
        for number in (2, 3):
            wait_over(gw1, number, "links")
        for link in LINKS:
            world.drop(link, f'oifname "l{link}p3"')
        wait_over(gw1, 3, "segment lan")
        wait_over(gw1, 2, "links")
        gw1.put(mixed(300))
        world.wait_equal(1, 2)
        world.wait_equal(1, 3)
        world.cut(LAN)
        wait_over(gw1, 3, "")
        world[3].wait_reason("replication from gw1 silent")
