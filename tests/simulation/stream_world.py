"""Two to eight nodes that all send and receive, on a fake clock and a faulty network.

SendRing, Retransmitter, StreamReceiver, AckTracker and ReplayWindow are real. The event loop, the
bounded socket buffer and snapshots are modelled, and datagrams are not sealed. Each sender's state
is a dictionary of registers, and each datagram sets one. A receiver with a complete snapshot must
hold what the sender held at that position.

The seed chooses the nodes, links and ring size, and the faults: loss, duplication, delay and
reordering, restarts, pauses, one-way links, cuts that outlast the ring, and replayed datagrams.
The faults first run together to test safety, and then stop to test liveness.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from sync.peers.incoming_stream import StreamReceiver
from sync.peers.ring import Retransmitter
from tests.simulation.stream_checks import StreamChecks
from tests.simulation.stream_node import Datagram, Node
from tests.support.reference_sender import SendRing

BEACON_S = 0.02
TURBULENT_S, CALM_S = 0.7, 1.9


@dataclass(frozen=True)
class Cores:
    """The cores under test; a planted mistake replaces one."""

    stream: type[StreamReceiver] = StreamReceiver
    ring: type[SendRing] = SendRing
    repairer: type[Retransmitter] = Retransmitter
    acknowledges_holes: bool = False


@dataclass
class Faults:
    """The fault rates and the ring size of one run, drawn from the seed."""

    loss: float
    common_loss: float
    """The chance that a datagram is lost before the switch, so that no receiver gets it on that
    link.
    """
    duplicate: float
    delay_s: float
    ring: int
    restart: float
    pause: float
    cut: float
    replay: float


class StreamWorld(StreamChecks):
    """The clock, network and faults of the stream simulation."""

    def __init__(
        self, seed, *, cores = None, nodes = None,
        faults = None
    ):  # fmt: skip
        super().__init__(seed)
        rng = self.rng
        self.cores = cores or Cores()
        self.links = rng.choice((1, 2, 2))
        drawn = Faults(
            loss=rng.choice((0.0, 0.02, 0.2)),
            common_loss=rng.choice((0.0, 0.02, 0.2)),
            duplicate=rng.choice((0.0, 0.2)),
            delay_s=rng.choice((0.0003, 0.002, 0.01)),
            ring=rng.choice((8, 64, 1024)),
            restart=rng.choice((0.0, 2.0)),
            pause=rng.choice((0.0, 2.0)),
            cut=rng.choice((0.0, 5.0)),
            replay=rng.choice((0.0, 100.0)),
        )
        self.faults = faults or drawn
        self.numbers = range(1, (nodes or rng.choice((2, 3, 3, 4, 8))) + 1)
        self.rate = rng.choice((100.0, 400.0)) / len(self.numbers)
        self.one_way: dict[tuple[int, int, int], float] = {}
        self.recorded: deque[Datagram] = deque(maxlen=400)
        self.answers: deque[Datagram] = deque(maxlen=100)
        self.nodes = [Node(self, number) for number in self.numbers]

    # -- the network

    def multicast(self, datagram):
        self.count(datagram.kind)
        self.recorded.append(datagram)
        for link in range(self.links):
            if not self.calm and self.rng.random() < self.faults.common_loss:
                continue
            for number in self.numbers:
                if number != datagram.sender:
                    self._carry(link, number, datagram)

    def unicast(self, to, datagram, *, everywhere=False, attempt=0):
        self.count(datagram.kind)
        (self.answers if datagram.kind == "reply" else self.recorded).append(datagram)
        for link in range(self.links) if everywhere else [attempt % self.links]:
            self._carry(link, to, datagram)

    def _carry(self, link, to, datagram):
        faults, node = self.faults, self.node(to)
        if not self._cut(link, datagram.sender, to):
            self.over_a_link(
                lambda: node.hear(datagram),
                loss=faults.loss, duplicate=faults.duplicate, delay_s=faults.delay_s,
            )  # fmt: skip

    def _cut(self, link, sender, to):
        return not self.calm and self.one_way.get((link, sender, to), 0.0) > self.now

    def way(self, one, other):
        """Return True if some link carries traffic in both directions between two nodes."""
        return any(
            not self._cut(link, one, other) and not self._cut(link, other, one)
            for link in range(self.links)
        )

    # -- the run

    def run(self):
        for node in self.nodes:
            self._every(BEACON_S, node.beacon, node)
            self._every(0.01, node.work, node)
        self._publish_soon()
        if self.faults.replay:
            self._every(1 / self.faults.replay, self._replay)
        self._every(0.01, self._turbulence)
        self._until(TURBULENT_S)
        self.calm = True
        for node in self.nodes:
            node.paused_until = self.now
            node.resume()
        self._until(TURBULENT_S + CALM_S - 0.3)
        before = self.counts.copy()
        self._until(TURBULENT_S + CALM_S)
        self._converged()
        for kind in ("nack", "challenge", "repair"):
            self.check(self.counts[kind] == before[kind], f"{kind} in the calm")
        return self.counts

    def _until(self, end):
        while self.next_due(end):
            self.now, act = self.pop()
            act()
        self.now = end

    def _every(self, period_s, act, node=None):
        def again():
            if node is None or self.now >= node.paused_until:
                act()
            self.at(self.now + period_s, again)

        self.at(self.now + self.rng.uniform(0, period_s), again)

    def _publish_soon(self):
        def again():
            if self.now > TURBULENT_S + 0.1:
                return
            node = self.rng.choice(self.nodes)
            if self.now >= node.paused_until:
                for _ in range(self.rng.choice((1, 1, 1, 5))):
                    node.publish()
            self.at(self.now + self.rng.expovariate(self.rate * len(self.nodes)), again)

        again()

    def _replay(self):
        """Replay a recorded datagram to a random node."""
        if not self.calm and self.recorded:
            datagram = self.rng.choice(self.recorded)
            to = self.rng.choice(self.numbers)
            if to != datagram.sender:
                self.node(to).hear(datagram)

    def on_ask(self, node, sender, kind):
        if kind == "challenge":
            self._answer_falsely(node, sender)
        super().on_ask(node, sender, kind)

    def _answer_falsely(self, node, sender):
        """Replay an old challenge reply before the real sender can answer."""
        answers = [d for d in self.answers if d.sender == sender]
        if answers and self.faults.replay and not self.calm:
            answer = self.rng.choice(answers)
            self.at(self.now + 0.00005, lambda: node.hear(answer))

    def _turbulence(self):
        if self.calm:
            return
        rng, faults = self.rng, self.faults
        node = rng.choice(self.nodes)
        if rng.random() < faults.restart / 100:
            node.start()
        if rng.random() < faults.pause / 100 and self.now >= node.paused_until:
            node.paused_until = self.now + rng.choice((0.03, 0.2))
            self.at(node.paused_until, node.resume)
        if rng.random() < faults.cut / 100:
            peer = rng.choice(self.nodes)
            links = rng.choice((range(self.links), [rng.randrange(self.links)]))
            for link in links:
                until = self.now + rng.choice((0.02, 0.1, 0.4))
                self.one_way[link, node.number, peer.number] = until
                if rng.random() < 0.3:
                    self.one_way[link, peer.number, node.number] = until
