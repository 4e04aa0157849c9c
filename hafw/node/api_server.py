"""The server of hafwd's API: msgpack over a ZeroMQ ROUTER on ``ipc://RUN/hafwd.sock``. Shell.

Each message is one request (`hafw.runtime.clients.api`) and gets one `Reply`, which says why if
the request is malformed or refused. A message has at most `MESSAGE_BYTES_MAX`. At most
`REQUESTS_MAX` are handled at a time; further ones are answered "busy" and not queued. Only root
may enter the socket's directory.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import zmq
import zmq.asyncio

from hafw.base.errors import HafwError
from hafw.base.paths import NodePaths
from hafw.runtime.clients.api import Reply, Request, decode_request, encode
from hafw.runtime.component import (
    Component,
)

MESSAGE_BYTES_MAX = 128 << 20
"""A request may carry the texts of a revision."""
REQUESTS_MAX = 16
UNBIND_S = 0.1
LINGER_MS = 500
"""How long a hafwd that ends waits for its last replies to leave."""

Handler = Callable[[Request], Awaitable[dict[str, Any]]]


class ApiServer(Component):
    """The component that receives hafwctl's requests and passes them to `handler`.

    The handler returns the result, or raises HafwError to refuse a request.
    """

    runs_while_stopping = True

    def __init__(self, paths: NodePaths, handler: Handler) -> None:
        self._handler = handler
        self._file = paths.hafwd_socket
        self._context = zmq.asyncio.Context()
        self._socket = self._context.socket(zmq.ROUTER)
        self._socket.setsockopt(zmq.LINGER, LINGER_MS)
        self._socket.setsockopt(zmq.MAXMSGSIZE, MESSAGE_BYTES_MAX)
        # The caller holds hafwd's lock: a socket file found here has no owner; bind unlinks it.
        self._address = f"ipc://{paths.hafwd_socket}"
        self._socket.bind(self._address)
        self._tasks = 0
        self.answered = 0
        self.refused = 0

    async def run(self) -> None:
        """Serve requests until cancelled. A bug in the handler ends hafwd."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                frames: list[bytes] = await self._socket.recv_multipart()
                if len(frames) != 2:
                    if frames:
                        await self._send_reply(frames[0], _refusal("a request is one frame"))
                    continue
                identity, message = frames
                if self._tasks >= REQUESTS_MAX:
                    await self._send_reply(
                        identity, _refusal(f"busy: {REQUESTS_MAX} requests open")
                    )
                    continue
                self._tasks += 1
                tasks.create_task(self._handle(identity, message))

    async def bind_again(self) -> None:
        """Recreate the socket's file after somebody removed it."""
        with suppress(zmq.ZMQError):
            self._socket.unbind(self._address)
        # ZeroMQ unlinks the old file asynchronously, and could remove the new one.
        await asyncio.sleep(UNBIND_S)
        with suppress(zmq.ZMQError):  # The caller retries in a second.
            self._socket.bind(self._address)

    def counters(self) -> dict[str, int]:
        """Return how many requests were answered, and how many refused."""
        return {"api_answered": self.answered, "api_refused": self.refused}

    def close(self) -> None:
        """Close the socket and remove its file."""
        self._socket.close()
        self._context.term()
        self._file.unlink(missing_ok=True)

    async def _handle(self, identity: bytes, message: bytes) -> None:
        """Decode one request, run the handler, and send its result or error to the client."""
        try:
            reply = Reply(ok=True, result=await self._handler(decode_request(message)))
        except (HafwError, OSError) as error:
            reply = _refusal(str(error))
        finally:
            self._tasks -= 1
        await self._send_reply(identity, reply)

    async def _send_reply(self, identity: bytes, reply: Reply) -> None:
        """Count a reply and send it to a client, without waiting."""
        if reply.ok:
            self.answered += 1
        else:
            self.refused += 1
        # A ROUTER drops the reply if the client is gone or does not read.
        with suppress(zmq.Again, zmq.ZMQError):
            await self._socket.send_multipart([identity, encode(reply)], zmq.DONTWAIT)


def _refusal(text: str) -> Reply:
    """Return a reply that refuses a request with this error."""
    return Reply(ok=False, error=text)
