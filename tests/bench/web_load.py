"""A web-like load for bench-balance: HTTP clients and their server, in one thread.

Each client opens a connection, makes some requests, closes it and begins again. The number of
clients is fixed, so the gateways set the pace. Every response is compared with what was sent.
"""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import Sequence
from contextlib import AsyncExitStack, closing, suppress
from typing import NamedTuple

from hafw.base.errors import StateError
from tests.bench.harness import UsageMeter, socket_in

PORT = 80
SERVERS = {socket.AF_INET: "198.51.100.10", socket.AF_INET6: "2001:db8:2::10"}
_TEXT = bytes(random.Random(1).choices(b"abcdefghijklmnopqrstuvwxyz <>/=", k=200_000))
_END = b"\r\n\r\n"


class Mix(NamedTuple):
    """The requests of a connection, and the response sizes from which each one draws."""

    requests: int
    sizes: Sequence[int]


WEB = Mix(5, [1_000] * 4 + [10_000] * 3 + [50_000] * 2 + [200_000])
SHORT = Mix(1, [100])


class Rates(NamedTuple):
    """What the clients have completed in a second, and the CPU time of the engines in it."""

    megabits: float
    connections: float
    cpus: float


class WebLoad:
    """One run of the load between the lab's client and server, half of it over IPv6."""

    def __init__(self, mix: Mix, clients: int) -> None:
        self._mix = mix
        self._clients = clients
        self._random = random.Random(1)
        self._bytes = self._connections = 0
        self._is_over = False

    async def run(self, warm_up_s: float, seconds: float, engines: Sequence[int]) -> Rates:
        """Return the rates after a warm-up. Raises StateError if any connection fails."""
        async with AsyncExitStack() as stack:
            for family, address in SERVERS.items():
                listener = socket_in("hafw-server", family=family)
                listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                listener.bind((address, PORT))
                await stack.enter_async_context(await asyncio.start_server(_serve, sock=listener))
            clients = asyncio.gather(*map(self._browse, [*SERVERS] * (self._clients // 2)))
            await asyncio.sleep(warm_up_s)
            meter = UsageMeter(*engines)
            self._connections = 0
            self._bytes = 0
            await asyncio.sleep(seconds)
            spent_s = meter.elapsed_s()
            self._is_over = True
            totals = self._bytes * 8 / 1e6, self._connections, meter.used() / 1e9
            rates = Rates(*(total / spent_s for total in totals))
            try:
                await asyncio.wait_for(clients, 60)
            except (OSError, EOFError) as error:
                raise StateError(f"a connection of the load has failed: {error!r}") from None
        return rates

    async def _browse(self, family: socket.AddressFamily) -> None:
        """Make one connection after the other, until the run is over."""
        while True:
            sock = socket_in("hafw-client", family=family)
            sock.setblocking(False)
            await asyncio.get_running_loop().sock_connect(sock, (SERVERS[family], PORT))
            reader, writer = await asyncio.open_connection(sock=sock)
            with closing(writer):
                for size in self._random.choices(self._mix.sizes, k=self._mix.requests):
                    writer.write(b"GET /%d HTTP/1.1\r\nHost: www.example.com" % size + _END)
                    await reader.readuntil(_END)
                    await self._read_body(reader, size)
                    if self._is_over:
                        return
            self._connections += 1

    async def _read_body(self, reader: asyncio.StreamReader, size: int) -> None:
        """Compare a response, and count its bytes as they arrive."""
        received = 0
        while received < size:
            chunk = await reader.read(size - received)
            if not (chunk and _TEXT.startswith(chunk, received)):
                raise StateError("a response of the load is incomplete or has wrong bytes")
            received += len(chunk)
            self._bytes += len(chunk)


async def _serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Answer each request with as many bytes as its path says."""
    with closing(writer), suppress(OSError, EOFError, asyncio.CancelledError):
        while True:
            size = int((await reader.readuntil(_END)).split()[1][1:])
            head = b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: %d" % size
            writer.write(head + _END + _TEXT[:size])
