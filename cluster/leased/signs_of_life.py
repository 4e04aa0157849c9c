"""Exchange signs of life between the gateways' kernels, and attract a stand-in's MAC. Shell.

``bpf/sign_of_life.bpf.c`` answers and verifies, and a `Watcher` asks (ADR 0089). The program is
attached by links that this process holds, so a gateway whose hafw-leased has died falls silent.
"""

from __future__ import annotations

import hashlib
import mmap
import os
import socket
import struct
import threading
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress

from cluster.blocking_calls import BlockingCallExecutor
from cluster.gate.deadlines import GateReader, GateWriter
from cluster.lease.events import NS_PER_MS, HolderSilent, SignsOfLife, StandInCarried
from cluster.lease.steady import IS_BUILT
from cluster.leased.plan import LeasedPlan
from hafw.base.errors import KernelError
from hafw.base.frames import mac_octets
from hafw.kernel import bpf
from hafw.kernel.bpf_loader import load_compiled
from hafw.kernel.device_list import index_of, is_ethernet, mac_of

if IS_BUILT:
    from cluster.native._pulses import Watcher

ETHERNET_TYPE = 0x88B5
PATHS_MAX = 16
CHECK_NS = 1000 * NS_PER_MS
"""How often the paths' interfaces are checked for a new index or MAC."""
CARRIED_POLL_NS = 2 * NS_PER_MS
_PATH = struct.Struct("=Q8s")
_PAGE_BYTES = PATHS_MAX * _PATH.size + 64 * (32 + PATHS_MAX * 8)
_REQUEST = struct.Struct("!12xHBBI40x")
_KIND_REQUEST = 1


def request_frame(cluster_id: int, node_id: int) -> bytes:
    """Return a request to a node, without its MACs and its challenge."""
    return _REQUEST.pack(ETHERNET_TYPE, _KIND_REQUEST, node_id, cluster_id)


class SignProgram:
    """The kernel's program and its page. The constructor needs root, and raises HafwError."""

    def __init__(self, lease_key: bytes, cluster_id: int, node_id: int) -> None:
        key = hashlib.blake2b(key=lease_key, digest_size=16, person=b"hafw signs 1").digest()
        constants = key + cluster_id.to_bytes(4) + struct.pack("=I", node_id)
        with bpf.closing(bpf.create_array("hafw_signs", _PAGE_BYTES)) as page_fd:
            self.page = mmap.mmap(page_fd, _PAGE_BYTES)
            self.fd = load_compiled(
                "sign_of_life", "hafw_sign_of_life", "hafw_life", page=page_fd, constants=constants
            )
        self._links: dict[int, int] = {}
        """The descriptor of the link on each interface, by index."""

    def set_path(self, number: int, ifindex: int, mac: str) -> None:
        """Store the interface of a path, where the index 0 means none."""
        # `pack_into` would clear the entry first, and the program may read it at any time.
        entry = _PATH.pack(ifindex, mac_octets(mac) if ifindex else b"")
        self.page[number * _PATH.size : (number + 1) * _PATH.size] = entry

    def serve(self, devices: list[str]) -> None:
        """Run on exactly those of the interfaces that have Ethernet. This may block."""
        served = set()
        for number in range(PATHS_MAX):
            device = devices[number] if number < len(devices) else ""
            mac = mac_of(device) if device and is_ethernet(device) else None
            ifindex = index_of(device) if mac else 0
            if ifindex and ifindex not in self._links:
                with suppress(KernelError):  # The interface has gone. The next check tries again.
                    link = bpf.tcx_attach(self.fd, ifindex, bpf.TCX_INGRESS, device, first=False)
                    self._links[ifindex] = link
            self.set_path(number, ifindex, mac or "")
            served.add(ifindex)
        for ifindex in self._links.keys() - served:
            os.close(self._links.pop(ifindex))


