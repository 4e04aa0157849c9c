"""The state of a check, and how attempts change it. Pure."""

from __future__ import annotations

from typing import Literal

import msgspec

from hafw.config.health_checks import CheckConfig

REASON_CHARS_MAX = 200


class CheckState(msgspec.Struct, frozen=True):
    """Whether a check passes, and why its last failed attempt failed.

    A check is ``starting`` until its first success. It counts as failing meanwhile, so that no
    group is handed to a gateway that has only just booted and knows nothing yet.
    """

    verdict: Literal["starting", "passing", "failing"]
    reason: str = ""

    @property
    def passes(self) -> bool:
        """True if the check counts as passing."""
        return self.verdict == "passing"


PASSING = CheckState("passing")
STARTING = CheckState("starting", "it has no result yet")


class Task(msgspec.Struct, frozen=True):
    """What a worker needs to know about one check, besides cluster.yaml.

    Probes are bound to `device` and carry the packet mark `mark`, unless these are empty or 0.
    """

    state: CheckState
    device: str = ""
    mark: int = 0


class Change(msgspec.Struct, frozen=True):
    """A worker's message that a check has a new state."""

    check: str
    state: CheckState


class AttemptCounter:
    """The counter of consecutive attempts that decides when a check falls and rises."""

    def __init__(self, check: CheckConfig, state: CheckState) -> None:
        self._check = check
        self.state = state
        self.streak = 0
        """The number of consecutive attempts that contradict `state`."""

    def count(self, failure: str) -> bool:
        """Count an attempt, whose `failure` is empty if it passed. Return True on a new state."""
        before = self.state
        check = self._check
        self.streak = self.streak + 1 if bool(failure) == before.passes else 0
        needed = {"starting": 1, "passing": check.failures_to_fall, "failing": check.rise}
        if self.streak >= needed[before.verdict]:
            self.state = CheckState("failing", failure) if failure else PASSING
            self.streak = 0
        elif failure and not before.passes:
            self.state = CheckState(before.verdict, failure)
        return self.state != before


def one_line(text: str) -> str:
    """Return the printable characters of a text, cut to `REASON_CHARS_MAX`."""
    return "".join(filter(str.isprintable, text))[:REASON_CHARS_MAX]
