"""The main loop of hafw-syncd. Shell.

Each turn handles a bounded amount of these, in order: messages from hafw-leased, datagrams from
peers, conntrack events, snapshot traffic, and one slice of a pass. The loop checks between them
whether a beacon is due, because hafw-leased treats overdue beacons as "unsynced". A turn that
brought only beacons and ordinary flows ends after the events, and at rest after the datagrams.
Long conntrack dumps run in threads (`sync.conntrack.dumper`).

Background work runs after unusual input, at the parts' deadlines, and once a second. Only a part
that is in the middle of a job is polled.

The decisions are made elsewhere. `sync.groups.roles` decides who holds a group,
`sync.groups.publisher` and `sync.groups.table_pass` what is published,
`sync.peers.incoming_stream` and `sync.groups.replica` what is accepted, and `sync.groups.synced`
whether this node is synced.
"""

from __future__ import annotations

import ctypes
import gc
import math
import socket
import sys
import time
from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, assert_never

import zmq
from msgspec.structs import replace

from hafw.base.conditions import Condition, syncd
from hafw.base.crypto.keyring import Keyring
from hafw.base.human import format_epoch
from hafw.base.ipc.messages import (
    ConfigOffered,
    FastPathPermit,
    Fitness,
    FlowReply,
    FlowRequest,
    NearlySynced,
    Position,
    PositionReply,
    PositionRequest,
    RestAllowed,
    ResyncReply,
    ResyncRequest,
    Rivals,
    RoleChange,
    StatusRequest,
    SyncBeacon,
    SyncdMessage,
    SyncdStatus,
    VerifyReply,
    VerifyRequest,
    Weights,
)
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.kernel.neighbours.budget import ArpBudget
from sync.assembly import SyncdParts
from sync.conflict_listener import ConflictListener
from sync.conntrack.sockets import Overrun
from sync.event_reader import EventReader
from sync.groups.merger import ConnectionsMerged
from sync.groups.roles import (
    BecomeStale,
    Follow,
    ListeningClock,
    RoleEffect,
    StartHolding,
    StopHolding,
)
from sync.peers.beacon_pace import BeaconPace
from sync.postponer import Postponer
from sync.status import SyncStatusBuilder

if TYPE_CHECKING:
    import structlog


RECEIVE_SLICE_S = 0.004
BACKLOG_S_MAX = 0.02
"""How long a NACK is delayed for the sockets to drain."""
DRAIN_BEFORE_HOLDING_S = 0.1
"""The time limit for applying the previous holder's datagrams before this node starts to
publish.
"""
DRAIN_POSITION_S = 0.02
DRAIN_BEFORE_STOP_S = 0.2
IDLE_S_MAX = 0.1
"""The longest wait while a part has a job, whose timeouts and retries name no deadline."""
BEACON_ALIGN_PERIODS = 1.15
"""How long to wait for a peer's next beacon before sending one anyway, in beacon periods."""
TRIM_FLOWS = 5_000
COLLECT_OBJECTS_MAX = 20_000
"""The number of new objects up to which a garbage collection fits into one turn."""
EVALUATE_EVERY_S = 0.001  # The shortest interval between evaluations of "synced".
APPLIED_REPORT_S = 0.005
"""The shortest interval at which a new applied position is reported to hafw-leased."""
_malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", lambda _: 0)  # Only glibc has it.


