"""Requests to a gateway's hafwd, and other helpers of `hafwctl policy` and `hafwctl set`."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

import click

from hafw.cli.scope import Scope, require_root
from hafw.errors import RefusedError, StateError
from hafw.paths import NodePaths

if TYPE_CHECKING:
    from hafw.clients.api import Request

ANSWER_S_MAX = 480.0
"""Longer than hafwd allows for all steps of a policy change together."""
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


def gateways_of(scope: Scope) -> list[str]:
    """Return the names of the gateways in the scope. Raises HafwError without root or a
    gateway.
    """
    require_root()
    roles = scope.config().nodes
    names = [name for name in scope.nodes if name not in roles or roles[name].role == "gateway"]
    if not names:
        raise RefusedError("there is no gateway among the nodes named: a witness has no policy")
    return names


def local_gateway(scope: Scope) -> NodePaths:
    """Return the paths of this machine's gateway; in a lab, of the first one whose hafwd runs."""
    from hafw.process.instance import running_pid

    found = [NodePaths(name) for name in gateways_of(scope)]
    return next((paths for paths in found if running_pid(paths, "hafwd")), found[0])


def ask_gateway(paths: NodePaths, request: Request, see: str) -> dict[str, Any]:
    """Send a request to a gateway's hafwd and return the result.

    Raises RefusedError or StateError. If hafwd does not answer, the error names the command `see`,
    which shows the outcome.
    """
    from hafw.clients.client import Unavailable, ask_hafwd

    reply = ask_hafwd(paths, request, ANSWER_S_MAX)
    if isinstance(reply, Unavailable):
        known = (
            "nothing was changed" if reply.state == "down" else f"check the outcome with: {see}"
        )
        raise StateError(f"{paths.node}: {reply.reason} ({known})")
    if not reply.ok:
        raise RefusedError(reply.error)
    return reply.result


def warn(text: str) -> None:
    """Print a warning to stderr."""
    click.echo(f"hafwctl: warning: {text}", err=True)
