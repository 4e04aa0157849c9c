"""Run the worker that fetches a list, and validate its output. Shell.

The worker has parsed what a server sent, so hafwd does not trust it.
"""

from __future__ import annotations

import asyncio
import os
import sys
from contextlib import suppress

import msgspec

from hafw.node.runtime.worker import WORKER_OOM_SCORE, set_oom_score
from hafw.policy.store.refreshes import ENTRIES_MAX, FETCH_S_MAX, FetchResult, FetchTask

COMMAND = (sys.executable, "-m", "hafw.policy.fetch.worker")
OUTPUT_BYTES_MAX = 32 * ENTRIES_MAX + (1 << 16)
KILL_S = 1.0
INVALID = "the worker has given no valid result"


async def fetch(task: FetchTask) -> FetchResult:
    """Run the worker, and return its result or an error. It is killed if the caller is
    cancelled."""
    pipe = asyncio.subprocess.PIPE
    try:
        with open(os.memfd_create("hafw-list"), "w+b", buffering=0) as given:
            given.write(msgspec.msgpack.encode(task))
            given.seek(0)
            process = await asyncio.create_subprocess_exec(
                *COMMAND, stdin=given, stdout=pipe, stderr=asyncio.subprocess.DEVNULL, cwd="/"
            )
    except OSError as error:
        return FetchResult(f"the worker cannot be started: {error.strerror}")
    set_oom_score(process.pid, WORKER_OOM_SCORE)
    assert process.stdout is not None
    try:
        async with asyncio.timeout(FETCH_S_MAX):
            try:
                await process.stdout.readexactly(OUTPUT_BYTES_MAX)
            except asyncio.IncompleteReadError as ended:
                await process.wait()
                with suppress(ValueError, RecursionError):
                    return msgspec.msgpack.decode(ended.partial, type=FetchResult)
        return FetchResult(INVALID)
    except TimeoutError:
        return FetchResult(f"it took more than {FETCH_S_MAX:g} s")
    finally:
        if process.returncode is None:
            with suppress(ProcessLookupError):
                process.kill()
            with suppress(TimeoutError):  # A child of the worker could keep the pipe open.
                await asyncio.wait_for(process.communicate(), KILL_S)
