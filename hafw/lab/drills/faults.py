"""Inject faults into the lab's nodes, and observe the state of the cluster.

Gates, conntrack tables and sysctls are read from the kernel. The daemons are asked only for what
the kernel does not know, such as epochs. `FaultInjector` can undo every fault at any time.
"""

from __future__ import annotations

import fcntl
import json
import os
import signal
import socket
import struct
import subprocess
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from cluster.gate.deadlines import GateReader
from hafw.base.conditions import Condition
from hafw.base.errors import HafwError, RefusedError, StateError
from hafw.base.flow import IPS_ASSURED, IPS_SEEN_REPLY, FlowEntry, Tuple
from hafw.base.human import epoch_era
from hafw.base.ipc.messages import LeasedStatus, MoveRequest
from hafw.base.paths import NodePaths
from hafw.lab.drills.report import StrictReading
from hafw.lab.lab import Lab
from hafw.lab.namespaces import SWITCH, call_in, namespace_of
from hafw.lab.probes.loop import now_ns
from hafw.lab.probes.plan import lab_addresses
from hafw.lab.probes.process import LineProcess, spawn_here
from hafw.lab.subnets import plan_subnets
from hafw.lab.switch import Direction
from hafw.lab.timeouts import wait_for_one, wait_until
from hafw.lab.topology import port_name
from hafw.runtime.clients.client import LocalClient, Unavailable
from hafw.runtime.clients.raft import RaftClient
from sync.conntrack.requests import build_delete
from sync.conntrack.sockets import RequestSocket

DRILL_GROUP = "main"
MOVE_WAIT_S = 10.0
DEATH_WAIT_S = 5.0
HOLDER_WAIT_S = 3.0
SLOW_WAIT_S = 10.0
COMMAND_S = 5.0
_SIOCGIFFLAGS = 0x8913
_SIOCSIFFLAGS = 0x8914
_IFF_UP = 1
_IFREQ = struct.Struct("=16sH22x")
STRICT_SYSCTLS = Path("/proc/sys/net/netfilter")


def is_established(entry: FlowEntry | None) -> bool:
    """Return True if a conntrack entry is ASSURED (TCP) or has seen a reply (other protocols)."""
    if entry is None:
        return False
    wanted = IPS_ASSURED if entry.tcp is not None else IPS_SEEN_REPLY
    return bool(entry.status & wanted)


@dataclass(frozen=True, slots=True)
class ActiveNode:
    """The ACTIVE node according to the gates, and its epoch (0 if hafw-leased did not answer)."""

    node: str
    epoch: int
    counters: Counter[str] = field(default_factory=Counter, compare=False)
    """The counters of the node's hafw-leased."""

    def has_lost_lease_since(self, before: ActiveNode) -> bool:
        """Return True if hafw-leased has counted an expired lease since `before`."""
        answered = before.epoch != 0
        return answered and self.counters["leases_lost"] > before.counters["leases_lost"]

    def has_held_since(self, before: ActiveNode) -> bool:
        """Return True if this node has held its lease without a break since `before`.

        The epoch must be the same, with one exception. A voter that has restarted refuses the
        running epoch. The holder replaces that epoch only when it first needs this vote, which can
        be long after the restart, and its gate stays open meanwhile.
        """
        added = self.counters - before.counters
        return self == before or (
            self.node == before.node
            and epoch_era(self.epoch) > epoch_era(before.epoch)
            and added["reclaims"] > 0
            and (added["takeovers"], added["leases_lost"]) == (1, 0)
        )


def wan_routers(lab: Lab, node: str) -> dict[str, str]:
    """Return a gateway's next hops on the WAN, as `router` and `router6` for a command."""
    four, six = (place.server for place in lab_addresses(lab.config))
    for subnet in plan_subnets(lab.config):
        if any(member.host == node and "wan" in member.segments for member in subnet.members):
            four = str(subnet.router_address(4))
            six = str(subnet.router_address(6))
    return {"router": four, "router6": six}


