"""The socket to which the engine writes its log of dropped packets. Shell."""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from pathlib import Path

from hafw.base.errors import HafwError
from hafw.base.flow import Tuple
from hafw.features.inspection.drops import (
    DropTally,
    blocked_connection,
    end_connections,
    end_hairpin_connections,
)
from hafw.runtime.component import NextPass, Reconciler

READ_BYTES = 65536
"""The size of one read, and the longest line."""
READ_REST_S = 0.005
"""The pause after each read, which bounds the load that a flood of drops causes."""
SEARCHED_MAX = 65536
SEARCH_REST_FACTOR = 10
"""After a walk over the conntrack table, the next one waits this many times as long."""

Report = Callable[[Collection[Tuple]], Awaitable[None]]


class DropLog(Reconciler):
    """The reader of the engine's log. Its loop searches for the flows that no lookup finds."""

    def __init__(
        self, file: Path, held: Callable[[], list[int]], report: Report, link: Path
    ) -> None:
        """`held` returns the groups that this node holds. `report` informs the other holders."""
        super().__init__()
        self._file = file
        self._link = link
        self._uid: int | None = None
        self.writers = 0
        self.tally = DropTally()
        self._held = held
        self._report = report
        self._server: asyncio.Server | None = None
        self._searched: set[Tuple] = set()
        self._looking_up = asyncio.Lock()
        self._searching = asyncio.Lock()
        self.ended = 0
        self.error = ""

    async def listen(self, uid: int = 0) -> None:
        """Create the socket unless it exists. Only root and `uid` may connect. Raises OSError."""
        if self._server is None or not self._link.exists():
            await self._bind()
        if uid != self._uid:
            os.chown(self._file, uid, -1)
            self._uid = uid

    async def _bind(self) -> None:
        """Create the socket and the link to it. Raises OSError."""
        self.close()
        with socket.socket(socket.AF_UNIX) as bound:
            bound.bind(str(self._file))
            self._file.chmod(0o600)
            self._server = await asyncio.start_unix_server(self._read, sock=bound.dup())
        self._link.symlink_to(self._file)

    def close(self) -> None:
        """Stop listening, and remove the socket's file."""
        if self._server is not None:
            self._server.close()
        self._server = None
        self.error = ""
        self._uid = None
        self._link.unlink(missing_ok=True)
        self._file.unlink(missing_ok=True)

    async def reconcile(self) -> NextPass:
        """Search the table once, and rest for a multiple of the time that it took."""
        began = time.monotonic()
        await self._search()
        return NextPass(rest_s=SEARCH_REST_FACTOR * (time.monotonic() - began))

    async def finish(self) -> None:
        """End the connections that have been reported so far, without waiting for a rest."""
        await asyncio.sleep(2 * READ_REST_S)
        async with self._looking_up:
            await asyncio.gather(self._search(), self._report(()))

    async def on_report(self, packets: set[Tuple]) -> None:
        """End the connections that an owner's engine has blocked. Without any, search at once."""
        await (self._end(packets) if packets else self._search())

    async def _search(self) -> None:
        """Search the table for the reported flows that have both addresses translated."""
        async with self._searching:
            packets = self._searched
            self._searched = set()
            if not packets:
                return
            try:
                ended = await asyncio.to_thread(end_hairpin_connections, packets, self._held())
                self.ended += ended
            except HafwError as error:
                self.error = str(error)

    async def _read(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Act on the lines of one connection until it ends, or until hafwd does."""
        rest = b""
        self.writers += 1
        with suppress(OSError, asyncio.CancelledError):
            while chunk := await reader.read(READ_BYTES):
                *lines, rest = (rest[:READ_BYTES] + chunk).split(b"\n")
                for line in lines:
                    self.tally.add(line)
                if packets := set(filter(None, map(blocked_connection, lines))):
                    async with self._looking_up:
                        await asyncio.gather(self._end(packets), self._report(packets))
                await asyncio.sleep(READ_REST_S)
        self.writers -= 1
        writer.close()

    async def _end(self, packets: set[Tuple]) -> None:
        """End the connections of these packets, or leave them to the next search."""
        try:
            held = self._held()
            ended, missing = await asyncio.to_thread(end_connections, packets, held)
        except HafwError as error:
            self.error = str(error)
            return
        self.ended = self.ended + ended
        self.error = ""
        if held and missing and len(self._searched) < SEARCHED_MAX:
            self._searched |= missing
            self.wake()
