"""Seeded fault schedules for the lease simulation.

Replay one with its trace, using the command that a failure prints:
    python -m tests.simulation.lease_schedule --seed N [--focus FOCUS] [--mistake MISTAKE]
Count the schedules needed to catch each planted mistake, at most N:
    python -m tests.simulation.lease_schedule --table N
Run N schedules starting at a seed, on one CPU, and report the violations:
    python -m tests.simulation.lease_schedule --seed SEED --many N
"""

from __future__ import annotations

from random import Random

from cluster.lease.events import DampingParams
from hafw.ipc.messages import Placement
from tests.simulation.lease_courses import Courses
from tests.simulation.lease_mistakes import (
    COURSES,
    FOCUS,
    FOCUS_PACE,
    GROUPS_FOCUS,
    MISTAKES,
    PULSE_FOCUS,
    VOTER_FOCUS,
    WIRE_FOCUS,
    planted,
)
from tests.simulation.lease_node import (
    HEARTBEAT_NS,
    LEASE_NS,
    LEASE_NS_MAX,
    MS,
    RESTART_WAIT_NS,
    ViolationError,
)
from tests.simulation.lease_world import World
from tests.simulation.runs import Simulation

HEAL_BOUND_NS = 2 * RESTART_WAIT_NS + 20 * LEASE_NS
"""A node must be ACTIVE this long after all faults are repaired. The bound covers the restart
wait, an unsynced candidate's five leases of patience, one lease for each candidate before it, and
as much again for competing claims and messages in flight.
"""
HELD_LEASES = 2
"""The number of consecutive checks, one lease apart, at which a node must be ACTIVE."""
KINDS = (
    "all_restart",
    "cannot_forward",
    "carrier",
    "change_and_isolate",
    "change_voters",
    "change_voters",
    "change_voters_twice",
    "clean_stop",
    "crash_while_writing",
    "cut_one_way",
    "deaf",
    "disk",
    "era_lost",
    "force",
    "isolate",
    "isolate_holder",
    "kill",
    "kill_then_stop",
    "late_effects",
    "leave_behind",
    "lose_voters_in_turn",
    "move",
    "moves_crossing",
    "new_epoch",
    "pause",
    "power_cut",
    "quick_restart",
    "rival_voters",
    "slow_disk_and_restart",
    "slow_network",
    "standing",
    "stale_voters",
    "syncd_silent",
    "unsynced",
    "upstream",
    "voters_lost",
)
"""Kinds of faults: methods of `Schedule`. Each schedule draws four."""
GROUPS_SHARE = 0.1
HEAVY_SHARE = 0.1
FILES_SHARE = 0.1
WIRE_SHARE = 0.1
"""The shares of schedules with two groups, with heavy work, with changes of cluster.yaml, and with
sealed datagrams. Heavy work and changes use separate random generators, so that they do not change
the other schedules.
"""
DISKS_SHARE = 0.15
"""The share of schedules in which disks fail for good."""
UNICAST_SHARE = 0.2
"""The share of schedules in which each peer gets a heartbeat of its own."""
PULSES_SHARE = 0.25
REST_NS = 12 * HEARTBEAT_NS
"""The share of schedules with pulses, and their time to come to rest before a fault."""
DAMPING = DampingParams(losses=2, quiet_ns=2 * LEASE_NS, quiet_ns_max=8 * LEASE_NS)
"""Damping for half of the schedules, short enough to take effect within one."""
SHAPES: tuple[tuple[tuple[int, ...], tuple[int, ...]], ...] = (
    ((1, 2), (9,)),
    ((1, 2), (9,)),
    ((1, 2), (9,)),
    ((1, 2, 3), ()),
    ((1, 2, 3), ()),
    ((1, 2, 3), (9,)),
    ((1, 2, 3), (9, 10)),
)


