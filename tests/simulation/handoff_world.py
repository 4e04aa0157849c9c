"""Real director and owner cores on a network that loses, duplicates and reorders messages.

The kernels are modelled: which flows the director dispatches to which owner and until when, which
entries an owner has, and how many packets each entry has seen. The checker sends packets and knows
nothing about the cores.
"""

import heapq
import random
from collections import Counter
from itertools import count

from sync.handoff.director import AllowDispatch, Director, Dispatch, SendOrder, TakeBack
from sync.handoff.director_shell import FLOW_CHECK_S
from sync.handoff.owner import Admit, Owner, PrepareFlows, ReleaseFlow
from sync.wire.control import FlowEnd, FlowOffer, HandoffAnswer, HandoffOrder

STEP_S, PATIENCE_S = 0.1, 1.0
FAULTY_STEPS, CALM_STEPS = 150, 150
FAULTS = [
    "cut",
    "reboot",
    "restart",
    "freeze",
    "stall",
    "unfit",
    "unlink",
    "weights",
    "churn",
    "close",
    "director",
]


class WrongError(AssertionError):
    """A violated invariant of the hand-off."""


class Node:
    """A simulated owner: its core and its kernel state."""

    def __init__(self, core):
        self.core = core
        self.replicas = set()
        self.windows = {}
        """For each flow whose entry is ready, the last packet seen, or None before the first."""
        self.names = {}
        self.admits_until = self.cut_until = self.frozen_until = self.unfit_until = 0.0
        self.unlinked_until = 0.0


