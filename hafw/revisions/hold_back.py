"""Decide whether a gateway that has started alone must wait for a revision (ADR 0067). Pure.

Raft has the step of the newest decision, but not its files. With the witness, a gateway can
therefore learn that its own revision is outdated, but not what the later one forbids.
"""

from __future__ import annotations

SERVING_S = 10.0
"""A gateway that has been ACTIVE for this long is not stopped by what it learns afterwards."""


class HoldBack:
    """The rule by which a gateway neither forwards nor opens its ports.

    `is_starting` is False for a hafwd that finds hafw-leased running, which may carry traffic.
    """

    def __init__(self, *, is_starting: bool) -> None:
        self._applies = is_starting
        self._active_since: float | None = None
        self.is_held = False

    def observe(self, *, raft_is_ahead: bool, has_peer: bool, is_active: bool, now: float) -> None:
        """Note whether a Raft majority has a later decision, and another gateway answers."""
        if not is_active:
            self._active_since = None
        elif self._active_since is None:
            self._active_since = now
        is_serving = self._active_since is not None and now - self._active_since >= SERVING_S
        if has_peer or is_serving:
            self._applies = False
        self.is_held = self._applies and raft_is_ahead
