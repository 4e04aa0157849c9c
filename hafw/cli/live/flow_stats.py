"""Count flows by state, and find the busiest hosts and flows, in a conntrack dump. Pure.

A rate is the increase of a flow's kernel counters since the previous dump. There may be millions
of flows, so messages are only partly parsed and memory is bounded. Beyond `FLOWS_MAX`, only flows
above a threshold of bytes are remembered, and any other flow counts with its bytes above that
threshold. Beyond `HOSTS_MAX`, the least busy hosts are forgotten. Figures may then be too low, but
never too high.
"""

from __future__ import annotations

import heapq
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field, replace
from ipaddress import ip_network
from operator import itemgetter
from typing import Any

from hafw.base import flow
from hafw.cli.live.hosts import KnownHost, host_label
from hafw.cli.traffic.rows import format_endpoints
from hafw.features.operations.flow_query import FlowQuery, flow_row, parse_port, parse_protocol
from hafw.features.operations.host_names import NO_NAMES, HostNames
from hafw.kernel import uapi
from hafw.kernel.fast_flows import FastFlows
from sync.conntrack import attributes as nl
from sync.conntrack.selection import entry_of

FLOWS_MAX = 200_000
HOSTS_MAX = 100_000
SHOWN_MAX = 200
STATES = (*flow.TCP_STATES, "REPLIED", "UNREPLIED")

Talker = dict[str, Any]
"""A host or a flow in `hafwctl top`: ``name``, and the figures by which it can be sorted."""


def _header_pattern(kind: int, size: int) -> bytes:
    """Return a regular expression that matches the header of a netlink attribute."""
    return re.escape(nl.attribute(kind, size))


_MARK = re.compile(_header_pattern(nl.CTA_MARK, 4) + b"(....)", re.DOTALL)
_STATUS = re.compile(_header_pattern(nl.CTA_STATUS, 4) + b"...(.)", re.DOTALL)
_TCP_STATE = re.compile(_header_pattern(nl.CTA_PROTOINFO_TCP_STATE, 1) + b"([\0-\x09])\0\0\0")
_PACKETS = _header_pattern(uapi.CTA_COUNTERS_PACKETS, 8)
_BYTES = _header_pattern(uapi.CTA_COUNTERS_BYTES, 8)
_COUNTS = re.compile(_PACKETS + b"(.{8})(?:....)??" + _BYTES + b"(.{8})", re.DOTALL)
"""Matches the packet and byte counters of one direction, which some machines pad."""
_SENTINELS = {(key.orig.proto, key.orig.src) for key in flow.SENTINELS.values()}


@dataclass(frozen=True, slots=True)
class TopFilter:
    """The filter of `hafwctl top`: which flows are counted. An empty field matches all."""

    ends: FlowQuery = field(default_factory=FlowQuery)
    protocols: tuple[int, ...] = ()
    states: tuple[str, ...] = ()
    owners: tuple[str, ...] = ()


def parse_top_filter(
    words: str, gateways: Collection[str], names: HostNames = NO_NAMES
) -> TopFilter:
    """Parse the words of a `hafwctl top` filter. Raises ValueError."""
    choice = TopFilter()
    for word in words.split():
        if word in names.names and word not in gateways:
            hosts = (*choice.ends.hosts, names.packed_addresses(word))
            choice = replace(choice, ends=replace(choice.ends, hosts=hosts))
        else:
            choice = _add_word(choice, word, gateways)
    return choice


def _add_word(choice: TopFilter, word: str, gateways: Collection[str]) -> TopFilter:
    """Return the filter with one more gateway, state, network, protocol or port added."""
    ends = choice.ends
    if word in gateways:
        return replace(choice, owners=(*choice.owners, word))
    if word.upper() in STATES:
        return replace(choice, states=(*choice.states, word.upper()))
    with suppress(ValueError):
        networks = (*ends.networks, ip_network(word, strict=False))
        return replace(choice, ends=replace(ends, networks=networks))
    with suppress(ValueError):
        if not word.isdecimal():
            return replace(choice, protocols=choice.protocols + parse_protocol(word))
    with suppress(ValueError):
        return replace(choice, ends=replace(ends, ports=(*ends.ports, parse_port(word))))
    raise ValueError(f"{word} is not an address, name, port, protocol, state or gateway")


