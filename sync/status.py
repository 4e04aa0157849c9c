"""Builds what hafw-syncd reports about itself: its beacon to hafw-leased, and its status."""

from __future__ import annotations

import os
from collections.abc import Sequence

from hafw.base.conditions import Condition, syncd
from hafw.base.conditions.model import sentences
from hafw.base.crypto.keyring import Keyring
from hafw.base.ipc.messages import (
    Position,
    SyncBeacon,
    SyncDigestStatus,
    SyncdStatus,
    SyncGroupStatus,
    SyncPeerStatus,
)
from hafw.config.key_mismatch import key_conditions
from hafw.config.model import ClusterConfig
from sync.assembly import SyncdParts
from sync.flows.digests import FAILURES_MAX
from sync.flows.registry import Flag
from sync.groups.replica import ReplicaGroup
from sync.groups.roles import RoleState
from sync.groups.synced import FollowFacts, SmallLosses, VacantGroups, why_holder_unsynced

HEARD_S = 3.0
"""A peer whose last beacon is older than this counts as unreachable, as in `hafwctl key show`."""


class SyncStatusBuilder:
    """A read-only view of hafw-syncd's parts that builds the daemon's beacon and status."""

    def __init__(self, config: ClusterConfig, node_id: int, parts: SyncdParts) -> None:
        self._config = config
        self._node_id = node_id
        self._roles: dict[int, RoleState] = parts.roles.states
        self._groups: dict[int, ReplicaGroup] = parts.groups
        self._registry = parts.registry
        self._balanced = parts.balanced
        self._fast_path = parts.fast_path
        self._holder = parts.holder
        self._follower = parts.follower
        self._inbox = parts.inbox
        self._audience = parts.audience
        self._outbox = parts.outbox
        self._transport = parts.transport
        self._detour = parts.reach.detour
        self._clean_epochs = parts.clean_epochs
        self._vacant = VacantGroups()
        self._small_losses = SmallLosses(config.lease.base_ms / 1e3)
        self._peer_ids = sorted(
            node.id
            for node in config.nodes.values()
            if node.id != node_id and node.role == "gateway"
        )

    def beacon(self, *, now: float) -> SyncBeacon:
        """Build the beacon for hafw-leased: which groups are synced, and how far each peer's
        stream has been applied.
        """
        reasons = {number: self._unsynced_reason(number, now) for number in self._roles}
        applied = [
            Position(sender_id, view.session, view.applied_seq)
            for sender_id in sorted(self._audience.partners)
            if (view := self._inbox.stream.view(sender_id)) is not None
        ]
        return SyncBeacon(
            synced={number: not reason for number, reason in reasons.items()},
            reasons={number: reason for number, reason in reasons.items() if reason},
            applied=applied,
            stale_entries=sum(map(self._stale_count, self._groups)),
        )

    def nearly_synced(self) -> frozenset[int]:
        """Return the groups that lacked only a few flows when the last beacon was built."""
        return frozenset(self._small_losses.groups & self._roles.keys())

    def status(
        self,
        *,
        session: int,
        seq: int,
        counters: dict[str, int],
        alarms: Sequence[Condition],
        ring: Keyring,
        now: float,
    ) -> SyncdStatus:
        """Build the status of groups, peers and keys, adding their alarms to `alarms`."""
        groups = [self._group_status(number, now) for number in sorted(self._roles)]
        peers = [self._peer_status(sender_id, now) for sender_id in self._peer_ids]
        names = {group.index: name for name, group in self._config.groups.items()}
        found = list(alarms)
        found += [
            syncd.HOLDER_NOT_SYNCED(group=names[group.group], reason=group.reason)
            for group in groups
            if group.active and not group.synced
        ]
        found += [
            syncd.DIGESTS_DIFFER(group=names[number], count=FAILURES_MAX)
            for number, watch in self._follower.reconciler.watches.items()
            if watch.alarm and not self._roles[number].active
        ]
        found += [
            syncd.FLOWS_LOST_MARK(group=names[number], count=held.unheard)
            for number, held in self._holder.held.items()
            if held.unheard
        ]
        found += [
            syncd.FLOW_MARKS_RESTORED(group=names[number], count=held.strays)
            for number, held in self._holder.held.items()
            if held.strays
        ]
        found += [
            syncd.REPLICA_MARKS_RESTORED(group=names[number], count=count)
            for number, count in self._follower.reconciler.marks.recently_restored(now=now).items()
        ]
        if flushed := self._holder.deleted.recently_restored(now=now):
            found.append(syncd.CONNTRACK_FLUSHED(count=flushed))
        found += self._key_alarms(now)
        return SyncdStatus(
            node_id=self._node_id,
            pid=os.getpid(),
            session=session,
            seq=seq,
            codec="native",
            groups=groups,
            peers=peers,
            counters=counters,
            alarms=sentences(found),
            conditions=found,
            seals_key=self._outbox.sealer.key_id,
            opens_keys=ring.fingerprints,
            balance=[balance.status(now=now) for balance in self._balanced.values()],
            fast_path=self._fast_path.status() if self._fast_path else None,
        )

    def _key_alarms(self, now: float) -> list[Condition]:
        """Return alarms about peers that encrypt with a key that this node does not have."""
        own = self._config.node_name(self._node_id)
        strangers = self._inbox.peer_keys.strangers(now=now)
        heard = {
            peer for peer, heard_at in self._inbox.beacon_at.items() if now - heard_at <= HEARD_S
        }
        others = set(self._inbox.peer_keys.others(now=now)) - heard
        found = key_conditions(
            self._config, self._node_id, "syncd", refused=others, heard=bool(heard)
        )
        return found + [
            syncd.KEY_ROTATION_MISSED(
                peer=self._config.node_name(peer_id), key=key_id, observer=own
            )
            for peer_id, key_id in strangers.items()
        ]

    def _group_status(self, number: int, now: float) -> SyncGroupStatus:
        """Build the replication status of one group."""
        state = self._roles[number]
        held = self._holder.held.get(number)
        reason = self._unsynced_reason(number, now)
        if reason and (left_s := round(self._follower.left_s(number, now=now))):
            reason += f"; for about {left_s} s more a fault would cost flows"
        count = self._registry.count(number)
        watch = self._follower.reconciler.watches[number]
        clean_at = watch.clean_at
        return SyncGroupStatus(
            group=number,
            active=state.active,
            epoch=state.epoch,
            holder_id=state.holder_id,
            synced=not reason,
            reason=reason,
            owned=count if state.active else 0,
            replicas=0 if state.active else count,
            liberal=(0 if held is None else len(held.liberal))
            + self._registry.count_flag(number, Flag.UNPROVED),
            stale=self._stale_count(number),
            own_pass=self._holder.progress(number, now=now),
            digest=None
            if state.active
            else SyncDigestStatus(
                clean_age_s=None if clean_at is None else now - clean_at,
                differing=watch.open_buckets,
                missing=watch.missing,
                repairs=watch.repairs,
                repaired=watch.repaired,
                in_vain=watch.in_vain,
            ),
        )

    def _stale_count(self, number: int) -> int:
        """Return the number of stale entries of a group."""
        return self._registry.count_flag(number, Flag.STALE)

    def _peer_status(self, sender_id: int, now: float) -> SyncPeerStatus:
        """Build the status of one peer: stream position, lag, delays and keys."""
        view = self._inbox.stream.view(sender_id)
        heard_at = self._inbox.beacon_at.get(sender_id)
        p50, p99 = self._follower.delays.percentiles(sender_id, now)
        ledger = self._outbox.ledger
        confirmed = ledger.delays.get(sender_id)
        c50, c99 = (None, None) if confirmed is None else confirmed.percentiles(now)
        keys = self._inbox.peer_keys.view(sender_id)
        is_owed = self._audience.owes(
            sender_id, self._outbox.session, ledger.acked(sender_id) or 0
        )
        at_risk = ledger.at_risk(sender_id) if is_owed else 0
        return SyncPeerStatus(
            node_id=sender_id,
            session=0 if view is None else view.session,
            accepted=view is not None,
            applied_seq=0 if view is None else view.applied_seq,
            high_water_seq=0 if view is None else view.high_water,
            lag_deltas=0 if view is None else view.high_water - view.applied_seq,
            beacon_age_ms=None if heard_at is None else (now - heard_at) * 1e3,
            delay_p50_ms=p50,
            delay_p99_ms=p99,
            flows_at_risk=None if heard_at is None else at_risk,
            confirm_p50_ms=c50,
            confirm_p99_ms=c99,
            name=self._config.node_name(sender_id),
            over=self._path_name(sender_id, now),
            seals_key=None if keys is None else keys.seals,
            seals_key_s=0.0 if keys is None else now - keys.since,
            opens_keys={} if keys is None else dict(keys.opens),
        )

    def _path_name(self, peer_id: int, now: float) -> str:
        """Return "links", or the segment that carries the replication to the peer instead."""
        if peer_id not in self._audience.partners:
            heard_at = self._inbox.beacon_at.get(peer_id)
            return "links" if heard_at is not None and now - heard_at <= HEARD_S else ""
        away = self._detour.away.get(peer_id)
        return "links" if away is None else away

    def _unsynced_reason(self, number: int, now: float) -> str:
        """Return why a group is not synced on this node, or an empty string if it is synced."""
        state = self._roles[number]
        replica = self._groups[number]
        if state.active:
            self._small_losses.on_held(number, now=now)
            return why_holder_unsynced(self._holder.facts(number))
        holder_id = state.last_holder_id
        if not holder_id and self._clean_epochs.was_clean(number, state.epoch):
            holder_id = self._node_id  # The previous process held the group last.
        view = self._inbox.stream.view(holder_id)
        source = self._follower.sources.get(number)
        done = (
            source is not None
            and view is not None
            and (source.holder_id, source.session) == (holder_id, view.session)
            and not replica.suspect
        )
        gap_age_s = 0.0
        if view is not None and view.gap_since is not None:
            gap_age_s = view.heard_at - view.gap_since
        watch = self._follower.reconciler.watches[number]
        facts = FollowFacts(
            holder=self._config.node_name(holder_id) if holder_id else "",
            holder_is_self=holder_id == self._node_id,
            holder_lives=state.holder_id == holder_id,
            session_accepted=view is not None,
            snapshot_done=done,
            caught_up=done
            and view is not None
            and source is not None
            and view.applied_seq >= source.seq,
            stale=self._stale_count(number),
            heard_age_s=0.0 if view is None else now - view.heard_at,
            gap_age_at_contact_s=gap_age_s,
            lag=0 if view is None else view.high_water - view.applied_seq,
            beacon_s=self._config.sync.beacon_ms / 1e3,
            repair=watch.reason(self._config.node_name(holder_id) if holder_id else ""),
            table_full=number in self._follower.retries.table_full_until,
            refusal=self._follower.refusals.get(number, ""),
            unanswered_over=self._unanswered_over(holder_id),
        )
        self._small_losses.observe(
            number,
            facts,
            replicas=self._registry.count(number),
            missing=max(watch.missing, watch.open_buckets),
            now=now,
        )
        session = None if view is None else view.session
        return self._vacant.judge(number, facts, epoch=state.epoch, session=session)

    def _unanswered_over(self, holder_id: int) -> str:
        """Return the names of the links to the holder if snapshot requests have gone unanswered on
        all of them, else an empty string.
        """
        asked = self._follower.retries.unanswered[holder_id]
        if not asked:
            return ""
        ways = [name for name, _, _ in self._transport.addresses_to(holder_id)]
        return ", ".join(ways) if asked >= len(ways) else ""
