"""What `hafwctl status` says of a node: tables of rows from the facts gathered on it. Pure.

Nothing is carried over from an earlier look: what a daemon that is down would have said is None,
and the kernel's deadlines stand beside what leased says, never instead of it.
"""

from __future__ import annotations

from msgspec.structs import replace

from hafw.conditions import Severity
from hafw.conditions.catalogue import FROM_RAFTD
from hafw.conditions.leased import TWO_NODE_QUORUM
from hafw.conditions.model import as_condition, received
from hafw.config.model import ClusterConfig
from hafw.human import format_epoch
from hafw.messages import GroupLeaseStatus
from hafw.node.status.balance_rows import balance_reports, balance_rows
from hafw.node.status.condition_rows import note_row
from hafw.node.status.daemon_rows import add_common, add_leased, add_syncd, left_ms, rounded
from hafw.node.status.differs import differences_of
from hafw.node.status.document import Row, Tables, empty_tables
from hafw.node.status.facts import NodeFacts
from hafw.node.status.raft_rows import assigned_node, last_move_rows, member_state, raft_row
from hafw.node.status.report import NodeReport
from hafw.node.status.report_rows import own_report, report_row
from hafw.node.status.survival import survival_rows
from hafw.node.status.verdict import find_problems, newest_reports


def build_tables(config: ClusterConfig, facts: NodeFacts) -> Tables:
    """All tables of one node."""
    tables = _node_tables(config, facts)
    own, _ = _add_own_report(config, facts, tables)
    heard = sorted(facts.heard, key=lambda at: at.report.node)
    tables["reports"] = [
        report_row(facts.node, own, 0.0),
        *(report_row(facts.node, at.report, at.age_ms) for at in heard),
    ]
    tables["balance"] = balance_rows(config, facts, own, tables)
    if facts.leased is not None:
        unfit = {
            at.report.node: received(at.report.unfit, at.report.unfit_conditions) for at in heard
        }
        reports = newest_reports(tables)
        tables["survival"] = survival_rows(
            config,
            facts.node,
            facts.leased,
            unfit,
            lambda successor, holder: differences_of(reports, successor, holder),
        )
    return tables


def build_report(config: ClusterConfig, facts: NodeFacts) -> NodeReport:
    """What the node says of itself to the others."""
    return assess_node(config, facts)[0]


def assess_node(config: ClusterConfig, facts: NodeFacts) -> tuple[NodeReport, list[Row]]:
    """Return the node's report, and all of its problems, for which the report may have no room."""
    return _add_own_report(config, facts, _node_tables(config, facts))


def _add_own_report(
    config: ClusterConfig, facts: NodeFacts, tables: Tables
) -> tuple[NodeReport, list[Row]]:
    """Made twice, for why it cannot forward is in it, and counts among the problems in it."""
    bare = own_report(config, facts, tables, [])
    tables["reports"] = [report_row(facts.node, bare, 0.0)]
    problems = find_problems(tables, alone=True)
    report = own_report(config, facts, tables, problems)
    return replace(report, balance=balance_reports(config, facts)), problems


