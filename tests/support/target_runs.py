"""Runs of make targets and their journal, for the release gate and the soak.

This module uses only the standard library.
"""

import fcntl
import hashlib
import json
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from urllib.parse import quote

PASSED = "passed"
FAILED = "FAILED"
UNFINISHED = "unfinished"
CLEANUP_S = 60
"""How long an interrupted target may take to remove its labs and machines."""
IDLE = Path(__file__).resolve().parents[1] / "idle"


@dataclass(frozen=True)
class Run:
    """One run of a target. `commit` is the one at its start, and `began` is a Unix time."""

    target: str
    outcome: str
    commit: str
    began: float
    log: str
    seconds: float = 0.0
    sources_changed: bool = False


def git(*words):
    done = subprocess.run(["git", *words], stdout=subprocess.PIPE, check=False)
    if done.returncode:
        sys.exit("cannot identify the sources: run this in a git checkout with a commit")
    return done.stdout


def current_sources():
    """Return the commit, with "+dirty" for uncommitted changes, and a hash of those changes."""
    commit = git("rev-parse", "HEAD").decode()[:8]
    changes = git("diff", "--binary", "--no-ext-diff", "HEAD")
    for name in git("ls-files", "-z", "--others", "--exclude-standard").split(b"\0"):
        file = Path(os.fsdecode(name))
        if file.is_file():
            changes += name + hashlib.sha256(file.read_bytes()).digest()
    if changes:
        commit += "+dirty"
    return commit, hashlib.sha256(changes).hexdigest()


def say(text):
    sys.stderr.write(f"{time.strftime('%H:%M:%S')} {text}\n")


def interrupt_on_signals():
    """Turn the signals that end a program into KeyboardInterrupt."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # nohup ignores it.
        signal.signal(signal.SIGHUP, signal.default_int_handler)


class Journal:
    """A directory with the results, the logs and a lock for each target."""

    def __init__(self, directory):
        self._directory = directory
        directory.mkdir(parents=True, exist_ok=True)

    def file_of(self, target, suffix):
        return self._directory / f"{quote(target, safe='/').replace('/', '+')}.{suffix}"

    def lock(self, target):
        """Return an open file that locks the target, or None if another process runs it."""
        file = self.file_of(target, "lock").open("w")
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            file.close()
            say(f"{target} is running in another process")
            return None
        return file

    def record(self, run):
        with self.file_of(run.target, "jsonl").open("a") as file:
            # The newline comes first, because a crash may have left half a line.
            file.write("\n" + json.dumps(asdict(run)))

    def runs_of(self, target):
        """Return a target's runs, oldest first. Each has a record at its start and its end."""
        file = self.file_of(target, "jsonl")
        runs = {}
        for line in file.read_text().splitlines() if file.exists() else ():
            with suppress(json.JSONDecodeError):
                run = Run(**json.loads(line))
                runs[run.log] = run
        return list(runs.values())

    def outcome_of(self, target):
        """Return the outcome of the target's latest run, or None."""
        runs = self.runs_of(target)
        return runs[-1].outcome if runs else None

    def show_table(self, targets):
        rows = [("target", "result", "commit", "time", "log", "note")]
        rows += [self._row(target) for target in targets]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        for row in rows:
            sys.stdout.write("  ".join(map(str.ljust, row, widths)).rstrip() + "\n")

    def _row(self, target):
        runs = self.runs_of(target)
        if not runs:
            return target, "not run", "-", "-", "-", ""
        *earlier, last = runs
        notes = []
        if last.sources_changed:
            notes.append("the sources changed during the run")
        if failures := [run.commit for run in earlier if run.outcome == FAILED]:
            notes.append(f"failed earlier at {', '.join(failures)}")
        passes = [run.commit for run in earlier if run.outcome == PASSED]
        if passes and last.outcome != PASSED:
            notes.append(f"last passed at {passes[-1]}")
        minutes, seconds = divmod(round(last.seconds), 60)
        duration = f"{minutes}m{seconds:02}s"
        return target, last.outcome, last.commit, duration, last.log, "; ".join(notes)


class Job:
    """A running `make TARGET`, which keeps the target's lock until its result is recorded."""

    def __init__(self, journal, target, lock, *, variables=(), is_idle=False):
        self.is_idle = is_idle
        self._journal = journal
        self._lock = lock
        self._sources = current_sources()
        self._began = time.monotonic()
        log = journal.file_of(target, f"{len(journal.runs_of(target)) + 1}.log")
        self._run = Run(target, UNFINISHED, self._sources[0], time.time(), str(log))
        journal.record(self._run)
        command = ["make", target, *variables]
        say(f"{' '.join(command)} >{log}")
        # Flags of an outer make, such as -i or -n, would turn any target into a pass.
        environment = os.environ | {"MAKEFLAGS": "", "PYTHONUNBUFFERED": "1"}
        with log.open("w") as output:
            self._process = subprocess.Popen(
                [IDLE, *command] if is_idle else command, env=environment, start_new_session=True,
                stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT,
            )  # fmt: skip

    def wait(self, seconds):
        """Record the result and return True, if the target ends within this time."""
        try:
            code = self._process.wait(seconds)
        except subprocess.TimeoutExpired:
            return False
        self._finish(FAILED if code else PASSED)
        return True

    def interrupt(self, outcome=UNFINISHED):
        """End all processes of the target, unless it already has its result."""
        if self._lock.closed:
            return
        with suppress(ProcessLookupError, subprocess.TimeoutExpired, KeyboardInterrupt):
            os.killpg(self._process.pid, signal.SIGINT)
            self._process.wait(CLEANUP_S)
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        self._finish(outcome)

    def _finish(self, outcome):
        run = replace(
            self._run,
            outcome=outcome,
            seconds=time.monotonic() - self._began,
            sources_changed=current_sources() != self._sources,
        )
        self._journal.record(run)
        self._lock.close()
        say(f"{run.target}: {outcome}")
