"""Change the voter set, one voter at a time, with majorities of both sets (ADR 0005). Pure.

Sets are numbered, and each differs from its predecessor by exactly one voter. Majorities of two
consecutive sets therefore share a voter, and leases exclude each other across them as they do
within one set. The rules below make sure that leases of sets *two* apart never overlap. ::

    current  --requested, or advertised by a peer-->  next stored and advertised
             --majorities of both advertise it, M(1+ε) passes, era raised-->  current = next
    current  --a peer's current has a higher id; stored, era raised-->  the peer's set

1. A node keeps {current, next} in one file. It stores as `next` only a set that follows its
   current one by one id and one voter, and replaces it only by rule 6. It advertises the set once
   it is on disk. So a node that advertises `next` = n + 1 uses n, and will never again use a lower
   set.
2. When a majority of n has advertised n + 1, no majority of n - 1 is left that could grant. Every
   lease of n - 1 was granted earlier, and ends within M(1+ε). The first node waits that long
   before it uses n + 1 (see also "Settling"). A node that uses a set above n + 1 does not count as
   advertising n + 1, because its set may descend from a rival (rule 6).
3. At the switch, pending claims and requests are dropped, because grants of two sets must not be
   added up. The acceptor keeps and honours its grants as usual.
4. A node that uses n + 1 has an era above every era in which it granted, and not below the eras of
   the nodes that stored n + 1. Epochs therefore grow even across sets without a common voter. The
   era is stored before the set.
5. A node marked `lost` (its file is missing or damaged) may have advertised what it has forgotten.
   It follows the others, but stores no next set and does not vote until it has been removed from
   the set and added again.
6. Rivals are different sets n + 1 that are stored at the same time. A set takes effect only if a
   majority of n advertises it, and at most one rival ever gets that. Sets are ordered by their
   members. A node replaces its stored set only (a) by a higher one, if so many voters of n
   advertise higher sets that no majority is left for its own, or (b) by one that a majority of n
   advertises.

Proof of rule 6: take the first node to move up from some set A. The voters of the higher sets
never advertised A, or one of them would have moved up from it earlier. They cannot reach A by (a),
nor by (b), since they leave no room for its majority. So A never gets a majority, and no node
moves up from a set that has one. Two sets with a majority each are therefore impossible, because a
voter in both could not have moved from either to the other. While too many voters of n are
unreachable, neither (a) nor (b) may apply, and the current set stays until they return.

A node that gives or counts a pledge stores no next set until the pledge has ended, and a sole
voter readmits a `lost` node (`cluster.lease.pledges`).

Raft and the operator decide which change is wanted. None of the above depends on them.

Founding: how set 1 is created
------------------------------

A node without a voters file does not know whether it is one of the cluster's first nodes, was
added to cluster.yaml later, or was reinstalled. It advertises set 0, in which nobody votes, with
the nodes of its cluster.yaml, until one of two things happens:

- It reaches **all** those nodes, and each advertises set 0 with the same nodes, or set 1 of them
  with no next set. Then it uses set 1 too.
- It reaches a node that uses any other set, and follows it. If it is a voter in that set, it may
  have advertised what it no longer knows, and is marked `lost` (rule 5).

So new nodes never form a set of their own, however many they are, because an existing node does
not advertise their set 0. A reinstalled voter votes again only in a set 1 in which nobody has
stored set 2. If it had advertised set 2 with enough others to put it into effect, one of those
would still advertise it.

Settling: the wait before a set takes effect
--------------------------------------------

A node can switch to a set once the set is on its disk, together with an era that has reached that
of the set's users and is above every era in which it granted. A holder that switches late is
ignored meanwhile, and one whose voters switch late gets no majority. Either way a lease ends
although no node has failed. So the first node waits until the holders and their voters could
switch at once, which their heartbeats show (era, next set, highest promised epoch). Waiting is
always safe.

`SETTLE_WAITS_MAX` bounds the wait, because a disk may never answer. Unreachable nodes are not
waited for. There is no wait while a group has no holder, because a claim needs the set to be
settled.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec
from msgspec.structs import replace

from cluster.lease.acceptor import Acceptor
from cluster.lease.events import (
    FIRST_SET,
    NEWCOMER,
    NS_PER_MS,
    Effect,
    PersistVoters,
    PledgeRecord,
    VoterRecord,
    is_valid_voter_set,
)
from cluster.lease.view import NodeView, PeerView
from cluster.lease.wire import AdvertisedVoters, Beat
from hafw.base.human import epoch_era
from hafw.config.sections import VoterSet


def first_set(view: NodeView) -> VoterSet:
    """Return voter set 1 as a new node would found it from its cluster.yaml."""
    return VoterSet(id=FIRST_SET, members=view.voters.members)


def founders_missing(view: NodeView, now_ns: int) -> list[int]:
    """Return the founders that keep a new node from founding: unreachable or disagreeing."""
    agree = {
        peer.node_id
        for peer in view.alive_peers(now_ns)
        if _agrees_to_found(peer, view.voters.members)
    }
    return sorted(set(view.voters.members) - agree - {view.params.node_id})


def _agrees_to_found(peer: PeerView, members: tuple[int, ...]) -> bool:
    """Return True if the peer advertises set 0 or 1 with these members and no next set.

    A peer that may count a pledge does not agree, because this node may have forgotten making it.
    """
    beat = peer.beat
    return (
        beat is not None
        and beat.era > 0
        and beat.voters.id in (NEWCOMER, FIRST_SET)
        and beat.voters.members == members
        and beat.next is None
        and peer.pledge.term > 0
        and not peer.pledge.sole
    )


SETTLE_WAITS_MAX = 5
"""The longest extra wait for slow disks before a set takes effect, in units of M(1+ε)."""
VOTERS_MAX = 15


def is_valid_successor(old: VoterSet, new: VoterSet) -> bool:
    """Return True if `new` is a valid successor of `old`: the next id, and one voter changed."""
    return (
        old.id > NEWCOMER
        and is_valid_voter_set(new)
        and new.id == old.id + 1
        and len(set(old.members) ^ set(new.members)) == 1
        and 0 < len(new.members) <= VOTERS_MAX
    )


def granted_era(acceptors: Iterable[Acceptor]) -> int:
    """Return the highest era in which any of these acceptors has promised or granted."""
    return max((epoch_era(acceptor.promised) for acceptor in acceptors), default=0)


def switch_would_cost_lease(
    view: NodeView,
    acceptors: Sequence[Acceptor],
    tellers: Iterable[PeerView],
    voters: VoterSet,
    era: int,
    now_ns: int,
) -> bool:
    """Return True if a holder would lose its lease if `voters` took effect now with `era`.

    That happens if the holder, or too many of its voters, have not yet stored what they need to
    switch. `tellers` are the peers that have stored `voters`.
    """
    least = max(era, view.era)
    ready = {peer.node_id for peer in tellers if _can_switch(peer, least)}
    if view.era_durable and view.era >= max(least, granted_era(acceptors) + 1):
        ready.add(view.params.node_id)
    configured = view.fitness.groups  # A removed group keeps its acceptor, but has no holder.
    holders = {
        _holder(view, acceptor, now_ns) for acceptor in acceptors if acceptor.group in configured
    }
    if 0 in holders:
        return False
    return not (holders <= ready and len(ready.intersection(voters.members)) >= voters.majority)


def _can_switch(peer: PeerView, era: int) -> bool:
    """Return True if the peer's stored era is at least `era` and above all its promises."""
    beat = peer.beat
    if beat is None or beat.era < era:
        return False
    return all(beat.era > epoch_era(group.promised) for group in beat.groups)