class Syncd:
    """The replication daemon and its main loop. Construct it, call `run`, then `close`."""

    def __init__(
        self,
        config: ClusterConfig,
        node_name: str,
        ring: Keyring,
        paths: NodePaths,
        log: structlog.stdlib.BoundLogger,
        before_threads: Callable[[], None] = lambda: None,
    ) -> None:
        self._config = config
        self._node_name = node_name
        self._log = log
        self._node_id = config.nodes[node_name].id
        self._names = {group.index: name for name, group in config.groups.items()}
        arp_budget = ArpBudget(node_name)  # This needs root, which the parts give up.
        parts = SyncdParts(config, node_name, ring, paths, before_threads, arp_budget.take)
        self._parts = parts
        self._bus = parts.bus
        self._events = parts.events
        self._reader = parts.reader
        self._transport = parts.transport
        self._outbox = parts.outbox
        self._inbox = parts.inbox
        self._audience = parts.audience
        self._roles = parts.roles
        self._role_clock = ListeningClock()
        self._groups = parts.groups
        self._balanced = parts.balanced
        self._fast_path = parts.fast_path
        self._fast_path_fds = (
            {s.fileno() for s in parts.fast_path.sockets} if parts.fast_path else set()
        )
        self._holder = parts.holder
        self._follower = parts.follower
        self._merger = parts.merger
        self._reception = parts.reception
        self._server = parts.server
        self._held_packets = parts.held_packets
        self._conflicts = ConflictListener(config, node_name, arp_budget.take)
        self._postponer = Postponer(config, self._node_id, parts, log)
        self._reporter = SyncStatusBuilder(config, self._node_id, parts)
        self._stopping = self._reloading = self._has_offer = False
        self._key_problem = ""
        self._counters: Counter[str] = Counter()
        self._server_problems: list[Condition] = []
        self._waiting = SyncdPoller(parts)
        self._read_from = 0
        self._beacon_s = config.sync.beacon_ms / 1e3
        self._pace = BeaconPace(self._beacon_s, config.sync.rest_beacon_ms / 1e3)
        self._beacon_at = self._beacon_sent_at = self._work_at = 0.0
        self._unusual = self._trimmed = 0
        self._last_report: SyncBeacon | None = None
        self._reported_at = self._evaluated_at = 0.0
        self._second_at = 0.0
        self._report_at = math.inf
        """When to send hafw-leased a position that the rate limit has delayed."""
        self._reasons: dict[int, str] = {}

    # -- lifecycle

    def stop(self, *_: object) -> None:
        """Make the main loop end after the current turn. A signal handler."""
        self._stopping = True

    def reload(self, *_: object) -> None:
        """Make the next turn reload the keys. A signal handler."""
        self._reloading = True
        self._parts.waker.wake()

    def run(self) -> None:
        """Run the main loop until `stop` is called."""
        self._log.info("syncd_started", session=f"{self._outbox.session:016x}")
        self._parts.find_empty_groups()
        # With hundreds of thousands of records a full collection takes half a second, which would
        # delay the beacon. Records have no cycles, so reference counting frees them.
        gc.collect()
        gc.freeze()
        gc.disable()
        sys.setswitchinterval(0.001)  # A dump thread must not delay the beacon.
        while not self._stopping:
            self._turn()
        if self._holder.held:
            self._read_all_events(DRAIN_BEFORE_STOP_S)
            self._outbox.flush()
        self._log.info("syncd_stopped")

    def close(self) -> None:
        """Close all parts of hafw-syncd."""
        self._parts.close()
        self._conflicts.close()

    def _turn(self) -> None:
        """Run one iteration of the main loop: wait, then handle messages, datagrams and events."""
        # Call only the parts that have input: at many turns a second, idle calls dominate.
        ready = self._wait()
        self._role_clock.on_poll(now=time.monotonic())
        if self._is_quiet and self._turn_at_rest(ready):
            return
        self._counters["loop_full_turns"] += 1
        if self._fast_path is not None and not ready.isdisjoint(self._fast_path_fds):
            self._fast_path.read_changes()
        if self._reception.has_more:
            self._deliver(time.monotonic())
            self._evaluated_at = 0.0
        if self._parts.waker.fileno() in ready:
            self._parts.waker.clear()
        if self._reloading:
            self._reload_keys()
        if self._bus.socket.fileno() in ready:
            self._flush(time.monotonic())
            for message, sender in self._bus.receive():
                self._on_local(message, sender)
        peers = self._waiting.peers
        self._receive([peers[n] for n in peers if n in ready], time.monotonic() + RECEIVE_SLICE_S)
        self._align_beacon()
        self._beacons()
        self._pass_held_packets(ready)
        if self._events.fileno() in ready or self._reader.pending:
            self._read_events()
            self._outbox.flush()
        else:
            self._holder.on_drained()
        unusual = self._reader.unusual + self._reception.unusual
        has_unusual_input = unusual != self._unusual or not ready <= self._waiting.usual
        if has_unusual_input or self._balanced or self._is_work_due(time.monotonic()):
            self._unusual = unusual
            self._work(ready)
            self._work_at = self._next_work(time.monotonic())
        if self._pace.is_resting and self._pace.wakes(self._news()):
            self._beacon_at = min(self._beacon_at, time.monotonic() + self._beacon_s)

    def _pass_held_packets(self, ready: set[object]) -> None:
        """Take the first packets that the kernel or a peer has passed, and release those that can
        go on.
        """
        held = self._held_packets
        if not ready.isdisjoint(held.descriptors):
            held.read(now=time.monotonic())
        for message in self._inbox.held_packets:
            held.on_message(message, now=time.monotonic())
        self._inbox.held_packets.clear()
        if held.next_at < math.inf:
            held.release(now=time.monotonic())

    @property
    def _is_quiet(self) -> bool:
        """Whether events are rare. A postponed flood has many, although the stream may rest."""
        return self._pace.is_resting and not self._holder.postponed.level

    def _turn_at_rest(self, ready: set[object]) -> bool:
        """Exchange beacons and probes. Return False if anything else needs a full turn."""
        now = time.monotonic()
        peers = self._waiting.peers
        if self._balanced or self._reader.pending or self._is_work_due(now):
            return False
        if ready:
            if not ready <= peers.keys():
                return False
            before = self._stream_state()
            for descriptor in peers.keys() & ready:
                self._reception.read(peers[descriptor], now=now)
                self._deliver(now)
            has_input = self._inbox.deadline() is not None or self._inbox.held_packets
            if has_input or self._stream_state() != before:
                return False
            self._align_beacon()
        elif now < self._beacon_at:
            return False
        reach = self._parts.reach
        has_path_news = reach.paths.probed or reach.detour.pressing or self._audience.has_changed
        if has_path_news or now >= min(self._beacon_at, self._report_at):
            self._beacons()
        return True

    def _stream_state(self) -> object:
        """Return a value that changes if a datagram brings deltas, a session or an epoch."""
        inbox = self._inbox
        epochs = inbox.epochs.copy()
        return self._reception.unusual, inbox.stream.standings(), epochs, self._outbox.session

    def _is_work_due(self, now: float) -> bool:
        """Return True if a part's deadline has come, or the housekeeping may run."""
        return now >= self._work_at or now >= self._second_at

    def _work(self, ready: set[object]) -> None:
        """Give the snapshot server, follower, hand-off, holder and other parts one slice each."""
        self._counters["loop_work_passes"] += 1
        self._outbox.flush()
        self._beacons()
        now = time.monotonic()
        if not ready.isdisjoint(self._server.sockets):
            self._server.on_readable(now=now)
        self._server.work(now=now)
        if self._merger.has_job and not self._follower.is_fetching:
            self._follower.reconciler.work(now=now)
            self._merge(now)
        else:
            self._follower.work(now=now)
        self._beacons()
        self._hand_off()
        self._holder.work(now=time.monotonic())
        if self._fast_path is not None:
            self._fast_path.work(self._holder.adopted_groups, now=time.monotonic())
        self._parts.verifier.work(now=time.monotonic())
        self._outbox.flush()
        self._every_second()

    def _merge(self, now: float) -> None:
        """Advance the merge of a rival's flows, and adopt the group again after each part."""
        result = self._merger.work(now=now)
        if result is None:
            return
        if isinstance(result, ConnectionsMerged):
            self._on_roles(self._roles.on_merged(result.group))
            return
        group = self._names[result.group]
        peer = self._config.node_name(result.rival_id)
        if result.is_complete:
            self._log.info("flows_merged", group=group, peer=peer, **result.outcomes)
        else:
            self._log.warning("merge_failed", group=group, peer=peer, **result.outcomes)
        # With `own_mac`, the loser's last frames looked like those of a host that has the VIPs.
        self._conflicts.settle_again(result.group)
        if result.outcomes or not result.is_complete:
            self._on_roles(self._roles.on_merged(result.group))

    def _hand_off(self) -> None:
        """Deliver received hand-off orders and answers, and run each balanced group's periodic
        work.
        """
        messages = self._inbox.handoffs
        self._inbox.handoffs = []
        for sender_id, session, message in messages:
            if message.group in self._balanced:
                self._balanced[message.group].on_message(
                    sender_id, session, message, now=time.monotonic()
                )
        for number, balance in self._balanced.items():
            for owner in balance.work(now=time.monotonic()):
                self._log.info(
                    "owner_unusable" if owner.why_not else "owner_usable",
                    group=self._names[number],
                    peer=self._config.node_name(owner.node_id),
                    reason=owner.why_not,
                    links=owner.links,
                )
            self._beacons()

    def _wait(self) -> set[object]:
        """Wait for input or the next deadline, and return the readable descriptors and sockets."""
        until = min(
            self._work_at,
            self._beacon_at,
            self._report_at,
            self._inbox.deadline() or math.inf,
            self._held_packets.next_at,
        )
        try:
            return self._waiting.ready(until, natively=not self._is_quiet)
        except Overrun:
            self._log.warning("event_overrun")
            return {self._events.fileno()}

    def _next_work(self, now: float) -> float:
        """Return the time at which background work is next due."""
        parts = (self._server, self._follower, self._merger, self._parts.verifier)
        if any(part.busy for part in parts) or self._holder.busy(now=now):
            return now
        polled = (self._server, self._follower.reconciler, self._merger, self._parts.verifier)
        # The follower's snapshots and repairs are polled because it is unsynced meanwhile.
        unsynced = self._last_report is None or bool(self._last_report.reasons)
        return min(
            self._second_at + IDLE_S_MAX,  # A beacon usually wakes the loop before that.
            self._beacon_at if unsynced else math.inf,
            now + IDLE_S_MAX if any(part.has_job for part in polled) else math.inf,
            math.inf if (holder_due_at := self._holder.next_at()) is None else holder_due_at,
            math.inf if self._fast_path is None else self._fast_path.next_at,
            *(balance.next_at for balance in self._balanced.values()),
        )

    def _reload_keys(self) -> None:
        """Reload the keyring and log the result."""
        self._reloading = False
        self._key_problem = self._parts.reload_keys()
        if self._key_problem:
            self._log.error("keys_refused", reason=self._key_problem)
        else:
            ring = self._parts.ring
            self._log.info("keys_loaded", seals=ring.seals, opens=sorted(ring.by_id))

    def _take_offer(self) -> None:
        """Take the VIPs and segments of the configuration that hafwd offers.

        hafwd restarts this daemon for any other setting that it uses. Sockets may be closed here,
        so this runs at the end of a turn.
        """
        self._has_offer = False
        if (config := self._parts.offers.take()) is None:
            return
        self._parts.use_segments(config, self._node_name)
        self._conflicts.use(config, self._node_name)
        self._reader.gather_s = config.sync.gather_ms / 1e3
        self._postponer.is_enabled = config.sync.postpone
        self._log.info("config_taken")

    # -- leased and hafwd

    def _on_local(self, message: SyncdMessage, sender: str) -> None:
        """Handle one message from hafw-leased, hafwd or hafwctl."""
        if not isinstance(message, RoleChange | Rivals | RestAllowed | StatusRequest):
            self._work_at = 0.0
        if self._holder.held and isinstance(message, StatusRequest | FlowRequest):
            self._read_events()  # The answer must include the gathered flows.
            self._outbox.flush()
        match message:
            case RoleChange():
                now = self._role_clock.listened_s
                state = self._roles.states.get(message.group)
                if message.active and state is not None and not state.active:
                    self._drain_peers()
                self._on_roles(self._roles.on_role_change(message, now=now))
            case Rivals():
                self._roles.on_rivals(message)
            case RestAllowed():
                self._pace.allow_rest(now=time.monotonic())
            case PositionRequest(group, epoch):
                self._reader.on_move(now=time.monotonic())
                self._read_all_events(DRAIN_POSITION_S)
                self._outbox.flush()
                position = Position(self._node_id, self._outbox.session, self._outbox.position)
                self._bus.answer(PositionReply(group, epoch, position), sender)
                self._beacon_at = 0.0  # The beacon ends the native wait of the move's target.
            case StatusRequest():
                self._bus.answer(self._status(), sender)
            case ConfigOffered():
                self._has_offer = True
                self._second_at = 0.0
            case VerifyRequest():
                self._parts.verifier.ask(sender)
            case ResyncRequest():
                self._bus.answer(self._parts.resync(now=time.monotonic()), sender)
            case Fitness() | Weights():
                if message.group in self._balanced:
                    self._balanced[message.group].on_local(message, now=time.monotonic())
            case FastPathPermit() as permit:
                if self._fast_path is not None:
                    self._fast_path.permit(permit)
            case FlowRequest(key):
                record = self._parts.registry.get(key)
                reply = FlowReply(replicated=record is not None)
                if record is not None and record.group in self._balanced:
                    reply = self._balanced[record.group].explain(key, now=time.monotonic())
                self._bus.answer(reply, sender)
            case SyncdStatus() | VerifyReply() | ResyncReply() | FlowReply():
                self._counters["local_unexpected"] += 1
            case _:
                assert_never(message)

    def _on_roles(self, effects: list[RoleEffect]) -> None:
        """Carry out role changes: start or stop holding, mark a group stale, or follow a
        holder.
        """
        for number, state in self._roles.states.items():
            group = self._groups[number]
            group.epoch = state.epoch
            group.active = state.rejects_deltas
        now = time.monotonic()
        for effect in effects:
            self._work_at = 0.0
            name = self._names[effect.group]
            if (balance := self._balanced.get(effect.group)) is not None:
                balance.on_role(effect, now=now)
            match effect:
                case StartHolding():
                    # A stand-in leaves stale entries within an epoch.
                    clean = (
                        effect.first
                        and not self._roles.states[effect.group].stale_windows
                        and self._parts.clean_epochs.was_clean(effect.group, effect.epoch)
                    )
                    # The previous process may have ended in the middle of a hand-off.
                    stale = effect.first and balance is not None
                    effect = replace(effect, contiguous=(effect.contiguous or clean) and not stale)
                    self._log.info(
                        "group_held",
                        group=name,
                        epoch=format_epoch(effect.epoch),
                        contiguous=effect.contiguous,
                        known_flows=self._parts.registry.count(effect.group),
                    )
                    self._parts.read_timeouts()
                    if in_step := self._follower.last_in_step(effect.group):
                        self._merger.note_in_step(effect.group, *in_step)
                    self._follower.on_held(effect.group, now=now)
                    if self._audience.is_selective:
                        self._send_beacon(now)  # New listeners skip to here.
                    self._audience.hold(effect.group)
                    self._parts.use_audience()
                    self._holder.start(effect, now=now)
                case StopHolding(group=number):
                    self._log.info("group_released", group=name)
                    # Send the events read while holding. Those still in the socket are not sent.
                    self._outbox.flush()
                    self._holder.stop(number)
                    self._audience.release(number, self._outbox.session, self._outbox.position)
                    self._server.cancel_group(number)
                case BecomeStale(group=number):
                    flows = self._follower.on_stale(number, now=now)
                    self._log.info("group_stale", group=name, flows=flows)
                case Follow(group=number, holder_id=holder_id, epoch=epoch):
                    holder = self._config.node_name(holder_id)
                    self._log.info(
                        "group_followed", group=name, holder=holder, epoch=format_epoch(epoch)
                    )
                    self._follower.on_follow(number, holder_id, now=now)
                case _:
                    assert_never(effect)

    # -- peers

    def _receive(self, sockets: list[socket.socket], until: float) -> bool:
        """Read and apply the peers' datagrams, round robin. Return True if some remain at
        `until`.
        """
        now = time.monotonic()
        found = True
        while found and sockets:
            found = False
            for _ in range(len(sockets)):
                self._read_from = (self._read_from + 1) % len(sockets)
                more = self._reception.read(sockets[self._read_from], now=now)
                self._deliver(now)
                found = found or more
            now = time.monotonic()
            if now >= until:
                break
        # A datagram that seems missing may still be in a socket, so drain before a NACK.
        due = self._inbox.deadline()
        if due is not None and (not found or now > due + BACKLOG_S_MAX):
            self._reception.tick(now=now)
            self._deliver(now)
        self._flush(now)
        return found

    def _flush(self, now: float) -> None:
        """Write the delivered deltas to the kernel and record the position, before any beacon."""
        self._follower.flush(now=now)
        self._inbox.note_applied(
            self._parts.has_all_flows_of, now=self._reception.applied_at or time.monotonic()
        )

    def _deliver(self, now: float) -> None:
        """Pass the datagrams read to the follower, updating the roles at each newer epoch."""
        while (newer := self._reception.deliver(now=now)) is not None:
            self._follower.flush(now=now)
            self._on_roles(self._roles.on_superseded(newer.group, newer.epoch, newer.holder_id))
            assert self._groups[newer.group].epoch >= newer.epoch, newer

    def _drain_peers(self) -> None:
        """Apply what the previous holder has sent, before this node starts publishing a group."""
        until = time.monotonic() + DRAIN_BEFORE_HOLDING_S
        sockets = self._transport.sockets()
        while self._receive(sockets, time.monotonic() + RECEIVE_SLICE_S):
            self._beacons()
            if time.monotonic() >= until:
                self._counters["drain_before_holding_cut"] += 1
                return

    # -- the kernel

    def _read_events(self) -> bool:
        """Process one slice of conntrack events. Return True if more may be waiting."""
        try:
            return self._reader.read()
        except Overrun:
            self._log.warning("event_overrun")
            return True

    def _read_all_events(self, seconds: float) -> None:
        """Publish the pending events and the postponed connections, for at most `seconds`."""
        until = time.monotonic() + seconds
        while self._read_events():
            if time.monotonic() >= until:
                self._counters["position_drain_cut"] += 1
                return
        while self._holder.postponed.oldest_at() is not None and time.monotonic() < until:
            self._holder.publish_oldest_connection(now=time.monotonic())

    # -- timers

    def _align_beacon(self) -> None:
        """Align this node's beacon with that of a peer with a lower id, which saves a wake-up."""
        if self._inbox.pace_heard:
            self._inbox.pace_heard = False
            now = time.monotonic()
            if now - self._beacon_sent_at > self._beacon_s / 4 or now >= self._beacon_at:
                self._beacon_at = now
                self._beacons()
            self._beacon_at = now + self._pace.interval_s * BEACON_ALIGN_PERIODS

    def _news(self) -> object:
        """Return a value that changes whenever the peers should soon get a beacon."""
        epochs = [state.epoch for state in self._roles.states.values()]
        return self._outbox.position, self._inbox.applied, epochs, self._parts.ring

    def _schedule_beacon(self, now: float) -> None:
        """Set the time of the beacon after this one, which is later if the node is at rest."""
        outbox = self._outbox
        report = self._last_report
        partners = self._audience.partners
        self._pace.on_beacon(
            self._news(),
            is_synced=report is not None and not report.reasons,
            heard_at={
                peer: beacon_at
                for peer, beacon_at in self._inbox.beacon_at.items()
                if peer in partners
            },
            has_acknowledged=lambda peer_id: (
                (outbox.ledger.acked(peer_id) or 0) == outbox.position
            ),
            detoured=self._parts.reach.detour.away,
            now=now,
        )
        interval_s = self._parts.reach.detour.interval_s = self._pace.interval_s
        self._beacon_at = max(self._beacon_at + interval_s, now + interval_s / 2)
        self._beacon_sent_at = now

    def _send_beacon(self, now: float) -> None:
        """Send a beacon to the partners, and now and then to the other peers."""
        self._outbox.flush()
        datagram = self._outbox.beacon(
            {number: state.epoch for number, state in self._roles.states.items() if state.epoch},
            self._inbox.acks(now=now),
            self._parts.ring.fingerprints,
            self._parts.reach.detour.deaf,
            self._audience,
        )
        for peer_id in self._audience.beacon_copies(now=now):
            self._transport.to_one(peer_id, datagram)

    def _beacons(self) -> None:
        """Send the beacons to the peers and to hafw-leased if they are due.

        hafw-leased also gets one when the synced state or the applied position has changed.
        """
        now = time.monotonic()
        due = now >= self._beacon_at
        if self._audience.has_changed:
            self._parts.use_audience()
        if due:
            self._outbox.flush()
            self._schedule_beacon(now)
            self._parts.prober.work(now=now)
            self._send_beacon(now)
            self._postponer.on_beacon(now=now)
            if self._holder.postponed.oldest_at() is not None:
                self._work_at = 0.0
            if effects := self._roles.tick(now=self._role_clock.listened_s):
                self._on_roles(effects)
        elif self._parts.reach.detour.pressing:
            self._parts.prober.detour(now=now)
        if self._parts.reach.paths.probed:  # Until the next beacon, deltas would still be lost.
            self._outbox.flush()
            self._parts.prober.apply_results()
        if not due and now - self._evaluated_at < EVALUATE_EVERY_S:
            return
        self._evaluated_at = now
        if effects := self._roles.on_told(self._inbox.epochs):
            self._on_roles(effects)
        news = self._reporter.beacon(now=now)
        reported = self._last_report
        changed = reported is None or (news.synced, news.reasons) != (
            reported.synced,
            reported.reasons,
        )
        moved = reported is not None and news.applied != reported.applied
        if due or changed or (moved and now - self._reported_at >= APPLIED_REPORT_S):
            self._last_report = news
            self._reported_at = now
            self._bus.to_leased(news)
        if (due or changed) and (nearly_synced := self._reporter.nearly_synced()):
            self._bus.to_leased(NearlySynced(nearly_synced))
        self._report_at = (
            self._reported_at + APPLIED_REPORT_S
            if moved and self._last_report is not news
            else math.inf
        )
        if changed:
            self._work_at = 0.0
            self._log_synced_state(news)

    def _log_synced_state(self, news: SyncBeacon) -> None:
        """Log each group that has become synced or unsynced."""
        for number, synced in news.synced.items():
            reason = news.reasons.get(number, "")
            if self._reasons.get(number) == reason:
                continue
            before = self._reasons.get(number)
            self._reasons[number] = reason
            if synced:
                self._log.info("synced", group=self._names[number])
            elif before in (None, ""):
                self._log.info("unsynced", group=self._names[number], reason=reason)

    def _every_second(self) -> None:
        """Do the housekeeping that is due once a second: reopen sockets, log flushes, free
        memory.
        """
        now = time.monotonic()
        if now < self._second_at:
            return
        self._second_at = now + 1.0
        if self._has_offer:
            self._take_offer()
        self._transport.refresh(now=now)
        self._server_problems = self._server.listen()
        held = {number: role.epoch for number, role in self._roles.states.items() if role.active}
        self._conflicts.poll(held, now=now)
        if flows := self._holder.deleted.take_restored_count():
            self._log.warning("table_flushed", flows_put_back=flows)
        if abs(len(self._parts.registry) - self._trimmed) >= TRIM_FLOWS:
            # As the registry's segments grow, they leave heap holes of a fifth of their size.
            self._trimmed = len(self._parts.registry)
            _malloc_trim(0)
        # Collect the little cyclic garbage (tracebacks) while a collection is still cheap.
        if gc.get_count()[0] < COLLECT_OBJECTS_MAX:
            gc.collect(0)
        else:
            gc.freeze()

    # -- status

    def _status(self) -> SyncdStatus:
        """Build the daemon's status, with the counters and alarms of all parts."""
        counters = self._counters + self._conflicts.counters
        for part in (*self._parts.counters(), self._postponer.counters()):
            counters.update(part)
        alarms = [syncd.KEY_FILE_REFUSED(error=self._key_problem)] if self._key_problem else []
        alarms += [*self._parts.conditions, *self._transport.conditions(), *self._server_problems]
        alarms += self._parts.prober.alarms(now=time.monotonic())
        alarms += [alarm for balance in self._balanced.values() for alarm in balance.conditions()]
        alarms += self._conflicts.conditions()
        alarms += self._held_packets.conditions
        alarms += self._postponer.conditions(now=time.monotonic())
        alarms += self._fast_path.conditions(now=time.monotonic()) if self._fast_path else []
        return self._reporter.status(
            session=self._outbox.session,
            seq=self._outbox.position,
            counters=dict(sorted(counters.items())),
            alarms=alarms,
            ring=self._parts.ring,
            now=time.monotonic(),
        )


