"""The events that receivers are told of, and the message that carries them. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import msgspec

from hafw.conditions.model import FAILURE
from hafw.ipc.untrusted import one_line, sanitized

_ESCAPES = str.maketrans({"&": "&amp;", "<": "&lt;", ">": "&gt;"})
"""The escapes of `html.escape`, whose module would cost hafwd half a MiB."""
EVENTS_MAX = 20
TEXT_CHARS_MAX = 320
"""With these two limits, a message fits into one environment variable (128 KiB, execve(2))."""
SUBJECT_CHARS_MAX = 160

NoticeKind = Literal["failover", "raised", "cleared", "reminder", "test"]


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
        if self.event in ("failover", "test"):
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


def compose(cluster: str, sender: str, notices: Sequence[Notice]) -> Notification:
    """Return the message for one or more events."""
    events = sanitized(list(notices), TEXT_CHARS_MAX)
    subject = one_line(f"hafw {cluster}: {events[0].line}", SUBJECT_CHARS_MAX)
    if len(events) > 1:
        subject += f" (and {len(events) - 1} more)"
    lines = [f"Cluster {cluster}, reported by {sender}:"]
    for event in events:
        lines.append(f"{event.time} {event.line}" + (f" [{event.code}]" if event.code else ""))
        if event.do:
            lines.append(f"  what to do: {event.do}")
    text = "\n".join(lines)
    document = {
        "cluster": cluster,
        "sender": sender,
        "subject": subject,
        # Chat services show this key, and take <...> in it for a link or a mention.
        "text": text.translate(_ESCAPES)[: 2 * EVENTS_MAX * TEXT_CHARS_MAX],
        "events": events,
    }
    return Notification(subject, text, msgspec.json.encode(document).decode())
