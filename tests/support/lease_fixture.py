"""One lease core whose peers are scripted by the test: envelopes in, effects out."""

from pathlib import Path
from random import Random
from typing import TypeVar

from msgspec.structs import replace

import hafw.lab
from cluster.lease.core import LeaseCore
from cluster.lease.events import (
    Effect,
    EnvelopeReceived,
    EraPersisted,
    GroupParams,
    LeaseParams,
    OwnFaults,
    PersistEra,
    PersistVoters,
    ReplyVoters,
    SendEnvelope,
    SyncdMessageReceived,
    VoterChangeRequested,
    VotersPersisted,
)
from cluster.lease.wire import (
    AdvertisedVoters,
    Beat,
    Envelope,
    GroupBeat,
    LeaseAccepted,
    LeasePrepare,
    Message,
    NodeReport,
    Promise,
    Propose,
    SessionAck,
)
from cluster.leased.meters import FirstCopy, LinkMeter
from cluster.leased.status import leased_status
from hafw.base.ipc.messages import (
    LoopDelay,
    Position,
    PositionReply,
    SyncBeacon,
)
from hafw.config.sections import RESTART_WAIT_MS, VoterSet

MS = 1_000_000
VOTERS = VoterSet(id=1, members=(1, 2, 9))
VOTED = AdvertisedVoters(VOTERS.id, VOTERS.members)
T = 100 * MS
HEARTBEAT = 20 * MS
USABLE = 99 * MS
"""T(1-ε)."""
KEPT = 101 * MS
"""T(1+ε)."""
START = 50_000 * MS
WORSE = 260 * MS
"""How long a peer's upstream check must be better: 200 ms and three heartbeats."""
E = TypeVar("E")
M = TypeVar("M")


def params(node_id=1, voters=VOTERS):
    return LeaseParams(
        node_id=node_id,
        gateway=node_id != 9,
        voters=voters,
        groups=(GroupParams(1, (1, 2), (("lan", "lan0"),), upstream_ns=WORSE, families=(4, 6)),),
        heartbeat_ns=HEARTBEAT,
        lease_ns=T,
    )


class Peer:
    """A scripted peer's session, which numbers its envelopes."""

    def __init__(self, node_id, session, voters=VOTERS):
        self.node_id = node_id
        self.session = session
        self.voters = voters
        self.seq = 0

    def envelope(self, *messages, heard, to=0):
        self.seq += 1
        return Envelope(
            session=self.session,
            seq=self.seq,
            to=to,
            voters_id=self.voters.id,
            voters_hash=self.voters.hash,
            heard=heard,
            messages=list(messages),
        )


class Bench:
    """The core of one node, its clock, and peers 2 (or 1) and 9."""

    def __init__(self, node_id=1, *, era=3, era_durable=True):
        self.now = START
        self.core = LeaseCore(
            params(node_id), era=era, era_durable=era_durable, rng=Random(1), now_ns=self.now
        )
        self.own = node_id
        self.peers = {n: Peer(n, 1000 + n) for n in VOTERS.members if n != node_id}
        self.synced = True
        self.applied: list[Position] = []
        self.epochs = dict.fromkeys(self.peers, 0)

    def hear(self, node, *messages, mutual=True):
        """Deliver messages from a peer to the core, and return the effects."""
        heard = [SessionAck(self.own, self.core.view.sessions.own, mutual)]
        envelope = self.peers[node].envelope(*messages, heard=heard)
        return self.core.handle(EnvelopeReceived(node, envelope), now_ns=self.now)

    def beat(
        self,
        node,
        *,
        active=0,
        holder=0,
        synced=True,
        era=3,
        able=True,
        reason="",
        upstream=True,
        carrier=True,
        routes=None,
        group_routes=(),
        files_digest=0,
    ):
        """Deliver a heartbeat from a peer to the core, and return the effects."""
        gateway = node != 9
        votes = self.now >= START + 2020 * MS  # They all started together.
        group = GroupBeat(
            group=1,
            promised=self.epochs[node],
            active=active,
            holder=holder,
            synced=gateway and synced,
            synced_seen=self.synced or synced,
            reason=reason,
            upstream=upstream,
            carrier=carrier,
        )
        report = NodeReport(
            routes=frozenset(routes or ()),
            group_routes=frozenset(group_routes),
            files_digest=files_digest,
        )
        return self.hear(
            node, Beat(era, votes, gateway and able, [group], [], VOTED, None, report)
        )

    def beacon(self):
        beacon = SyncBeacon(
            synced={1: self.synced},
            reasons={} if self.synced else {1: "behind"},
            applied=self.applied,
            stale_entries=0,
        )
        return self.core.handle(SyncdMessageReceived(beacon), now_ns=self.now)

    def pass_time(self, duration_ns, each=None):
        """Advance the clock, ticking at every deadline and calling `each` once per heartbeat."""
        effects: list[Effect] = []
        until = self.now + duration_ns
        next_each = self.now
        while True:
            due = self.core.deadline(now_ns=self.now)
            if each is not None:
                due = min(due, next_each)
            if due > until:
                break
            self.now = max(self.now, due)
            if each is not None and self.now >= next_each:
                next_each = self.now + HEARTBEAT
                effects += each()
            effects += self.core.tick(now_ns=self.now)
        self.now = until
        return effects

    def calm(self):
        """Deliver one beacon from syncd and one healthy heartbeat from each peer."""
        effects = self.beacon()
        for node in self.peers:
            effects += self.beat(node)
        return effects

    def calm_with(self, *, synced):
        """Return a function like `calm` in which peer gateways report the given `synced`."""

        def each():
            effects = self.beacon()
            for node in self.peers:
                effects += self.beat(node, synced=synced)
            return effects

        return each

    def answer(self, effects, voter=9):
        """Let one voter grant every request in `effects`, and every request that follows."""
        done: list[Effect] = []
        while True:
            asks = [m for m in messages(effects) if isinstance(m, LeasePrepare | Propose)]
            if not asks:
                return done
            effects = []
            for ask in asks:
                self.epochs[voter] = max(self.epochs[voter], ask.epoch)
                reply: Message
                if isinstance(ask, LeasePrepare):
                    reply = Promise(1, ask.epoch, 3, 0, 0, False, True)
                else:
                    reply = LeaseAccepted(1, ask.epoch, ask.request)
                effects += self.hear(voter, reply)
            done += effects

    def hold(self):
        """Run a new core until it is ACTIVE, with voter 9's grant."""
        effects = self.pass_time(2100 * MS, self.calm)
        done = self.answer(effects)
        if not self.core.groups[1].active:
            effects = self.pass_time(T, self.calm)
            done = self.answer(effects)
        assert self.core.groups[1].active
        return done

    def renew(self):
        """Run one heartbeat interval in which voter 9 grants the renewal."""
        effects = self.calm()
        effects += self.pass_time(HEARTBEAT)
        return effects + self.answer(effects)


