"""The parts of a simulated machine in the lease simulation: clock, disk, gates, syncd, network."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from cluster.lease.core import LeaseCore
from cluster.lease.events import (
    Effect,
    Event,
    GroupParams,
    LeaseParams,
    OwnFaults,
    PledgeRecord,
    VoterRecord,
)
from cluster.lease.wire import Codec
from hafw.base.conditions.model import UNCLASSIFIED
from hafw.base.ipc.messages import Position

MS = 1_000_000
PPM = 1_000_000
GROUP = 1
SECOND_GROUP = 2
SEGMENTS = (("lan", "lan0"), ("wan", "wan0"))
UPLINK = "wan"
"""The segment with the upstream check."""
HEARTBEAT_NS = 25 * MS
LEASE_NS = 80 * MS
LEASE_NS_MAX = 100 * MS
RESTART_WAIT_NS = 120 * MS
TUNED_NS_MAX = 3 * LEASE_NS
"""The longest tuned lease, in place of `LEASE_NS_MAX`. It exceeds each wait for silence."""
BEACON_NS = 50 * MS
UPSTREAM_NS = 3 * HEARTBEAT_NS
SETTLE_NS = 4 * LEASE_NS
ABSENT_NS = 2 * LEASE_NS
"""What `lease.alone_after_s` is shortened to."""
DRIFT_PPM = 10_000
CALM_NS = 8 * LEASE_NS + RESTART_WAIT_NS
"""After this long without a fault, the liveness checks apply in full."""
NOT_WON: dict[int, tuple[int, bool]] = {}

FORWARDING_OFF = UNCLASSIFIED(text="forwarding is off")


class ViolationError(AssertionError):
    """A violated invariant, found by a checker."""


@dataclass(slots=True)
class Network:
    least_ns: int = 100_000
    """A datagram takes this long, or up to six times as long."""
    loss: float = 0.0
    double: float = 0.0
    slow: float = 0.0
    slow_ns: int = 0
    cut: set[tuple[int, int]] = field(default_factory=set)
    """(from, to) pairs that lose everything."""
    links_cut_until: int = 0
    """Until this time, pulses are lost. Heartbeats still arrive, as they do over the segments."""


@dataclass(slots=True)
class Gate:
    """A gate's deadlines in the node's own clock, and the true times at which they expire."""

    announce_ns: int = 0
    accept_ns: int = 0
    announces_until: int = 0
    accepts_until: int = 0
    shut_at: int = 0
    """The true time when announce was last closed with accept left open."""
    given_to: int = 0
    """The node that the lease has been released to since then."""
    stands_in: int = 0
    """The process that has opened accept alone, from a closed announce deadline, or 0."""


@dataclass(slots=True)
class Lane:
    """What the checkers have seen of one group."""

    index: int
    order: tuple[int, ...]
    holder: int = 0
    """The node that last opened its gate."""
    top_epoch: int = 0
    won_last: tuple[int, int] = (0, 0)
    """The highest epoch that was won, and who won it."""
    wins: list[tuple[int, int]] = field(default_factory=list)
    """(true time, node) of every new epoch that was won, whether or not a gate opened."""
    takeovers: list[tuple[int, int, int]] = field(default_factory=list)
    """(true time, node, epoch) of every new epoch under which a gate opened."""
    moved_at: int = 0
    """When a move was last requested from any node."""
    forced_at: int = -(10**18)
    renewed_by: tuple[int, ...] = ()
    """The members of the voter set in which the lease was last renewed."""
    lost_in: frozenset[int] | None = None
    """While the group has no holder: the voter sets in play when it was lost."""
    lost_at: int = 0


@dataclass(frozen=True, slots=True)
class Given:
    """A release sent to a node, whether or not it arrived.

    Before `kept_until`, only the release frees a voter for that node, so the voters can pass on
    the position.
    """

    epoch: int
    position: Position
    kept_until: int
    process: int


@dataclass(frozen=True, slots=True)
class Owed:
    """A release that reached its target, with the position that the target must apply first."""

    epoch: int
    position: Position
    told_at: int
    process: int


@dataclass(frozen=True, slots=True)
class File:
    """What one node's lease core takes from cluster.yaml and may change while it runs."""

    groups: tuple[GroupParams, ...]
    digest: int