@dataclass(frozen=True, slots=True)
class FlowStats:
    """The result of a conntrack dump: flow counts by state, and the busiest hosts and flows.

    ``bits`` and ``packets`` in the rows are per second, or None if unknown. Hosts also have
    ``flows``.
    """

    states: Counter[str]
    hosts: list[Talker]
    flows: list[Talker]
    sampled: int = 0
    """How many entries were read if the dump is incomplete, and otherwise 0."""


class FlowCounter:
    """The accumulator of flow statistics for one conntrack dump that starts at `now`.

    Rates are computed against the census `before`, which must not be used afterwards. The
    addresses of a host in `known` are counted together.
    """

    def __init__(
        self,
        choice: TopFilter,
        before: FlowCounter | None,
        known: Mapping[bytes, KnownHost],
        *,
        now: float,
    ) -> None:
        self._choice = choice
        self._known = known
        self._used: defaultdict[bytes, set[bytes]] = defaultdict(set)
        """For the main address of each known host, those of its addresses that have flows."""
        self._needles = choice.ends.needles()
        self._begun: float = now
        self._span_s = now - before._begun if before else 0.0
        self._before: dict[int, tuple[int, int]] = before._counts if before else {}
        self._floor_before: int = before._floor if before else 0
        self._counts: dict[int, tuple[int, int]] = {}
        self._floor: int = 0
        self._states: Counter[str] = Counter()
        self._hosts: dict[bytes, list[int]] = {}
        """By address: bytes, packets, flows, and flows that have kernel counters."""
        self._flows: list[tuple[int, int, int, str, bytes]] = []

    def add(
        self,
        message: bytes,
        owner_of: Callable[[int], tuple[str, bool] | None],
        fast_flows: FastFlows | None = None,
    ) -> None:
        """Count the flow in one conntrack message if it passes the filter.

        `owner_of` maps a conntrack mark to the node that forwards the flow and to whether this is
        that node's table. It returns None for a flow that must not be counted here. `fast_flows`
        has the packets that bypassed that table.
        """
        orig = nl.HEADER_BYTES  # The two tuples come first, each starting with its addresses.
        reply = orig + int.from_bytes(message[orig : orig + 2], sys.byteorder)
        rest = reply + int.from_bytes(message[reply : reply + 2], sys.byteorder)
        size = 4 if message[nl.NLMSG_BYTES] == flow.AF_INET else 16
        client = message[orig + 12 :][:size]
        server = message[reply + 12 :][:size]
        protocol = message[orig + 24 + 2 * size]
        mark = _MARK.search(message, rest)
        whose = mark and owner_of(int.from_bytes(mark[1]))
        if not whose or (protocol, client) in _SENTINELS:
            return
        if protocol == flow.IPPROTO_TCP and (tcp := _TCP_STATE.search(message, rest)):
            state = flow.TCP_STATES[tcp[1][0]]
        else:
            status = _STATUS.search(message, rest)
            state = "REPLIED" if status and status[1][0] & flow.IPS_SEEN_REPLY else "UNREPLIED"
        if not self._is_chosen(message, protocol, state, whose[0]):
            return
        self._states[state] += 1
        found = _COUNTS.findall(message, rest) if whose[1] else []
        counts = [(int.from_bytes(packets), int.from_bytes(size)) for packets, size in found]
        if counts and fast_flows is not None and protocol in (flow.IPPROTO_TCP, flow.IPPROTO_UDP):
            fast = fast_flows.counts(entry_of(message).key.orig)
            counts += [(fast.packets, fast.octets), (fast.reply_packets, fast.reply_octets)]
        octets, packets, whole = self._gain(message[orig:reply], counts) if counts else (0, 0, -1)
        for address in (client, server):
            main = address
            if known := self._known.get(address):
                main = known.address
                self._used[main].add(address)
            host = self._hosts.setdefault(main, [0, 0, 0, 0])
            host[:] = host[0] + octets, host[1] + packets, host[2] + 1, host[3] + bool(counts)
        self._flows.append((octets, packets, whole, whose[0], message))
        if len(self._flows) > 50 * SHOWN_MAX:
            self._trim_flows()
        if len(self._hosts) > HOSTS_MAX:
            self._trim_hosts(HOSTS_MAX // 10)

    def _is_chosen(self, message: bytes, protocol: int, state: str, owner: str) -> bool:
        """Return True if a flow passes the filter."""
        choice = self._choice
        return not (
            (choice.protocols and protocol not in choice.protocols)
            or (choice.states and state not in choice.states)
            or (choice.owners and owner not in choice.owners)
            or not all(map(message.__contains__, self._needles))
            or (
                (self._needles or choice.ends.hosts) and not choice.ends.matches(entry_of(message))
            )
        )

    def _gain(self, orig: bytes, counts: list[tuple[int, int]]) -> tuple[int, int, int]:
        """Record a flow's counters; return its new bytes, its new packets and its total bytes."""
        key = hash(orig)
        (packets, octets) = map(sum, zip(*counts, strict=True))
        if octets > self._floor:
            self._counts[key] = octets, packets
            if len(self._counts) > FLOWS_MAX:
                self._floor = sorted(counts[0] for counts in self._counts.values())[FLOWS_MAX // 2]
                self._counts = {
                    k: counts for k, counts in self._counts.items() if counts[0] > self._floor
                }
        before = self._before.get(key)
        if before and before[0] <= octets and before[1] <= packets:  # Else the ports were reused.
            return octets - before[0], packets - before[1], octets
        gained = max(0, octets - self._floor_before)
        return gained, gained and packets * gained // octets, octets

    def _trim_flows(self) -> None:
        """Keep only the top `SHOWN_MAX` flows by each sort order."""
        best = (
            heapq.nlargest(SHOWN_MAX, self._flows, key=itemgetter(column)) for column in range(3)
        )
        self._flows = list(dict.fromkeys(flow for some in best for flow in some))

    def _trim_hosts(self, most: int) -> None:
        """Keep only the top `most` hosts by each sort order."""
        hosts = [(*counts, address) for address, counts in self._hosts.items()]
        best = {
            host[-1]
            for column in range(3)
            for host in heapq.nlargest(most, hosts, itemgetter(column))
        }
        self._hosts = {
            address: totals for address, totals in self._hosts.items() if address in best
        }

    def sample(self, entries: int) -> FlowStats:
        """Return the statistics of the first `entries` entries. The dump may go on afterwards."""
        stats = copy(self).result()  # Trimming replaces the copy's containers, and not ours.
        return replace(stats, states=stats.states.copy(), sampled=entries)

    def result(self) -> FlowStats:
        """Finish the dump, and return the state counts and the busiest hosts and flows."""
        self._trim_flows()
        self._trim_hosts(SHOWN_MAX)
        self._before = {}
        hosts = [
            {
                "name": self._label(address),
                "flows": flows,
                **self._rates(size, count, known > 0),
            }
            for address, (size, count, flows, known) in self._hosts.items()
        ]
        flows = []
        for octets, packets, whole, owner, message in self._flows:
            row = flow_row(None, owner, entry_of(message))
            row |= {"name": format_endpoints(row), "bytes": whole if whole >= 0 else None}
            flows.append(row | self._rates(octets, packets, whole >= 0))
        return FlowStats(self._states, hosts, flows)

    def _label(self, main: bytes) -> str:
        """Return how the host with this main address is shown."""
        known = self._known.get(main)
        return host_label(known.name if known else "", self._used.get(main) or [main])

    def _rates(self, octets: int, packets: int, known: bool) -> Talker:
        """Convert bytes and packets since the previous dump to bits and packets per second."""
        if not (known and self._span_s):
            return {"bits": None, "packets": None}
        return {"bits": 8 * octets / self._span_s, "packets": packets / self._span_s}
