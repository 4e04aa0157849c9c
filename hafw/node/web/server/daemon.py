"""The daemon hafw-webd: serve HTTP on the sockets that hafwd has opened, without root. Shell.

The daemon reads its certificate and the page, and then gives up all privileges. It has neither
cluster.yaml nor the tokens, and no root helper. It ends when its socket to hafwd closes.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import logging
import resource
import socket
import ssl
import sys
from contextlib import suppress
from pathlib import Path

import msgspec
import tornado.platform.asyncio  # noqa: F401  # Tornado would import it after root is given up.
from tornado.web import Application

from hafw.base.errors import HafwError
from hafw.base.process.privileges import drop_privileges, user_of
from hafw.node.web import contract
from hafw.node.web.certificate import server_context
from hafw.node.web.contract import ApiError, Call, Caller, Reply, Request
from hafw.node.web.server.app import api_application, metrics_application
from hafw.node.web.server.listener import HttpPort

QUICK_S, SLOW_S = 10.0, 120.0
"""How long hafwd may take to answer. Changes, searches and traces are slow."""
CALLS_MAX = 256
"""The most calls that may wait for a hafwd that does not answer."""


class HafwdClient:
    """The `Backend` that passes requests to hafwd over a connected socket."""

    def __init__(self, channel: socket.socket) -> None:
        self._channel = channel
        self._numbers = itertools.count()
        self._unsent: asyncio.Queue[Call] = asyncio.Queue(CALLS_MAX)
        self._waiting: dict[int, asyncio.Future[Reply]] = {}

    async def call(self, caller: Caller, request: Request) -> bytes:
        """Return hafwd's answer to a request. Raises ApiError."""
        number = next(self._numbers)
        is_slow = isinstance(request, contract.Change | contract.WorkerRequest | contract.ReadList)
        future = self._waiting[number] = asyncio.get_running_loop().create_future()
        try:
            self._unsent.put_nowait(Call(number, caller, request))
            reply: Reply = await asyncio.wait_for(future, SLOW_S if is_slow else QUICK_S)
        except (TimeoutError, asyncio.QueueFull):
            raise ApiError("unavailable", "hafwd does not answer") from None
        finally:
            del self._waiting[number]
        if reply.code is not None:
            raise ApiError(reply.code, reply.error)
        return reply.body

    async def run(self) -> None:
        """Send calls and receive replies, until hafwd closes the socket."""
        reader, writer = await asyncio.open_unix_connection(sock=self._channel)
        sending = asyncio.create_task(self._send(writer))
        try:
            with suppress(EOFError, ConnectionError):
                while True:
                    size = int.from_bytes(await reader.readexactly(contract.LENGTH_BYTES))
                    reply = msgspec.msgpack.decode(await reader.readexactly(size), type=Reply)
                    if (future := self._waiting.get(reply.number)) and not future.done():
                        future.set_result(reply)
        finally:
            sending.cancel()
            writer.close()

    async def _send(self, writer: asyncio.StreamWriter) -> None:
        """Send the queued calls, except those that have timed out, and keepalives."""
        with suppress(ConnectionError):
            while True:
                try:
                    async with asyncio.timeout(contract.KEEPALIVE_S):
                        call = await self._unsent.get()
                except TimeoutError:
                    writer.write(bytes(contract.LENGTH_BYTES))
                else:
                    if call.number in self._waiting:
                        writer.write(contract.frame(call))
                await writer.drain()


async def _serve(
    hafwd: HafwdClient,
    ports: list[tuple[Application, ssl.SSLContext | None, list[socket.socket]]],
) -> None:
    """Serve each application on its sockets, for as long as hafwd is there."""
    async with asyncio.TaskGroup() as group:
        tasks = [
            group.create_task(HttpPort(app, is_api=tls is not None, tls=tls).run(listeners))
            for app, tls, listeners in ports
        ]
        await hafwd.run()
        for task in tasks:
            task.cancel()


def _inherited_socket(fd: str) -> socket.socket:
    """Return the non-blocking socket that has this descriptor."""
    inherited = socket.socket(fileno=int(fd))
    inherited.setblocking(False)
    return inherited


def main() -> None:
    """Run hafw-webd with the descriptors that the command line names."""
    parser = argparse.ArgumentParser(prog="hafw-webd", description="Started by hafwd.")
    parser.add_argument("--hafwd", type=_inherited_socket, required=True)
    parser.add_argument("--metrics", type=_inherited_socket, nargs="*", default=[])
    parser.add_argument("--api", type=_inherited_socket, nargs="*", default=[])
    parser.add_argument("--certificate", type=Path, required=True)
    arguments = parser.parse_args()
    logging.getLogger("tornado.general").disabled = True  # It logs each bad client.
    hafwd = HafwdClient(arguments.hafwd)
    ports: list[tuple[Application, ssl.SSLContext | None, list[socket.socket]]]
    ports = [(metrics_application(hafwd), None, arguments.metrics)]
    try:
        if arguments.api:
            tls = server_context(arguments.certificate)
            ports.append((api_application(hafwd), tls, arguments.api))
        drop_privileges(user_of(contract.DAEMON))
    except (HafwError, OSError) as error:
        sys.exit(str(error))
    resource.setrlimit(resource.RLIMIT_NPROC, (0, 0))  # No child may outlive this process.
    asyncio.run(_serve(hafwd, ports))


if __name__ == "__main__":
    main()
