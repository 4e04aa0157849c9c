"""Configure structlog for the daemons: console output on a tty, and JSON lines elsewhere."""

from __future__ import annotations

import errno
import logging
import sys
import time
from collections import OrderedDict
from collections.abc import Callable, Mapping, MutableMapping
from dataclasses import dataclass
from types import ModuleType
from typing import Any

from hafw.base.process.optional_imports import hidden_modules

# structlog imports rich for terminal tracebacks, and asyncio for its awaitable methods. We use
# neither, and they take a third of the start-up time.
with hidden_modules(rich=None, asyncio=ModuleType("asyncio")):
    import structlog


Line = MutableMapping[str, Any]

BURST = 10
AGAIN_S = 60.0
KINDS_MAX = 512
"""The most kinds that are tracked. Beyond that, the least recently seen one is forgotten."""
SUBJECT_FIELDS = (
    "child",
    "code",
    "device",
    "group",
    "level",
    "link",
    "node",
    "path",
    "peer",
    "reason",
    "segment",
    "subject",
)
_NO_INTERFACE = (None, errno.ENODEV, errno.ENXIO, errno.ENETDOWN)
"""The errors of an interface that is missing or down, which has a condition of its own."""


@dataclass(slots=True)
class _Kind:
    """The token bucket of one kind of log line, and its count of suppressed lines."""

    left: float
    at: float
    left_out: int = 0


class LogRateLimiter:
    """A rate limiter for one process's log lines, by event and subject.

    A flapping link makes every daemon log each change, possibly for weeks. So a kind of line may
    be written `BURST` times at once, and once more for every `AGAIN_S` that passes. A kind is an
    event together with its subject, so that one crashing child does not hide another.
    """

    def __init__(self) -> None:
        self._kinds: OrderedDict[tuple[object, ...], _Kind] = OrderedDict()

    def admit(self, line: Mapping[str, object], *, now: float) -> int | None:
        """Return None to suppress the line, else how many like it were suppressed before it."""
        key = (line.get("event"), *(str(line.get(name)) for name in SUBJECT_FIELDS))
        kind = self._kinds.pop(key, None) or _Kind(BURST, now)
        self._kinds[key] = kind
        if len(self._kinds) > KINDS_MAX:
            self._kinds.popitem(last=False)
        kind.left = min(BURST, kind.left + (now - kind.at) / AGAIN_S)
        kind.at = now
        if kind.left < 1:
            kind.left_out += 1
            return None
        kind.left -= 1
        left_out = kind.left_out
        kind.left_out = 0
        return left_out


def _drop_repeats() -> Callable[[Any, str, Line], Line]:
    """Return a structlog processor that drops repeats and counts them in ``left_out``."""
    repeats = LogRateLimiter()

    def processor(_logger: Any, _method: str, line: Line) -> Line:
        """Drop the line if it repeats too often, else add the count of dropped ones."""
        left_out = repeats.admit(line, now=time.monotonic())
        if left_out is None:
            raise structlog.DropEvent
        return {**line, "left_out": left_out} if left_out else line

    return processor


def configure_logs(
    daemon: str, node: str, output: Callable[..., object] | None = None
) -> structlog.stdlib.BoundLogger:
    """Set up structlog once per process and return a logger bound to daemon and node.

    `output` is a processor that writes the lines itself, in place of the renderer.
    """
    processors: list[Any] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        _drop_repeats(),
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    if output is not None:
        processors.append(output)
    elif sys.stderr.isatty():
        processors.append(structlog.dev.ConsoleRenderer())
    else:
        processors += [structlog.processors.dict_tracebacks, structlog.processors.JSONRenderer()]
    structlog.configure(
        processors=processors,
        wrapper_class=structlog.make_filtering_bound_logger(logging.INFO),
        logger_factory=structlog.PrintLoggerFactory(file=sys.stderr),
        cache_logger_on_first_use=True,
    )
    log: structlog.stdlib.BoundLogger = structlog.get_logger(daemon=daemon, node=node)
    return log


def log_listener_error(what: str, device: str, error: OSError) -> bool:
    """Log why a daemon cannot open a socket that it will try again, and return True.

    Return False and log nothing if the interface is only missing or down.
    """
    if error.errno in _NO_INTERFACE:
        return False
    log = structlog.get_logger()
    log.warning("listener_failed", subject=what, device=device, reason=error.strerror)
    return True
