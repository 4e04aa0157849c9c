"""Detect cheaply those changes to a gateway's devices for which the kernel sends no event. Shell.

While nothing is detected, the costly check in `hafw.features.network.node_setup` would find
nothing new.
"""

from __future__ import annotations

import os  # noqa: TID251 a shell
import weakref
from contextlib import suppress

from cluster.gate.own_packets import own_gate_is_right, why_no_own_gate
from cluster.gate.program import Hook
from hafw.base.errors import HafwError
from hafw.base.paths import NodePaths
from hafw.config.attraction import created_interfaces
from hafw.config.model import ClusterConfig
from hafw.features.network.node_setup import vips_of
from hafw.features.network.sysctls import node_sysctls, virtual_sysctls
from hafw.kernel import bpf, sysctl
from hafw.kernel.device_list import index_of

SETTINGS_EACH = 4
"""Sysctls are read at every fourth poll; the gate's programs and pins are read at each."""
OPEN_MAX = 100
"""The most sysctl files that are kept open. Opening one costs several times as much as a read."""
_HOOKS = [hook.value for hook in Hook]


class DriftDetector:
    """A detector of changes to the gate's programs, its pins and the sysctls.

    Create it before a full check of the devices, so that a change during that check is noticed.
    """

    def __init__(self, config: ClusterConfig, node: str) -> None:
        self._paths = NodePaths(node)
        self._polls = 0
        self._is_gateway = config.nodes[node].role == "gateway"
        # The kernel sends an event when a missing interface returns.
        ports = config.nodes[node].segments.values()
        present = {port.device for port in ports if index_of(port.device)}
        devices = [
            device for device in created_interfaces(config, node) if device.parent in present
        ]
        self._indexes = [index_of(device.name) for device in devices]
        self._settings = node_sysctls(config.nodes[node], present) if self._is_gateway else []
        self._settings += [setting for device in devices for setting in virtual_sysctls(device)]
        self._open: dict[int, bytes] = {}
        weakref.finalize(self, _close, self._open)
        self._vips = vips_of(config, node) if self._is_gateway and not why_no_own_gate() else None
        self._gate: object = None
        with suppress(HafwError, OSError):
            self._gate = self._read_gate()
            while self._settings and len(self._open) < OPEN_MAX:
                fd = os.open(f"/proc/sys/{self._settings[-1].key}", os.O_RDONLY)
                self._open[fd] = f"{self._settings.pop().value}\n".encode()

    def changed(self) -> bool:
        """Return True if the gate or the sysctls have changed, or cannot be read."""
        self._polls += 1
        try:
            return self._is_gateway and (
                self._read_gate() != self._gate
                or (self._polls % SETTINGS_EACH == 0 and not self._settings_are_right())
            )
        except (HafwError, OSError):
            return True

    def _settings_are_right(self) -> bool:
        """Return True if the sysctls and the gate for locally sent packets are as configured."""
        gated = self._vips is None or own_gate_is_right(self._paths, self._vips)
        kept = all(os.pread(fd, 32, 0) == value for fd, value in self._open.items())
        return gated and kept and not sysctl.differences(self._settings)

    def _read_gate(self) -> object:
        """Return a comparable snapshot of the BPF programs on the virtual devices, and of the
        pins.
        """
        hooks = [bpf.query_tcx(index, hook, "") for index in self._indexes for hook in _HOOKS]
        return hooks, os.listdir(self._paths.bpf)


def _close(descriptors: dict[int, bytes]) -> None:
    """Close the file descriptors that are the keys of the mapping."""
    for fd in descriptors:
        os.close(fd)
