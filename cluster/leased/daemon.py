"""hafw-leased: the real-time loop that holds leases and opens the kernel gate. Shell.

The loop makes no decisions. It waits for input or the next deadline, calls `LeaseCore`, and
carries out the effects in order.

The safety of the lease depends on two clock readings, which must not be moved:

- `now_ns` for an envelope is read **after** the envelope was received. A voter's grant counts from
  that time. An earlier reading could precede the request, and the grant would end before the
  holder's deadline.
- `now_ns` is read **before** the core is called and anything is sent. A holder's deadline counts
  from that time, so no voter's grant can be older, however late the datagrams leave.

The loop uses `select` because `epoll.poll` rounds its timeout up to a millisecond. In the steady
state it waits in native code instead, which renews the leases meanwhile (`cluster.leased.pulses`).
"""

from __future__ import annotations

import os
import random
import select
import signal
import socket
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, assert_never

from msgspec.structs import replace

from cluster.blocking_calls import BlockingCallExecutor
from cluster.gate.attachment import attached
from cluster.gate.deadlines import GateWriter
from cluster.gate.watch import GateWatch
from cluster.health.look_sockets import LookSockets
from cluster.health.upstream_sockets import UpstreamSockets
from cluster.health.watch import HealthMonitor
from cluster.lease.core import LeaseCore
from cluster.lease.events import (
    NS_PER_MS,
    Announce,
    Attract,
    BlockedReported,
    Effect,
    EnvelopeReceived,
    Event,
    HeavyWorkUntil,
    LeaseParams,
    LogEvent,
    LookRound,
    MoveRequested,
    MulticastReceived,
    NotifySyncd,
    OwnFaults,
    PersistEra,
    PersistTuning,
    PersistVoters,
    PlacementChanged,
    PulsesAllowed,
    Reconfigured,
    ReplyMove,
    ReplyVoters,
    RequestPosition,
    RevisionReported,
    RunAloneRequested,
    SendEnvelope,
    SendPulse,
    SetGate,
    StopRequested,
    SyncdMessageReceived,
    UnreadableDatagram,
    VoterChangeRequested,
)
from cluster.lease.group import GroupCore
from cluster.lease.move_budget import WINDOW_S, WINDOW_VARIABLE
from cluster.lease.stand_in import WAIT_VARIABLE
from cluster.lease.steady import IS_BUILT
from cluster.lease.wire import PULSE_MAGIC, VERSION, Codec, DatagramError, derive_key
from cluster.leased.announcements import Announcements
from cluster.leased.disk_writer import DiskWriter
from cluster.leased.heartbeat_paths import MulticastTracker
from cluster.leased.input_budget import InputBudget
from cluster.leased.longest_file import read_longest_ms
from cluster.leased.meters import ClockRate, DelayMeter, FirstCopy, LinkMeter, SlewMeter
from cluster.leased.placement_file import read_placement
from cluster.leased.plan import PlanLoader
from cluster.leased.pulses import REST_HEARTBEAT_NS, PulseWaiter, pulse_settings
from cluster.leased.realtime import (
    GcSchedule,
    RealtimeSetup,
    enter_realtime,
    enter_realtime_as_witness,
    leave_realtime,
    read_clocks,
    read_skew_ns,
    set_helper_priority,
)
from cluster.leased.role_publisher import RolePublisher
from cluster.leased.signs_of_life import LifeWatch
from cluster.leased.sockets import (
    Copy,
    DuplicateCache,
    LinkSockets,
    heartbeat_filter,
)
from cluster.leased.status import GateFacts, leased_status, length_status, readable_log_fields
from cluster.leased.tuning_file import read_tuning
from cluster.refusals import LEASED_REFUSALS, RefusalLogLimiter
from hafw.base.conditions import Condition
from hafw.base.conditions.leased import HEARTBEAT_PATH_FLOODED, HEARTBEAT_VERSION_DIFFERS
from hafw.base.conditions.model import accept
from hafw.base.crypto.keyring import read_key
from hafw.base.errors import StateError
from hafw.base.ipc.local_socket import LocalSocket
from hafw.base.ipc.messages import (
    Blocked,
    ConfigureReply,
    ConfigureRequest,
    Fitness,
    HeavyWork,
    LeasedMessage,
    LeasedStatus,
    LeaseLengthRequest,
    LeaseLengthStatus,
    LoadedRevision,
    MoveReply,
    MoveRequest,
    NearlySynced,
    NewEpochRequest,
    Placement,
    PolicyInspects,
    PositionReply,
    PositionRequest,
    RestAllowed,
    Rivals,
    RunAloneRequest,
    StatusRequest,
    SyncBeacon,
    VotersReply,
    VotersRequest,
    decode_leased,
    encode,
)
from hafw.base.paths import NodePaths
from hafw.base.process.instance import claim_instance
from hafw.base.process.logs import configure_logs
from hafw.base.process.privileges import Capability, drop_privileges, needed_to_bind, user_of
from hafw.base.process.root_helper import start_helper
from hafw.config.attraction import created_interfaces
from hafw.config.cpus import lease_cpu, usable_cpus
from hafw.config.daemon_main import daemon_main
from hafw.config.key_mismatch import key_conditions
from hafw.config.model import ClusterConfig
from hafw.config.sections import VoterSet
from hafw.kernel.device_list import is_up
from hafw.kernel.neighbours.budget import ArpBudget

