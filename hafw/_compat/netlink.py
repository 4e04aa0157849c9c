"""Adapters for the released functions that parsed netlink messages."""

from __future__ import annotations

from hafw.kernel import uapi
from hafw.kernel.netlink import errno_of, messages
from hafw.kernel.routes import KernelRoute, routes_in


def parse_routes(
    buffer: bytes, family: int, names: dict[int, str]
) -> tuple[list[KernelRoute], int | None]:
    """Return the routes in one datagram, and the errno (or 0) if the dump ends in it."""
    received = list(messages(buffer))
    ends = (body for kind, body in received if kind in (uapi.NLMSG_DONE, uapi.NLMSG_ERROR))
    return routes_in(received, family, names), next(map(errno_of, ends), None)
