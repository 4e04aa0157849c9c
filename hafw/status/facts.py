"""The raw facts gathered on a node, from which `hafw.status.rows` builds tables. Pure."""

from __future__ import annotations

from functools import lru_cache
from typing import Literal

import msgspec

from cluster.raft.state import State, decode_state
from hafw.base.conditions import Condition
from hafw.base.ipc.messages import (
    LeasedStatus,
    LeaseLengthStatus,
    PolicyFacts,
    RaftStatus,
    SyncdStatus,
)
from hafw.base.needs import NeedEvidence
from hafw.config.attraction.observed import AttractionState
from hafw.status.model import DaemonState, Serving
from hafw.status.report import LinkEnds, NodeReport, TrafficReport


class DaemonFacts(msgspec.Struct, frozen=True):
    """The state of one daemon's process, and the reason if it is not up."""

    daemon: str
    state: DaemonState
    pid: int | None = None
    up_s: float | None = None
    restarts: int | None = None
    reason: str = ""
    stopped: bool = False
    """True if SIGSTOP or a debugger has stopped the process."""
    exits: int | None = None


class GateFacts(msgspec.Struct, frozen=True):
    """One group's gate deadlines and frame counters, read from the pinned BPF map."""

    announce_ns: int
    accept_ns: int
    dropped_in: int
    dropped_out: int
    handed_over: int = 0


class DeviceFacts(msgspec.Struct, frozen=True):
    """The state of a virtual MAC interface. None means that this process cannot see it."""

    group: str
    segment: str
    device: str
    present: bool | None
    up: bool | None
    gated: bool | None


class HostFacts(msgspec.Struct, frozen=True):
    """The settings of a machine and its cluster.yaml that are compared between nodes.

    `cluster_hash` covers the file's settings and `cluster_file` its bytes. `routes` has the
    configured routes as text, or None if they cannot be read. `defaults` tells, by family (4 and
    6), whether there is a default route. `sizes` has sysctls. `macs`, by segment and link, must
    differ between nodes. `mtus` has the MTU of each segment and link.
    """

    release: str = ""
    cluster_hash: str = ""
    cluster_file: str = ""
    routes: tuple[str, ...] | None = None
    defaults: dict[int, bool] = msgspec.field(default_factory=dict)
    sizes: dict[str, int] = msgspec.field(default_factory=dict)
    macs: dict[str, str] = msgspec.field(default_factory=dict)
    mtus: dict[str, int] = msgspec.field(default_factory=dict)
    shapers: dict[str, str] | None = None
    """The qdiscs that were set up by hand, by segment. None if that is unknown."""
    witness_hash: str = ""
    """`cluster_hash` without `on_role`; empty if the file has no such commands."""
    underlay: dict[str, str] = msgspec.field(default_factory=dict)
    tunnels: list[LinkEnds] = msgspec.field(default_factory=list)
    """`underlay` and `tunnels` come from `hafw.status.host`."""
    serving: Serving = {}


class PeerReportFacts(msgspec.Struct, frozen=True):
    """The last report received from another node, and its age."""

    report: NodeReport
    age_ms: float


class NodeFacts(msgspec.Struct, frozen=True):
    """Everything gathered on one node at one moment.

    None means unknown; a daemon's row or an alarm gives the reason.
    """

    node: str
    now_ns: int
    assembled_by: Literal["hafwd", "hafwctl"]
    daemons: list[DaemonFacts]
    leased: LeasedStatus | None
    syncd: SyncdStatus | None
    gates: dict[int, GateFacts] | None
    raft: RaftStatus | None = None
    devices: list[DeviceFacts] = msgspec.field(default_factory=list)
    policy: PolicyFacts | None = None
    counters: dict[str, int] = msgspec.field(default_factory=dict)
    drills: list[dict[str, str]] = msgspec.field(default_factory=list)
    host: HostFacts = HostFacts()
    heard: list[PeerReportFacts] = msgspec.field(default_factory=list)
    traffic: TrafficReport | None = None
    agreed: State = State()
    unlike: dict[str, str] = msgspec.field(default_factory=dict)
    """`agreed` and `unlike` come from `hafw.status.weights.WeightTracker`."""
    conditions: list[Condition] = msgspec.field(default_factory=list)
    """The alarms and notes of hafwd."""
    attraction: dict[str, AttractionState] = msgspec.field(default_factory=dict)
    lease_length: LeaseLengthStatus | None = None
    evidence: list[NeedEvidence] = msgspec.field(default_factory=list)


def raft_state(raft: RaftStatus | None) -> State:
    """Return the agreed state in hafw-raftd's status, or an empty one without a status.

    The state rarely changes, so it is decoded only once for all who read it.
    """
    return _decoded(raft.state) if raft else State()


_decoded = lru_cache(maxsize=1)(decode_state)
