"""Adapters for the released classes of hafw-syncd."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, overload

from hafw._compat.arguments import ReleasedFields, with_arguments
from hafw.conditions.model import sentences
from hafw.config.model import ClusterConfig
from hafw.paths import NodePaths
from sync import codecs
from sync.assembly import SyncdParts
from sync.conntrack.dumper import Dumper
from sync.conntrack.sockets import RequestSocket
from sync.groups import follower
from sync.groups.delta_processor import DeltaProcessor, StoppedAtNewerEpoch
from sync.groups.holder_state import HeldGroupState, HolderServices
from sync.groups.repair import ReplicaReconciler
from sync.groups.replica import Superseded
from sync.peers.detour import Detour
from sync.peers.inbox import Inbox, Incoming, ReceivedDeltas
from sync.peers.link_state import PeerPaths
from sync.peers.reachability import PeerReachability
from sync.prober import PathProber
from sync.snapshots.server import SnapshotServices
from sync.wire.delta import Delta

Walk = Callable[[bytes, int], int]
INSTRUCTION_BYTES = 8
"""The size of a classic BPF instruction, `struct sock_filter`."""


@dataclass(frozen=True, slots=True)
class FollowerPorts:
    """The callbacks of a `Follower`. `superseded` must update the group's epoch."""

    superseded: Callable[[Superseded], None]
    start_sweep: Callable[[int], Dumper]
    clock_ns: Callable[[], int]


class Follower(follower.Follower):
    """A follower that also takes its callbacks as `ports`, and then reports newer epochs there."""

    def __init__(self, *, ports: FollowerPorts | None = None, **arguments: Any) -> None:
        if ports is not None:
            arguments |= {"start_sweep": ports.start_sweep, "clock_ns": ports.clock_ns}
        super().__init__(**arguments)
        if ports is not None:
            _report_newer_epochs(self, ports.superseded)


def _report_newer_epochs(
    reporter: follower.Follower, superseded: Callable[[Superseded], None]
) -> None:
    """Make a follower call `superseded` at a newer epoch and continue, instead of stopping."""
    process = reporter.on_incoming

    def on_incoming(item: Incoming, *, now: float) -> StoppedAtNewerEpoch | None:
        stopped = process(item, now=now)
        while stopped is not None:
            superseded(stopped.newer)
            previous = stopped
            stopped = process(stopped.rest, now=now)
            if stopped == previous:
                break  # The callback has not updated the epoch.
        return stopped

    vars(reporter)["on_incoming"] = on_incoming


class ReportingParts(SyncdParts):
    """The parts of hafw-syncd, with a follower that reports newer epochs to a callback."""

    def __init__(
        self,
        config: ClusterConfig,
        node_name: str,
        ring: Any,
        paths: NodePaths,
        *,
        superseded: Callable[[Superseded], None],
    ) -> None:
        super().__init__(config, node_name, ring, paths)
        _report_newer_epochs(self.follower, superseded)


class RawDumper(Dumper):
    """A dumper that yields the kernel's bytes if `raw` is set."""

    def __init__(
        self, mark: int, mask: int, waker: Any, *, raw: bool = False, **arguments: Any
    ) -> None:
        def chunks() -> Iterator[bytes]:
            with RequestSocket() as requests:
                yield from requests.dump_raw(mark, mask, arguments.get("gather"))

        super().__init__(mark, mask, waker, instead=chunks() if raw else None, **arguments)


class PathsInbox(Inbox):
    """An inbox that takes the link state and the detour separately."""

    def __init__(
        self,
        keys: Mapping[int, bytes],
        node_id: int,
        cluster_id: int,
        outbox: Any,
        transport: Any,
        *,
        paths: PeerPaths,
        detour: Detour,
        **arguments: Any,
    ) -> None:
        reach = PeerReachability(paths, detour)
        super().__init__(keys, node_id, cluster_id, outbox, transport, reach=reach, **arguments)


class Prober(PathProber):
    """A prober that takes the link state and the detour either together or separately."""

    @overload
    def __init__(
        self, config: Any, reach: Any, transport: Any, outbox: Any, reader: Any, server: Any
    ) -> None: ...

    @overload
    def __init__(
        self,
        config: Any,
        paths: Any,
        detour: Any,
        transport: Any,
        outbox: Any,
        reader: Any,
        server: Any,
    ) -> None: ...

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        names = ("config", "paths", "detour", "transport", "outbox", "reader", "server")
        if len(arguments) + len(keywords) == len(names):
            keywords |= dict(zip(names, arguments, strict=False))
            keywords["reach"] = PeerReachability(keywords.pop("paths"), keywords.pop("detour"))
            arguments = ()
        super().__init__(*arguments, **keywords)

    def alarms(self, *, now: float) -> list[str]:  # type: ignore[override]
        """Return the alarms about the sync links as sentences."""
        return sentences(super().alarms(now=now))


