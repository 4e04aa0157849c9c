"""Accept the clients of an HTTP port, within limits on their number, rate and time. Shell.

One connection is accepted every `ACCEPT_S`, and the others wait in the kernel. Beyond
`CLIENTS_MAX` the oldest connection is closed, so that idle clients cannot lock anybody out. A
connection that has presented a valid token is closed only if all have.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Sequence
from contextlib import suppress
from typing import Any
from weakref import WeakSet

from tornado.httpserver import HTTPServer
from tornado.iostream import IOStream, SSLIOStream
from tornado.web import Application

from hafw.features.metrics.endpoint import ACCEPT_S, CLIENT_S, CLIENTS_MAX, REQUEST_BYTES_MAX

API_CLIENTS_MAX = 128
BODY_BYTES_MAX = 1 << 20
_DISCARDED_BYTES_MAX = 4 * BODY_BYTES_MAX
"""A body of up to this size is read to its end, so that the client receives the error."""
_BUFFER_BYTES_MAX = 128 << 10

authenticated: WeakSet[IOStream] = WeakSet()
"""The connections that have presented a valid token."""


class HttpPort:
    """An HTTP server on several listening sockets. Its limits apply to all of them together.

    The port of the API keeps connections alive. That of the metrics has one request in each.
    """

    def __init__(
        self, application: Application, *, is_api: bool, tls: ssl.SSLContext | None = None
    ) -> None:
        self._server = HTTPServer(
            application,
            no_keep_alive=not is_api,
            max_header_size=REQUEST_BYTES_MAX,
            max_body_size=_DISCARDED_BYTES_MAX if is_api else REQUEST_BYTES_MAX,
            idle_connection_timeout=CLIENT_S,
            body_timeout=CLIENT_S,
        )
        self._tls = tls
        self._clients_max = API_CLIENTS_MAX if is_api else CLIENTS_MAX
        self._streams: list[IOStream] = []
        self._accept_lock = asyncio.Lock()

    async def run(self, listeners: Sequence[socket.socket]) -> None:
        """Serve the clients of non-blocking listening sockets, until cancelled."""
        try:
            await asyncio.gather(*map(self._accept, listeners))
        finally:
            await self._server.close_all_connections()

    async def _accept(self, listener: socket.socket) -> None:
        """Accept the clients of one listening socket, until cancelled."""
        while True:
            with suppress(OSError):
                self._admit(*await asyncio.get_running_loop().sock_accept(listener))
            async with self._accept_lock:
                await asyncio.sleep(ACCEPT_S)

    def _admit(self, client: socket.socket, address: Any) -> None:
        """Hand a new connection to the server, and close another if there are too many."""
        self._streams = [stream for stream in self._streams if not stream.closed()]
        if len(self._streams) >= self._clients_max:
            min(self._streams, key=authenticated.__contains__).close()
        if self._tls is None:
            stream = IOStream(client, max_buffer_size=_BUFFER_BYTES_MAX)
        else:
            with client:  # Wrapping takes the descriptor over, unless it fails.
                wrapped = self._tls.wrap_socket(
                    client, server_side=True, do_handshake_on_connect=False
                )
            stream = SSLIOStream(wrapped, max_buffer_size=_BUFFER_BYTES_MAX)
        self._streams.append(stream)
        self._server.handle_stream(stream, address)
