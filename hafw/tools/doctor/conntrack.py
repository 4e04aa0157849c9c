"""Check the size of the conntrack table against its peak use and the machine's memory.

The checks follow net/netfilter/nf_conntrack_core.c. At the limit, a new flow replaces an entry
that is not assured if one of eight buckets has one (early_drop), and is dropped otherwise. Each
entry is in two buckets. The garbage collector (gc_worker) scans all buckets every 1 to 60 s,
depending on the mean remaining timeout. nf_conntrack_hash_resize holds all locks, and lookups may
miss meanwhile.
"""

from __future__ import annotations

import time
from dataclasses import dataclass

from hafw.base.conditions.model import FAILURE, WARNING
from hafw.kernel import sysctl
from hafw.kernel.counters import conntrack_failures
from hafw.kernel.nft.tables import open_query_socket
from hafw.tools.doctor.findings import (
    CheckedNode,
    CheckOutput,
    Finding,
    persistent_sysctl_commands,
    read,
)
from hafw.tools.doctor.system import sysctl_lines

WATCH_S = 1.0
FLOW_BYTES = 256 + 128 + 32
"""The memory of one flow: the entry, its extensions, and hafw-syncd's record."""
FULL = 0.8
SOON_S = 600
BUCKETS_USUAL = 262_144
"""The most buckets that the kernel allocates by default."""
LIMIT_USUAL = 262_144
"""The kernel's limit on a machine with more than 4 GiB."""
_BUCKET_NS, _ENTRY_NS = 10, 200
"""The estimated costs of a scan. Buckets are contiguous, and an entry costs two cache misses."""
_MAX = "net.netfilter.nf_conntrack_max"
_BUCKETS = "net.netfilter.nf_conntrack_buckets"


@dataclass(frozen=True, slots=True)
class ConntrackUsage:
    """The size, limits and growth of the conntrack table.

    A `limit` of 0 means no limit, which older kernels allow. `evicts` is True if early drop
    happened during the measurement.
    """

    count: int
    peak: int
    limit: int
    buckets: int
    memory_bytes: int
    growth_per_s: float = 0.0
    evicts: bool = False

    @property
    def room(self) -> int:
        """The number of entries that fit into a quarter of the memory."""
        return self.memory_bytes // 4 // FLOW_BYTES // 1024 * 1024


def conntrack(examined: CheckedNode) -> CheckOutput:
    """Measure the conntrack table for `WATCH_S`, and check its fill, limit and buckets."""
    with open_query_socket() as netlink:
        before = conntrack_failures(netlink)
        first = _size("count")
        begun = time.monotonic()
        time.sleep(WATCH_S)
        failures = conntrack_failures(netlink)
        count = _size("count")
        growth = (count - first) / (time.monotonic() - begun)
    memory = _memory_bytes()
    evicts = failures.get("early_drop") != before.get("early_drop")
    peak = max(examined.peak, first, count)
    yield from check_usage(
        ConntrackUsage(count, peak, _size("max"), _size("buckets"), memory, growth, evicts)
    )
    if failures:
        yield (
            f"so far {failures['early_drop']:,} entries dropped early, {failures['drop']:,} "
            "packets dropped"
        )


def default_limit() -> CheckOutput:
    """Yield a finding if nobody has chosen a limit, and the kernel's is below `LIMIT_USUAL`.

    The kernel derives its limit from the memory. The proposal is a power of two, so that similar
    gateways get the same one. Raises KernelError or StateError.
    """
    if any(line.key.endswith("nf_conntrack_max") for line in sysctl_lines()):
        return
    with open_query_socket() as netlink:
        conntrack_failures(netlink)  # The kernel loads conntrack's module for this query.
    table = ConntrackUsage(0, 0, _size("max"), _size("buckets"), _memory_bytes())
    wanted = min(LIMIT_USUAL, 1 << table.room.bit_length() - 1)
    if not 0 < table.limit < wanted:
        return
    commands = persistent_sysctl_commands(_MAX, wanted)
    advice = f"{wanted:,} entries take up to {wanted * FLOW_BYTES >> 20} MiB."
    if table.buckets < wanted:
        commands += persistent_sysctl_commands(_BUCKETS, wanted)
        advice += " Packets may be lost for a moment while the table is rebuilt."
    yield Finding(
        "table-full",
        f"the connection table is limited to {table.limit:,} entries, and must hold the "
        "connections of the whole cluster",
        list(dict.fromkeys(commands)),
        advice,
        machine=True,
    )


