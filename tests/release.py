"""Run make targets one by one, and show which of them passed at which commit.

Run `python3 -m tests.release TARGET...` beside the Makefile. A second run continues the first: it
starts only the targets that have no result for the current sources. A failure stands until the
sources change or `--repeat` names its target, and the table still counts it after a repeat.
The exit code is 0 if every target has passed with the current sources.
"""

import argparse
import fcntl
import hashlib
import json
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from urllib.parse import quote

DIRECTORY = Path("build/release")
JOURNAL = DIRECTORY / "results.jsonl"
CLEANUP_S = 60
"""How long an interrupted target may take to remove its labs and machines."""


@dataclass(frozen=True)
class Run:
    """One run of a target. `changes` is a hash of the uncommitted changes, or "" for none."""

    target: str
    outcome: str
    commit: str
    changes: str
    seconds: float
    log: str

    @property
    def sources(self):
        return self.commit, self.changes


def git(*words):
    done = subprocess.run(["git", *words], stdout=subprocess.PIPE, check=False)
    if done.returncode:
        sys.exit("cannot identify the sources: run this in a git checkout with a commit")
    return done.stdout


def current_sources():
    """Return the commit, and a hash of the uncommitted changes or "" if there are none."""
    commit = git("rev-parse", "HEAD").decode().strip()
    changes = git("diff", "--binary", "--no-ext-diff", "HEAD")
    for name in git("ls-files", "-z", "--others", "--exclude-standard").split(b"\0"):
        file = Path(os.fsdecode(name))
        if file.is_file():
            changes += name + hashlib.sha256(file.read_bytes()).digest()
    return commit, hashlib.sha256(changes).hexdigest() if changes else ""


def record(run):
    with JOURNAL.open("a") as journal:
        # The newline comes first, because a crash may have left half a line.
        journal.write("\n" + json.dumps(asdict(run)))


def runs_of(target):
    """Return the runs of a target, oldest first. Each has a record at its start and its end."""
    runs = {}
    for line in JOURNAL.read_text().splitlines() if JOURNAL.exists() else ():
        with suppress(json.JSONDecodeError):
            run = Run(**json.loads(line))
            runs[run.log] = run
    return [run for run in runs.values() if run.target == target]


def outcome_of(target, sources):
    """Return the outcome of the target's latest run with these sources, or None."""
    outcomes = [run.outcome for run in runs_of(target) if run.sources == sources]
    return outcomes[-1] if outcomes else None


def make(target, log):
    """Make a target and return True if it passed. An interruption ends all of its processes."""
    # Flags of an outer make, such as -i or -n, would turn any target into a pass.
    environment = os.environ | {"MAKEFLAGS": "", "PYTHONUNBUFFERED": "1"}
    with log.open("w") as output:
        process = subprocess.Popen(
            ["make", target], env=environment, start_new_session=True,
            stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT,
        )  # fmt: skip
    try:
        return process.wait() == 0
    except KeyboardInterrupt:
        with suppress(ProcessLookupError, subprocess.TimeoutExpired, KeyboardInterrupt):
            os.killpg(process.pid, signal.SIGINT)
            process.wait(CLEANUP_S)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        raise


def run_target(target):
    sources = current_sources()
    log = DIRECTORY / f"{quote(target, safe='')}.{len(runs_of(target)) + 1}.log"
    sys.stderr.write(f"{time.strftime('%H:%M:%S')} make {target} >{log}\n")
    began = time.monotonic()
    outcome = "unfinished"
    record(Run(target, outcome, *sources, 0, str(log)))
    try:
        outcome = "passed" if make(target, log) else "FAILED"
        if outcome == "passed" and current_sources() != sources:
            outcome = "sources changed"
    finally:
        record(Run(target, outcome, *sources, time.monotonic() - began, str(log)))
    sys.stderr.write(f"{time.strftime('%H:%M:%S')} {target}: {outcome}\n")


def run_targets(targets, *, repeat):
    DIRECTORY.mkdir(parents=True, exist_ok=True)
    with (DIRECTORY / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit("another release test is running here; --table shows its progress")
        for target in targets:
            if repeat or outcome_of(target, current_sources()) not in ("passed", "FAILED"):
                run_target(target)
            else:
                sys.stderr.write(f"{target} has a result; REPEAT={target} runs it again\n")


def commit_of(run):
    return run.commit[:8] + ("+dirty" if run.changes else "")


def table_row(target, sources):
    runs = runs_of(target)
    if not runs:
        return target, "not run", "-", "-", "-", ""
    current = [run for run in runs if run.sources == sources]
    last = (current or runs)[-1]
    notes = []
    if not current:
        notes.append("older commit" if last.commit != sources[0] else "other uncommitted changes")
    earlier = [run.outcome for run in runs if run.sources == last.sources and run is not last]
    if "FAILED" in earlier:
        notes.append(f"earlier failures: {earlier.count('FAILED')}")
    passes = [run for run in runs if run.outcome == "passed"]
    if passes and last.outcome != "passed":
        notes.append(f"last passed at {commit_of(passes[-1])}")
    minutes, seconds = divmod(round(last.seconds), 60)
    duration = f"{minutes}m{seconds:02}s"
    return target, last.outcome, commit_of(last), duration, last.log, "; ".join(notes)


def show_table(targets):
    """Print the table, and return True if every target has passed with the current sources."""
    sources = current_sources()
    rows = [("target", "result", "commit", "time", "log", "note")]
    rows += [table_row(target, sources) for target in targets]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        sys.stdout.write("  ".join(map(str.ljust, row, widths)).rstrip() + "\n")
    passed = sum(outcome_of(target, sources) == "passed" for target in targets)
    sys.stdout.write(f"{passed} of {len(targets)} passed with the current sources\n")
    return passed == len(targets)


def main():
    parser = argparse.ArgumentParser(prog="python3 -m tests.release", description=__doc__)
    parser.add_argument("targets", nargs="+", metavar="TARGET")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--table", action="store_true", help="run nothing")
    mode.add_argument(
        "--repeat", nargs="+", default=[], metavar="TARGET",
        help="run only these targets, even if they have a result",
    )  # fmt: skip
    arguments = parser.parse_args()
    if unknown := set(arguments.repeat) - set(arguments.targets):
        parser.error(f"--repeat: not among the targets: {', '.join(sorted(unknown))}")
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # nohup ignores it.
        signal.signal(signal.SIGHUP, signal.default_int_handler)
    try:
        if not arguments.table:
            run_targets(arguments.repeat or arguments.targets, repeat=bool(arguments.repeat))
    except KeyboardInterrupt:
        show_table(arguments.targets)
        sys.stderr.write("interrupted; run the command again to continue\n")
        return 130
    return 0 if show_table(arguments.targets) else 1


if __name__ == "__main__":
    sys.exit(main())
