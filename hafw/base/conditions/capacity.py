"""The conditions of a disk, the memory or a kernel table that is running out."""

from __future__ import annotations

from hafw.base.conditions.model import FAILURE, WARNING, Failover, Kind

_FREE_SPACE = "on {node}: `df -h; df -i`; delete what is not needed"
_FREE_MEMORY = "on {node}: `ps -eo rss,comm --sort=-rss`; stop what is not needed, or add memory"
_SIZE_TABLE = "on {node}: `hafwctl doctor`; to find the hosts that open the flows: hafwctl top"
_RAISE_THRESHOLD = "on {node}: raise net.ipv{family}.neigh.default.gc_thresh2 and gc_thresh3"

DISK_LOW = Kind(
    "disk_low",
    WARNING,
    "the disk of {directory} has only {count} {what} free",
    _FREE_SPACE,
    failover=Failover.UNAFFECTED,
)
DISK_FULL = Kind(
    "disk_full",
    FAILURE,
    "the disk of {directory} is full: changes cannot be stored",
    _FREE_SPACE,
    failover=Failover.UNAFFECTED,
)
DISK_READ_ONLY = Kind(
    "disk_read_only",
    FAILURE,
    "the disk of {directory} is read-only: changes cannot be stored",
    "on {node}: `dmesg`; repair the file system, and mount it for writing",
    failover=Failover.UNAFFECTED,
)
MEMORY_LOW = Kind(
    "memory_low",
    WARNING,
    "only {count} MiB of memory are available",
    _FREE_MEMORY,
    failover=Failover.UNAFFECTED,
)
MEMORY_EXHAUSTED = Kind(
    "memory_exhausted",
    FAILURE,
    "the memory is used up, and packets are dropped",
    _FREE_MEMORY,
    failover=Failover.BLOCKED,
)
CONNECTIONS_NEAR_LIMIT = Kind(
    "connection_table_nearly_full",
    WARNING,
    "the connection table has {count} of {limit} entries",
    _SIZE_TABLE,
    failover=Failover.UNAFFECTED,
)
CONNECTIONS_DROPPED = Kind(
    "connection_table_full",
    FAILURE,
    "the connection table is full ({limit} entries): new connections are dropped",
    _SIZE_TABLE,
    failover=Failover.BLOCKED,
)
NEIGHBOURS_NEAR_LIMIT = Kind(
    "neighbour_table_nearly_full",
    WARNING,
    "the IPv{family} neighbour table has {count} of {limit} entries",
    _RAISE_THRESHOLD,
    failover=Failover.UNAFFECTED,
)
NEIGHBOURS_DROPPED = Kind(
    "neighbour_table_full",
    FAILURE,
    "the IPv{family} neighbour table is full ({limit} entries): packets to further hosts are "
    "dropped",
    _RAISE_THRESHOLD,
    failover=Failover.BLOCKED,
)