class Upkeep(ReplicaReconciler):
    """A reconciler whose `delete_unknown_raw` callback is called `pass_over`."""

    def __init__(
        self,
        registry: Any,
        roles: Any,
        applier: Any,
        *,
        pass_over: Callable[[bytes, int], int],
        **arguments: Any,
    ) -> None:
        super().__init__(registry, roles, applier, delete_unknown_raw=pass_over, **arguments)


def make_pump_for_port(registry: Any, random: Any, *, own_port: int) -> Any:
    """Return the native event pump for an applier's netlink port, or None without the codec."""
    applier: Any = SimpleNamespace(port_id=own_port, fileno=lambda: -1)
    return codecs.make_pump(registry, random, applier)


class Arrived(ReceivedDeltas, frozen=True, metaclass=ReleasedFields):
    """A datagram's deltas, which stay encoded in `payload` if `deltas` is None."""

    @staticmethod
    def released(
        sender_id: int,
        seq: int,
        payload: bytes,
        deltas: list[Delta] | None,
        epoch: int,
        delay_from_ns: int,
    ) -> dict[str, Any]:
        """Return the fields, in which `deltas` is either encoded or decoded."""
        return {
            "sender_id": sender_id,
            "seq": seq,
            "deltas": payload if deltas is None else deltas,
            "epoch": epoch,
            "delay_from_ns": delay_from_ns,
        }


class HolderPorts(HolderServices, frozen=True, metaclass=ReleasedFields):
    """A holder's services that gather every raw dump and probe no hosts."""

    @staticmethod
    def released(
        start_dump: Any,
        start_everywhere: Any,
        start_gathered: Any,
        send_to_leased: Any,
        note_clean: Any,
        strict: Any = None,
    ) -> dict[str, Any]:
        """Return the fields, with substitutes for the two that were added."""
        return {
            "start_dump": start_dump,
            "start_everywhere": start_everywhere,
            "start_gathered": start_gathered,
            "start_raw": start_gathered,
            "send_to_leased": send_to_leased,
            "note_clean": note_clean,
            "ask": lambda _entry: None,
            "strict": strict,
        }


class Held(HeldGroupState, metaclass=ReleasedFields):
    """The state of a held group, without `adopter` among its arguments."""

    released = with_arguments(
        HeldGroupState,
        "epoch liberal want_take want_repair want_refresh says_all recovering overrun ready scan "
        "epoch_asked_at epoch_wait_until own_pass dump progress unheard everywhere strays "
        "drains_wanted next_chunk_at retry_at digest_at refresh_at adopted_until",
    )


class Fetch(follower.SnapshotFetch, metaclass=ReleasedFields):
    """A snapshot transfer, without the arguments that estimate its duration."""

    released = with_arguments(
        follower.SnapshotFetch,
        "group holder_id session phase progress_at head chunks resumed sweep buckets end_seq "
        "spoilt=incomplete",
    )


class Serving(SnapshotServices, frozen=True, metaclass=ReleasedFields):
    """The callbacks of a snapshot server, of which `check_again` is called `doubt`."""

    released = with_arguments(SnapshotServices, "start dump position doubt=check_again plain")


class FirstDetour(Detour):
    """A detour whose `on_beacon` also takes the nodes that the peer does not receive."""

    @overload
    def on_beacon(self, peer_id: int, way: str | None, *, deaf: bool | None) -> None: ...

    @overload
    def on_beacon(self, peer_id: int, deaf: Collection[int], own_id: int) -> None: ...

    def on_beacon(self, peer_id: int, *arguments: Any, **keywords: Any) -> None:
        """Record a peer's beacon."""
        if len(arguments) == 2 or "own_id" in keywords:
            given = dict(zip(("deaf", "own_id"), arguments, strict=False), **keywords)
            super().on_beacon(peer_id, None, deaf=given["own_id"] in given["deaf"])
        else:
            super().on_beacon(peer_id, *arguments, **keywords)


class FirstPaths(PeerPaths):
    """A link state that also takes a probe without the peer's report."""

    def on_probe(
        self, peer_id: int, link: str, size: int, heard: Any = None, **keywords: Any
    ) -> None:
        """Record an authentic probe of this size."""
        super().on_probe(peer_id, link, size, heard or {}, **keywords)


class Intake(DeltaProcessor):
    """A delta processor that takes a payload beside its deltas, which are None if still encoded.

    `live` and `snapshot` return the number of deltas."""

    def live(  # type: ignore[override]
        self, payload: bytes, deltas: list[Delta] | None, epoch: int, sender_id: int, slow: Any
    ) -> int:
        """Process the deltas of a datagram."""
        content = payload if deltas is None else deltas
        super().live(ReceivedDeltas(sender_id, 0, content, epoch, 0), slow)
        return self.take_count()

    def snapshot(  # type: ignore[override]
        self, payload: bytes, deltas: list[Delta] | None, epoch: int, group: int
    ) -> int:
        """Process the deltas of one chunk of a snapshot of `group`."""
        super().snapshot(payload if deltas is None else deltas, epoch, group)
        return self.take_count()
