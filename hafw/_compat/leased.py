"""Adapters for the released classes and functions of hafw-leased."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from cluster.blocking_calls import BlockingCallExecutor
from cluster.gate import watch
from cluster.gate.deadlines import GateWriter
from cluster.lease.candidacy import best_first
from cluster.lease.events import OwnFaults
from cluster.lease.wire import Beat
from cluster.leased.old_heartbeats import from_old_form
from cluster.leased.realtime import RealtimeSetup, enter_realtime
from hafw._compat.arguments import ReleasedFields, with_arguments
from hafw.ipc import local_socket
from hafw.kernel import netlink, rtnetlink, uapi
from hafw.paths import NodePaths


@dataclass(frozen=True, slots=True)
class LinkSeen:
    """An interface as one rtnetlink message describes it. `gone` means that it was deleted."""

    index: int
    name: str
    carries: bool
    gone: bool = False


def parse_links(buffer: bytes) -> tuple[list[LinkSeen], bool]:
    """Return the interfaces in one rtnetlink datagram, and whether a dump ends in it."""
    seen, ended = rtnetlink.parse_interface_datagram(buffer)
    links = [message for message in seen if isinstance(message, rtnetlink.LinkMessage)]
    return [LinkSeen(link.index, link.name, link.carries, link.gone) for link in links], ended


class CarrierWatch:
    """A watch on the carrier of segments, given as segment name -> interface name.

    `socket` becomes readable when an interface changes. Use the watch in the network namespace in
    which it was made."""

    def __init__(self, devices: Mapping[str, str]) -> None:
        self._devices = dict(devices)
        self._reported: frozenset[str] | None = None
        self.socket = netlink.open_socket(uapi.NETLINK_ROUTE, [uapi.RTNLGRP_LINK], timeout_s=0)

    @property
    def behind(self) -> bool:
        """Whether `take` is due although the socket is not readable."""
        return self._reported is None

    def take(self) -> frozenset[str] | None:
        """Return the segments without carrier, or None if they are the same as last time."""
        list(netlink.notifications(self.socket, 1))
        answers = netlink.dump(
            uapi.NETLINK_ROUTE, uapi.RTM_GETLINK, rtnetlink.link_header(), "links"
        )
        links = [link for _, body in answers if (link := rtnetlink.parse_link(body))]
        carrying = {link.name for link in links if link.carries}
        down = frozenset(name for name, device in self._devices.items() if device not in carrying)
        if down == self._reported:
            return None
        self._reported = down
        return down

    def close(self) -> None:
        """Close the netlink socket."""
        self.socket.close()


class GateWatch(watch.GateWatch):
    """A gate watch that asks the kernel in the calling thread unless it is given `errands`."""

    def __init__(
        self,
        paths: NodePaths,
        writer: GateWriter,
        devices: Sequence[tuple[int, str]],
        errands: BlockingCallExecutor | None = None,
    ) -> None:
        super().__init__(paths, writer, devices, errands or BlockingCallExecutor())

    look = watch.GateWatch.poll


class LocalSocket(local_socket.LocalSocket[bytes]):
    """A Unix datagram socket whose `receive` returns the datagrams undecoded."""

    def __init__(self, path: Path, counters: Counter[str]) -> None:
        super().__init__(path, bytes, counters)


class SegmentsDown(OwnFaults, frozen=True, metaclass=ReleasedFields):
    """The event that these segments have no carrier and these upstream checks fail."""

    released = with_arguments(OwnFaults, "names=dead unanswered")

    @property
    def names(self) -> frozenset[str]:
        """The segments without carrier."""
        return self.dead


def make_realtime(cpu: int) -> RealtimeSetup:
    """Apply the real-time settings to this thread, and return the alarms as sentences."""
    setup = enter_realtime(cpu)
    return msgspec.structs.replace(setup, alarms=tuple(map(str, setup.alarms)))


def be_ordinary() -> None:
    """Give the calling thread the normal scheduling class."""
    os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))


def advertised_routes(beat: Beat) -> frozenset[int]:
    """Return the address families in which a heartbeat of either form reports a default route."""
    return beat.report.routes or from_old_form(beat, sender=-1)[0].report.routes


def rank(
    node: int,
    order: tuple[int, ...],
    *,
    alive: Collection[int],
    synced: Collection[int],
    last: Collection[int] = (),
    sound: Collection[int] = (),
    damped: Collection[int] = (),
    costs: Mapping[int, int] | None = None,
) -> int | None:
    """Return the 0-based rank of `node` among the live candidates, or None if it is none."""
    if node not in order:
        return None
    present = [candidate for candidate in order if candidate == node or candidate in alive]
    costs = costs or {candidate: candidate not in sound for candidate in present}
    return best_first(present, synced=synced, last=last, damped=damped, costs=costs).index(node)
