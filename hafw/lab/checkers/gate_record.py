"""The gate checker's processes: record the kernel state of every gateway's gate.

Run as `python -m hafw.lab.checkers.gate_record deadlines|devices --config FILE --prefix hafw-`.
Each line on stdin is answered with the record since the previous one. The process exits at end of
input.

`deadlines` maps each gateway's pinned gate page read-only and samples it every millisecond, on the
lease loops' CPU, which hafw's nft loads avoid. If a sample is late, another CPU takes it, because
the kernel can occupy one CPU for a tenth of a second without preemption.

`devices` checks every 100 ms, in each gateway's namespace, for virtual MAC interfaces that are up
without a gate first on both hooks. A program counts as a gate only if it drops a test frame after
its deadline. Its name is not enough, and its instructions depend on the release and the compiler.

A node without pins has no gate. Any interfaces it still has are reported as unguarded.
"""

from __future__ import annotations

import argparse
import fcntl
import gc
import os
import select
import socket
import struct
import threading
import time
from contextlib import closing
from pathlib import Path

import msgspec

from cluster.gate.deadlines import Deadlines, GateReader
from cluster.gate.program import TCX_DROP, Hook, program_name
from cluster.leased.realtime import FIFO_PRIORITY
from hafw.base.errors import HafwError
from hafw.base.paths import NodePaths
from hafw.config.cpus import lease_cpu, usable_cpus
from hafw.config.daemon_main import load_cluster
from hafw.config.model import ClusterConfig
from hafw.kernel import bpf
from hafw.lab.checkers.overlap import DeadlineChange, Span
from hafw.lab.namespaces import enter
from hafw.lab.pinned_gate import PinnedGate
from hafw.lab.probes.loop import become_realtime, now_ns, write_line

SAMPLE_S = 0.001
DEVICES_S = 0.1
GAPS_MAX = 2_000_000
SAMPLER_PRIORITY = FIFO_PRIORITY + 1
"""A lease loop must not preempt the sampler, whose locks would then stop the other CPU's too."""
_SIOCGIFFLAGS = 0x8913
_IFF_UP = 1


class DeadlineRecord(msgspec.Struct, frozen=True):
    """The sampled gate deadlines: changes by gateway and group, the end time, and sample gaps."""

    changes: dict[str, dict[str, list[DeadlineChange]]]
    end_ns: int
    gaps_ns: list[int]
    lease_cpu_gap_ns: int = 0
    """The longest time between two samples on the CPU that all lease loops of the lab share."""


class DeviceRecord(msgspec.Struct, frozen=True):
    """The periods in which virtual MAC interfaces were up without a gate, by gateway and group.

    `reasons` says what was wrong. `looks` counts the checks, and `gap_ns_max` is the longest time
    between two checks of one gateway.
    """

    unguarded: dict[str, dict[str, list[Span]]]
    reasons: dict[str, str]
    looks: int
    gap_ns_max: int


_SHUT = Deadlines(0, 0)


class _GatewayPage:
    """A recorder of one node's gate deadlines, which follows the pin when it is recreated."""

    def __init__(self, paths: NodePaths, groups: dict[str, int]) -> None:
        self._gate = PinnedGate(paths)
        self._groups = groups
        self.changes: dict[str, list[DeadlineChange]] = {name: [] for name in groups}

    def sample(self, before_ns: int) -> None:
        """Read the node's deadlines, and record those that have changed since the last sample."""
        reader = self._gate.reader()
        for name, index in self._groups.items():
            deadlines = _SHUT if reader is None else reader.read(index)
            changes = self.changes[name]
            announce_ns, accept_ns = deadlines
            if changes and (changes[-1].announce_ns, changes[-1].accept_ns) == deadlines:
                continue
            changes.append(DeadlineChange(before_ns, now_ns(), announce_ns, accept_ns))

    def take(self) -> dict[str, list[DeadlineChange]]:
        """Return the recorded changes and clear them, keeping the last one as the new baseline."""
        taken = self.changes
        self.changes = {name: changes[-1:] for name, changes in taken.items()}
        return taken


