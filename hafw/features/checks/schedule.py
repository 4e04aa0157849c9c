"""Repeat the attempts of one check, each within its timeout. Shell."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress

from hafw.config.health_checks import CheckConfig
from hafw.features.checks.state import AttemptCounter, CheckState

SLICE_S = 0.05
REST_S = 0.02
"""The shortest pause between two attempts, however often an interface changes."""

Attempt = Callable[[], Awaitable[str]]
"""A function that makes one attempt, and returns why it failed or an empty string."""


class Timeout:
    """A timeout that runs only while this process does.

    It is spent in slices, and a slice that ends late counts only with its planned length. A
    process that was starved, or a paused virtual machine, therefore still reads the answers that
    have arrived, and does not blame their sender.
    """

    def __init__(self, timeout_ms: int) -> None:
        self.left_s = timeout_ms / 1000

    async def wait(self, tasks: Collection[asyncio.Future[str]]) -> None:
        """Wait for one slice, or until one of the tasks is done."""
        begun = time.monotonic()
        slice_s = min(SLICE_S, self.left_s)
        await asyncio.wait(tasks, timeout=slice_s, return_when=asyncio.FIRST_COMPLETED)
        self.left_s -= min(slice_s, time.monotonic() - begun)


async def repeat(
    check: CheckConfig,
    state: CheckState,
    attempt: Attempt,
    report: Callable[[CheckState], None],
    changed: asyncio.Event | None = None,
) -> None:
    """Make attempts until cancelled, one at a time, and `report` each new state.

    Setting `changed` brings the next attempt forward, except while attempts are being counted
    towards a fall or a rise. A burst of events thus cannot shorten either.
    """
    counter = AttemptCounter(check, state)
    changed = changed or asyncio.Event()
    while True:
        due = time.monotonic() + check.interval_ms / 1000
        changed.clear()
        if counter.count(await attempt()):
            report(counter.state)
        await asyncio.sleep(max(REST_S, due - time.monotonic() if counter.streak else 0))
        with suppress(TimeoutError):
            # Python 3.11's `wait_for` loses a cancellation that coincides with the event.
            async with asyncio.timeout(due - time.monotonic()):
                await changed.wait()
