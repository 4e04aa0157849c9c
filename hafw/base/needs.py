"""What a component of hafwd has seen of the things that hosts need (ADR 0021). Pure."""

from __future__ import annotations

from typing import NamedTuple

from hafw.base.conditions.model import Condition, Need


class NeedEvidence(NamedTuple):
    """One segment, line or service that has been seen to work, unless there is a `doubt`.

    A doubt whose kind `takes` the need proves that this part has failed. `family` is 0 for both.
    """

    need: Need
    doubt: Condition | None = None
    family: int = 0
    segment: str = ""
    provider: str = ""
    uplink: int | None = None
    groups: tuple[str, ...] = ()
    """The groups whose hosts a service serves."""