class GateSampler:
    """A thread-safe sampler of the gate deadlines of all gateways."""

    def __init__(self, config: ClusterConfig) -> None:
        groups = {name: group.index for name, group in config.groups.items()}
        self._pages = {
            name: _GatewayPage(NodePaths(name), groups)
            for name, node in config.nodes.items()
            if node.role == "gateway"
        }
        self._lock = threading.Lock()
        self._last_ns = now_ns()
        self._gaps_ns: list[int] = []
        self._lease_cpu_ns = self._last_ns
        self._lease_cpu_gap_ns = 0

    def run_on_lease_cpu(self, cpu: int, sample_s: float) -> None:
        """Take a sample every `sample_s` forever, and record this thread's longest pause."""
        become_realtime(cpu, SAMPLER_PRIORITY)
        while True:
            with self._lock:
                self._sample()
                self._end_lease_cpu_gap()
            time.sleep(sample_s)

    def _end_lease_cpu_gap(self) -> None:
        """Count the time up to the last sample as one pause of the lease loops' CPU."""
        self._lease_cpu_gap_ns = max(self._lease_cpu_gap_ns, self._last_ns - self._lease_cpu_ns)
        self._lease_cpu_ns = self._last_ns

    def age_s(self) -> float:
        """Return the time since the last sample."""
        return (now_ns() - self._last_ns) / 1e9

    def sample(self) -> None:
        """Take one sample of every gateway's deadlines, under the lock."""
        with self._lock:
            self._sample()

    def _sample(self) -> None:
        """Sample every gateway's deadlines and record the time since the previous sample."""
        # Taken before the reading, so that what is read is true at this moment or later.
        now = now_ns()
        for page in self._pages.values():
            page.sample(self._last_ns)
        if len(self._gaps_ns) < GAPS_MAX:
            self._gaps_ns.append(now - self._last_ns)
        else:  # After half an hour, keep only the longest further gap.
            self._gaps_ns[-1] = max(self._gaps_ns[-1], now - self._last_ns)
        self._last_ns = now

    def take(self) -> DeadlineRecord:
        """Return the record since the last call, and start a new one."""
        with self._lock:
            self._sample()
            self._end_lease_cpu_gap()
            changes = {name: page.take() for name, page in self._pages.items()}
            record = DeadlineRecord(changes, self._last_ns, self._gaps_ns, self._lease_cpu_gap_ns)
            self._gaps_ns = []
            self._lease_cpu_gap_ns = 0
            return record


class DeviceWatch(threading.Thread):
    """A thread that checks periodically that a gateway's virtual MAC interfaces have their
    gate.
    """

    def __init__(self, namespace: str, node: str, config: ClusterConfig) -> None:
        super().__init__(name=f"devices-{node}", daemon=True)
        self._namespace = namespace
        self._paths = NodePaths(node)
        self._segments = tuple(config.nodes[node].segments)
        self._groups = config.groups
        self._lock = threading.Lock()
        self._proven: set[int] = set()
        """The ids of the programs that have dropped a test frame."""
        self._spans: dict[str, list[Span]] = {name: [] for name in self._groups}
        self._was_open: set[str] = set()
        self.reason = ""
        self.looks = 0
        self._checked_ns = now_ns()
        self._gap_ns_max = 0

    def run(self) -> None:
        """Enter the gateway's namespace and check its interfaces every 100 ms, forever."""
        while True:
            try:
                enter(self._namespace)
                break
            except HafwError:
                time.sleep(DEVICES_S)
        probe = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        last_ns = now_ns()
        while True:
            self._check(probe, last_ns)
            last_ns = now_ns()
            time.sleep(DEVICES_S)

    def take(self) -> tuple[dict[str, list[Span]], str, int, int]:
        """Return and reset the unguarded spans, with the first reason, check count and longest
        gap.
        """
        with self._lock:
            gap_ns = max(self._gap_ns_max, now_ns() - self._checked_ns)
            self._gap_ns_max = 0
            taken = self._spans
            self._spans = {name: [] for name in self._groups}
            looks = self.looks
            self.looks = 0
            return taken, self.reason, looks, gap_ns

    def _check(self, probe: socket.socket, last_ns: int) -> None:
        """Check each group's interfaces once, and record a span for those that are unguarded."""
        for name, group in self._groups.items():
            why = ""
            for segment in group.vips:
                if segment in self._segments:
                    why = why or self._unguarded(probe, group.index, group.device(segment))
            # An interface that is unguarded at two consecutive checks counts as unguarded in
            # between.
            now = now_ns()
            with self._lock:
                if why:
                    self.reason = self.reason or why
                    start = last_ns if name in self._was_open else now - 1
                    self._spans[name].append(Span(start, now))
                    self._was_open.add(name)
                else:
                    self._was_open.discard(name)
        with self._lock:
            self.looks += 1
            now = now_ns()
            self._gap_ns_max = max(self._gap_ns_max, now - self._checked_ns)
            self._checked_ns = now

    def _unguarded(self, probe: socket.socket, group_index: int, device: str) -> str:
        """Return why an interface is up without its gate, or "" if it is guarded or down.

        The check runs twice, because the interface may be in the middle of being created.
        """
        why = ""
        for _ in range(2):
            if not _is_up(probe, device):
                return ""
            why = _hooks_problem(self._paths, group_index, device, self._proven)
            if not why:
                return ""
        return f"{self._paths.node} {device}: {why}"


