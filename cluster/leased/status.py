"""Build hafw-leased's status reply, alarms and log fields from the core's state. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence

from cluster.lease.core import LeaseCore
from cluster.lease.damping import NO_UPSTREAM
from cluster.lease.events import NEWCOMER, NS_PER_MS
from cluster.lease.fitting import fitting_lease_ms, is_too_distant
from cluster.lease.ground import (
    GROUND_CONDITIONS,
    OWN_VOTE_SUFFICES,
    WITHOUT_CONSENT,
    Ground,
    ground_of,
)
from cluster.lease.voters import founders_missing
from cluster.leased.meters import LinkMeter
from hafw.base.conditions import Condition, leased
from hafw.base.conditions.model import sentences
from hafw.base.human import epoch_node, format_epoch
from hafw.base.ipc.messages import (
    CandidateStatus,
    DampedStatus,
    GroupLeaseStatus,
    LeasedStatus,
    LeaseLengthStatus,
    LeaseLimit,
    LoopDelay,
    PeerStatus,
    StallStatus,
    TakeoverStatus,
    VoterSetStatus,
)
from hafw.config.model import ClusterConfig
from hafw.config.sections import VoterSet

GateFacts = tuple[int, int, int, int]
"""A gate's announce and accept deadlines in the kernel, and its frames dropped in and out."""

_WINDOW_NS = 10_000_000_000
_DUPLICATE_ID_NS = 1_000_000_000
_LOGGED_NODES = {"holder_id": "holder", "peer_id": "peer", "target_id": "target", "to": "to"}


def leased_status(
    core: LeaseCore,
    *,
    now_ns: int,
    pid: int,
    realtime: bool,
    delay: LoopDelay,
    links: LinkMeter,
    gate: Callable[[int], GateFacts] | None,
    machine_alarms: Sequence[Condition] = (),
) -> LeasedStatus:
    """Build hafw-leased's status reply. `machine_alarms` are the alarms that the shell found."""
    view = core.view
    params = core.params
    groups = [_group_status(core, index, now_ns, gate) for index in core.groups]
    peers = [_peer_status(core, node, now_ns, links) for node in sorted(view.peers)]
    conditions = [*machine_alarms, *_conditions(core, now_ns, delay)]
    return LeasedStatus(
        node_id=params.node_id,
        pid=pid,
        session=view.sessions.own,
        era=view.era,
        now_ns=now_ns,
        may_vote=view.may_vote(now_ns),
        votes_from_ns=view.votes_from_ns,
        voters_id=view.voters.id,
        voters_hash=view.voters_hash,
        realtime=realtime,
        groups=groups,
        peers=peers,
        loop_delay=delay,
        counters={name: count for name, count in sorted(view.counters.items()) if count},
        alarms=sentences(conditions),
        conditions=conditions,
        voters=_voters_status(core, view.voters, now_ns),
        voters_next=_voters_status(core, core.voters.next, now_ns),
        voters_lost=view.voters_lost,
        lease_ms=view.lease_asked_ns(now_ns, opened=True) / NS_PER_MS,
        heavy_left_s=max(0, view.length.heavy_until_ns - now_ns) / 1e9,
        two_node=params.two_node,
        unfit=view.fitness.all_reasons(),
        damped=[status for index in core.groups for status in _damped_status(core, index, now_ns)],
        candidates=[
            candidate for index in core.groups for candidate in _candidates(core, index, now_ns)
        ],
        stalls=[*_stalls(core, now_ns)],
        takeovers=[*_takeovers(core, now_ns)],
    )


def length_status(core: LeaseCore, now_ns: int) -> LeaseLengthStatus:
    """Build the reply that says how long the leases and the wait of a stand-in are, and why."""
    view = core.view
    length = view.length
    stand_in_ms, no_stand_in = core.stand_ins.outlook(now_ns)
    known = {limit.value: limit for limit in LeaseLimit}
    limit = known.get(length.reason.limit, LeaseLimit.DELAY)
    if view.has_fixed_lease and length.tuner is not None:
        limit = LeaseLimit.SILENCE
    return LeaseLengthStatus(
        lease_ms=view.lease_ns // NS_PER_MS,
        renewal_ms=view.params.heartbeat_ns / NS_PER_MS,
        limit=limit,
        node_id=length.node,
        delay_ms=length.reason.delay_ns / NS_PER_MS,
        stand_in_ms=stand_in_ms,
        no_stand_in=no_stand_in,
        is_wait_settled=core.stand_ins.is_wait_settled,
    )


