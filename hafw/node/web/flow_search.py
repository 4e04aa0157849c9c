"""Find connections for the HTTP API, with their counters and rates. Shell, in the worker.

Only the gateway that forwards a flow counts its packets, so a replica has no figures.
"""

from __future__ import annotations

import heapq
import time  # noqa: TID251 - a shell
from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import islice
from typing import NamedTuple

import msgspec

from hafw.base.flow import IPPROTO_TCP, IPPROTO_UDP, FlowEntry, FlowKey
from hafw.base.paths import NodePaths
from hafw.features.operations.flow_query import FlowQuery, flow_row
from hafw.features.operations.gateways import GatewayTables, find_flows
from hafw.features.operations.host_names import NAME_COLUMNS, HostNames
from hafw.features.operations.scope import Scope
from hafw.kernel import uapi
from hafw.kernel.fast_flows import FastFlows
from hafw.node.web import model
from sync.conntrack.attributes import HEADER_BYTES
from sync.conntrack.replies import attributes
from sync.conntrack.selection import entry_of

RATE_S = 1.0
"""The least time between the two readings that give a rate."""
RATED_MAX = 10_000
"""The most flows among which the busiest are chosen."""


class _Reading(NamedTuple):
    """A flow with its counters at one time, summed over both directions. None is unknown."""

    group: str
    owner: str
    entry: FlowEntry
    packets: int | None
    octets: int | None
    at_s: float


def search_flows(
    scope: Scope, query: FlowQuery, names: HostNames, limit: int, *, with_rates: bool
) -> model.Flows:
    """Return the first flows that match a query, or `with_rates` the busiest. Raises HafwError."""
    node = scope.nodes[0]
    warnings: list[str] = []
    with ExitStack() as resources:
        tables = GatewayTables(scope, resources.enter_context, warnings.append)
        if fast := FastFlows.open(NodePaths(node)):
            resources.enter_context(closing(fast))

        def read() -> dict[FlowKey, _Reading]:
            """Return the matching flows as they are now."""
            readings = _readings(tables, node, query, fast)
            most = RATED_MAX if with_rates else limit + 1
            return {reading.entry.key: reading for reading in islice(readings, most)}

        begun_s = time.monotonic()
        found = read()
        rates: dict[FlowKey, float] = {}
        if with_rates and any(reading.octets is not None for reading in found.values()):
            time.sleep(RATE_S)
            before = found
            found = read()
            rates = _rates(before, found, begun_s)
    shown = heapq.nlargest(limit, found, key=lambda key: rates.get(key, 0))
    if with_rates and (others := {found[key].owner for key in shown} - {node}):
        gateways = " and ".join(sorted(others))
        warnings.append(f"only the gateway that forwards a connection counts it: ask {gateways}")
    return {
        "node": node,
        "truncated": len(found) > limit,
        "flows": [_row(found[key], rates.get(key), names) for key in shown],
        "warnings": list(dict.fromkeys(warnings)),
    }


def _readings(
    tables: GatewayTables, node: str, query: FlowQuery, fast: FastFlows | None
) -> Iterator[_Reading]:
    """Yield the flows that match the query, with the counters of those that `node` forwards."""
    for group, owner, message in find_flows(tables, list(tables.config.groups), None, query):
        entry = entry_of(message)
        counters = _counters(message) if owner == node else None
        if counters is None:
            yield _Reading(group, owner, entry, None, None, time.monotonic())
            continue
        packets, octets = counters
        if fast and entry.key.orig.proto in (IPPROTO_TCP, IPPROTO_UDP):
            bypassed = fast.counts(entry.key.orig)
            packets += bypassed.packets + bypassed.reply_packets
            octets += bypassed.octets + bypassed.reply_octets
        yield _Reading(group, owner, entry, packets, octets, time.monotonic())


def _counters(message: bytes) -> tuple[int, int] | None:
    """Return the packets and bytes in a conntrack message, or None if it has no counters."""
    sums: dict[int, int] = {}
    for kind, start, end in attributes(message, HEADER_BYTES, len(message)):
        if kind in (uapi.CTA_COUNTERS_ORIG, uapi.CTA_COUNTERS_REPLY):
            for counter, first, last in attributes(message, start, end):
                sums[counter] = sums.get(counter, 0) + int.from_bytes(message[first:last])
    return (sums[uapi.CTA_COUNTERS_PACKETS], sums[uapi.CTA_COUNTERS_BYTES]) if sums else None


def _rates(
    before: dict[FlowKey, _Reading], after: dict[FlowKey, _Reading], begun_s: float
) -> dict[FlowKey, float]:
    """Return the bits per second between two readings, of which the first began at `begun_s`."""
    rates = {}
    for key, new in after.items():
        old = before.get(key)
        if new.octets is None:
            continue
        if old and old.octets is not None and old.octets <= new.octets:
            rates[key] = 8 * (new.octets - old.octets) / (new.at_s - old.at_s)
        elif old is None and len(before) < RATED_MAX:  # The flow has begun meanwhile.
            rates[key] = 8 * new.octets / (new.at_s - begun_s)
    return rates


def _row(reading: _Reading, bits_per_s: float | None, names: HostNames) -> model.Flow:
    """Return a flow as the API shows it."""
    figures = {"packets": reading.packets, "bytes": reading.octets, "bits_per_s": bits_per_s}
    row = flow_row(reading.group, reading.owner, reading.entry)
    return msgspec.convert(
        dict.fromkeys(NAME_COLUMNS) | names.with_names(row) | figures, model.Flow
    )
