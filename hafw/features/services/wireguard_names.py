"""Resolve the host names in WireGuard's endpoints, without waiting for a name server. Shell."""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from collections.abc import Collection
from contextlib import suppress

from hafw.features.services.wireguard_file import host_name

LOOKUPS_MAX = 16
"""The most lookups at a time."""
RETRY_S = 5.0
"""The pause after a failed lookup."""
_STEP_S = 0.02


class _Lookup(threading.Thread):
    """One call of getaddrinfo(3). It may hang, so it must not use a thread of hafwd's pool."""

    def __init__(self, endpoint: str) -> None:
        super().__init__(daemon=True)
        self._endpoint = endpoint
        self.address = ""

    def run(self) -> None:
        """Store the first address with the port, as `wg` would choose it."""
        name = host_name(self._endpoint).encode()
        port = self._endpoint.rpartition(":")[2]
        with suppress(OSError):
            family, *_, address = socket.getaddrinfo(name, None, type=socket.SOCK_DGRAM)[0]
            host = f"[{address[0]}]" if family == socket.AF_INET6 else address[0]
            self.address = f"{host}:{port}"


class EndpointResolver:
    """The lookups for one tunnel. Each call of `resolve` continues those of the last call."""

    def __init__(self) -> None:
        self._lookups: dict[str, _Lookup] = {}
        self._failed_at: dict[str, float] = {}

    def has_failed(self, endpoint: str) -> bool:
        """Return True if the last lookup of an endpoint has failed."""
        return endpoint in self._failed_at

    async def resolve(self, endpoints: Collection[str], wait_s: float) -> dict[str, str]:
        """Start the lookups that are due, and return the addresses found within `wait_s`."""
        now = time.monotonic()
        self._failed_at = {key: at for key, at in self._failed_at.items() if key in endpoints}
        # Names that keep failing must not hold up the others.
        for endpoint in sorted(endpoints, key=lambda key: self._failed_at.get(key, 0.0)):
            is_due = not self.has_failed(endpoint) or now >= self._failed_at[endpoint] + RETRY_S
            if is_due and endpoint not in self._lookups and len(self._lookups) < LOOKUPS_MAX:
                self._lookups[endpoint] = _Lookup(endpoint)
                self._lookups[endpoint].start()
        for lookup in self._lookups.values():
            while lookup.is_alive() and time.monotonic() < now + wait_s:
                await asyncio.sleep(_STEP_S)
        addresses = {}
        for endpoint, lookup in list(self._lookups.items()):
            if lookup.is_alive():
                continue
            del self._lookups[endpoint]
            if lookup.address:
                addresses[endpoint] = lookup.address
                self._failed_at.pop(endpoint, None)
            else:
                self._failed_at[endpoint] = time.monotonic()
        return addresses
