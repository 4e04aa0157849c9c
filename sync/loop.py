"""The main loop of hafw-syncd. Shell.

One loop, bounded turns. Each turn takes, in this order and each within a bound: words of leased
(who holds what), datagrams of peers, conntrack events, snapshot traffic, one slice of a pass. The
beacon is looked at between all of them, because leased takes three missed beacons for "unsynced".
A turn that brought only beacons and plain flows ends after the events.
Long walks through the conntrack table run in threads (`sync.conntrack.dumper`).

The decisions are elsewhere: `sync.groups.roles` who holds, `sync.groups.publisher` and
`sync.groups.own_pass` what is said, `sync.peers.incoming_stream` and `sync.groups.replica` what
counts, `sync.groups.synced` whether this node is synced.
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

from msgspec.structs import replace

from hafw.conditions import Condition, syncd
from hafw.config.model import ClusterConfig
from hafw.human import format_epoch
from hafw.keyring import Keyring
from hafw.messages import (
    Fitness,
    FlowReply,
    FlowRequest,
    Position,
    PositionReply,
    PositionRequest,
    ResyncReply,
    ResyncRequest,
    RoleChange,
    StatusRequest,
    SyncBeacon,
    SyncdMessage,
    SyncdStatus,
    VerifyReply,
    VerifyRequest,
    Weights,
)
from hafw.paths import NodePaths
from sync.assembly import Parts
from sync.conntrack.sockets import Overrun
from sync.groups.roles import BecomeStale, Follow, RoleEffect, StartHolding, StopHolding
from sync.status import Reporter
from sync.waiting import Waiting

if TYPE_CHECKING:
    import structlog


RECEIVE_SLICE_S = 0.004
BACKLOG_S_MAX = 0.02
"""A NACK waits this long for the sockets to run empty."""
DRAIN_BEFORE_HOLDING_S = 0.1
"""Before this node speaks for a group, what its holder had sent is applied, at most so long."""
DRAIN_POSITION_S = 0.02
IDLE_S_MAX = 0.1
IN_STEP = 1.15
"""Of a beacon's period: how long the next one of the peer is waited for."""
TRIM_FLOWS = 5_000
COLLECT_OBJECTS_MAX = 20_000
"""Objects since the last collection that may be looked through within a turn."""
JUDGE_EVERY_S = 0.001  # Whether this node is synced is judged anew no more often.
APPLIED_NEWS_S = 0.005
"""A new applied position is told to leased at once, but not more often than this."""
_malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", lambda _: 0)  # Only glibc has it.


