"""Build a node's status tables and its report from the facts gathered on it. Pure.

Nothing is carried over from an earlier call: the values of a daemon that is down are None. The
kernel's deadlines are shown beside those of hafw-leased, never instead of them.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from cluster.membership.rotation import conflicts, peers_of, step_of
from cluster.raft.state import State
from hafw.base.conditions import Condition, Severity
from hafw.base.conditions.catalogue import FROM_LEASED, FROM_RAFTD, FROM_SYNCD
from hafw.base.conditions.leased import (
    NOT_A_VOTER,
    PEERS_NOT_VOTERS,
    SOLE_VOTER,
    TAKE_OVER_UNAVAILABLE,
    TWO_NODE_LINKS_ONLY,
    TWO_NODE_QUORUM,
    VOTER_SET_CHANGING,
)
from hafw.base.conditions.model import received
from hafw.base.conditions.notifications import ACKNOWLEDGED
from hafw.base.conditions.status import PEER_UNREACHABLE, SEGMENT_OPTIONAL
from hafw.base.conditions.syncd import KEY_ROTATION_UNDER_WAY, KEY_ROTATIONS_CONFLICT
from hafw.base.crypto.keyring import show_fingerprint, show_keys
from hafw.base.human import format_epoch
from hafw.base.ipc.messages import (
    GroupLeaseStatus,
    LeasedStatus,
    LeaseLengthStatus,
    LinkStatus,
    PeerStatus,
    PolicyFacts,
    RaftStatus,
    SyncdStatus,
    SyncGroupStatus,
)
from hafw.base.ipc.untrusted import one_line
from hafw.config.attraction.observed import why_not_followed
from hafw.config.model import ClusterConfig
from hafw.config.quorum import take_over_needs
from hafw.status.attraction import attraction_states, foreign_macs
from hafw.status.condition_rows import alarm_row, note_row
from hafw.status.document import empty_tables
from hafw.status.evidence import gather_evidence, with_paths
from hafw.status.facts import NodeFacts, PeerReportFacts, raft_state
from hafw.status.lease_length import describe_length
from hafw.status.model import (
    BalanceRow,
    GateState,
    GroupRole,
    GroupRow,
    LinkRow,
    PeerRow,
    PolicyRow,
    ProblemRow,
    StatusTables,
    SyncRow,
)
from hafw.status.raft_rows import assigned_node, last_move_rows, member_state, raft_row
from hafw.status.report import BalanceReport, NodeReport, OwnerReport
from hafw.status.report_rows import acknowledged_report, own_report, report_row
from hafw.status.survival import Hearing, survival_rows
from hafw.status.takeovers import stall_notes
from hafw.status.verdict import REPORT_MS_MAX, find_problems, newest_reports
from hafw.status.weights import weights_in_force, why_not_online

WHY_CHARS = 120


def build_tables(config: ClusterConfig, facts: NodeFacts) -> StatusTables:
    """Build all status tables of one node from its facts."""
    tables = _node_tables(config, facts)
    own, _ = _add_own_report(config, facts, tables)
    heard = sorted(facts.heard, key=lambda latest: latest.report.node)
    tables["reports"] = [
        report_row(facts.node, own, 0.0),
        *(report_row(facts.node, peer.report, peer.age_ms) for peer in heard),
    ]
    tables["balance"] = balance_rows(config, facts, own, tables)
    if facts.leased is not None:
        unfit = {peer.report.node: peer.report.unfit_conditions for peer in heard}
        hearing = _hearing(config, facts)
        evidence = gather_evidence(newest_reports(tables), hearing.unknown)
        current = [peer.report for peer in heard if peer.age_ms <= REPORT_MS_MAX]
        tables["survival"] = survival_rows(
            config,
            facts.node,
            facts.leased,
            unfit,
            hearing,
            {
                (group.index, gateway): why_not_followed(gateway, state)
                for name, group in config.groups.items()
                for gateway, state in attraction_states(tables, name).items()
            },
            with_paths(evidence, [own, *current], _untested_ports(config, facts, tables)),
        )
    return tables


def _untested_ports(
    config: ClusterConfig, facts: NodeFacts, tables: StatusTables
) -> dict[str, list[str]]:
    """Return where the virtual MAC was tested in vain, or a gateway has never used it."""
    history = raft_state(facts.raft).history
    tried = {move.from_id for move in history} | {move.to_id for move in history}
    untested = {}
    for name, node in config.nodes.items():
        if node.role == "gateway":
            unproven = ("inconclusive",) if node.id in tried else ("inconclusive", "untested")
            results = foreign_macs(config, tables, name)
            untested[name] = [segment for segment in results if results[segment] in unproven]
    return untested


def _hearing(config: ClusterConfig, facts: NodeFacts) -> Hearing:
    """Return whom the peers do not hear, and of which peers that is not known."""
    current = [heard.report for heard in facts.heard if heard.age_ms <= REPORT_MS_MAX]
    cuts = [
        (report.node, str(problem.fields["peer"]))
        for report in current
        for problem in report.problems
        if problem.code == PEER_UNREACHABLE.code
    ]
    # A release without reports can show only that it has completed Raft's handshake.
    raft_peers = facts.raft.peers if facts.raft else []
    known = {config.node_name(peer.node_id) for peer in raft_peers if peer.connected}
    known -= {heard.report.node for heard in facts.heard}
    known |= {report.node for report in current}
    if facts.assembled_by == "hafwd":  # Without hafwd, its findings are missing here too.
        known.add(facts.node)
    return Hearing(cuts, config.nodes.keys() - known)


def assess_node(config: ClusterConfig, facts: NodeFacts) -> tuple[NodeReport, list[ProblemRow]]:
    """Return the node's report, and all of its problems, for which the report may have no room."""
    return _add_own_report(config, facts, _node_tables(config, facts))


