"""Run make targets in turn for a given time, and continue where the previous soak stopped.

Run `python3 -m tests.soak --minutes N TARGET...` beside the Makefile. Each target gets the number
of its earlier passes in the make variable ROUND, from which it can derive new seeds. A failure
stands until `--repeat` names its target, and the exit code is 1 while one stands.
"""

import argparse
import math
import sys
import time
from pathlib import Path

from tests.support.target_runs import FAILED, PASSED, Job, Journal, interrupt_on_signals, say

OUT_OF_TIME = "out of time"
TOO_LONG_SHARE = 0.9
"""A target that ran out of time after this share of a soak waits for a longer soak."""


def passes_of(journal, target):
    return [run for run in journal.runs_of(target) if run.outcome == PASSED]


def has_failed(journal, target):
    """Return True if the target's latest complete run has failed."""
    outcomes = [run.outcome for run in journal.runs_of(target) if run.outcome in (PASSED, FAILED)]
    return outcomes[-1:] == [FAILED]


def due_targets(journal, targets, soak_s):
    """Return the targets that can run, beginning with the one whose latest pass is the oldest."""
    passed_at = {}
    for target in targets:
        runs = journal.runs_of(target)
        if runs and runs[-1].outcome == OUT_OF_TIME and runs[-1].seconds > TOO_LONG_SHARE * soak_s:
            say(f"skipping {target}, which needs more than {runs[-1].seconds / 60:.1f} minutes")
        elif not has_failed(journal, target):
            passed_at[target] = max((run.began for run in passes_of(journal, target)), default=0)
    return sorted(passed_at, key=passed_at.get)


def run_round(journal, targets, deadline):
    """Run each target once. Return True if a target has run and time remains."""
    has_run = False
    for target in targets:
        if time.monotonic() >= deadline:
            return False
        if not (lock := journal.lock(target)):
            continue
        job = Job(journal, target, lock, variables=[f"ROUND={len(passes_of(journal, target))}"])
        try:
            if not job.wait(deadline - time.monotonic()):
                job.interrupt(OUT_OF_TIME)
                return False
        finally:
            job.interrupt()
        has_run = True
    return has_run


def soak(journal, targets, repeat, soak_s):
    deadline = time.monotonic() + soak_s
    if repeat:
        run_round(journal, repeat, deadline)
        return
    while run_round(journal, due_targets(journal, targets, soak_s), deadline):
        say("the round is complete")


def show_results(journal, targets):
    """Print the targets that have run, and return True if no failure stands."""
    journal.show_table([target for target in targets if journal.runs_of(target)])
    passed = sum(bool(passes_of(journal, target)) for target in targets)
    failed = sum(has_failed(journal, target) for target in targets)
    sys.stdout.write(f"{passed} of {len(targets)} have passed at least once; {failed} failed\n")
    return not failed


def main():
    parser = argparse.ArgumentParser(prog="python3 -m tests.soak", description=__doc__)
    parser.add_argument("targets", nargs="+", metavar="TARGET")
    parser.add_argument("--minutes", type=float, default=0, help="how long to run")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--table", action="store_true", help="run nothing")
    mode.add_argument(
        "--repeat", nargs="+", default=[], metavar="TARGET", help="run only these targets, once"
    )
    arguments = parser.parse_args()
    if not arguments.table and not 0 < arguments.minutes < math.inf:
        parser.error("give a positive number of minutes, as in `make soak MINUTES=60`")
    if unknown := set(arguments.repeat) - set(arguments.targets):
        parser.error(f"--repeat: not among the targets: {', '.join(sorted(unknown))}")
    journal = Journal(Path("build/soak"))
    interrupt_on_signals()
    try:
        if not arguments.table:
            soak(journal, arguments.targets, arguments.repeat, arguments.minutes * 60)
    except KeyboardInterrupt:
        show_results(journal, arguments.targets)
        sys.stderr.write("interrupted; run the command again to continue\n")
        return 130
    return 0 if show_results(journal, arguments.targets) else 1


if __name__ == "__main__":
    sys.exit(main())
