"""Listen on the segments for other hosts with a group's VRID, virtual MAC or VIP. Shell.

This has nothing to do with replication. It runs in hafw-syncd because that daemon has given up
root, knows the roles, and is not the lease loop (ADR 0033). The sockets never wake the daemon:
it reads a bounded number of frames once a second, and the kernel drops what does not fit.
"""

from __future__ import annotations

import errno
import select
import socket
import threading
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress

from hafw.base.conditions import Condition, syncd
from hafw.config.model import ClusterConfig
from hafw.kernel import netlink, uapi
from hafw.kernel.claims import (
    ADVERTISEMENT_MACS,
    FRAME_BYTES,
    Address,
    parse_claim,
)
from hafw.kernel.conflicts import ConflictDetector, Probe
from hafw.kernel.device_list import index_of, mac_of
from hafw.kernel.neighbours.budget import TakeFrames, unlimited
from hafw.kernel.rtnetlink import lookup_route
from hafw.kernel.socket_filter import attach_filter
from hafw.kernel.tap import bind_tap, open_tap

TAPS_MAX, FRAMES_MAX = 4, 48
"""How many taps one poll reads, and how many frames from each. Busy taps take turns."""


def is_local(address: Address) -> bool:
    """Return True if this machine has the address. Never blocks."""
    with suppress(OSError), netlink.open_socket(uapi.NETLINK_ROUTE, timeout_s=0) as sock:
        return lookup_route(sock, address.packed).kind == uapi.RTN_LOCAL
    return False


class ConflictListener:
    """A tap on each segment with VIPs, and the detector that judges what the taps receive."""

    def __init__(
        self, config: ClusterConfig, node_name: str, take: TakeFrames = unlimited
    ) -> None:
        self._take = take
        self._detector = ConflictDetector(config, node_name, is_local, mac_of, self._take)
        self._filters = self._detector.filters()
        self._taps: dict[str, socket.socket] = {}
        self._devices: dict[int, str] = {}
        """The interface of each tap, by file descriptor."""
        self._unbound = set(self._filters)
        self._errors: dict[str, str] = {}
        self._readable = select.epoll()
        self.counters: Counter[str] = Counter()

    def use(self, config: ClusterConfig, node_name: str) -> None:
        """Judge by another configuration from now on. Conflicts that last are found again.

        Closing a tap takes tens of milliseconds, so taps are kept, or closed in a thread.
        """
        self._detector = ConflictDetector(config, node_name, is_local, mac_of, self._take)
        before = self._filters
        self._filters = self._detector.filters()
        for device, tap in list(self._taps.items()):
            with suppress(OSError, KeyError):
                if self._filters[device] != before[device]:
                    attach_filter(tap, self._filters[device])
                continue
            self._readable.unregister(tap)
            del self._taps[device], self._devices[tap.fileno()]
            threading.Thread(target=tap.close, name="close-tap", daemon=True).start()
        self._unbound = {
            device
            for device in self._filters
            if device in self._unbound or device not in self._taps
        }
        self._errors.clear()

    def close(self) -> None:
        """Close the taps."""
        self._readable.close()
        for tap in self._taps.values():
            tap.close()

    def conditions(self) -> list[Condition]:
        """Return the conflicts, and a warning if the kernel has refused a tap."""
        refused = [
            syncd.CONFLICTS_NOT_DETECTED(interface=device, error=error)
            for device, error in self._errors.items()
        ]
        return self._detector.conditions() + refused[:1]

    def settle_again(self, group: int) -> None:
        """Treat a group as just taken over, from the next poll on."""
        self._detector.settle_again(group)

    def poll(self, held: Mapping[int, int], *, now: float) -> None:
        """Read the waiting frames and send the probes that are due. Call it once a second.

        `held` maps the index of each group that is ACTIVE on this node to its epoch.
        """
        probes = self._detector.tick(held, now=now)
        for device in self._detector.taps_to_empty() & self._taps.keys():
            self._read(device, now)
        for descriptor, _ in self._readable.poll(0, TAPS_MAX):
            self._read(self._devices[descriptor], now)
        self._unbound = {device for device in self._unbound if not self._bind(device)}
        for probe in probes:
            self._send(probe)

    def _bind(self, device: str) -> bool:
        """Bind an interface's tap, which is opened if necessary. Return True on success."""
        self._errors.pop(device, None)
        try:
            if device not in self._taps:
                tap = self._taps[device] = open_tap(self._filters[device])
                self._devices[tap.fileno()] = device
                self._readable.register(tap, select.EPOLLIN)
            return bind_tap(self._taps[device], device, ADVERTISEMENT_MACS)
        except OSError as error:
            if error.errno != errno.ENODEV:
                self._errors[device] = error.strerror or str(error)
            return False

    def _read(self, device: str, now: float) -> None:
        """Pass the claims that wait in an interface's tap to the detector."""
        for _ in range(FRAMES_MAX):
            try:
                frame, (_, _, packet_type, _, _) = self._taps[device].recvfrom(FRAME_BYTES)
            except BlockingIOError:
                return
            except OSError:  # The interface went down, and may come back as a new one.
                self._unbound.add(device)
                return
            if self._detector.judged and (claim := parse_claim(frame)):
                self.counters["conflict_frames_read"] += 1
                overheard = packet_type == socket.PACKET_OTHERHOST
                self._detector.on_claim(device, claim, overheard=overheard, now=now)

    def _send(self, probe: Probe) -> None:
        """Send a probe, unless its interface is missing. hafwd reports that."""
        name = probe.interface.name
        parent = probe.interface.parent
        if parent not in self._unbound and index_of(name):
            try:
                self._taps[parent].sendto(probe.frame, (name, int.from_bytes(probe.frame[12:14])))
            except OSError:  # The gate is closed, or the interface is down.
                self.counters["conflict_probes_unsent"] += 1