if TYPE_CHECKING:
    import structlog


HOUSEKEEPING_NS = 1_000_000_000
ALLOW_REST_NS = 1_000_000_000
REFUSED_NS = 2_000_000_000
"""How long the status remembers a datagram with the wrong key or protocol version."""
BACKLOG_DATAGRAMS = 32
"""With this many datagrams waiting, the loop lets other loops on its CPU run between them.

The backlog after a pause can take longer than a lease to handle. SCHED_FIFO has no time slices, so
other nodes on the same machine, as in a lab or in containers, would lose their leases meanwhile.
"""
_GATEWAY_CAPABILITIES = (Capability.NET_RAW, Capability.NET_ADMIN)
"""NET_RAW is for announcements and upstream checks, and NET_ADMIN for checking that the policy's
tables exist.
"""


_Health = tuple[OwnFaults, tuple[tuple[int, Condition], ...], frozenset[tuple[int, str]]]
"""The findings of the health monitor, the gate watch and the upstream checks."""


def _own_faults(health: _Health) -> OwnFaults:
    """Combine the findings about this node into one event for the core."""
    faults, ungated, unanswered = health
    return replace(faults, unanswered=unanswered, unfit=(*faults.unfit, *ungated))


def now_boottime_ns() -> int:
    """Return CLOCK_BOOTTIME, the clock of all lease deadlines."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


def awaits_syncd(groups: Iterable[GroupCore]) -> bool:
    """Return True if a claim or move is in progress, so a gate may be waiting for hafw-syncd.

    At other times the local socket does not wake a gateway's loop, because beacons would cause a
    third of its idle wake-ups. Messages then wait for at most one heartbeat, and are read before
    the age of the last beacon is checked.
    """
    return any(
        group.handover.busy
        or group.proposer.claim is not None
        or (group.proposer.held is not None and not group.proposer.held.opened)
        for group in groups
    )


def local_event(message: LeasedMessage, sender: str, now_ns: int) -> Event | None:
    """Convert a local message to an event of the core, with `sender` as the reply address.

    Return None for what the shell answers, and for replies, which nobody sends to hafw-leased.
    """
    match message:
        case SyncBeacon() | NearlySynced() | PositionReply() | NewEpochRequest():
            return SyncdMessageReceived(message)
        case MoveRequest():
            return MoveRequested(sender, message)
        case Placement():
            return PlacementChanged(message)
        case Blocked(faults=faults):
            accepted = [
                replace(fault, condition=accept(fault.condition, text)) for fault, text in faults
            ]
            return BlockedReported(tuple(accepted))
        case LoadedRevision(sort_key):
            return RevisionReported(sort_key)
        case PolicyInspects():
            return message
        case HeavyWork(for_s):
            return HeavyWorkUntil(now_ns + int(for_s * 1000) * NS_PER_MS)
        case VotersRequest(number, members):
            return VoterChangeRequested(sender, VoterSet(id=number, members=tuple(members)))
        case RunAloneRequest(dry_run):
            return RunAloneRequested(sender, dry_run)
        case StatusRequest() | LeaseLengthRequest() | ConfigureRequest():
            return None
        case MoveReply() | VotersReply() | ConfigureReply() | LeasedStatus() | LeaseLengthStatus():
            return None
        case _:
            assert_never(message)


class Leased:
    """The main loop of hafw-leased, which connects the lease core to sockets, disk and gate."""

    def __init__(
        self, config: ClusterConfig, node_name: str, log: structlog.stdlib.BoundLogger
    ) -> None:
        """Open the key, gate, state files and sockets. Raises HafwError if the node cannot run."""
        self._config = config
        """The configuration at the start. Only its nodes and timers are sure to be current."""
        self._paths = NodePaths(node_name)
        self._log = log
        self._cpu = lease_cpu(config.cpus, usable_cpus())
        node = config.nodes[node_name]
        self._node_id = node.id
        self._key = derive_key(read_key(self._paths.lease_key), cluster_id=config.cluster_id)
        self._codec = Codec(self._key, cluster_id=config.cluster_id, node_id=node.id)
        self._executor = BlockingCallExecutor()
        self._loader = PlanLoader(config, node_name, self._executor)
        plan = self._loader.plan
        self._group_names = {group.index: group.name for group in plan.groups}
        self._gate: GateWriter | None = None
        self._gate_watch: GateWatch | None = None
        self._machine: HealthMonitor | None = None
        if node.role == "gateway":
            self._gate = self._open_gate(node_name)
            self._roles = RolePublisher(self._gate, self._paths, plan.followed)
            self._gate_watch = GateWatch(
                self._paths, self._gate, plan.devices, self._executor, self._wake
            )
            self._machine = HealthMonitor(plan.needs, self._executor)
        self._has_syncd = node.role == "gateway"
        self._wake_in, self._wake_out = socket.socketpair()
        self._wake_in.setblocking(False)
        self._wake_out.setblocking(False)
        self._disk = DiskWriter(self._paths, self._wake_out, config, config.lease.longest_ms)
        self._core = self._make_core(node_name)
        arp_budget = ArpBudget(node_name if self._gate is not None else "")
        self._announcements = Announcements(
            self._core.groups, self._core.view, arp_budget, self._executor
        )
        self._announcements.use(plan, now_boottime_ns())
        counters = self._core.view.counters
        self._links = LinkSockets(
            plan.paths,
            multicast=str(config.lease.multicast),
            port=config.lease.port,
            counters=counters,
            executor=self._executor,
            budget=arp_budget,
        )
        self._upstream = UpstreamSockets(plan.checks, now_boottime_ns())
        self._looks = LookSockets(node.id, self._executor, arp_budget)
        self._seen: _Health | None = None
        self._local = LocalSocket(
            self._paths.leased_socket, decode_leased, counters, self._paths.syncd_socket
        )
        self._syncd = str(self._paths.syncd_socket)
        self._allow_rest_at_ns = 0
        # A gateway's beacons may wait for its heartbeat only where that is no slower than they.
        self._local_waits = self._has_syncd and config.lease.heartbeat_ms <= config.sync.beacon_ms
        self._link_meter = LinkMeter([])
        self._measure_paths()
        self._multicast_peers: frozenset[int] = frozenset()
        """The peers whose multicast arrives, as the core was last told."""
        self._delay = DelayMeter()
        self._pulses = PulseWaiter(self._core, self._links, self._local, self._gate, self._delay)
        self._housekeeping_at_ns = 0
        self._recent = DuplicateCache()
        self._budget = InputBudget(self._core.params, now_boottime_ns())
        self._flooded: set[int] = set()
        """The flooded descriptors that have been logged, and filtered if they carry heartbeats."""
        self._refusals = RefusalLogLimiter(LEASED_REFUSALS)
        self._other_key_ns: dict[int, int] = {}
        """When each peer last sent a datagram with the wrong key over a link."""
        self._other_version_ns: dict[int, int] = {}
        """When each peer last sent a heartbeat of another protocol version (see `_versions`)."""
        self._versions: dict[int, int] = {}
        self._stopping = False
        self._realtime = RealtimeSetup(realtime=False)
        self._clock_rate = ClockRate(*read_clocks())
        self._slew = SlewMeter(self._core.params.lease_ns, read_skew_ns(), now_boottime_ns())
        self._life: LifeWatch | None = None
        if self._gate is not None and IS_BUILT:
            identity = self._key, config.cluster_id, node.id
            self._life = LifeWatch(*identity, self._gate, self._executor, self._wake_out.fileno())
            self._life.use(plan)

    def _open_gate(self, node_name: str) -> GateWriter:
        """Open the gate's map. Raises StateError if a device is up without its gate attached."""
        gate = GateWriter.open(self._paths)  # StateError: no bpffs, private mount, no map.
        gate.longest_lease_ms = self._config.lease.longest_ms
        for device in created_interfaces(self._config, node_name):
            # A device that is missing or down lets nothing in: its segment is dead.
            if is_up(device.name) and not attached(self._paths, device.name):
                raise StateError(
                    f"{device.name} of group {device.group} (index {device.group_index}) is up, "
                    "but its gate is not attached; prepare the node first (hafwd does it at start)"
                )
        return gate

    def _make_core(self, node_name: str) -> LeaseCore:
        """Raise the era on disk and create the lease core from the stored state."""
        if (disk := self._disk).wrong:
            self._log.error("voters_file_lost", reason=disk.wrong)
        if error := disk.begin():
            self._log.error("era_write_failed", path=str(self._paths.era), error=error)
        stored_ms = read_longest_ms(self._paths.longest_lease)
        params = replace(
            LeaseParams.from_config(self._config, node_name),
            groups=self._loader.plan.groups,
            earlier_lease_ns=disk.longest_ms * NS_PER_MS,
            longest_is_stored=stored_ms >= self._config.lease.longest_ms,
            move_window_ns=int(os.environ.get(WINDOW_VARIABLE, WINDOW_S)) * 1000 * NS_PER_MS,
            stand_in_wait_ms=int(os.environ.get(WAIT_VARIABLE, 0)),
        )
        return LeaseCore(
            params,
            era=disk.era,
            era_durable=not error,
            rng=random.SystemRandom(),
            now_ns=now_boottime_ns(),
            standing=read_placement(self._paths.standing),
            record=disk.record,
            tuning=read_tuning(self._paths.lease_tuning),
        )

    def _measure_paths(self, expected_ns: int = 0) -> None:
        """Measure the paths in use, and expect new ones by `expected_ns`."""
        paths = self._links.plans()
        self._multicast = MulticastTracker(paths)
        self._pulse_settings = pulse_settings(self._key, paths)
        self._link_meter.measure(
            ((path.name, path.peers) for path in paths),
            {path.name: path.turns for path in paths},
            expected_ns,
        )

    def _take_plan(self) -> None:
        """Change every part to the loader's new plan, and tell the core last."""
        plan = self._loader.plan
        begun_ns = now_boottime_ns()
        self._group_names |= {group.index: group.name for group in plan.groups}
        self._links.use(plan.paths)
        self._links.check(begun_ns)
        self._measure_paths(begun_ns + self._core.params.settle_ns)
        self._upstream.replace(plan.checks, begun_ns)
        self._announcements.use(plan, begun_ns)
        if self._life is not None:
            self._life.use(plan)
        faults = OwnFaults()
        if self._machine is not None and self._gate_watch is not None:
            self._roles.follow(plan.followed)
            self._gate_watch.watch(plan.devices)
            self._machine.require(plan.needs, plan.networks)
            self._seen = (
                self._machine.faults,
                self._gate_watch.unfit,
                self._upstream.turn(begun_ns),
            )
            faults = _own_faults(self._seen)
        event = Reconfigured(plan.groups, plan.damping, plan.files_digest, faults, plan.pledges)
        self._execute(self._core.handle(event, now_ns=now_boottime_ns()))
        self._budget.configure(self._core.params)
        took_ms = round((now_boottime_ns() - begun_ns) / NS_PER_MS, 2)
        self._log_event("reconfigured", config=self._loader.digest, took_ms=took_ms)

    # ---- the loop -----------------------------------------------------------------------------

    def run(self, before_threads: Callable[[], None] = lambda: None) -> None:
        """Run the loop until SIGTERM or SIGINT, then release the leases and hand over the vote.

        `before_threads` is called as soon as nothing needs root any longer. If the gate
        disappears, the leases are released and StateError is raised.
        """
        signal.signal(signal.SIGTERM, self._on_signal)
        signal.signal(signal.SIGINT, self._on_signal)
        signal.set_wakeup_fd(self._wake_out.fileno(), warn_on_full_buffer=False)
        collector = GcSchedule(now_boottime_ns())  # Its first collection takes long.
        enter = enter_realtime_as_witness if self._gate is None else enter_realtime
        self._realtime = enter(self._cpu)
        before_threads()
        self._log_event(
            "started",
            era=self._core.view.era,
            realtime=self._realtime.realtime,
            refused=list(self._realtime.refused),
        )
        self._disk.start_monitor(self._log_event)
        try:
            self._poll_health([], now_boottime_ns())
            self._links.check(now_boottime_ns())
            self._executor.start(set_helper_priority)
            wrong = ""
            while not self._stopping and not wrong:
                wrong = self._iterate(collector)
            self._execute(self._core.handle(StopRequested(), now_ns=now_boottime_ns()))
            while not wrong and not self._core.may_exit(now_ns=now_boottime_ns()):
                wrong = self._iterate(collector)
            self._execute(self._core.handle(StopRequested(), now_ns=now_boottime_ns()))
            self._log_event("stopped", reason=wrong)
        finally:
            leave_realtime()
            self.close()
        if wrong:
            raise StateError(wrong)

    def close(self) -> None:
        """Close the daemon's sockets and release its resources."""
        signal.set_wakeup_fd(-1)
        self._local.close()
        if self._life is not None:
            self._life.close()
        if self._machine is not None:
            self._machine.close()
        self._links.close()
        self._upstream.close()
        self._looks.close()
        self._announcements.close()
        if self._gate is not None:
            self._gate.close()
        self._wake_in.close()
        self._wake_out.close()

    def _iterate(self, collector: GcSchedule) -> str:
        """Run one iteration of the loop. Return why the daemon must stop, or "" to continue."""
        cpu_ns = time.thread_time_ns()
        now_ns = now_boottime_ns()
        if not self._core.steady.rests:  # A recreated interface ends the rest.
            self._links.check(now_ns)
        self._allow_pulses(now_ns)
        deadline_ns = self._core.deadline(now_ns=now_ns)
        wake = self._wake_in.fileno()
        readers = [wake, *self._links.descriptors(), *self._upstream.descriptors()]
        if self._machine is not None:
            readers += self._machine.descriptors()
        local = self._local.socket.fileno()
        polls_local = self._local_waits and local not in self._flooded
        if not polls_local or awaits_syncd(self._core.groups.values()):
            readers.append(local)
        wake_ns = self._announcements.deadline(self._looks.deadline(deadline_ns), now_ns)
        if self._life is not None:
            self._life.watch(self._core.stand_ins.watched())
            wake_ns = self._life.deadline(wake_ns, now_ns)
        wait_ns = max(0, wake_ns - now_ns)
        if self._core.steady.renewer is None:
            readers, wait_ns = self._budget.limit_wait(readers, wait_ns, now_ns)
            ready = self._budget.admit(select.select(readers, [], [], wait_ns / 1e9)[0])
            self._correct_slew()
        else:
            ready = self._wait_with_pulses(readers, now_ns, wait_ns)
            pulses_ns = time.thread_time_ns() - cpu_ns
            self._budget.charge_pulses(pulses_ns, now_boottime_ns())
            cpu_ns += pulses_ns
        if polls_local or local in ready:
            self._handle_local(self._local.receive())
        counts: dict[int, int] = {}
        rejected: set[str] = set()
        if ready:
            rejected = self._handle_datagrams(self._links.receive_copies(ready, counts))
            if wake in ready:
                self._handle_wakeups()
        self._poll_life()
        now_ns = now_boottime_ns()
        self._poll_health(ready, now_ns)
        self._charge_input(ready, counts, rejected, time.thread_time_ns() - cpu_ns)
        for result in self._looks.finished(now_ns):
            now_ns = now_boottime_ns()
            self._execute(self._core.handle(result, now_ns=now_ns))
        if self._has_syncd and now_ns >= self._allow_rest_at_ns:
            self._allow_rest_at_ns = now_ns + ALLOW_REST_NS
            self._local.send(encode(RestAllowed()), self._syncd)
        deadline_ns = self._core.steady.deadline(deadline_ns)
        self._delay.woke(deadline_ns, now_ns)
        if now_ns >= deadline_ns:
            self._execute(self._core.tick(now_ns=now_ns))
        # Housekeeping follows a heartbeat. A voter whose timer never expires needs it too.
        if now_ns >= min(deadline_ns, self._housekeeping_at_ns):
            self._housekeeping_at_ns = now_ns + HOUSEKEEPING_NS
            collector.collect_if_due(now_ns)
            self._clock_rate.observe(*read_clocks())
        self._announcements.tick(now_ns)
        if self._loader.poll() is not None:
            self._take_plan()
        return "" if self._gate_watch is None else self._gate_watch.poll(now_ns)

    def _poll_life(self) -> None:
        """Tell the core what the holders' kernels have answered, and what its gate has let in."""
        if self._life is not None:
            for event in self._life.poll(self._core.stand_ins.own, now_boottime_ns()):
                self._execute(self._core.handle(event, now_ns=now_boottime_ns()))

    def _correct_slew(self) -> None:
        """Tell the core if a time daemon has slewed the clock during the last wait."""
        now_ns = now_boottime_ns()
        if gain_ns := self._slew.gain_ns(read_skew_ns(), now_ns):
            self._execute(self._core.notice_slew(gain_ns, now_ns=now_ns))

    def _charge_input(
        self, ready: list[int], counts: dict[int, int], rejected: set[str], work_ns: int
    ) -> None:
        """Charge an iteration's input to the budget, and act on floods that began or ended."""
        self._budget.charge(
            ready,
            datagrams=counts,
            rejected=[fd for fd in counts if self._links.name_of(fd) in rejected]
            if rejected
            else (),
            work_ns=work_ns,
            now_ns=now_boottime_ns(),
        )
        flooded = self._budget.flooded.keys()
        if flooded == self._flooded:
            return
        self._links.filter_only(flooded, heartbeat_filter(self._config.cluster_id))
        for descriptor in flooded - self._flooded:
            self._core.view.counters["input_floods"] += 1
            self._log_event("input_flooded", path=self._input_name(descriptor))
        self._flooded = set(flooded)

    def _input_name(self, descriptor: int) -> str:
        """Name the source of a descriptor's input, for the log."""
        if descriptor in (self._local.socket.fileno(), self._wake_in.fileno()):
            return "local messages"
        if descriptor in self._upstream.descriptors():
            return "upstream checks"
        return self._links.name_of(descriptor) or "kernel notifications"

    def _allow_pulses(self, now_ns: int) -> None:
        """Allow pulses while all paths work, unless a balanced group needs its segments tested."""
        alive_ns = 2 * self._core.params.heartbeat_ns
        allowed = not self._loader.plan.balanced and self._link_meter.all_alive(now_ns, alive_ns)
        settings = self._pulse_settings if allowed and self._budget.allows_pulses(now_ns) else None
        if settings is not self._core.steady.settings:
            self._execute(self._core.handle(PulsesAllowed(settings), now_ns=now_ns))

    def _wait_with_pulses(self, readers: list[int], now_ns: int, wait_ns: int) -> list[int]:
        """Wait as `select` would, while native code renews the leases.

        The monitors are usually polled at each heartbeat. Here they say when they need it.
        """
        core = self._core
        until_ns = now_ns + wait_ns
        polls_ns = [until_ns, *self._upstream.deadlines()]
        polls_ns += [
            watch.deadline() for watch in (self._machine, self._gate_watch) if watch is not None
        ]
        if self._loader.is_loading or self._link_meter.lags():
            polls_ns.append(now_ns)
        poll_ns = max(min(polls_ns), now_ns + core.params.heartbeat_ns // 2)
        ready, messages = self._pulses.wait(readers, min(until_ns, poll_ns), self._slew.step_ns)
        core.steady.catch_up()
        self._correct_slew()
        self._link_meter.on_pulses({n: peer.heard_ns for n, peer in core.view.peers.items()})
        self._handle_local(messages)
        return ready

    def _handle_datagrams(self, datagrams: list[Copy]) -> set[str]:
        """Authenticate the peers' datagrams, and pass each to the core once.

        Return the names of the paths that delivered an invalid datagram.
        """
        counters = self._core.view.counters
        find = self._recent.find
        again = self._link_meter.again
        rejected: set[str] = set()
        reported_unreadable = False
        now_ns = now_boottime_ns()
        if len(datagrams) >= BACKLOG_DATAGRAMS:
            self._link_meter.on_backlog(now_ns)
        for datagram, path, by_multicast in datagrams:
            first = find(datagram)
            if first is not None:  # Most are duplicates, which only update the path's statistics.
                again(first, path, now_ns)
                if by_multicast:
                    self._multicast.on_multicast(first.sender, first.ordinal_to_all, path)
                continue
            if len(datagrams) >= BACKLOG_DATAGRAMS:
                os.sched_yield()
            now_ns = now_boottime_ns()  # Read after receiving: see the module's docstring.
            if datagram.startswith(PULSE_MAGIC):
                if (link := self._links.link_numbers.get(path)) is not None:
                    self._execute(self._core.steady.on_pulse(datagram, link, now_ns))
                continue
            try:
                sender, envelope = self._codec.open(datagram)
            except DatagramError as error:
                counters[error.reason] += 1
                rejected.add(path)
                if self._links.is_from_peer(path, error.reason):
                    if error.reason == "bad_tag":
                        self._other_key_ns[datagram[3]] = now_ns
                    elif error.reason == "wrong_version":
                        self._other_version_ns[datagram[3]] = now_ns
                        self._versions[datagram[3]] = datagram[2]
                    is_ignored = reported_unreadable or self._links.could_be_forged(
                        path, error.reason
                    )
                    # A paired gateway acts on its partner's silence, and not on the witness's.
                    if not is_ignored and self._core.view.may_vote_for(datagram[3]):
                        reported_unreadable = True
                        self._execute(self._core.handle(UnreadableDatagram(), now_ns=now_ns))
            else:
                self._execute(self._core.handle(EnvelopeReceived(sender, envelope), now_ns=now_ns))
                first = FirstCopy(sender, now_ns, self._core.view.round_trip_at(sender, now_ns))
                self._recent.add(datagram, first)
                beats = REST_HEARTBEAT_NS // self._core.params.heartbeat_ns
                self._link_meter.first(first, path, beats if self._core.steady.rests else 1)
                if not envelope.to:
                    first.ordinal_to_all = self._multicast.count(sender)
                if by_multicast:
                    self._multicast.on_multicast(sender, first.ordinal_to_all, path)
            for reason, count in self._refusals.due_for_log(counters, now_ns):
                # The sender's id in a rejected datagram is not authenticated.
                self._log_event(
                    "datagram_refused", reason=reason, count=count, path=path,
                    named=datagram[3] if len(datagram) > 3 else 0,
                )  # fmt: skip
        if (peers := self._multicast.trusted()) != self._multicast_peers:
            self._multicast_peers = peers
            self._execute(self._core.handle(MulticastReceived(peers), now_ns=now_boottime_ns()))
        return rejected

    def _handle_local(self, messages: Iterable[tuple[LeasedMessage, str]]) -> None:
        """Handle messages from this node's other daemons and from hafwctl."""
        clients: list[str] = []
        for message, sender in messages:
            now_ns = now_boottime_ns()
            event = local_event(message, sender, now_ns)
            if event is not None:
                self._execute(self._core.handle(event, now_ns=now_ns))
            elif isinstance(message, StatusRequest):
                clients.append(sender)
            elif isinstance(message, LeaseLengthRequest):
                self._local.send(encode(length_status(self._core, now_ns)), sender)
            elif isinstance(message, ConfigureRequest):
                self._local.send(encode(self._loader.on_request(message.digest)), sender)
            elif not isinstance(message, Blocked):
                self._core.view.counters["local_unexpected"] += 1
        if clients:  # Build the status once, so that a flood of requests cannot stall the loop.
            status = replace(self._status(now_boottime_ns()), config=self._loader.digest)
            reply = encode(status)
            for client in clients:
                self._local.send(reply, client)

    def _wake(self) -> None:
        """End the loop's wait. Any thread may call this."""
        with suppress(OSError):  # A wake-up is pending already, or the loop has ended.
            self._wake_out.send(b"\0")

    def _handle_wakeups(self) -> None:
        """Drain the wake-up socket, and pass the results of finished disk writes to the core."""
        try:
            self._wake_in.recv(4096)
        except BlockingIOError:
            return
        for event in self._disk.finished():
            self._execute(self._core.handle(event, now_ns=now_boottime_ns()))

    def _poll_health(self, ready: list[int], now_ns: int) -> None:
        """Poll this node's health and upstream checks, and report changed faults to the core.

        Upstream checks have no timer of their own: those that are due run in the next iteration.
        """
        unanswered = self._upstream.turn(now_ns)
        if self._machine is None or self._gate_watch is None:
            return
        self._machine.poll(ready, now_ns)
        seen = self._machine.faults, self._gate_watch.unfit, unanswered
        if seen != self._seen:
            self._seen = seen
            self._execute(self._core.handle(_own_faults(seen), now_ns=now_ns))
            for group in self._loader.plan.balanced:
                self._send_fitness(group)

    def _send_rivals(self, index: int) -> None:
        """Tell hafw-syncd which gateways may hold a group beside this one."""
        group = self._core.groups.get(index)
        if group is not None and group.active and (nodes := group.rivals.nodes):
            self._local.send(encode(Rivals(index, nodes)), self._syncd)

    def _send_fitness(self, group: int) -> None:
        """Tell hafw-syncd whether this node can forward a balanced group, and for which peers."""
        if balanced := self._loader.plan.balanced.get(group):
            view = self._core.view
            director = self._core.groups[group].role.holder
            why_not = view.own_handicap(director, group, now_boottime_ns())
            segments, candidates = balanced
            # Silence says nothing about the peer on a segment that is new or has no carrier here.
            dead = view.fitness.faults.dead
            new = view.fitness.settling.probation.get(group, ())
            shared_links = self._loader.plan.shared_links
            live = {
                shared_links.get(segment, segment): segment
                for segment in segments
                if segment not in dead and f"segment {segment}" not in new
            }
            unheard = {
                peer: live[path]
                for peer in candidates
                if (path := self._link_meter.unheard(peer, live))
            }
            self._local.send(encode(Fitness(group, why_not, unheard)), self._syncd)

    def _on_signal(self, _signum: int, _frame: object) -> None:
        """Ask the main loop to stop."""
        self._stopping = True

    def _execute(self, effects: list[Effect]) -> None:
        """Carry out the core's effects in order."""
        for effect in effects:
            match effect:
                case SendEnvelope(to, envelope, everywhere, multicast_only):
                    datagram = self._codec.seal(envelope)
                    self._links.send(
                        datagram, to, everywhere=everywhere, multicast_only=multicast_only
                    )
                case SendPulse(datagram, to):
                    self._links.send_pulse(datagram, self._core.view.multicast_only(), to)
                case SetGate(group, announce_ns, accept_ns):
                    if self._gate is not None:
                        self._gate.store(group, announce_ns=announce_ns, accept_ns=accept_ns)
                        self._roles.wake(group)
                case Announce(group):
                    self._announcements.announce(group, now_boottime_ns())
                case Attract(group):
                    if self._life is not None:
                        self._life.attract(group)
                case LookRound():
                    self._looks.begin(effect, self._loader.plan.looks, now_boottime_ns())
                case PersistEra(era):
                    self._disk.write_era(era)
                case PersistTuning(tuning):
                    self._disk.write_tuning(tuning)
                case PersistVoters(record):
                    self._disk.write_voters(record)
                case NotifySyncd(message):
                    if self._has_syncd:
                        self._send_rivals(message.group)
                        self._local.send(encode(message), self._syncd)
                        self._send_fitness(message.group)
                        self._roles.store(message)
                        self._announcements.on_holder(
                            message.group, message.holder_id, now_boottime_ns()
                        )
                case RequestPosition(group, epoch):
                    question = encode(PositionRequest(group=group, epoch=epoch))
                    self._local.send(question, self._syncd)
                case ReplyMove(token, reply):
                    self._local.send(encode(reply), token)
                case ReplyVoters(token, reason):
                    self._local.send(encode(VotersReply(reason=reason)), token)
                case LogEvent(event, facts):
                    self._log_event(event, **dict(facts))
                case _:
                    assert_never(effect)

    def _log_event(self, event: str, **facts: object) -> None:
        """Log an event, with ids translated to names. Write errors are only counted."""
        if isinstance(index := facts.get("group"), int):
            facts["group"] = self._group_names.get(index, index)
        try:
            self._log.info(event, **readable_log_fields(self._config, facts))
        except OSError:
            self._core.view.counters["log_errors"] += 1  # A full disk must not end a lease.

    def _refused_alarms(self, now_ns: int) -> list[Condition]:
        """Return alarms for peers that only send heartbeats with the wrong key or version."""
        view = self._core.view
        alive = {peer.node_id for peer in view.alive_peers(now_ns)}

        def silent(refused_ns: dict[int, int]) -> list[int]:
            """Return the unreachable peers from which a datagram was rejected recently."""
            return [
                node
                for node, at_ns in refused_ns.items()
                if node in view.peers and node not in alive and now_ns - at_ns < REFUSED_NS
            ]

        return [
            *key_conditions(
                self._config,
                self._node_id,
                "leased",
                refused=silent(self._other_key_ns),
                heard=bool(alive),
            ),
            *(
                HEARTBEAT_VERSION_DIFFERS(
                    peer=self._config.node_name(node),
                    newer=self._versions[node] > VERSION,
                    version=self._versions[node],
                    own_version=VERSION,
                )
                for node in silent(self._other_version_ns)
            ),
        ]

    def _status(self, now_ns: int) -> LeasedStatus:
        """Build the reply to a status request."""
        self._core.notice_stall(now_ns)
        gate = self._gate

        def facts(group: int) -> GateFacts:
            """Read the group's deadlines and drop counters from the kernel."""
            assert gate is not None
            deadlines = gate.read(group)
            dropped_in, dropped_out = gate.dropped(group)
            return deadlines.announce_ns, deadlines.accept_ns, dropped_in, dropped_out

        flooded = sorted(map(self._links.name_of, self._flooded))
        return leased_status(
            self._core,
            now_ns=now_ns,
            pid=os.getpid(),
            realtime=self._realtime.realtime,
            machine_alarms=[
                *self._realtime.alarms,
                *self._clock_rate.alarms(),
                *self._disk.conditions(),
                *self._refused_alarms(now_ns),
                *(HEARTBEAT_PATH_FLOODED(link=path) for path in flooded if path),
            ],
            delay=self._delay.read(now_ns),
            links=self._link_meter,
            gate=None if gate is None else facts,
        )


def _run(config: ClusterConfig, name: str, _: Path) -> None:
    """Take the instance lock, start the root helper and run the loop without root."""
    log = configure_logs("leased", name)
    with claim_instance(NodePaths(name), "leased"):
        leased = Leased(config, name, log)
        user = user_of("leased")
        is_gateway = config.nodes[name].role == "gateway"
        # Later allocations are locked too, and without IPC_LOCK they count against RLIMIT_MEMLOCK.
        keep = [Capability.IPC_LOCK, *needed_to_bind(config.lease.port)]
        if is_gateway:
            keep += _GATEWAY_CAPABILITIES
        start_helper("leased", user, [Capability.NET_ADMIN] if is_gateway else [])
        leased.run(partial(drop_privileges, user, keep))


def main() -> None:
    """Run ``hafw-leased --node NAME --config FILE``, as root in the node's namespace."""
    daemon_main("hafw-leased", "The lease loop of one node. Started by hafwd.", _run)


if __name__ == "__main__":
    main()
