"""Read the counters of named nftables rules in the background of hafwd. Shell.

A rule is named by its comment. In the kernel it is a rule or an element of a map
(`hafw.policy.compiler.verdict_maps`). The first scan of a policy finds the chains and maps that
have named rules, and later scans read only those. A scan pauses often, and scans are spaced so
that they take `SHARE` of the time. A caller never waits long: it gets the last counters and their
age.
"""

from __future__ import annotations

import asyncio
import re
import socket
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress

from hafw.features.metrics.catalogue import MetricTables
from hafw.kernel import uapi
from hafw.kernel.counters import dump_chunks
from hafw.kernel.netlink import (
    NFTABLES,
    attribute,
    attributes,
    nfgenmsg,
    text,
)
from hafw.kernel.nft.counters import commented_counters
from hafw.kernel.nft.messages import TABLE_ATTRIBUTE
from hafw.kernel.nft.tables import FAMILIES, FILE_TABLE_PREFIX, OWN_TABLES

SHARE = 0.003
WAIT_S = 0.01
WORK_S = 0.004
PAUSE_S = 0.012

_SELECTORS = (TABLE_ATTRIBUTE, uapi.NFTA_RULE_CHAIN)
"""The attributes that narrow a dump. NFTA_SET_ELEM_LIST_SET has the number of the second."""
_TITLED = re.compile(r"([a-z_.]+)\.\d+: (.+)")
_MAY_BE_TITLED = re.compile(rb"\.\d+: ")

Place = tuple[int, int, bytes, bytes]
"""A netlink dump to request: the message type, the family, the table, and the chain or map."""
Key = tuple[bool, str, str]
"""``(True, table, name)`` for a named counter, or ``(False, section, comment)`` for rules."""


