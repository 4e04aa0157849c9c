"""Test that hafwd loads a policy with hours again when its dates are outdated, and only then."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock
from zoneinfo import ZoneInfo

import pytest

from hafw.base.errors import RefusedError
from hafw.features.ruleset import calendar_renewal
from hafw.features.ruleset.calendar_renewal import CalendarRenewal
from hafw.kernel import clock
from hafw.policy.timetable import DAY_S, RENEWAL_S, calendar_around, timetable_of

START_S = 745 * RENEWAL_S


class Gateway:
    in_force = True

    def __init__(self):
        self.now_s = START_S
        self.zone = ZoneInfo("Europe/Berlin")
        self.error = None
        self.loads = 0
        self.timetable = self.compiled()
        self.renewal = CalendarRenewal(self, lambda: self.timetable, lambda: True, Mock())

    def compiled(self):
        return timetable_of("Europe/Berlin", calendar_around(self.zone, self.now_s), [((0, 59),)])

    async def renew(self):
        if self.error:
            raise self.error
        self.loads += 1
        self.timetable = self.compiled()

    def tick(self, later_s):
        self.now_s += later_s
        return asyncio.run(self.renewal.reconcile())


@pytest.fixture
def gateway(monkeypatch):
    made = Gateway()
    monkeypatch.setattr(clock, "system_ms", lambda: 1000 * made.now_s)
    zones = SimpleNamespace(no_cache=lambda _: made.zone)
    monkeypatch.setattr(calendar_renewal, "ZoneInfo", zones)
    return made


def test_the_dates_move_on_every_four_weeks(gateway):
    for _ in range(60):
        gateway.tick(DAY_S)
    assert gateway.loads == 2


@pytest.mark.parametrize("step_s", [-START_S, 1000 * DAY_S])
def test_a_long_step_of_the_clock_is_followed_at_once(gateway, step_s):
    for later_s in (0, step_s, 1):
        gateway.tick(later_s)
    assert gateway.loads == 1


def test_new_rules_of_the_zone_are_loaded(gateway):
    gateway.tick(0)
    gateway.zone = ZoneInfo("Africa/Algiers")  # The same offset, without daylight saving time.
    gateway.tick(calendar_renewal.CHECK_S)
    assert gateway.loads == 1


def test_a_failed_load_is_repeated_after_a_rest(gateway):
    gateway.error = RefusedError("no memory")
    assert gateway.tick(RENEWAL_S).rest_s == calendar_renewal.RETRY_S
    gateway.error = None
    gateway.tick(60)
    assert gateway.loads == 1
