"""Decide when a holder sends the ARP frames of its announcements (ADR 0032). Pure.

Most switches learn a MAC's new port from any frame, so a takeover sends them RARP, on all segments
at once. Gratuitous ARP follows as fast as the gateway's budget allows, one frame for each
interface first.

An Open vSwitch bond in the mode balance-slb moves a MAC away from a guest only for a broadcast
gratuitous ARP, and not within 5 s after that guest's own last one (its manual, "SLB Bonding"). A
holder therefore broadcasts only after a takeover. At rest it sends to the all-hosts multicast
address, which sets no *lock*.

The switch goes on dropping frames that equal one which has met the lock. If its predecessor may
have left a lock, a holder therefore keeps its gratuitous replies until that has ended. After a
recent takeover, it also announces addresses that the switch has never seen.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import zip_longest

from cluster.lease.move_budget import LOCK_NS
from hafw.base.frames import (
    ARP_MARK,
    ARP_OPERATION,
    ARP_REPLY,
    ARP_SENDER,
    is_arp,
    request_frame,
    unused_address,
)
from hafw.kernel.neighbours.budget import Share

_SECOND_NS = 1_000_000_000
REPEAT_NS = _SECOND_NS // 4
"""When each interface's first frame is repeated, in case it was lost."""
REST_GAP_NS = _SECOND_NS // 2
"""The time between two frames at rest, which leaves the other routine senders their turn."""
TAKEOVER_FRAMES = Share.TAKEOVER - Share.URGENT
_ALL_HOSTS = bytes.fromhex("01005e000001")

Frame = tuple[str, bytes]
"""An interface, and a frame to send on it."""


def burst_length_ns(frames: Mapping[str, Sequence[bytes]]) -> int:
    """Return how long the ARP of a group's announcements takes, unless others use the budget."""
    count = sum(is_arp(frame) for of_interface in frames.values() for frame in of_interface)
    return REPEAT_NS + count * _SECOND_NS // Share.ROUTINE


class MacLock:
    """The time until which a switch may keep a group's MACs at the last holder's port.

    Every gateway sees the same takeovers, and a holder reports its other bursts in its heartbeats.
    """

    def __init__(self) -> None:
        self._until_ns: int | None = None

    def is_set(self, now_ns: int) -> bool:
        """Return True if a burst is known to be recent."""
        return self._until_ns is not None and now_ns < self._until_ns

    def on_burst(self, length_ns: int, now_ns: int) -> int:
        """Note that a gateway begins to announce. Return until when an earlier lock may last."""
        locked_ns = now_ns + LOCK_NS
        if self._until_ns is not None:
            locked_ns = min(locked_ns, self._until_ns)
        last_ns = max(now_ns, locked_ns) + length_ns
        self._until_ns = max(self._until_ns or 0, last_ns + LOCK_NS)
        return locked_ns


