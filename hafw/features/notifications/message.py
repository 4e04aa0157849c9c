"""The events that receivers are told of, and the message that carries them. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import msgspec

from hafw.base.conditions.model import FAILURE
from hafw.base.ipc.untrusted import one_line, sanitized

_ESCAPES = str.maketrans({"&": "&amp;", "<": "&lt;", ">": "&gt;"})
"""The escapes of `html.escape`, whose module would cost hafwd half a MiB."""
EVENTS_MAX = 20
TEXT_CHARS_MAX = 320
"""With these two limits, a message fits into one environment variable (128 KiB, execve(2))."""
SUBJECT_CHARS_MAX = 160
MESSAGE_CHARS_MAX = 1950
"""Discord takes 2,000 characters, which is the lowest limit of the common chat services."""
EVENTS_BYTES_MAX = 1750
"""The room for the events' lines, after the heading with two names."""

NoticeKind = Literal["failover", "stall", "raised", "cleared", "reminder", "test"]


class Notice(msgspec.Struct, frozen=True):
    """One event of a message. `topic` names the condition or failover, equally on all gateways."""

    event: NoticeKind
    topic: str
    time: str
    scope: str
    text: str
    code: str = ""
    severity: str = ""
    do: str = ""

    @property
    def line(self) -> str:
        """The event as one line for people."""
        if self.event in ("failover", "stall", "test"):
            return self.text
        label: str = self.event
        if self.event == "raised":
            label = "problem" if self.severity == FAILURE else "warning"
        if self.text.startswith(f"{self.scope} "):
            return f"{label}: {self.text}"
        return f"{label}: {self.scope}: {self.text}"


class Notification(msgspec.Struct, frozen=True):
    """A message as one line, as plain text, and as JSON."""

    subject: str
    text: str
    json: str


def first_message(notices: Sequence[Notice]) -> list[Notice]:
    """Return as many of the first events as fit into one message. The very first always does."""
    fitting: list[Notice] = []
    size = 0
    for notice in notices[:EVENTS_MAX]:
        size += len(escaped(_paragraph(sanitized(notice, TEXT_CHARS_MAX))).encode()) + 1
        if fitting and size > EVENTS_BYTES_MAX:
            break
        fitting.append(notice)
    return fitting


def escaped(text: str) -> str:
    """Return a text for Slack and similar services, which take <...> for a link or a mention."""
    return text.translate(_ESCAPES)[:MESSAGE_CHARS_MAX]


def _paragraph(event: Notice) -> str:
    """Return an event's line with its time and code, and a second line with the remedy."""
    code = f" [{event.code}]" if event.code else ""
    remedy = f"\n  what to do: {event.do}" if event.do else ""
    return f"{event.time} {event.line}{code}{remedy}"


def compose(cluster: str, sender: str, notices: Sequence[Notice]) -> Notification:
    """Return the message for one or more events."""
    events = sanitized(list(notices), TEXT_CHARS_MAX)
    subject = one_line(f"hafw {cluster}: {events[0].line}", SUBJECT_CHARS_MAX)
    if len(events) > 1:
        subject += f" (and {len(events) - 1} more)"
    text = "\n".join([f"Cluster {cluster}, reported by {sender}:", *map(_paragraph, events)])
    document = {
        "cluster": cluster,
        "sender": sender,
        "subject": subject,
        "text": escaped(text),
        "events": events,
    }
    return Notification(subject, text, msgspec.json.encode(document).decode())