def messages(effects):
    """Return all messages that the effects send, in order."""
    return [
        m
        for effect in effects
        if isinstance(effect, SendEnvelope)
        for m in effect.envelope.messages
    ]


def sent(effects, kind):
    return [message for message in messages(effects) if isinstance(message, kind)]


def done(effects, kind):
    """Return the effects of the given type."""
    return [effect for effect in effects if isinstance(effect, kind)]


HERE = Position(sender_id=1, session=77, seq=500)


def holder():
    """Return a Bench whose core holds the group, and the epoch of its lease."""
    bench = Bench()
    bench.hold()
    bench.renew()
    held = bench.core.groups[1].proposer.held
    assert held is not None
    return bench, held.epoch


def position(bench, epoch):
    reply = PositionReply(group=1, epoch=epoch, position=HERE)
    return bench.core.handle(SyncdMessageReceived(reply), now_ns=bench.now)


def lose(bench, *names):
    """Report local faults with the given names to the core, and return the effects."""
    return bench.core.handle(OwnFaults(frozenset(names)), now_ns=bench.now)


def beats(effects):
    return [beat.groups[0] for beat in sent(effects, Beat)]


LAB = Path(hafw.lab.__file__).parent / "cluster.yaml"


def status(bench, delay=None):
    links = LinkMeter([("sync0", [2, 9]), ("lan", [2])])
    links.first(FirstCopy(2, bench.now - 3 * MS, None), "sync0")
    links.first(FirstCopy(44, bench.now, 5), "sync0")
    return leased_status(
        bench.core,
        now_ns=bench.now,
        pid=4711,
        realtime=True,
        delay=delay or LoopDelay(p50_ms=0.1, p99_ms=0.2, max_ms=0.3),
        links=links,
        gate=lambda group: (group * 100, group * 200, 5, 6),
    )


BOTH = VoterSet(id=1, members=(1, 2))
PAIR = replace(params(1, BOTH), two_node=True)
VOTING = 2 * (T + HEARTBEAT) * 101 // 100


class Alone:
    """A two-node core that has never heard from its peer and is ACTIVE by its own vote."""

    def __init__(self):
        self.now = START
        self.core = LeaseCore(PAIR, era=3, era_durable=True, rng=Random(1), now_ns=START)
        self.peer = Peer(2, 1002, BOTH)
        self.run(2020 * MS + VOTING + 6 * T)
        assert self.active

    @property
    def active(self):
        return self.core.groups[1].active

    def run(self, duration_ns):
        """Advance the clock, ticking at every deadline, and return the effects."""
        effects: list[Effect] = []
        end = self.now + duration_ns
        while self.now < end:
            effects += self.core.tick(now_ns=self.now)
            self.now = min(end, max(self.now + 1, self.core.deadline(now_ns=self.now)))
        return effects

    def hears(self, *messages):
        said = self.peer.envelope(*messages, heard=[])
        self.core.handle(EnvelopeReceived(2, said), now_ns=self.now)


FOUR = VoterSet(id=2, members=(1, 2, 3, 9))
WAIT = RESTART_WAIT_MS * MS * 101 // 100
"""M(1+ε)."""


def told(voters):
    return AdvertisedVoters(voters.id, voters.members)


def disk(bench, effects):
    """Complete every disk write in `effects` and those that follow, and return all effects."""
    answers: list[Effect] = []
    for effect in effects:
        if isinstance(effect, PersistEra):
            answers += bench.core.handle(EraPersisted(effect.era), now_ns=bench.now)
        elif isinstance(effect, PersistVoters):
            answers += bench.core.handle(VotersPersisted(effect.record), now_ns=bench.now)
    return effects + (disk(bench, answers) if answers else [])


def ask(bench, voters):
    """Request a voter change, and return the reason for refusal (or "") and the effects."""
    effects = bench.core.handle(VoterChangeRequested("t", voters), now_ns=bench.now)
    [reply] = done(effects, ReplyVoters)
    return reply.reason, effects


def stored(bench, voters):
    """Request a voter change, and assert that the core stores it as the next set."""
    reason, effects = ask(bench, voters)
    assert reason == ""
    disk(bench, effects)
    assert bench.core.voters.next == voters