class LifeWatch:
    """A gateway's answers to its peers, its watchers of holders, and its stand-ins' frames."""

    def __init__(
        self,
        lease_key: bytes,
        cluster_id: int,
        node_id: int,
        gate: GateReader | GateWriter,
        executor: BlockingCallExecutor,
        wake_fd: int,
    ) -> None:
        self._program = SignProgram(lease_key, cluster_id, node_id)
        self._cluster_id = cluster_id
        self._gate = gate
        self._executor = executor
        self._wake_fd = wake_fd
        self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, 6)
        self._devices: list[str] = []
        self._watchers: dict[int, Watcher] = {}
        self._suspicions: dict[int, int] = {}
        """How many of each watcher's suspicions the core has been told."""
        self._answering: frozenset[int] = frozenset()
        self._let_in: dict[int, int] = {}
        """The gate's count at the start of each stand-in that has carried nothing so far."""
        self._check_ns = 0

    def use(self, plan: LeasedPlan) -> None:
        """Take the paths and frames of a plan. Links come first among its paths."""
        self._plan = plan
        devices = [path.device for path in plan.paths if not path.is_routed]
        # A peer may still have the previous plan, so the answers never stop.
        if plan.attractions or self._devices:
            self._devices = list(dict.fromkeys(devices))
        self._executor.submit(self._program.serve, self._devices)

    def watch(self, waits_ns: Mapping[int, int]) -> None:
        """Ask exactly these nodes, and suspect each after its wait."""
        for node in self._watchers.keys() - waits_ns.keys():
            self._watchers.pop(node).is_stopped = True
        for node, wait_ns in waits_ns.items():
            if node in self._watchers:
                self._watchers[node].wait_ns = wait_ns
            else:
                self._start(node, wait_ns)

    def _start(self, node: int, wait_ns: int) -> None:
        """Start the thread that asks a node. It inherits the lease loop's CPU and priority."""
        request = request_frame(self._cluster_id, node)
        watcher = Watcher(self._program.page, node, request, self._socket.fileno(), self._wake_fd)
        watcher.wait_ns = wait_ns
        watcher.needs_two_paths = self._needs_two_paths(node)
        self._watchers[node] = watcher
        self._suspicions[node] = 0
        threading.Thread(target=watcher.run, name="signs-of-life", daemon=True).start()

    def _needs_two_paths(self, node: int) -> bool:
        """Return True if one path's silence would not stop the heartbeats of a node either."""
        return sum(node in path.peers for path in self._plan.paths) > 1

    def deadline(self, first_ns: int, now_ns: int) -> int:
        """Return when `poll` must be called next, or `first_ns` if that is earlier."""
        is_waiting = any(self._gate.read(group).accept_ns > now_ns for group in self._let_in)
        return min(first_ns, now_ns + CARRIED_POLL_NS) if is_waiting else first_ns

    def poll(
        self, stand_ins: Collection[int], now_ns: int
    ) -> Iterator[HolderSilent | SignsOfLife | StandInCarried]:
        """Yield the news for the core. `stand_ins` are the groups of which it wants any."""
        silence_ns = 0
        answering = set()
        for node, watcher in self._watchers.items():
            if watcher.is_answered:  # This is read first, because a suspicion clears it.
                answering.add(node)
            if watcher.suspicions > self._suspicions[node]:
                self._suspicions[node] = watcher.suspicions
                answering.discard(node)
                self._answering -= {node}
                yield HolderSilent(node, watcher.waited_ns)
            if watcher.silence_ns:
                silence_ns = max(silence_ns, watcher.silence_ns)
                watcher.silence_ns = 0
        if silence_ns or answering != self._answering:
            self._answering = frozenset(answering)
            yield SignsOfLife(self._answering, silence_ns)
        for group, count in list(self._let_in.items()):
            if group not in stand_ins:
                del self._let_in[group]
            elif self._gate.handed_over(group) > count:
                del self._let_in[group]
                yield StandInCarried(group)
        if now_ns >= self._check_ns and self._devices:
            self._check_ns = now_ns + CHECK_NS
            self._executor.submit(self._program.serve, self._devices)
            for node, watcher in self._watchers.items():
                watcher.needs_two_paths = self._needs_two_paths(node)

    def attract(self, group: int) -> None:
        """Send a frame from a group's virtual MAC on each segment, past the closed gate."""
        self._let_in[group] = self._gate.handed_over(group)
        for device, frame in self._plan.attractions.get(group, ()):
            with suppress(OSError):  # The segment then waits for the election.
                if index_of(device):
                    self._socket.sendto(frame, (device, 0))

    def close(self) -> None:
        """Stop asking. The kernel detaches the program when the process ends."""
        self.watch({})