class RuleCounters:
    """A background reader and cache of the counters of at most `most` rules and named counters.

    `kept` is a netfilter netlink socket that nothing else uses.
    """

    def __init__(self, kept: socket.socket, most: int) -> None:
        self._netlink = kept
        self._most = most
        self._wanted = asyncio.Event()
        self._scanned = asyncio.Event()
        self._policy: object = None
        self._places: list[Place] | None = None
        self._tables: MetricTables = {}
        self._left_out = 0
        self._read_at = self._due = self._cost_s = self._paused_at_s = 0.0

    async def tables(self, policy: object) -> MetricTables:
        """Return the last counters as metric tables, and request a new scan if one is due.

        `policy` is any value that changes when another policy is loaded.
        """
        if policy != self._policy:
            self._policy = policy
            self._places = None
            self._tables = {}
            self._due = 0.0
        if time.monotonic() >= self._due and not self._wanted.is_set():
            self._wanted.set()
            self._scanned.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(WAIT_S):
                    await self._scanned.wait()
        walk = {"age_s": round(time.monotonic() - self._read_at, 3), "left_out": self._left_out}
        return self._tables and self._tables | {"walk": [walk]}

    async def run(self) -> None:
        """Scan the counters whenever `tables` requests it, until cancelled."""
        while True:
            await self._wanted.wait()
            self._cost_s = self._paused_at_s = 0.0
            try:
                await self._scan()
            except OSError:  # The tables changed during the scan.
                self._places = None
                self._due = time.monotonic() + self._cost_s / SHARE
            self._wanted.clear()
            self._scanned.set()

    async def _scan(self) -> None:
        """Read all counters from the kernel into the cache, and schedule the next scan."""
        policy = self._policy
        known = self._places
        counts: dict[Key, tuple[int, int]] = {}
        places: dict[Place, None] = {}
        left_out = set()
        next_s = 0.0
        for place in known or sorted([place async for place in self._all_places()], key=_in_order):
            before_s = self._cost_s
            async for payload in self._dump(*place):
                for key, counter in _counters(place, payload):
                    if key in counts or len(counts) < self._most:
                        size, packets = counts.get(key, (0, 0))
                        size += int.from_bytes(counter[uapi.NFTA_COUNTER_BYTES])
                        counts[key] = (
                            size,
                            packets + int.from_bytes(counter[uapi.NFTA_COUNTER_PACKETS]),
                        )
                        places[place] = None
                    else:
                        left_out.add(hash(key))
            next_s += self._cost_s - before_s if place in places else 0
        if policy != self._policy:
            return
        self._read_at = time.monotonic()
        self._tables = {"rules": [], "named": []}
        self._due = self._read_at + next_s / SHARE
        if not known:
            self._places = list(places)
            self._left_out = len(left_out)
        for (named, where, name), (size, packets) in counts.items():
            row = {"table": where, "counter": name} if named else {"section": where, "rule": name}
            table = self._tables["named" if named else "rules"]
            table.append({**row, "bytes": size, "packets": packets})

    async def _all_places(self) -> AsyncIterator[Place]:
        """Yield a dump request for each table, chain and map of hafw that may hold counters."""
        for family in FAMILIES:
            for kind in (uapi.NFT_MSG_GETTABLE, uapi.NFT_MSG_GETCHAIN, uapi.NFT_MSG_GETSET):
                async for payload in self._dump(kind, family):
                    fields = attributes(payload)
                    table = fields[TABLE_ATTRIBUTE]
                    if not text(table).startswith((*OWN_TABLES, FILE_TABLE_PREFIX)):
                        continue
                    if kind == uapi.NFT_MSG_GETTABLE:
                        yield uapi.NFT_MSG_GETOBJ, family, table, b""
                    elif kind == uapi.NFT_MSG_GETCHAIN:
                        yield uapi.NFT_MSG_GETRULE, family, table, fields[uapi.NFTA_CHAIN_NAME]
                    elif (
                        _is_compiled(table)
                        and int.from_bytes(fields.get(uapi.NFTA_SET_FLAGS, b"")) & uapi.NFT_SET_MAP
                    ):
                        yield uapi.NFT_MSG_GETSETELEM, family, table, fields[uapi.NFTA_SET_NAME]

    async def _dump(self, kind: int, family: int, *names: bytes) -> AsyncIterator[bytes]:
        """Yield the messages of an nftables dump, pausing after every `WORK_S` of CPU time."""
        query = b"".join(
            attribute(selector, name)
            for selector, name in zip(_SELECTORS, names, strict=False)
            if name
        )
        begun = time.thread_time()
        for chunk in dump_chunks(self._netlink, NFTABLES | kind, nfgenmsg(family) + query):
            for payload in chunk:
                yield payload
            self._cost_s += time.thread_time() - begun
            if self._cost_s - self._paused_at_s > WORK_S:
                self._paused_at_s = self._cost_s
                await asyncio.sleep(PAUSE_S)
            begun = time.thread_time()


def _is_compiled(table: bytes) -> bool:
    """Return True if the table is compiled from the policy, and not from an nft file."""
    return text(table) in OWN_TABLES


def _in_order(place: Place) -> int:
    """Return a sort key that puts map elements last, so that they are the first to be left out."""
    return (uapi.NFT_MSG_GETOBJ, uapi.NFT_MSG_GETRULE, uapi.NFT_MSG_GETSETELEM).index(place[0])


def _counters(place: Place, payload: bytes) -> Iterator[tuple[Key, dict[int, bytes]]]:
    """Yield the key and the attributes of each named or commented counter in one message."""
    kind = place[0]
    table = text(place[2])
    compiled = _is_compiled(place[2])
    if kind != uapi.NFT_MSG_GETOBJ and compiled and not _MAY_BE_TITLED.search(payload):
        return
    fields = attributes(payload)
    if kind == uapi.NFT_MSG_GETOBJ:
        if int.from_bytes(fields[uapi.NFTA_OBJ_TYPE]) == uapi.NFT_OBJECT_COUNTER:
            yield (
                (True, table, text(fields[uapi.NFTA_OBJ_NAME])),
                attributes(fields[uapi.NFTA_OBJ_DATA]),
            )
        return
    for comment, counter in commented_counters(kind, fields):
        if not compiled:
            yield (False, table, comment), counter
        elif titled := _TITLED.fullmatch(comment):
            yield (False, titled[1], titled[2]), counter