def _stalls(core: LeaseCore, now_ns: int) -> Iterator[StallStatus]:
    """Yield the worst recent stall of each node that had one."""
    for node in sorted((core.params.node_id, *core.view.peers)):
        if stall := core.stalls.worst(node, now_ns):
            yield StallStatus(
                node,
                length_ms=stall.length_ns // NS_PER_MS,
                age_s=max(0, now_ns - stall.ended_ns) / 1e9,
                lost=bool(stall.lost_groups),
                count=core.stalls.count(node),
            )


def _takeovers(core: LeaseCore, now_ns: int) -> Iterator[TakeoverStatus]:
    """Yield how the previous lease of each group ended."""
    for index, group in core.groups.items():
        role = group.role
        if not role.epoch:
            continue
        from_id = epoch_node(role.previous_epoch)
        stall = core.stalls.cause_of_loss(from_id, index, role.previous_since_ns)
        released = 0 < role.previous_epoch == role.released_epoch
        yield TakeoverStatus(
            index,
            role.epoch,
            from_id,
            released=released,
            stall_ms=stall.length_ns // NS_PER_MS if stall else 0,
            fault=_fault_of(core, from_id, index, now_ns, released=released),
            tenure=role.tenure,
        )


def _fault_of(core: LeaseCore, node: int, index: int, now_ns: int, *, released: bool) -> str:
    """Describe a node's main fault in a group, or return "". Being unsynced is no fault.

    A node that has `released` the group may have lost its last cable since. Its last heartbeat
    then still names the cause.
    """
    view = core.view
    if released and core.stand_ins.suspected.get(index) == core.groups[index].role.previous_epoch:
        return "it did not answer for a moment"
    if node == core.params.node_id:
        return view.fitness.why_not(index) or view.fitness.upstream(index)
    is_known = node in view.peers and (released or view.alive(node, now_ns))
    beat = view.peers[node].groups.get(index) if is_known else None
    if beat is None:
        return ""
    if not beat.carrier:
        return beat.reason
    return "" if beat.upstream else NO_UPSTREAM


def _candidates(core: LeaseCore, index: int, now_ns: int) -> list[CandidateStatus]:
    """Return how the group's candidates compare, or nothing if their faults are not compared."""
    comparison = core.view.comparison(index, now_ns)
    if comparison is None:
        return []
    held = comparison.burdens.get(core.groups[index].role.holder)
    return [
        CandidateStatus(
            index,
            node,
            burden.total.amount,
            not burden.is_as_good_as(held or burden),
            node in comparison.synced,
        )
        for node, burden in comparison.burdens.items()
    ]


def _damped_status(core: LeaseCore, index: int, now_ns: int) -> list[DampedStatus]:
    """Return the status of each node that this node or a peer damps for the group."""
    flaps = core.view.flaps
    seen = flaps.seen(index, now_ns)
    reporters = flaps.told_by(index, now_ns)
    found = []
    for node in sorted({*seen, *reporters}):
        damping = seen.get(node)
        left_s = (
            None if damping is None or damping.left_ns is None else round(damping.left_ns / 1e9, 3)
        )
        losses, why = (0, "") if damping is None else (damping.losses, damping.why)
        found.append(DampedStatus(index, node, losses, why, left_s, reporters.get(node, [])))
    return found


def _voters_status(core: LeaseCore, voters: VoterSet | None, now_ns: int) -> VoterSetStatus | None:
    """Return the status of the current or the pending voter set, or None for None."""
    if voters is None:
        return None
    settles_ns = core.voters.settles_ns if voters is core.voters.next else None
    return VoterSetStatus(
        id=voters.id,
        members=list(voters.members),
        stored_by=core.voters.stored_by(voters, now_ns),
        settles_ms=None if settles_ns is None else max(0, settles_ns - now_ns) / NS_PER_MS,
    )


