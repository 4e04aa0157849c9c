"""Gather the facts that `hafwctl status` shows about one node. Shell.

hafwd gathers them for its API. If hafwd is down or hangs, `hafwctl` gathers what it can by itself.
Either one reads the gate's deadlines directly from the pinned map. A fact that cannot be
determined is None, with the reason beside it; nothing is cached.
"""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

from cluster.gate.attachment import attached
from cluster.gate.deadlines import GateReader
from hafw.base.conditions import Condition
from hafw.base.conditions.status import GATE_ALWAYS_PASSES, GATE_UNREADABLE
from hafw.base.errors import HafwError
from hafw.base.ipc.messages import PolicyFacts, ReportsReply, ReportsRequest
from hafw.base.paths import NodePaths
from hafw.base.process.instance import process_state, running_pid
from hafw.config.attraction import node_methods
from hafw.config.attraction.model import GroupInterface
from hafw.config.model import ClusterConfig
from hafw.kernel.counters import conntrack_size, device_counts
from hafw.kernel.device_list import is_up
from hafw.kernel.nft.tables import own_tables_exist
from hafw.ledger.files import PolicyStore
from hafw.policy.loader.client import read_policy_record
from hafw.runtime.clients.client import LocalClient, Unavailable
from hafw.runtime.clients.namespace import node_namespace
from hafw.runtime.clients.raft import RaftClient
from hafw.status.drill_store import DrillStore
from hafw.status.facts import (
    DaemonFacts,
    DeviceFacts,
    GateFacts,
    HostFacts,
    NodeFacts,
    PeerReportFacts,
)
from hafw.status.host import HostReader
from hafw.status.model import DaemonState
from hafw.status.peer_report import accept_report
from hafw.status.report import TrafficReport


def now_ns() -> int:
    """Return the time of CLOCK_BOOTTIME, the clock of the gate's deadlines."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


def gather_directly(
    config: ClusterConfig, node: str, paths: NodePaths, *, hafwd: Unavailable
) -> NodeFacts:
    """Gather a node's facts without hafwd, from the other daemons, the kernel and files."""
    client = LocalClient(paths)
    with client.lease_length_asked() as take_length:
        leased = client.ask_leased()
        lease_length = take_length()
    syncd = None
    daemons = [
        _hafwd_facts(paths, hafwd),
        daemon_facts(paths, "leased", leased),
    ]
    if config.nodes[node].role == "gateway":
        if config.sync.enabled:
            syncd = client.ask_syncd()
            daemons.append(daemon_facts(paths, "syncd", syncd))
        else:
            daemons.append(SYNC_DISABLED)
    raft = RaftClient(paths).status()
    daemons.append(daemon_facts(paths, "raftd", raft))
    alarms: list[Condition] = []
    gates_ns = now_ns()  # A later time would make a lease that is being renewed look expired.
    gates = read_gates(config, node, paths, alarms)
    host = HostFacts()
    with suppress(HafwError), node_namespace(node, paths):
        host = HostReader(config, None, node).read()
    return NodeFacts(
        node=node,
        now_ns=gates_ns,
        assembled_by="hafwctl",
        daemons=daemons,
        leased=None if isinstance(leased, Unavailable) else leased,
        syncd=None if isinstance(syncd, Unavailable) else syncd,
        raft=None if isinstance(raft, Unavailable) else raft,
        gates=gates,
        devices=_devices_from_outside(config, node, paths),
        policy=_recorded_policy(config, node, paths),
        conditions=alarms,
        drills=DrillStore(paths).told(),
        host=host,
        heard=_peer_reports(config, RaftClient(paths).reports(ReportsRequest())),
        lease_length=lease_length,
    )


def _peer_reports(
    config: ClusterConfig, answer: ReportsReply | Unavailable
) -> list[PeerReportFacts]:
    """Return the valid peer reports in an answer of hafw-raftd."""
    if isinstance(answer, Unavailable):
        return []
    reports = [
        (accept_report(config, relayed.node_id, relayed.report), max(relayed.age_ms, 0.0))
        for relayed in answer.reports
    ]
    return [PeerReportFacts(report, age_ms) for report, age_ms in reports if report is not None]


SYNC_DISABLED = DaemonFacts("syncd", "off", reason="sync.enabled is false: nothing is replicated")


def daemon_facts(
    paths: NodePaths,
    daemon: str,
    answer: object,
    *,
    restarts: int | None = None,
    reason_down: str = "",
) -> DaemonFacts:
    """Determine a daemon's state from its lock, its process and its `answer` to a request."""
    pid = running_pid(paths, daemon)
    found = None if pid is None else process_state(pid)
    if pid is None or found is None:
        return DaemonFacts(daemon, "down", restarts=restarts, reason=reason_down)
    letter, up_s = found
    state: DaemonState = "up"
    reason = ""
    stopped = False
    if isinstance(answer, Unavailable):
        reason = answer.reason
        state = "silent"
        if letter in "Tt":
            reason = "the process is stopped (SIGSTOP or a debugger)"
            stopped = True
        elif answer.state == "down":
            state = "starting"
    return DaemonFacts(daemon, state, pid, up_s, restarts, reason, stopped)


