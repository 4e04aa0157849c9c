"""Creates the native codec's parts, with the flags and limits of the Python classes. Shell."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from functools import partial

from sync.conntrack.applier import Applier
from sync.flows.native_registry import NativeRegistry
from sync.flows.registry import HANDOFF_FLAGS, Flag
from sync.native._codec import Adopter, EventPump, Incarnations, receive_dump
from sync.peers.outbox import DELTAS_BYTES_MAX
from sync.wire.flow_hash import FlowHash

SLICE_BYTES = 128 << 10
"""The size of a dump slice, about four hundred entries."""


def make_registry(hashes: FlowHash) -> tuple[NativeRegistry, Incarnations]:
    """Create the flow registry and the random source for incarnations."""
    return NativeRegistry(hashes), Incarnations(secrets.randbits(64))


def make_pump(registry: NativeRegistry, random: Incarnations, applier: Applier) -> EventPump:
    """Create the pump that publishes ordinary events."""
    return EventPump(
        registry.table,
        random,
        room=DELTAS_BYTES_MAX,
        slow_flags=Flag.ADOPTED | Flag.LIBERAL | Flag.HANDED,
        passed_by=Flag.PASSED_BY,
        unpassed=Flag.UNPASSED,
        own_port=applier.port_id,
        kernel=applier.fileno(),
    )


def receive_slice(fd: int, _size: int) -> tuple[bytes, int | None]:
    """Read a chunk of a dump that is small enough for Python to parse between two beacons."""
    return receive_dump(fd, SLICE_BYTES)


def make_adopter_factory(
    registry: NativeRegistry, random: Incarnations | None = None
) -> Callable[..., Adopter]:
    """Return a factory for the native part of a pass."""
    slow = Flag.STALE | Flag.PASSED_BY | HANDOFF_FLAGS
    return partial(
        Adopter,
        registry.table,
        slow_flags=slow,
        adopted=Flag.ADOPTED,
        liberal=Flag.LIBERAL,
        random=random,
    )
