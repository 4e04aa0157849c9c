"""Test that a system error in one component becomes a condition, and that a bug does not."""

import asyncio
import errno

import pytest

from hafw.runtime import component
from hafw.runtime.component import (
    WHEN_WOKEN,
    Component,
    Components,
    ReconcileLoop,
    ReloadRequested,
    StopRequested,
)

NO_MEMORY = OSError(errno.ENOMEM, "Cannot allocate memory")


class FailsOnce(Component):
    def __init__(self, error, *, in_loop=False):
        self.errors = [error]
        self.starts = 0
        self.in_loop = in_loop

    async def run(self):
        self.starts += 1
        async with asyncio.TaskGroup() as group:
            group.create_task(ReconcileLoop(self.work).run() if self.in_loop else self.work())

    async def work(self):
        self.on_event(None)
        asyncio.current_task().cancel()
        return WHEN_WOKEN

    def on_event(self, event):
        if self.errors:
            raise self.errors.pop()


@pytest.fixture
def components(monkeypatch):
    monkeypatch.setattr(component, "RETRY_S", 0.0)
    return Components()


@pytest.mark.parametrize(("in_loop", "starts"), [(False, 2), (True, 1)])
def test_failed_work_is_reported_and_tried_again(components, in_loop, starts):
    failing = FailsOnce(NO_MEMORY, in_loop=in_loop)
    asyncio.run(components.run(failing))
    assert failing.starts == starts
    (condition,) = components.conditions()
    assert (condition.code, condition.fields["what"]) == ("component_failed", "FailsOnce")


def test_an_event_reaches_the_components_after_a_failing_one(components, monkeypatch):
    monkeypatch.setattr(component, "FAILED_ALARM_S", 0.0)
    components.add(FailsOnce(NO_MEMORY))
    later = components.add(FailsOnce(NO_MEMORY))
    components.publish(ReloadRequested())
    assert later.errors == []
    assert components.conditions() == []


def test_no_component_starts_again_while_hafwd_stops(components):
    components.publish(StopRequested())
    failing = FailsOnce(NO_MEMORY)
    asyncio.run(components.run(failing))
    assert failing.starts == 1


def test_a_bug_ends_hafwd(components):
    with pytest.raises(ExceptionGroup):
        asyncio.run(components.run(FailsOnce(AssertionError(), in_loop=True)))
