"""As much of HTTP as a scraper needs: ``GET /metrics``, one request a connection. Shell.

Whoever reaches the port may cost hafwd little. It takes one connection each `ACCEPT_S`; the others
wait in the kernel. Each has `CLIENT_S` and `REQUEST_BYTES_MAX`. Beyond `CLIENTS_MAX` the oldest is
cut off, so that those who say nothing keep no scraper out.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress

ACCEPT_S = 0.01
CLIENT_S = 10.0
CLIENTS_MAX = 32
REQUEST_BYTES_MAX = 8192
_READS_MAX = 16
_IP_FREEBIND = 15


def listening(address: str, port: int) -> socket.socket:
    """Also at an address that is not there yet: hafwd starts before the network. OSError."""
    made = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    try:
        made.setblocking(False)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        made.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
        if ":" in address:
            made.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        made.bind((address, port))
        made.listen()
    except OSError:
        made.close()
        raise
    return made


class Endpoint:
    """The bounds hold for all of its sockets together."""

    def __init__(self, page: Callable[[], Awaitable[bytes]]) -> None:
        self._page = page
        self._clients: list[asyncio.Task[None]] = []
        self._turn = asyncio.Lock()

    async def serve(self, door: socket.socket) -> None:
        """Until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                with suppress(OSError):
                    client, _ = await asyncio.get_running_loop().sock_accept(door)
                    self._admit(client, tasks)
                async with self._turn:
                    await asyncio.sleep(ACCEPT_S)

    def _admit(self, client: socket.socket, tasks: asyncio.TaskGroup) -> None:
        self._clients = [task for task in self._clients if not task.done()]
        if len(self._clients) >= CLIENTS_MAX:
            self._clients.pop(0).cancel()
        self._clients.append(tasks.create_task(self._talk(client)))
        self._clients[-1].add_done_callback(lambda _: client.close())

    async def _talk(self, client: socket.socket) -> None:
        loop, request = asyncio.get_running_loop(), b""
        with suppress(OSError):
            async with asyncio.timeout(CLIENT_S):
                for _ in range(_READS_MAX):
                    request += await loop.sock_recv(client, REQUEST_BYTES_MAX - len(request))
                    if b"\n\r\n" in request or b"\n\n" in request:
                        await loop.sock_sendall(client, await self._answer(request))
                        return

    async def _answer(self, request: bytes) -> bytes:
        method, target, *_ = *request.split(b" ", 2), b""
        if method not in (b"GET", b"HEAD"):
            status, body = "405 Method Not Allowed\r\nAllow: GET, HEAD", b"GET /metrics\n"
        elif target.partition(b"?")[0] != b"/metrics":
            status, body = "404 Not Found", b"hafw's metrics are at /metrics\n"
        else:
            status, body = "200 OK", await self._page()
        head = (
            f"HTTP/1.1 {status}\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\n"
            f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
        )
        return head.encode() + (b"" if method == b"HEAD" else body)
