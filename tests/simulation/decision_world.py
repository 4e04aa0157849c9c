"""A simulation of gateways that change their policy under random faults.

The cores are real. The clock, network, Raft, disks and kernels are simulated. A core can be killed
wherever it waits. The checkers see only the kernels, the histories and what operators are told.
"""

import heapq
import itertools
import random
import types
from collections import Counter

from msgspec.structs import replace

from hafw.base.errors import HafwError, RefusedError, StateError
from hafw.ledger.decisions import (
    CompileSummary,
    PolicyAnswer,
    PolicyLedger,
    Revision,
    TryPack,
)
from hafw.revisions.changes import RevisionChange
from hafw.revisions.follower import RevisionFollower

FIRST, TRIAL_S = "first", 20.0
FAULTS = ("kill", "power", "all power", "cut", "raft", "disk", "worker", "witness")


@types.coroutine
def pause(seconds):
    yield seconds


class Node:
    """A simulated gateway that implements `GatewayHost`. Its tasks end when `life` changes."""

    def __init__(self, world, name):
        self.world, self.name = world, name
        self.ledger, self.disk, self.memory = PolicyLedger(), {FIRST}, set()
        self.kernel, self.loaded_at = None, 0.0
        self.life, self.up, self.cut, self.full, self.worker_dies = 0, False, False, False, False
        self.raft_seen = 0
        self.start()

    def start(self):
        if self.up:
            return
        booted, self.up, self.started_at = self.kernel is None, True, self.world.now
        if booted:
            self.booted_at = self.world.now
        self.gateway = RevisionFollower(self, self.ledger, booted=booted)
        if booted:
            self.ledger = self.ledger if self.full else self.gateway.ledger
            self.put(self.gateway.head.pack if self.gateway.head.pack in self.disk else FIRST)
        self.world.spawn(self.following(), self)
        self.world.spawn(self.asking(), self)

    def kill(self, *, power):
        self.life, self.up = self.life + 1, False
        if power:
            self.kernel, self.memory = None, set()

    async def following(self):
        while True:
            await self.gateway.follow()
            await pause(1)

    async def asking(self):
        while True:
            if agreed := await self.agreed():
                await self.gateway.learn_agreed(*agreed)
            await self.gateway.exchange([node.name for node in self.reached() if node is not self])
            await pause(3)

    def reached(self):
        return [n for n in self.world.nodes.values() if n is self or not (n.cut or self.cut)]

    def put(self, pack):
        self.world.ever.add(pack)
        self.kernel, self.loaded_at = pack, self.world.now

    def moment(self):
        return pause(self.world.rng.uniform(0, 0.1))

    def now(self):
        return self.world.now - self.booted_at

    def heard(self):
        return [node.name for node in self.reached() if node is not self and node.kernel]

    async def sleep(self, seconds):
        await pause(seconds)

    async def ask(self, names, request):
        answers = {}

        async def serve(node):
            await self.moment()
            try:
                answer = await node.gateway.answer(request)
            except HafwError as error:
                answer = PolicyAnswer(str(error))
            if node in self.reached():
                answers[node.name] = answer

        asked = [node for node in self.reached() if node.up and node.name in names]
        tasks = [self.world.spawn(serve(node), node) for node in asked]
        while any(task.cr_frame for task in tasks):
            await pause(0.1)
        return answers

    async def agreed(self):
        await self.moment()
        if self.cut or self.world.leaderless:
            return None
        self.raft_seen = self.world.rng.randint(self.raft_seen, len(self.world.raft) - 1)
        return self.world.raft[self.raft_seen]

    async def propose(self, step, id_):
        if not self.cut:
            self.world.spawn(self.world.commit(step, id_))
        await self.moment()

    async def keep(self):
        await self.moment()
        if self.full:
            raise StateError("no space")
        self.ledger = self.gateway.ledger
        await self.moment()

    async def fetch(self, pack, *, durably=False):
        await self.moment()
        if not any(pack in node.disk | node.memory for node in self.reached() if node.up):
            raise StateError("nobody has it")
        self.memory.add(pack)
        if durably and self.full:
            raise StateError("no space")
        if not self.full and (durably or any(pack == g.pack for g in self.gateway.head.history)):
            self.disk.add(pack)

    async def try_pack(self, pack):
        await self.moment()
        if pack.endswith(f"refused by {self.name}"):
            self.world.never.add(pack)
            raise RefusedError("the kernel refuses it")
        return CompileSummary()

    async def load(self, pack):
        await self.moment()
        dies = self.worker_dies
        if not dies or self.world.rng.random() < 0.5:
            self.put(pack)
        await self.moment()
        if dies:
            raise RefusedError("the worker was killed")


