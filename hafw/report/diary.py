"""A node's drills, to come and past: a file each in /var/lib/hafw/NODE/drills. Shell.

    ID.planned -> ID.running -> ID.ended, and the report ID.html

To begin is to rename and to cancel is to unlink, so only one of the two happens, and no drill
begins twice. A file that this release cannot read is left alone.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from hafw.durable import sync_folder
from hafw.errors import RefusedError, StateError
from hafw.instance import write_atomically
from hafw.paths import NodePaths

KEPT = 50
"""Of the drills that have ended; older ones go, with their reports."""
TOLD_CHARS = 160
State = Literal["planned", "running", "passed", "failed", "refused", "missed"]
Stage = Literal["planned", "running", "ended"]
STAGES: tuple[Stage, ...] = ("ended", "running", "planned")


class Entry(msgspec.Struct, frozen=True):
    """One drill. It begins between `at` and `late_s` after it, or never; once it has, `at` is
    when. The `group` stays away for `stay_s`. `check`: a command that says whether traffic passes.
    `why` it did not pass. `report`: the page's file, or where it is wanted."""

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


class Diary:
    """What writes raises StateError."""

    def __init__(self, paths: NodePaths) -> None:
        self.folder = paths.lib / "drills"

    def entries(self, stage: Stage) -> list[Entry]:
        """The earliest first."""
        found = []
        for file in self.folder.glob(f"*.{stage}"):
            with suppress(OSError, ValueError, msgspec.MsgspecError):
                entry = msgspec.json.decode(file.read_bytes(), type=Entry)
                state = entry.state if stage == "ended" else stage
                found.append(msgspec.structs.replace(entry, id=file.stem, state=state))
        return sorted(found, key=lambda entry: entry.at)

    def told(self) -> list[dict[str, str]]:
        """For `hafwctl status`: the last one and the next one."""
        coming = self.entries("running") or self.entries("planned")
        return [
            {
                "at": entry.at.isoformat(timespec="seconds"),
                "what": _short(entry.what),
                "state": entry.state,
                "why": _short(entry.why),
                "report": _short(entry.report),
            }
            for entry in (*self.entries("ended")[-1:], *coming[:1])
        ]

    def plan(self, entry: Entry) -> None:
        self._write(entry, "planned")

    def cancel(self, entry: Entry) -> None:
        """Raises RefusedError if it has begun."""
        try:
            self.file(entry, "planned").unlink()
            sync_folder(self.folder)
        except FileNotFoundError:
            raise RefusedError(f"drill {entry.id} has begun; it moves back by itself") from None

    def begin(self, entry: Entry) -> bool:
        """False: it was cancelled."""
        try:
            self.file(entry, "planned").rename(self.file(entry, "running"))
        except FileNotFoundError:
            return False
        sync_folder(self.folder)
        return True

    def end(self, entry: Entry) -> None:
        self._write(entry, "ended")
        self.file(entry, "running").unlink(missing_ok=True)
        for old in self.entries("ended")[:-KEPT]:
            for ending in ("html", "ended"):
                self.file(old, ending).unlink(missing_ok=True)

    def file(self, entry: Entry, ending: str) -> Path:
        return self.folder / f"{entry.id}.{ending}"

    def _write(self, entry: Entry, stage: Stage) -> None:
        try:
            self.folder.mkdir(mode=0o700, exist_ok=True)
            write_atomically(self.file(entry, stage), msgspec.json.encode(entry), mode=0o600)
            sync_folder(self.folder)
            sync_folder(self.folder.parent)
        except OSError as error:
            raise StateError(f"cannot write to {self.folder}: {error.strerror}") from None


def _short(text: str) -> str:
    return text if len(text) <= TOLD_CHARS else f"{text[: TOLD_CHARS - 3]}..."
