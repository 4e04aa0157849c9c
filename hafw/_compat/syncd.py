"""Adapters for the released classes of hafw-syncd."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from sync.conntrack.dumper import Dumper
from sync.groups import follower
from sync.groups.delta_processor import StoppedAtNewerEpoch
from sync.groups.replica import Superseded
from sync.peers.inbox import Incoming

INSTRUCTION_BYTES = 8
"""The size of a classic BPF instruction, `struct sock_filter`."""


@dataclass(frozen=True, slots=True)
class FollowerPorts:
    """The callbacks of a `Follower`. `superseded` must update the group's epoch."""

    superseded: Callable[[Superseded], None]
    start_sweep: Callable[[int], Dumper]
    clock_ns: Callable[[], int]


class Follower(follower.Follower):
    """A follower that also takes its callbacks as `ports`, and then reports newer epochs there."""

    def __init__(self, *, ports: FollowerPorts | None = None, **arguments: Any) -> None:
        if ports is not None:
            arguments |= {"start_sweep": ports.start_sweep, "clock_ns": ports.clock_ns}
        super().__init__(**arguments)
        self._ports = ports

    def on_incoming(self, item: Incoming, *, now: float) -> StoppedAtNewerEpoch | None:
        stopped = super().on_incoming(item, now=now)
        while stopped is not None and self._ports is not None:
            self._ports.superseded(stopped.newer)
            previous, stopped = stopped, super().on_incoming(stopped.rest, now=now)
            if stopped == previous:
                break  # The callback has not updated the epoch.
        return stopped
