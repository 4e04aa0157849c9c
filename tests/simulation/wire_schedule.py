"""Seeded schedules in which gateways look on the wire (`cluster.lease.look`, `lone_takeover`).

The Ethernet fails independently of the heartbeats. Each schedule starts from drawn voters files,
which keeps it short:
    python -m tests.simulation.wire_schedule --many 10000
"""

from contextlib import nullcontext
from random import Random

from msgspec.structs import replace

from cluster.lease.events import PledgeRecord, UnreadableDatagram
from tests.simulation.guarantees import HEARTBEAT_NS, PAIR, TakeOverGuarantee
from tests.simulation.lease_node import LEASE_NS, MS, RESTART_WAIT_NS, File, ViolationError
from tests.simulation.pledge_schedule import HEAL_LEASES, PARAMS, PledgeWorld
from tests.simulation.runs import Simulation

GW1, GW2, WITNESS = 1, 2, 9
SEGMENTS = frozenset({"lan", "wan"})
LOOK_NS = 5 * HEARTBEAT_NS
"""No gate opens beside another one once the Ethernet has been connected for this long."""
OVERLAP_NS = 2 * LEASE_NS + 3 * HEARTBEAT_NS
"""An overlap ends this long after heartbeats begin to pass in both directions."""
AGREED = PledgeRecord(voters_id=1, agreed=True)
FILES = {
    "full voting": {},
    "backup pledged": {GW1: {"giver": GW2}, GW2: {"to": GW1, "to_term": 1}},
    "witness pledged": {GW1: {"giver": WITNESS}, WITNESS: {"to": GW1, "to_term": 1}},
    "paired": {
        GW1: {"giver": GW2, "to": GW2, "to_term": 1},
        GW2: {"giver": GW1, "to": GW1, "to_term": 1},
    },
    "stale pledge": {GW1: {"giver": GW2}},
    "stale command": {GW1: {"forced": True}},
    "two permissions": {GW1: {"giver": WITNESS}, GW2: {"forced": True}},
}
STALE_FILES = ("stale pledge", "stale command", "two permissions")


class WireWorld(PledgeWorld, TakeOverGuarantee):
    """Two gateways and a witness, on an Ethernet that can be split between the gateways."""

    def __init__(self, rng, files="full voting", *, fallback=True, **shape):
        super().__init__(rng, gateways=(GW1, GW2), witnesses=(WITNESS,), **shape)
        self.allowing = (GW1, GW2) if fallback else ()
        self.lone_takeover = fallback
        self.has_old_keys = False
        self.may_overlap = files in STALE_FILES
        for node in self.nodes.values():
            pledge = replace(AGREED, **FILES[files].get(node.id, {}))
            node.record = replace(node.record, pledge=pledge)

    def start(self, node):
        partner = 3 - node.id if node.id in self.allowing else 0
        self.pledges = replace(PARAMS, partner=partner, lone_takeover=self.lone_takeover)
        super().start(node)

    def first_file(self, node):
        file = super().first_file(node)
        groups = [replace(group, look_segments=("lan", "wan")) for group in file.groups]
        return File(tuple(groups), file.digest)

    def split(self, node_id, with_hosts):
        """Cut a gateway off from the other nodes, on the Ethernet too."""
        self.isolate(node_id)
        self.split_ethernet(with_hosts)

    def join(self):
        """Connect the Ethernet, and plug all cables in. The heartbeats stay as they are."""
        self.join_ethernet()
        for node in self.nodes.values():
            if node.segments_down:
                self.carrier(node, frozenset())

    def observe(self):
        super().observe()
        if self.has_old_keys:
            self._impair(PAIR, self.now)

    def _transmit(self, node, peer, sent):
        if self.has_old_keys and GW1 in (node.id, peer.id):
            sent = UnreadableDatagram(), False, b""
        super()._transmit(node, peer, sent)


RETURN_KINDS = ("boot", "boot", "crash", "impostor", "join", "restart", "restart_both", "stop")
KINDS = (
    *RETURN_KINDS, "crash_holder", "cut", "disk", "filter", "filter", "heal", "move", "pause",
    "split", "split", "unplug",
)  # fmt: skip
"""Kinds of faults: methods of `Schedule`."""


