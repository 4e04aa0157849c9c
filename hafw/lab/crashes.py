"""Find a daemon of the lab that keeps crashing, in the logs of labd and hafwd. Shell.

No time is measured, so a slow start is no crash. Neither is an exit that somebody asked for or
forced with a signal.
"""

from __future__ import annotations

import signal
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from hafw.base.paths import NodePaths
from hafw.lab.files import lab_directory
from hafw.lab.labd import DAEMONS

CRASHES_MIN = 5
"""So many equal crashes in a row are a loop. The log's rate limit lets more than these through."""
_FAULT_SIGNALS = (signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGSEGV)


class _LogEntry(msgspec.Struct):
    """The fields with which labd (`code`) and hafwd (`exit_code`) log the end of a process."""

    event: str
    node: str = ""
    child: str = ""
    code: int | None = None
    exit_code: int | None = None


def find_crash_loop(nodes: Iterable[str]) -> str | None:
    """Describe the first daemon that keeps crashing, with its error. Return None if none does."""
    hafwd_exits = list(_entries(lab_directory() / "labd.log", "hafwd_ended"))
    for node in nodes:
        log = lab_directory() / f"{node}.hafwd.log"
        if code := _repeated_crash([entry.code for entry in hafwd_exits if entry.node == node]):
            return _describe("hafwd", node, code, log)
        child_exits = list(_entries(log, "child_exited"))
        for child in DAEMONS:
            codes = [entry.exit_code for entry in child_exits if entry.child == child]
            if code := _repeated_crash(codes):
                return _describe(f"hafw-{child}", node, code, NodePaths(node).run / f"{child}.log")
    return None


def _repeated_crash(codes: list[int | None]) -> int | None:
    """Return the last exit status if it means a crash and has come `CRASHES_MIN` times running."""
    code = codes[-1] if codes else None
    if code is None or codes[-CRASHES_MIN:] != [code] * CRASHES_MIN:
        return None
    return code if code > 0 or -code in _FAULT_SIGNALS else None


def _describe(program: str, node: str, code: int, log: Path) -> str:
    """Build the message, with the signal or else the last line of an error or a traceback."""
    if code < 0:
        cause = signal.Signals(-code).name
    else:
        # Python draws a frame around the traceback of an exception group.
        printed = [line.strip(" |+-") for line in _lines(log) if not line.startswith("{")]
        cause = next(filter(None, reversed(printed)), f"exit code {code}")
    return f"{program} keeps crashing on {node}: {cause} (log: {log})"


def _entries(log: Path, event: str) -> Iterator[_LogEntry]:
    """Yield a log's entries for one event, and skip all other lines."""
    for line in _lines(log):
        with suppress(msgspec.DecodeError):
            entry = msgspec.json.decode(line, type=_LogEntry)
            if entry.event == event:
                yield entry


def _lines(log: Path) -> list[str]:
    """Return the complete lines of a log, or none if it cannot be read."""
    with suppress(OSError):
        return log.read_text(errors="replace").split("\n")[:-1]
    return []
