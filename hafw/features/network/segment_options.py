"""Keep up what `proxy_arp`, the virtual source MAC and `own_mac` need on the segments. Shell.

This is not left to the set-up worker, because these things are lost in normal operation and must
be back at once, without a warning. The kernel deletes an interface's proxy entries when it loses
its carrier, and a bond may change its MAC with its active port. The programs of `own_mac` must
also know each address that the node gets. Only the worker removes them.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog

from cluster.gate.own_mac import NAMED_MAX, MacTranslation
from cluster.gate.source_mac import source_mac_repairs, wanted_source_macs
from hafw.base.conditions import Condition, hafwd
from hafw.base.durable import write_atomically
from hafw.base.errors import HafwError, StateError
from hafw.base.paths import NodePaths
from hafw.config.attraction import group_interfaces
from hafw.config.attraction.observed import FOLLOWED, LATE, STALE, Observation
from hafw.config.model import ClusterConfig
from hafw.features.network.named_macs import read_named_macs
from hafw.features.network.proxy_arp import proxy_repairs, wanted_proxies
from hafw.features.network.relayed_traffic import ARRIVED_POLLS, WARNING_POLLS, RelayWatch
from hafw.kernel.counters import ReceivedFrames, received_frames
from hafw.kernel.device_list import read_devices
from hafw.runtime.component import (
    WHEN_WOKEN,
    DevicesChecked,
    InterfacesChanged,
    LeasedPolled,
    NextPass,
    NodeEvent,
    OwnTablesChanged,
    Reconciler,
)

POLL_S = 4.0
REST_S = 0.05
"""The shortest pause between two passes, however often devices change."""
RESULTS_FILE = "own-mac-trials"
TRAFFIC_POLLS, TRAFFIC_FRAMES = 5, 50
"""A trial needs this many frames in the polls before the move. The self-test sends fewer."""


class SegmentOptions(Reconciler):
    """The component that maintains host routes, proxy entries and the programs that change MACs.

    If the configuration has none, one pass removes those of an earlier configuration. The trials
    of `own_mac` run here too, because they read the counters of its programs.
    """

    gateway_only = True

    def __init__(
        self, config: ClusterConfig, paths: NodePaths, log: structlog.stdlib.BoundLogger
    ) -> None:
        super().__init__()
        self._proxies = wanted_proxies(config, paths.node)
        self._source_macs = wanted_source_macs(config, paths.node)
        self._translation = MacTranslation(config, paths)
        self._trials = OwnMacTrials(config, paths.node, self._translation.relayed, paths.lib)
        self._paths = paths
        self._log = log
        self._error = ""
        self._done = False

    def on_event(self, event: NodeEvent) -> None:
        """Wake the loop if an interface or a set has changed, or the gate may have been set up."""
        if isinstance(event, InterfacesChanged | DevicesChecked) and not self._done:
            self.wake()
        if isinstance(event, OwnTablesChanged) and self._translation.wanted:
            self.wake()
        self._trials.on_event(event)

    def observations(self) -> list[Observation]:
        """Return whether the hosts have followed the last move on each segment in `own_mac`."""
        return self._trials.observations()

    def conditions(self) -> list[Condition]:
        """Return a failure if the kernel has refused something in the last pass."""
        return [hafwd.DEVICE_SETUP_FAILED(error=self._error)] if self._error else []

    async def reconcile(self) -> NextPass:
        """Add what is missing, and remove what is no longer configured."""
        if not (self._paths.bpf / "gate").exists():
            return NextPass(poll_s=POLL_S)  # The node is not prepared yet.
        try:
            error = await asyncio.to_thread(self.repair)
        except HafwError as unreadable:
            error = str(unreadable)
        if error and error != self._error:
            self._log.error("segment_options_failed", error=error)
        self._error = error
        self._done = not (error or self._proxies or self._source_macs or self._translation.wanted)
        return WHEN_WOKEN if self._done else NextPass(rest_s=REST_S, poll_s=POLL_S)

    def repair(self) -> str:
        """Carry out all repairs, even if some fail, and return the first error or "".

        Raises KernelError if the kernel's state cannot be read.
        """
        devices = read_devices()
        repaired = []
        errors = []
        for fault, carry_out in (
            *proxy_repairs(self._proxies, devices),
            *source_mac_repairs(self._paths, self._source_macs, devices),
        ):
            try:
                carry_out()
                repaired.append(fault)
            except HafwError as error:
                errors.append(f"{fault}: {error}")
        if self._translation.wanted:
            try:
                if (named := read_named_macs(NAMED_MAX)) is not None:
                    self._translation.withhold(named)
            except HafwError as error:
                errors.append(f"own_mac does not know the MACs of the policy: {error}")
        by_name = {device.name: device for device in devices}
        for parent, interface in self._translation.wanted.items():
            if parent not in by_name or interface.name not in by_name:
                continue  # The worker sets the segment up, after it has removed an earlier group.
            fault = f"own_mac is out of date on {parent}"
            try:
                if self._translation.update(by_name[parent], devices):
                    repaired.append(fault)
            except HafwError as error:
                errors.append(f"{fault}: {error}")
        if repaired:
            self._log.info("segment_options_set", faults=repaired[:8], count=len(repaired))
        return errors[0] if errors else ""


# ---- Remember whether the hosts of a segment in `own_mac` follow a move (ADR 0021) --------------
# Only the gateway that a group has left can tell, because outdated hosts keep sending to its MAC.
# Each departure is therefore a *trial*. Its result is stored, and only another trial replaces it.


class _Trial:
    """The observation of one segment around the moves of its group."""

    def __init__(self) -> None:
        self._totals: deque[int] = deque(maxlen=TRAFFIC_POLLS + 1)
        """The frames that the group's interface had received at the last polls as the holder."""
        self._polls: int | None = None
        """The polls since the group has left, or None if no trial runs."""
        self._had_traffic = False
        self._port_frames = 0

    def hold(self, frames: int) -> None:
        """Note a poll at which this gateway has the group."""
        self._totals.append(frames)
        self._polls = None

    def observe(self, *, has_relayed: bool, port_frames: int) -> str:
        """Note a poll at which another gateway has the group. Return the result, once known."""
        if self._totals:
            is_long_enough = len(self._totals) > TRAFFIC_POLLS
            frames = self._totals[-1] - self._totals[0]
            self._had_traffic = is_long_enough and frames >= TRAFFIC_FRAMES
            self._totals.clear()
            self._polls = 0
        port_works = port_frames != self._port_frames
        self._port_frames = port_frames
        if self._polls is None or not port_works:  # A dead port relays nothing either.
            return ""
        self._polls += 1
        if has_relayed and self._polls > ARRIVED_POLLS:
            self._polls = None
            return LATE
        if self._polls < WARNING_POLLS:
            return ""
        self._polls = None
        return FOLLOWED if self._had_traffic else ""


