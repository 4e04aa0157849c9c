"""The state of a systemd unit, and the count of its crashes, whoever restarts it. Pure."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

STABLE_S = 5.0
"""How long a unit must stay up before its new files count as good, or its failure ends."""
STEADY_S = 60.0
"""How long a unit must stay up before its crashes are forgotten."""
CRASHES_TO_FAIL = 3
SHORT_RUN_S = 4.0
"""A restart by another program looks like one by hand, so it counts only after a shorter run."""
PROPERTIES = (
    "LoadState",
    "ActiveState",
    "SubState",
    "Job",
    "NeedDaemonReload",
    "ActiveEnterTimestampMonotonic",
    "NRestarts",
    "MainPID",
)


class UnitState(NamedTuple):
    """The `PROPERTIES` of a unit, as org.freedesktop.systemd1(5) defines them."""

    load_state: str
    active_state: str
    sub_state: str
    job: str
    need_daemon_reload: str
    active_enter_us: str
    n_restarts: str
    main_pid: str

    @property
    def started_at(self) -> float:
        """When the unit last started, in CLOCK_MONOTONIC. A reload does not change that."""
        return int(self.active_enter_us or 0) / 1e6

    @property
    def restarts(self) -> int:
        """How often the unit's `Restart=` has started it since anybody else did."""
        return int(self.n_restarts or 0)

    @property
    def can_crash(self) -> bool:
        """False for a unit such as wg-quick's, which stays active without a process."""
        return self.sub_state != "exited"

    @property
    def is_running(self) -> bool:
        """True if the unit has started, and has not ended since."""
        return self.active_state in ("active", "reloading")

    @property
    def is_changing(self) -> bool:
        """True while systemd starts or stops the unit. The pause after a crash does not count."""
        if self.sub_state == "auto-restart":
            return False
        return bool(self.job) or self.active_state in ("activating", "deactivating")


class RunHistory(msgspec.Struct):
    """The runs of a unit since it last got new files or was steady. Times are CLOCK_MONOTONIC."""

    started_at: float = 0.0
    """When the current run began, or 0 if the unit has no process that could crash."""
    restarts: int = 0
    crashes: int = 0
    short_runs: int = 0
    """The runs in a row that a restart without a visible cause has ended early."""

    def observe(self, unit: UnitState, *, now: float) -> None:
        """Compare the unit's state with the previous one."""
        if unit.is_changing and not unit.is_running:
            return  # The next state shows whether this was a restart.
        if self.started_at and (not unit.is_running or unit.restarts > self.restarts):
            self.crashes += 1
        elif self.started_at and unit.started_at != self.started_at:
            is_short = unit.started_at - self.started_at < SHORT_RUN_S
            self.short_runs = self.short_runs + 1 if is_short else 0
        self.started_at = unit.started_at if unit.is_running and unit.can_crash else 0.0
        self.restarts = unit.restarts
        if unit.is_running and now - unit.started_at >= STEADY_S:
            self.forget_crashes()

    def forget_crashes(self) -> None:
        """Count from 0 again."""
        self.crashes = 0
        self.short_runs = 0

    def expect_restart(self) -> None:
        """Do not count the end of the current run."""
        self.started_at = 0.0

    @property
    def keeps_crashing(self) -> bool:
        """True if the unit has ended too often, even if it is running now."""
        return self.crashes + self.short_runs >= CRASHES_TO_FAIL

    def is_stable(self, *, now: float) -> bool:
        """Return True if the current run has lasted long enough to end a failure."""
        needed_s = STEADY_S if self.crashes > 1 else STABLE_S
        return not self.started_at or now - self.started_at >= needed_s