class Schedule:
    """One seed's files and faults. Without the fallback, gw1 returns with old keys."""

    def __init__(self, seed, _focus=None):
        self.rng = rng = Random(seed)
        fallback = rng.random() < 0.85
        self.files = rng.choice(list(FILES) if fallback else STALE_FILES)
        self.world = WireWorld(
            rng,
            self.files,
            fallback=fallback,
            groups=rng.choice((1, 1, 1, 2)),
            on_the_wire=rng.random() < 0.05,
        )
        self.world.has_old_keys = not fallback
        self.world.pulses = rng.random() < 0.2
        self.kinds = KINDS if fallback else RETURN_KINDS

    def run(self):
        """Run the schedule. In the end, any gateway alone or both together must serve."""
        world, rng = self.world, self.rng
        world.say(f"files: {self.files}, fallback: {world.allowing}")
        for node in rng.sample(list(world.nodes.values()), rng.choice((2, 3))):
            world.start(node)
        world.run(rng.choice((0, RESTART_WAIT_NS + LEASE_NS)))
        for _ in range(6):
            getattr(self, f"_{rng.choice(self.kinds)}")()
            world.run(world.now + rng.randrange(rng.choice((20, 250, 500)) * MS))
        self._recover()
        return world

    def _recover(self):
        world = self.world
        self._heal()
        world.has_impostor = False
        survivors = {self._gateway().id, *self.rng.sample(world.everybody, self.rng.randrange(3))}
        if world.has_old_keys:
            survivors = {GW2, WITNESS}
        for node in world.nodes.values():
            node.disk_fails = False
            node.disk_ns = MS
            if node.id not in survivors:
                world.power_cut(node)
        good = 0
        for _ in range(HEAL_LEASES):
            for node_id in survivors:
                world.start(world.nodes[node_id])  # It may have been stopping.
            world.run(world.now + LEASE_NS)
            is_served = all(len(world.holders(group)) == 1 for group in world.lanes)
            good = good + 1 if is_served else 0
            if good == 2:
                return
        raise ViolationError(f"nodes {survivors} do not serve: {world.reports()}")

    def _node(self):
        return self.rng.choice(list(self.world.nodes.values()))

    def _gateway(self):
        return self.world.nodes[self.rng.choice((GW1, GW2))]

    def _boot(self):
        for node in self.world.nodes.values():
            self.world.start(node)

    def _crash(self):
        self.rng.choice((self.world.kill, self.world.power_cut))(self._node())

    def _crash_holder(self):
        self.world.power_cut(self.world.nodes[self.world.lanes[1].holder or GW1])

    def _cut(self):
        nodes = self.world.nodes
        pairs = [(sender, to) for sender in nodes for to in nodes if sender != to]
        self.world.cut(self.rng.sample(pairs, self.rng.randrange(1, 7)))

    def _disk(self):
        node = self._node()
        node.disk_fails = self.rng.random() < 0.5
        node.disk_ns = self.rng.choice((50, 600)) * MS
        self.world.say(f"disk of {node.id}: {node.disk_ns // MS} ms, fails: {node.disk_fails}")

    def _filter(self):
        self.world.isolate(self._gateway().id)

    def _heal(self):
        self.world.join()
        self.world.cut(())

    def _impostor(self):
        self.world.has_impostor = not self.world.has_impostor

    def _join(self):
        self.world.join()

    def _move(self):
        self.world.move(self._gateway(), self._gateway().id, 0)

    def _pause(self):
        self.world.pause(self._gateway(), self.rng.randrange(5 * LEASE_NS))

    def _restart(self):
        self.world.restart(self._node())

    def _restart_both(self):
        self.world.restart(self.world.nodes[GW1], self.world.nodes[GW2])

    def _split(self):
        self.world.split(self._gateway().id, self.rng.choice(([GW1], [GW2], [GW1, GW2])))

    def _stop(self):
        self.world.stop(self._node())

    def _unplug(self):
        self.world.carrier(self._gateway(), self.rng.choice((SEGMENTS, frozenset({"wan"}))))


WIRE = Simulation("wire_schedule", Schedule, lambda _mistake, _world: nullcontext(), {}, {})
"""The planted mistakes have scripted cases, in `test_wire.py`."""

if __name__ == "__main__":
    WIRE.main()
