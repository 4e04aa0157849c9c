"""Check periodically that the gate that hafw-leased writes is the one that the kernel uses. Shell.

If the gate's map has been replaced, the node renews its lease although no frame gets in or out. If
a device has lost its programs, it lets in frames that it should drop. The kernel sends no event in
either case, so the lease loop polls one device at a time: all of them about once a second, but at
most ten a second. A node whose map was replaced gives up its leases. A node with an ungated device
is unfit to forward (`cluster.lease.fitness`) until hafwd has repaired it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress

from cluster.blocking_calls import BlockingCallExecutor
from cluster.gate import attachment as gate
from cluster.gate.deadlines import GateWriter, pinned_map_id
from cluster.gate.program import Hook
from hafw.base.conditions import Condition, fitness
from hafw.base.errors import KernelError
from hafw.base.paths import NodePaths
from hafw.base.process.root_helper import AsRoot
from hafw.kernel.device_list import index_of

ROUND_NS = 1_000_000_000
"""The period in which every device is checked once, if there are at most ten."""
CHECK_INTERVAL_NS_MIN = 100_000_000
"""The least time between two checks. Fifty a second would take a sixth of the lease loop's
time.
"""
RECHECK_NS = 50_000_000
"""The delay before an ungated device is checked again, since hafwd may be attaching the
programs.
"""
_INTACT, _UNGATED, _MAP_REPLACED = range(3)
"""The results of a check."""


class GateWatch:
    """A periodic check that the gate's map is still pinned and its programs are still attached.

    `devices` are pairs of group index and device name. `wake` is called in the executor's thread
    when a check has found a fault, and must cause a `poll`.
    """

    def __init__(
        self,
        paths: NodePaths,
        writer: GateWriter,
        devices: Sequence[tuple[int, str]],
        executor: BlockingCallExecutor,
        wake: Callable[[], None] = lambda: None,
    ) -> None:
        self._wake = wake
        self._paths = paths
        self._map_id = writer.map_id
        self._devices = list(devices)
        self._executor = executor
        self._check: Future[int] | None = None
        self._checks_device = False
        """Whether the result of the running check applies to the device at `_next`."""
        self._inspect_as_root = AsRoot(self._inspect)
        self._next = 0
        self._next_ns = 0
        self._rechecking = False
        """Whether the device that is checked next had no gate at the last check."""
        self.unfit: tuple[tuple[int, Condition], ...] = ()
        """The group index and the reason for each device that lacks the gate's programs."""

    def watch(self, devices: Sequence[tuple[int, str]]) -> None:
        """Check these devices from now on, and forget the faults of all others."""
        self._devices = list(devices)
        self._checks_device = False
        self._next = 0
        self._rechecking = False
        self.unfit = tuple(
            (index, why)
            for index, why in self.unfit
            if (index, why.fields["interface"]) in devices
        )

    def deadline(self) -> int:
        """Return when the next checks are due. A good result can wait until then."""
        return self._next_ns

    def poll(self, now_ns: int) -> str:
        """Collect finished checks and start those that are due, without blocking.

        Return the reason why this node must give up its leases, or an empty string.
        """
        if self._check is not None and self._check.done():
            result = self._check.result()
            if result == _MAP_REPLACED:
                return (
                    f"the gate at {self._paths.bpf} is not the one that was opened at the start: "
                    "it was removed, or the node was taken down; the leases are released"
                )
            if self._checks_device:
                self._record_result(now_ns, ungated=result == _UNGATED)
            self._check = None
        if now_ns < self._next_ns:
            return ""
        self._next_ns = now_ns + max(CHECK_INTERVAL_NS_MIN, ROUND_NS // max(1, len(self._devices)))
        if self._check is None:
            self._checks_device = bool(self._devices)
            device = self._devices[self._next] if self._devices else None
            self._check = self._executor.submit(self._run_check, device)
            self._check.add_done_callback(self._wake_on_fault)
        return ""

    def _wake_on_fault(self, check: Future[int]) -> None:
        """Wake the lease loop unless a finished check has found the gate intact."""
        if check.exception() is not None or check.result() != _INTACT:
            self._wake()

    def _record_result(self, now_ns: int, *, ungated: bool) -> None:
        """Record the result for one device. It counts as ungated after two failures in a row."""
        group_index, ifname = self._devices[self._next]
        if ungated and not self._rechecking:
            self._rechecking = True
            self._next_ns = now_ns + RECHECK_NS
            return
        self._rechecking = False
        self._next = (self._next + 1) % len(self._devices)
        fault = (group_index, fitness.GATE_MISSING(interface=ifname))
        faults = [other for other in self.unfit if other != fault]
        if ungated:
            faults.append(fault)
        self.unfit = tuple(faults)

    def _run_check(self, device: tuple[int, str] | None) -> int:
        """Check the map and a device with one call, because each call wakes two threads."""
        present = None  # `cluster.health.needs` reports a missing device.
        with suppress(OSError):
            if device is not None and index_of(device[1]):
                present = device
        try:
            return self._inspect_as_root(present)
        except OSError:  # For example ENOMEM: the next check will tell.
            return _INTACT

    def _inspect(self, device: tuple[int, str] | None) -> int:
        """Check the map, and then a device, which may block. This runs in the root helper."""
        with suppress(KernelError, OSError):  # The next check will tell.
            if pinned_map_id(self._paths) != self._map_id:
                return _MAP_REPLACED
        return _INTACT if device is None or self._hooks_are_gated(*device) else _UNGATED

    def _hooks_are_gated(self, group_index: int, ifname: str) -> bool:
        """Return True if both hooks of a device run the gate. This runs in the root helper."""
        if "/" in ifname:  # The name becomes part of a pin's path, and the caller is not trusted.
            return False
        good = (gate.HookState.GATE, gate.HookState.ALWAYS_PASS)
        try:
            return all(
                gate.hook_state(self._paths, group_index, ifname, hook) in good for hook in Hook
            )
        except KernelError:  # The device went away meanwhile.
            return False
