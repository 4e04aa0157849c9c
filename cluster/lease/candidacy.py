"""Decide when this node may claim a free group. Rank delays a claim, but never forbids it.

Synced candidates claim in the order of their rank, one heartbeat apart. Competing claims are
therefore rare, and nobody waits for a node that does not answer. A candidate counts as synced here
only if no other synced one outdoes it by having lighter faults (`cluster.lease.burden`).

A candidate that lacks only a few flows (`NearlySynced`) claims one heartbeat later than its rank
allows, or one lease later if a synced candidate is reachable.

Any other unsynced candidate claims only after a majority of voters has reported neither a holder
nor a synced candidate for `UNSYNCED_LEASES` leases. Such candidates also go in order, one lease
apart. So a cold start always elects the first available node, and a dead hafw-syncd never loses
flows while another node has them.

A synced candidate may fail to claim, because it receives nothing or its disk hangs. An unsynced
node waits for it until the group has been claimable for `LAST_RESORT_LEASES` leases.

A lease counts as at most one second here, but an unsynced candidate waits at least a whole lease.
Only at a cold start with all candidates present is there nobody to wait for. The first of them
then claims after `COLD_START_NS`, however long the lease is.

Upstream checks do not count when the faults of synced candidates are compared.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from cluster.lease.acceptor import Acceptor
from cluster.lease.events import GroupParams
from cluster.lease.preference import Preference
from cluster.lease.view import NodeView

UNSYNCED_LEASES = 5
LAST_RESORT_LEASES = 5 * UNSYNCED_LEASES
COLD_START_NS = 500_000_000
"""As long as `UNSYNCED_LEASES` default leases. It begins when a majority may vote."""


def best_first(
    nodes: Iterable[int],
    *,
    synced: Collection[int],
    last: Collection[int],
    damped: Collection[int],
    costs: Mapping[int, int],
) -> list[int]:
    """Sort candidates by `Preference`, and else as they are given. `last` are the drained ones."""

    def preference(node: int) -> Preference:
        return Preference(
            is_unready=node not in synced,
            is_drained=node in last,
            fault_cost=costs[node],
            is_damped=node in damped,
        )

    return sorted(nodes, key=preference)


def ranked_successors(view: NodeView, group: GroupParams, now_ns: int) -> list[int]:
    """Return the other nodes to which this one could hand the group over, best first."""
    index = group.index
    own = view.params.node_id
    if view.disks_prevent_election(index, now_ns):
        return []
    fit = [
        node
        for node in view.order(group)
        if node != own
        and view.synced(node, index, now_ns)
        and not _has_just_rejoined(view, node, now_ns)
        and not view.is_deaf(node)
        and not view.lacks_votes(node, now_ns)
        and not _is_losing_its_vote(view, node, now_ns)
        and view.may_replace(node, own, index, now_ns)
    ]
    damped = view.flaps.damped(index, now_ns)
    costs = view.costs(group, now_ns)
    return best_first(fit, synced=fit, last=view.standing.last, damped=damped, costs=costs)


def _has_just_rejoined(view: NodeView, node: int, now_ns: int) -> bool:
    """Return True if the peer's claim to be synced may date from before it was cut off."""
    rejoined_ns = view.peers[node].rejoined_ns
    doubt_ns = view.beacon_lifetime_ns() + view.params.heartbeat_ns
    return rejoined_ns is not None and now_ns - rejoined_ns < doubt_ns


def _is_losing_its_vote(view: NodeView, node: int, now_ns: int) -> bool:
    """Return True if a voter set without `node` is stored by a reachable majority of that set.

    Until then the removal may wait for ever, and must not keep a group on a faulty holder.
    """
    newest = {view.params.node_id: (view.voters_next or view.voters).members}
    for peer in view.alive_peers(now_ns):
        if peer.beat is not None:
            newest[peer.node_id] = (peer.beat.next or peer.beat.voters).members
    for members in newest.values():
        stored_by = [voter for voter in members if newest.get(voter) == members]
        if node not in members and 2 * len(stored_by) > len(members):
            return True
    return False