class ClusterObserver:
    """A read-only view of the lab's cluster for drills: gates, conntrack tables and daemon
    status.
    """

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._group = lab.config.groups[DRILL_GROUP]

    def open_gateways(self) -> list[str]:
        """Return the gateways whose gate is currently open for announcing."""
        return [name for name in self._lab.gateways if self._is_open(name)]

    def _is_open(self, node: str) -> bool:
        """Return True if the node's gate is currently open for announcing."""
        try:
            reader = GateReader.open(NodePaths(node))
        except HafwError:
            return False  # Without pins there is no gate that could be open.
        try:
            return reader.left_s(self._group.index) > 0
        finally:
            reader.close()

    def holder(self) -> ActiveNode:
        """Return the ACTIVE gateway and its epoch.

        Raises StateError unless exactly one gate is open within `HOLDER_WAIT_S`.
        """
        node = wait_for_one(HOLDER_WAIT_S, self.open_gateways, f"group {DRILL_GROUP} is ACTIVE on")
        return self.as_active(node)

    def as_active(self, node: str) -> ActiveNode:
        """Return the epoch and the counters of a gateway whose gate is open."""
        answer = self._leased(node)
        if answer is None:
            return ActiveNode(node, 0)
        epoch = next((g.epoch for g in answer.groups if g.group == self._group.index), 0)
        return ActiveNode(node, epoch, Counter(answer.counters))

    def lease_ms(self, node: str) -> int:
        """Return the lease in force on a node, or that of cluster.yaml if the node cannot tell."""
        config = self._lab.config
        if config.tunes_lease and node in config.nodes:
            answer = LocalClient(NodePaths(node)).ask_lease_length()
            if not isinstance(answer, Unavailable):
                return answer.lease_ms
        return config.lease.base_ms

    def _leased(self, node: str) -> LeasedStatus | None:
        """Return the status of a node's hafw-leased, or None if it does not answer."""
        answer = LocalClient(NodePaths(node)).ask_leased()
        return None if isinstance(answer, Unavailable) else answer

    def epoch(self, node: str) -> int:
        """Return the group's epoch according to a node's hafw-leased, or 0 if unknown."""
        return self.as_active(node).epoch

    def leased_conditions(self, node: str, code: str) -> list[Condition]:
        """Return the conditions with this code that a node's hafw-leased reports, if it runs."""
        answer = self._leased(node)
        return (
            [condition for condition in answer.conditions if condition.code == code]
            if answer
            else []
        )

    def path_is_silent(self, node: str, path: str) -> bool:
        """Return True if a node reaches no peer over `path`, but does over another link or
        segment.
        """
        answer = self._leased(node)
        links = [link for peer in answer.peers for link in peer.links] if answer else []
        heard = {link.name for link in links if link.alive}
        return bool(heard) and path not in heard

    def reachable_over(self, node: str, peer: str) -> set[str]:
        """Return the links and segments over which a node receives a peer's heartbeats."""
        answer = self._leased(node)
        if answer is None:
            raise StateError(f"hafw-leased on {node} does not report which peers are reachable")
        peer_id = self._lab.config.nodes[peer].id
        links = [link for p in answer.peers if p.node_id == peer_id for link in p.links]
        return {link.name for link in links if link.alive}

    def rtt_ms(self, node: str, peer: str) -> float:
        """Return the round-trip time from a node's hafw-leased to a peer, or 0 if unknown."""
        peer_id = self._lab.config.nodes[peer].id
        answer = self._leased(node)
        peers = answer.peers if answer else []
        return next((p.rtt_ms or 0.0 for p in peers if p.node_id == peer_id), 0.0)

    def detour_segment(self, node: str, peer: str) -> str:
        """Return the segment over which two nodes replicate in place of their links, or "".

        Both nodes must report the same segment.
        """
        found = {self._replicates_over(node, peer), self._replicates_over(peer, node)}
        return found.pop() if len(found) == 1 and "links" not in found else ""

    def _replicates_over(self, node: str, peer: str) -> str:
        """Return the path over which a node replicates with a peer: "links", a segment, or ""."""
        answer = LocalClient(NodePaths(node)).ask_syncd()
        peers = [] if isinstance(answer, Unavailable) else answer.peers
        return next((p.over for p in peers if p.name == peer), "")

    def is_synced(self, node: str) -> bool:
        """Return True if the node's hafw-syncd reports that the drill's group is synced."""
        answer = LocalClient(NodePaths(node)).ask_syncd()
        groups = [] if isinstance(answer, Unavailable) else answer.groups
        return any(g.group == self._group.index and g.synced for g in groups)

    def raft_leader(self) -> tuple[str, int]:
        """Return the Raft leader and its term, or ("", 0) if no node claims to lead."""
        found = ("", 0)
        for node in self._lab.config.nodes:
            answer = RaftClient(NodePaths(node)).status()
            if not isinstance(answer, Unavailable) and answer.role == "leader":
                found = max(found, (node, answer.term), key=lambda pair: pair[1])
        return found

    def raft_read_only(self, node: str) -> bool:
        """Return True if the node's hafw-raftd reports that it cannot commit changes."""
        answer = RaftClient(NodePaths(node)).status()
        return not isinstance(answer, Unavailable) and answer.read_only

    def may_vote(self, node: str) -> bool:
        """Return True if the node's hafw-leased answers and may vote."""
        answer = self._leased(node)
        return answer is not None and answer.may_vote

    def nonvoting_nodes(self) -> list[str]:
        """Describe each node whose hafw-leased does not answer or may not vote yet."""
        found = []
        for node in self._lab.config.nodes:
            answer = LocalClient(NodePaths(node)).ask_leased()
            if isinstance(answer, Unavailable):
                found.append(f"{node}: {answer.reason}")
            elif not answer.may_vote:
                found.append(f"{node} may not vote yet")
        return found

    def others(self, node: str) -> list[str]:
        """Return all gateways except `node`."""
        return [name for name in self._lab.gateways if name != node]

    def conntrack(self, node: str) -> dict[Tuple, FlowEntry]:
        """Return a gateway's conntrack entries, keyed by original tuple."""

        def dump() -> dict[Tuple, FlowEntry]:
            with RequestSocket() as requests:
                return {entry.key.orig: entry for chunk in requests.dump() for entry in chunk}

        return call_in(namespace_of(node), dump)

    def strict(self, when: str) -> list[StrictReading]:
        """Read the tcp_loose and tcp_be_liberal sysctls of every gateway, labelled with `when`."""

        def read() -> tuple[int, int]:
            return (
                int((STRICT_SYSCTLS / "nf_conntrack_tcp_loose").read_text()),
                int((STRICT_SYSCTLS / "nf_conntrack_tcp_be_liberal").read_text()),
            )

        return [
            StrictReading(when, node, *call_in(namespace_of(node), read))
            for node in self._lab.gateways
        ]


