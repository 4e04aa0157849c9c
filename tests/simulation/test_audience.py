"""One sender whose groups come and go, and receivers that replicate only some of them.

Outbox, Inbox and Audience are real, and datagrams are sealed. The network loses, repeats and
reorders them, and the sender may start with a wrong idea of each receiver's groups. Whenever a
receiver reports a position, it must have every delta of its groups up to there.
"""

import os
from collections import Counter
from functools import partial
from typing import cast

import pytest

from sync.peers.audience import Audience
from sync.peers.detour import Detour
from sync.peers.inbox import Inbox, ReceivedDeltas
from sync.peers.incoming_stream import SessionAccepted
from sync.peers.link_state import PeerPaths
from sync.peers.reachability import PeerReachability
from sync.peers.transport import Transport
from sync.wire.delta import Destroy, Version
from tests.simulation.stream_mistakes import caught
from tests.simulation.timeline import Timeline
from tests.support.reference_sender import ReferenceOutbox, Sealer
from tests.support.sync_flows import tcp

KEY, NODES, GROUPS = bytes(32), (1, 2, 3, 4), (1, 2, 3)
STEP_S, BEACON_STEPS, TURBULENT_STEPS, CALM_STEPS = 0.005, 4, 200, 450
DELTA = Destroy(tcp().key, 1, Version(1 << 32, 0), 7)


class Node:
    """The two ends of a node's stream, and the transport below them."""

    link_count = 1

    def __init__(self, world, number, audience):
        self.world, self.audience = world, audience
        self.peer_ids = [peer for peer in NODES if peer != number]
        sealer = partial(
            Sealer, KEY, key_id=0, cluster_id=7, sender_id=number, session=number, draw=os.urandom
        )
        self.outbox = ReferenceOutbox(sealer, self.to_all, ring_datagrams=1024, peers=3, boot=0)
        reach = PeerReachability(PeerPaths({}, unicast=True), Detour({}, beacon_s=0.02))
        self.inbox = Inbox(
            {0: KEY}, number, 7, self.outbox, cast(Transport, self),
            boot=0, reach=reach, audience=audience,
        )  # fmt: skip
        self.inbox.stream._spread = world.rng.random
        self.has: set[int] = set()
        """The seqs that were delivered, or for which the node knows that it needs a snapshot."""

    def to_all(self, datagram):
        for peer in sorted(self.audience.listeners):
            self.unicast(peer, datagram)

    def unicast(self, peer, datagram, attempt=0):
        self.world.carry(partial(self.world.nodes[peer].receive, datagram))

    unicast_everywhere = unicast

    def beacon(self):
        now = self.world.now
        self.inbox.note_applied(lambda _: True, now=now)
        datagram = self.outbox.beacon({}, self.inbox.acks(now=now), {}, (), self.audience)
        for peer in self.audience.beacon_copies(now=now):
            self.unicast(peer, datagram)

    def receive(self, datagram):
        self.take(self.inbox.on_datagram(datagram, now=self.world.now))

    def take(self, items):
        for item in items:
            if isinstance(item, ReceivedDeltas):
                self.has.add(item.seq)
            elif isinstance(item, SessionAccepted):
                self.has.update(range(1, item.position + 1))
            else:
                self.has.update(range(item.first, item.last + 1))

    @property
    def position(self):
        view = self.inbox.stream.view(1)
        return 0 if view is None else view.applied_seq


class AudienceWorld(Timeline):
    def __init__(self, seed, *, cores=Audience):
        super().__init__(seed)
        self.loss, self.delay_s = self.rng.choice((0.0, 0.2)), self.rng.choice((0.0003, 0.02))
        groups = {number: self._draw_groups() for number in NODES} | {1: frozenset(GROUPS)}
        self.nodes = {}
        for number in NODES:
            assumed = {
                peer: self._draw_groups() if number == 1 and self.rng.random() < 0.3 else of
                for peer, of in groups.items()
                if peer != number
            }
            self.nodes[number] = Node(self, number, cores(groups[number], assumed))
        self.held: set[int] = set()
        self.sent: list[int] = []
        """The group of each datagram."""

    def _draw_groups(self):
        count = self.rng.choice((0, 1, 1, 2, None))
        return None if count is None else frozenset(self.rng.sample(GROUPS, count))

    def carry(self, arrive):
        self.over_a_link(arrive, loss=self.loss, duplicate=0.1, delay_s=self.delay_s)

    def _publish(self):
        sender, group = self.nodes[1], self.rng.choice(GROUPS)
        if self.rng.random() < 0.1:
            self.held ^= {group}
            if group in self.held:
                sender.beacon()
                sender.audience.hold(group)
            else:
                sender.audience.release(group, sender.outbox.session, sender.outbox.position)
        elif group in self.held:
            self.sent.append(group)
            sender.outbox.put(DELTA)
            sender.outbox.flush()

    def run(self):
        for step in range(TURBULENT_STEPS + CALM_STEPS):
            while self.next_due(step * STEP_S):
                self.now, act = self.pop()
                act()
            self.now, self.calm = step * STEP_S, step >= TURBULENT_STEPS
            if not self.calm:
                self._publish()
            elif all(self.nodes[number].position == len(self.sent) for number in NODES[1:]):
                break
            for node in self.nodes.values():
                node.take(node.inbox.tick(now=self.now))
                if step % BEACON_STEPS == 0:
                    node.beacon()
        counts: Counter[str] = Counter()
        for number in NODES[1:]:
            node = self.nodes[number]
            own = GROUPS if node.audience.own is None else node.audience.own
            lacks = {seq for seq, group in enumerate(self.sent, 1) if group in own} - node.has
            self.check(node.position == len(self.sent), f"node {number} stays behind")
            self.check(not lacks, f"node {number} has silently skipped {sorted(lacks)}")
            counts += node.inbox.stream.counters
        return counts


def test_no_receiver_skips_a_delta_of_its_groups():
    counts: Counter[str] = sum((AudienceWorld(seed).run() for seed in range(40)), Counter())
    assert min(counts["datagrams_skipped"], counts["nacks_sent"]) > 100


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_no_receiver_skips_a_delta_of_its_groups_for_many_seeds():
    for seed in range(40, 1000):
        AudienceWorld(seed).run()


class ForgetsReleasedGroups(Audience):
    def release(self, group, session, position):
        super().release(group, session, 0)


class TellsOnlyListeners(Audience):
    def beacon_copies(self, *, now):
        return []


@pytest.mark.parametrize(
    ("mistake", "checker"),
    [(ForgetsReleasedGroups, "silently skipped"), (TellsOnlyListeners, "stays behind")],
)
def test_a_planted_mistake_is_caught(mistake, checker):
    caught(AudienceWorld, mistake, 40, checker)
