"""Test which events two gateways deliver, on a fake clock."""

import json
import random

import msgspec
import pytest

from hafw.base.conditions import capacity, leased, self_test, status
from hafw.features.notifications.episodes import ASSESS_S, REMIND_S, Episodes
from hafw.features.notifications.message import Notice, compose
from hafw.features.notifications.outbox import (
    RECEIPTS_MAX,
    WAITING_MAX,
    DeliveryOutcome,
    ReceiverOutbox,
)
from hafw.status.condition_rows import problem_row


class Pair:
    def __init__(self):
        self.now = 0.0
        self.gateways = [(Episodes(), ReceiverOutbox("chat")) for _ in range(2)]
        self.sent = []
        self.attempts = 0

    def run(self, seconds, *, fault, offline=(), cut=False, silent=()):
        for _ in range(int(seconds / ASSESS_S)):
            self.now += ASSESS_S
            now = self.now
            problems = [problem_row("wit", capacity.MEMORY_LOW(count=int(now)))] if fault else []
            for turn, (episodes, outbox) in enumerate(self.gateways):
                for event in episodes.update(problems, silent, now=now, time=str(now)):
                    outbox.add(event, now=now)
                if not cut:
                    outbox.on_receipts(self.gateways[1 - turn][1].receipts(now=now), now=now)
                if due := outbox.due(turn, now=now):
                    self.attempts += 1
                    outbox.on_attempt(
                        due, DeliveryOutcome("down" if turn in offline else ""), now=now
                    )
                    self.sent += [(turn, event.event) for event in due if turn not in offline]


@pytest.fixture
def pair():
    return Pair()


@pytest.mark.system
def test_a_condition_is_raised_recalled_daily_and_cleared_once(pair):
    pair.run(2 * REMIND_S + 100, fault=True)
    pair.run(200, fault=False)
    assert pair.sent == [(0, "raised"), (0, "reminder"), (0, "reminder"), (0, "cleared")]


def test_a_short_fault_is_not_reported_and_a_flapping_one_once(pair):
    pair.run(10, fault=True)
    pair.run(100, fault=False)
    assert pair.sent == []
    for _ in range(20):
        pair.run(5, fault=True)
        pair.run(30, fault=False)
    assert pair.sent == [(0, "raised")]


def test_a_failed_upstream_check_is_raised_at_the_second_assessment():
    episodes = Episodes()
    problems = [
        problem_row("gw1", leased.UPSTREAM_CHECK_FAILS(group="main", segment="wan")),
        problem_row("wit", capacity.MEMORY_LOW(count=1)),
    ]
    raised = []
    for number in range(5):
        events = episodes.update(problems, (), now=number * ASSESS_S, time="")
        raised.append([event.code for event in events])
    assert raised == [[], ["upstream_check_fails"], [], [capacity.MEMORY_LOW.code], []]


def test_the_second_gateway_stands_in_and_the_first_does_not_repeat_it(pair):
    pair.run(60, fault=True, offline=[0])
    pair.run(600, fault=True)
    assert pair.sent == [(1, "raised")]
    assert pair.gateways[0][1].failures == 0


def test_each_side_of_a_partition_sends(pair):
    pair.run(60, fault=True, cut=True)
    assert pair.sent == [(0, "raised"), (1, "raised")]


def test_events_wait_for_a_receiver_that_is_down(pair):
    pair.run(60, fault=True, offline=[0, 1])
    pair.run(3600, fault=False, offline=[0, 1])
    pair.run(600, fault=False)
    assert [event for _, event in pair.sent] == ["raised", "cleared"]
    assert pair.attempts < 40


def test_neither_a_reboot_nor_a_new_hafwd_repeats_a_standing_condition(pair):
    pair.run(60, fault=True)
    pair.gateways[0] = Episodes(), ReceiverOutbox("chat")
    saved = msgspec.msgpack.encode(pair.gateways[1])
    pair.gateways[1] = msgspec.msgpack.decode(saved, type=tuple[Episodes, ReceiverOutbox])
    pair.run(200, fault=True)
    assert pair.sent == [(0, "raised")]


def test_the_fault_of_a_node_that_falls_silent_is_not_cleared(pair):
    pair.run(60, fault=True)
    pair.run(600, fault=False, silent=["wit"])
    assert pair.sent == [(0, "raised")]


@pytest.mark.system
def test_the_last_message_is_true_after_random_faults():
    for seed in range(200):
        rng = random.Random(seed)
        pair = Pair()
        pair.run(60, fault=True)
        for _ in range(10):
            fault = rng.random() < 0.5
            pair.run(
                rng.randint(5, 150), fault=fault, offline=rng.sample([0, 1], rng.randint(0, 2))
            )
        pair.run(700, fault=fault)
        assert pair.sent[-1][1] == ("raised" if fault else "cleared"), seed


def test_queue_message_and_receipts_are_bounded():
    outbox = ReceiverOutbox("chat")
    long = "\N{FIRE}" * 5000
    for number in range(WAITING_MAX + 7):
        outbox.add(Notice("raised", str(number), "now", "gw1", long, do=long), now=0)
    assert (len(outbox.waiting), outbox.dropped) == (WAITING_MAX, 7)
    while due := outbox.due(0, now=0):
        document = compose("lab", "gw1", due).json
        assert len(json.loads(document)["text"]) <= 2000
        assert len(document.encode()) < 120 << 10
        outbox.on_attempt(due, DeliveryOutcome(), now=0)
    assert len(outbox.receipts(now=0)) == RECEIPTS_MAX


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("gw2 was told to run alone", "warning: gw2 was told to run alone"),
        ("gw21 was told to run alone", "warning: gw2: gw21 was told to run alone"),
    ],
)
def test_a_line_does_not_repeat_the_name_of_its_node(text, line):
    assert Notice("raised", "topic", "now", "gw2", text).line == line


def test_only_causes_are_raised_and_a_symptom_is_not_cleared_while_it_lasts():
    cut = [
        problem_row("gw1", status.LINK_UNREACHABLE(peer="gw2", link="lan")),
        problem_row("gw2", status.LINK_UNREACHABLE(peer="gw1", link="lan")),
    ]
    dead = [*cut, problem_row("gw2", self_test.PORT_DEAD(segment="lan"))]
    episodes = Episodes()

    def events(problems):
        found = []
        for _ in range(30):
            found += episodes.update(problems, (), now=0, time="now")
        return [f"{notice.event} {notice.code}" for notice in found]

    assert events(dead) == ["raised self_test_port"]
    assert events([]) == ["cleared self_test_port"]
    assert events(cut) == ["raised link_cut"]
    assert events(dead) == ["raised self_test_port"]
    assert events([]) == ["cleared link_cut", "cleared self_test_port"]