def _is_up(probe: socket.socket, device: str) -> bool:
    """Return True if the interface exists and is administratively up."""
    request = struct.pack("16sH14x", device.encode(), 0)
    try:
        answer = fcntl.ioctl(probe, _SIOCGIFFLAGS, request)
    except OSError:
        return False
    (flags,) = struct.unpack_from("H", answer, 16)
    return bool(flags & _IFF_UP)


def _hooks_problem(paths: NodePaths, group_index: int, device: str, proven: set[int]) -> str:
    """Return why a device of this thread's namespace is not gated, or an empty string."""
    try:
        ifindex = socket.if_nametoindex(device)
    except OSError:
        return ""  # The interface has just been removed.
    try:
        with bpf.closing(bpf.open_pin(paths.bpf / "gate")) as fd:
            page_id = bpf.map_id(fd)
        for hook in Hook:
            chain = bpf.query_tcx(ifindex, hook.value, device)
            if not chain:
                return f"no program on hook {hook.word}"
            with bpf.closing(bpf.open_program(chain[0][0])) as fd:
                program = bpf.program_info(fd)
                if page_id not in program.map_ids:
                    return f"another program runs first on hook {hook.word}"
                named = program.name == program_name(hook, group_index, always_pass=False)
                if named and program.id in proven:
                    continue
                drops = named and _drops_when_closed(paths, group_index, hook, fd)
            if drops:
                proven.add(program.id)
            elif drops is not None:
                return f"the program on hook {hook.word} is not the gate"
    except HafwError as error:
        return str(error)
    return ""


def _drops_when_closed(paths: NodePaths, group_index: int, hook: Hook, fd: int) -> bool | None:
    """Test whether a program drops a frame. Return None if the gate is open, so that it may pass.

    The gate counts the test frame among its drops."""
    with closing(GateReader.open(paths)) as gate:
        deadlines = gate.read(group_index)
        if now_ns() < (deadlines.accept_ns if hook is Hook.IN else deadlines.announce_ns):
            return None
        if bpf.run_program(fd, bytes(64)).verdict == TCX_DROP:
            return True
        return False if gate.read(group_index) == deadlines else None


def main() -> None:
    """Run the deadline sampler or the interface check, as the command line selects."""
    parser = argparse.ArgumentParser(prog="probe_gate")
    parser.add_argument("role", choices=["deadlines", "devices"])
    parser.add_argument("--config", type=Path, required=True)
    parser.add_argument("--prefix", required=True)
    parser.add_argument("--sample-s", type=float, default=SAMPLE_S)
    arguments = parser.parse_args()
    config = load_cluster(arguments.config)
    if arguments.role == "deadlines":
        _run_deadlines(config, arguments.sample_s)
    else:
        _run_devices(config, arguments.prefix)


def _run_deadlines(config: ClusterConfig, sample_s: float) -> None:
    """Sample the gate deadlines every `sample_s`, and answer requests until stdin ends."""
    sampler = GateSampler(config)
    gc.freeze()  # A collection of everything that was imported would delay the lease loops.
    cpus = usable_cpus()
    shared_cpu = lease_cpu(config.cpus, cpus)
    arguments = (shared_cpu, sample_s)
    thread = threading.Thread(target=sampler.run_on_lease_cpu, args=arguments, daemon=True)
    thread.start()
    become_realtime(min(cpus - {shared_cpu}, default=shared_cpu))
    while thread.is_alive():
        if select.select([0], [], [], sample_s)[0]:
            if not os.read(0, 4096):
                return
            write_line(sampler.take())
        elif sampler.age_s() > 2 * sample_s:
            sampler.sample()


def _run_devices(config: ClusterConfig, prefix: str) -> None:
    """Start an interface check for each gateway, and answer requests until stdin ends."""
    watches = {
        name: DeviceWatch(f"{prefix}{name}", name, config)
        for name, node in config.nodes.items()
        if node.role == "gateway"
    }
    for watch in watches.values():
        watch.start()
    while os.read(0, 4096):
        taken = {name: watch.take() for name, watch in watches.items()}
        write_line(
            DeviceRecord(
                {name: spans for name, (spans, _, _, _) in taken.items()},
                {name: reason for name, (_, reason, _, _) in taken.items() if reason},
                min(looks for _, _, looks, _ in taken.values()),
                max(gap_ns for _, _, _, gap_ns in taken.values()),
            )
        )


if __name__ == "__main__":
    main()
