"""Released methods that have no direct successor. `members.txt` attaches them to their classes."""

from __future__ import annotations

from typing import Any

from hafw.conditions import Severity
from hafw.conditions.model import sentences


def alarms(component: Any) -> list[str]:
    """Return a component's failures and warnings as sentences."""
    return sentences(at for at in component.conditions() if at.severity is not Severity.NOTE)


def notes(component: Any) -> list[str]:
    """Return a component's notes as sentences."""
    return sentences(at for at in component.conditions() if at.severity is Severity.NOTE)


def node_alarms(node: Any) -> list[str]:
    """Return the failures and warnings of all of a node's components as sentences."""
    return [alarm for component in node.components for alarm in alarms(component)]


def node_notes(node: Any) -> list[str]:
    """Return the notes of all of a node's components as sentences."""
    return [note for component in node.components for note in notes(component)]


def recent_repairs(repairs: Any, now: float) -> list[str]:
    """Return a sentence for each kind of repair in the minute before `now`."""
    return sentences(repairs.conditions_at(now))


def has_expired(timer: Any, now_ns: int) -> bool:
    """Return True if a condition timer runs and its wait is over."""
    expires_ns = timer.expires_ns()
    return expires_ns is not None and now_ns >= expires_ns
