"""Decide which rejected datagrams are logged. Pure.

An attacker can send any number of invalid datagrams, so a rejection only increments a counter. The
first rejection of each kind is logged, and another only after `QUIET_NS` without that kind. An
attacker therefore cannot fill the disk, and an attack that resumes is logged again.
"""

from __future__ import annotations

from collections.abc import Mapping

QUIET_NS = 600_000_000_000

LEASED_REFUSALS = (
    "truncated",
    "oversize",
    "bad_magic",
    "wrong_version",
    "wrong_cluster",
    "bad_tag",
    "malformed",
    "unknown_sender",
    "own_id_heard",
    "retired_session",
    "replayed",
    "wrong_voters",
    "not_a_candidate",
)
"""Counters of hafw-leased that only foreign or forged datagrams, or a misconfiguration, raise."""
RAFTD_REFUSALS = (
    "wrong_size",
    "wrong_version",
    "wrong_cluster",
    "bad_tag",
    "malformed",
    "malformed_message",
    "forged_command",
    "not_for_us",
    "own_id_heard",
    "retired_session",
)
"""The corresponding counters of hafw-raftd."""


class RefusalLogLimiter:
    """A rate limiter that watches rejection counters and picks the increases to log."""

    def __init__(self, names: tuple[str, ...]) -> None:
        self._names = names
        self._seen: tuple[int | None, ...] = (None,) * len(names)
        self._last_ns: dict[str, int] = {}

    def due_for_log(self, counters: Mapping[str, int], now_ns: int) -> list[tuple[str, int]]:
        """Return (name, count) of each counter that grew, for the first time or after a pause."""
        seen = tuple(map(counters.get, self._names))
        if seen == self._seen:
            return []
        known = self._seen
        self._seen = seen
        found = []
        for name, before, count in zip(self._names, known, seen, strict=True):
            if not count or count == before:
                continue
            last_ns = self._last_ns.get(name)
            self._last_ns[name] = now_ns
            if last_ns is None or now_ns - last_ns >= QUIET_NS:
                found.append((name, count))
        return found
