"""Seeded schedules in which three nodes pledge their votes (`cluster.lease.pledges`).

Nodes stop, crash, lose their files and are cut off for long enough that pledges are made and given
back. Afterwards all nodes return in a random order, and full voting must return without a command.
The options are those of `lease_schedule`:
    python -m tests.simulation.pledge_schedule --many 30000
"""

from contextlib import nullcontext
from random import Random

from cluster.lease import voters
from cluster.lease.events import PledgeParams
from cluster.lease.ground import Quorum
from cluster.lease.pledges import Pledges
from cluster.lease.view import NodeView
from hafw.config.sections import VoterSet
from tests.simulation.lease_node import (
    ABSENT_NS,
    LEASE_NS,
    MS,
    RESTART_WAIT_NS,
    ViolationError,
)
from tests.simulation.lease_world import World
from tests.simulation.runs import Simulation, patched

PARAMS = PledgeParams(True, ABSENT_NS, 10 * ABSENT_NS, leave_ns_max=400 * MS, linger_ns=50 * MS)
HEAL_LEASES = 50


class PledgeWorld(World):
    """A cluster in voter set 1 with pledges, whose parameters a script may change."""

    pledges = PARAMS

    def __init__(self, rng, **shape):
        super().__init__(rng, first_set=1, **shape)

    def cut(self, pairs):
        """Cut exactly these (from, to) pairs."""
        self.say(f"cut: {sorted(pairs)}")
        self.network.cut = set(pairs)
        self.network_disturbed_at = self.now

    def isolate(self, node_id):
        """Cut one node off, and connect the others."""
        others = set(self.nodes) - {node_id}
        self.cut({(node_id, other) for other in others} | {(other, node_id) for other in others})

    def sole_voters(self):
        return [node for node, report in self.reports().items() if report.sole]


class Openings:
    """The scripted beginnings of schedules. Each leads to a pledge, most at a delicate moment."""

    def __init__(self, world, holder, rival, voter):
        self.world = world
        self.holder = world.nodes[holder]
        self.rival = world.nodes[rival]
        self.voter = world.nodes[voter]

    def pledge(self):
        self._lose(self.world.rng.choice([self.holder, self.rival, self.voter]))

    def pledge_beside_a_holder(self):
        """The voter stops while it renews the lease of a rival that the gateway cannot hear."""
        world = self.world
        world.move(self.holder, self.rival.id, 0, max(world.lanes))
        world.run(world.now + 2 * LEASE_NS)
        world.cut({(self.holder.id, self.rival.id), (self.rival.id, self.holder.id)})
        world.run(world.now + 2 * ABSENT_NS)
        world.stop(self.voter)
        world.run(world.now + 3 * LEASE_NS)

    def voter_crashes_while_writing(self):
        self.voter.voters_least_ns = 3 * LEASE_NS
        self._lose(self.rival)
        self.world.restart(self.voter)
        self._tempt_rival()

    def gateway_crashes_while_writing(self):
        self._lose(self.rival)
        self.world.run(self.world.now + LEASE_NS)
        self.holder.voters_least_ns = 5 * LEASE_NS
        self.world.cut(())
        self.world.run_until(self._is_voter_free, 4)
        self.world.restart(self.holder)
        self._tempt_rival()

    def cut_while_giving_back(self):
        """The restarted voters refuse the old epoch, so only the pledge protects the lease."""
        self._lose(self.rival)
        self.world.heavy(self.holder, 5 * LEASE_NS)
        self.world.cut(())
        self.world.restart(self.voter, self.rival)
        self.world.run_until(self._is_voter_free, 6)
        self._tempt_rival()

    def voter_learns_late(self):
        """The voter still shows its old pledge when the gateway asks again."""
        world = self.world
        self._lose(self.rival)
        world.network.cut.add((self.holder.id, self.voter.id))
        world.stop(self.holder)
        world.run(world.now + LEASE_NS)
        self.voter.disk_least_ns = ABSENT_NS + LEASE_NS // 2
        world.isolate(self.rival.id)
        world.restart(self.holder)
        world.run_until(world.sole_voters, 3)
        world.network.cut.add((self.voter.id, self.holder.id))
        world.run_until(self._is_voter_free, 2)
        self._tempt_rival()

    def gateway_has_missed_an_era(self):
        world = self.world
        self.holder.disk_least_ns = 6 * LEASE_NS
        self.holder.voters_least_ns = -6 * LEASE_NS  # Only the era file is slow.
        world.isolate(self.holder.id)
        world.restart(self.voter, self.rival)
        world.run_until(lambda: world.served_by([self.rival.id]), 4)
        world.restart(self.voter)
        world.isolate(self.rival.id)
        world.run(world.now + 8 * LEASE_NS)

    def _lose(self, node):
        self.world.isolate(node.id)
        if not self.world.run_until(self.world.sole_voters, HEAL_LEASES):
            raise ViolationError("a voter is absent, and no gateway may continue alone")

    def _is_voter_free(self):
        return not self.voter.core.view.pledge.to

    def _tempt_rival(self):
        self.world.isolate(self.holder.id)
        self.world.run(self.world.now + 4 * LEASE_NS)