class World:
    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.now, self.tasks, self.numbers = 0.0, [], itertools.count()
        self.raft, self.leaderless = [(0, "")], False
        self.ever, self.never, self.unconfirmed = set(), set(), set()
        self.applied, self.acknowledged = set(), set()
        self.seen = Counter()
        self.nodes = {}
        for number in range(self.rng.randint(2, 4)):
            self.nodes[f"gw{number}"] = Node(self, f"gw{number}")
        self.two_node = len(self.nodes) == 2 and self.rng.random() < 0.5
        self.faults = self.rng.sample(FAULTS, self.rng.randint(1, 4))

    def spawn(self, task, node=None, after_s=0.0):
        entry = self.now + after_s, next(self.numbers), task, node, node and node.life
        heapq.heappush(self.tasks, entry)
        return task

    def run(self, seconds):
        until = self.now + seconds
        while self.tasks and self.tasks[0][0] < until:
            self.now, _, task, node, life = heapq.heappop(self.tasks)
            if node and node.life != life:
                task.close()
            elif (wait_s := next(task.__await__(), None)) is not None:
                self.spawn(task, node, wait_s)
        self.now = until

    async def commit(self, step, id_):
        await pause(self.rng.uniform(0, 0.2))
        while self.leaderless:
            await pause(5)
        if step > self.raft[-1][0]:
            self.raft.append((step, id_))

    async def fault(self):
        kind, node = self.rng.choice(self.faults), self.rng.choice(list(self.nodes.values()))
        lasts = pause(self.rng.choice((0.5, 3, 45)))
        flags = {"cut": "cut", "disk": "full", "worker": "worker_dies", "raft": "leaderless"}
        if kind == "witness":
            lasts.close()
            await self.commit(self.raft[-1][0] + 1, "made up")
        elif kind in flags:
            setattr(self if kind == "raft" else node, flags[kind], True)
            await lasts
            setattr(self if kind == "raft" else node, flags[kind], False)
        else:
            victims = list(self.nodes.values()) if kind == "all power" else [node]
            for victim in victims:
                victim.kill(power=kind != "kill")
            await lasts
            for victim in victims:
                victim.start()

    def change(self, node):
        id_ = f"{self.rng.getrandbits(32):08x}"
        names = list(self.nodes)
        return RevisionChange(node.gateway, names, id_, 1e6 + self.now, lambda: self.two_node)

    @staticmethod
    async def apply(change, wanted, own):
        """Take the steps of `RevisionLeader`, which needs an event loop."""
        head = await change.begin()
        answers = await change.ask_present(TryPack(wanted.pack))
        tried = {name: answer.facts for name, answer in answers.items()}
        history = change.extend(head, wanted, own, tried)
        if change.dry_run:
            change.planned = replace(head, history=history)
            return tried
        decided = await change.decide(history)
        try:
            return await change.wait_until_loaded(decided)
        except StateError:
            if change.gateway.head.rank == decided.rank:
                await change.undo("a gateway has failed")
            raise

    async def operate(self, node, pack, trial, confirms):
        node.memory.add(pack)
        own = None if node.gateway.head.step else Revision(0, FIRST)
        if trial:
            self.unconfirmed.add(pack)
        try:
            done = await self.apply(self.change(node), Revision(0, pack, confirm_s=trial), own)
        except HafwError as error:
            self.seen["refused"] += 1
            if "nothing was changed" in str(error):
                self.never.add(pack)
            return
        assert done, "told: done by nobody"
        assert pack in self.ever, "told: what was said to be loaded was not"
        if trial and confirms:
            await pause(self.rng.choice((0, TRIAL_S - 2)))
            self.unconfirmed.clear()
            try:
                await self.change(node).confirm()
            except HafwError:
                return
            self.seen["confirmed"] += 1
        if confirms or not trial:
            self.done.add(pack)

    def round(self):
        """Run operators and faults concurrently, let the faults heal, and check the result."""
        rng, nodes = self.rng, list(self.nodes.values())
        old, new, self.done = nodes[0].kernel, set(), set()
        for _ in range(rng.choice((1, 1, 2))):
            pack = f"{next(self.numbers)}" + rng.choice(("", "", "", " refused by gw1"))
            node, trial = rng.choice(nodes), rng.choice((0, TRIAL_S))
            self.spawn(
                self.operate(node, pack, trial, rng.random() < 0.5), node, rng.uniform(0, 2)
            )
            new.add(pack)
        for _ in range(rng.randint(0, 3)):
            self.spawn(self.fault(), after_s=rng.uniform(0, 5))
        self.run(40)
        for node in nodes:
            if node.up and node.kernel in self.unconfirmed and "worker" not in self.faults:
                lasted_s = self.now - max(node.loaded_at, node.started_at)
                assert lasted_s < TRIAL_S + 3, "trial: it goes on beyond its time"
        self.run(110)
        kernels = {node.kernel for node in nodes}
        assert not self.ever & self.never, "refused: it was in force all the same"
        assert len(kernels) == 1, f"alike: the gateways have {kernels}"
        assert not kernels & self.unconfirmed, "trial: it stays without a confirmation"
        assert kernels <= {old, *new}, "alike: neither the old nor a new one"
        if len(new) == 1 and self.done and "disk" not in self.faults:
            assert kernels == self.done, "told: what was said to be done is lost"
        if "disk" not in self.faults:  # A full disk cannot keep a decision through a power cut.
            self.check_histories()
        self.seen["old" if old in kernels else "new"] += 1
        for node in nodes:  # As `PolicyStore.tidy` does once there is room.
            node.ledger, node.disk = node.gateway.ledger, node.disk | node.memory

    def check_histories(self):
        """Require that every gateway has each applied change, and reports the overruled ones."""
        self.applied |= self.done
        for node in self.nodes.values():
            ledger = node.gateway.ledger
            lasting = {revision.pack for revision in ledger.head.history if not revision.undone}
            overruled = {lost.original.pack for lost in ledger.overruled}
            silenced = {lost.original.pack for lost in ledger.overruled if lost.acknowledged_by}
            assert self.applied <= lasting | overruled, f"vanished: {node.name} lacks a change"
            assert self.applied <= node.gateway.packs, f"vanished: {node.name} deletes its files"
            assert not overruled & (lasting | self.never), "reported: it was not overruled"
            assert silenced == self.acknowledged, "reported: not until it is acknowledged"

    async def acknowledge(self, node):
        for lost in node.gateway.ledger.overruled[-1:]:
            await self.change(node).acknowledge(lost.original.alias, "root")
            self.acknowledged.add(lost.original.pack)
            self.seen["acknowledged"] += 1

    def split_round(self):
        """Let separated gateways decide alone, and rejoin in any order and with power cuts."""
        rng = self.rng
        nodes = list(self.nodes.values())
        self.two_node = True
        self.done = set()
        for node in nodes:
            node.cut = True
        self.spawn(self.acknowledge(rng.choice(nodes)))
        for node in rng.choices(nodes, k=3):
            pack = str(next(self.numbers))
            self.spawn(self.operate(node, pack, rng.choice((0, 0, TRIAL_S)), confirms=True), node)
            self.run(25)
        for node in rng.sample(nodes, len(nodes)):
            node.cut = False
            self.run(rng.uniform(0, 4))
            for victim in rng.sample(nodes, rng.randint(0, len(nodes))):
                victim.kill(power=True)
                victim.start()
        self.run(15)
        self.check_histories()


def simulate(seed, *, splits=False):
    world = World(seed)
    play = world.split_round if splits else world.round
    try:
        for _ in range(3):
            play()
    except AssertionError as error:
        error.add_note(f"again: tests.simulation.decision_world.simulate({seed}, {splits=})")
        raise
    finally:
        for _, _, task, _, _ in world.tasks:
            task.close()
    return world.seen
