"""One moment in each second for all that hafwd does so often: to wake costs more than the work."""

from __future__ import annotations

import asyncio
import time

BEAT_S = 1.0
_FIRST = time.monotonic()


def until_beat_s() -> float:
    return BEAT_S - (time.monotonic() - _FIRST) % BEAT_S


async def beat() -> None:
    await asyncio.sleep(until_beat_s())


async def beat_or(event: asyncio.Event) -> bool:
    """Whether the event came first."""
    try:
        async with asyncio.timeout(until_beat_s()):
            return await event.wait()
    except TimeoutError:
        return False