OPENINGS = ("pledge",) * 5 + tuple(name for name in vars(Openings) if not name.startswith("_"))
KINDS = (
    "crash", "cut", "disk", "heal", "heal", "isolate", "isolate", "isolate_sole", "move", "pause",
    "reinstall", "remove_voter", "restart", "slow_network", "stop", "stop",
)  # fmt: skip
"""Kinds of faults: methods of `Schedule`."""


class Schedule:
    """One seed's opening and faults. Many faults strike just as a pledge changes its state."""

    openings = Openings

    def __init__(self, seed, focus=None):
        self.rng = rng = Random(seed)
        gateways, witnesses = rng.choice([((1, 2), (9,))] * 2 + [((1, 2, 3), ())])
        self.world = world = PledgeWorld(
            rng,
            gateways=gateways,
            witnesses=witnesses,
            groups=rng.choice((1, 2)),
            on_the_wire=rng.random() < 0.1,
        )
        world.pulses = rng.random() < 0.2
        world.unicast = rng.random() < 0.2
        world.network.loss = rng.choice((0.0, 0.0, 0.05))
        world.network.double = rng.choice((0.0, 0.1))
        self.opening, *kinds = FOCUS.get(focus) or [rng.choice(OPENINGS)]
        self.kinds = kinds or rng.choices(KINDS, k=7)

    def run(self):
        """Run the schedule and return its world. Raise ViolationError if a check fails."""
        world, rng = self.world, self.rng
        self._heal()
        world.run(RESTART_WAIT_NS + 2 * LEASE_NS)
        world.run_until(lambda: world.served_by(world.gateways), HEAL_LEASES)
        holder = world.lanes[1].holder
        rival = rng.choice([node for node in world.gateways if node != holder])
        [voter] = set(world.nodes) - {holder, rival}
        opening = getattr(self.openings(world, holder, rival, voter), self.opening)
        opening()
        for node in world.nodes.values():
            node.disk_least_ns = 0
            node.voters_least_ns = 0
        for _ in range(12):
            getattr(self, f"_{rng.choice(self.kinds)}")()
            self._wait(rng.choice((10, 100, 250, 400)) * MS, changes=rng.choice((1, 2, 3, 99, 99)))
        self._recover()
        return world

    def _wait(self, duration_ns, *, changes):
        """Run for the duration, or until the nodes' reports have changed that many times."""
        world = self.world
        until = world.now + duration_ns
        reports = world.reports()
        while changes and world.now < until:
            world.run(world.now + 3 * MS)
            before, reports = reports, world.reports()
            changes -= before != reports

    def _recover(self):
        """Bring all nodes back in a random order, and require a holder and full voting."""
        world = self.world
        world.network.loss = 0.0
        world.network.slow = 0.0
        world.cut(())
        for node in self.rng.sample(list(world.nodes.values()), 3):
            node.disk_fails = False
            node.disk_ns = MS
            world.start(node)
            world.run(world.now + self.rng.randrange(LEASE_NS))
        good = 0
        for _ in range(HEAL_LEASES):
            for node in world.nodes.values():
                world.start(node)  # It may have been stopping.
            if world.served_by(world.gateways):
                self._add_third_voter()
            world.run(world.now + LEASE_NS)
            # A reinstalled node that no sole voter has readmitted needs `node replace`.
            is_lost = any(node.record.lost for node in world.nodes.values())
            is_whole = is_lost or (world.votes_in_full() and world.voters_settled())
            good = good + 1 if is_whole and world.served_by(world.gateways) else 0
            if good == 2:
                return
        raise ViolationError(f"all nodes are back, but the cluster is not: {world.reports()}")

    def _add_third_voter(self):
        """Undo a removal, because two voters never vote in full."""
        world = self.world
        node = world.nodes[world.lanes[1].holder]
        current = node.core.view.voters
        if current.members != world.everybody:
            wanted = VoterSet(id=current.id + 1, members=world.everybody)
            world.ask_voters(node, world.asked_sets.setdefault(wanted.id, wanted))

    def _node(self):
        return self.rng.choice(list(self.world.nodes.values()))

    def _heal(self):
        self.world.cut(())
        for node in self.world.nodes.values():
            self.world.start(node)

    def _isolate(self):
        self.world.isolate(self._node().id)

    def _isolate_sole(self):
        reports = self.world.reports()
        engaged = [node for node, report in reports.items() if report.sole or report.asks]
        holder = self.world.lanes[1].holder or 1
        self._heal()
        self.world.isolate(self.rng.choice(engaged or [holder]))

    def _cut(self):
        nodes = self.world.nodes
        pairs = [(sender, to) for sender in nodes for to in nodes if sender != to]
        self.world.cut(self.rng.sample(pairs, self.rng.randrange(1, 5)))

    def _crash(self):
        self.rng.choice((self.world.kill, self.world.power_cut))(self._node())

    def _restart(self):
        self.world.restart(self._node())

    def _stop(self):
        self.world.stop(self._node())

    def _pause(self):
        self.world.pause(self._node(), self.rng.randrange(4 * LEASE_NS))

    def _move(self):
        group = self.rng.choice(list(self.world.lanes))
        self.world.move(self._node(), self.rng.choice(self.world.gateways), 0, group)

    def _disk(self):
        node = self._node()
        node.disk_fails = self.rng.random() < 0.3
        node.disk_ns = self.rng.choice((1, 50, 600)) * MS
        self.world.say(f"disk of {node.id}: {node.disk_ns // MS} ms, fails: {node.disk_fails}")

    def _slow_network(self):
        self.world.network.slow = self.rng.choice((0.0, 0.2, 0.6))
        self.world.network.slow_ns = self.rng.choice((1, 4)) * LEASE_NS

    def _reinstall(self):
        if not (self.world.eras_lost or self.world.asked_sets):
            node = self._node()
            self.world.reinstall(node)
            self.world.start(node)

    def _remove_voter(self):
        """Ask some node to remove one of three voters, or to add the third again."""
        world = self.world
        node = self._node()
        if node.core is None or world.eras_lost:
            return
        current = node.core.view.voters
        members = world.everybody
        if current.members == members:
            members = tuple(sorted(self.rng.sample(members, 2)))
        wanted = VoterSet(id=current.id + 1, members=members)
        world.ask_voters(node, world.asked_sets.setdefault(wanted.id, wanted))


