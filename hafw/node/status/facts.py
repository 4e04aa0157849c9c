"""What is gathered of a node for its status: the input of `hafw.node.status.rows`. Pure types."""

from __future__ import annotations

from typing import Literal

import msgspec

from cluster.raft.state import State
from hafw.conditions import Condition
from hafw.messages import LeasedStatus, PolicyFacts, RaftStatus, SyncdStatus
from hafw.node.status.model import DaemonState
from hafw.node.status.report import NodeReport, TrafficReport


class DaemonFacts(msgspec.Struct, frozen=True):
    """`silent`: the process is there and does not answer. `off`: not meant to run."""

    daemon: str
    state: DaemonState
    pid: int | None = None
    up_s: float | None = None
    restarts: int | None = None
    reason: str = ""
    stopped: bool = False
    """True if SIGSTOP or a debugger has stopped the process."""


class GateFacts(msgspec.Struct, frozen=True):
    """One group's slot in the pinned map, read by the process that assembles the status."""

    announce_ns: int
    accept_ns: int
    dropped_in: int
    dropped_out: int
    handed_over: int = 0


class DeviceFacts(msgspec.Struct, frozen=True):
    """A virtual MAC device. None: cannot be seen from the asking process."""

    group: str
    segment: str
    device: str
    present: bool | None
    up: bool | None
    gated: bool | None


class HostFacts(msgspec.Struct, frozen=True):
    """What of the machine and of cluster.yaml should be alike on all gateways. `cluster_hash` is
    of what the file says, `cluster_file` of its bytes. `routes`: those that somebody set, in
    words; None: the kernel does not say. `defaults`: whether there is a default route, by family
    (4 and 6). `macs`, by segment and link, must differ. `mtus` has the MTU of each segment."""

    release: str = ""
    cluster_hash: str = ""
    cluster_file: str = ""
    routes: tuple[str, ...] | None = None
    defaults: dict[int, bool] = msgspec.field(default_factory=dict)
    sizes: dict[str, int] = msgspec.field(default_factory=dict)
    macs: dict[str, str] = msgspec.field(default_factory=dict)
    mtus: dict[str, int] = msgspec.field(default_factory=dict)
    witness_hash: str = ""
    """`cluster_hash` without `on_role`; empty if the file has no such commands."""


class HeardFacts(msgspec.Struct, frozen=True):
    """The last report of another node."""

    report: NodeReport
    age_ms: float


class NodeFacts(msgspec.Struct, frozen=True):
    """Everything gathered on one node at one moment. None: unknown now, the daemon row or an
    alarm says why."""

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
    alarms: list[str] = msgspec.field(default_factory=list)
    counters: dict[str, int] = msgspec.field(default_factory=dict)
    notes: list[str] = msgspec.field(default_factory=list)
    drills: list[dict[str, str]] = msgspec.field(default_factory=list)
    host: HostFacts = HostFacts()
    heard: list[HeardFacts] = msgspec.field(default_factory=list)
    traffic: TrafficReport | None = None
    agreed: State = State()
    unlike: dict[str, str] = msgspec.field(default_factory=dict)
    """These two as `hafw.node.status.weights.WeightKeeper` has them."""
    conditions: list[Condition] = msgspec.field(default_factory=list)
    """The alarms and notes of hafwd. `alarms` and `notes` are for sentences without a code."""