class FaultInjector:
    """An injector of network and process faults into lab nodes, which can also undo them.

    Each fault returns the CLOCK_BOOTTIME value from just before it took effect.
    """

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._stopped: list[tuple[int, int]] = []
        self._off: set[str] = set()
        self._unplugged: set[tuple[str, str]] = set()
        self._slow: dict[str, LineProcess] = {}

    def silence(self, node: str, direction: Direction = "both") -> int:
        """Drop all frames of a node in the switch, in one or both directions."""
        for wire in self._slow.values():
            wire.ask(json.dumps([node]).encode(), timeout_s=SLOW_WAIT_S)
        return self._lab.silence(node, direction=direction)

    def cut(self, node: str, devices: Collection[str]) -> int:
        """Drop the frames of some of a node's interfaces, keeping their carrier, until `heal`."""
        return self._lab.silence(node, devices=devices)

    def unplug(self, node: str, device: str) -> int:
        """Make a node's interface lose its carrier by taking its switch port down."""
        self._unplugged.add((node, device))
        before_ns = now_ns()
        _set_port(port_name(node, device), up=False)
        return before_ns

    def plug_in(self, node: str, device: str) -> None:
        """Restore the carrier of an interface after `unplug`."""
        _set_port(port_name(node, device), up=True)
        self._unplugged.discard((node, device))

    def slow_down(self, host: str, delay_ms: float) -> int:
        """Delay all frames from and to a host by `delay_ms` in each direction."""
        arguments = ["--config", str(self._lab.config_file), "--host", host]
        wire = LineProcess(
            spawn_here, "", "hafw.lab.drills.slow_wire", *arguments, "--delay-ms", str(delay_ms)
        )
        self._slow[host] = wire
        # Wait until the relay runs before cutting the direct path.
        wire.ask(b"[]", timeout_s=SLOW_WAIT_S)
        return self._lab.silence(host)

    def speed_up(self, host: str) -> int:
        """End `slow_down`, and return the number of frames that were delayed."""
        wire = self._slow.pop(host)
        try:
            return int(wire.ask(b"[]", timeout_s=SLOW_WAIT_S))
        finally:
            self._lab.heal(host)
            wire.close()

    def heal(self, node: str) -> None:
        """Stop dropping a node's frames in the switch."""
        self._lab.heal(node)

    def power_off(self, node: str) -> int:
        """Kill a node's processes and erase its kernel state. The node stays off until `start`."""
        before_ns = now_ns()
        self._off.add(node)
        self._lab.power_off(node)
        return before_ns

    def start(self, node: str) -> int:
        """Power a node on again after `power_off`."""
        before_ns = now_ns()
        self._lab.start(node)
        self._off.discard(node)
        return before_ns

    def freeze(self, node: str) -> int:
        """Send SIGSTOP to every process of a node; hafwd first, so that it cannot restart the
        rest.
        """
        pids = self._lab.all_pids(node)
        if not pids:
            raise StateError(f"{node} has no process that could be stopped")
        named = self._lab.pids(node)
        first = named.get("hafwd", 0)
        before_ns = now_ns()
        self._stop(sorted(pids, key=lambda pid: pid != first))
        return before_ns

    def stop(self, node: str, daemon: str) -> int:
        """Send SIGSTOP to one daemon of a node. Raises StateError if it is not running."""
        pid = self._pid_of(node, daemon, "stopped")
        before_ns = now_ns()
        self._stop([pid])
        return before_ns

    def _stop(self, pids: Sequence[int]) -> None:
        """Send SIGSTOP to the processes and remember them for `thaw`."""
        for pid in pids:
            with suppress(ProcessLookupError):  # A worker may have just exited.
                os.kill(pid, signal.SIGSTOP)
                self._stopped.append((pid, _start_time(pid)))

    def thaw(self) -> int:
        """Send SIGCONT to every process that `freeze` or `stop` stopped."""
        before_ns = now_ns()
        for pid, started in self._stopped:
            with suppress(ProcessLookupError):
                if _start_time(pid) == started:
                    os.kill(pid, signal.SIGCONT)
        self._stopped = []
        return before_ns

    def kill(self, node: str, daemon: str) -> int:
        """Send SIGKILL to one daemon of a node and wait until it has exited."""
        pid = self._pid_of(node, daemon, "killed")
        started = _start_time(pid)
        before_ns = now_ns()
        os.kill(pid, signal.SIGKILL)
        if not wait_until(DEATH_WAIT_S, lambda: _start_time(pid) != started):
            raise StateError(
                f"{daemon} on {node} (pid {pid}) outlived SIGKILL by {DEATH_WAIT_S} s"
            )
        return before_ns

    def restart(self, node: str) -> int:
        """Restart all daemons of a node by sending SIGTERM to hafwd, which labd then restarts."""
        pid = self._pid_of(node, "hafwd", "restarted")
        before_ns = now_ns()
        os.kill(pid, signal.SIGTERM)
        return before_ns

    def run(self, node: str, command: str) -> int:
        """Run a command in a node's namespace. Raises StateError if it fails."""
        before_ns = now_ns()
        process = self._lab.spawn(node, command.split(), stdout=subprocess.DEVNULL)
        if process.wait(COMMAND_S):
            raise StateError(f"{command} failed on {node}")
        return before_ns

    def delete_entries(self, node: str, entries: Collection[FlowEntry]) -> int:
        """Delete conntrack entries from a gateway's kernel."""

        def delete() -> None:
            with RequestSocket() as requests:
                requests.execute([build_delete(entry.key) for entry in entries])

        before_ns = now_ns()
        call_in(namespace_of(node), delete)
        return before_ns

    def _pid_of(self, node: str, daemon: str, what: str) -> int:
        """Return a daemon's PID, or raise StateError saying that it cannot be `what`."""
        pid = self._lab.pids(node).get(daemon)
        if pid is None:
            raise StateError(f"{daemon} is not running on {node}, so it cannot be {what}")
        return pid

    def move(self, holder: str, target: str) -> int:
        """Request a planned move of the group to `target`. Raises RefusedError if it is
        refused.
        """
        request = MoveRequest(
            group=self._lab.config.groups[DRILL_GROUP].index,
            target_id=self._lab.config.nodes[target].id,
            wait_s=MOVE_WAIT_S,
        )
        before_ns = now_ns()
        answer = LocalClient(NodePaths(holder)).move(request)
        if isinstance(answer, Unavailable):
            raise RefusedError(f"move from {holder} to {target}: {answer.reason}")
        if not answer.moved:
            raise RefusedError(f"move from {holder} to {target} refused: {answer.reason}")
        return before_ns

    def undo_all(self) -> None:
        """Undo all injected faults. Safe to call at any time, even without a lab."""
        self.thaw()
        for wire in self._slow.values():
            wire.close()
        self._slow.clear()
        if not self._lab.exists():
            return
        self._lab.heal_all()
        for node, device in sorted(self._unplugged):
            self.plug_in(node, device)
        for node in sorted(self._off):
            self._lab.start(node)
        self._off.clear()


def _set_port(port: str, *, up: bool) -> None:
    """Set a switch port up or down, which gives or removes carrier at its other end."""

    def change() -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sock:
            answer = fcntl.ioctl(sock, _SIOCGIFFLAGS, _IFREQ.pack(port.encode(), 0))
            flags = _IFREQ.unpack(answer)[1]
            wanted = flags | _IFF_UP if up else flags & ~_IFF_UP
            fcntl.ioctl(sock, _SIOCSIFFLAGS, _IFREQ.pack(port.encode(), wanted))

    try:
        call_in(namespace_of(SWITCH), change)
    except OSError as error:
        raise StateError(f"port {port} of the switch: {error.strerror}") from None


def _start_time(pid: int) -> int:
    """Return a process's start time from /proc/PID/stat, or 0 if it is gone or a zombie."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return 0
    return 0 if fields[0] in "ZX" else int(fields[19])
