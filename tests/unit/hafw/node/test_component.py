"""Test the reconcile loop that hafwd's components share."""

import asyncio
import time

import pytest

from hafw.runtime import component
from hafw.runtime.component import ON_TICK, WHEN_WOKEN, NextPass, Reconciler


class Recorder(Reconciler):
    """A reconciler that queues the time and the cause of each pass."""

    def __init__(self, next_pass, wakes_in_first_pass=0):
        super().__init__()
        self._next_pass, self._wakes = next_pass, wakes_in_first_pass
        self.passes: asyncio.Queue[tuple[float, bool]] = asyncio.Queue()

    async def reconcile(self):
        self.passes.put_nowait((time.monotonic(), self.woken))
        for _ in range(self._wakes):
            self.wake()
        self._wakes = 0
        return self._next_pass


def passes(recorder, count):
    """Return the first `count` passes, and those that follow within 50 ms."""

    async def run():
        task = asyncio.create_task(recorder.run())
        found = [await asyncio.wait_for(recorder.passes.get(), 10) for _ in range(count)]
        await asyncio.sleep(0.05)
        task.cancel()
        return found + [recorder.passes.get_nowait() for _ in range(recorder.passes.qsize())]

    return asyncio.run(run())


def test_wake_ups_during_a_pass_lead_to_one_more():
    assert [woken for _, woken in passes(Recorder(WHEN_WOKEN, 3), 2)] == [False, True]


def test_a_wake_up_does_not_shorten_the_rest():
    (first, _), (second, _) = passes(Recorder(NextPass(rest_s=0.1), 1), 2)
    assert second - first >= 0.099


@pytest.mark.parametrize("next_pass", [NextPass(poll_s=0.01), ON_TICK])
def test_polls_need_no_wake_up(next_pass, monkeypatch):
    monkeypatch.setattr(component, "TICK_S", 0.01)
    assert not any(woken for _, woken in passes(Recorder(next_pass), 3))
