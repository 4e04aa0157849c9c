"""Requests to a gateway's hafwd, and other helpers of `hafwctl policy` and `hafwctl set`."""

from __future__ import annotations

import re
from typing import Any

import click

from hafw.base.errors import visible
from hafw.features.operations.scope import ask_gateway as ask_gateway
from hafw.features.operations.scope import gateways_of as gateways_of
from hafw.features.operations.scope import local_gateway as local_gateway

REASON_MAX = 200
_UNITS_S = {"": 1, "s": 1, "m": 60, "min": 60, "h": 3600, "d": 86400, "w": 604800}


class Duration(click.ParamType[int]):
    """A click parameter type that converts ``90``, ``60s`` or ``1h30m`` to seconds, within
    limits.
    """

    name = "duration"

    def __init__(self, least: str, most: str) -> None:
        self._least = least
        self._most = most

    def convert(self, value: Any, param: Any, ctx: Any) -> int:
        """Parse a duration such as 60s from the command line, and check its range."""
        seconds = _seconds(str(value))
        if not _seconds(self._least) <= seconds <= _seconds(self._most):
            wanted = f"from {self._least} to {self._most}, such as 60s, 5m or 1h30m"
            self.fail(f"{value} is not a duration {wanted}", param, ctx)
        return seconds


def _seconds(text: str) -> int:
    """Parse a duration such as ``1h30m`` to seconds, or return 0 if it is malformed."""
    if not re.fullmatch(r"\d{1,9}|(\d{1,9}(min|[smhdw]))+", text):
        return 0
    return sum(int(count) * _UNITS_S[unit] for count, unit in re.findall(r"(\d+)(\D*)", text))


def checked_reason(text: str) -> str:
    """Return an operator's reason for a change. Raises ValueError if a table could not show it."""
    if len(text) > REASON_MAX or not text.isprintable():
        raise ValueError(f"must be one line of at most {REASON_MAX} printable characters")
    return text


def warn(text: str) -> None:
    """Print a warning to stderr."""
    click.echo(f"hafwctl: warning: {visible(text)}", err=True)
