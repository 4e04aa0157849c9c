"""Decide whether this gateway's port to a provider is dead (ADR 0085). Pure.

A BACKUP sends a probe each second, and the ACTIVE gateway answers it. If that fails, either port
may be dead, and the provider decides which: the ACTIVE gateway's port works if its line does.
Both gateways learn of a lost probe over the links, so one that is off accuses nobody.
"""

from __future__ import annotations

from dataclasses import dataclass

SUSPECT_S = 5.0
"""How long the evidence must last."""
GAP_S_MAX = 10.0
"""After a longer time without reports, the evidence is collected again."""
SILENCE_LAG_S = 60.0
"""How late the ACTIVE gateway may notice that its line is silent."""
RETRY_S = 300.0
"""How long a suspect BACKUP waits before it offers to try a silent line again."""


@dataclass(frozen=True, slots=True)
class LineReport:
    """What the ACTIVE gateway knows about its line and its port."""

    is_silent: bool
    frames: int
    """How many frames the line's interface has received."""
    is_suspect: bool = False


class PortCheck:
    """The evidence about one port. `is_suspect` lasts until an exchange on the port works."""

    def __init__(self, *, is_suspect: bool = False) -> None:
        self.is_suspect = is_suspect
        self._lost_since: float | None = None
        """When the first of the current series of probes was lost."""
        self._lost_at = 0.0
        self._line: tuple[float, LineReport] | None = None
        """Since when the line has been silent or not, with the first report of that time."""
        self._is_provisional = False
        """True if the suspicion rests only on the ACTIVE gateway's word that its line works."""

    def on_role_changed(self) -> None:
        """Forget the evidence, but not the suspicion, because another gateway is ACTIVE now."""
        self._lost_since = None
        self._line = None
        self._is_provisional = False

    def on_exchange(self) -> None:
        """Note that a probe and its answer have both passed the port."""
        self.is_suspect = False
        self.on_role_changed()

    def on_own_line(self, line: LineReport, *, now: float) -> None:
        """As the ACTIVE gateway, note the line's state. A line that works proves the port."""
        if self._has_worked(line, now):
            self.is_suspect = False

    def on_peer_probe_lost(self, line: LineReport, *, now: float) -> None:
        """As the ACTIVE gateway, note that a BACKUP has reported a probe without an answer."""
        if self._lost_s(now) >= SUSPECT_S and line.is_silent:
            self.is_suspect = True

    def on_own_probe_lost(self, line: LineReport, *, now: float) -> None:
        """As a BACKUP, note a probe without an answer, and the ACTIVE gateway's report on it."""
        lost_s = self._lost_s(now)
        if not lost_s:
            self._line = None
        if self._has_worked(line, now):
            self._is_provisional |= not self.is_suspect
            self.is_suspect = True
        elif line.is_silent:
            was_other_port = self._is_provisional and lost_s < SILENCE_LAG_S
            # If both ports are suspect, only an attempt shows whether the provider is back.
            is_retry_due = line.is_suspect and self._unchanged_s(line, now) >= RETRY_S
            if was_other_port or is_retry_due:
                self.is_suspect = False

    def _lost_s(self, now: float) -> float:
        """Record a lost probe, and return for how long all probes have been lost."""
        if self._lost_since is None or now - self._lost_at > GAP_S_MAX:
            self._lost_since = now
        self._lost_at = now
        return now - self._lost_since

    def _unchanged_s(self, line: LineReport, now: float) -> float:
        """Record a report, and return for how long the line has been silent or not."""
        if self._line is None or self._line[1].is_silent != line.is_silent:
            self._line = now, line
        return now - self._line[0]

    def _has_worked(self, line: LineReport, now: float) -> bool:
        """Record a report, and return True if the line has received frames and not been silent."""
        unchanged_s = self._unchanged_s(line, now)
        assert self._line is not None
        has_received = line.frames != self._line[1].frames
        return has_received and not line.is_silent and unchanged_s >= SUSPECT_S