# ---- Waits for input on behalf of the main loop -------------------------------------------------
# As long as only events of ordinary flows arrive, the native event reader waits, publishes and
# sends by itself, and no Python runs. On a node that holds no group, the native datagram reader
# does the same for ordinary deltas. Any other input ends the native wait, and a poll over all
# sockets then tells the loop what is readable.
#
# The descriptor of a ZeroMQ socket is edge-triggered: it signals only changes since the socket was
# last queried. So the socket is always queried first, and its descriptor is waited on afterwards.


class SyncdPoller:
    """Waits until any socket of hafw-syncd is readable, in the native codec where possible."""

    def __init__(self, parts: SyncdParts) -> None:
        self._parts = parts
        self._reader: EventReader = parts.reader
        self._poller = zmq.Poller()
        self._polled: tuple[int, object] | None = None
        self._others: list[int] = []
        """All descriptors except the event socket and `peers`."""
        self.peers: dict[int, socket.socket] = {}
        self.usual: set[object] = set()
        """The descriptors of routine input: `peers`, the event socket and the local socket."""
        self._queues: list[tuple[zmq.Socket[bytes], int]] = []

    def ready(self, until: float, *, natively: bool = True) -> set[object]:
        """Wait for input or until `until`, and return the readable descriptors and ZeroMQ sockets.

        Without `natively`, even an ordinary event or delta ends the wait. Raises Overrun and
        KernelError, as reading events does.
        """
        self._update_poller()
        left = until - time.monotonic()
        if natively and left > 0 and not zmq.zmq_poll(self._queues, 0):
            parts = self._parts
            if parts.holder.held or self._reader.pending:
                if self._reader.waits:
                    self._reader.wait([*self._others, *self.peers], until)
                    left = 0.0
            elif parts.reception.wait(
                self.peers, [*self._others, parts.events.fileno()], parts.applier, until
            ):
                left = 0.0
        # Rounded up: a millisecond late is harmless, a busy loop is not.
        return {source for source, _ in self._poller.poll(max(0, math.ceil(left * 1e3)))}

    def _update_poller(self) -> None:
        """Rebuild the poller if the set of sockets has changed."""
        parts = self._parts
        polled = parts.transport.generation, parts.client.socket
        if polled == self._polled:
            return
        wanted: tuple[object, ...] = (
            parts.bus.socket,
            parts.events,
            parts.waker,
            *parts.transport.sockets(),
            *parts.server.sockets,
            *parts.held_packets.sockets,
            *(parts.fast_path.sockets if parts.fast_path else ()),
            *((parts.client.socket,) if parts.client.socket is not None else ()),
        )
        self._poller = zmq.Poller()
        self._others = []
        self.peers = {sock.fileno(): sock for sock in parts.transport.sockets()}
        self.usual = {*self.peers, parts.events.fileno(), parts.bus.socket.fileno()}
        self._queues = [
            (source, int(zmq.POLLIN)) for source in wanted if isinstance(source, zmq.Socket)
        ]
        for source in wanted:
            # Anything other than a ZeroMQ socket is polled by its descriptor.
            by_itself = isinstance(source, zmq.Socket)
            number: int = source.FD if by_itself else source.fileno()  # type: ignore[attr-defined]
            self._poller.register(source if by_itself else number, int(zmq.POLLIN))
            if source is not parts.events and number not in self.peers:
                self._others.append(number)
        self._polled = polled
