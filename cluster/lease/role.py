"""Track who holds a group, and report it to the local hafw-syncd."""

from __future__ import annotations

from msgspec.structs import replace

from cluster.lease.acceptor import Acceptor
from cluster.lease.events import NS_PER_MS, NotifySyncd
from cluster.lease.proposer import Proposer
from cluster.lease.view import NodeView
from cluster.lease.wire import StandInReport
from hafw.base.human import epoch_node
from hafw.base.ipc.messages import RoleChange, Tenure

REPEAT_MS = 100


class Role:
    """This node's knowledge of a group's holder and epoch, which it reports to hafw-syncd.

    `epoch` is the newest under which a gate is known to have opened. `holder` is its node if that
    still holds the group, and otherwise 0.
    """

    def __init__(self, group: int, view: NodeView, acceptor: Acceptor, proposer: Proposer) -> None:
        self.epoch = 0
        self.holder = 0
        self.previous_epoch = 0
        """The epoch before `epoch`, or 0 if this process knows of none."""
        self.previous_since_ns = 0
        """When this node learnt of `previous_epoch`."""
        self.released_epoch = 0
        """The newest epoch that its holder is known to have given up before it expired."""
        self.tenure: Tenure | None = None
        """Since when this node is ACTIVE. Only the history of moves uses it."""
        self.stand_in: StandInReport | None = None
        self.stale_windows = 0
        """These two are for hafw-syncd, from `cluster.lease.stand_in`."""
        self._since_ns = 0
        self._group = group
        self._view = view
        self._acceptor = acceptor
        self._proposer = proposer
        self._reported: RoleChange | None = None
        self._reported_ns = 0

    def update(self, now_ns: int) -> None:
        """Update holder and epoch from the peers' heartbeats, our acceptor and our own lease."""
        own_epoch = self._proposer.active_epoch
        acceptor = self._acceptor
        node, epoch = self._view.active_peer(self._group, now_ns)
        if acceptor.opened and acceptor.accepted_epoch > epoch:
            node = acceptor.running_for(now_ns)
            epoch = acceptor.accepted_epoch
        if own_epoch and own_epoch >= epoch:
            node = self._view.params.node_id
            epoch = own_epoch
        elif node == self._view.params.node_id:
            node = 0  # Our acceptor granted it, but the lease is already lost or released.
        if epoch > self.epoch:
            self.opened(epoch)
            self._since_ns = now_ns
        self.holder = node if epoch == self.epoch else 0

    def opened(self, epoch: int) -> None:
        """Record that a gate has opened under `epoch`, as a release or a promise proves."""
        if epoch > self.epoch:
            self.previous_epoch = self.epoch
            self.previous_since_ns = self._since_ns
            self.epoch = epoch
            self.holder = 0

    def won(self, epoch: int, now_ns: int, *, has_all_flows: bool) -> None:
        """Begin or continue the tenure, just before this node reports its new `epoch`."""
        if self.tenure is None:
            self.tenure = Tenure(epoch, epoch_node(self.epoch), now_ns, now_ns, has_all_flows)
        else:
            self.tenure = replace(self.tenure, latest_ns=now_ns)

    def released(self, epoch: int) -> None:
        """Record that its holder has given up `epoch`. An abandoned claim does not count."""
        if self.released_epoch < epoch <= self.epoch:
            self.released_epoch = epoch

    def due(self, now_ns: int) -> bool:
        """Return True if the role has changed, or its periodic report to hafw-syncd is due."""
        if not self._view.params.gateway:
            return False
        is_old = now_ns >= self._reported_ns + REPEAT_MS * NS_PER_MS
        return (is_old and self._is_replicated()) or self._reported != self._current()

    def _is_replicated(self) -> bool:
        """Return False if this node is no candidate, and its hafw-syncd ignores the group."""
        view = self._view
        return (
            view.beacon is None
            or self._group in view.beacon.synced
            or view.params.node_id in view.fitness.groups[self._group].order
        )

    def report(self, now_ns: int) -> list[NotifySyncd]:
        """Return the effect that reports the current role to hafw-syncd. A witness has none."""
        if not self._view.params.gateway:
            return []
        self.update(now_ns)
        self._reported = self._current()
        self._reported_ns = now_ns
        return [NotifySyncd(self._reported)]

    def _current(self) -> RoleChange:
        """Build the `RoleChange` message for the current state."""
        held = self._proposer.held
        if held is None or not held.opened:
            return RoleChange(
                self._group,
                active=False,
                epoch=self.epoch,
                holder_id=self.holder,
                contiguous=False,
                stands_in=self.stand_in is not None,
                has_carried=self.stand_in is not None and self.stand_in.has_carried,
                stale_windows=self.stale_windows,
            )
        # After a split, `epoch` may be the higher one of the gateway that has lost.
        return RoleChange(
            self._group,
            active=True,
            epoch=held.epoch,
            holder_id=self._view.params.node_id,
            contiguous=held.contiguous,
            stale_windows=self.stale_windows,
        )
