"""The event loop of the lease simulation, which runs the nodes and carries out their effects.

A node is single-threaded, so a pause or a slow effect delays everything after it, including the
gate write. Datagrams are the cores' own objects, unless `Node.codec` encodes them as the daemons
do.
"""

from collections.abc import Callable
from functools import partial
from heapq import heappop, heappush

from cluster.lease.events import (
    Announce,
    EnvelopeReceived,
    EraFailed,
    EraPersisted,
    LogEvent,
    NotifySyncd,
    PersistEra,
    PersistVoters,
    ReplyMove,
    ReplyVoters,
    RequestPosition,
    SendEnvelope,
    SendPulse,
    SetGate,
    StopRequested,
    SyncdMessageReceived,
    VotersFailed,
    VotersPersisted,
)
from cluster.lease.wire import Codec, derive_key
from hafw.base.ipc.messages import MoveReply, Position, PositionReply, SyncBeacon
from tests.simulation.lease_checks import Judged
from tests.simulation.lease_node import MS, NOT_WON, PPM, ViolationError

Sent = tuple[EnvelopeReceived, bool, bytes]
"""A sent envelope: the receivers' event, whether it releases to a target, and its bytes, if
any.
"""
Won = dict[int, tuple[int, bool]]
CLUSTER_ID = 7
KEY = derive_key(b"simulated", cluster_id=CLUSTER_ID)


def _won(effects):
    """Return the epoch and contiguity of each lease that these effects win, by group."""
    won = NOT_WON
    for effect in effects:
        if type(effect) is LogEvent and effect.event == "lease_won":
            facts = dict(effect.facts)
            won = {**won, int(facts["group"]): (int(facts["epoch"]), bool(facts["contiguous"]))}
    return won


def _handle(core, event, now_ns):
    """Handle an event as the daemon does, which keeps pulses and idle beacons from the core."""
    if type(event) is bytes:
        return core.steady.on_pulse(event, 0, now_ns)
    is_beacon = type(event) is SyncdMessageReceived and type(event.message) is SyncBeacon
    if is_beacon and core.steady.take_beacon(event.message, now_ns):
        return []
    return core.handle(event, now_ns=now_ns)


def record_text(record):
    follows = record.next
    text = f"voters {record.current.id}: {record.current.members}"
    text += "" if follows is None else f", next {follows.id}: {follows.members}"
    return text + (", lost" if record.lost else "")


