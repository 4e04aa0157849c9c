"""Serves this gateway's conntrack table to hafwctl on another gateway. Shell.

Each request has one small reply: a chunk of a dump, or the result for a few keys. hafwctl filters
the entries itself, so that no turn of hafw-syncd takes long. Deletions use a separate netlink
socket, so hafw-syncd sees them like those of any other program.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import msgspec

from hafw.base.errors import KernelError
from hafw.base.flow import AF_INET, AF_INET6, FlowKey
from sync.conntrack.dumper import Dumper
from sync.conntrack.table import LocalConntrackTable
from sync.snapshots.messages import TableAnswer, TableAsk, TableDump, TableKeys

DUMPS_MAX = 4
"""The limit on concurrent dumps. A further one ends the dump that has been idle longest."""
SILENT_S_MAX = 300.0
"""How long an idle dump is kept. The user may be reading the list in a pager."""


class _Dump(msgspec.Struct):
    """One client's running dump. `owed` is True while the client waits for a chunk."""

    dumper: Dumper
    asked_at: float
    owed: bool = True


class TableServer:
    """Answers hafwctl's dump, lookup and delete requests, with one dump per client connection."""

    def __init__(
        self, table: LocalConntrackTable, in_thread: Callable[[Iterator[bytes]], Dumper]
    ) -> None:
        self._table = table
        self._in_thread = in_thread
        self._dumps: dict[bytes, _Dump] = {}
        self._answers: list[tuple[bytes, TableAnswer]] = []

    def close(self) -> None:
        """Abort the dumps that peers have asked for, and close the conntrack table."""
        for client in list(self._dumps):
            self._drop(client)
        self._table.close()

    def on_ask(self, client: bytes, ask: TableAsk, *, now: float) -> None:
        """Handle a peer's request for conntrack entries. `answers` returns the reply later."""
        if isinstance(ask, TableKeys):
            self._answers.append((client, self._by_keys(ask)))
        elif isinstance(ask, TableDump):
            self._drop(client)
            if len(self._dumps) >= DUMPS_MAX:
                self._drop(min(self._dumps, key=lambda other: self._dumps[other].asked_at))
            chunks = self._table.network() if ask.only is None else self._table.dump(ask.only)
            self._dumps[client] = _Dump(self._in_thread(chunks), now)
        elif client in self._dumps:
            self._dumps[client].asked_at = now
            self._dumps[client].owed = True
        else:
            self._answers.append(
                (client, TableAnswer(error="the dump has expired: run the command again"))
            )

    @property
    def has_job(self) -> bool:
        """Whether a dump is running for a client."""
        return bool(self._dumps)

    def answers(self, *, now: float) -> list[tuple[bytes, TableAnswer]]:
        """Return the replies that are ready, each with its client, and drop finished or idle
        dumps.
        """
        ready = self._answers
        self._answers = []
        for client, dump in list(self._dumps.items()):
            if dump.owed and isinstance(chunk := dump.dumper.take_any(), bytes):
                dump.owed = False
                ready.append((client, TableAnswer(chunk)))
            elif dump.dumper.done:
                ready.append((client, TableAnswer(error=str(dump.dumper.error or ""))))
            if dump.dumper.done or now - dump.asked_at > SILENT_S_MAX:
                self._drop(client)
        return ready

    def _by_keys(self, ask: TableKeys) -> TableAnswer:
        """Look up or delete the requested flows, and return the reply."""
        if not all(map(_is_valid_key, ask.keys)):
            return TableAnswer(error="invalid flow tuple")
        try:
            if ask.delete:
                return TableAnswer(deleted=self._table.delete(ask.keys))
            return TableAnswer(entries=self._table.get(ask.keys))
        except KernelError as error:
            return TableAnswer(error=str(error))

    def _drop(self, client: bytes) -> None:
        """Cancel a client's dump, if it has one."""
        if (dump := self._dumps.pop(client, None)) is not None:
            dump.dumper.cancel()


def _is_valid_key(key: FlowKey) -> bool:
    """Return True if the key's addresses, protocol, ports and zone are within their valid
    ranges.
    """
    orig = key.orig
    return (
        len(orig.src) == len(orig.dst) == {AF_INET: 4, AF_INET6: 16}.get(orig.family)
        and 0 <= orig.proto <= 0xFF
        and all(0 <= number <= 0xFFFF for number in (key.zone, orig.sport, orig.dport))
    )
