"""Creates the native (Cython) implementations, or falls back to the Python reference. Shell."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Collection
from functools import partial
from random import SystemRandom
from typing import TYPE_CHECKING

from sync.conntrack.applier import Applier
from sync.conntrack.sockets import Gather
from sync.flows.registry import HANDOFF_FLAGS, Flag, FlowRegistry, Registry
from sync.groups.publisher import RandomBits
from sync.groups.replica import TOMBSTONES_MAX, ReplicaGroup
from sync.native.loader import CODEC_VARIABLE as CODEC_VARIABLE
from sync.native.loader import load as load
from sync.peers.outbox import DELTAS_BYTES_MAX, Outbox
from sync.peers.transport import Transport
from sync.wire import datagram as wire
from sync.wire.datagram import DatagramSealer
from sync.wire.flow_hash import FlowHash

if TYPE_CHECKING:
    from sync.native._codec import Adopter, Arrivals, EventPump, Receiver, StrictMaker
    from sync.peers.outbox import NativeOutbox


SLICE_BYTES = 128 << 10
"""The size of a dump slice, about four hundred entries."""


def codec_name() -> str:
    """Return the description of the codec in use, as the status shows it."""
    module, why = load()
    if module is None:
        return f"reference ({why})"
    problem = module.crypto_problem()
    return f"native (without {problem})" if problem else "native"


def encrypts_natively() -> bool:
    """Return True if the native codec is loaded and can encrypt datagrams."""
    module = load()[0]
    return module is not None and not module.crypto_problem()


def make_sealer(
    master: bytes, *, key_id: int, cluster_id: int, sender_id: int, session: int
) -> DatagramSealer:
    """Create the object that encrypts the datagrams of one session, natively if possible."""
    if not encrypts_natively():
        return wire.Sealer(
            master,
            key_id=key_id,
            cluster_id=cluster_id,
            sender_id=sender_id,
            session=session,
            draw=os.urandom,
        )
    from sync.native._codec import Sealer

    return Sealer(
        master, key_id=key_id, cluster_id=cluster_id, sender_id=sender_id, session=session
    )


def make_outbox(
    new_sealer: Callable[[], DatagramSealer],
    transport: Transport,
    *,
    ring_datagrams: int,
    boot: int,
    first_said: Callable[[], int],
) -> Outbox:
    """Create the outbox that sends over `transport`, natively if possible.

    `new_sealer` must return the result of `make_sealer`.
    """
    peers = len(transport.peer_ids)
    if not encrypts_natively():
        return Outbox(
            new_sealer,
            transport.to_all,
            ring_datagrams=ring_datagrams,
            peers=peers,
            boot=boot,
            first_said=first_said,
        )
    from sync.peers.outbox import NativeOutbox

    outbox = NativeOutbox(
        new_sealer,
        transport.to_all,
        failed=transport.on_failed,
        ring_datagrams=ring_datagrams,
        peers=peers,
        boot=boot,
        first_said=first_said,
    )
    transport.watch_destinations(outbox.sender.aim)
    return outbox


def native_outbox_of(outbox: Outbox) -> NativeOutbox | None:
    """Return the outbox if it is native, so that the event pump can send directly; else None."""
    if not encrypts_natively():
        return None
    from sync.peers.outbox import NativeOutbox

    assert isinstance(outbox, NativeOutbox)
    return outbox


def make_registry(hashes: FlowHash) -> tuple[FlowRegistry, RandomBits]:
    """Create the flow registry and the random source for incarnations, natively if possible."""
    if load()[0] is None:
        return Registry(hashes), SystemRandom()
    from sync.flows.native_registry import NativeRegistry
    from sync.native._codec import Incarnations

    return NativeRegistry(hashes), Incarnations(secrets.randbits(64))


def make_pump(registry: FlowRegistry, random: RandomBits, applier: Applier) -> EventPump | None:
    """Create the native pump that publishes ordinary events, or return None without the codec."""
    if load()[0] is None:
        return None
    from sync.flows.native_registry import NativeRegistry
    from sync.native._codec import EventPump, Incarnations

    assert isinstance(registry, NativeRegistry)
    assert isinstance(random, Incarnations)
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


def make_receiver(
    registry: FlowRegistry, groups: dict[int, ReplicaGroup], *, hold_s: int
) -> Receiver | None:
    """Create the native receiver that applies ordinary deltas, or return None without the
    codec.
    """
    if load()[0] is None:
        return None
    from sync.flows.native_registry import NativeRegistry
    from sync.native._codec import Receiver

    assert isinstance(registry, NativeRegistry)
    return Receiver(registry.table, groups, hold_s, TOMBSTONES_MAX)


def make_arrivals(receiver: Receiver | None, *, cluster_id: int) -> Arrivals | None:
    """Create the native reader that receives and decrypts datagrams for `receiver`.

    Return None without a receiver, or if libcrypto cannot be used.
    """
    if receiver is None:
        return None
    from sync.native._codec import Arrivals, crypto_problem

    return None if crypto_problem() else Arrivals(receiver, cluster_id=cluster_id)


def make_strict(registry: FlowRegistry) -> StrictMaker | None:
    """Create the native helper that makes liberal flows strict, or return None without the
    codec.
    """
    if load()[0] is None:
        return None
    from sync.flows.native_registry import NativeRegistry
    from sync.native._codec import StrictMaker

    assert isinstance(registry, NativeRegistry)
    return StrictMaker(registry.table, Flag.LIBERAL, HANDOFF_FLAGS)


def gather() -> Gather | None:
    """Return the native function that reads a dump in large chunks, or None without the codec."""
    module = load()[0]
    return None if module is None else module.receive_dump


def gather_slices() -> Gather | None:
    """Return a native dump reader for chunks of `SLICE_BYTES`, or None without the codec.

    Such a chunk is small enough for Python to parse between two beacons if necessary.
    """
    receive = gather()
    return None if receive is None else lambda fd, _: receive(fd, SLICE_BYTES)


def make_adopter_factory(
    registry: FlowRegistry, random: RandomBits | None = None
) -> Callable[..., Adopter] | None:
    """Return a factory for the native part of a pass, or None without the codec."""
    if load()[0] is None:
        return None
    from sync.flows.native_registry import NativeRegistry
    from sync.native._codec import Adopter, Incarnations

    assert random is None or isinstance(random, Incarnations)
    assert isinstance(registry, NativeRegistry)
    slow = Flag.STALE | Flag.PASSED_BY | HANDOFF_FLAGS
    return partial(
        Adopter,
        registry.table,
        slow_flags=slow,
        adopted=Flag.ADOPTED,
        liberal=Flag.LIBERAL,
        random=random,
    )


def make_plain(
    registry: FlowRegistry,
) -> Callable[[bytes, int, Collection[int]], tuple[bytes, int, list[bytes]]] | None:
    """Return the native function that encodes a dump chunk for a snapshot
    (`SnapshotServices.plain`).

    Return None without the codec.
    """
    if load()[0] is None:
        return None
    from sync.flows.native_registry import NativeRegistry
    from sync.native._codec import serve_dump

    assert isinstance(registry, NativeRegistry)
    return partial(serve_dump, registry.table)