class World:
    def __init__(self, seed, director=Director, owner=Owner):
        self.rng = rng = random.Random(seed)
        self.kinds = director, owner
        self.now = 10.0
        self.nodes = {node: Node(self.new_owner()) for node in range(2, rng.randint(3, 5))}
        self.loss, self.delay_s = rng.choice((0, 0.1, 0.4)), rng.choice((0.05, 0.4, 5.0))
        self.faults = rng.sample(FAULTS, rng.randint(1, len(FAULTS)))
        self.weights = dict.fromkeys((1, *self.nodes), 1)
        self.wire, self.turns = [], count()
        self.packets = dict.fromkeys(range(rng.randint(1, 24)), 0)
        self.session = self.stalled_until = 0
        self.dispatched = 0
        self.rates = {flow: rng.choice((1, 1, 300, 1000)) for flow in self.packets}
        self.measure_at = 0.0
        self.start_director()

    def new_owner(self):
        return self.kinds[1](run=1 + self.rng.getrandbits(60), patience_s=PATIENCE_S)

    def start_director(self):
        self.session += 1
        self.director = self.kinds[0](
            1, 1, self.nodes, poll_s=0.02, patience_s=PATIENCE_S, first_number=self.session << 32
        )
        self.director.offers_max = self.rng.choice((1, 7))
        self.owner_of, self.deadlines, self.numbers, self.counting = {}, {}, {}, count()
        for flow in self.packets:
            self.find(flow)

    def find(self, flow):
        self.numbers[flow] = next(self.counting)
        self.director.add(FlowOffer(self.numbers[flow], b"", flow), 2 if flow % 8 == 7 else 0)

    def again(self, flow):
        self.direct(self.director.remove(self.numbers[flow]))
        self.find(flow)

    def send(self, node, word):
        for _ in range(2):  # Two links.
            if self.rng.random() >= self.loss and self.now >= self.nodes[node].cut_until:
                at = self.now + self.delay_s * self.rng.random() ** 4
                heapq.heappush(self.wire, (at, next(self.turns), node, self.session, word))

    def direct(self, effects):
        for effect in effects:
            match effect:
                case SendOrder(order):
                    self.send(order.to, order)
                case AllowDispatch(owner, until):
                    self.deadlines[owner] = until
                case Dispatch(number, owner):
                    self.owner_of[number] = owner
                case TakeBack(number):
                    del self.owner_of[number]
                case FlowEnd(number) if number in self.director.flows:
                    self.again(self.director.flows[number].offer.life)

    def own(self, name, effects, order=None):
        node = self.nodes[name]
        for effect in effects:
            match effect:
                case Admit(_, until):
                    node.admits_until = until
                case ReleaseFlow(number):
                    node.windows.pop(node.names.pop(number), None)
                case HandoffAnswer():
                    self.send(name, effect)
                case PrepareFlows(offers):
                    ready = {o.flow: o.life for o in offers if o.life in node.replicas}
                    node.names |= ready
                    node.windows |= dict.fromkeys(ready.values())
                    answer = node.core.answer(
                        order, set(ready), why_not="unfit" * (self.now < node.unfit_until),
                        load=0.0, macs=[], ends_max=3, now=self.now,
                    )  # fmt: skip
                    self.send(name, answer)

    def fault(self):
        rng, kind = self.rng, self.rng.choice(self.faults)
        name = rng.choice(list(self.nodes))
        node, until = self.nodes[name], self.now + rng.uniform(0, 4)
        if kind == "reboot":
            self.nodes[name] = Node(self.new_owner())
        elif kind == "restart":
            self.nodes[name] = Node(self.new_owner())
            self.nodes[name].replicas = node.replicas
        elif kind == "stall":
            self.stalled_until = until
        elif kind == "weights":
            self.weights = {n: rng.randint(0, 3) for n in (1, *self.nodes) if rng.random() < 0.8}
        elif kind == "churn":
            self.again(rng.choice(list(self.packets)))
        elif kind == "close":
            for number in list(node.names)[:2]:
                node.core.on_end(FlowEnd(number, 7), now=self.now)
        elif kind == "director":
            self.start_director()
        else:
            state = {"freeze": "frozen", "unlink": "unlinked"}.get(kind, kind)
            setattr(node, f"{state}_until", until)

    def way(self, flow):
        """Return the node that currently gets a flow's packets. Node 1 is the director."""
        owner = self.owner_of.get(self.numbers[flow], 1)
        return owner if self.now < self.deadlines.get(owner, 0) else 1

    def between(self, fault_rate):
        """Between two events, possibly inject a fault, then send and check a packet of each
        flow.
        """
        if self.rng.random() < fault_rate:
            self.fault()
        for flow, last in self.packets.items():
            node = self.nodes.get(self.way(flow))
            if node is not None:
                if not node.admits_until:
                    # The owner died after it confirmed the flow, which nobody can know yet.
                    continue
                if flow not in node.windows or self.now >= node.admits_until:
                    raise WrongError(f"flow {flow} is dispatched to a node without its entry")
                if node.windows[flow] not in (None, last):
                    raise WrongError(f"flow {flow} is dispatched to an entry with old windows")
                node.windows[flow] = last + 1
                self.dispatched += 1
            self.packets[flow] = last + 1

    def step(self, fault_rate):
        self.now += STEP_S
        self.between(fault_rate)
        while self.wire and self.wire[0][0] <= self.now:
            _, turn, name, session, word = heapq.heappop(self.wire)
            node, is_order = self.nodes[name], isinstance(word, HandoffOrder)
            if (wakes := node.frozen_until if is_order else self.stalled_until) > self.now:
                heapq.heappush(self.wire, (wakes, turn, name, session, word))
            elif not is_order:
                self.direct(self.director.on_answer(name, word, now=self.now))
            elif session == self.session:  # The inbox drops messages of an earlier session.
                self.own(name, node.core.on_order(1, session, word, now=self.now), word)
            self.between(fault_rate)
        for name, node in self.nodes.items():
            if self.now >= node.frozen_until:
                lacking = sorted(self.packets.keys() - node.replicas)
                node.replicas.update(lacking[:1])
                self.own(name, node.core.tick(now=self.now))
        if self.now >= self.stalled_until:
            self.director.weights = self.weights
            for name, node in self.nodes.items():
                linked = self.now >= node.unlinked_until
                self.direct(self.director.on_links(name, linked=linked, now=self.now))
            self.measure()
            self.direct(self.director.tick(now=self.now))

    def measure(self):
        if self.now >= self.measure_at:
            self.measure_at = self.now + FLOW_CHECK_S
            for flow, rate in self.rates.items():
                self.director.rates.measure(self.numbers[flow], rate)

    def run(self):
        rate = self.rng.choice((0.005, 0.03))
        for _ in range(FAULTY_STEPS):
            self.step(rate)
        self.loss, self.delay_s, self.rates = 0, 0.01, {}
        self.weights = {node: self.rng.randint(1, 3) for node in (1, *self.nodes)}
        for _ in range(CALM_STEPS):
            self.step(0)
        self.check_shares()
        return self

    def check_shares(self):
        ways = Counter(self.way(flow) for flow in self.packets if flow % 8 != 7)
        for name, node in self.nodes.items():
            share = ways.total() * self.weights[name] / sum(self.weights.values())
            if not -1 < ways[name] - share < 1:
                raise WrongError(f"in the calm {name} has {ways[name]} flows, not {share:.1f}")
            if set(node.windows) != {flow for flow in self.packets if self.way(flow) == name}:
                raise WrongError(f"in the calm {name} keeps flows that it does not get")
        if any(self.way(flow) != 2 for flow in self.packets if flow % 8 == 7):
            raise WrongError("in the calm a pinned flow is elsewhere")
