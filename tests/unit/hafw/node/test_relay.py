"""Test what hafwd concludes from the relay's probes and counters."""

from collections import Counter

import pytest
from msgspec.structs import replace

from hafw.config.attraction.observed import combine
from hafw.features.network.packet_relay import ALARM_ROUNDS, ProbeSeries, choose_link
from hafw.features.network.relayed_traffic import PAUSE_POLLS, WARNING_POLLS, RelayedTraffic
from hafw.runtime.component import LeasedPolled
from tests.support.announcing import announcing_config, changed
from tests.support.node_facts import leased

BOTH = ["sync0", "sync1"]
ACCEPTED = {"acknowledged": [{"warning": "still_relaying", "reason": "the routers use ECMP"}]}


@pytest.mark.parametrize(
    ("alive", "small", "full"),
    [(["sync0"], ["sync1"], []), (BOTH, BOTH, ["sync1"]), (["sync1"], BOTH, BOTH)],
)
def test_probes_choose_the_link(alive, small, full):
    nodes = announcing_config().nodes
    usable = dict.fromkeys(BOTH, True)
    assert choose_link(nodes["gw1"], nodes["gw2"], alive, usable, small, full) == "sync1"


def test_losses_are_a_fault_only_while_the_peer_should_answer():
    series = ProbeSeries()
    for was_expected in [False] * 100 + [True] * ALARM_ROUNDS:
        assert (series.passes, series.fails) == (False, False)
        series.add_loss(was_expected=was_expected)
    assert series.fails
    series.add_answer()
    series.add_loss(was_expected=True)
    assert (series.passes, series.fails) == (True, False)


@pytest.mark.parametrize(
    ("shards", "edit", "is_blocked", "expected"),
    [
        (False, {}, False, (True, True)),
        (False, ACCEPTED, False, (False, True)),
        (False, {"groups.main.announce": {}}, False, (False, False)),
        (True, {}, False, (False, False)),
        (True, {}, True, (True, False)),
    ],
)
def test_when_relaying_holds_up_a_move_and_is_reported(shards, edit, is_blocked, expected):
    config = changed(announcing_config(shards=shards), edit)
    sent = Counter[tuple[int, str]]()
    traffic = RelayedTraffic(config, "gw1", lambda: sent, lambda _peer: is_blocked)
    status = leased("gw1")
    status = replace(status, groups=[replace(status.groups[0], holder_id=2)])

    def poll(count, packets):
        for _ in range(count):
            sent[1, "wan"] += packets
            traffic.on_event(LeasedPolled(status))
        return any(seen.astray for seen in traffic.observations()), bool(traffic.conditions())

    assert poll(WARNING_POLLS, 1) == (expected[0], False)
    assert poll(1, 1) == expected
    assert ("still_relaying" in combine(traffic.observations()).astray) == all(expected)
    assert poll(PAUSE_POLLS, 0) == (False, False)
