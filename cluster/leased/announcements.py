"""Send the announcements of a gateway's groups from the lease loop. Shell.

Sending a frame takes about 10 us. The gate drops the frames after the announce deadline, so a late
announcement from a node that has lost its lease does no harm. `cluster.leased.arp_schedule`
decides when ARP is sent, and all other frames leave at once, in batches.
"""

from __future__ import annotations

import errno
import socket  # noqa: TID251 a shell
from collections import defaultdict
from collections.abc import Collection, Mapping

from cluster.blocking_calls import BlockingCallExecutor
from cluster.lease.group import BATCH_GAP_NS, AnnounceQueue, GroupCore
from cluster.lease.move_budget import LOCK_NS
from cluster.lease.view import NodeView
from cluster.leased.arp_schedule import ArpSchedule, MacLock
from cluster.leased.mac_refresh import MacRefreshTimer
from cluster.leased.plan import LeasedPlan
from cluster.leased.router_updates import RouterUpdates
from hafw.base.frames import is_arp
from hafw.base.human import epoch_node
from hafw.kernel.device_list import index_of
from hafw.kernel.neighbours.budget import ArpBudget


class AnnouncementSender:
    """A sender of one group's announcements. `frames` has them by interface."""

    def __init__(self, frames: dict[str, list[bytes]], own_mac: Collection[str] = ()) -> None:
        others = {name: [frame for frame in frames[name] if not is_arp(frame)] for name in frames}
        self.arp = ArpSchedule(frames, own_mac)
        self._queue = AnnounceQueue(others)
        self._refresh = AnnounceQueue({name: others[name][:1] for name in others})
        self._sockets: dict[str, socket.socket] = {}
        self._bound: set[str] = set()

    @property
    def pending(self) -> bool:
        """Whether some frames of the current announcement or refresh have not been sent yet."""
        return self._queue.pending or self._refresh.pending

    def refresh(self) -> None:
        """Queue one frame for each interface, from which switches learn the virtual MAC's port."""
        self._refresh.start()

    def announce(self) -> int:
        """Start sending all frames but ARP, with a first batch unless one is in progress.

        Return the number of frames that were sent. This never blocks and never raises.
        """
        begun = self._queue.pending
        self._queue.start()
        return 0 if begun else self.send_batch()

    def send_batch(self) -> int:
        """Send the next batch of frames, and return how many of them the kernel accepted."""
        batch = self._queue.take() or self._refresh.take()
        return sum(self._send(ifname, frame) for ifname, frame in batch)

    def send_arp(self, budget: ArpBudget, now_ns: int) -> int:
        """Send the ARP frames that are due and fit, and return how many the kernel accepted."""
        sent = 0
        while (share := self.arp.due_share(now_ns)) and budget.take(share):
            sent += self._send(*self.arp.pop(now_ns))
        return sent

    def close(self) -> None:
        """Close the packet sockets."""
        self._bound.clear()
        while self._sockets:
            self._sockets.popitem()[1].close()

    def _send(self, ifname: str, frame: bytes) -> bool:
        """Send a frame. Return False if the gate is closed or the device is missing."""
        try:
            self._socket(ifname).send(frame)
        except OSError as error:
            if error.errno not in (errno.ENOBUFS, errno.EAGAIN, errno.ENETDOWN):
                # The device was recreated, so bind again. Closing the socket would wait for an
                # RCU grace period.
                self._bound.discard(ifname)
            return False
        return True

    def _socket(self, ifname: str) -> socket.socket:
        """Return the packet socket for a device, after creating and binding it if necessary."""
        if ifname not in self._bound:
            if not index_of(ifname):
                raise OSError(errno.ENODEV, ifname)
            if ifname not in self._sockets:
                kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
                self._sockets[ifname] = socket.socket(socket.AF_PACKET, kind, 0)
            self._sockets[ifname].bind((ifname, 0))  # With protocol 0 it never receives.
            self._bound.add(ifname)
        return self._sockets[ifname]


