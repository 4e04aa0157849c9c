"""Resolve host names with the system's resolver. Shell.

The C library parses the answers, so only an unprivileged process may run this module.
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import Literal

from hafw.lists.refreshes import HOST_ADDRESSES_MAX, HostAnswer

LOOKUPS_MAX = 32
"""How many lookups run at a time."""
RESOLVE_S = 30.0
_FAMILIES: dict[Literal[4, 6], int] = {4: socket.AF_INET, 6: socket.AF_INET6}
_NO_ADDRESS = (socket.EAI_NONAME, socket.EAI_NODATA, socket.EAI_ADDRFAMILY)

Lookup = Callable[[str, int], list[str]]
"""A function that returns the addresses of a name in an address family, or raises OSError."""


def system_lookup(name: str, family: int) -> list[str]:
    """Ask getaddrinfo(3) for the addresses of a name in one address family. Raises OSError."""
    return [
        str(answer[4][0]) for answer in socket.getaddrinfo(name, None, family, socket.SOCK_STREAM)
    ]


def resolve(names: Sequence[str], lookup: Lookup) -> dict[str, HostAnswer]:
    """Look up all names, for at most `RESOLVE_S`.

    Each IP version is looked up by itself, because getaddrinfo hides the failure of one if the
    other succeeds.
    """
    pending = [(name, version) for name in names for version in _FAMILIES]
    found: dict[tuple[str, int], list[str]] = {}

    def work() -> None:
        """Make lookups until none is left. One that fails leaves no result."""
        with suppress(IndexError):
            while True:
                name, version = pending.pop()
                try:
                    found[name, version] = lookup(name, _FAMILIES[version])
                except OSError as error:
                    if isinstance(error, socket.gaierror) and error.errno in _NO_ADDRESS:
                        found[name, version] = []

    until = time.monotonic() + RESOLVE_S
    threads = [threading.Thread(target=work, daemon=True) for _ in pending[:LOOKUPS_MAX]]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, until - time.monotonic()))
    return {name: _answer({v: found.get((name, v)) for v in _FAMILIES}) for name in names}


def _answer(found: dict[Literal[4, 6], list[str] | None]) -> HostAnswer:
    """Combine the lookups of a name. Without any address, a doubt counts as a failure of both."""
    parsed = {ip_address(text) for texts in found.values() for text in texts or ()}
    # Filtering resolvers answer with 0.0.0.0 and ::, which are the sources of DHCP and DAD.
    addresses = sorted(address.packed for address in parsed if not address.is_unspecified)
    failed = tuple(version for version, texts in found.items() if texts is None)
    if not (parsed or failed):
        return HostAnswer(error="DNS has no address")
    if not addresses:
        return HostAnswer((), (4, 6), "DNS fails" if failed else "DNS has no address")
    error = f"DNS fails for IPv{failed[0]}" if failed else ""
    return HostAnswer(tuple(addresses[:HOST_ADDRESSES_MAX]), failed, error)
