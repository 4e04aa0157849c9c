"""Adapters for the released classes and functions of hafw-leased."""

from __future__ import annotations

import os
import socket
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from cluster.errands import Errands
from cluster.gate import watch
from cluster.gate.deadlines import GateWriter
from cluster.lease.events import OwnFaults
from cluster.machine import rtnetlink
from hafw import local_socket
from hafw.kernel.netlink import dump, message
from hafw.paths import NodePaths

_RTMGRP_LINK, _RTM_GETLINK = 1, 18
_DRAIN_MAX = 64
"""The number of notifications that one call of `CarrierWatch.take` reads at most."""


@dataclass(frozen=True, slots=True)
class LinkSeen:
    """An interface as one rtnetlink message describes it. `gone` means that it was deleted."""

    index: int
    name: str
    carries: bool
    gone: bool = False


def parse_links(buffer: bytes) -> tuple[list[LinkSeen], bool]:
    """Return the interfaces in one rtnetlink datagram, and whether a dump ends in it."""
    seen, ended = rtnetlink.parse(buffer)
    links = [one for one in seen if isinstance(one, rtnetlink.LinkSeen)]
    return [LinkSeen(one.index, one.name, one.carries, one.gone) for one in links], ended


class CarrierWatch:
    """A watch on the carrier of segments, given as segment name -> interface name.

    `socket` becomes readable when an interface changes. Use the watch in the network namespace in
    which it was made."""

    def __init__(self, devices: Mapping[str, str]) -> None:
        self._devices = dict(devices)
        self._reported: frozenset[str] | None = None
        self.socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
        self.socket.bind((0, _RTMGRP_LINK))
        self.socket.setblocking(False)

    @property
    def behind(self) -> bool:
        """Whether `take` is due although the socket is not readable."""
        return self._reported is None

    def take(self) -> frozenset[str] | None:
        """Return the segments without carrier, or None if they are the same as last time."""
        with suppress(OSError):  # The queue is empty, or it has overflowed.
            for _ in range(_DRAIN_MAX):
                self.socket.recv(1)
        answers = dump(socket.NETLINK_ROUTE, _RTM_GETLINK, bytes(16), "links")
        links = [link for kind, body in answers for link in parse_links(message(kind, 0, body))[0]]
        carrying = {link.name for link in links if link.carries}
        down = frozenset(name for name, device in self._devices.items() if device not in carrying)
        if down == self._reported:
            return None
        self._reported = down
        return down

    def close(self) -> None:
        self.socket.close()


class GateWatch(watch.GateWatch):
    """A gate watch that asks the kernel in the calling thread unless it is given `errands`."""

    def __init__(
        self,
        paths: NodePaths,
        writer: GateWriter,
        devices: Sequence[tuple[int, str]],
        errands: Errands | None = None,
    ) -> None:
        super().__init__(paths, writer, devices, errands or Errands())


class LocalSocket(local_socket.LocalSocket[bytes]):
    """A Unix datagram socket whose `receive` returns the datagrams undecoded."""

    def __init__(self, path: Path, counters: Counter[str]) -> None:
        super().__init__(path, bytes, counters)


def SegmentsDown(  # noqa: N802  (released as a class)
    names: frozenset[str], unanswered: frozenset[tuple[int, str]] = frozenset()
) -> OwnFaults:
    """Build the event that these segments have no carrier and these upstream checks fail."""
    return OwnFaults(dead=names, unanswered=unanswered)


def be_ordinary() -> None:
    """Give the calling thread the normal scheduling class."""
    os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