class Schedule(Courses):
    """One seed's random faults, followed by a repaired majority that must find a holder."""

    def __init__(self, seed, focus=None):
        """Draw the cluster and its faults. With `focus`, use only the faults listed in `FOCUS`."""
        self.rng = rng = Random(seed)
        gateways, witnesses = rng.choice(SHAPES)
        spares: tuple[int, ...] = ()
        if len(gateways) + len(witnesses) > 3 and rng.random() < 0.4:
            spares = (rng.choice((*gateways, *witnesses)),)
        if focus in VOTER_FOCUS:
            gateways, witnesses = SHAPES[-1]
            many = rng.choice(VOTER_FOCUS[focus])
            spares = tuple(rng.sample((*gateways, *witnesses), many))
        self.world = World(
            rng,
            gateways=gateways,
            witnesses=witnesses,
            spares=spares,
            groups=1 + (rng.random() < GROUPS_SHARE or focus in GROUPS_FOCUS),
            on_the_wire=rng.random() < WIRE_SHARE or focus in WIRE_FOCUS,
        )
        self.world.damping = rng.choice((None, DAMPING))
        self.world.network.loss = rng.choice((0.0, 0.0, 0.01, 0.1))
        self.world.network.least_ns = rng.choice((10_000, 100_000, 500_000))
        self.world.network.double = rng.choice((0.0, 0.1))
        if rng.random() < 0.1:
            self.world.nodes[rng.choice(gateways)].lease_ns = LEASE_NS_MAX
        self.world.unicast = not focus and Random(f"unicast {seed}").random() < UNICAST_SHARE
        self.mended = False
        self.kinds = [getattr(self, f"_{kind}") for kind in rng.choices(KINDS, k=4)]
        self.faulty_ns, self.gap_ns = rng.choices(
            ((200 * MS, 20 * MS), (400 * MS, 50 * MS), (2_000 * MS, 500 * MS)), (9, 6, 1)
        )[0]
        if Random(f"heavy {seed}").random() < HEAVY_SHARE:
            self.kinds.append(self._heavy)
        if Random(f"files {seed}").random() < FILES_SHARE:
            self.kinds += [self._reconfigure, self._regroup]
        if Random(f"disks {seed}").random() < DISKS_SHARE:
            self.kinds.append(self._disks_break)
        if focus in PULSE_FOCUS or (
            not focus and Random(f"pulses {seed}").random() < PULSES_SHARE
        ):
            self.world.pulses = True
            self.kinds += [self._cut_links, self._isolate_two]
        if focus == "pulses_forgotten":  # A short lease ends before its holder counts as dead.
            for node in self.world.nodes.values():
                node.lease_ns = LEASE_NS_MAX
        if focus in FOCUS:
            self.kinds = [getattr(self, f"_{kind}") for kind in FOCUS[focus]]
            self.faulty_ns, self.gap_ns = FOCUS_PACE.get(
                focus, (700 * MS, rng.choice((30, 60, 120)) * MS)
            )

    def run(self):
        """Run the schedule and return its world. Raise ViolationError if a check fails."""
        world = self.world
        for node in world.nodes.values():
            world.at(self.rng.randrange(20 * MS), lambda node=node: world.start(node))  # type: ignore[misc]
        at = RESTART_WAIT_NS + REST_NS * world.pulses
        until = at + self.faulty_ns
        while (at := at + 1 + int(self.rng.expovariate(1 / self.gap_ns))) < until:
            world.at(at, self.rng.choice(self.kinds))
        world.every(HEARTBEAT_NS // 5, until, world.look)
        world.run(until)
        well, nodes = self._mend(), world.nodes.values()
        if not world.are_majority(well) or not any(
            world.in_all_sets(node) for node in well if node in world.gateways
        ):
            return world  # A set in play lacks a healthy majority or a healthy gateway.
        held = 0
        while held < HELD_LEASES:
            if world.now >= until + HEAL_BOUND_NS:
                raise ViolationError(f"nobody is ACTIVE and stays so, although {well} are well")
            world.run(world.now + LEASE_NS)
            held = held + 1 if world.served_by(well) else 0
        if well == sorted(world.nodes) and all(map(self._has_file, nodes)):
            self._change_ends()
        return world

    def _change_ends(self):
        """Check that every voter change completes once all nodes are healthy."""
        world = self.world
        until = world.now + HEAL_BOUND_NS
        while not world.voters_settled():
            if world.now >= until:
                raise ViolationError("a change of the voters does not end, although all are well")
            world.run(world.now + LEASE_NS)

    def _barely_enough(self):
        """Return a gateway and just enough other nodes for a majority of every set in play."""
        world, rng = self.world, self.rng
        gateways = [node for node in world.gateways if world.in_all_sets(node)]
        if not gateways:
            return sorted(world.nodes)
        first = rng.choice(gateways)
        well = [first]
        for node in rng.sample([n for n in world.nodes if n != first], len(world.nodes) - 1):
            if not world.are_majority(well):
                well.append(node)
        return sorted(well)

    def _suffice_for_unwritten_sets(self, well):
        """Return True if `well` has a gateway and a majority of each accepted, unwritten set."""
        world = self.world
        for node in well:
            core = world.nodes[node].core
            voters = None if core is None else core.voters._asked
            if voters is None:
                continue
            members = set(well).intersection(voters.members)
            if len(members) < voters.majority or members.isdisjoint(world.gateways):
                return False
        return True

    def _mend(self):
        """Repair all nodes, or only a majority with a gateway, and return the repaired nodes."""
        world, rng = self.world, self.rng
        self.mended = True
        nodes = sorted(world.nodes)
        well = nodes
        if rng.random() < 0.5:
            well = self._barely_enough()
        if not self._suffice_for_unwritten_sets(well):
            well = nodes
        world.say(f"{well} are mended")
        network = world.network
        network.loss = network.slow = 0.0
        network.cut = {
            (a, b) for a in nodes for b in nodes if a != b and (a in well) != (b in well)
        }
        for node in world.nodes.values():
            if node.id not in well:
                if rng.random() < 0.5:
                    world.power_cut(node)
                continue
            node.disk_least_ns = node.voters_least_ns = 0
            node.disk_fails, node.late, node.syncd_up = False, 0.0, True
            if node.segments_down:
                world.carrier(node, frozenset())
            # Other faults may remain, because a node must still take the group.
            if node.unfiltered:
                world.lack(node, unfit=node.unfit, routeless=node.routeless)
            node.paused_until = node.busy_until = world.now
            world.stand(node, Placement({}, [], []))
            if node.unanswered and rng.random() < 0.5:
                world.upstream(node, frozenset())
            node.disk_ns = MS
            world.start(node)
            world.pump(node)
            world.start(node)  # A stop may have been waiting in its inbox.
        return well


LEASE = Simulation("lease_schedule", Schedule, planted, MISTAKES, FOCUS, COURSES)

if __name__ == "__main__":
    LEASE.main()
