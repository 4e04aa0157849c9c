"""Count the moves of each group, as an EVPN fabric does that freezes a MAC at the fifth. Pure.

The site's window is much shorter than a fabric's 180 s, so that no plan has to wait for long.
"""

from typing import NamedTuple

from tests.site.checker import Finding

FREEZING_MOVES = 5
WINDOW_S = 8
FLAP_WINDOW_S = 45
"""The window of a plan with the step `flap`, in which even a busy machine makes five moves."""
SAMPLING_S = 1
"""By how much the time between two moves may seem shorter than it was."""


class Move(NamedTuple):
    """A change of a group's holder, with the gateway that had it last."""

    at: float
    group: str
    source: str


def window_s(plan):
    return FLAP_WINDOW_S if ("flap",) in plan.steps else WINDOW_S


class MoveLog:
    """The moves that the gates have shown."""

    def __init__(self, window_s):
        self.window_s = window_s
        self.moves = []
        self._holders = {}

    def sample(self, holders, now):
        """Take the present holder of each group that has one."""
        for group, holder in holders.items():
            if self._holders.setdefault(group, holder) != holder:
                self.moves.append(Move(now, group, self._holders[group]))
                self._holders[group] = holder

    def pause_s(self, now):
        """Return for how much longer a gateway may hold back a move away from a fault."""
        pauses = [0]
        for group in self._holders:
            times = [move.at for move in self.moves if move.group == group]
            if len(times) >= FREEZING_MOVES - 1:
                pauses.append(times[1 - FREEZING_MOVES] + self.window_s - now)
        return max(pauses)

    def check(self, chosen):
        """Return a finding for each of the `chosen` moves that would have frozen the MAC."""
        found = []
        for move in chosen:
            since = move.at - self.window_s + SAMPLING_S
            count = sum(
                other.group == move.group and since < other.at <= move.at for other in self.moves
            )
            if count >= FREEZING_MOVES:
                text = f"hafw has chosen move {count} of {move.group} within {self.window_s} s"
                found.append(Finding("move-budget", text))
        return found


def chosen_moves(step, before, moves):
    """Return those moves of a step that are neither a failover nor an operator's."""
    if before.routed_segments:
        return []  # No MAC moves.
    match step[0]:
        case "restart" | "upgrade":
            return moves
        case "flap":
            return moves[1:]  # A check's first failure is a failover.
        case "undo":  # A failback leaves a gateway that had no fault.
            sound = set(before.present_gateways) - {fault.node for fault in before.faults}
            return [move for move in moves if move.source in sound]
    return []