def _group_status(
    core: LeaseCore, index: int, now_ns: int, gate: Callable[[int], GateFacts] | None
) -> GroupLeaseStatus:
    """Build the status of one group as this node's lease core sees it."""
    group = core.groups[index]
    held = group.proposer.held
    until_ns = held.deadline_ns if held is not None else group.acceptor.until_ns
    announce_ns, accept_ns, dropped_in, dropped_out = gate(index) if gate else (0, 0, 0, 0)
    synced, reason = core.view.readiness(core.params.node_id, group.role.holder, index, now_ns)
    return GroupLeaseStatus(
        group=index,
        active=group.active,
        epoch=group.role.epoch,
        holder_id=group.role.holder,
        lease_left_ms=max(0, until_ns - now_ns) / NS_PER_MS,
        announce_deadline_ns=announce_ns,
        accept_deadline_ns=accept_ns,
        dropped_in=dropped_in,
        dropped_out=dropped_out,
        moves=group.moves,
        renewals=group.renewals,
        synced=synced and core.view.able(),
        reason=reason,
        moves_counted_s=group.handover.counted_s(now_ns),
    )


def _peer_status(core: LeaseCore, node: int, now_ns: int, links: LinkMeter) -> PeerStatus:
    """Build the status of one peer as this node's lease core sees it."""
    view = core.view
    peer = core.view.peers[node]
    # What the peers sent during a stall of this node may still be unread.
    lease_ns = view.step_ns + now_ns - core.stalls.listened_until_ns(now_ns)
    age_ns = now_ns - peer.heard_ns if peer.heard_ns else None
    ready = {
        index: view.readiness(node, core.groups[index].role.holder, index, now_ns)
        if index in core.groups
        else (beat.synced, beat.reason)
        for index, beat in sorted(peer.groups.items())
    }
    return PeerStatus(
        node_id=node,
        alive=peer.beat is not None and age_ns is not None and age_ns <= lease_ns,
        proven=view.sessions.proven(node) is not None,
        age_ms=None if age_ns is None else age_ns / NS_PER_MS,
        era=peer.beat.era if peer.beat is not None else 0,
        synced={index: synced for index, (synced, _) in ready.items()},
        reasons={index: reason for index, (synced, reason) in ready.items() if not synced},
        rtt_ms=None if peer.rtt_ns is None else peer.rtt_ns / NS_PER_MS,
        links=links.read(
            node, now_ns=now_ns, alive_ns=lease_ns, changed_ns=_ahead_since_ns(core, node, now_ns)
        ),
        round_trip=links.read_peer(node, now_ns),
        votes=peer.beat is not None and peer.beat.votes and view.in_set(peer),
        able=peer.beat is not None and peer.beat.able,
        voters_id=0 if peer.beat is None else peer.beat.voters.id,
        upstream={index: beat.upstream for index, beat in sorted(peer.groups.items())},
    )


def _ahead_since_ns(core: LeaseCore, node: int, now_ns: int) -> int | None:
    """Return when a reachable peer changed to a file other than ours, if it has just done so."""
    peer = core.view.peers[node]
    params = core.params
    if peer.files_changed_ns is None or now_ns - peer.files_changed_ns >= params.settle_ns:
        return None
    differs = peer.beat is not None and peer.report.files_digest != params.files_digest
    return peer.files_changed_ns if differs and core.view.alive(node, now_ns) else None


