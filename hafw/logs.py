"""Configure structlog for the daemons: console output on a tty, and JSON lines elsewhere."""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Callable, MutableMapping
from types import ModuleType
from typing import Any

from hafw.log_limit import Repeats

# structlog imports rich for terminal tracebacks, and asyncio for its awaitable methods. We use
# neither, and they take a third of the start-up time.
_unused = {"rich": None, "asyncio": ModuleType("asyncio")}
_hidden = [name for name in _unused if name not in sys.modules]
sys.modules.update({name: _unused[name] for name in _hidden})  # type: ignore[misc]
import structlog  # noqa: E402

for _name in _hidden:
    del sys.modules[_name]


Line = MutableMapping[str, Any]


def _drop_repeats() -> Callable[[Any, str, Line], Line]:
    """Return a structlog processor that drops repeats and counts them in ``left_out``."""
    repeats = Repeats()

    def processor(_logger: Any, _method: str, line: Line) -> Line:
        """Drop the line if it repeats too often, else add the count of dropped ones."""
        left_out = repeats.admit(line, now=time.monotonic())
        if left_out is None:
            raise structlog.DropEvent
        return {**line, "left_out": left_out} if left_out else line

    return processor


def configure_logs(daemon: str, node: str, level: str = "info") -> structlog.stdlib.BoundLogger:
    """Set up structlog once per process and return a logger bound to daemon and node."""
    processors: list[Any] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        _drop_repeats(),
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    if sys.stderr.isatty():
        processors.append(structlog.dev.ConsoleRenderer())
    else:
        processors += [structlog.processors.dict_tracebacks, structlog.processors.JSONRenderer()]
    structlog.configure(
        processors=processors,
        wrapper_class=structlog.make_filtering_bound_logger(
            logging.getLevelNamesMapping()[level.upper()]
        ),
        logger_factory=structlog.PrintLoggerFactory(file=sys.stderr),
        cache_logger_on_first_use=True,
    )
    log: structlog.stdlib.BoundLogger = structlog.get_logger(daemon=daemon, node=node)
    return log