class Announcements:
    """The announcements, refreshes and router updates of all groups. `groups` are the core's."""

    def __init__(
        self,
        groups: Mapping[int, GroupCore],
        view: NodeView,
        budget: ArpBudget,
        executor: BlockingCallExecutor,
    ) -> None:
        self._groups = groups
        self._view = view
        self._budget = budget
        self._executor = executor
        self._refresh = MacRefreshTimer(view.params.announce_interval_ns)
        self._routers = RouterUpdates(executor)
        self._senders: dict[int, AnnouncementSender] = {}
        self._contents: dict[int, tuple[dict[str, list[bytes]], set[str]]] = {}
        self._locks: defaultdict[int, MacLock] = defaultdict(MacLock)
        self._holders: dict[int, int] = {}
        """The node that was last seen to hold each group."""
        self._bursts_ns: dict[int, int] = {}
        """When the latest burst began, for each group that this node announces."""
        self._arp_at_ns: int | None = None

    def use(self, plan: LeasedPlan, now_ns: int) -> None:
        """Take the frames of a plan. A holder announces them if they have changed."""
        self._routers.senders = plan.senders
        old = self._senders
        self._senders = {}
        for index, frames in plan.frames.items():
            own_mac = {by.interface for by in plan.senders if by.group == index and by.own_mac}
            if index in old and self._contents[index] == (frames, own_mac):
                self._senders[index] = old.pop(index)
                continue
            self._contents[index] = frames, own_mac
            sender = self._senders[index] = AnnouncementSender(frames, own_mac)
            if index in old:
                self._locks[index].on_burst(LOCK_NS + sender.arp.length_ns, now_ns)
                sender.arp.begin(now_ns + LOCK_NS, now_ns)
                self._arp_at_ns = now_ns
        for sender in old.values():
            self._executor.submit(sender.close)  # Each socket waits for an RCU grace period.

    def on_holder(self, index: int, holder: int, now_ns: int) -> None:
        """Note who holds a group. Another gateway's takeover may lock the MACs at its port."""
        if holder in (0, self._view.params.node_id) or index not in self._senders:
            return
        if holder != self._holders.get(index):
            self._holders[index] = holder
            self._locks[index].on_burst(self._senders[index].arp.length_ns, now_ns)

    def announce(self, index: int, now_ns: int) -> None:
        """Carry out the core's effect `Announce`."""
        sender = self._senders[index]
        timer = self._groups[index].announces
        sender.announce()
        if self._bursts_ns.get(index) == timer.started_ns:
            sender.arp.repeat(is_burst=timer.is_in_burst)
        else:
            self._bursts_ns[index] = timer.started_ns
            is_takeover = self._holders.get(index) != self._view.params.node_id
            self._holders[index] = self._view.params.node_id
            lock = self._locks[index]
            if is_takeover:
                self._note_reannouncement(index)
            is_recent = is_takeover and lock.is_set(now_ns)
            locked_ns = lock.on_burst(sender.arp.length_ns, now_ns)
            if not (is_takeover and self._is_orderly(index)):
                locked_ns = now_ns + LOCK_NS
            sender.arp.begin(locked_ns, now_ns, is_recent=is_recent, is_takeover=is_takeover)
        self._routers.ask(index, is_burst=timer.is_in_burst)
        self._refresh.start(now_ns)
        self._send_arp(now_ns)

    def deadline(self, first_ns: int, now_ns: int) -> int:
        """Return when `tick` must be called next, or `first_ns` if that is earlier."""
        if self._routers.is_pending or any(sender.pending for sender in self._senders.values()):
            first_ns = min(first_ns, now_ns + BATCH_GAP_NS)
        return self._refresh.deadline(min(first_ns, self._arp_at_ns or first_ns))

    def tick(self, now_ns: int) -> None:
        """Send what is due. That is one batch at most, for any number of groups."""
        if self._refresh.due(now_ns):
            for index, sender in self._senders.items():
                if self._is_held(index):
                    sender.refresh()
                    if sender.pending:
                        self._refresh.start(now_ns)
        for sender in self._senders.values():
            if sender.pending:
                sender.send_batch()
                break
        for index, frames, is_burst in self._routers.finished():
            if index in self._senders:
                self._senders[index].arp.add_router_updates(frames, now_ns, is_burst=is_burst)
                self._arp_at_ns = now_ns
        if self._arp_at_ns is not None and now_ns >= self._arp_at_ns:
            self._send_arp(now_ns)

    def close(self) -> None:
        """Close the sockets."""
        self._routers.close()
        for sender in self._senders.values():
            sender.close()

    def _is_held(self, index: int) -> bool:
        """Return True if this node has a group's lease."""
        group = self._groups.get(index)
        return group is not None and group.proposer.held is not None

    def _former_epoch(self, index: int) -> int:
        """Return the epoch from which this node has taken a group over."""
        group = self._groups[index]
        role = group.role
        return role.previous_epoch if role.epoch == group.proposer.active_epoch else role.epoch

    def _note_reannouncement(self, index: int) -> None:
        """Note the lock that a group's former holder has set by announcing the group again."""
        former = self._view.peers.get(epoch_node(self._former_epoch(index)))
        if former is not None and former.reannounced_ns is not None:
            length_ns = LOCK_NS + self._senders[index].arp.length_ns
            self._locks[index].on_burst(length_ns, former.reannounced_ns)

    def _is_orderly(self, index: int) -> bool:
        """Return True if a group's former holder has broadcast only when `MacLock` expects it.

        One that has failed may have had reasons which this node has not seen.
        """
        former_epoch = self._former_epoch(index)
        former = self._view.peers.get(epoch_node(former_epoch))
        is_released = self._groups[index].role.released_epoch >= former_epoch
        return is_released and former is not None and former.report.spares_arp

    def _send_arp(self, now_ns: int) -> None:
        """Send the ARP frames that the budget allows, and note when more can follow."""
        never_ns = 1 << 63
        next_ns = never_ns
        for index, sender in self._senders.items():
            if not self._is_held(index):
                sender.arp.stop()
            sender.send_arp(self._budget, now_ns)
            next_ns = sender.arp.deadline(next_ns, now_ns)
            if share := sender.arp.due_share(now_ns):
                next_ns = min(next_ns, now_ns + self._budget.delay_ns(share))
        self._arp_at_ns = None if next_ns == never_ns else next_ns
