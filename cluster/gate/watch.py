"""Whether the gate that leased writes is still the one the kernel asks. Shell.

A page that nobody's programs read any more is a black hole: the node goes on renewing its lease,
and no frame gets in or out. A device without them lets in what it should not. No event of the
kernel tells of either, so the lease loop looks, one device at a time, at all of them about once a
second; with more than ten, at ten a second. Without its page this node gives its leases up; with
a device that is bare it cannot forward (`cluster.lease.fitness`), until hafwd has mended it.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future

from cluster.errands import Errands
from cluster.gate import attach as gate
from cluster.gate.deadlines import GateWriter, pinned_map_id
from cluster.gate.program import Hook
from hafw.errors import KernelError
from hafw.kernel.device_list import index_of
from hafw.paths import NodePaths
from hafw.root_helper import AsRoot

ROUND_NS = 1_000_000_000
"""In which every device is looked at once, if there are few."""
REST_NS = 100_000_000
"""Between two looks at least: fifty segments would cost a sixth of the lease loop's time."""
AGAIN_NS = 50_000_000
"""A device that is bare is looked at again so soon: hafwd may just be attaching its programs."""


class GateWatch:
    """Of one open gate and the devices, as (group index, name), that must be behind it."""

    def __init__(
        self,
        paths: NodePaths,
        writer: GateWriter,
        devices: Sequence[tuple[int, str]],
        errands: Errands,
    ) -> None:
        self._paths = paths
        self._map_id = writer.map_id
        self._devices = list(devices)
        self._errands = errands
        self._asked: Future[bool] | None = None
        self._replaced: Future[bool] | None = None
        self._pinned_map_id = AsRoot(self._read_map_id)
        self._has_programs = AsRoot(self._read_hooks)
        self._next = 0
        self._next_ns = 0
        self._doubted = False
        """The device that is looked at next was bare at the last look."""
        self.unfit: tuple[tuple[int, str], ...] = ()
        """(group, why) of each device without its programs."""

    def look(self, now_ns: int) -> str:
        """Why this node must not hold a lease; empty if it may, or if it is not time to look."""
        if self._asked is not None and self._asked.done():
            self._take(now_ns, bare=not self._asked.result())
            self._asked = None
        if self._replaced is not None and self._replaced.done():
            if self._replaced.result():
                return (
                    f"the gate at {self._paths.bpf} is not the one that was opened at the start: "
                    "somebody removed it or took the node down; its leases are given up"
                )
            self._replaced = None
        if now_ns < self._next_ns:
            return ""
        self._next_ns = now_ns + max(REST_NS, ROUND_NS // max(1, len(self._devices)))
        if self._replaced is None:
            self._replaced = self._errands.send(self._is_other_gate)
        if self._devices and self._asked is None:
            self._asked = self._errands.send(self._is_attached, self._next)
        return ""

    def _take(self, now_ns: int, *, bare: bool) -> None:
        group_index, ifname = self._devices[self._next]
        if bare and not self._doubted:
            self._doubted, self._next_ns = True, now_ns + AGAIN_NS
            return
        self._doubted = False
        self._next = (self._next + 1) % len(self._devices)
        said = (group_index, f"{ifname} has no gate: hafwd mends it, or: systemctl restart hafwd")
        self.unfit = tuple(one for one in self.unfit if one != said) + (said,) * bare

    def _is_other_gate(self) -> bool:
        try:
            return self._pinned_map_id() != self._map_id
        except (KernelError, OSError):  # E.g. ENOMEM: not known now.
            return False

    def _is_attached(self, place: int) -> bool:
        try:
            if not index_of(self._devices[place][1]):
                return True  # That it is missing `cluster.machine.needs` has seen at once.
            return self._has_programs(place)
        except OSError:  # E.g. ENOMEM: not known now.
            return True

    def _read_map_id(self) -> int | None:
        return pinned_map_id(self._paths)

    def _read_hooks(self, place: int) -> bool:
        group_index, ifname = self._devices[place]
        good = (gate.HookState.GATE, gate.HookState.ALWAYS_PASS)
        try:
            return all(
                gate.hook_state(self._paths, group_index, ifname, hook) in good for hook in Hook
            )
        except KernelError:  # The device went away meanwhile.
            return False