def _node_tables(config: ClusterConfig, facts: NodeFacts) -> Tables:
    tables = empty_tables()
    node = config.nodes[facts.node]
    tables["groups"] = [_group_row(config, facts, name) for name in config.groups]
    tables["daemons"] = [
        {
            "node": facts.node, "daemon": daemon.daemon, "state": daemon.state,
            "pid": daemon.pid, "up_s": rounded(daemon.up_s), "restarts": daemon.restarts,
            "reason": daemon.reason, "stopped": daemon.stopped,
        }
        for daemon in facts.daemons
    ]  # fmt: skip
    tables["nodes"].append(
        {
            "node": facts.node,
            "id": node.id,
            "role": node.role,
            "state": member_state(facts.raft, facts.node),
            "active_for": [row["group"] for row in tables["groups"] if row["role"] == "ACTIVE"],
            "assembled_by": facts.assembled_by,
            "up": all(daemon.state in ("up", "off") for daemon in facts.daemons),
        }
    )
    tables["devices"] = [
        {
            "node": facts.node, "group": device.group, "segment": device.segment,
            "device": device.device, "present": device.present, "up": device.up,
            "gated": device.gated,
        }
        for device in facts.devices
    ]  # fmt: skip
    alarms = [at for at in facts.conditions if at.severity is not Severity.NOTE]
    notes = [at for at in facts.conditions if at.severity is Severity.NOTE]
    add_common(tables, facts.node, "hafwd", facts.counters, [*facts.alarms, *alarms])
    tables["notes"] = [
        note_row(facts.node, "hafwd", note) for note in (*map(as_condition, facts.notes), *notes)
    ]
    acts_alone = config.quorum == "two-node" if facts.leased is None else facts.leased.two_node
    if acts_alone:
        tables["notes"].append(note_row(facts.node, "quorum", TWO_NODE_QUORUM()))
    if facts.policy is not None:
        policy = facts.policy
        tables["policy"].append(
            {
                "node": facts.node, "state": policy.state, "hash": policy.hash,
                "generation": policy.generation, "rules": policy.rules, "file": policy.file,
                "loaded_at": policy.loaded_at, "error": policy.error,
                "cluster_generation": policy.cluster_generation,
                "confirm_left_s": policy.confirm_left_s, "live_entries": policy.live_entries,
            }
        )  # fmt: skip
    if facts.leased is not None:
        add_leased(tables, config, facts.node, facts.leased, facts.raft)
    if facts.syncd is not None:
        add_syncd(tables, config, facts.node, facts.syncd)
    if facts.raft is not None:
        tables["raft"].append(raft_row(config, facts.node, facts.raft))
        tables["moves"] = last_move_rows(config, facts.node, facts.raft)
        alarms = received(facts.raft.alarms, facts.raft.conditions, FROM_RAFTD)
        add_common(tables, facts.node, "raftd", facts.raft.counters, alarms)
    return tables


def _group_row(config: ClusterConfig, facts: NodeFacts, name: str) -> Row:
    group = config.groups[name]
    lease: GroupLeaseStatus | None = None
    if facts.leased is not None:
        lease = next((g for g in facts.leased.groups if g.group == group.index), None)
    gate = None if facts.gates is None else facts.gates.get(group.index)
    announce_left = None if gate is None else left_ms(gate.announce_ns, facts.now_ns)
    accept_left = None if gate is None else left_ms(gate.accept_ns, facts.now_ns)
    role: str | None = None
    if lease is not None:
        role = "ACTIVE" if lease.active else "BACKUP"
    if facts.node not in group.order:
        role = "-"  # The witness, or a gateway that is no candidate.
    return {
        "node": facts.node,
        "group": name,
        "vrid": group.vrid,
        "vips": [str(vip) for vips in group.vips.values() for vip in vips],
        "role": role,
        "holder": None if lease is None else config.node_name(lease.holder_id),
        "epoch": None if lease is None else format_epoch(lease.epoch),
        "epoch_number": None if lease is None else lease.epoch,
        "assigned": assigned_node(facts.raft, name),
        "lease_left_ms": None if lease is None else rounded(lease.lease_left_ms),
        "gate": _gate_word(announce_left, accept_left),
        "announce_left_ms": announce_left,
        "accept_left_ms": accept_left,
        "dropped_in": None if gate is None else gate.dropped_in,
        "dropped_out": None if gate is None else gate.dropped_out,
        "handed_over": None if gate is None else gate.handed_over,
        "moves": None if lease is None else lease.moves,
        "renewals": None if lease is None else lease.renewals,
    }


def _gate_word(announce_left_ms: float | None, accept_left_ms: float | None) -> str | None:
    if announce_left_ms is None or accept_left_ms is None:
        return None
    if announce_left_ms > 0:
        return "open"
    return "accept only" if accept_left_ms > 0 else "shut"