def _always(*_arguments):
    return True


def _founds_beside_sole_voter(change, beat, *, sole, on_beat=voters.VoterChange.on_beat):
    on_beat(change, beat)
    for peer in change._view.alive_peers(0):
        if change._view.voters.id == 0:
            peer.pledge = type(peer.pledge)(willing=True)


def _counts_pledged_vote(quorum, granted, *, is_alone=False, is_met=Quorum.is_met):
    unpledged = Quorum(quorum.ground, quorum.node, quorum.voters)
    return is_met(unpledged, granted, is_alone=is_alone)


PATCHES = {
    "grants_to_others": (NodeView, "may_vote_for", _always),
    "elects_itself": (Quorum, "is_met", _counts_pledged_vote),
    "pledge_not_stored": (Pledges, "_is_pledge_stored", _always),
    "grants_not_awaited": (Pledges, "_grants_have_ended", _always),
    "old_term_counts": (Pledges, "_is_current", lambda _pledges, term: term > 0),
    "term_not_stored": (Pledges, "_stored_term", lambda pledges: pledges._wanted.term),
    "leases_not_awaited": (Pledges, "_leases_have_ended", _always),
    "promises_stay": (Pledges, "_inherit_promises", _always),
    "voters_change": (voters.VoterChange, "_awaits_pledge", lambda _change: False),
    "pledge_forgotten": (voters.VoterChange, "on_beat", _founds_beside_sole_voter),
}
MISTAKES = {
    "grants_to_others": "a pledged voter grants to any gateway (rule 1)",
    "elects_itself": "a pledged gateway counts its own vote (rule 1)",
    "pledge_not_stored": "a pledge is shown before it is on disk (rule 2)",
    "grants_not_awaited": "a pledge is shown while an earlier grant runs (rule 2)",
    "old_term_counts": "a pledge for an ended term counts (rule 3)",
    "term_not_stored": "a term is shown before it is on disk (rule 4)",
    "leases_not_awaited": "a term is shown while a lease held alone runs (rule 4)",
    "promises_stay": "promises do not move with the vote (rule 5)",
    "voters_change": "a pledged voter stores a next set (rule 6)",
    "pledge_forgotten": "a reinstalled voter founds set 1 beside a sole voter (rule 7)",
}
FOCUS = {
    "grants_to_others": ("pledge_beside_a_holder",),
    "pledge_not_stored": ("voter_crashes_while_writing",),
    "grants_not_awaited": ("pledge_beside_a_holder",),
    "old_term_counts": ("voter_learns_late",),
    "term_not_stored": ("gateway_crashes_while_writing",),
    "leases_not_awaited": ("cut_while_giving_back",),
    "promises_stay": ("gateway_has_missed_an_era",),
    "voters_change": ("pledge", "isolate_sole", "remove_voter"),
    "pledge_forgotten": ("pledge", "heal", "isolate_sole", "reinstall"),
}
"""For each mistake, the opening that exposes it, and then any kinds of faults to draw from."""


def planted(mistake, _world):
    return patched(*PATCHES[mistake]) if mistake else nullcontext()


PLEDGES = Simulation("pledge_schedule", Schedule, planted, MISTAKES, FOCUS)

if __name__ == "__main__":
    PLEDGES.main()
