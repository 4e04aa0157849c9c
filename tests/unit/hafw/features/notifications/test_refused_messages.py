"""Test that no message keeps later ones from a receiver, on a fake clock."""

import json
from unittest.mock import Mock

import pytest

from hafw.features.notifications.components import NotificationSender
from hafw.features.notifications.message import Notice, compose
from hafw.features.notifications.outbox import RETRY_AFTER_S_MAX, ReceiverOutbox
from hafw.features.notifications.webhook import outcome_of, request_for
from hafw.status.log_events import LogEvent
from tests.support.node_facts import leased


class Chat:
    """A receiver with its outbox. `status_for` answers the text of a message."""

    def __init__(self, status_for, retry_after=""):
        self.status_for = status_for
        self.retry_after = retry_after
        self.outbox = ReceiverOutbox("chat")
        self.now = 0
        self.attempts = 0
        self.shown = []

    def run(self, seconds, *texts):
        for text in texts:
            self.outbox.add(Notice("raised", text, "now", "gw1", text), now=self.now)
        for _ in range(seconds):
            self.now += 1
            self.outbox.on_receipts((), now=self.now)
            if due := self.outbox.due(0, now=self.now):
                self.attempts += 1
                status = self.status_for(compose("lab", "gw1", due).text)
                outcome = outcome_of(status, self.retry_after, now_s=0)
                self.outbox.on_attempt(due, outcome, now=self.now)
                if status == 200:
                    self.shown += [notice.text for notice in due]


@pytest.mark.parametrize("letter", ["x", "&", "\N{FIRE}"])
@pytest.mark.parametrize("length", [10, 100, 5000])
def test_every_message_fits_discord_and_ntfy(letter, length):
    outbox = ReceiverOutbox("chat")
    text = letter * length
    for number in range(30):
        outbox.add(Notice("raised", str(number), "now", "gw1", text, do=text), now=0)
    message = compose("c" * 64, "g" * 64, outbox.due(0, now=0))
    assert len(json.loads(message.json)["text"]) <= 2000
    assert len(json.loads(request_for("discord", message)[1])["content"]) <= 2000
    assert len(request_for("ntfy", message)[1]) <= 4096


def test_a_receiver_with_a_lower_limit_gets_all_events_in_order():
    chat = Chat(lambda text: 413 if len(text) > 100 else 200)
    texts = [f"event {number}" for number in range(30)]
    chat.run(60, *texts)
    assert chat.shown == texts


@pytest.mark.parametrize("status", [400, 403, 500])
def test_later_events_pass_a_refused_one_which_is_then_given_up(status):
    chat = Chat(lambda text: status if "bad" in text else 200)
    chat.run(1000, "bad", "good")
    chat.run(1, "failover")
    assert chat.shown == ["good", "failover"]
    chat.run(2)
    outbox = chat.outbox
    assert (outbox.waiting, outbox.refusals, outbox.dropped, outbox.failures) == ([], {}, 1, 0)


def test_nothing_is_given_up_while_the_receiver_refuses_everything():
    chat = Chat(lambda text: 404)
    chat.run(3600, "first", "second")
    assert chat.attempts < 20
    chat.status_for = lambda text: 200
    chat.run(310)
    assert sorted(chat.shown) == ["first", "second"]


@pytest.mark.parametrize(
    ("header", "pause_s"),
    [
        ("120", 120),
        (" 19.5 ", 20),
        ("Thu, 01 Jan 1970 00:02:00 GMT", 120),
        ("9" * 20, int(RETRY_AFTER_S_MAX)),
        ("Thu, 01 Jan 99999 00:02:00 GMT", 5),
        ("nan", 5),
        ("-7", 5),
        ("", 5),
    ],
)
def test_retry_after_delays_new_events_too(header, pause_s):
    chat = Chat(lambda text: 429, header)
    chat.run(1, "first")
    chat.status_for = lambda text: 200
    chat.run(pause_s - 1, "second")
    assert chat.attempts == 1
    chat.run(1)
    assert chat.shown == ["first", "second"]


def test_a_stall_is_sent_beside_the_failover_that_it_has_caused():
    facts = {"group": "main", "epoch": "1.2.2", "planned": False}
    sender = Mock()
    sender._daemons.recent().leased = leased("gw2")
    sender._moves.update.return_value = [
        LogEvent("warning", "group_moved", facts | {"message": "gw1 is silent"}),
        LogEvent("warning", "stall_learnt", facts | {"message": "gw1 stalled"}),
    ]
    chat = Chat(lambda text: 200)
    for notice in NotificationSender._failovers(sender, 0.0):
        chat.outbox.add(notice, now=0)
    chat.run(1)
    assert chat.shown == ["gw1 is silent", "gw1 stalled"]
    assert len(chat.outbox.receipts(now=1)) == 2