def read_gates(
    config: ClusterConfig, node: str, paths: NodePaths, alarms: list[Condition]
) -> dict[int, GateFacts] | None:
    """Read each group's gate deadlines and counters from the kernel, by group index.

    Return None on a witness, and if the gate cannot be read. Errors are appended to `alarms`.
    """
    if config.nodes[node].role != "gateway":
        return None
    try:
        reader = GateReader.open(paths)
    except (HafwError, OSError) as error:
        alarms.append(GATE_UNREADABLE(error=str(error)))
        return None
    try:
        if reader.always_pass:
            alarms.append(GATE_ALWAYS_PASSES())
        gates = {}
        for group in config.groups.values():
            deadlines = reader.read(group.index)
            dropped_in, dropped_out = reader.dropped(group.index)
            gates[group.index] = GateFacts(
                deadlines.announce_ns,
                deadlines.accept_ns,
                dropped_in,
                dropped_out,
                reader.handed_over(group.index),
            )
        return gates
    finally:
        reader.close()


def read_traffic(config: ClusterConfig, node: str) -> TrafficReport | None:
    """Return what a gateway has sent on its segments, and its number of conntrack entries.

    The counters are those of the calling thread's network namespace. Only sent packets are
    counted, so that a forwarded packet counts once. Return None on a witness.
    """
    if config.nodes[node].role != "gateway":
        return None
    devices = {port.device for port in config.nodes[node].segments.values()}
    counts = [counters for device, counters in device_counts().items() if device in devices]
    packets = sum(counters.sent_packets for counters in counts)
    size = sum(counters.sent_bytes for counters in counts)
    return TrafficReport(round(now_ns() / 1e9, 3), packets, size, conntrack_size("count"))


def _configured_interfaces(config: ClusterConfig, node: str) -> list[GroupInterface]:
    """Return the interfaces of a node's groups, in the order of cluster.yaml."""
    methods = node_methods(config, node).values()
    return [interface for method in methods for interface in method.interfaces(config.nodes[node])]


def read_devices(config: ClusterConfig, node: str, paths: NodePaths) -> list[DeviceFacts]:
    """Return the state of the node's virtual MAC interfaces in this thread's network namespace."""
    facts = []
    for interface in _configured_interfaces(config, node):
        up = is_up(interface.name)
        gated = _has_gate(paths, interface.name) if up is not None else False
        facts.append(
            DeviceFacts(
                interface.group, interface.segment, interface.name, up is not None, bool(up), gated
            )
        )
    return facts


def _devices_from_outside(config: ClusterConfig, node: str, paths: NodePaths) -> list[DeviceFacts]:
    """Enter the node's network namespace and read its virtual MAC interfaces, if possible."""
    try:
        with node_namespace(node, paths):
            return read_devices(config, node, paths)
    except HafwError:
        return [
            DeviceFacts(interface.group, interface.segment, interface.name, None, None, None)
            for interface in _configured_interfaces(config, node)
        ]


def _has_gate(paths: NodePaths, device: str) -> bool | None:
    """Return True if the gate is attached to an interface, or None if that cannot be read."""
    try:
        return attached(paths, device)
    except (HafwError, OSError):
        return None


def _hafwd_facts(paths: NodePaths, answer: Unavailable) -> DaemonFacts:
    """Return the state of a hafwd that did not answer."""
    return daemon_facts(
        paths, "hafwd", answer, reason_down="nothing restarts the other daemons meanwhile"
    )


def _recorded_policy(config: ClusterConfig, node: str, paths: NodePaths) -> PolicyFacts | None:
    """Return the policy status that hafwd last recorded, checked against the kernel's tables."""
    if config.nodes[node].role != "gateway":
        return None
    record = read_policy_record(paths)
    if record is None:
        return PolicyFacts("failed", error="hafwd is down and left no record of a loaded policy")
    try:
        with node_namespace(node, paths):
            present = own_tables_exist()
            error = ""
    except HafwError as failure:
        present = True
        error = f"whether it is still there is unknown: {failure}"
    if not present:
        return PolicyFacts(
            "gone", file=record.file, error="hafwd is down, so the policy is not reloaded"
        )
    loaded = PolicyStore(paths).ledger().head.revision_of(Path(record.file).name)
    return PolicyFacts(
        "recorded",
        record.hash,
        record.generation,
        record.rules,
        record.file,
        record.loaded_at,
        error=error,
        source=record.source,
        cluster_generation=loaded.number if loaded else None,
    )
