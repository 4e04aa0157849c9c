"""Assign CPUs to the daemons and workers, in the same way for every process.

Loading an nftables ruleset is not preemptible and blocks its CPU. So the lease loop and the policy
worker get different CPUs, and the other processes avoid the lease loop's. The assignment is
computed from `usable_cpus`, which gives every process the same set however narrow its own affinity
is.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from hafw.base.errors import StateError
from hafw.config.sections import CpuConfig

_ONLINE = Path("/sys/devices/system/cpu/online")


@dataclass(frozen=True, slots=True)
class CpuPlan:
    """The CPUs that each daemon may use. The lease loop gets one that the others avoid."""

    all: frozenset[int]
    lease: int
    hafwd: frozenset[int]
    syncd: frozenset[int]


def plan_cpus(cpus: CpuConfig, usable: frozenset[int]) -> CpuPlan:
    """Assign the usable CPUs to the daemons. Raises StateError like `lease_cpu`.

    A single CPU is shared by all. With two, hafw-syncd may use both, or it would be confined to
    the CPU that policy loads block.
    """
    lease = lease_cpu(cpus, usable)
    rest = usable - {lease} or usable
    return CpuPlan(all=usable, lease=lease, hafwd=rest, syncd=rest if len(usable) > 2 else usable)


def lease_cpu(cpus: CpuConfig, usable: frozenset[int]) -> int:
    """Return the lease loop's CPU: the configured one, else the last that is not the policy's.

    Raises StateError if the configured CPU is not usable.
    """
    if cpus.lease is None:
        return max(usable - {cpus.policy} or usable)
    return _required("lease", cpus.lease, usable)


def policy_cpu(cpus: CpuConfig, usable: frozenset[int]) -> int:
    """Return the policy worker's CPU: the configured one, else the first not used for leases.

    Raises StateError if a configured CPU is not usable.
    """
    lease = lease_cpu(cpus, usable)
    if cpus.policy is None:
        return min(usable - {lease} or usable)
    return _required("policy", cpus.policy, usable)


def _required(key: str, cpu: int, usable: frozenset[int]) -> int:
    """Return `cpu`, or raise StateError for the key ``cpus.KEY`` if it is not usable."""
    if cpu not in usable:
        known = ", ".join(str(cpu) for cpu in sorted(usable))
        raise StateError(f"cpus.{key}: CPU {cpu} is not online; there are {known}")
    return cpu


def usable_cpus() -> frozenset[int]:
    """Return the online CPUs that this process's cpuset allows, whatever its affinity.

    The kernel limits a requested affinity to the cpuset (__sched_setaffinity). Requesting all CPUs
    and reading the result back therefore shows what a container may use. The affinity is restored
    afterwards.
    """
    affinity = os.sched_getaffinity(0)
    try:
        online = parse_cpus(_ONLINE.read_text())
    except OSError:
        return frozenset(affinity)
    try:
        os.sched_setaffinity(0, online)
        return frozenset(os.sched_getaffinity(0))
    except OSError:
        return frozenset(affinity)
    finally:
        with suppress(OSError):  # If our CPU has just gone offline, the kernel has moved us.
            os.sched_setaffinity(0, affinity)


@contextmanager
def off_the_lease_cpu(cpus: CpuConfig) -> Iterator[None]:
    """Keep the calling thread off the lease loop's CPU for the duration of the context.

    Use it to dump the conntrack table or to create a large BPF map. Either can block a CPU for
    longer than a lease.
    """
    affinity = os.sched_getaffinity(0)
    with suppress(OSError, StateError):
        os.sched_setaffinity(0, plan_cpus(cpus, usable_cpus()).hafwd)
    try:
        yield
    finally:
        with suppress(OSError):
            os.sched_setaffinity(0, affinity)


def parse_cpus(text: str) -> frozenset[int]:
    """Parse the kernel's CPU list format, such as ``0-3,5``."""
    found: set[int] = set()
    for part in text.strip().split(","):
        first, _, last = part.partition("-")
        found |= set(range(int(first), int(last or first) + 1))
    return frozenset(found)