class ArpSchedule:
    """One group's waiting ARP frames. On the interfaces in `own_mac`, no MAC changes its port."""

    def __init__(self, frames: Mapping[str, Sequence[bytes]], own_mac: Collection[str]) -> None:
        arp = [[(port, frame) for frame in of if is_arp(frame)] for port, of in frames.items()]
        every = [frame for turn in zip_longest(*arp) for frame in turn if frame]
        requests = [frame for frame in every if frame[1][ARP_OPERATION + 1] != ARP_REPLY]
        self._firsts = [frames[0] for frames in arp if frames]
        self._requests = requests[len(self._firsts) :]
        replies = [frame for frame in every if frame[1][ARP_OPERATION + 1] == ARP_REPLY]
        self._replies = [frame for frame in replies if frame[0] in own_mac]
        self._late_replies = [frame for frame in replies if frame[0] not in own_mac]
        self._macs = {port: frame[6:12] for port, frame in self._firsts if port not in own_mac}
        self._of_own_mac = [frame for frame in requests if frame[0] in own_mac]
        self._at_rest = [frame for frame in every if frame[0] in own_mac]
        for port, frame in requests:
            if port not in own_mac and any(frame[ARP_SENDER:ARP_MARK]):
                self._at_rest.append((port, _ALL_HOSTS + frame[6:]))
        self.length_ns = burst_length_ns(frames)
        self._first_queue: deque[Frame] = deque()
        self._urgent_queue: deque[Frame] = deque()
        self._routine_queue: deque[Frame] = deque()
        self._rest_queue: deque[Frame] = deque()
        self._repeat_ns: int | None = None
        self._replies_ns: int | None = None
        self._is_locked = False
        self._unlocks_ns: deque[int] = deque()
        self._takeover_frames = 0
        self._rest_at_ns = 0
        self._routers_at_ns = 0

    def begin(
        self,
        locked_until_ns: int,
        now_ns: int,
        *,
        is_recent: bool = False,
        is_takeover: bool = True,
    ) -> None:
        """Start a burst. `is_recent` is True if a lock is known, and not just possible.

        A holder also announces when a peer returns. The kernel's replies to that peer then need
        the room that a takeover may use.
        """
        is_idle = not self._first_queue and self._replies_ns is None and self._repeat_ns is None
        self._takeover_frames = TAKEOVER_FRAMES if is_idle and is_takeover else 0
        _add(self._first_queue, self._firsts)
        _add(self._urgent_queue, self._requests)
        _add(self._routine_queue, self._replies)
        self._repeat_ns = now_ns + REPEAT_NS
        self._replies_ns = max(locked_until_ns, self._replies_ns or now_ns)
        self._is_locked = self._replies_ns > now_ns
        if is_recent:
            self._unlocks_ns = deque((locked_until_ns - _SECOND_NS, locked_until_ns))
        self._routers_at_ns = now_ns

    def repeat(self, *, is_burst: bool) -> None:
        """Queue a further announcement. Only the hosts behind `own_mac` need one soon."""
        if is_burst:
            _add(self._routine_queue, self._of_own_mac)
        else:
            _add(self._rest_queue, self._at_rest)

    def add_router_updates(self, frames: Iterable[Frame], now_ns: int, *, is_burst: bool) -> None:
        """Queue the requests that update routers, at most once a second."""
        if now_ns >= self._routers_at_ns:
            self._routers_at_ns = now_ns + _SECOND_NS
            _add(self._urgent_queue if is_burst else self._rest_queue, frames)

    def stop(self) -> None:
        """Drop all frames, because the node no longer holds the group."""
        self._repeat_ns = None
        self._replies_ns = None
        self._unlocks_ns.clear()
        for queue, _ in self._queues():
            queue.clear()

    def due_share(self, now_ns: int) -> Share | None:
        """Return the share of the budget for the frame that `pop` would return, if one is due."""
        self._queue_due(now_ns)
        for queue, share in self._queues():
            if queue and (queue is not self._rest_queue or now_ns >= self._rest_at_ns):
                return share
        return None

    def pop(self, now_ns: int) -> Frame:
        """Return the next frame, after `due_share` has found one."""
        queue = next(queue for queue, _ in self._queues() if queue)
        self._takeover_frames = max(0, self._takeover_frames - 1)
        if queue is self._rest_queue:
            self._rest_at_ns = now_ns + REST_GAP_NS
        return queue.popleft()

    def deadline(self, first_ns: int, now_ns: int) -> int:
        """Return when more frames become due, or `first_ns` if that is earlier."""
        for at_ns in (self._repeat_ns, self._replies_ns, *self._unlocks_ns):
            if at_ns is not None:
                first_ns = min(first_ns, at_ns)
        if self._rest_queue and now_ns < self._rest_at_ns:
            first_ns = min(first_ns, self._rest_at_ns)
        return first_ns

    def _queue_due(self, now_ns: int) -> None:
        """Queue the later frames of a burst whose time has come."""
        if self._repeat_ns is not None and now_ns >= self._repeat_ns:
            self._repeat_ns = None
            if not self._first_queue:  # A long queue would only be sent twice.
                _add(self._first_queue, self._firsts)
        if self._unlocks_ns and now_ns >= self._unlocks_ns[0]:
            address = unused_address(self._unlocks_ns.popleft() // REPEAT_NS)
            if not (self._unlocks_ns and self._first_queue):
                self._first_queue += (
                    (port, request_frame(mac, address, address))
                    for port, mac in self._macs.items()
                )
        if self._replies_ns is not None and now_ns >= self._replies_ns:
            self._replies_ns = None
            urgent = len(self._macs) if self._is_locked else 0
            _add(self._urgent_queue, self._late_replies[:urgent])
            _add(self._routine_queue, self._late_replies[urgent:])

    def _queues(self) -> tuple[tuple[deque[Frame], Share], ...]:
        """Return the queues with their shares, the most urgent first."""
        return (
            (self._first_queue, Share.TAKEOVER if self._takeover_frames else Share.URGENT),
            (self._urgent_queue, Share.URGENT),
            (self._routine_queue, Share.ROUTINE),
            (self._rest_queue, Share.ROUTINE),
        )


def _add(queue: deque[Frame], frames: Iterable[Frame]) -> None:
    """Append the frames that do not wait already, so that a repeat cannot starve the last ones."""
    waiting = set(queue)
    queue.extend(frame for frame in frames if frame not in waiting)