def _conditions(core: LeaseCore, now_ns: int, delay: LoopDelay) -> Iterator[Condition]:
    """Yield all conditions that follow from the core's state and the loop's delay."""
    view = core.view
    params = core.params
    if core.era_error:
        yield leased.ERA_FILE_UNWRITABLE(error=core.era_error)
    yield from _voter_conditions(core, now_ns)
    yield from _pledge_conditions(core, now_ns)
    yield from view.fitness.conditions()
    yield from dict.fromkeys(
        leased.OPTIONAL_SEGMENT_FAULT(segment=fault.segment, reason=fault.condition.text)
        for fault in view.fitness.optional
        if not fault.soft  # `_group_conditions` reports every failing upstream check.
    )
    if core.duplicate_id_ns is not None and now_ns - core.duplicate_id_ns < _DUPLICATE_ID_NS:
        yield leased.DUPLICATE_NODE(peer=params.label(params.node_id))
    for node in core.lockout.locked_out(now_ns):
        yield leased.LOCKED_OUT(peer=params.label(node))
    if core.lockout.should_restart(now_ns):
        yield leased.LOCKOUT_ENDING()
    for peer in view.alive_peers(now_ns):
        if peer.beat is not None and not view.credible(peer.beat.era):
            name = params.label(peer.node_id)
            yield leased.ERA_IMPLAUSIBLE(peer=name, era=peer.beat.era, own_era=view.era)
    for index in core.groups:
        yield from _group_conditions(core, index, now_ns)
    if params.gateway:
        yield from _distant_voters(core, now_ns)
    trips_ns = [peer.typical_rtt_ns for peer in view.alive_peers(now_ns)]
    round_trip_ms = max(trips_ns, default=0) / NS_PER_MS
    needed_ms = params.heartbeat_ns / NS_PER_MS + 2 * round_trip_ms + delay.p99_ms
    if needed_ms > view.lease_ns / NS_PER_MS:
        yield leased.LEASE_TOO_SHORT(lease_ms=view.lease_ns // NS_PER_MS, needed_ms=needed_ms)


def _distant_voters(core: LeaseCore, now_ns: int) -> Iterator[Condition]:
    """Yield the reachable voters with whose grants this gateway could not keep a lease."""
    params = core.params
    heartbeat_ms = params.heartbeat_ns / NS_PER_MS
    lease_ms = core.view.lease_ns // NS_PER_MS
    for node, peer in core.view.peers.items():
        if not core.view.counts(node) or now_ns - peer.heard_ns > core.view.lease_ns:
            continue
        trip_ms = peer.typical_rtt_ns / NS_PER_MS
        if is_too_distant(trip_ms, heartbeat_ms=heartbeat_ms, lease_ms=lease_ms):
            yield leased.VOTER_TOO_DISTANT(
                peer=params.label(node),
                round_trip_ms=round(trip_ms, 1),
                lease_ms=lease_ms,
                fitting_ms=fitting_lease_ms(heartbeat_ms + 2 * trip_ms),
            )


def _voter_conditions(core: LeaseCore, now_ns: int) -> Iterator[Condition]:
    """Yield the conditions about the voter set and the voters file."""
    view = core.view
    change = core.voters
    voter_set = core.view.voters.id
    if core.wrong_voters_ns is not None and now_ns - core.wrong_voters_ns < _WINDOW_NS:
        yield leased.FOUNDERS_DIFFER(voter_set=voter_set)
    if voter_set == NEWCOMER:
        yield leased.VOTERS_UNKNOWN(peers=map(core.params.label, founders_missing(view, now_ns)))
    for node in sorted({*view.voters.members} - {view.params.node_id, *view.peers}):
        yield leased.VOTER_NOT_CONFIGURED(node_id=node, voter_set=voter_set)
    if view.voters_lost and view.is_voter:
        yield leased.VOTERS_FILE_LOST()
    if change.record.pledge.forced and view.ground not in WITHOUT_CONSENT:
        if change.error:
            yield leased.RUN_ALONE_STILL_STORED()
        else:  # A disk that hangs reports no error.
            yield leased.RUNS_ALONE(peer=core.params.label(core.params.node_id))
    if change.error:
        yield leased.VOTERS_FILE_UNWRITABLE(error=change.error)
    if change.rival is not None and change.next is not None:
        yield leased.VOTER_SETS_CONFLICT(next_voter_set=change.rival.id, voter_set=voter_set)


def _pledge_conditions(core: LeaseCore, now_ns: int) -> Iterator[Condition]:
    """Yield the sole voter, and any unreachable gateway that a reachable node's vote waits for."""
    view = core.view
    label = core.params.label
    reports = {peer.node_id: peer.pledge for peer in view.alive_peers(now_ns)}
    reports[core.params.node_id] = view.pledge
    grounds = {node: ground_of(report) for node, report in reports.items()}
    paired = set()
    for node, report in reports.items():
        if grounds[node] is Ground.SILENCE and report.falls_back:
            paired.add(node)
    if view.pledge.to and view.pair is not None and core.params.node_id not in paired:
        # The key is gone, but the rules last until the partner returns or this process ends.
        pair = sorted((core.params.node_id, view.pledge.to))
        yield leased.TWO_NODE_FALLBACK(peers=map(label, pair))
    has_both_voters = len(view.voters.members) == 2 and reports.keys() >= set(view.voters.members)
    for node, report in reports.items():
        ground = grounds[node]
        is_pledged_to = any(other.to == node for other in reports.values())
        if node in paired and report.to in reports.keys() - paired:
            ground = Ground.PLEDGE  # Its partner would not take over.
        elif ground is Ground.MAJORITY and is_pledged_to and not (report.term or report.to):
            ground = Ground.PLEDGE  # A pledge that is being given back binds for one more lease.
        if ground is Ground.PLEDGE and has_both_voters:
            yield leased.TWO_VOTERS(peer=label(node))
        elif ground in OWN_VOTE_SUFFICES:
            yield GROUND_CONDITIONS[ground](peer=label(node))
        elif node in paired and node == min(paired):
            yield leased.TWO_NODE_FALLBACK(peers=map(label, sorted((node, report.to))))
        if report.to and report.to not in reports and node not in paired:
            yield leased.VOTE_PLEDGED(observer=label(node), peer=label(report.to))


def _group_conditions(core: LeaseCore, index: int, now_ns: int) -> Iterator[Condition]:
    """Yield the conditions of one group: upstream checks, damping, and how it is held."""
    view = core.view
    label = core.params.label
    group = core.groups[index].params.label
    held = core.groups[index].proposer.held
    for segment in sorted(
        name for group_index, name in view.fitness.faults.unanswered if group_index == index
    ):
        yield leased.UPSTREAM_CHECK_FAILS(group=group, segment=segment)
    for damped in _damped_status(core, index, now_ns):
        peer = label(damped.node_id)
        if damped.losses:
            yield leased.DAMPED(
                group=group,
                peer=peer,
                count=damped.losses,
                reason=damped.why,
                left_s=damped.left_s or 0,
            )
        else:
            yield leased.DAMPED_BY_PEERS(group=group, peer=peer, peers=map(label, damped.told_by))
    params = core.groups[index].params
    has_router = params.upstream_segments or view.fitness.group_routes & {*params.families}
    if core.params.may_take_over_alone and core.params.node_id in params.order and not has_router:
        yield leased.NO_ROUTER_TO_ASK(group=group)
    if (found := core.groups[index].look.obstacle) is not None:
        if found.vip or found.rival:
            yield leased.VIP_ANSWERED(group=group, segment=found.segment, mac=found.mac)
        else:
            yield leased.NO_NEIGHBOUR_ANSWERS(group=group)
    if held is None or not held.opened:
        return
    if view.alone(index, now_ns, holding=True):
        yield leased.HELD_ALONE(group=group, peer=label(view.pledge.to or min(view.peers)))
    if silent_ns := view.syncd_silent_ns(now_ns):
        yield leased.ACTIVE_WITHOUT_SYNCD(group=group, age_s=silent_ns / 1e9)
    if held.unsynced and not view.own_sync(index, now_ns)[0]:
        yield leased.TAKEN_UNSYNCED(group=group)


def readable_log_fields(config: ClusterConfig, facts: Mapping[str, object]) -> dict[str, object]:
    """Return log fields with group and node ids as names, and epochs as ``era.counter.node``."""
    groups = {group.index: name for name, group in config.groups.items()}
    fields: dict[str, object] = {}
    for key, value in facts.items():
        if key == "group" and isinstance(value, int):
            fields[key] = groups.get(value, value)
        elif key == "epoch" and isinstance(value, int):
            fields[key] = format_epoch(value)
        elif key in _LOGGED_NODES and isinstance(value, int):
            fields[_LOGGED_NODES[key]] = config.node_name(value)
        else:
            fields[key] = value
    return fields
