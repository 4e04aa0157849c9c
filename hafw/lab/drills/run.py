"""Run a list of drills in a lab and collect the results.

The drills are defined in `hafw.lab.drills.catalogue`. One lab serves the whole run, while probes
and checkers are restarted for each drill. A drill that a pause of the machine has left without a
verdict is repeated.
"""

from __future__ import annotations

import fcntl
import os
import platform
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

from msgspec import UNSET, json

from hafw.base.errors import HafwError, RefusedError
from hafw.base.human import first_few
from hafw.base.paths import NodePaths
from hafw.lab.drills.catalogue import DRILLS_BY_NAME, Drill, Plan
from hafw.lab.drills.conductor import Conductor, ProgressCallback
from hafw.lab.drills.report import (
    DrillReport,
    DrillResult,
    describe_pause,
    failed_to_start,
    is_inconclusive,
    title_of,
)
from hafw.lab.files import STATIC_ROUTING, Routing, lab_directory
from hafw.lab.lab import Lab
from hafw.runtime.clients import api
from hafw.runtime.clients.client import ask_hafwd
from hafw.status.drill_store import DrillEntry

READY_BOUND_S = 30.0
FIXED_REPEATS = 1
TUNED_REPEATS = 4
"""A lease that tunes itself grows with each longer pause, so more repeats are worth their time."""
NO_VERDICT = "has no verdict and counts as failed. A longer --lease-ms outlasts such pauses"


@contextmanager
def lab_for_drills(
    lab: Lab,
    say: ProgressCallback,
    *,
    heartbeat_ms: int | None = None,
    lease_ms: int | None = None,
    without: frozenset[str] = frozenset(),
    keep: bool = False,
    routing: Routing = STATIC_ROUTING,
) -> Iterator[Lab]:
    """Yield a ready lab, building one if necessary.

    An existing lab must have the same parameters and no faults, and is left up. A lab built here
    is always removed afterwards, unless `keep` is set.
    """
    existed = lab.exists()
    say("building the lab" if not existed else "using the lab that is up")
    built = lab.up(heartbeat_ms=heartbeat_ms, lease_ms=lease_ms, without=without, routing=routing)
    try:
        if silenced := lab.silenced():
            raise RefusedError(
                f"{', '.join(sorted(silenced))}: frames are dropped by an earlier fault in the "
                "lab that is up; `hafwctl lab down` first"
            )
        say("waiting until the cluster is ready")
        lab.wait_ready(READY_BOUND_S)
        with _drill_lock():
            yield lab
    finally:
        if built and not keep:
            say("removing the lab")
            lab.down()
        lab.close()


@contextmanager
def _drill_lock() -> Iterator[None]:
    """Hold the lock that allows one drill at a time. Raises RefusedError if it is taken."""
    fd = os.open(lab_directory() / "drill.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise RefusedError(
                "a drill is running in this lab already; wait until it finishes"
            ) from None
        yield
    finally:
        os.close(fd)


def save_logs(lab: Lab) -> Path:
    """Copy the logs of the lab and its nodes to a new temporary directory, and return it."""
    directory = Path(tempfile.mkdtemp(prefix="hafw-drill-logs-"))
    for source in (lab_directory(), *(NodePaths(node).run for node in lab.config.nodes)):
        for log in sorted(source.glob("*.log")):
            with suppress(OSError):  # A powered-off node has no run directory.
                shutil.copyfile(log, directory / f"{source.name}.{log.name}")
    return directory


