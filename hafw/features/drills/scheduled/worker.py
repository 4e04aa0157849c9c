"""The child process of hafwd that runs a due drill and writes its result and report.

The worker holds a lock, so any drill that it finds marked as running was interrupted.
"""

from __future__ import annotations

import fcntl
import shlex
import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

from msgspec.structs import replace

from hafw.base.durable import write_atomically
from hafw.base.errors import HafwError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import process_state, running_pid
from hafw.config.daemon_main import daemon_main
from hafw.config.model import ClusterConfig
from hafw.features.drills import charts
from hafw.features.drills.page import Html, page, reasons, table, tag
from hafw.features.drills.scheduled.moves import ThereAndBack
from hafw.runtime.clients import api
from hafw.runtime.clients.client import ask_hafwd
from hafw.status.drill_store import DrillEntry, DrillStore, State
from hafw.status.drill_text import format_local_time

START_S = 60.0
"""While hafwd is younger than this it may still be starting, so a refused drill is retried."""
INTERRUPTED = "hafwd or the machine stopped meanwhile; the group may not have moved back"


def work(config: ClusterConfig, node: str, _file: Path) -> None:
    """Mark interrupted drills as failed, then run the earliest planned drill if it is due."""
    diary = DrillStore(NodePaths(node))
    with (diary.folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for entry in diary.entries("running"):
            drill = ThereAndBack(config, node, entry)
            drill.problems.append(INTERRUPTED)
            _end(config, node, replace(entry, state="failed"), drill)
        for entry in diary.entries("planned")[:1]:
            if entry.at > (now := datetime.now(UTC)):
                return
            drill = ThereAndBack(config, node, entry)
            state = _prepared(drill, entry)
            if state == "refused" and _is_starting(node, diary.file(entry, "planned")):
                time.sleep(2.0)
            elif diary.begin(entry):
                if state == "running":
                    ask_hafwd(NodePaths(node), api.DrillsChanged())
                    state = _run(drill)
                _end(config, node, replace(entry, state=state, at=now), drill)


def _prepared(drill: ThereAndBack, entry: DrillEntry) -> State:
    """Check whether a drill can start, and return "running", "missed" or "refused"."""
    if (datetime.now(UTC) - entry.at).total_seconds() > entry.late_s:
        drill.problems.append(
            f"it could not begin within {entry.late_s / 60:g} min of {format_local_time(entry.at)}"
        )
        return "missed"
    try:
        drill.prepare()
    except HafwError as error:
        drill.problems.append(str(error))
        return "refused"
    return "running"


def _is_starting(node: str, plan: Path) -> bool:
    """Return True if hafwd started only recently, and after the drill was scheduled."""
    pid = running_pid(NodePaths(node), "hafwd")
    state = None if pid is None else process_state(pid)
    try:
        return state is not None and state[1] < min(START_S, time.time() - plan.stat().st_mtime)
    except FileNotFoundError:
        return False  # The drill was cancelled.


def _run(drill: ThereAndBack) -> State:
    """Run a drill and return "passed" or "failed"."""
    try:
        drill.run()
    except HafwError as error:
        drill.problems.append(f"the drill was aborted: {error}")
    return "failed" if drill.problems else "passed"


def _end(config: ClusterConfig, node: str, entry: DrillEntry, drill: ThereAndBack) -> None:
    """Write a drill's HTML report and store the drill as finished.

    If the requested path cannot be written, the report goes to the node's drill directory.
    """
    diary = DrillStore(NodePaths(node))
    content = page(f"Drill of cluster {config.name}", entry.state, _parts(node, entry, drill))
    why = list(drill.problems)
    written = ""
    mode = 0o600 if entry.check else 0o644  # The command or its output may hold a secret.
    for file in filter(None, (entry.report, str(diary.file(entry, "html")))):
        try:
            # The path was resolved when the drill was scheduled. A newer link is not followed.
            write_atomically(Path(file), content, mode=mode)
        except StateError as error:
            why.append(str(error))
        else:
            written = file
            break
    diary.end(replace(entry, why="; ".join(why), report=written, home=drill.home, away=drill.away))
    sys.stdout.write(f"{entry.id} {entry.state}\n")


def _parts(node: str, entry: DrillEntry, drill: ThereAndBack) -> Iterator[Html]:
    """Yield the body of a scheduled drill's report: problems, checks and timelines."""
    yield tag(
        "p", f"{format_local_time(entry.at)}: {entry.what}, scheduled on {node} as {entry.id}."
    )
    yield reasons(drill.problems)
    if entry.state in ("refused", "missed"):
        yield tag("p", "Nothing was moved. For another date: hafwctl drill schedule add")
    yield table(("when", "checked", "result"), drill.found)
    if drill.timeline is None:
        return
    tried = f"Your check: {shlex.join(entry.check)}"
    yield tag(
        "p", tried if entry.check else "Traffic was not tested, because --check was not given."
    )
    yield tag("h2", "Timeline")
    yield charts.full_timeline_chart(drill.timeline)
    for at_ms, (what, took_ms) in zip(drill.timeline.marks, drill.moves, strict=True):
        yield charts.fault_timeline_chart(
            drill.timeline, at_ms, took_ms, what, f"answered in {took_ms:.0f} ms"
        )
    yield tag(
        "p",
        f"A dashed line is the request for a move. Everything is seen from {node}: its traffic "
        "and its gate are sampled every 5 ms. The other node's state is reported with a delay, so "
        f"a gap before its bar is not an outage. {charts.LAG_LEGEND}",
    )


if __name__ == "__main__":
    daemon_main("hafw-drill", "Runs the scheduled drill that is due.", work)
