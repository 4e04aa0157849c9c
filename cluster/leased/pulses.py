"""Let the native loop wait in the place of `select`, while there is a standing order. Shell."""

from __future__ import annotations

import time
from collections.abc import Sequence

from cluster.gate.deadlines import GateWriter
from cluster.lease.core import LeaseCore
from cluster.lease.events import NS_PER_MS, PulseSettings
from cluster.lease.steady import IS_BUILT
from cluster.leased.heartbeat_paths import PathPlan
from cluster.leased.meters import DelayMeter
from cluster.leased.realtime import read_skew_ns
from cluster.leased.sockets import LinkSockets
from hafw.base.ipc.local_socket import LocalSocket
from hafw.base.ipc.messages import LeasedMessage, SyncBeacon, encode

if IS_BUILT:
    from cluster.native._pulses import PulseLoop

REST_HEARTBEAT_NS = 500 * NS_PER_MS
"""The interval of heartbeats at rest. hafw-syncd must be told its role at least once a second."""
CALM_NS = 1000 * NS_PER_MS
LINKS_MAX = 8
"""The most links that the native code can watch."""


def pulse_settings(key: bytes, paths: Sequence[PathPlan]) -> PulseSettings | None:
    """Return the settings for pulses over the links among `paths`, or None if impossible."""
    if not IS_BUILT or sum(path.link for path in paths) > LINKS_MAX:
        return None
    links: dict[int, int] = {}
    for number, path in enumerate(path for path in paths if path.link):
        for node in path.peers:
            links[node] = links.get(node, 0) | 1 << number
    return PulseSettings(key, links, REST_HEARTBEAT_NS, CALM_NS)


class PulseWaiter:
    """The connection between the native loop and the daemon's sockets, gate and statistics."""

    def __init__(
        self,
        core: LeaseCore,
        links: LinkSockets,
        local: LocalSocket[LeasedMessage],
        gate: GateWriter | None,
        delay: DelayMeter,
    ) -> None:
        self._steady = core.steady
        self._view = core.view
        self._stalls = core.stalls
        self._links = links
        self._local = local
        self._gate = gate
        self._delay = delay

    def wait(
        self, readers: list[int], until_ns: int, slew_ns: int
    ) -> tuple[list[int], list[tuple[LeasedMessage, str]]]:
        """Wait for input that the core must see, for `until_ns`, or for the end of the rest.

        The wait also ends when the clock has been slewed by `slew_ns`.
        Return the ready descriptors, and the local messages that have been read already.
        """
        steady = self._steady
        local = self._local.socket.fileno()
        links = self._links.link_fds()
        assert steady.renewer is not None
        gates = [] if self._gate is None else self._gate.deadline_cells(steady.held_until())
        trusted = self._view.multicast_only()
        targets = {
            recipient: self._links.pulse_targets(trusted, recipient)
            for recipient in (0, *self._view.peers)
        }
        loop = PulseLoop(steady.renewer, links, [*{local, *readers} - {*links}], targets, gates)
        loop.expect_skew(read_skew_ns(), slew_ns)
        messages: list[tuple[LeasedMessage, str]] = []
        try:
            while not messages:
                ready = self._run(loop, until_ns)
                now_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
                if ready != [local] or now_ns >= steady.deadline(until_ns):
                    break
                for message, sender in self._local.receive():
                    if messages or not (
                        isinstance(message, SyncBeacon) and steady.take_beacon(message, now_ns)
                    ):
                        messages.append((message, sender))
        finally:
            gates.clear()  # The gate cannot be unmapped while a traceback refers to its memory.
        for delay_ns in loop.delays_ns:
            self._delay.add(delay_ns, now_ns)
        if steady.rests and loop.delays_ns:  # A voter's late answers would hide its stall.
            self._stalls.on_gap(max(loop.delays_ns) + steady.renewer.interval_ns, now_ns)
        if loop.send_errors:
            self._view.counters["send_errors"] += loop.send_errors
        return ready, messages

    def _run(self, loop: PulseLoop, until_ns: int) -> list[int]:
        """Run the native loop. At rest, it also consumes the repeats of hafw-syncd's beacon."""
        view = self._view
        rests = self._steady.rests
        if not rests or not view.params.gateway or view.beacon is None:
            return loop.wait(until_ns, rests)
        local = self._local.socket.fileno()
        loop.expect_beacon(local, encode(view.beacon), view.beacon_ns, view.beacon_lifetime_ns())
        ready = loop.wait(until_ns, rests)
        view.on_beacon(view.beacon, loop.beacon_ns)
        return ready
