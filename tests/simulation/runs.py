"""Shared code for seeded simulations: replay, planted mistakes and long runs."""

from __future__ import annotations

import argparse
import gc
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from typing import Generic, Protocol, TypeVar

from tests.simulation.lease_node import MS, ViolationError

COLLECT_EVERY = 100


class Run(Protocol):
    """A world that a schedule runs."""

    now: int
    trace: list[str] | None


W = TypeVar("W", bound=Run)
W_co = TypeVar("W_co", bound=Run, covariant=True)


class Scheduled(Protocol[W_co]):
    """The fault schedule of one seed."""

    @property
    def world(self): ...

    def run(self): ...


@contextmanager
def patched(owner, name, value):
    old = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, old)


@contextmanager
def collected_by_hand():
    """Disable automatic garbage collection, which would take a third of the run time."""
    gc.collect()
    gc.freeze()
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
        gc.unfreeze()


@dataclass(frozen=True)
class Simulation(Generic[W]):
    """Schedules by seed, and the mistakes that their checkers must catch."""

    module: str
    schedule: Callable[[int, str | None], Scheduled[W]]
    planted: Callable[[str | None, W], AbstractContextManager[None]]
    mistakes: Mapping[str, str]
    focus: Mapping[str, tuple[str, ...]]
    """For each focus, the faults that expose a mistake sooner than the full mix."""
    courses: Mapping[str, str] = field(default_factory=dict)
    """For each mistake, the focus that exposes it soonest, if their names differ."""

    def focus_of(self, mistake):
        return self.courses.get(mistake, mistake if mistake in self.focus else None)

    def replay_line(self, seed, mistake=None, focus=None):
        extra = f" --focus {focus}" if focus else ""
        extra += f" --mistake {mistake}" if mistake else ""
        return f"python -m tests.simulation.{self.module} --seed {seed}{extra}"

    def run_seed(self, seed, mistake=None, focus=None):
        """Run one schedule and return its world. A ViolationError ends with the replay command."""
        schedule = self.schedule(seed, focus)
        with self.planted(mistake, schedule.world):
            try:
                schedule.run()
            except AssertionError as error:
                at = f"at {schedule.world.now / MS:.3f} ms"
                raise ViolationError(
                    f"seed {seed} {at}: {error!r}; {self.replay_line(seed, mistake, focus)}"
                ) from error
        return schedule.world

    def run_many(self, seeds, focus=None):
        """Run the schedule of each seed, and yield its world."""
        with collected_by_hand():
            for count, seed in enumerate(seeds, 1):
                yield self.run_seed(seed, focus=focus)
                if count % COLLECT_EVERY == 0:
                    gc.collect()

    def first_caught(self, mistake, most, recorded=0):
        """Return one more than the seed that catches the mistake, and the checker's message.

        The `recorded` seed is tried first, then the others below `most`. If none of them catches
        the mistake, the result is (0, "")."""
        with collected_by_hand():
            for seed in dict.fromkeys([recorded, *range(most)]):
                try:
                    self.run_seed(seed, mistake, self.focus_of(mistake))
                except ViolationError as error:
                    return seed + 1, str(error)
                if seed % COLLECT_EVERY == 0:
                    gc.collect()
        return 0, ""

    def table(self, most):
        """Yield a Markdown table of how many schedules it takes to catch each planted mistake."""
        yield "| mistake | schedules | kinds of faults |"
        yield "| --- | --- | --- |"
        for mistake, sentence in sorted(self.mistakes.items()):
            took, _ = self.first_caught(mistake, most)
            kinds = ", ".join(sorted(set(self.focus.get(self.focus_of(mistake), ("all",)))))
            yield f"| `{mistake}`: {sentence} | {took or f'not in {most}'} | {kinds} |"

    def parser(self):
        parser = argparse.ArgumentParser(description="Replay one schedule with its trace.")
        parser.add_argument("--table", type=int, metavar="N")
        parser.add_argument("--many", type=int, metavar="N")
        parser.add_argument("--seed", type=int, default=0)
        parser.add_argument("--mistake", choices=sorted(self.mistakes))
        parser.add_argument("--focus", choices=sorted(self.focus))
        return parser

    def main(self, arguments=None):
        arguments = arguments or self.parser().parse_args()
        if arguments.table:
            for line in self.table(arguments.table):
                sys.stdout.write(f"{line}\n")
        elif arguments.many:
            self._say_many(arguments.seed, arguments.many, arguments.focus)
        else:
            self._replay(arguments.seed, arguments.mistake, arguments.focus)

    def _replay(self, seed, mistake, focus):
        schedule = self.schedule(seed, focus)
        trace: list[str] = []
        schedule.world.trace = trace
        try:
            with self.planted(mistake, schedule.world):
                schedule.run()
        finally:
            sys.stdout.write("\n".join([*trace, ""]))
        sys.stderr.write("nothing wrong\n")

    def _say_many(self, first, many, focus):
        """Run `many` schedules without stopping at violations, and print a summary."""
        begun, found = time.process_time(), 0
        with collected_by_hand():
            for seed in range(first, first + many):
                try:
                    self.run_seed(seed, focus=focus)
                except ViolationError as error:
                    found += 1
                    sys.stdout.write(f"{error}\n")
                    sys.stdout.flush()
                if seed % COLLECT_EVERY == 0:
                    gc.collect()
        took_ms = (time.process_time() - begun) * 1000 / many
        sys.stdout.write(f"{many} schedules, {found} found something, {took_ms:.1f} ms each\n")
        if found:
            sys.exit(1)