class Node:
    """A simulated machine. Its clock, disk and gates outlive its lease process."""

    __slots__ = (
        "applied",
        "busy_until",
        "codec",
        "core",
        "disk_era",
        "disk_fails",
        "disk_hangs",
        "disk_least_ns",
        "disk_longest_ns",
        "disk_ns",
        "disk_slow_until",
        "disturbed_at",
        "due",
        "file",
        "gates",
        "gateway",
        "given",
        "group_removed_at",
        "held_up",
        "id",
        "inbox",
        "late",
        "late_ns",
        "lease_ns",
        "offset_ns",
        "owed",
        "params",
        "paused_until",
        "ppm",
        "process",
        "published",
        "record",
        "routeless",
        "segments_down",
        "started_at",
        "syncd_session",
        "syncd_up",
        "synced",
        "todo",
        "unanswered",
        "unanswered_at",
        "unfiltered",
        "unfit",
        "voters_least_ns",
        "wake_at",
    )  # fmt: skip

    def __init__(self, node_id, groups, *, gateway, ppm, offset_ns):
        self.id = node_id
        self.gateway = gateway
        self.ppm = ppm
        self.offset_ns = offset_ns
        self.disk_era = 0
        self.disk_longest_ns = 0
        self.disk_fails = False
        self.disk_ns = MS
        self.disk_least_ns = 0
        self.disk_slow_until = 0
        self.voters_least_ns = 0
        """The additional time that a write of the voters file takes."""
        self.disk_hangs = False
        self.gates = {group: Gate() for group in groups}
        self.params: LeaseParams | None = None
        """The parameters from a parsed cluster.yaml, or None if a test sets them by hand."""
        self.file: File | None = None
        """The node's cluster.yaml, or None for the one that the cluster began with."""
        self.core: LeaseCore | None = None
        self.codec: Codec | None = None
        """The codec for datagrams, or None to pass the objects unencoded."""
        self.process = 0
        self.inbox: deque[Event | bytes] = deque()
        self.todo: deque[tuple[Effect, int, dict[int, tuple[int, bool]]]] = deque()
        """Pending effects, each with the local time of its decision and the leases won then."""
        self.paused_until = 0
        self.busy_until = 0
        self.wake_at = -1
        self.due = False
        """Whether the core's last deadline has been reached."""
        self.late = 0.0
        self.late_ns = 0
        self.held_up = False
        self.syncd_up = True
        self.synced = True
        self.syncd_session = 1
        self.published = 0
        self.applied: dict[tuple[int, int], int] = {}
        self.disturbed_at = 0
        self.group_removed_at = -1
        self.started_at = 0
        self.lease_ns = LEASE_NS
        self.segments_down: frozenset[str] = frozenset()
        self.unanswered: frozenset[tuple[int, str]] = frozenset()
        self.unfit = False
        """Whether something needed for forwarding is missing, for all groups."""
        self.unfiltered = False
        """Whether the kernel has no policy loaded."""
        self.routeless: frozenset[int] = frozenset()
        """Families without a default route."""
        self.unanswered_at = 0
        """When the answers of its upstream checks last changed."""
        self.owed: dict[int, Owed] = {}
        """By group: the last release to this node."""
        self.given: dict[int, Given] = {}
        self.record: VoterRecord | None = None
        """The contents of the voters file, or None if the file is lost."""

    @property
    def faults(self):
        """The node's faults, as its kernel reports them."""
        unfit = tuple((group, FORWARDING_OFF) for group in self.gates if self.unfit)
        return OwnFaults(
            self.segments_down, self.unanswered, unfit, self.unfiltered, self.routeless
        )

    @property
    def stored_pledge(self):
        """What the voters file says about pledges."""
        return PledgeRecord() if self.record is None else self.record.pledge

    @property
    def gate(self):
        """The gate of the first group."""
        return self.gates[GROUP]

    def shut(self):
        """Close all gates, as a power cut does."""
        self.gates = {group: Gate() for group in self.gates}

    def store(self, gate, announce_ns, accept_ns):
        gate.announce_ns, gate.accept_ns = announce_ns, accept_ns
        gate.announces_until, gate.accepts_until = self.true(announce_ns), self.true(accept_ns)

    def keep_time(self, ppm, now):
        """Set the clock's drift to `ppm` from now on, without a jump."""
        self.offset_ns = self.local(now) - now - now * ppm // PPM
        self.ppm = ppm
        for gate in self.gates.values():
            self.store(gate, gate.announce_ns, gate.accept_ns)

    def local(self, t):
        """Convert a true time to this node's clock."""
        return self.offset_ns + t + t * self.ppm // PPM

    def true(self, local_ns):
        """Return the last true instant before a deadline on this node's clock expires."""
        since = local_ns - self.offset_ns
        return since * PPM // (PPM + self.ppm)
