"""Seeded fault schedules for the lease, in each configuration that cluster.yaml can select.

Replay one with its trace, using the command that a failure prints:
    python -m tests.simulation.lease_schedule --seed N [--focus FOCUS] [--mistake MISTAKE]
Count the schedules needed to catch each planted mistake, at most N:
    python -m tests.simulation.lease_schedule --table N
Run N schedules starting at a seed, on one CPU, and report the violations:
    python -m tests.simulation.lease_schedule --seed SEED --many N [--configuration NAME]
Print N situations in words, and on stderr who forwards at the end of each:
    python -m tests.simulation.lease_schedule --seed SEED --situations N [--configuration NAME]

Without `--configuration`, the seed chooses one, and five of nine seeds get `take-over`, which has
the most rules. `--focus` draws only the faults that expose one mistake. The length of leases
changes in half of the schedules. With `--configuration` it changes only with `--tuned`, and
`--suspects` gives every schedule suspicions that can start a stand-in.
"""

from __future__ import annotations

import dataclasses
from functools import partial
from random import Random

from msgspec.structs import replace

from cluster.lease.events import DampingParams, PledgeRecord
from cluster.lease.look import LONG_ROUND_NS
from hafw.base.ipc.messages import Placement
from tests.simulation import two_node_mistakes
from tests.simulation.configurations import (
    ANY_SHAPE,
    CONFIGURATIONS,
    DEFAULT,
    FALLBACK,
    STOP_WAIT_NS,
    STRICT,
    TAKE_OVER,
    TWO_NODE,
    ClusterFile,
    configure,
)
from tests.simulation.guarantees import RARE_LOSS
from tests.simulation.lease_checks import FIRST_SET
from tests.simulation.lease_courses import Courses
from tests.simulation.lease_mistakes import (
    COURSES,
    FOCUS,
    FOCUS_PACE,
    GROUPS_FOCUS,
    MISTAKES,
    PULSE_FOCUS,
    STAND_IN_FOCUS,
    TUNED_FOCUS,
    VOTER_FOCUS,
    WIRE_FOCUS,
    planted,
)
from tests.simulation.lease_node import (
    ABSENT_NS,
    HEARTBEAT_NS,
    LEASE_NS,
    LEASE_NS_MAX,
    MS,
    RESTART_WAIT_NS,
    TUNED_NS_MAX,
    ViolationError,
)
from tests.simulation.lease_world import DrawnTarget
from tests.simulation.runs import Simulation
from tests.simulation.situations import print_situations
from tests.simulation.suspicions import Suspicions

HEAL_BOUND_NS = 2 * RESTART_WAIT_NS + 20 * LEASE_NS
"""A node must be ACTIVE this long after all faults are repaired. The bound covers the restart
wait, an unsynced candidate's five leases of patience, one lease for each candidate before it, and
as much again for competing claims and messages in flight.
"""
PLEDGE_WAITS_NS = STOP_WAIT_NS + LONG_ROUND_NS
"""What pledges add: a stopping node waits to hand over its vote, and a look ends a long round."""
HELD_LEASES = 2
"""The number of consecutive checks, one lease apart, at which a node must be ACTIVE."""
KINDS = (
    "all_restart",
    "cannot_forward",
    "carrier",
    "clean_stop",
    "crash_while_writing",
    "cut_one_way",
    "deaf",
    "disk",
    "era_lost",
    "flicker",
    "force",
    "isolate",
    "isolate_holder",
    "kill",
    "kill_then_stop",
    "late_effects",
    "move",
    "moves_crossing",
    "new_epoch",
    "pause",
    "power_cut",
    "quick_restart",
    "slow_and_deaf",
    "slow_disk_and_restart",
    "slow_network",
    "standing",
    "syncd_silent",
    "unplug",
    "unsynced",
    "upstream",
)
"""Kinds of faults: methods of `Schedule`. Each schedule draws four."""
VOTER_KINDS = (
    "change_and_isolate",
    "change_voters",
    "change_voters",
    "change_voters_twice",
    "leave_behind",
    "lose_voters_in_turn",
    "reinstall",
    "rival_voters",
    "stale_voters",
    "voters_lost",
)
"""Further kinds, for all configurations but two-node mode, whose voters are fixed."""
CHANGING_KINDS = {
    "change_and_isolate",
    "change_voters",
    "change_voters_twice",
    "leave_behind",
    "rival_voters",
}
ALONE_KINDS = ("impostor", "long_absence", "lose_two", "split_ethernet")
"""Further kinds, which concern a gateway that continues alone."""
KINDS_OF = {
    STRICT: (*KINDS, *VOTER_KINDS),
    DEFAULT: (*KINDS, *VOTER_KINDS, *ALONE_KINDS, "long_absence"),
    FALLBACK: (*KINDS, *VOTER_KINDS, *ALONE_KINDS * 2, *("split_ethernet",) * 4),
    TAKE_OVER: (*KINDS, *VOTER_KINDS, *ALONE_KINDS * 2, *("split_ethernet",) * 4),
    TWO_NODE: (*KINDS, "cut_one_way", "isolate_holder", "isolate_holder"),
}
TURNS = (STRICT, DEFAULT, FALLBACK, TWO_NODE, *(TAKE_OVER,) * 5)
"""The configurations of consecutive seeds. Most have the one that `hafwctl setup` recommends."""
ABSENCE_SHARE = 0.4
"""The share of schedules with pledges that begin without one of three nodes."""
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
SUSPICIONS_SHARE = 0.4
"""The share of schedules in which BACKUPs suspect their holders at arbitrary moments."""
UNICAST_SHARE = 0.2
"""The share of schedules in which each peer gets a heartbeat of its own."""
PULSES_SHARE = 0.25
REST_NS = 12 * HEARTBEAT_NS
"""The share of schedules with pulses, and their time to come to rest before a fault."""
TUNED_SHARE = 0.5
TUNED_PULSES_SHARE = 0.6
"""The share of schedules in which the nodes want arbitrary leases, and of those with pulses."""
TARGET_GAP_NS = 3 * LEASE_NS
"""The mean time after which some node wants another lease."""
DAMPING = DampingParams(losses=2, quiet_ns=2 * LEASE_NS, quiet_ns_max=8 * LEASE_NS)
"""Damping for half of the schedules, short enough to take effect within one."""


