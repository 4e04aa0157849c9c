"""Let signals wake a daemon that waits in `select` or `poll`. Shell."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from types import FrameType


def wake_on_signals(handler: Callable[[int, FrameType | None], None], *numbers: int) -> int:
    """Install a handler for these signals, and return a descriptor that each makes readable."""
    reader, writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
    for number in numbers:
        signal.signal(number, handler)
    return reader
