"""Rows of the status tables from what hafw-leased and hafw-syncd of a node say. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from hafw.conditions import Condition
from hafw.conditions.catalogue import FROM_LEASED, FROM_SYNCD
from hafw.conditions.leased import NOT_A_VOTER, PEERS_NOT_VOTERS, VOTER_SET_CHANGING
from hafw.conditions.model import as_condition, received
from hafw.conditions.syncd import KEY_ROTATION_UNDER_WAY, KEY_ROTATIONS_CONFLICT, SLOW_CODEC
from hafw.config.model import ClusterConfig
from hafw.keyring import show_fingerprint, show_keys
from hafw.messages import (
    LeasedStatus,
    RaftStatus,
    Spread,
    SyncDigestStatus,
    SyncdStatus,
    SyncPassStatus,
)
from hafw.node.keepers.rotation import conflicts, peers_of, step_of
from hafw.node.status.condition_rows import alarm_row, note_row
from hafw.node.status.raft_rows import member_state

Row = dict[str, Any]
Tables = dict[str, list[Row]]


def add_leased(
    tables: Tables,
    config: ClusterConfig,
    node: str,
    leased: LeasedStatus,
    raft: RaftStatus | None,
) -> None:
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
            "loop_p50_ms": rounded(leased.loop_delay.p50_ms),
            "loop_p99_ms": rounded(leased.loop_delay.p99_ms),
            "loop_max_ms": rounded(leased.loop_delay.max_ms),
            "loop_worst_ms": rounded(leased.loop_delay.worst_ms),
            "loop_worst_age_s": rounded(leased.loop_delay.worst_age_s),
            "lease_ms": leased.lease_ms,
            "heavy_left_s": rounded(leased.heavy_left_s),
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
    names = {group.index: name for name, group in config.groups.items()}
    tables["damped"] = [
        {
            "node": node, "group": names.get(at.group, str(at.group)),
            "damped": config.node_name(at.node_id), "losses": at.losses, "why": at.why,
            "quiet_left_s": at.left_s, "told_by": [config.node_name(n) for n in at.told_by],
        }
        for at in leased.damped
    ]  # fmt: skip
    for peer in leased.peers:
        name = config.node_name(peer.node_id)
        tables["peers"].append(
            {
                "node": node, "peer": name, "alive": peer.alive, "proven": peer.proven,
                "age_ms": rounded(peer.age_ms), "rtt_ms": rounded(peer.rtt_ms),
                "era": peer.era, "links_alive": sum(link.alive for link in peer.links),
                "links": len(peer.links), "votes": peer.votes, "able": peer.able,
                "state": member_state(raft, name),
                **_round_trip_columns(peer.round_trip),
            }
        )  # fmt: skip
        tables["links"] += [
            {
                "node": node, "peer": name, "link": link.name, "alive": link.alive,
                "age_ms": rounded(link.age_ms), "received": link.received,
                "returns": link.returns,
                **_round_trip_columns(link.round_trip),
            }
            for link in peer.links
        ]  # fmt: skip
    alarms = received(leased.alarms, leased.conditions, FROM_LEASED)
    add_common(tables, node, "leased", leased.counters, alarms)


def voter_conditions(config: ClusterConfig, leased: LeasedStatus) -> list[Condition]:
    """Return notes on the nodes that do not vote, and on a change of the voter set."""
    voters, pending, name = leased.voters, leased.voters_next, config.node_name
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


def _round_trip_columns(measured: Spread | None) -> Row:
    if measured is None:
        return dict.fromkeys(("rtt_min_ms", "rtt_p50_ms", "rtt_p99_ms"))
    return {
        "rtt_min_ms": rounded(measured.min_ms), "rtt_p50_ms": rounded(measured.p50_ms),
        "rtt_p99_ms": rounded(measured.p99_ms),
    }  # fmt: skip


def add_syncd(tables: Tables, config: ClusterConfig, node: str, syncd: SyncdStatus) -> None:
    names = {group.index: name for name, group in config.groups.items()}
    tables["sync"] = [
        {
            "node": node, "group": names.get(group.group, str(group.group)),
            "synced": group.synced, "reason": group.reason, "owned": group.owned,
            "replicas": group.replicas, "liberal": group.liberal, "stale": group.stale,
            **_digest_columns(group.digest),
            **_pass_columns(group.own_pass),
            "codec": syncd.codec,
        }
        for group in syncd.groups
    ]  # fmt: skip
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
    notes = rotation_progress(syncd)
    if syncd.codec.startswith("reference"):
        notes.append(SLOW_CODEC(text=syncd.codec))
    tables["notes"] += [note_row(node, "syncd", note) for note in notes]
    alarms = received(syncd.alarms, syncd.conditions, FROM_SYNCD) + rotation_conflicts(node, syncd)
    add_common(tables, node, "syncd", syncd.counters, alarms)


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
            other_digest=show_fingerprint(theirs),
            observer=node,
            digest=show_fingerprint(syncd.opens_keys[key_id]),
        )
        for peer, key_id, theirs in conflicts(syncd.opens_keys, peers_of(syncd))
    ]


def _digest_columns(digest: SyncDigestStatus | None) -> Row:
    if digest is None:
        return dict.fromkeys(("clean_s", "differing", "repairs", "repaired"))
    return {
        "clean_s": rounded(digest.clean_age_s), "differing": digest.differing,
        "repairs": digest.repairs, "repaired": digest.repaired,
    }  # fmt: skip


def _pass_columns(own: SyncPassStatus | None) -> Row:
    if own is None:
        names = ("pass_done", "pass_total", "pass_adopted", "pass_per_s")
        return {"pass": None, "pass_running": False, **dict.fromkeys(names)}
    return {
        "pass": own.kind, "pass_running": own.running, "pass_done": own.done,
        "pass_total": own.total, "pass_adopted": own.adopted, "pass_per_s": round(own.per_s),
    }  # fmt: skip


def add_common(
    tables: Tables,
    node: str,
    daemon: str,
    counters: dict[str, int],
    alarms: Iterable[Condition | str],
) -> None:
    """Add a daemon's counters and alarms to the tables."""
    tables["counters"] += [
        {"node": node, "daemon": daemon, "counter": name, "value": counters[name]}
        for name in sorted(counters)
    ]
    tables["alarms"] += [alarm_row(node, daemon, as_condition(alarm)) for alarm in alarms]


def left_ms(deadline_ns: int, now_ns: int) -> float:
    """Milliseconds until the deadline; 0 if it is past or was never set."""
    return round(max(0, deadline_ns - now_ns) / 1e6, 1)


def rounded(value: float | None) -> float | None:
    return None if value is None else round(value, 3)
