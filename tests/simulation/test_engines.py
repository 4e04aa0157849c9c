"""An inspected flow has one engine from its first packet, and leaves it only for a reason.

The hand-off's world supplies the cores, the network and the faults. This adds the engines, and a
model of the kernel's choice (`owner_of` in bpf/inspect.bpf.c).
"""

import inspect
from collections import Counter, defaultdict

import pytest
from msgspec.structs import replace

from sync.handoff import engines
from sync.handoff.engines import EngineShares, assign_slots
from sync.wire.control import HandoffAnswer
from tests.simulation.handoff_world import PATIENCE_S, STEP_S, World, WrongError

SLOTS = 256
NOTICED_S = PATIENCE_S + 2 * STEP_S


class EngineWorld(World):
    def __init__(self, seed, kind=EngineShares):
        self.kind, self.slots, self.parts, self.usable_until = kind, [1] * SLOTS, {}, {}
        self.dead_until, self.backlog = defaultdict(float), Counter()
        self.fit_at = defaultdict(float)
        """When each node last met each condition for inspecting."""
        self.inspected = []
        """The slot and the owner of each open flow."""
        self.moves = self.remote_packets = 0
        super().__init__(seed)

    def start_director(self):
        super().start_director()
        self.shares = self.kind(self.director, 1)

    def send(self, node, word):
        if isinstance(word, HandoffAnswer) and self.now >= self.dead_until[node]:
            word = replace(word, backlog=round(self.backlog[node]))
        super().send(node, word)

    def fault(self):
        self.note_fitness()  # An engine may return, answer and fail again within one step.
        if self.rng.random() < 0.7:
            super().fault()
        else:
            self.dead_until[self.rng.choice([*self.nodes])] = self.now + self.rng.uniform(0, 4)

    def step(self, fault_rate):
        self.note_fitness()
        super().step(fault_rate)
        self.note_fitness()
        if self.now >= self.stalled_until:
            backlogs = self.shares.backlogs(round(self.backlog[1]), self.now)
            if (parts := self.shares.shares(backlogs)) != self.parts:
                self.parts, self.slots = parts, assign_slots(parts, SLOTS)
            for node, peer in self.director.peers.items():
                self.usable_until[node] = self.shares.deadline(peer, self.now)
        self.inspected = [*self.inspected[-30:], [self.rng.randrange(SLOTS), 0]]
        for flow in self.inspected:
            self.pass_packet(flow)

    def note_fitness(self):
        for name, node in self.nodes.items():
            conditions = {
                "engine": self.now >= self.dead_until[name],
                "power": self.now >= node.cut_until,
                "link": self.now >= node.unlinked_until,
                "permission": name in self.weights,
            }
            self.fit_at |= {(name, what): self.now for what, holds in conditions.items() if holds}

    def pass_packet(self, flow):
        slot, before = flow
        usable = {1, *(node for node, until in self.usable_until.items() if self.now < until)}
        flow[1] = owner = next(node for node in (before, self.slots[slot], 1) if node in usable)
        self.moves += before not in (0, owner)
        self.remote_packets += owner != 1
        for what in ("engine", "power", "link", "permission") * (owner != 1):
            if self.now - self.fit_at[owner, what] > NOTICED_S:
                raise WrongError(f"packets go to node {owner} without {what}")

    def check_shares(self):
        for node, weight in self.weights.items():
            if abs(self.slots.count(node) / SLOTS - weight / sum(self.weights.values())) > 0.06:
                raise WrongError(f"in the calm node {node} has another share of the first packets")
        moves = self.moves
        self.weights = dict.fromkeys(self.weights, 0) | {1: 1}
        self.nodes[2].unfit_until = self.now + 9
        for _ in range(20):
            self.step(0)
        if self.moves != moves:
            raise WrongError("a flow has left a working engine")


def run(seeds, kind=EngineShares):
    return sum(EngineWorld(seed, kind).run().remote_packets for seed in seeds)


def test_a_few_schedules():
    assert run(range(5)) > 0


@pytest.mark.system
def test_schedules():
    assert run(range(60)) > 100_000


@pytest.mark.long
def test_more_schedules():
    run(range(60, 2000))


@pytest.mark.parametrize("slow", [1, 2])
@pytest.mark.parametrize("seed", [0, 1, 5])  # Three, two and four gateways.
def test_new_flows_avoid_a_slow_engine_until_it_recovers(seed, slow):
    world = EngineWorld(seed)
    world.loss, world.delay_s = 0, 0.01
    capacity = dict.fromkeys(world.weights, 100) | {slow: 25}
    offered, lost = 0.85 * sum(capacity.values()), []
    for _ in range(200):
        world.step(0)
        for node, packets in capacity.items():
            waiting = world.backlog[node] + offered * world.slots.count(node) / SLOTS - packets
            world.backlog[node] = min(max(waiting, 0), 1024)
            lost.append(waiting > 1024)
    assert not any(lost[len(lost) // 2 :])
    world.backlog.clear()
    for _ in range(10):
        world.step(0)
    world.check_shares()


def test_a_node_that_leaves_changes_only_its_own_slots():
    before, after = (
        assign_slots(dict.fromkeys(at, 1 / len(at)), SLOTS) for at in ([1, 2, 3], [3, 2])
    )
    assert {old for old, new in zip(before, after, strict=True) if old != new} == {1}


MISTAKES = {
    "a dead engine is used": ("peer.answer.backlog is None", "False", "without engine"),
    "a drained node is used": ("peer.node not in self._director.weights", "False", "permission"),
    "links are not probed": ("if peer.linked", "if True", "without link"),
    "the deadline outlives the daemon": ("else peer.trusted_until", "else 1e9", "without"),
    "weight 0 moves open flows": (
        "peer.node not in self._director.weights",
        "not self._director.weights.get(peer.node)",
        "has left",
    ),
    "a pulled segment moves flows": ("peer.is_silent(now)", "peer.why_not(now)", "has left"),
}


@pytest.mark.system
@pytest.mark.parametrize("name", MISTAKES)
def test_a_planted_mistake_is_caught(name):
    right, wrong, finding = MISTAKES[name]
    source, names = inspect.getsource(EngineShares), dict(vars(engines))
    assert right in source
    exec(source.replace(right, wrong), names)
    with pytest.raises(WrongError, match=finding):
        run(range(500), names["EngineShares"])
