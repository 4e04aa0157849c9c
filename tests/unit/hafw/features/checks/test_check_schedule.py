"""Test that the loop of a check ends when it is cancelled."""

import asyncio

import pytest

from hafw.features.checks import schedule
from hafw.features.checks.state import CheckState
from tests.support.checks import with_checks


@pytest.mark.parametrize("turns", range(4))
def test_a_cancellation_right_after_an_event_is_not_lost(monkeypatch, turns):
    monkeypatch.setattr(schedule, "REST_S", 0)
    config = with_checks({"port": {"interface": {"device": "eth1"}, "interval_ms": 99_000}})

    async def attempt():
        return ""

    async def is_cancelled():
        changed, state = asyncio.Event(), CheckState("passing")
        task = asyncio.create_task(
            schedule.repeat(config.checks["port"], state, attempt, lambda _: None, changed)
        )
        for _ in range(10):
            await asyncio.sleep(0)
        changed.set()
        for _ in range(turns):
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task], timeout=1)
        return task.cancelled()

    assert asyncio.run(is_cancelled())
