"""Notice that no upstream server answers dnsmasq, without sending anything. Shell.

At rest, a tap receives only the servers' SERVFAIL and REFUSED, which are no answers. It looks at
all queries and responses after one of those, or after a query has waited for a tick: dnsmasq
keeps a socket for each query until the answer comes. The first answer ends that. dnsmasq's own
statistics (`servers.bind`) count neither answers nor names.
"""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

from hafw.base.conditions import Condition, units
from hafw.config.model import ClusterConfig
from hafw.features.services.dhcp_file import processes_named
from hafw.features.services.upstream_check import (
    FAILURES,
    LAYOUTS,
    RCODE_AT,
    Server,
    Silence,
    asked_name,
    is_exchanged_with,
    is_failure,
)
from hafw.kernel.socket_filter import Line, Op, assemble, attach_filter
from hafw.kernel.tap import open_global_tap, take_outgoing
from hafw.runtime.component import (
    ON_TICK,
    WHEN_WOKEN,
    LeasedPolled,
    LinesChanged,
    NextPass,
    NodeEvent,
    Reconciler,
)

SEARCH_S = 30.0
"""How often dnsmasq's processes are looked up, while those that were found still run."""
_PACKETS_MAX = 512
_PACKET_BYTES = 320


class UpstreamWatch(Reconciler):
    """The component that reports a dnsmasq whose queries all go unanswered.

    That is no fault for hafw-leased, because another gateway would ask the same servers.
    """

    gateway_only = True

    def __init__(
        self, config: ClusterConfig, name: str, servers: Callable[[], frozenset[Server]]
    ) -> None:
        super().__init__()
        self._name = name
        self._groups = config.service_groups(config.services[name])
        self._indexes = {config.groups[group].index for group in self._groups}
        self._find_servers = servers
        self._servers: frozenset[Server] = frozenset()
        self._is_active = False
        self._processes: list[Path] = []
        self._search_at = 0.0
        self._files: set[str] = set()
        self._new_files: set[str] = set()
        self._tap: socket.socket | None = None
        self._is_suspicious = False
        self._silence = Silence(now=0.0)

    def on_event(self, event: NodeEvent) -> None:
        """Follow the gateway's role. What was seen on a line that has changed no longer counts."""
        if isinstance(event, LinesChanged):
            self._silence = Silence(now=time.monotonic())
        elif isinstance(event, LeasedPolled) and event.status:
            active = {group.group for group in event.status.groups if group.active}
            is_active = bool(active & self._indexes)
            if is_active != self._is_active:
                self._is_active = is_active
                self._search_at = 0.0
                self.wake()

    def conditions(self) -> list[Condition]:
        """Return the failure while it lasts."""
        if self._is_suspicious and self._silence.has_failed:
            return [units.NAME_SERVERS_SILENT(service=self._name, groups=self._groups)]
        return []

    async def reconcile(self) -> NextPass:
        """Read the tap, and let it see everything while queries fail or wait."""
        now = time.monotonic()
        servers = self._find_servers() if self._is_active else frozenset()
        if self._tap and servers != self._servers:
            await asyncio.to_thread(self.close)  # Closing waits for an RCU grace period.
        self._servers = servers
        if servers and not self._tap:
            program = _filter(servers, only_failures=True)
            self._tap = open_global_tap(program, kind=socket.SOCK_DGRAM)
        if self._tap and self._is_suspicious:
            if not self._is_still_silent(self._tap, now):
                self._set_suspicious(self._tap, is_suspicious=False)
        elif self._tap and (self._has_seen_failure(self._tap) or self._has_waiting_query(now)):
            self._silence = Silence(now=now)
            self._set_suspicious(self._tap, is_suspicious=True)
        return ON_TICK if self._is_active else WHEN_WOKEN

    def close(self) -> None:
        """Close the tap."""
        tap = self._tap
        self._tap = None
        self._is_suspicious = False
        if tap:
            tap.close()

    def _set_suspicious(self, tap: socket.socket, *, is_suspicious: bool) -> None:
        """Let the tap receive all queries and responses, or only failures. Raises OSError."""
        attach_filter(tap, _filter(self._servers, only_failures=not is_suspicious))
        take_outgoing(tap, is_wanted=is_suspicious)
        self._is_suspicious = is_suspicious

    def _has_seen_failure(self, tap: socket.socket) -> bool:
        """Empty the tap, and return True if a server has sent SERVFAIL or REFUSED."""
        has_failed = False
        with suppress(BlockingIOError):
            for _ in range(_PACKETS_MAX):
                packet = tap.recv(_PACKET_BYTES)
                if is_exchanged_with(self._servers, packet, is_sent=False):
                    has_failed |= is_failure(packet)
        return has_failed

    def _has_waiting_query(self, now: float) -> bool:
        """Return True if dnsmasq still has a socket that was new at the last call."""
        if now >= self._search_at or not self._processes:
            self._processes = list(processes_named("dnsmasq"))
            self._search_at = now + SEARCH_S
        files = set()
        for process in self._processes:
            try:
                for descriptor in os.listdir(process / "fd"):
                    with suppress(FileNotFoundError):
                        files.add(os.readlink(f"{process}/fd/{descriptor}"))
            except OSError:
                self._search_at = now
        is_waiting = not files.isdisjoint(self._new_files)
        self._new_files = files - self._files
        self._files = files
        return is_waiting

    def _is_still_silent(self, tap: socket.socket, now: float) -> bool:
        """Read the tap, and return False if a server has answered or nobody asks any more."""
        names = set()
        with suppress(BlockingIOError):
            for _ in range(_PACKETS_MAX):
                packet, (_, _, kind, *_) = tap.recvfrom(_PACKET_BYTES)
                is_sent = kind == socket.PACKET_OUTGOING
                if not is_exchanged_with(self._servers, packet, is_sent=is_sent):
                    continue
                if is_sent:
                    names.add(asked_name(packet))
                elif not is_failure(packet):
                    return False
        self._silence.on_unanswered(names, now=now)
        return not self._silence.is_outdated(now=now)


def _filter(servers: Collection[Server], *, only_failures: bool) -> bytes:
    """Return a filter for the packets with a server's port and the last word of its address."""
    lines: list[Line | str] = []
    for address, port in servers:
        layout = LAYOUTS[address.version]
        ends = [(layout.source, 0)] + ([] if only_failures else [(layout.destination, 2)])
        for address_at, port_at in ends:
            other = f"other {len(lines)}"
            wanted = f"wanted {len(lines)}"
            lines += [
                (Op.LOAD_WORD, "", "", address_at + len(address.packed) - 4),
                (Op.IF_EQUAL, "", other, int.from_bytes(address.packed[-4:])),
                (Op.LOAD_HALF, "", "", layout.udp + port_at),
                (Op.IF_EQUAL, "", other, port),
            ]
            if only_failures:
                lines += [(Op.LOAD_BYTE, "", "", layout.udp + RCODE_AT), (Op.AND, "", "", 0xF)]
                lines += [(Op.IF_EQUAL, wanted, "", rcode) for rcode in FAILURES]
                lines.append((Op.RETURN, "", "", 0))
            lines += [wanted, (Op.RETURN, "", "", _PACKET_BYTES), other]
    return assemble([*lines, (Op.RETURN, "", "", 0)])
