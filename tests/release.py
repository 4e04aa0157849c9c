"""Run the make targets of the release gate, and show which of them passed at which commit.

Run `python3 -m tests.release TARGET...` beside the Makefile. Targets that are joined by `+` run
side by side. A second run starts only the targets that have no result for this version of hafw.
A result stands, also after a commit, until `--repeat` names its target. The exit code is 0 if the
latest run of every target has passed.
"""

import argparse
import sys
from pathlib import Path

from tests.support.target_runs import FAILED, PASSED, Job, Journal, interrupt_on_signals, say

JOBS_MAX = 3
"""How many joined targets run at a time. More labs would starve each other on two CPUs."""
POLL_S = 0.1


class GateRunner:
    """The scheduler of one invocation. It skips the targets that another invocation is running."""

    def __init__(self, journal, repeat, background):
        self._journal = journal
        self._repeat = repeat
        self._background = background
        self._jobs = []

    def run(self, groups):
        try:
            for group in groups:
                for target in group:
                    self._wait_until_fewer_than(JOBS_MAX)
                    self._start(target)
                self._wait_until_fewer_than(1)
            for job in self._jobs:
                job.wait(None)
        finally:
            for job in self._jobs:
                job.interrupt()

    def _start(self, target):
        if self._repeat and target not in self._repeat:
            return
        if not (lock := self._journal.lock(target)):
            return
        if not self._repeat and self._journal.outcome_of(target) in (PASSED, FAILED):
            lock.close()
            say(f"{target} has a result; REPEAT={target} runs it again")
            return
        self._jobs.append(Job(self._journal, target, lock, is_idle=target in self._background))

    def _wait_until_fewer_than(self, count):
        while sum(not job.is_idle for job in self._jobs) >= count:
            self._jobs = [job for job in self._jobs if not job.wait(POLL_S)]


def show_results(journal, targets):
    """Print the table, and return True if every target has passed."""
    journal.show_table(targets)
    passed = sum(journal.outcome_of(target) == PASSED for target in targets)
    sys.stdout.write(f"{passed} of {len(targets)} passed\n")
    return passed == len(targets)


def main():
    parser = argparse.ArgumentParser(prog="python3 -m tests.release", description=__doc__)
    parser.add_argument("groups", nargs="+", metavar="TARGET[+TARGET]")
    parser.add_argument(
        "--background", action="append", default=[], metavar="TARGET",
        help="run this target in the CPU time that the later targets leave idle",
    )  # fmt: skip
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--table", action="store_true", help="run nothing")
    mode.add_argument(
        "--repeat", nargs="+", default=[], metavar="TARGET",
        help="run only these targets, even if they have a result",
    )  # fmt: skip
    arguments = parser.parse_args()
    targets = "+".join(arguments.groups).split("+")
    if "" in targets:
        parser.error("a target's name is empty; write A+B without spaces")
    if unknown := set(arguments.repeat) - set(targets):
        parser.error(f"--repeat: not among the targets: {', '.join(sorted(unknown))}")
    version = Path("hafw/VERSION").read_text().strip().removesuffix(".dev")
    journal = Journal(Path("build/release", version))
    interrupt_on_signals()
    try:
        if not arguments.table:
            runner = GateRunner(journal, arguments.repeat, arguments.background)
            runner.run([group.split("+") for group in arguments.groups])
    except KeyboardInterrupt:
        show_results(journal, targets)
        sys.stderr.write("interrupted; run the command again to continue\n")
        return 130
    return 0 if show_results(journal, targets) else 1


if __name__ == "__main__":
    sys.exit(main())
