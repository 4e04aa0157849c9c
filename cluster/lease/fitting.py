"""Decide which round trips a lease can bear, and which lease to recommend. Pure."""

from __future__ import annotations

from hafw.config.sections import DRIFT, LONG_LEASE_MS_MAX

JITTER = 1.2
"""The factor by which a round trip is assumed to exceed the typical one now and then."""
HEADROOM = 1.25
ROUND_LEASES_MS = (100, 200, 300, 500, 1000, 2000, 3000, 5000, 10_000, 20_000, 30_000)
STALL_LEASE_MS_MAX = 10_000
"""No longer lease is recommended because of a stall: every failover would take that long."""


def is_too_distant(round_trip_ms: float, *, heartbeat_ms: float, lease_ms: float) -> bool:
    """Return True if a lease would end before this voter's next grant arrives.

    A lease counts from its request, and the next request leaves one heartbeat later.
    """
    return heartbeat_ms + JITTER * round_trip_ms > lease_ms * (1 - DRIFT)


def fitting_lease_ms(needed_ms: float) -> int:
    """Return a round `lease_ms` with some room above `needed_ms`, or 0 if none is that long."""
    for lease_ms in ROUND_LEASES_MS:
        if lease_ms >= HEADROOM * needed_ms:
            return lease_ms
    return LONG_LEASE_MS_MAX if needed_ms <= LONG_LEASE_MS_MAX else 0


def outlasting_lease_ms(stall_ms: float, *, heartbeat_ms: float) -> int:
    """Return the `lease_ms` to recommend after a stall, or 0 if the stall is too long for that."""
    lease_ms = fitting_lease_ms(stall_ms + heartbeat_ms)
    return lease_ms if lease_ms <= STALL_LEASE_MS_MAX else 0