def run_drills(
    lab: Lab,
    plan: Sequence[Plan],
    say: ProgressCallback,
    show: Callable[[DrillResult], None],
    drills: Mapping[str, Drill] = DRILLS_BY_NAME,
    *,
    timeline: bool = False,
    announce: ProgressCallback | None = None,
) -> DrillReport:
    """Run the planned drills one after another in a ready lab, and return the report.

    `show` receives each result as it arrives, including inconclusive ones. `announce` receives a
    line for each drill and each repeat. Raises RefusedError if the lab consists of containers and
    a drill needs namespaces.
    """
    refused = {drill for drill, _ in plan if not drills[drill].in_containers}
    if refused and lab.in_containers:
        raise RefusedError(
            f"not in containers: {', '.join(sorted(refused))}. After `hafwctl lab down` they run "
            "in a lab of namespaces"
        )
    began = time.monotonic()
    started = datetime.now(UTC).isoformat(timespec="seconds")
    results: list[DrillResult] = []
    count = 0
    timers = lab.config.lease
    for number, (drill, variant) in enumerate(plan, 1):
        prefix = f"{number}/{len(plan)} {drill} {variant}".strip()
        if announce:
            fault = next(row.fault for row in drills[drill].rows if row.variant == variant)
            announce(f"{number}/{len(plan)} {title_of(drill, variant)}: {fault}")
        for result in run_with_retry(
            lab, drill, variant, _prefixed(say, prefix), drills, timeline, announce=announce
        ):
            show(result)
            count += 1
        results.append(result)
    state = lab.state()
    return DrillReport(
        started=started,
        heartbeat_ms=timers.heartbeat_ms,
        lease_ms=timers.base_ms,
        without=list(state.without) if state else [],
        kernel=platform.release(),
        cpus=os.cpu_count() or 0,
        seconds=time.monotonic() - began,
        drills=results,
        passed=bool(results) and all(result.passed for result in results),
        unjudged=count - len(results),
        is_tuned=lab.config.tunes_lease,
        routing=lab.routing.kind if lab.config.routed.segments else UNSET,
    )


def send_outcome_to_gateways(lab: Lab, report: DrillReport, page_file: Path | None) -> None:
    """Send the run's outcome to each gateway's hafwd, so that `hafwctl status` shows it."""
    entry = DrillEntry(
        at=datetime.now(UTC),
        what=first_few(list(dict.fromkeys(result.drill for result in report.drills)), 4),
        state="passed" if report.passed else "failed",
        why=next((reason for result in report.drills for reason in result.reasons), ""),
        report=str(page_file.resolve()) if page_file else "",
    )
    for node in lab.gateways:
        ask_hafwd(NodePaths(node), api.DrillsChanged(json.encode(entry)))


def _prefixed(say: ProgressCallback, prefix: str) -> ProgressCallback:
    """Return a progress callback that puts `prefix` before each message."""
    return lambda text: say(f"{prefix}: {text}")


def run_with_retry(
    lab: Lab,
    drill: str,
    variant: str,
    say: ProgressCallback,
    drills: Mapping[str, Drill] = DRILLS_BY_NAME,
    timeline: bool = False,
    *,
    announce: ProgressCallback | None = None,
) -> Iterator[DrillResult]:
    """Run a drill and yield its result, and repeat that while the result is inconclusive.

    `announce` is told why a drill is repeated.
    """
    announce = announce or say
    repeats = TUNED_REPEATS if lab.config.tunes_lease else FIXED_REPEATS
    for repeats_left in range(repeats, -1, -1):
        result = run_drill(lab, drill, variant, say, drills, timeline)
        yield result
        if not is_inconclusive(result):
            return
        outcome = "runs again" if repeats_left else NO_VERDICT
        announce(f"{describe_pause(result)}, so the drill {outcome}.")


def run_drill(
    lab: Lab,
    drill: str,
    variant: str,
    say: ProgressCallback,
    drills: Mapping[str, Drill] = DRILLS_BY_NAME,
    timeline: bool = False,
) -> DrillResult:
    """Run one variant of a drill and return its result.

    An error that aborts the drill becomes its first failure reason, and the measurements so far
    are still reported.
    """
    began = time.monotonic()
    wanted = drills[drill]
    try:
        lab.wait_ready(READY_BOUND_S)
        with Conductor(
            lab,
            say,
            octets_s=wanted.octets_s,
            frames=True,
            lossless=wanted.lossless,
            timeline=timeline,
        ) as conductor:
            problem = ""
            try:
                if wanted.flows_first:
                    conductor.establish()
                wanted.script(conductor, variant)
            except RefusedError as error:
                conductor.note_refusal(f"the drill was aborted: {error}")
            except HafwError as error:
                problem = f"the drill was aborted: {error}"
            return conductor.finish(drill, variant, problem)
    except HafwError as error:
        return failed_to_start(drill, variant, time.monotonic() - began, str(error))
