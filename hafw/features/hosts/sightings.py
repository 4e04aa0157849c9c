"""What one gateway sees of the hosts: their addresses, their traffic and their leases. Shell.

A neighbour entry may be stale. It is good enough to show a host, and never decides a block.
"""

from __future__ import annotations

import re
import sys
import time  # noqa: TID251 - a shell
from collections import Counter
from contextlib import closing, nullcontext
from pathlib import Path
from typing import NamedTuple

import msgspec

from hafw.base import flow
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.features.services.current_leases import current_leases, lease_file, read_lines
from hafw.kernel import netlink, rtnetlink, uapi
from hafw.kernel.fast_flows import FastFlows
from hafw.policy.schema.addresses import parse_mac
from sync.conntrack import attributes as nl
from sync.conntrack.selection import entry_of, messages_matching
from sync.conntrack.table import DumpFilter, LocalConntrackTable

FLOWS_MAX = 20_000
"""Reading a larger table twice would keep hafwd busy for too long."""
SAMPLE_S = 0.1
SAMPLE_AGE_S_MAX = 30.0
"""A rate is the average since the last request, unless that is older. Then it takes `SAMPLE_S`."""
_COUNT_FILE = Path("/proc/sys/net/netfilter/nf_conntrack_count")
_PACKETS = re.escape(nl.attribute(uapi.CTA_COUNTERS_PACKETS, 8))
_BYTES = re.escape(nl.attribute(uapi.CTA_COUNTERS_BYTES, 8))
_OCTETS = re.compile(_PACKETS + b".{8}(?:....)??" + _BYTES + b"(.{8})", re.DOTALL)
_LABEL = re.compile(rb"[A-Za-z0-9_-]{1,63}")


class Sightings(msgspec.Struct, frozen=True):
    """One gateway's view. Addresses and MACs are packed."""

    macs: dict[bytes, bytes] = {}
    """The MAC of each address in the neighbour table."""
    rates: dict[bytes, tuple[int, int]] | None = None
    """The bits per second that each address receives and sends, or None if that is not known."""


class Lease(NamedTuple):
    """A current DHCP lease of an IPv4 address. `name` is untrusted, and may be empty."""

    address: bytes
    mac: int
    ends_s: float
    name: str


def read_host_leases(config: ClusterConfig, node: str) -> list[Lease]:
    """Return the current leases that name a MAC. Raises OSError or StateError."""
    path = lease_file(config, node)
    found = []
    for lease in current_leases(read_lines(path) if path else ()):
        if len(lease.address) != 4:
            continue
        _, hardware, _, name, _ = lease.line.split()
        try:
            mac = parse_mac(hardware.decode()) if b"-" not in hardware else None
        except ValueError:
            continue
        if mac:
            label = name.decode() if _LABEL.fullmatch(name) else ""
            found.append(Lease(lease.address, mac, lease.ends, label))
    return found


def read_neighbours() -> list[tuple[bytes, bytes, bool]]:
    """Return each resolved neighbour's address, MAC and router flag. Raises KernelError."""
    request = rtnetlink.DUMP_REQUESTS[uapi.RTM_GETNEIGH]
    answers = netlink.dump(uapi.NETLINK_ROUTE, uapi.RTM_GETNEIGH, request, "the neighbours")
    return [found for _, body in answers if (found := rtnetlink.ethernet_neighbour(body))]


_Counts = dict[bytes, tuple[bytes, bytes, int, int]]
"""By a flow's original tuple: its client, its server, and the bytes that each has sent."""


class HostWatch:
    """The reader of a gateway's sightings. It costs nothing between two requests."""

    def __init__(self, paths: NodePaths) -> None:
        self._paths = paths
        self._sample: tuple[float, _Counts] = (-SAMPLE_AGE_S_MAX, {})

    def look(self, *, rates: bool) -> Sightings:
        """Read the kernel's tables. Call this in a thread. Raises KernelError or OSError."""
        macs = {address: mac for address, mac, _ in read_neighbours()}
        if not rates or int(_COUNT_FILE.read_text()) > FLOWS_MAX:
            return Sightings(macs)
        begun, before = self._sample
        if time.monotonic() - begun > SAMPLE_AGE_S_MAX:
            begun = time.monotonic()
            before = self._read_counts()
        time.sleep(max(0.0, begun + SAMPLE_S - time.monotonic()))
        ended = time.monotonic()
        after = self._read_counts()
        self._sample = ended, after
        return Sightings(macs, rates_between(before, after, ended - begun))

    def _read_counts(self) -> _Counts:
        """Return the counters of all flows, with what has taken the fast path."""
        counts: _Counts = {}
        fast = FastFlows.open(self._paths)
        with closing(LocalConntrackTable()) as table, closing(fast) if fast else nullcontext():
            for message in messages_matching(table, DumpFilter(), []):
                orig = nl.HEADER_BYTES  # Both tuples come first, and begin with their source.
                reply = orig + int.from_bytes(message[orig : orig + 2], sys.byteorder)
                rest = reply + int.from_bytes(message[reply : reply + 2], sys.byteorder)
                size = 4 if message[nl.NLMSG_BYTES] == flow.AF_INET else 16
                sent, replied, *_ = *map(int.from_bytes, _OCTETS.findall(message, rest)), 0, 0
                if fast and message[orig + 24 + 2 * size] in (flow.IPPROTO_TCP, flow.IPPROTO_UDP):
                    bypassed = fast.counts(entry_of(message).key.orig)
                    sent += bypassed.octets
                    replied += bypassed.reply_octets
                client = message[orig + 12 :][:size]
                server = message[reply + 12 :][:size]
                counts[message[orig:reply]] = client, server, sent, replied
        return counts


def rates_between(before: _Counts, after: _Counts, span_s: float) -> dict[bytes, tuple[int, int]]:
    """Return the bits per second that each address has received and sent between two samples."""
    received: Counter[bytes] = Counter()
    sent: Counter[bytes] = Counter()
    for key, (client, server, forward, back) in after.items():
        _, _, old_forward, old_back = before.get(key, (b"", b"", 0, 0))
        forward = max(0, forward - old_forward)
        back = max(0, back - old_back)
        sent[client] += forward
        received[server] += forward
        sent[server] += back
        received[client] += back
    scale = 8 / span_s
    return {
        address: (round(received[address] * scale), round(sent[address] * scale))
        for address in sent
        if sent[address] or received[address]
    }
