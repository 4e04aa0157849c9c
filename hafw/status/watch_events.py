"""Derive the events of `hafwctl watch` from successive status documents. Pure.

An event has ``event`` (its kind), ``scope``, ``text`` and further keys that depend on the kind
(docs/reference/live.md).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from hafw.status.causes import find_causes
from hafw.status.condition_rows import condition_columns, condition_of
from hafw.status.model import GroupRow, MoveRow, ProblemRow, StatusDocument
from hafw.status.overview import summary
from hafw.status.verdict import newest_reports

WatchEvent = dict[str, Any]
"""An event of `hafwctl watch`. Its keys depend on its kind."""


def printable(text: str) -> str:
    """Replace unprintable characters with spaces, so that no text can control the terminal."""
    return text if text.isprintable() else "".join(c if c.isprintable() else " " for c in text)


def holders(document: StatusDocument) -> dict[str, GroupRow]:
    """Return, for each group, the row of the node with the most current view of its holder."""

    def rank(row: GroupRow) -> tuple[bool, int, bool]:
        """Return a sort key that prefers an open gate, then a newer epoch, then a known holder."""
        return row["gate"] == "open", row["epoch_number"] or 0, row["holder"] not in (None, "-")

    return {row["group"]: row for row in sorted(document["groups"], key=rank)}


def _event(kind: str, scope: str, text: str, **facts: object) -> WatchEvent:
    """Return an event of `hafwctl watch` with these keys."""
    return {"event": kind, "scope": scope, "text": text, **facts}


def _states(document: StatusDocument) -> Iterator[tuple[str, bool, WatchEvent]]:
    """Yield the current state of everything whose change is an event.

    Each item has a key that is unique within its kind and scope, whether to report the state when
    it is first seen, and the event.
    """
    for group, row in holders(document).items():
        if row["holder"] is not None:
            holder = None if row["holder"] == "-" else row["holder"]
            text = f"{holder} is ACTIVE" if holder else "no node is known to be ACTIVE"
            yield "", True, _event("active", group, text, holder=holder)
    heard = {(row["node"], row["peer"]): row["alive"] for row in document["peers"]}
    for (node, peer), up in heard.items():
        text = f"{'reaches' if up else 'does not reach'} {peer}"
        yield peer, not up, _event("peer", node, text, peer=peer, up=up)
    for path in document["links"]:
        node = path["node"]
        peer = path["peer"]
        link = path["link"]
        up = path["alive"]
        if heard[node, peer]:
            text = f"{link} to {peer} is {'up' if up else 'down'}"
            yield f"{peer} {link}", not up, _event("link", node, text, peer=peer, link=link, up=up)
    for node, state in member_states(document).items():
        yield "", state != "online", _event("member", node, f"is {state}", state=state)
    for daemon in document["daemons"]:
        if (pid := daemon["pid"]) is not None:
            text = f"{daemon['daemon']} was started, pid {pid}"
            event = _event("daemon", daemon["node"], text, daemon=daemon["daemon"], pid=pid)
            yield daemon["daemon"], False, event
    for report in newest_reports(document):
        if digest := report["policy"]:
            yield (
                "",
                False,
                _event("policy", report["of"], f"has loaded {digest[:12]}", hash=digest),
            )


def member_states(document: StatusDocument) -> dict[str, str]:
    """Return the membership state of each node for which it is known."""
    states = {row["peer"]: row["state"] for row in document["peers"] if row["state"]}
    return states | {row["node"]: row["state"] for row in document["nodes"] if row["state"]}


class Watcher:
    """The tracker that turns successive status documents into events."""

    def __init__(self) -> None:
        self._states: dict[tuple[str, str, str], WatchEvent] = {}
        self._problems: dict[tuple[str, ...], ProblemRow] = {}
        self._moves: list[MoveRow] | None = None
        self._healthy: bool | None = None
        self._verdict = ""
        self._last_error = ""

    def update(self, document: StatusDocument, history: list[MoveRow] | None) -> list[WatchEvent]:
        """Return the events since the previous status document.

        `history` has all recorded moves, or is None if they are unavailable.
        """
        events = []
        self._last_error = ""
        for which, news, event in _states(document):
            key = event["event"], event["scope"], which
            if self._states[key] != event if key in self._states else news:
                events.append(event)
            self._states[key] = event
        if history is not None:
            known = history if self._moves is None else self._moves
            self._moves = history
            events += [_move(row) for row in history if row not in known]
        events += self._changed_problems(document)
        verdict = document["verdict"]["summary"]
        if (document["healthy"], verdict) != (self._healthy, self._verdict):
            self._healthy = document["healthy"]
            self._verdict = verdict
            text = summary(document)
            events.append(_event("cluster", document["cluster"], text, healthy=self._healthy))
        return events

    def unavailable(self, why: str) -> list[WatchEvent]:
        """Return an event that says why the status is unavailable, unless it was already
        reported.
        """
        before = self._last_error
        self._last_error = why
        self._healthy = None
        return [] if before == why else [_event("unknown", "hafwctl", why)]

    def _changed_problems(self, document: StatusDocument) -> Iterator[WatchEvent]:
        """Yield an event for each problem that has ended, and for each new root cause."""
        roots = {_key(row): row for row in find_causes(document["problems"])}
        lasting = {*roots, *map(_key, document["problems"])}  # Consequences too.
        knows = any(row["holder"] is not None for row in document["groups"])
        for key in [key for key in self._problems if knows and key not in lasting]:
            row = self._problems.pop(key)
            facts = {"severity": row["severity"], **condition_columns(condition_of(row))}
            yield _event("over", row["scope"], row["problem"], **facts)
        for key, row in roots.items():
            if key not in self._problems:
                self._problems[key] = row
                facts = {
                    "severity": row["severity"],
                    "do": row["do"],
                    **condition_columns(condition_of(row)),
                }
                yield _event("problem", row["scope"], row["problem"], **facts)


def _key(problem: ProblemRow) -> tuple[str, ...]:
    """Return what identifies a problem while its ages and counts change."""
    return problem["scope"], *condition_of(problem).identity


def _move(row: MoveRow) -> WatchEvent:
    """Return the event for a row of the history: a move or a damping."""
    if row["to"] == "-":
        return _event("damped", row["group"], f"{row['from']} is {row['why']}", node=row["from"])
    facts = {key: value for key, value in row.items() if key != "group"}
    return _event("move", row["group"], describe_move(row), **facts)


def describe_move(row: MoveRow) -> str:
    """Describe a move as ``FROM to TO: WHY``."""
    way = f"to {row['to']}" if row["from"] == "-" else f"{row['from']} to {row['to']}"
    return f"{way}: {row['why']}"
