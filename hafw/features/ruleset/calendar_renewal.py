"""Load a policy with hours again when the dates in its ruleset are outdated (ADR 0087). Shell."""

from __future__ import annotations

from collections.abc import Callable
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import structlog

from hafw.base.errors import RefusedError
from hafw.features.ruleset.manager import PolicyManager
from hafw.kernel import clock
from hafw.policy.timetable import Timetable, calendar_around
from hafw.runtime.component import ON_TICK, NextPass

CHECK_S = 600
"""How often the calendar is compared, unless the clock is stepped further."""
RETRY_S = 60.0


class CalendarRenewal:
    """The loop that follows the date, a step of the clock, and an update of the time zones."""

    def __init__(
        self,
        policy: PolicyManager,
        timetable: Callable[[], Timetable | None],
        is_ready: Callable[[], bool],
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        self._policy = policy
        self._timetable = timetable
        self._is_ready = is_ready
        self._log = log
        self._checked: tuple[Timetable, int] | None = None
        """The timetable that was last found to be current, and the period of that check."""

    async def reconcile(self) -> NextPass:
        """Load the policy again if it would get another calendar now."""
        timetable = self._timetable()
        if timetable is None or not (self._is_ready() and self._policy.in_force):
            return ON_TICK
        now_s = clock.system_ms() // 1000
        check = timetable, now_s // CHECK_S
        if check == self._checked:
            return ON_TICK
        try:
            if calendar_around(ZoneInfo.no_cache(timetable.zone), now_s) == timetable.calendar:
                self._checked = check
                return ON_TICK
            await self._policy.renew()
        except (RefusedError, ZoneInfoNotFoundError, OSError, ValueError) as error:
            # After a failed load, `status` shows the error, and the old ruleset stays in force.
            self._log.error("calendar_not_renewed", zone=timetable.zone, error=str(error))
            return NextPass(rest_s=RETRY_S, poll_s=0.0)
        self._log.info("calendar_renewed", zone=timetable.zone)
        return ON_TICK