class OwnMacTrials(RelayWatch):
    """The component that judges the hosts after each move, and stores its results in `lib`."""

    def __init__(
        self,
        config: ClusterConfig,
        node: str,
        sent: Callable[[], Mapping[tuple[int, str], int]],
        lib: Path,
        received: Callable[[], Mapping[str, ReceivedFrames]] = received_frames,
    ) -> None:
        super().__init__(config, node, sent, lambda group: group.own_mac)
        self._received = received
        self._file = lib / RESULTS_FILE
        interfaces = group_interfaces(config, node)
        self._trials = {interface: _Trial() for interface in interfaces if interface.own_mac}
        self._stored: dict[str, str] = {}
        with suppress(OSError, UnicodeDecodeError, msgspec.MsgspecError):
            self._stored = msgspec.json.decode(self._file.read_bytes(), type=dict[str, str])
        self._results = {
            interface.segment: self._stored[interface.segment]
            for interface in self._trials
            if interface.segment in self._stored
        }
        """The last result on each segment. Only one group can use such a segment."""

    def on_event(self, event: NodeEvent) -> None:
        """Advance the trials on every tick, and store a new result."""
        if not (isinstance(event, LeasedPolled) and event.status):
            return
        super().on_event(event)
        if self._trials:
            self._advance()
        if self._results != self._stored:
            with suppress(StateError):  # The next tick tries again.
                write_atomically(self._file, msgspec.json.encode(self._results), mode=0o600)
                self._stored = dict(self._results)

    def observations(self) -> list[Observation]:
        """Return the result of each segment that has one."""
        return [
            Observation(interface.group, hosts={interface.segment: result})
            for interface in self._trials
            if (result := self._results.get(interface.segment))
        ]

    def _advance(self) -> None:
        """Pass the counters to each trial. Only hosts that have followed undo `STALE`."""
        received = self._received()
        nothing = ReceivedFrames(0, 0)
        for interface, trial in self._trials.items():
            relaying = self._relaying[interface.group_index, interface.segment]
            result = ""
            if relaying.holder == self._node:
                trial.hold(received.get(interface.name, nothing).unicast)
            elif relaying.holder:
                port_frames = received.get(interface.parent, nothing).total
                result = trial.observe(
                    has_relayed=not relaying.idle_polls, port_frames=port_frames
                )
            was_stale = self._results.get(interface.segment) == STALE
            if relaying.polls >= WARNING_POLLS or (was_stale and result == LATE):
                result = STALE
            if result:
                self._results[interface.segment] = result