class Syncd:
    """One run of the daemon: construct, `run`, `close`."""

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
        self._log = log
        self._node_id = config.nodes[node_name].id
        self._names = {group.index: name for name, group in config.groups.items()}
        parts = Parts(config, node_name, ring, paths, before_threads)
        self._parts = parts
        self._bus = parts.bus
        self._events = parts.events
        self._reader = parts.reader
        self._transport = parts.transport
        self._outbox = parts.outbox
        self._inbox = parts.inbox
        self._roles = parts.roles
        self._groups = parts.groups
        self._balanced = parts.balanced
        self._holder = parts.holder
        self._follower = parts.follower
        self._reception = parts.reception
        self._server = parts.server
        self._reporter = Reporter(config, self._node_id, parts)
        self._stopping = self._reloading = False
        self._key_problem = ""
        self._counters: Counter[str] = Counter()
        self._server_problems: list[Condition] = []
        self._waiting = Waiting(parts)
        self._read_from = 0
        self._beacon_s = config.sync.beacon_ms / 1e3
        self._beacon_at = self._beacon_sent_at = self._work_at = 0.0
        self._unusual = self._trimmed = 0
        self._told: SyncBeacon | None = None
        self._told_at = self._judged_at = 0.0
        self._second_at = 0.0
        self._news_at = math.inf
        """When leased is told what was too early to tell."""
        self._reasons: dict[int, str] = {}

    # -- life

    def stop(self, *_: object) -> None:
        """Signal handler: end after this turn."""
        self._stopping = True

    def reload(self, *_: object) -> None:
        """Signal handler: read the keys again, in the next turn."""
        self._reloading = True
        self._parts.waker.wake()

    def run(self) -> None:
        self._log.info("syncd_started", session=f"{self._outbox.session:016x}")
        self._parts.find_blank()
        # Hundreds of thousands of records make a full collection take half a second, and the
        # beacon must not wait for it. Records have no cycles; references are counted.
        gc.collect()
        gc.freeze()
        gc.disable()
        sys.setswitchinterval(0.001)  # A dump's thread must not hold the beacon up.
        while not self._stopping:
            self._turn()
        self._log.info("syncd_stopped")

    def close(self) -> None:
        self._parts.close()

    def _turn(self) -> None:
        # Only what has something to say is asked: at many turns a second asking is what costs.
        ready = self._wait()
        if self._reception.has_more:
            self._deliver(time.monotonic())
            self._judged_at = 0.0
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
        self._fall_in_step()
        self._beacons()
        if self._events.fileno() in ready or self._reader.pending:
            self._read_events()
            self._outbox.flush()
        else:
            self._holder.on_drained()
        unusual = self._reader.unusual + self._reception.unusual
        stirred = unusual != self._unusual or not ready <= self._waiting.usual
        if stirred or self._balanced or time.monotonic() >= self._work_at:
            self._unusual = unusual
            self._work(ready)
            self._work_at = self._next_work(time.monotonic())

    def _work(self, ready: set[object]) -> None:
        self._outbox.flush()
        self._beacons()
        now = time.monotonic()
        if not ready.isdisjoint(self._server.sockets):
            self._server.on_readable(now=now)
        self._server.work(now=now)
        self._follower.work(now=now)
        self._beacons()
        self._hand_off()
        self._holder.work(now=time.monotonic())
        self._parts.verifier.work(now=time.monotonic())
        self._outbox.flush()
        self._every_second()

    def _hand_off(self) -> None:
        words, self._inbox.handoffs = self._inbox.handoffs, []
        for sender_id, session, word in words:
            if word.group in self._balanced:
                self._balanced[word.group].on_word(sender_id, session, word, now=time.monotonic())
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
        """Until something is to be done. What is readable."""
        until = min(
            self._work_at, self._beacon_at, self._news_at, self._inbox.deadline() or math.inf
        )
        try:
            return self._waiting.ready(until)
        except Overrun:
            self._log.warning("event_overrun")
            return {self._events.fileno()}

    def _next_work(self, now: float) -> float:
        parts = (self._server, self._follower, self._parts.verifier)
        if any(part.busy for part in parts) or self._holder.busy(now=now):
            return now
        unsynced = self._told is None or bool(self._told.reasons)
        return min(
            self._beacon_at if unsynced else now + IDLE_S_MAX,
            math.inf if (at := self._holder.next_at()) is None else at,
            *(balance.next_at for balance in self._balanced.values()),
        )

    def _reload_keys(self) -> None:
        self._reloading = False
        self._key_problem = self._parts.reload_keys()
        if self._key_problem:
            self._log.error("keys_refused", reason=self._key_problem)
        else:
            ring = self._parts.ring
            self._log.info("keys_loaded", seals=ring.seals, opens=sorted(ring.by_id))

    # -- leased and hafwd

    def _on_local(self, message: SyncdMessage, sender: str) -> None:
        if not isinstance(message, RoleChange):
            self._work_at = 0.0
        match message:
            case RoleChange():
                now = time.monotonic()
                state = self._roles.states.get(message.group)
                if message.active and state is not None and not state.active:
                    self._drain_peers()
                self._on_roles(self._roles.on_role_change(message, now=now))
            case PositionRequest(group, epoch):
                self._read_all_events(DRAIN_POSITION_S)
                self._outbox.flush()
                position = Position(self._node_id, self._outbox.session, self._outbox.position)
                self._bus.answer(PositionReply(group, epoch, position), sender)
                self._beacon_at = 0.0  # Ends the native wait of who is to say that it has all.
            case StatusRequest():
                self._bus.answer(self._status(), sender)
            case VerifyRequest():
                self._parts.verifier.ask(sender)
            case ResyncRequest():
                self._bus.answer(self._parts.resync(now=time.monotonic()), sender)
            case Fitness() | Weights():
                if message.group in self._balanced:
                    self._balanced[message.group].on_local(message, now=time.monotonic())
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
        for number, state in self._roles.states.items():
            group = self._groups[number]
            group.epoch, group.active = state.epoch, state.active
        now = time.monotonic()
        for effect in effects:
            self._work_at = 0.0
            name = self._names[effect.group]
            if (balance := self._balanced.get(effect.group)) is not None:
                balance.on_role(effect, now=now)
            match effect:
                case StartHolding():
                    clean = effect.first and self._parts.clean_epochs.was_clean(
                        effect.group, effect.epoch
                    )
                    # The process before may have ended in the middle of a hand-off.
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
                    self._follower.on_held(effect.group, now=now)
                    self._holder.start(effect, now=now)
                case StopHolding(group=number):
                    self._log.info("group_released", group=name)
                    # What was read while holding goes out; what waits in the socket does not.
                    self._outbox.flush()
                    self._holder.stop(number)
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
        """Datagrams, round robin over the sockets; True if some may be left at `until`."""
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
        # What seems to be missing may wait in a socket; a peer need not be asked for that.
        due = self._inbox.deadline()
        if due is not None and (not found or now > due + BACKLOG_S_MAX):
            self._reception.tick(now=now)
            self._deliver(now)
        self._flush(now)
        return found

    def _flush(self, now: float) -> None:
        """Before any beacon: what is delivered is applied."""
        self._follower.flush(now=now)
        self._inbox.note_applied(
            self._parts.whole, now=self._reception.applied_at or time.monotonic()
        )

    def _deliver(self, now: float) -> None:
        """What was read, to the follower; a newer epoch that it meets there, to the roles."""
        while (newer := self._reception.deliver(now=now)) is not None:
            self._follower.flush(now=now)
            self._on_roles(self._roles.on_superseded(newer.group, newer.epoch, newer.holder_id))
            assert self._groups[newer.group].epoch >= newer.epoch, newer

    def _drain_peers(self) -> None:
        """Before this node speaks for a group: apply what its holder had sent."""
        until = time.monotonic() + DRAIN_BEFORE_HOLDING_S
        sockets = self._transport.sockets()
        while self._receive(sockets, time.monotonic() + RECEIVE_SLICE_S):
            self._beacons()
            if time.monotonic() >= until:
                self._counters["drain_before_holding_cut"] += 1
                return

    # -- the kernel

    def _read_events(self) -> bool:
        """True if more may wait."""
        try:
            return self._reader.read()
        except Overrun:
            self._log.warning("event_overrun")
            return True

    def _read_all_events(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        while self._read_events():
            if time.monotonic() >= until:
                self._counters["position_drain_cut"] += 1
                return

    # -- clocks

    def _fall_in_step(self) -> None:
        """Beacons follow those of peers with lower ids: to be woken costs more than to send."""
        if self._inbox.pace_heard:
            self._inbox.pace_heard = False
            now = time.monotonic()
            if now - self._beacon_sent_at > self._beacon_s / 4 or now >= self._beacon_at:
                self._beacon_at = now
                self._beacons()
            self._beacon_at = now + self._beacon_s * IN_STEP

    def _beacons(self) -> None:
        """The peers' beacon and leased's, when due; leased's also when something changed."""
        now = time.monotonic()
        due = now >= self._beacon_at
        if due:
            self._beacon_at = max(self._beacon_at + self._beacon_s, now + self._beacon_s / 2)
            self._beacon_sent_at = now
            self._outbox.flush()
            epochs = {n: s.epoch for n, s in self._roles.states.items() if s.epoch}
            self._parts.prober.work(now=now)
            self._outbox.beacon(
                epochs,
                self._inbox.acks(now=now),
                self._parts.ring.fingerprints,
                self._parts.reach.detour.deaf,
            )
            if effects := self._roles.tick(now=now):
                self._on_roles(effects)
        elif self._parts.reach.detour.pressing:
            self._parts.prober.detour(now=now)
        if not due and now - self._judged_at < JUDGE_EVERY_S:
            return
        self._judged_at = now
        if effects := self._roles.on_told(self._inbox.epochs):
            self._on_roles(effects)
        news = self._reporter.beacon(now=now)
        told = self._told
        changed = told is None or (news.synced, news.reasons) != (told.synced, told.reasons)
        moved = told is not None and news.applied != told.applied
        if due or changed or (moved and now - self._told_at >= APPLIED_NEWS_S):
            self._told, self._told_at = news, now
            self._bus.to_leased(news)
        self._news_at = (
            self._told_at + APPLIED_NEWS_S if moved and self._told is not news else math.inf
        )
        if changed:
            self._work_at = 0.0
            self._log_standing(news)

    def _log_standing(self, news: SyncBeacon) -> None:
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
        now = time.monotonic()
        if now < self._second_at:
            return
        self._second_at = now + 1.0
        self._transport.refresh(now=now)
        self._server_problems = self._server.bind()
        if flows := self._holder.deleted.take_news():
            self._log.warning("table_flushed", flows_put_back=flows)
        if abs(len(self._parts.registry) - self._trimmed) >= TRIM_FLOWS:
            # The registry's segments leave holes in the heap as they grow: a fifth of their size.
            self._trimmed = len(self._parts.registry)
            _malloc_trim(0)
        # What little garbage has cycles (tracebacks) goes while it is little.
        if gc.get_count()[0] < COLLECT_OBJECTS_MAX:
            gc.collect(0)
        else:
            gc.freeze()

    # -- status

    def _status(self) -> SyncdStatus:
        counters = self._counters.copy()
        for part in self._parts.counters():
            counters.update(part)
        alarms = [syncd.KEY_FILE_REFUSED(error=self._key_problem)] if self._key_problem else []
        alarms += [*self._parts.problems, *self._transport.problems(), *self._server_problems]
        alarms += self._parts.prober.alarms(now=time.monotonic())
        alarms += [alarm for balance in self._balanced.values() for alarm in balance.alarms()]
        return self._reporter.status(
            session=self._outbox.session,
            seq=self._outbox.position,
            counters=dict(sorted(counters.items())),
            alarms=alarms,
            ring=self._parts.ring,
            now=time.monotonic(),
        )
