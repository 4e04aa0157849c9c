"""Tracks which node holds each group, and returns the effects of a change. Pure.

There are three sources. hafw-leased repeats a `RoleChange` regularly. A peer's delta with a
newer epoch proves that a lease has ended, even before hafw-leased reports it. The newest epoch in
a peer's beacon proves the same to a node whose links have just returned. Epochs only grow, so an
older message is ignored.

A group is *dirty* if this kernel has forwarded its packets. The kernel's TCP windows then become
stale as soon as another node holds the group::

          RoleChange active          another's newer epoch
    follow ------------------> holding ------------------------> follow (BecomeStale if dirty)
      ^                           |
      +------ silent 1 s ---------+   (hafw-leased is dead: the gate closes; stop publishing)

A stand-in that does not lead to the lease leaves stale windows in both kernels. The holder then
takes the group over again, and the BACKUP fetches it again.

If the next holder of a dirty group was a *rival* (`cluster.lease.rivals`), it cannot have this
node's flows. This node then *offers* them (`sync.groups.merger`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

import msgspec

from hafw.base.human import epoch_node
from hafw.base.ipc.messages import Rivals, RoleChange

LEASED_SILENT_S = 1.0
"""Without a RoleChange for this long the role is unknown."""


class StartHolding(msgspec.Struct, frozen=True):
    """Effect: start publishing a group under `epoch`.

    `contiguous` is True if no other node has forwarded since this node last did. `first` is True
    if this process had no earlier role, so that its registry is not meaningful.
    """

    group: int
    epoch: int
    contiguous: bool
    first: bool


class StopHolding(msgspec.Struct, frozen=True):
    """Effect: stop publishing a group."""

    group: int


class BecomeStale(msgspec.Struct, frozen=True):
    """Effect: treat a group's entries as stale, because another node has forwarded its packets."""

    group: int


class Follow(msgspec.Struct, frozen=True):
    """Effect: follow `holder_id` under `epoch`, by accepting its deltas and fetching its
    snapshot.
    """

    group: int
    holder_id: int
    epoch: int


RoleEffect = StartHolding | StopHolding | BecomeStale | Follow


class RoleState(msgspec.Struct):
    """This node's role in one group, and the group's holder and epoch. Only `GroupRoleTracker`
    writes it."""

    known: bool = False
    """True once a RoleChange has arrived since the start."""
    active: bool = False
    epoch: int = 0
    holder_id: int = 0
    """The node that holds the lease now according to hafw-leased, or 0."""
    last_holder_id: int = 0
    """The last node known to have held the lease, or 0."""
    own_epoch: int = 0
    """The last epoch under which this node held the group."""
    dirty: bool = False
    """True if this kernel has forwarded the group's packets and no other node is known to have
    since.
    """
    heard_at: float | None = None
    is_gate_open: bool = False
    """True if hafw-leased last reported this node ACTIVE, even under a superseded epoch."""
    rivals: frozenset[int] = frozenset()
    """This node's rivals when it last held the group."""
    stands_in: bool = False
    """True while this node stands in for `holder_id`, which is probably dead."""
    has_carried: bool = False
    stale_windows: int = 0
    is_bypassed: bool = False
    """True if packets that this kernel has not seen may have moved the TCP windows it knows."""
    offers: bool = False
    """True while this node keeps its entries for the holder to merge."""

    @property
    def rejects_deltas(self) -> bool:
        """True if no peer may change the group's entries in this kernel."""
        return self.active or self.offers


class ListeningClock:
    """A clock for hafw-leased's silence, which leaves out most of a stall of this process.

    During such a stall, hafw-leased's messages wait in the socket, or are dropped if that is full.
    """

    def __init__(self) -> None:
        self._polled_at = 0.0
        self.listened_s = 0.0

    def on_poll(self, *, now: float) -> None:
        """Count the time since the last poll of the socket, up to half of the allowed silence."""
        self.listened_s += min(now - self._polled_at, LEASED_SILENT_S / 2)
        self._polled_at = now


