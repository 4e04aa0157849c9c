"""The store of a node's scheduled and past drills: one file each in /var/lib/hafw/NODE/drills.

    ID.planned -> ID.running -> ID.ended, and the report ID.html

Starting a drill renames its file and cancelling unlinks it, so only one of the two succeeds and no
drill starts twice. Files that this release cannot read are ignored.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from hafw.base.durable import fsync_directory, write_atomically
from hafw.base.errors import RefusedError, StateError
from hafw.base.paths import NodePaths

KEPT = 50
"""The number of finished drills to keep. Older ones and their reports are deleted once settled."""
SUMMARY_CHARS_MAX = 160
State = Literal["planned", "running", "passed", "failed", "refused", "missed"]
Stage = Literal["planned", "running", "ended"]
STAGES: tuple[Stage, ...] = ("ended", "running", "planned")


class DrillEntry(msgspec.Struct, frozen=True):
    """The stored record of one scheduled or finished drill.

    The drill starts between `at` and `late_s` later, or not at all; afterwards `at` is the actual
    start. `group` stays on the other gateway for `stay_s`. `check` is a command that tests whether
    traffic passes. `why` is the reason for a failure. `report` is the path of the HTML report,
    requested or written. `home` and `away` are the gateways between which the group has moved. A
    failure `is_settled` once a later drill has passed, or the operator has dismissed it.
    """

    at: Annotated[datetime, msgspec.Meta(tz=True)]
    what: str
    state: State = "planned"
    group: str = ""
    stay_s: float = 0.0
    late_s: float = 0.0
    check: tuple[str, ...] = ()
    why: str = ""
    report: str = ""
    id: str = msgspec.field(default_factory=lambda: secrets.token_hex(3))
    version: Literal[1] = 1
    home: str = ""
    away: str = ""
    is_settled: bool = False

    def summary(self) -> dict[str, str]:
        """Return the drill as it appears in the node's report."""
        return {
            "at": self.at.isoformat(timespec="seconds"),
            "what": _short(self.what),
            "state": self.state,
            "why": _short(self.why),
            "report": _short(self.report),
            "group": self.group,
            "gateways": " ".join(filter(None, (self.home, self.away))),
            "checked": "yes" if self.check else "no",
        }

    def is_refuted_by(self, drill: Mapping[str, str]) -> bool:
        """Return True if the drill with this `summary` has later passed what this one failed."""
        return (
            drill["state"] == "passed"
            and datetime.fromisoformat(drill["at"]) >= self.at.replace(microsecond=0)
            and self.group in ("", drill.get("group"))
            and self.away in ("", *drill.get("gateways", "").split())
            and (not self.check or drill.get("checked") == "yes")
        )


class DrillStore:
    """The on-disk store of a node's planned, running and finished drills.

    Methods that write raise StateError on failure.
    """

    def __init__(self, paths: NodePaths) -> None:
        self.folder = paths.lib / "drills"

    def entries(self, stage: Stage) -> list[DrillEntry]:
        """Return the drills in the given stage, earliest first."""
        found = []
        for file in self.folder.glob(f"*.{stage}"):
            with suppress(OSError, ValueError, msgspec.MsgspecError):
                entry = msgspec.json.decode(file.read_bytes(), type=DrillEntry)
                state = entry.state if stage == "ended" else stage
                found.append(msgspec.structs.replace(entry, id=file.stem, state=state))
        return sorted(found, key=lambda entry: entry.at)

    def told(self) -> list[dict[str, str]]:
        """Return summaries of the last finished drill and the next one, for `hafwctl status`."""
        coming = self.entries("running") or self.entries("planned")
        return [entry.summary() for entry in (*self.entries("ended")[-1:], *coming[:1])]

    def failures(self) -> list[DrillEntry]:
        """Return the failed drills that are not settled, earliest first."""
        ended = self.entries("ended")
        return [entry for entry in ended if entry.state == "failed" and not entry.is_settled]

    def settle(self, failures: Iterable[DrillEntry]) -> None:
        """Record that these failed drills no longer count."""
        for entry in failures:
            self._write(msgspec.structs.replace(entry, is_settled=True), "ended")

    def plan(self, entry: DrillEntry) -> None:
        """Store a drill as planned."""
        self._write(entry, "planned")

    def cancel(self, entry: DrillEntry) -> None:
        """Delete a planned drill. Raises RefusedError if it has already started."""
        try:
            self.file(entry, "planned").unlink()
            fsync_directory(self.folder)
        except FileNotFoundError:
            raise RefusedError(f"drill {entry.id} has begun; it moves back by itself") from None

    def begin(self, entry: DrillEntry) -> bool:
        """Mark a planned drill as running. Return False if it was cancelled meanwhile."""
        try:
            self.file(entry, "planned").rename(self.file(entry, "running"))
        except FileNotFoundError:
            return False
        fsync_directory(self.folder)
        return True

    def end(self, entry: DrillEntry) -> None:
        """Store a drill as finished, and delete the oldest finished drills beyond the limit."""
        self._write(entry, "ended")
        self.file(entry, "running").unlink(missing_ok=True)
        for old in self.entries("ended")[:-KEPT]:
            if old.state == "failed" and not old.is_settled:
                continue
            for ending in ("html", "ended"):
                self.file(old, ending).unlink(missing_ok=True)

    def file(self, entry: DrillEntry, ending: str) -> Path:
        """Return the path of a drill's file with the given extension."""
        return self.folder / f"{entry.id}.{ending}"

    def _write(self, entry: DrillEntry, stage: Stage) -> None:
        """Write a drill's file for the given stage, atomically and durably."""
        try:
            self.folder.mkdir(mode=0o700, exist_ok=True)
            write_atomically(self.file(entry, stage), msgspec.json.encode(entry), mode=0o600)
            fsync_directory(self.folder.parent)
        except OSError as error:
            raise StateError(f"cannot write to {self.folder}: {error.strerror}") from None


def _short(text: str) -> str:
    """Truncate a text to the length allowed in the status, ending it with "..."."""
    return text if len(text) <= SUMMARY_CHARS_MAX else f"{text[: SUMMARY_CHARS_MAX - 3]}..."