def _memory_bytes() -> int:
    """Read the size of the machine's memory."""
    return int(read("/proc/meminfo").split()[1]) * 1024


def _size(name: str) -> int:
    """Read the sysctl ``nf_conntrack_NAME`` as a number."""
    return int(sysctl.read(f"net/netfilter/nf_conntrack_{name}"))


def check_usage(table: ConntrackUsage) -> CheckOutput:
    """Yield the observations and findings for a measured conntrack table. Pure."""
    needs = f"{table.limit * FLOW_BYTES >> 20:,} MiB of {table.memory_bytes >> 20:,}"
    if table.limit:
        yield f"{table.count:,} of {table.limit:,} entries, peak {table.peak:,}"
        yield f"when full, {needs}"
        yield from _fill(table)
    if not 0 < table.limit <= 2 * table.room:
        problem = f"a full table takes {needs}" if table.limit else "the table has no limit"
        yield Finding(
            "table-memory",
            f"{problem}: a flood of flows can use up the memory",
            persistent_sysctl_commands(_MAX, table.room)
            if table.peak < FULL * table.room
            else ["hafwctl top"],
            f"The memory is enough for {table.room:,} flows, and the peak was {table.peak:,}.",
            machine=True,
        )
    else:
        yield from _buckets(table)
    yield (
        f"the kernel's garbage collector scans {table.buckets:,} buckets every 1 to 60 s, in an "
        f"estimated {_walk_ms(table)} ms"
    )


def _walk_ms(table: ConntrackUsage) -> int:
    """Estimate how long the kernel's garbage collector takes to scan the table."""
    return max(1, round((table.buckets * _BUCKET_NS + table.count * _ENTRY_NS) / 1e6))


def _fill(table: ConntrackUsage) -> CheckOutput:
    """Yield a finding if the table is full, has been nearly full, or will be full soon."""
    full = table.evicts or table.count >= table.limit
    soon = False
    when = ""
    if table.growth_per_s > 0 and not full:
        left_s = (table.limit - table.count) / table.growth_per_s
        soon = left_s < SOON_S and 2 * table.count > table.limit
        left = f"{left_s:.0f} s" if left_s < 120 else f"{left_s / 60:,.0f} min"
        when = f"full in {left} if it keeps growing by {table.growth_per_s:,.0f} a second"
        yield when
    if not (full or soon or table.peak >= FULL * table.limit):
        return
    state = "is full" if full else f"has reached {table.peak / table.limit:.0%}"
    wanted = min(2 * max(table.limit, table.peak), table.room)
    fits = wanted > table.limit
    yield Finding(
        "table-full",
        f"the table of {table.limit:,} entries {state}{when and f', and is {when}'}. At the limit "
        "the kernel drops flows that are not assured (early drop), then new ones and replicas",
        persistent_sysctl_commands(_MAX, wanted) if fits else ["hafwctl top"],
        "On each gateway."
        if fits
        else "Add memory, or use this command to find the hosts that open the flows.",
        FAILURE if full else WARNING,
        safe=fits,
        machine=True,
    )


def _buckets(table: ConntrackUsage) -> CheckOutput:
    """Yield a finding if the table has far too few or too many hash buckets for its limit."""
    if table.limit > 4 * table.buckets:
        harm = f"in a full table each lookup searches {2 * table.limit // table.buckets} entries"
    elif table.buckets > max(8 * table.limit, BUCKETS_USUAL):
        harm = (
            "the kernel's garbage collector scans empty buckets, and early drop finds nothing "
            "to drop"
        )
    else:
        return
    yield Finding(
        "buckets",
        f"{table.buckets:,} buckets for {table.limit:,} entries: {harm}",
        persistent_sysctl_commands(_BUCKETS, table.limit),
        "Do this while the node is BACKUP: packets are lost while the table is rebuilt.",
        machine=True,
    )
