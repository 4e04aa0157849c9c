"""Lengthen this node's leases during heavy work, such as a policy load, that may stall them.

An nft load is not preemptible. The policy worker stays off the lease loop's CPU
(`hafw.config.cpus`), but that helps neither on a machine with one CPU nor against the locks that a
large load takes. So hafw-leased is told in advance. A holder then renews with the longest lease
(`LEASE_MS_MAX`), which the voters grant like any other, and the load begins once that is granted.
Afterwards renewals ask for the usual lease again, and the last long one runs out within a second.
If the node dies meanwhile, the outage lasts that long.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Protocol

from hafw.base.ipc.messages import HEAVY_S_MAX, LeasedStatus
from hafw.runtime.clients.client import Unavailable

AGREED_S_MAX = 0.5
"""How long the work waits for the long lease. Then it begins anyway, as the policy matters
more.
"""
REPEAT_S = HEAVY_S_MAX / 4
"""How often the notice is repeated. If hafwd dies, hafw-leased forgets it after `HEAVY_S_MAX`."""
_POLL_S = 0.01


class LongLeaseClient(Protocol):
    """The methods of `LocalClient` that are needed to lengthen a lease."""

    def tell_heavy_work(self, for_s: float) -> bool:
        """Tell hafw-leased that a policy load begins or has ended, so that it adjusts its
        leases."""

    async def ask_leased_async(self, timeout_s: float = ...) -> LeasedStatus | Unavailable:
        """Ask hafw-leased for its status."""


class HeavyWorkTracker:
    """A counter of concurrent heavy tasks, which keeps leases long until the last one has
    ended.
    """

    def __init__(self, leased: LongLeaseClient) -> None:
        self._leased = leased
        self._pieces = 0

    @asynccontextmanager
    async def piece(self) -> AsyncIterator[None]:
        """Keep this node's leases long while the block runs, as one of possibly several such
        blocks.
        """
        self._pieces += 1
        try:
            async with heavy_work(self._leased, goes_on=lambda: self._pieces > 1):
                yield
        finally:
            self._pieces -= 1


def holds_long_leases(leased: LeasedStatus) -> bool:
    """Return True if every lease held here has more than half of the requested duration left.

    That is the case right after a renewal with that duration.
    """
    return all(
        group.lease_left_ms > leased.lease_ms / 2 for group in leased.groups if group.active
    )


@asynccontextmanager
async def heavy_work(
    leased: LongLeaseClient, goes_on: Callable[[], bool] = bool
) -> AsyncIterator[None]:
    """Keep this node's leases long while the block runs, and wait briefly for that first.

    The leases stay long afterwards if `goes_on` returns True. Without a running hafw-leased
    nothing happens, because the node then holds no group.
    """
    notified = leased.tell_heavy_work(HEAVY_S_MAX)
    repeating = asyncio.create_task(_repeat_notice(leased))
    try:
        if notified:
            with suppress(TimeoutError):
                async with asyncio.timeout(AGREED_S_MAX):
                    await _wait_for_long_lease(leased)
        yield
    finally:
        repeating.cancel()
        if not goes_on():
            leased.tell_heavy_work(0.0)


async def _wait_for_long_lease(leased: LongLeaseClient) -> None:
    """Wait until all leases held here are long, or hafw-leased stops answering."""
    while True:
        status = await leased.ask_leased_async(AGREED_S_MAX)
        if isinstance(status, Unavailable) or holds_long_leases(status):
            return
        await asyncio.sleep(_POLL_S)


async def _repeat_notice(leased: LongLeaseClient) -> None:
    """Tell hafw-leased periodically that the heavy work continues, until cancelled."""
    while True:
        await asyncio.sleep(REPEAT_S)
        leased.tell_heavy_work(HEAVY_S_MAX)