class GroupRoleTracker:
    """The state machine that decides whether this node holds or follows each group."""

    def __init__(self, node_id: int, groups: list[int]) -> None:
        self._node_id = node_id
        self.states = {group: RoleState() for group in groups}
        self._next_rivals: dict[int, frozenset[int]] = {}
        self.counters: Counter[str] = Counter()

    def held(self) -> dict[int, int]:
        """Return the epoch of each group that this node holds."""
        return {group: s.epoch for group, s in self.states.items() if s.active}

    def on_rivals(self, message: Rivals) -> None:
        """Remember the rivals for the group's next `RoleChange`."""
        if message.group in self.states:
            self._next_rivals[message.group] = message.nodes

    def end_offer(self, group: int) -> None:
        """Stop offering a group's flows, because its holder has merged or declined them."""
        self.states[group].offers = False

    def on_merged(self, group: int) -> list[RoleEffect]:
        """Take a held group over again, because a rival has forwarded its packets too."""
        epoch = self.states[group].epoch
        return [BecomeStale(group), StartHolding(group, epoch, contiguous=False, first=False)]

    def on_role_change(self, message: RoleChange, *, now: float) -> list[RoleEffect]:
        """Apply a role message from hafw-leased, and return the effects."""
        s = self.states.get(message.group)
        if s is None:
            self.counters["role_unknown_group"] += 1
            return []
        s.heard_at = now
        s.is_gate_open = message.active
        s.stands_in = message.stands_in
        # A hafw-leased that has died during its stand-in could not count it.
        s.is_bypassed |= s.has_carried and not (message.has_carried or message.active)
        s.has_carried = message.has_carried
        s.is_bypassed |= message.stale_windows > s.stale_windows
        s.stale_windows = message.stale_windows
        rivals = self._next_rivals.pop(message.group, frozenset())
        if message.epoch < s.epoch:
            # A peer's deltas have already shown that this lease is over.
            self.counters["role_old_epoch"] += 1
            return []
        if message.active:
            s.rivals = rivals
            return self._hold(s, message)
        return self._follow(s, message.group, message.epoch, message.holder_id, known=True)

    def on_superseded(self, group: int, epoch: int, holder_id: int) -> list[RoleEffect]:
        """Follow the sender of an authenticated delta whose epoch is newer than the known one."""
        s = self.states[group]
        if epoch <= s.epoch:
            return []
        self.counters["role_superseded"] += 1
        return self._follow(s, group, epoch, holder_id, known=s.known)

    def on_told(self, epochs: Mapping[int, int]) -> list[RoleEffect]:
        """Follow newer epochs learned from the peers' beacons, given by group.

        Such an epoch shows that its node has held the group. hafw-leased reports whether it still
        does.
        """
        effects: list[RoleEffect] = []
        for group, epoch in epochs.items():
            s = self.states.get(group)
            node = epoch_node(epoch)
            if s is not None and s.known and epoch > s.epoch and node != self._node_id:
                self.counters["role_told_newer"] += 1
                effects += self._follow(s, group, epoch, node, known=True)
                s.holder_id = 0
        return effects

    def tick(self, *, now: float) -> list[RoleEffect]:
        """Stop holding the groups for which hafw-leased has been silent too long."""
        effects: list[RoleEffect] = []
        for group, s in sorted(self.states.items()):
            if s.active and s.heard_at is not None and now - s.heard_at > LEASED_SILENT_S:
                self.counters["role_leased_silent"] += 1
                s.active = False
                effects.append(StopHolding(group))
        return effects

    def _hold(self, s: RoleState, message: RoleChange) -> list[RoleEffect]:
        """Become a group's holder, or move to a new epoch as its holder, and return the
        effects.
        """
        was_bypassed = s.is_bypassed
        s.is_bypassed = False
        if s.active and s.epoch == message.epoch and not was_bypassed:
            return []
        effects: list[RoleEffect] = []
        was_held_before_start = not s.last_holder_id and epoch_node(s.epoch) == self._node_id
        first = not s.known or was_held_before_start
        # hafw-leased vouches for the start of the epoch. Within it, no other node can have held.
        contiguous = message.contiguous or (s.own_epoch == message.epoch and s.dirty)
        contiguous = contiguous and not was_bypassed
        if (s.dirty or was_bypassed) and not contiguous:
            effects.append(BecomeStale(message.group))
        s.known = s.active = s.dirty = True
        s.offers = False
        s.epoch = s.own_epoch = message.epoch
        s.holder_id = s.last_holder_id = self._node_id
        effects.append(StartHolding(message.group, message.epoch, contiguous, first))
        return effects

    def _follow(
        self, s: RoleState, group: int, epoch: int, holder_id: int, *, known: bool
    ) -> list[RoleEffect]:
        """Record that another node, or none, holds the group, and return the effects."""
        effects: list[RoleEffect] = []
        if s.active:
            s.active = False
            effects.append(StopHolding(group))
        other = holder_id not in (0, self._node_id)
        changed = other and (holder_id != s.last_holder_id or epoch != s.epoch)
        s.known = known
        s.epoch = epoch
        s.holder_id = holder_id
        if other:
            s.last_holder_id = holder_id
            if s.dirty:
                s.offers = holder_id in s.rivals
            if s.dirty or s.is_bypassed:
                s.dirty = s.is_bypassed = False
                effects.append(BecomeStale(group))
        if changed:
            effects.append(Follow(group, holder_id, epoch))
        return effects
