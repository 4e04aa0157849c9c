"""Test when hafw-syncd may send its beacons less often."""

import pytest

from hafw.config.sections import SyncConfig
from sync.peers.beacon_pace import ALLOWED_S, GONE_S, BeaconPace
from sync.peers.detour import CUT_BEACONS, CUT_S

BEACON_S, REST_S, NOW = 0.02, 0.08, 100.0


def interval_after_beacon(pace, news="old", **changes):
    calm = {
        "is_synced": True, "heard_at": {2: NOW - REST_S}, "has_acknowledged": lambda _: True,
        "detoured": (), "now": NOW,
    }  # fmt: skip
    pace.on_beacon(news, **calm | changes)
    return pace.interval_s


@pytest.fixture
def pace():
    resting = BeaconPace(BEACON_S, REST_S)
    resting.allow_rest(now=NOW)
    assert [interval_after_beacon(resting) for _ in range(2)] == [BEACON_S, REST_S]
    return resting


@pytest.mark.parametrize(
    "reason",
    [
        {"news": "new"},
        {"is_synced": False},
        {"heard_at": {2: NOW, 3: NOW - 2 * REST_S}},
        {"has_acknowledged": lambda _: False},
        {"detoured": [2]},
        {"now": NOW + ALLOWED_S, "heard_at": {}},
    ],
)
def test_news_or_any_doubt_ends_the_rest(pace, reason):
    assert interval_after_beacon(pace, **reason) == BEACON_S


def test_a_dead_peer_does_not_keep_a_node_busy(pace):
    dead = {"heard_at": {2: NOW - GONE_S}, "has_acknowledged": lambda _: False, "detoured": [2]}
    assert interval_after_beacon(pace, **dead) == REST_S


def test_news_between_two_beacons_wakes_the_node_once(pace):
    assert [pace.wakes(news) for news in ("old", "new", "newer")] == [False, True, False]
    assert pace.interval_s == BEACON_S


def test_no_rest_without_the_permission_of_leased():
    pace = BeaconPace(BEACON_S, REST_S)
    assert {interval_after_beacon(pace) for _ in range(5)} == {BEACON_S}


@pytest.mark.parametrize("beacon_ms", [5, 20, 39, 40, 50, 1000])
def test_a_peer_that_never_rests_does_not_doubt_the_links(beacon_ms):
    cut_s = max(CUT_S, CUT_BEACONS * beacon_ms / 1e3)
    assert 1.15 * SyncConfig(beacon_ms=beacon_ms).rest_beacon_ms / 1e3 < cut_s / 2
