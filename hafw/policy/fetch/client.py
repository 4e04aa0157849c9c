"""Run the worker that fetches a list, and validate its output. Shell.

The worker has parsed what a server sent, so hafwd does not trust it.
"""

from __future__ import annotations

import sys
from contextlib import suppress

import msgspec

from hafw.base.process.runner import (
    ProcessSpec,
    run_process_async,
)
from hafw.lists.refreshes import ENTRIES_MAX, FETCH_S_MAX, FetchResult, FetchTask

COMMAND = (sys.executable, "-m", "hafw.policy.fetch.worker")
OUTPUT_BYTES_MAX = 32 * ENTRIES_MAX + (1 << 16)
INVALID = "the worker has given no valid result"


async def fetch(task: FetchTask) -> FetchResult:
    """Run the worker, and return its result or an error. It is killed if the caller is
    cancelled."""
    stdin = msgspec.msgpack.encode(task)
    spec = ProcessSpec(
        COMMAND, FETCH_S_MAX, stdin, directory="/", output_bytes_max=OUTPUT_BYTES_MAX
    )
    result = await run_process_async(spec)
    if result.start_error:
        return FetchResult(f"the worker cannot be started: {result.start_error.strerror}")
    if result.timed_out:
        return FetchResult(f"it took more than {FETCH_S_MAX:g} s")
    with suppress(ValueError, RecursionError):
        return msgspec.msgpack.decode(result.stdout, type=FetchResult)
    return FetchResult(INVALID)