class ConditionTimer:
    """A timer that expires once a condition has been true for `wait_ns` without a break."""

    def __init__(self, wait_ns: int) -> None:
        self._wait_ns = wait_ns
        self.since_ns: int | None = None

    def observe(self, true: bool, now_ns: int) -> None:
        """Record the condition's current value: True starts the timer, and False resets it."""
        if not true:
            self.since_ns = None
        elif self.since_ns is None:
            self.since_ns = now_ns

    def expires_ns(self) -> int | None:
        """Return when the timer expires, or None while the condition is false."""
        return None if self.since_ns is None else self.since_ns + self._wait_ns


class Candidacy:
    """The timers that decide when this node may claim one free group. Polled at every tick."""

    def __init__(self, group: GroupParams, view: NodeView, acceptor: Acceptor) -> None:
        self.group = group
        """The group's settings. The timers keep running when they are replaced."""
        self._view = view
        self._acceptor = acceptor
        self._own = view.params.node_id
        step_ns = view.params.step_ns
        lease_ns = view.params.lease_ns
        self._unsynced_timer = ConditionTimer(max(UNSYNCED_LEASES * step_ns, lease_ns))
        self._cold_start_timer = ConditionTimer(COLD_START_NS)
        self._last_resort_timer = ConditionTimer(max(LAST_RESORT_LEASES * step_ns, 2 * lease_ns))
        self._forced_until_ns = 0
        self.nearly_synced_until_ns = 0
        """Until when this node is known to lack only a few of the group's flows."""
        self.at_ns: int | None = None
        """When a claim will be due if nothing changes."""

    def reset(self) -> None:
        """Forget since when the group has been free, which restarts the delay by rank."""
        self._last_resort_timer.since_ns = None

    def force(self, until_ns: int) -> None:
        """Until `until_ns`, claim the group as soon as it is free, whatever our rank or sync.

        This serves a forced move, and the end of a split. The claim still needs a majority.
        """
        self._forced_until_ns = until_ns

    def due(self, now_ns: int, *, busy: bool, retry_ns: int) -> bool:
        """Return True if this node should claim the group now.

        `busy` means that it already holds or claims the group. No claim starts before `retry_ns`.
        """
        self.at_ns = None
        if self._own not in self.group.order or busy:
            self._cold_start_timer.observe(False, now_ns)
            self._last_resort_timer.observe(False, now_ns)
            return False
        # Machines on one storage get their disks back together, so the head start begins then.
        nobody_synced = self._view.has_usable_era and self._nobody_synced(now_ns)
        self._unsynced_timer.observe(nobody_synced, now_ns)
        claimable = self._claimable(now_ns)
        is_cold_start = nobody_synced and claimable and self._is_cold_start(now_ns)
        self._cold_start_timer.observe(is_cold_start, now_ns)
        self._last_resort_timer.observe(claimable, now_ns)
        free_since_ns = self._last_resort_timer.since_ns
        if free_since_ns is None:
            return False
        at_ns = self._due_ns(now_ns, free_since_ns, retry_ns)
        if at_ns is None or now_ns < at_ns:
            self.at_ns = at_ns
            return False
        return True

    def synced_seen(self, now_ns: int) -> bool:
        """Return True if any candidate, including this node, is reachable and synced."""
        return any(self._view.synced(node, self.group.index, now_ns) for node in self.group.order)

    def _due_ns(self, now_ns: int, free_since_ns: int, retry_ns: int) -> int | None:
        """Return when our rank and sync state allow a claim, or None if no wait is running."""
        view = self._view
        index = self.group.index
        order = view.order(self.group)
        alive = [node for node in order if view.can_carry(node, now_ns)]
        synced = [node for node in alive if view.synced(node, index, now_ns)]
        damped = view.flaps.damped(index, now_ns)
        costs = view.costs(self.group, now_ns)
        last = view.standing.last
        ranked = best_first(alive, synced=synced, last=last, damped=damped, costs=costs)
        place = ranked.index(self._own)
        given = self._acceptor.released and self._acceptor.released_to == self._own
        if given or view.peer_counts_our_lease(index, now_ns):  # Of an earlier process.
            place = 0
        at_ns = max(free_since_ns + place * view.params.heartbeat_ns, retry_ns)
        if now_ns < self._forced_until_ns:
            return max(free_since_ns, retry_ns)
        if self._own in synced or (given and self._all_lack_carrier(alive, now_ns)):
            return at_ns
        if now_ns < self.nearly_synced_until_ns and not view.fitness.lacks_policy(index):
            head_start_ns = view.params.step_ns if synced else view.params.heartbeat_ns
            return max(free_since_ns + place * view.params.heartbeat_ns + head_start_ns, retry_ns)
        # The nodes' waits can start a heartbeat or a disk write apart, so spacing them by one
        # heartbeat per rank would not preserve the order.
        spacing_ns = place * view.params.step_ns
        waits = (
            (self._unsynced_timer.expires_ns(), spacing_ns),
            (self._cold_start_timer.expires_ns(), spacing_ns),
            (self._last_resort_timer.expires_ns(), 0),
        )
        ends_ns = [end_ns + delay_ns for end_ns, delay_ns in waits if end_ns is not None]
        return max(at_ns, min(ends_ns)) if ends_ns else None

    def _is_cold_start(self, now_ns: int) -> bool:
        """Return True if all candidates are present, and no node remembers a claim or a flow."""
        view = self._view
        if self._acceptor.promised or self.synced_seen(now_ns):
            return False
        beats = [peer.groups.get(self.group.index) for peer in view.alive_peers(now_ns)]
        if any(beat is None or beat.promised for beat in beats):
            return False
        return all(view.can_carry(node, now_ns) for node in self.group.order)

    def _all_lack_carrier(self, alive: list[int], now_ns: int) -> bool:
        """Return True if we are synced but lack a carrier, and no other node can forward either.

        That indicates a dead switch, and the other segments still need a gateway. This
        matters only while faults cannot be compared, and a node with a fault is never ready.
        """
        view = self._view
        index = self.group.index
        beats = (view.peers[node].groups.get(index) for node in alive if node != self._own)
        return (
            bool(view.fitness.carrier(index))
            and view.comparison(index, now_ns) is None
            and view.own_sync(index, now_ns)[0]
            and all(beat is not None and not beat.carrier for beat in beats)
        )

    def _claimable(self, now_ns: int) -> bool:
        """Return True if the group is free for this node and enough voters are ready."""
        view = self._view
        acceptor = self._acceptor
        if not view.able() or acceptor.blocks(self._own, now_ns):
            return False
        is_given_away = acceptor.released and acceptor.released_to not in (0, self._own)
        if is_given_away and acceptor.live(now_ns):
            return False  # Released to another node, which has until the lease's end.
        if view.active_peer(self.group.index, now_ns)[0]:
            return False
        return view.voters_ready(self.group.index, now_ns)

    def _nobody_synced(self, now_ns: int) -> bool:
        """Return True if a majority of voters reports no holder and no synced candidate."""
        view = self._view
        index = self.group.index
        reports = 0
        for node, peer in view.peers.items():
            beat = peer.groups.get(index)
            if beat is None or beat.holder or beat.active or beat.synced_seen:
                continue
            reports += view.in_set(peer) and view.alive(node, now_ns)
        # In two-node mode a silent peer reports nothing, so our own report must be enough.
        unheard = view.pair is not None and not view.alive_peers(now_ns)
        needed = 1 if unheard else view.needed(index, now_ns, holding=False)
        if reports + 1 < needed:
            return False
        own = view.is_voter and not self._acceptor.running_for(now_ns)
        return reports + (own and not self.synced_seen(now_ns)) >= needed
