"""hafwd's API: msgpack over a ZeroMQ ROUTER on ``ipc://RUN/hafwd.sock``. Shell.

One request a message (`hafw.node.local.api`), one `Reply` back. A message that is no request, and
a request that is refused, get a `Reply` that says why. Bounds: messages of at most
`MESSAGE_BYTES_MAX`, `REQUESTS_MAX` at work at a time; what comes beyond that is answered "busy"
and not queued. The socket lies in a folder that only root may enter.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import zmq
import zmq.asyncio

from hafw.errors import HafwError
from hafw.node.local.api import Reply, Request, decode_request, encode
from hafw.node.runtime.component import (
    Component,
)
from hafw.paths import NodePaths

MESSAGE_BYTES_MAX = 65536
REQUESTS_MAX = 16
UNBIND_S = 0.1

Handler = Callable[[Request], Awaitable[dict[str, Any]]]


class ApiServer(Component):
    """Answers requests with `handler`, which raises HafwError to refuse one."""

    runs_while_stopping = True

    def __init__(self, paths: NodePaths, handler: Handler) -> None:
        self._handler, self._file = handler, paths.hafwd_socket
        self._context = zmq.asyncio.Context()
        self._socket = self._context.socket(zmq.ROUTER)
        self._socket.setsockopt(zmq.LINGER, 0)
        self._socket.setsockopt(zmq.MAXMSGSIZE, MESSAGE_BYTES_MAX)
        # The caller holds hafwd's lock: a socket file found here has no owner; bind unlinks it.
        self._address = f"ipc://{paths.hafwd_socket}"
        self._socket.bind(self._address)
        self._tasks = 0
        self.answered = 0
        self.refused = 0

    async def run(self) -> None:
        """Until cancelled. A bug in the handler ends it: `AssertionError` is never caught."""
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
        """After somebody removed the socket's file."""
        with suppress(zmq.ZMQError):
            self._socket.unbind(self._address)
        # ZeroMQ unlinks the old file in its own time, and would take the new one.
        await asyncio.sleep(UNBIND_S)
        with suppress(zmq.ZMQError):  # Looked at again in a second.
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
        try:
            reply = Reply(ok=True, result=await self._handler(decode_request(message)))
        except HafwError as error:
            reply = _refusal(str(error))
        finally:
            self._tasks -= 1
        await self._send_reply(identity, reply)

    async def _send_reply(self, identity: bytes, reply: Reply) -> None:
        if reply.ok:
            self.answered += 1
        else:
            self.refused += 1
        # Not waited for: ROUTER drops what is for a client that is gone or does not read.
        with suppress(zmq.Again, zmq.ZMQError):
            await self._socket.send_multipart([identity, encode(reply)], zmq.DONTWAIT)


def _refusal(text: str) -> Reply:
    return Reply(ok=False, error=text)