def _holder(view: NodeView, acceptor: Acceptor, now_ns: int) -> int:
    """Return the id of the group's ACTIVE node as far as this node knows, or 0."""
    own = view.params.node_id
    if acceptor.running_for(now_ns) == own:
        return own
    # This node may also hold the group without its own vote, for example if it is not a voter.
    is_granted = view.peer_counts_our_lease(acceptor.group, now_ns)
    return view.active_peer(acceptor.group, now_ns)[0] or (own if is_granted else 0)


RETRY_MS = 1000


class _NewerSet(msgspec.Struct, frozen=True):
    """A newer voter set that a peer already uses, and the lowest era in which it may be used."""

    voters: VoterSet
    era: int


class VoterChange:
    """The state machine that moves this node from its current voter set to the next."""

    def __init__(self, record: VoterRecord, view: NodeView, acceptors: list[Acceptor]) -> None:
        self.record = record
        """The content of the voters file."""
        self.pledge = record.pledge
        """The part of the file that `cluster.lease.pledges` wants to be stored."""
        self.error = ""
        """Why the file could not be written, or empty."""
        self.settles_ns: int | None = None
        """When the next set may take effect. None until both majorities advertise it."""
        self.rival: VoterSet | None = None
        """A peer's next set that differs from ours. One of the two must give way."""
        self._view = view
        self._acceptors = acceptors
        self._asked: VoterSet | None = None
        self._higher: _NewerSet | None = None
        self._founding_set: VoterSet | None = None  # Set 1, once all its nodes agree to found it.
        self._era_floor = 0
        self._raise_ns = 0  # When the floor may next be raised above the granted eras.
        self.is_writing = False
        """True while a write of the voters file is in progress."""
        self._retry_ns = 0
        self.idle = False
        """True if `tick` has nothing to do until a heartbeat or a request arrives."""
        self._find_next()

    # ---- what is told -------------------------------------------------------------------------

    @property
    def next(self) -> VoterSet | None:
        """The pending voter set that this node has stored on disk, or None."""
        return self._view.voters_next

    @property
    def is_stable(self) -> bool:
        """True if the current set is on disk, and no other set is stored, requested or known."""
        return self._free() and self._higher is None and self.record.current == self._view.voters

    def _find_next(self) -> None:
        """Recompute the view's pending set after the stored record or the current set changed."""
        record = self.record
        view = self._view
        view.voters_next = record.next if record.current == view.voters else None

    def advertised(self) -> tuple[AdvertisedVoters, AdvertisedVoters | None]:
        """Return the current and the pending voter set, to advertise in a heartbeat."""
        view = self._view
        follows = self.next
        return view.advertised_voters, None if follows is None else AdvertisedVoters(
            follows.id, follows.members
        )

    def stored_by(self, voters: VoterSet, now_ns: int) -> list[int]:
        """Return the nodes known to have `voters` on disk, as their current or pending set."""
        view = self._view
        found = [view.params.node_id] if voters in (self.next, view.voters) else []
        found += [peer.node_id for peer in self._advertisers(voters, now_ns)]
        return sorted(found)

    # ---- events -------------------------------------------------------------------------------

    def ask(self, voters: VoterSet) -> str:
        """Request `voters` as the next set. Return why that is refused, or "" if accepted."""
        view = self._view
        if view.params.two_node:
            return "two nodes without a witness keep their voters"
        if view.voters.id == NEWCOMER:
            return "this node is new and knows no voters yet"
        voters = _sorted(voters)
        if voters in (view.voters, self.next, self._asked):
            return ""
        if not self._free():
            return f"the change to set {view.voters.id + 1} is not done yet"
        if not is_valid_successor(view.voters, voters):
            return (
                f"set {voters.id} does not follow set {view.voters.id}: it must have the next "
                "number and differ by one voter"
            )
        if not self._may_store():
            return "this node has lost its voters file, and stores none until it is added again"
        self._asked = voters
        self.idle = False
        return ""

    def store_pledge(self, pledge: PledgeRecord) -> None:
        """Have the next write of the voters file include this record."""
        self.pledge = pledge
        self.idle = False

    def on_beat(self, beat: Beat, *, sole: bool = False) -> None:
        """Learn a newer, pending or rival voter set from a verified peer's heartbeat.

        `sole` is True if that peer is the sole voter.
        """
        own = self._view.voters
        if (beat.voters, beat.next) == self.advertised():
            return  # The peer's sets equal ours.
        if self._view.params.two_node:
            return  # Either node may decide alone, so majorities need not overlap.
        if not is_valid_voter_set(beat.voters) or not (
            beat.next is None or is_valid_voter_set(beat.next)
        ):
            return
        if (
            own.id == NEWCOMER
            and beat.voters.id in (NEWCOMER, FIRST_SET)
            and beat.voters.members == own.members
            and not sole
        ):
            return  # The peer may found set 1 with us.
        if beat.voters.id > own.id:
            higher = self._higher
            if not beat.era:
                return  # Its era is not on disk, so we cannot know where epochs continue.
            if higher is None or beat.voters.id >= higher.voters.id:
                era = beat.era if higher is None else max(beat.era, higher.era)
                self._higher = _NewerSet(_sorted(beat.voters), era)
            self.idle = False
            return
        self.idle = self.idle and beat.next is None
        if beat.next is None or beat.voters != self._view.advertised_voters:
            return
        offered = _sorted(beat.next)
        follows = self.next or self._asked
        if self._free():
            if is_valid_successor(own, offered) and self._may_store():
                self._asked = offered
        elif follows is not None and offered.id == follows.id and offered != follows:
            self._view.counters["rival_voters"] += 1
            self.rival = offered

    def on_persisted(self, record: VoterRecord) -> None:
        """Adopt a record that has been written to the voters file."""
        if record.next != self.record.next:
            self.rival = None
            self.settles_ns = None
        self.record = record
        self._find_next()
        self.is_writing = False
        self.error = ""
        self.idle = False
        self._view.beat_soon = True
        if self._asked is not None and self._asked.id <= (record.next or record.current).id:
            self._asked = None

    def on_failed(self, error: str, now_ns: int) -> None:
        """Record a failed write of the voters file, and schedule a retry."""
        self.is_writing = False
        self.error = error
        self._retry_ns = now_ns + RETRY_MS * NS_PER_MS
        self._view.counters["voters_write_failed"] += 1

    # ---- time ---------------------------------------------------------------------------------

    def tick(self, now_ns: int) -> tuple[bool, list[Effect]]:
        """Advance the change. Return whether the current set just switched, and any write."""
        switched = self._follow() or self._settle(now_ns) or self._found()
        wanted = self._wanted(now_ns)
        if wanted.pledge != self.pledge:
            wanted = replace(wanted, pledge=self.pledge)
        # After a failed write, the file may hold either record.
        as_wanted = (wanted is self.record or wanted == self.record) and not self.error
        rests = self.next is None and self._higher is None and self._view.voters.id > NEWCOMER
        self.idle = as_wanted and rests and self._asked is None
        if as_wanted or self.is_writing or now_ns < self._retry_ns:
            return switched, []
        self.is_writing = True
        return switched, [PersistVoters(wanted)]

    def deadline(self) -> int | None:
        """Return when the pending set may take effect or a failed write is retried, or None."""
        if self.settles_ns is not None:
            return self.settles_ns
        return self._retry_ns if self.error else None

    def _follow(self) -> bool:
        """Switch to a newer set that a peer uses, once it is on disk. Return True if switched."""
        higher = self._higher
        if higher is None:
            return False
        if higher.voters.id <= self._view.voters.id:
            self._higher = None
            return False
        if not self._era_reached(higher.era):
            return False
        if higher.voters not in (self.next, self.record.current):
            return False  # `_wanted` gets it written first.
        self._switch(higher.voters)
        return True

    def _found(self) -> bool:
        """Switch a new node to voter set 1, once that is on disk. Return True if switched."""
        written = self.record.current
        if self._view.voters.id > NEWCOMER or written != self._founding_set:
            return False
        self._switch(written)
        return True

    def _settle(self, now_ns: int) -> bool:
        """Switch to the pending set once both majorities have it and old leases have ended.

        Return True if the set was switched.
        """
        view = self._view
        follows = self.next
        if follows is None:
            return False
        if self.settles_ns is None:
            if not self._both_majorities(follows, now_ns):
                return False
            self.settles_ns = self._raise_ns = now_ns + self._old_leases_ns(now_ns)
            eras = [peer.beat.era for peer in self._advertisers(follows, now_ns) if peer.beat]
            self._era_floor = max(view.era, max(eras, default=0)) + 1
        if now_ns < self.settles_ns or self._is_held_up(follows, now_ns):
            # Raise the era in advance, but only once per wait. Raising it above each promise at
            # once would make the voters refuse that claim, and every later one, until the switch.
            if now_ns >= self._raise_ns:
                self._era_floor = max(self._era_floor, granted_era(self._acceptors) + 1)
                self._raise_ns = now_ns + self._wait_ns()
            view.want_era(self._era_floor)
            return False
        if not self._era_reached(self._era_floor):
            return False
        self._switch(follows)
        return True

    def _is_held_up(self, follows: VoterSet, now_ns: int) -> bool:
        """Return True if the switch should wait, because a slow disk would cost a lease."""
        since_ns = self.settles_ns
        if since_ns is None or now_ns >= since_ns + SETTLE_WAITS_MAX * self._wait_ns():
            return False
        advertisers = self._advertisers(follows, now_ns)
        floor = self._era_floor
        return switch_would_cost_lease(
            self._view, self._acceptors, advertisers, follows, floor, now_ns
        )

    def _old_leases_ns(self, now_ns: int) -> int:
        """Return M(1+ε), the longest time that a lease of an earlier set can still run.

        One voter of each such lease is in the majority that advertises the next set.
        """
        return self._view.params.longer(self._view.cluster_wait_ns(now_ns))

    def _wait_ns(self) -> int:
        """Return the usual M(1+ε), which is the unit of the wait for slow disks."""
        return self._view.params.longer(self._view.params.restart_wait_ns)

    def _both_majorities(self, follows: VoterSet, now_ns: int) -> bool:
        """Return True if majorities of the current set and of `follows` have stored `follows`."""
        advertisers = {peer.node_id for peer in self._advertisers(follows, now_ns)}
        advertisers.add(self._view.params.node_id)
        return all(
            len(advertisers.intersection(voters.members)) >= voters.majority
            for voters in (self._view.voters, follows)
        )

    def _advertisers(self, follows: VoterSet, now_ns: int) -> list[PeerView]:
        """Return the reachable peers that advertise `follows` and have a plausible era."""
        return [
            peer
            for peer in self._view.alive_peers(now_ns)
            if peer.beat is not None
            and self._has(peer.beat, follows)
            and peer.beat.era > 0
            and self._view.credible(peer.beat.era)
        ]

    def _has(self, beat: Beat, voters: VoterSet) -> bool:
        """Return True if the heartbeat's sender has stored `voters` as current or pending set."""
        wanted = AdvertisedVoters(voters.id, voters.members)
        if beat.voters.id == voters.id:
            return beat.voters == wanted
        return beat.voters == self._view.advertised_voters and beat.next == wanted

    def _era_reached(self, era: int) -> bool:
        """Return True if our stored era is at least `era` and above our grants. Else raise it."""
        view = self._view
        least = max(era, granted_era(self._acceptors) + 1)
        if view.era_durable and view.era >= least:
            return True
        view.want_era(least)
        return False

    def _switch(self, voters: VoterSet) -> None:
        """Make `voters` the current set, and clear the state of the change."""
        view = self._view
        view.voters_lost = self._lost_in(voters)
        view.use_voters(voters)
        self._find_next()
        self.settles_ns = None
        self.rival = None
        self._asked = None
        self._higher = None
        self._era_floor = 0
        view.counters["voter_sets_changed"] += 1

    def _lost_in(self, voters: VoterSet) -> bool:
        """Return True if this node would be marked `lost`, and so not vote, in `voters`."""
        view = self._view
        own = self._view.params.node_id
        if own not in voters.members:
            return view.voters_lost
        if view.voters.id == NEWCOMER:
            return voters != self._founding_set  # It was a voter before it was reinstalled.
        return view.voters_lost and own in view.voters.members

    def _may_found(self, now_ns: int) -> bool:
        """Return True if all founders agree on set 1, and our era has caught up with theirs."""
        view = self._view
        if founders_missing(view, now_ns):
            return False
        eras = [peer.beat.era for peer in view.alive_peers(now_ns) if peer.beat is not None]
        return self._era_reached(max(eras, default=0))

    def _wanted(self, now_ns: int) -> VoterRecord:
        """Return the record that the voters file should hold now."""
        view = self._view
        higher = self._higher
        lost = view.voters_lost
        if (
            higher is not None
            and higher.voters != self.next
            and higher.voters.id > self.record.current.id
            and self._era_reached(higher.era)
        ):
            return VoterRecord(higher.voters, None, self._lost_in(higher.voters))
        if self.record.current.id > view.voters.id:
            return self.record  # A newer set, which is about to take effect.
        if view.voters.id == NEWCOMER:
            if self._founding_set is None and self._may_found(now_ns):
                self._founding_set = first_set(view)
            return self.record if self._founding_set is None else VoterRecord(self._founding_set)
        follows = None if self._awaits_pledge() else self._asked or self._winning_rival()
        if follows is not None and is_valid_successor(view.voters, follows):
            return VoterRecord(view.voters, follows, lost)
        if self.record.current is not view.voters and self.record.current != view.voters:
            return VoterRecord(view.voters, None, lost)
        return self.record if self.record.lost == lost else replace(self.record, lost=lost)

    def _awaits_pledge(self) -> bool:
        """Return True if a pledge must end before this node stores a next set."""
        return self.pledge.is_engaged or self._view.pledge.sole

    def _winning_rival(self) -> VoterSet | None:
        """Return the rival set that must replace our pending set (rule 6), or None."""
        view = self._view
        stored = self.next
        if self.rival is None or stored is None or not self._may_store():
            return None
        voters = view.voters
        advertised = {view.params.node_id: stored} if view.is_voter else {}
        for peer in view.peers.values():
            beat = peer.beat
            if beat is not None and beat.next is not None and view.in_set(peer):
                advertised[peer.node_id] = _sorted(beat.next)
        if all(rival == stored for rival in advertised.values()):
            self.rival = None  # The peer gave way.
            return None
        for rival in advertised.values():
            if list(advertised.values()).count(rival) >= voters.majority:
                return rival
        higher = [rival for rival in advertised.values() if rival.members > stored.members]
        if len(voters.members) - len(higher) >= voters.majority:
            return None  # A majority may have advertised ours, or may still do so.
        return max(higher, key=lambda rival: rival.members)

    def _free(self) -> bool:
        """Return True if no next voter set is stored or about to be stored."""
        return self.next is None and self._asked is None

    def _may_store(self) -> bool:
        """Return True unless this node is a voter that has lost its voters file."""
        view = self._view
        return not view.voters_lost or view.params.node_id not in view.voters.members


def _sorted(voters: VoterSet | AdvertisedVoters) -> VoterSet:
    """Return the voter set as a `VoterSet` with its members in ascending order."""
    return VoterSet(id=voters.id, members=tuple(sorted(voters.members)))