class Engine(Judged):
    """The event loop that runs the nodes. It raises ViolationError when a check fails."""

    # Planted mistakes of the shell. They are class attributes because Python 3.11 calls methods
    # slowly on objects with more than 29 attributes.
    relative_deadlines = False
    forget_era = False
    era_told_early = False
    voters_told_early = False

    def __init__(self, rng, *, on_the_wire=False, **shape):
        """Create the nodes. With `on_the_wire`, datagrams are sealed and opened as in the
        daemons.
        """
        super().__init__(rng, **shape)
        if on_the_wire:
            for node in self.nodes.values():
                node.codec = Codec(KEY, cluster_id=CLUSTER_ID, node_id=node.id)
        self.replies: list[MoveReply] = []
        self._events: list[tuple[int, int, Callable[[], object]]] = []
        self._count = 0

    # ---- time ---------------------------------------------------------------------------------

    def at(self, t, action):
        self._count += 1
        if t < self.now:
            t = self.now
        heappush(self._events, (t, self._count, action))

    def every(self, step, until, action):
        """Run `action` periodically, before other events at the same instant. Call this only
        once.
        """

        def act():
            action()
            if self.now + step < until:
                heappush(self._events, (self.now + step, 0, act))

        heappush(self._events, (self.now + step, 0, act))

    def run(self, until):
        events = self._events
        while events and events[0][0] <= until:
            self.now, _, action = heappop(events)
            action()
        self.now = until

    # ---- the only thread of a node ------------------------------------------------------------

    def pump(self, node):
        """Run the node's only thread as far as this instant allows."""
        core, now = node.core, self.now
        if core is None or now < node.paused_until or now < node.busy_until:
            return
        todo, inbox = node.todo, node.inbox
        local_ns = node.offset_ns + now + now * node.ppm // PPM
        while True:
            while todo:
                if node.late and not node.held_up and self.rng.random() < node.late:
                    node.held_up = True  # This effect will be done late, once.
                    node.busy_until = now + self.rng.randrange(1, node.late_ns)
                    self.disturb(node.id)
                    self._resume_later(node, node.process)
                    return
                node.held_up = False
                self._do(node, *todo.popleft())
            if inbox:
                event = inbox.popleft()
                effects = _handle(core, event, local_ns)
                if type(event) is StopRequested:
                    self._finish(node, effects)
                    return
            else:
                deadline_ns = core.steady.deadline(core.deadline(now_ns=local_ns))
                renewer = core.steady.renewer
                is_due, node.due = node.due and not core.steady.rests, False
                if is_due or deadline_ns <= local_ns:
                    effects = core.tick(now_ns=local_ns)
                elif renewer is not None and (pulse := renewer.request(local_ns)):
                    effects = [SendPulse(pulse)]
                else:
                    break
            if effects:
                won = _won(effects)
                if node.late:
                    todo.extend((effect, local_ns, won) for effect in effects)
                else:
                    for effect in effects:
                        self._do(node, effect, local_ns, won)
        self._wake(node, min(deadline_ns, renewer.next_ns) if renewer else deadline_ns)

    def _resume_later(self, node, process):
        def resume():
            if node.process == process:
                self.pump(node)

        self.at(node.busy_until, resume)

    def _finish(self, node, effects):
        for effect in effects:
            self._do(node, effect, node.local(self.now), NOT_WON)
        self.kill(node)

    def _wake(self, node, deadline_ns):
        now = self.now
        wake_at = (deadline_ns - node.offset_ns) * PPM // (PPM + node.ppm) + 1  # `Node.true`
        if wake_at < now:
            wake_at = now
        if now < node.wake_at <= wake_at:
            return
        node.wake_at = wake_at
        process = node.process

        def wake():
            if node.process == process and node.wake_at == wake_at:
                node.wake_at, node.due = -1, True
                self.pump(node)

        self.at(wake_at, wake)

    def kill(self, node):
        """Kill the lease process as SIGKILL would. The gate in the kernel stays as it is."""
        self.disturb(node.id)
        node.core = None
        node.process += 1
        self.say(f"node {node.id} killed")

    # ---- effects ------------------------------------------------------------------------------

    def _do(self, node, effect, decided_ns, won):
        process = node.process
        match effect:
            case SendEnvelope():
                to, envelope = effect.to, effect.envelope
                releases = self.note_release(node, envelope)
                datagram = node.codec.seal(envelope) if node.codec is not None else b""
                sent = EnvelopeReceived(node.id, envelope), releases, datagram
                for peer in self.nodes.values():
                    if peer is not node and (to == 0 or to == peer.id):
                        self._transmit(node, peer, sent)
            case SendPulse(pulse, to):
                for peer in [self.nodes[to]] if to else self.nodes.values():
                    if peer is not node and self.now >= self.network.links_cut_until:
                        self._transmit(node, peer, (pulse, False, b""))
            case NotifySyncd() | Announce():
                pass
            case SetGate(group, announce_ns, accept_ns):
                if self.relative_deadlines:
                    shift_ns = node.local(self.now) - decided_ns
                    announce_ns += shift_ns if announce_ns else 0
                    accept_ns += shift_ns if accept_ns else 0
                self.store(node, group, announce_ns, accept_ns, won)
                if announce_ns:
                    self.lanes[group].renewed_by = node.core.view.voters.members
            case PersistEra(era):
                if self.era_told_early:
                    self._event(node, process, EraPersisted(era))
                self.at(
                    self.now + node.disk_least_ns + self.rng.randrange(node.disk_ns) + 1,
                    lambda: self._persisted(node, process, era),
                )
            case PersistVoters(record):
                if self.voters_told_early:
                    self._event(node, process, VotersPersisted(record))
                self.at(
                    self.now + self._voters_take_ns(node),
                    lambda: self._voters_written(node, process, record),
                )
            case RequestPosition(group, asked):
                if node.syncd_up:
                    node.published += 1
                    here = Position(
                        sender_id=node.id, session=node.syncd_session, seq=node.published
                    )
                    reply = PositionReply(group=group, epoch=asked, position=here)
                    delay_ns = self.rng.randrange(1, 10 * MS)
                    self.at(
                        self.now + delay_ns,
                        lambda: self._event(node, process, SyncdMessageReceived(reply)),
                    )
                    self._replicate(node)
            case ReplyMove(_, reply_move):
                self.replies.append(reply_move)
                self.say(f"move answered by node {node.id}: {reply_move}")
            case LogEvent(event, facts):
                self.say(f"node {node.id} {event} {dict(facts)}")
            case ReplyVoters(_, reason):
                self.say(f"node {node.id} answers: {reason or 'stored'}")

    def _voters_take_ns(self, node):
        least_ns = node.disk_least_ns + node.voters_least_ns
        return least_ns + self.rng.randrange(node.disk_ns) + 1

    def _event(self, node, process, event):
        if node.process == process and node.core is not None:
            node.inbox.append(event)
            self.pump(node)

    def _persisted(self, node, process, era):
        if node.process != process or node.disk_hangs:
            return
        if node.disk_fails:
            self._event(node, process, EraFailed(era, "disk full"))
            return
        if not self.forget_era:
            node.disk_era = max(node.disk_era, era)
        if not self.era_told_early:
            self._event(node, process, EraPersisted(era))

    def _voters_written(self, node, process, record):
        if node.process != process or node.disk_hangs:
            return
        if node.disk_fails:
            self._event(node, process, VotersFailed("disk full"))
            return
        node.record = record
        if self.trace is not None:
            self.say(f"node {node.id} has stored {record_text(record)}")
        if not self.voters_told_early:
            self._event(node, process, VotersPersisted(record))

    def _replicate(self, node):
        key, seq = (node.id, node.syncd_session), node.published
        for peer in self.nodes.values():
            if peer is node or not peer.gateway or (node.id, peer.id) in self.network.cut:
                continue

            def apply(peer=peer):
                if peer.syncd_up:
                    peer.applied[key] = max(seq, peer.applied.get(key, 0))

            self.at(self.now + self.rng.randrange(1, 40 * MS), apply)

    def _transmit(self, node, peer, sent):
        network, random = self.network, self.rng.random
        copies = 2 if network.double and random() < network.double else 1
        for _ in range(copies):
            if (node.id, peer.id) in network.cut or (network.loss and random() < network.loss):
                continue
            delay_ns = network.least_ns + int(random() * 5 * network.least_ns)
            if network.slow and random() < network.slow:
                delay_ns += self.rng.randrange(network.slow_ns)
            self.at(self.now + delay_ns, partial(self._deliver, peer, sent))

    def _deliver(self, peer, sent):
        if peer.core is None:
            return
        arrived, releases, datagram = sent
        if releases:
            self.note_owed(arrived.sender, peer, arrived.envelope)
        if peer.codec is not None and datagram:
            heard = EnvelopeReceived(*peer.codec.open(datagram))
            if heard != arrived:
                raise ViolationError(f"said was {arrived}, heard was {heard}")
            arrived = heard
        # The socket of a paused process keeps filling; the clock is read after receiving.
        peer.inbox.append(arrived)
        self.pump(peer)