def _configuration_of(seed, focus):
    """Return the configuration of a schedule for which none was chosen."""
    if focus in two_node_mistakes.FOCUS:
        return TWO_NODE
    if focus in STAND_IN_FOCUS and focus != "stand_in_despite_strict":
        return DEFAULT
    return STRICT if focus else TURNS[seed % len(TURNS)]


class Schedule(Courses):
    """One seed's random faults, followed by a repaired majority that must find a holder."""

    def __init__(self, seed, focus=None, configuration=None, *, tuned=None, suspects=False):
        """Draw the cluster and its faults. With `focus`, use only the faults listed in `FOCUS`.

        `tuned` says whether the length of leases changes. Without it, the seed decides. So it
        does whether BACKUPs suspect their holders, unless `suspects` is set.
        """
        self.target_rng = Random(f"lengths {seed}")
        is_drawn = self.target_rng.random() < TUNED_SHARE and not focus
        self.tuned = (is_drawn or focus in TUNED_FOCUS) if tuned is None else tuned
        self.rng = rng = Random(seed)
        self.extra_rng = Random(f"configuration {seed}")
        self.configuration = configuration or _configuration_of(seed, focus)
        self._draw_cluster(seed, focus)
        self.suspicions = None
        suspicion_rng = Random(f"suspicions {seed}")
        is_drawn = not focus and suspicion_rng.random() < SUSPICIONS_SHARE
        if suspects or is_drawn or focus in STAND_IN_FOCUS:
            self.suspicions = Suspicions(self.world, suspicion_rng)
        self.mended = False
        kinds = rng.choices(KINDS_OF[self.configuration], k=4)
        self.changes_voters = not CHANGING_KINDS.isdisjoint(kinds)
        self.kinds = [getattr(self, f"_{kind}") for kind in kinds]
        self.faulty_ns, self.gap_ns = rng.choices(
            ((200 * MS, 20 * MS), (400 * MS, 50 * MS), (2_000 * MS, 500 * MS)), (9, 6, 1)
        )[0]
        if Random(f"heavy {seed}").random() < HEAVY_SHARE:
            self.kinds.append(self._heavy)
        if Random(f"files {seed}").random() < FILES_SHARE:
            self.kinds += [self._reconfigure, self._regroup]
        if Random(f"disks {seed}").random() < DISKS_SHARE:
            self.kinds.append(self._disks_break)
        pulses_share = TUNED_PULSES_SHARE if self.tuned else PULSES_SHARE
        if focus in PULSE_FOCUS or (
            not focus and Random(f"pulses {seed}").random() < pulses_share
        ):
            self.world.pulses = True
            self.kinds += [self._cut_links, self._isolate_two]
        if focus == "pulses_forgotten":  # A short lease ends before its holder counts as dead.
            configure(self.world, dataclasses.replace(self.file, lease_ns=LEASE_NS_MAX))
        if focus in FOCUS:
            self.kinds = [getattr(self, f"_{kind}") for kind in FOCUS[focus]]
            self.faulty_ns, self.gap_ns = FOCUS_PACE.get(
                focus, (700 * MS, rng.choice((30, 60, 120)) * MS)
            )

    def _draw_cluster(self, seed, focus):
        """Draw the nodes, their cluster.yaml and the network."""
        rng, configuration = self.rng, self.configuration
        gateways, witnesses = rng.choice(configuration.shapes)
        everybody = (*gateways, *witnesses)
        spares: tuple[int, ...] = ()
        if len(everybody) > 3 and rng.random() < 0.4:
            spares = (rng.choice(everybody),)
        if focus in VOTER_FOCUS:
            gateways, witnesses = ANY_SHAPE[-1]
            many = rng.choice(VOTER_FOCUS[focus])
            spares = tuple(rng.sample((*gateways, *witnesses), many))
        groups = 1 + (rng.random() < GROUPS_SHARE or focus in GROUPS_FOCUS)
        self.world = world = configuration.world(
            rng,
            gateways=gateways,
            witnesses=witnesses,
            spares=spares,
            groups=groups,
            first_set=FIRST_SET if focus or len(everybody) > 3 else 1,
            on_the_wire=rng.random() < WIRE_SHARE or focus in WIRE_FOCUS,
        )
        self.file = ClusterFile(
            configuration,
            gateways,
            witnesses,
            groups,
            unicast=not focus and Random(f"unicast {seed}").random() < UNICAST_SHARE,
            damping=rng.choice((False, True)),
            tuned=self.tuned,
        )
        configure(world, self.file)
        losses = (0.0, 0.0, RARE_LOSS) if configuration is TWO_NODE else (0.0, 0.0, 0.01, 0.1)
        world.network.loss = rng.choice(losses)
        world.network.least_ns = rng.choice((10_000, 100_000, 500_000))
        world.network.double = rng.choice((0.0, 0.1))
        if rng.random() < 0.1:
            longer = dataclasses.replace(self.file, lease_ns=LEASE_NS_MAX)
            configure(world, longer, [rng.choice(gateways)])

    def run(self):
        """Run the schedule and return its world. Raise ViolationError if a check fails."""
        world = self.world
        at = self._boot()
        until = at + self.faulty_ns
        if self.suspicions:
            self.suspicions.draw(at, until)
        while (at := at + 1 + int(self.rng.expovariate(1 / self.gap_ns))) < until:
            world.at(at, self.rng.choice(self.kinds))
        if self.tuned:
            self._draw_targets(until)
        world.every(world.heartbeat_ns // 5, until, world.look)
        world.run(until)
        well = self._mend()
        self._somebody_serves(well)
        if self.suspicions:
            self.suspicions.check_relearnt(well)
        if well == sorted(world.nodes) and all(map(self._has_file, world.nodes.values())):
            self._voting_settles()
        return world

    def _draw_targets(self, until):
        """Let the nodes want arbitrary leases at arbitrary times, and the usual one in the end."""
        world, rng = self.world, self.target_rng

        def draw():
            """Return a length. The longest target counts, so most ask for no longer lease."""
            return rng.randint(20, (LEASE_NS if rng.random() < 0.7 else TUNED_NS_MAX) // MS)

        world.targets = {node: DrawnTarget(draw()) for node in world.nodes}
        at = 0
        while (at := at + int(rng.expovariate(1 / TARGET_GAP_NS))) < until:
            world.at(at, partial(world.targets[rng.choice(world.everybody)].want, draw()))
        for target in world.targets.values():
            world.at(until, partial(target.want, rng.randint(20, LEASE_NS // MS)))

    def _longer_ns(self):
        """Return by how much the longest lease and the restart wait exceed the usual ones."""
        return TUNED_NS_MAX - LEASE_NS_MAX if self.tuned else 0

    def _boot(self):
        """Schedule the start of the nodes, and return when the faults may begin."""
        world, extra_rng = self.world, self.extra_rng
        faults_at = RESTART_WAIT_NS + self._longer_ns() + REST_NS * world.pulses
        if self.suspicions:
            faults_at += 2 * LEASE_NS  # A stand-in needs a holder.
        starts = {node: self.rng.randrange(20 * MS) for node in world.nodes}
        if self.configuration is TWO_NODE:
            faults_at += extra_rng.choice((0, 6 * LEASE_NS))
        elif self.configuration is not STRICT and len(world.nodes) == 3:
            for node in world.nodes.values():  # The nodes have met before.
                agreed = PledgeRecord(voters_id=world.founders.id, agreed=True)
                node.record = replace(node.record, pledge=agreed)
            if extra_rng.random() < ABSENCE_SHARE:
                faults_at += ABSENT_NS + extra_rng.randrange(2 * LEASE_NS)
                absent = extra_rng.choice((*world.everybody, world.everybody[-1]))
                back_at = faults_at + extra_rng.randrange(2 * self.faulty_ns)
                if absent in world.gateways and extra_rng.random() < 0.5:
                    self._split_off(world.nodes[absent], back_at)
                else:
                    starts[absent] = back_at
        for node, at in starts.items():
            world.at(at, partial(world.start, world.nodes[node]))
        return faults_at

    def _split_off(self, node, for_ns):
        """Cut a gateway off from the other nodes, on the Ethernet too."""
        world = self.world
        world.split_ethernet(world.gateways)
        self._cut_for(self._around(node), for_ns)
        world.at(world.now + for_ns, partial(self._unless_mended, world.join_ethernet))

    def _heal_bound_ns(self):
        has_pledges = self.configuration not in (STRICT, TWO_NODE)
        return HEAL_BOUND_NS + 2 * self._longer_ns() + (PLEDGE_WAITS_NS if has_pledges else 0)

    def _run_a_lease(self, well):
        world = self.world
        world.run(world.now + LEASE_NS)
        for node in well:
            world.start(world.nodes[node])  # It may have been stopping.

    def _somebody_serves(self, well):
        """Check that each group gets a holder, if the guarantee promises one to these nodes."""
        world = self.world
        until = world.now + self._heal_bound_ns()
        held = 0
        while held < HELD_LEASES and world.must_serve(well):
            if world.now >= until:
                raise ViolationError(f"nobody is ACTIVE and stays so, although {well} are well")
            self._run_a_lease(well)
            held = held + 1 if world.is_served(well) else 0

    def _voting_settles(self):
        """Check that changes of the voters end, and full voting returns, once all are healthy."""
        world = self.world
        until = world.now + self._heal_bound_ns()
        while not world.voters_settled():
            if world.now >= until:
                raise ViolationError("a change of the voters does not end, although all are well")
            self._run_a_lease(world.nodes)
        while not world.votes_in_full() and self._could_vote_in_full():
            if world.now >= until:
                raise ViolationError(f"full voting does not return: {world.reports()}")
            self._run_a_lease(world.nodes)

    def _could_vote_in_full(self):
        """Return False for two voters, which never vote in full, or if one has lost its file."""
        records = [node.record for node in self.world.nodes.values()]
        return all(len(record.current.members) > 2 and not record.lost for record in records)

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
        alone = [self.extra_rng.choice(world.gateways)]
        if self.extra_rng.random() < 0.3 and world.must_serve(alone):
            well = alone
        if not self._suffice_for_unwritten_sets(well):
            well = nodes
        world.say(f"{well} are mended")
        world.has_impostor = False
        if well != nodes and self.extra_rng.random() < 0.5:
            world.split_ethernet(world.gateways)
        else:
            world.join_ethernet()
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
        return well


LEASE = Simulation("lease_schedule", Schedule, planted, MISTAKES, FOCUS, COURSES)


def simulation_of(name, *, tuned=False, suspects=False):
    """Return the simulation whose schedules all have this configuration."""
    schedule = partial(
        Schedule, configuration=CONFIGURATIONS[name], tuned=tuned, suspects=suspects
    )
    command = f"lease_schedule --configuration {name}" + " --tuned" * tuned
    command += " --suspects" * suspects
    return dataclasses.replace(LEASE, module=command, schedule=schedule)


def main():
    parser = LEASE.parser()
    parser.add_argument("--configuration", choices=list(CONFIGURATIONS))
    parser.add_argument("--tuned", action="store_true")
    parser.add_argument("--suspects", action="store_true")
    parser.add_argument("--situations", type=int, metavar="N")
    arguments = parser.parse_args()
    if arguments.situations:
        seeds = range(arguments.seed, arguments.seed + arguments.situations)
        print_situations(seeds, CONFIGURATIONS.get(arguments.configuration))
        return
    simulation = LEASE
    if arguments.configuration:
        simulation = simulation_of(
            arguments.configuration, tuned=arguments.tuned, suspects=arguments.suspects
        )
    simulation.main(arguments)


if __name__ == "__main__":
    main()
