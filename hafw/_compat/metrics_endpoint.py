"""The HTTP server for ``GET /metrics`` that ran inside hafwd before hafw-webd existed."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress

from hafw.metrics.endpoint import ACCEPT_S, CLIENT_S, CLIENTS_MAX, REQUEST_BYTES_MAX

_READS_MAX = 16


class Endpoint:
    """The HTTP server for ``/metrics``. Its limits apply to all listening sockets together."""

    def __init__(self, page: Callable[[], Awaitable[bytes]]) -> None:
        self._page = page
        self._clients: list[asyncio.Task[None]] = []
        self._accept_lock = asyncio.Lock()

    async def run(self, listener: socket.socket) -> None:
        """Accept and answer clients on a listening socket, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                with suppress(OSError):
                    client, _ = await asyncio.get_running_loop().sock_accept(listener)
                    self._admit(client, tasks)
                async with self._accept_lock:
                    await asyncio.sleep(ACCEPT_S)

    def _admit(self, client: socket.socket, tasks: asyncio.TaskGroup) -> None:
        """Start a task for a new client, closing the oldest client if there are too many."""
        self._clients = [task for task in self._clients if not task.done()]
        if len(self._clients) >= CLIENTS_MAX:
            self._clients.pop(0).cancel()
        self._clients.append(tasks.create_task(self._serve_client(client)))
        self._clients[-1].add_done_callback(lambda _: client.close())

    async def _serve_client(self, client: socket.socket) -> None:
        """Read one HTTP request from a client and send the response, within `CLIENT_S`."""
        loop = asyncio.get_running_loop()
        request = b""
        with suppress(OSError):
            async with asyncio.timeout(CLIENT_S):
                for _ in range(_READS_MAX):
                    request += await loop.sock_recv(client, REQUEST_BYTES_MAX - len(request))
                    if b"\n\r\n" in request or b"\n\n" in request:
                        await loop.sock_sendall(client, await self._answer(request))
                        return

    async def _answer(self, request: bytes) -> bytes:
        """Return the HTTP response to a request: the metrics page, 404 or 405."""
        method, target, *_ = *request.split(b" ", 2), b""
        if method not in (b"GET", b"HEAD"):
            status = "405 Method Not Allowed\r\nAllow: GET, HEAD"
            body = b"GET /metrics\n"
        elif target.partition(b"?")[0] != b"/metrics":
            status = "404 Not Found"
            body = b"hafw's metrics are at /metrics\n"
        else:
            status = "200 OK"
            body = await self._page()
        head = (
            f"HTTP/1.1 {status}\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\n"
            f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
        )
        return head.encode() + (b"" if method == b"HEAD" else body)