def _add_own_report(
    config: ClusterConfig, facts: NodeFacts, tables: StatusTables
) -> tuple[NodeReport, list[ProblemRow]]:
    """Add the node's own row to the table ``reports``, and return its report and problems.

    The report is built twice: finding the problems needs its reasons for being unfit, and the
    final report contains the problems.
    """
    bare = own_report(config, facts, tables, [])
    tables["reports"] = [report_row(facts.node, bare, 0.0)]
    problems = find_problems(tables, alone=True)
    report = own_report(config, facts, tables, problems)
    if config.acknowledged:
        report = replace(report, acknowledged=acknowledged_report(tables))
    return replace(report, balance=balance_reports(config, facts)), problems


def _node_tables(config: ClusterConfig, facts: NodeFacts) -> StatusTables:
    """Build the status tables that need no reports."""
    tables = empty_tables()
    node = config.nodes[facts.node]
    tables["groups"] = [_group_row(config, facts, name) for name in config.groups]
    tables["daemons"] = [
        {
            "node": facts.node, "daemon": daemon.daemon, "state": daemon.state,
            "pid": daemon.pid, "up_s": rounded(daemon.up_s), "restarts": daemon.restarts,
            "reason": daemon.reason, "stopped": daemon.stopped, "exits": daemon.exits,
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
    alarms = [
        condition for condition in facts.conditions if condition.severity is not Severity.NOTE
    ]
    notes = [condition for condition in facts.conditions if condition.severity is Severity.NOTE]
    add_counters_and_alarms(tables, facts.node, "hafwd", facts.counters, alarms)
    notes += _acknowledgements(config)
    tables["notes"] = [note_row(facts.node, "hafwd", note) for note in notes]
    tables["notes"] += [
        note_row(facts.node, "segments", SEGMENT_OPTIONAL(segment=name))
        for name in config.optional_segments
        if name in node.segments
    ]
    acts_alone = config.quorum == "two-node" if facts.leased is None else facts.leased.two_node
    if acts_alone:
        tables["notes"].append(note_row(facts.node, "quorum", TWO_NODE_QUORUM()))
        if not config.has_segment_heartbeats:
            tables["notes"].append(note_row(facts.node, "quorum", TWO_NODE_LINKS_ONLY()))
    if facts.policy is not None:
        tables["policy"].append(_policy_row(facts.node, facts.policy))
    if facts.leased is not None:
        add_leased(tables, config, facts.node, facts.leased, facts.raft, facts.lease_length)
    if facts.syncd is not None:
        add_syncd(tables, config, facts.node, facts.syncd)
    if facts.raft is not None:
        tables["raft"].append(raft_row(config, facts.node, facts.raft))
        tables["moves"] = last_move_rows(config, facts.node, facts.raft, facts.leased)
        alarms = received(facts.raft.alarms, facts.raft.conditions, FROM_RAFTD)
        add_counters_and_alarms(tables, facts.node, "raftd", facts.raft.counters, alarms)
    return tables


def _policy_row(node: str, policy: PolicyFacts) -> PolicyRow:
    """Return a gateway's row of the table ``policy``."""
    return {
        "node": node, "state": policy.state, "hash": policy.hash,
        "generation": policy.generation, "rules": policy.rules, "file": policy.file,
        "loaded_at": policy.loaded_at, "error": policy.error,
        "cluster_generation": policy.cluster_generation,
        "confirm_left_s": policy.confirm_left_s, "live_entries": policy.live_entries,
    }  # fmt: skip


def _acknowledgements(config: ClusterConfig) -> list[Condition]:
    """Return a note for each acknowledged warning. `find_problems` leaves those warnings out."""
    return [
        ACKNOWLEDGED(
            warning=entry.warning, peers=entry.nodes, reason=one_line(entry.reason).strip()
        )
        for entry in config.acknowledged
    ]


def _group_row(config: ClusterConfig, facts: NodeFacts, name: str) -> GroupRow:
    """Return a group's row of the table ``groups``, from hafw-leased and the gate."""
    group = config.groups[name]
    lease: GroupLeaseStatus | None = None
    if facts.leased is not None:
        lease = next((g for g in facts.leased.groups if g.group == group.index), None)
    gate = None if facts.gates is None else facts.gates.get(group.index)
    announce_left = None if gate is None else left_ms(gate.announce_ns, facts.now_ns)
    accept_left = None if gate is None else left_ms(gate.accept_ns, facts.now_ns)
    role: GroupRole | None = None
    if lease is not None:
        role = "ACTIVE" if lease.active else "BACKUP"
    if facts.node not in group.order:
        role = "-"  # The witness, or a gateway that is not a candidate.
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
        "gate": _gate_state(announce_left, accept_left),
        "announce_left_ms": announce_left,
        "accept_left_ms": accept_left,
        "dropped_in": None if gate is None else gate.dropped_in,
        "dropped_out": None if gate is None else gate.dropped_out,
        "handed_over": None if gate is None else gate.handed_over,
        "moves": None if lease is None else lease.moves,
        "renewals": None if lease is None else lease.renewals,
    }


def _gate_state(announce_left_ms: float | None, accept_left_ms: float | None) -> GateState | None:
    """Return the gate's state from the time left on its two deadlines, or None if unknown."""
    if announce_left_ms is None or accept_left_ms is None:
        return None
    if announce_left_ms > 0:
        return "open"
    return "accept only" if accept_left_ms > 0 else "shut"


# ---- hafw-leased and hafw-syncd -----------------------------------------------------------------


def add_leased(
    tables: StatusTables,
    config: ClusterConfig,
    node: str,
    leased: LeasedStatus,
    raft: RaftStatus | None,
    length: LeaseLengthStatus | None,
) -> None:
    """Add the rows that come from the status of hafw-leased to the tables."""
    voters = leased.voters
    tables["lease"].append(
        {
            "node": node,
            "realtime": leased.realtime,
            "may_vote": leased.may_vote,
            "votes_in_ms": left_ms(leased.votes_from_ns, leased.now_ns),
            "era": leased.era,
            "voters_id": leased.voters_id,
            "voters_hash": leased.voters_hash,
            "voters": None if voters is None else [*map(config.node_name, voters.members)],
            "loop_p50_ms": round(leased.loop_delay.p50_ms, 3),
            "loop_p99_ms": round(leased.loop_delay.p99_ms, 3),
            "loop_max_ms": round(leased.loop_delay.max_ms, 3),
            "loop_worst_ms": round(leased.loop_delay.worst_ms, 3),
            "loop_worst_age_s": rounded(leased.loop_delay.worst_age_s),
            "lease_ms": leased.lease_ms,
            "heavy_left_s": rounded(leased.heavy_left_s),
            "length": describe_length(config, length),
        }
    )
    tables["loop"] = [
        {"node": node, "late_up_to_ms": (1 << bucket) / 1000, "count": count}
        for bucket, count in enumerate(leased.loop_delay.buckets)
        if count
    ]
    tables["notes"] += [
        note_row(node, "voters", note) for note in voter_conditions(config, leased)
    ]
    tables["notes"] += [note_row(node, "leased", note) for note in stall_notes(config, leased)]
    names = {group.index: name for name, group in config.groups.items()}
    tables["damped"] = [
        {
            "node": node,
            "group": names.get(damped.group, str(damped.group)),
            "damped": config.node_name(damped.node_id),
            "losses": damped.losses,
            "why": damped.why,
            "quiet_left_s": damped.left_s,
            "told_by": [config.node_name(n) for n in damped.told_by],
        }
        for damped in leased.damped
    ]
    for peer in leased.peers:
        name = config.node_name(peer.node_id)
        tables["peers"].append(_peer_row(node, name, peer, member_state(raft, name)))
        tables["links"] += [_link_row(node, name, link) for link in peer.links]
    alarms = []
    for condition in received(leased.alarms, leased.conditions, FROM_LEASED):
        if condition.severity is Severity.NOTE:
            tables["notes"].append(note_row(node, "leased", condition))
        else:
            alarms.append(condition)
    add_counters_and_alarms(tables, node, "leased", leased.counters, alarms)
    # The warning names `quorum: take-over`, which `config apply` refuses at some sites.
    is_warned = any(alarm.kind is SOLE_VOTER for alarm in alarms)
    if is_warned and (needs := ", and ".join(take_over_needs(config))):
        tables["notes"].append(note_row(node, "quorum", TAKE_OVER_UNAVAILABLE(what=needs)))


def _peer_row(node: str, name: str, peer: PeerStatus, state: str | None) -> PeerRow:
    """Return the row of the table ``peers`` for one peer."""
    trip = peer.round_trip
    return {
        "node": node, "peer": name, "alive": peer.alive, "proven": peer.proven,
        "age_ms": rounded(peer.age_ms), "rtt_ms": rounded(peer.rtt_ms), "era": peer.era,
        "links_alive": sum(link.alive for link in peer.links), "links": len(peer.links),
        "votes": peer.votes, "able": peer.able, "state": state,
        "rtt_min_ms": None if trip is None else rounded(trip.min_ms),
        "rtt_p50_ms": None if trip is None else rounded(trip.p50_ms),
        "rtt_p99_ms": None if trip is None else rounded(trip.p99_ms),
    }  # fmt: skip


def _link_row(node: str, peer: str, link: LinkStatus) -> LinkRow:
    """Return the row of the table ``links`` for one heartbeat path to a peer."""
    trip = link.round_trip
    return {
        "node": node, "peer": peer, "link": link.name, "alive": link.alive,
        "age_ms": rounded(link.age_ms), "received": link.received, "returns": link.returns,
        "rtt_min_ms": None if trip is None else rounded(trip.min_ms),
        "rtt_p50_ms": None if trip is None else rounded(trip.p50_ms),
        "rtt_p99_ms": None if trip is None else rounded(trip.p99_ms),
    }  # fmt: skip


def voter_conditions(config: ClusterConfig, leased: LeasedStatus) -> list[Condition]:
    """Return notes on the nodes that do not vote, and on a change of the voter set."""
    voters = leased.voters
    pending = leased.voters_next
    name = config.node_name
    if voters is None:
        return []
    notes = []
    if voters.id and leased.node_id not in voters.members:
        notes.append(NOT_A_VOTER(voter_set=voters.id, peers=map(name, voters.members)))
    known = (*voters.members, leased.node_id)
    if others := [peer for peer, node in config.nodes.items() if node.id not in known]:
        notes.append(PEERS_NOT_VOTERS(voter_set=voters.id, peers=others))
    if pending is not None:
        notes.append(
            VOTER_SET_CHANGING(
                voter_set=pending.id,
                peers=map(name, pending.members),
                stored_by=map(name, pending.stored_by),
                settled=pending.settles_ms is not None,
                left_s=(pending.settles_ms or 0) / 1e3,
            )
        )
    return notes


def add_syncd(tables: StatusTables, config: ClusterConfig, node: str, syncd: SyncdStatus) -> None:
    """Add the rows that come from the status of hafw-syncd to the tables."""
    names = {group.index: name for name, group in config.groups.items()}
    tables["sync"] = [
        _sync_row(node, names.get(group.group, str(group.group)), group, syncd.codec)
        for group in syncd.groups
    ]
    tables["streams"] = [
        {
            "node": node, "peer": config.node_name(peer.node_id), "accepted": peer.accepted,
            "lag_deltas": peer.lag_deltas, "applied_seq": peer.applied_seq,
            "high_water_seq": peer.high_water_seq, "beacon_age_ms": rounded(peer.beacon_age_ms),
            "delay_p50_ms": rounded(peer.delay_p50_ms),
            "delay_p99_ms": rounded(peer.delay_p99_ms), "at_risk": peer.flows_at_risk,
            "confirm_p50_ms": rounded(peer.confirm_p50_ms),
            "confirm_p99_ms": rounded(peer.confirm_p99_ms), "over": peer.over,
        }
        for peer in syncd.peers
    ]  # fmt: skip
    reported = received(syncd.alarms, syncd.conditions, FROM_SYNCD)
    notes = rotation_progress(syncd) + [
        condition for condition in reported if condition.severity is Severity.NOTE
    ]
    tables["notes"] += [note_row(node, "syncd", note) for note in notes]
    alarms = [condition for condition in reported if condition.severity is not Severity.NOTE]
    alarms += rotation_conflicts(node, syncd)
    add_counters_and_alarms(tables, node, "syncd", syncd.counters, alarms)


def rotation_progress(syncd: SyncdStatus) -> list[Condition]:
    """Return a note if a rotation of the sync key is under way."""
    step = step_of(syncd.opens_keys, syncd.seals_key)
    if step == "rest":
        return []
    keys = show_keys(syncd.opens_keys)
    return [KEY_ROTATION_UNDER_WAY(state=step, text=keys, key=syncd.seals_key)]


def rotation_conflicts(node: str, syncd: SyncdStatus) -> list[Condition]:
    """Return an alarm for each peer that has started another rotation of the sync key."""
    return [
        KEY_ROTATIONS_CONFLICT(
            peer=peer,
            key=key_id,
            other_digest=show_fingerprint(peer_digest),
            observer=node,
            digest=show_fingerprint(syncd.opens_keys[key_id]),
        )
        for peer, key_id, peer_digest in conflicts(syncd.opens_keys, peers_of(syncd))
    ]


def _sync_row(node: str, name: str, group: SyncGroupStatus, codec: str) -> SyncRow:
    """Return the row of the table ``sync`` for one group."""
    digest = group.digest
    own = group.own_pass
    return {
        "node": node, "group": name, "synced": group.synced, "reason": group.reason,
        "owned": group.owned, "replicas": group.replicas, "liberal": group.liberal,
        "stale": group.stale,
        "clean_s": None if digest is None else rounded(digest.clean_age_s),
        "differing": None if digest is None else digest.differing,
        "repairs": None if digest is None else digest.repairs,
        "repaired": None if digest is None else digest.repaired,
        "pass": None if own is None else own.kind,
        "pass_running": own is not None and own.running,
        "pass_done": None if own is None else own.done,
        "pass_total": None if own is None else own.total,
        "pass_adopted": None if own is None else own.adopted,
        "pass_per_s": None if own is None else round(own.per_s),
        "codec": codec,
    }  # fmt: skip


def add_counters_and_alarms(
    tables: StatusTables,
    node: str,
    daemon: str,
    counters: dict[str, int],
    alarms: Iterable[Condition],
) -> None:
    """Add a daemon's counters and alarms to the tables."""
    tables["counters"] += [
        {"node": node, "daemon": daemon, "counter": name, "value": counters[name]}
        for name in sorted(counters)
    ]
    tables["alarms"] += [alarm_row(node, daemon, alarm) for alarm in alarms]


def left_ms(deadline_ns: int, now_ns: int) -> float:
    """Return the milliseconds until a deadline, or 0 if it has passed or was never set."""
    return round(max(0, deadline_ns - now_ns) / 1e6, 1)


def rounded(value: float | None) -> float | None:
    """Round a value to three decimals, passing None through."""
    return None if value is None else round(value, 3)


# ---- balanced groups ----------------------------------------------------------------------------


def balance_reports(config: ClusterConfig, facts: NodeFacts) -> dict[str, BalanceReport]:
    """Return the node's view of each balanced group, for its report."""
    statuses = {status.group: status for status in facts.syncd.balance} if facts.syncd else {}
    reports = {}
    for name, group in config.groups.items():
        if (status := statuses.get(group.index)) is not None:
            owners = {}
            for owner_status in status.owners:
                owner = config.node_name(owner_status.node_id)
                why_not = facts.unlike.get(owner) or owner_status.why_not[:WHY_CHARS]
                owners[owner] = OwnerReport(
                    round(owner_status.share, 3),
                    owner_status.flows,
                    owner_status.packets,
                    round(owner_status.load, 3),
                    owner_status.links,
                    why_not,
                )
            engines = {config.node_name(node): engine for node, engine in status.engines.items()}
            reports[name] = BalanceReport(status.carried, owners, status.staying, engines)
        elif group.is_balanced:
            reports[name] = BalanceReport()
    return reports


def balance_rows(
    config: ClusterConfig, facts: NodeFacts, own: NodeReport, tables: StatusTables
) -> list[BalanceRow]:
    """Return a row of the table ``balance`` for each candidate of each balanced group.

    Only a group's director knows shares and flows, so the other nodes repeat its report.
    """
    gone = {row["peer"] for row in tables["peers"] if not row["alive"]}
    current = {
        peer.report.node: peer
        for peer in (*facts.heard, PeerReportFacts(own, 0.0))
        if peer.age_ms <= REPORT_MS_MAX and peer.report.node not in gone
    }
    state = facts.agreed
    if facts.raft is not None and not (facts.raft.read_only and state.members):
        state = raft_state(facts.raft)
    return [
        _balance_row(group, owner, weight, state, current)
        for group in tables["groups"]
        if config.groups[group["group"]].is_balanced and config.sync.enabled
        for owner, weight in weights_in_force(config, state, group["group"]).items()
    ]


def _balance_row(
    group: GroupRow, owner: str, weight: int, state: State, current: dict[str, PeerReportFacts]
) -> BalanceRow:
    """Return the row of one candidate of a balanced group, from the `current` reports by node."""
    name = group["group"]
    director = None if group["holder"] == "-" else group["holder"]
    reports = {node: peer.report.balance.get(name) for node, peer in current.items()}
    directed = reports.get(director or "")
    own = reports.get(owner)
    figures = None
    if directed is not None and directed.owners:
        figures = directed.owners.get(owner, OwnerReport())
    elif directed is None and director in current and owner != director:
        figures = OwnerReport(why_not=f"{director} runs without balance")
    why_not = why_not_online(state, owner) or (figures.why_not if figures else "")
    row: BalanceRow = {
        "node": group["node"],
        "group": name,
        "director": director,
        "owner": owner,
        "weight": weight,
        "share": None if figures is None else figures.share,
        "flows": None if figures is None else figures.flows,
        "packets": None if figures is None else figures.packets,
        "load": None if figures is None else figures.load,
        "links": None if figures is None else figures.links,
        "carried": None if own is None else own.carried,
        "why_not": why_not,
        "age_ms": round(current[director].age_ms, 1) if figures and director else None,
        "staying": directed.staying if directed and owner == director else {},
        "engine": None,
    }
    if directed and (engine := directed.engines.get(owner)):
        row["engine"] = {
            "share": engine.share,
            "flows": engine.flows,
            "bytes": engine.bytes,
            "backlog": engine.backlog,
            "why_not": engine.why_not and (why_not_online(state, owner) or engine.why_not),
        }
    return row
