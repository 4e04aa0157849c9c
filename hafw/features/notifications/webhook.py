"""The requests that webhooks expect, and what their answers mean. Pure."""

from __future__ import annotations

import re
from contextlib import suppress
from email.utils import mktime_tz, parsedate_tz
from typing import assert_never

import msgspec

from hafw.config.notifications import ChatService
from hafw.features.notifications.message import Notification, escaped
from hafw.features.notifications.outbox import DeliveryOutcome

_UNAVAILABLE = (408, 429, 502, 503, 504)
"""The HTTP statuses that are about the server, and not about the message."""


def request_for(
    service: ChatService | None, message: Notification
) -> tuple[dict[str, str], bytes]:
    """Return the headers and the body of a post. No service may read the text as markup."""
    document: object
    match service:
        case None:
            document = msgspec.Raw(message.json)
        case "slack":
            document = {"text": escaped(message.text), "mrkdwn": False}
        case "discord":
            text = message.text.replace("`", "'")
            document = {"content": f"```\n{text}\n```", "allowed_mentions": {"parse": []}}
        case "teams":
            document = _adaptive_card(message.text)
        case "ntfy":
            title = message.subject.encode("ascii", "replace").decode()
            headers = {"Content-Type": "text/plain; charset=utf-8", "X-Title": title}
            return headers, message.text.encode()
        case _:
            assert_never(service)
    return {"Content-Type": "application/json"}, msgspec.json.encode(document)


def _adaptive_card(text: str) -> object:
    """Return a message for Teams. Unlike a TextBlock, a TextRun does not interpret Markdown."""
    blocks = [
        {"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": line}]}
        for line in text.splitlines()
    ]
    card = {
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "type": "AdaptiveCard",
        "version": "1.2",
        "body": blocks,
    }
    attachment = {
        "contentType": "application/vnd.microsoft.card.adaptive",
        "contentUrl": None,
        "content": card,
    }
    return {"type": "message", "attachments": [attachment]}


def outcome_of(status: int, retry_after: str, *, now_s: float) -> DeliveryOutcome:
    """Interpret an answer's status and its header Retry-After. `now_s` is the Unix time."""
    if 200 <= status < 300:
        return DeliveryOutcome()
    pause_s = _pause_s(retry_after.strip(), now_s)
    is_refused = status not in _UNAVAILABLE
    return DeliveryOutcome(f"HTTP status {status}", is_refused, pause_s)


def _pause_s(retry_after: str, now_s: float) -> float:
    """Return the pause that seconds or a date ask for (RFC 9110, 10.2.3), or 0 if malformed."""
    if re.fullmatch(r"[0-9]{1,20}(\.[0-9]+)?", retry_after):
        return float(retry_after)
    with suppress(ValueError, OverflowError):
        if date := parsedate_tz(retry_after):
            return max(0.0, mktime_tz(date) - now_s)
    return 0.0
