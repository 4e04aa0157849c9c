"""Scripted fault scenarios, each of which exposes a planted mistake.

Independent random faults would need hundreds of schedules to do so. Correct code passes them all.
"""

from cluster.lease.proposer import ClaimPhase
from hafw.config.sections import VoterSet
from tests.simulation.lease_node import (
    CALM_NS,
    DRIFT_PPM,
    GROUP,
    HEARTBEAT_NS,
    LEASE_NS,
    MS,
    RESTART_WAIT_NS,
    SECOND_GROUP,
)
from tests.simulation.lease_voter_faults import VoterFaults


class Courses(VoterFaults):
    """Scenarios that are scheduled like any other fault. Some run only once per schedule."""

    played = False

    # ---- partitions -----------------------------------------------------------------------------

    def _only_heard(self, pairs):
        """Drop all datagrams from now on, except in the given (from, to) directions."""
        world = self.world
        if self.mended:
            return
        world.network_disturbed_at = world.now
        nodes = world.nodes
        world.network.cut = {(a, b) for a in nodes for b in nodes if a != b} - set(pairs)
        world.say(f"heard are {sorted(pairs)} alone")

    def _part(self, *sides):
        """Partition the nodes into the given sides. A node on no side is isolated."""
        self._only_heard({(a, b) for side in sides for a in side for b in side if a != b})

    def _unheard(self, node, for_ns):
        """Drop everything that the node sends for `for_ns`. The node still receives."""
        self._cut_for({(node.id, other) for other in self.world.nodes if other != node.id}, for_ns)

    def _when(self, claim, action, within_ns):
        """Call `action` with the first true result of `claim`, polling for at most `within_ns`."""
        world, until = self.world, self.world.now + within_ns

        def look():
            if self.mended or world.now > until:
                return
            found = claim()
            if found:
                action(found)
            else:
                world.at(world.now + MS // 10, look)

        look()

    def _holder(self, group=GROUP):
        """Return the node that announces the group, or None."""
        nodes = self.world.nodes.values()
        return next((node for node in nodes if self.world.announces(node, group)), None)

    def _claiming(self, phase):
        """Return a node that has a claim in the given phase, or None."""
        for node in self.world.nodes.values():
            claim = node.core and node.core.groups[GROUP].proposer.claim
            if claim and claim.phase is phase:
                return node
        return None

    def _begin_anew(self):
        """Power-cycle all nodes and return True, unless a scenario has already run."""
        if self.played:
            return False
        self.played = True
        for node in self.world.nodes.values():
            self.world.power_cut(node)
            self.world.start(node)
        return True

    # ---- leases ---------------------------------------------------------------------------------

    def _isolate_slow_holder(self):
        """Make the holder's clock as slow and the others' as fast as allowed, then mute the
        holder.
        """
        world, holder = self.world, self._holder()
        if holder is None:
            return
        world.network.least_ns = 10_000
        for node in world.nodes.values():
            node.keep_time(-DRIFT_PPM if node is holder else DRIFT_PPM, world.now)

        def cut():
            if not self.mended:
                self._unheard(holder, 3 * LEASE_NS)

        world.at(world.now + LEASE_NS, cut)

    def _voters_regroup(self):
        """Mute a holder with a long lease, while its voters remove the group and add it again."""
        world, holder = self.world, self._holder()
        if holder is None:
            return
        world.heavy(holder, 4 * LEASE_NS)

        def regroup():
            if not self.mended:
                self._unheard(holder, 3 * LEASE_NS)
                for node in world.nodes.values():
                    if node is not holder:
                        self._remove(node, GROUP, None, MS)

        world.at(world.now + HEARTBEAT_NS, regroup)

    def _as_it_asks(self, action):
        """Call `action` on the holder while it waits for the replies to a renewal."""
        holder = self._holder()
        if holder is None:
            return
        self.world.network.least_ns = 500_000

        def asks():
            held = holder.core and holder.core.groups[GROUP].proposer.held
            return held and held.requests

        self._when(asks, lambda _: action(holder), 2 * HEARTBEAT_NS)

    def _answers_late(self):
        """Pause and mute the holder between a renewal request and its replies."""

        def pause(holder):
            self._unheard(holder, 3 * LEASE_NS)
            self.world.pause(holder, LEASE_NS // 2)

        self._as_it_asks(pause)

    def _stored_late(self):
        """Delay the holder between deciding on effects and carrying them out."""

        def hold_up(holder):
            self.world.disturb(holder.id)
            holder.late, holder.late_ns = 1.0, 4 * LEASE_NS
            self.world.at(self.world.now + 2 * LEASE_NS, lambda: heal(holder))

        def heal(holder):
            self.world.disturb(holder.id)
            holder.late = 0.0

        self._as_it_asks(hold_up)

    def _claim_stalls(self):
        """Mute the first claimant after its promises, until another node has held and stopped."""
        world = self.world
        if not self._begin_anew():
            return
        world.network.least_ns = 500_000

        def stall(one):
            self._unheard(one, LEASE_NS)
            self._when(
                lambda: self._claiming(ClaimPhase.PROPOSE) is one, lambda _: deafen(one), LEASE_NS
            )

        def deafen(one):
            self._part([node for node in world.nodes if node != one.id])
            self._when(self._holder, end, LEASE_NS)

        def end(holder):
            world.stop(holder)
            world.at(world.now + 4 * MS, lambda: self._part(world.nodes))

        self._when(lambda: self._claiming(ClaimPhase.PREPARE), stall, 2 * RESTART_WAIT_NS)

    def _era_forgotten(self):
        """Restart one node repeatedly while the others are slow to store its era.

        As soon as a node holds the group, all nodes lose power, and the restarted node stays down.
        """
        world, one = self.world, self.world.nodes[self.rng.choice(self.world.gateways)]
        if not self._begin_anew():
            return
        for _ in range(4):
            world.kill(one)
            world.start(one)
        for node in world.nodes.values():
            if node is not one:
                node.disk_least_ns = 5 * LEASE_NS

        def end(_):
            for node in world.nodes.values():
                world.power_cut(node)
                node.disk_least_ns = 0
                if node is not one:
                    world.start(node)

        self._when(self._holder, end, 3 * RESTART_WAIT_NS)

    def _renewals_come_late(self):
        """Deliver old renewals after newer ones to the holder's only voter, then cut its power."""
        world, holder = self.world, self._holder()
        if holder is None:
            return
        world.network_disturbed_at = world.now
        world.network.least_ns = 10_000
        world.network.slow, world.network.slow_ns = 1.0, 2 * LEASE_NS
        others = [node for node in world.everybody if node != holder.id]
        self._cut_for({(holder.id, node) for node in others[:-1]}, 3 * LEASE_NS)

        def quicken():
            if not self.mended:
                world.network.slow = 0.0
                for t in (0, 3 * MS, 6 * MS):
                    world.at(world.now + t, lambda: world.ask_epoch(holder))
                world.at(
                    world.now + 9 * MS, lambda: None if self.mended else world.power_cut(holder)
                )

        world.at(world.now + HEARTBEAT_NS + MS, quicken)

    def _release_comes_late(self):
        """Delay a release until the holder has taken the group back from an unreachable target.

        The target then reaches every node except the holder.
        """
        world, rng, holder = self.world, self.rng, self._holder()
        if holder is None:
            return
        target = rng.choice([node for node in world.gateways if node != holder.id])
        rest = [node for node in world.nodes if node != target]
        world.move(holder, target, 0)
        self._part(rest)
        world.network.slow, world.network.slow_ns = 1.0, 3 * LEASE_NS

        def quicken():
            if not self.mended:
                world.network.slow = 0.0
                self._when(self._holder, hear, 2 * LEASE_NS)

        def hear(holder):
            self._part(rest, [node for node in world.nodes if node != holder.id])

        world.at(world.now + LEASE_NS, quicken)

    def _holder_in_the_calm(self):
        """Return the holder and stop packet loss, or return None if a scenario has already run."""
        holder = self._holder()
        if holder is None or self.played:
            return None
        self.played, self.world.network.loss = True, 0.0
        return holder

    def _after_the_calm(self, action):
        def act():
            if not self.mended:
                action()

        self.world.at(self.world.now + CALM_NS + HEARTBEAT_NS, act)

    def _power_cut_in_the_calm(self):
        """Mark one of three gateways as unsynced, and much later cut the holder's power."""
        world = self.world
        holder = self._holder_in_the_calm() if len(world.gateways) > 2 else None
        if holder is not None:
            others = [node for node in world.gateways if node != holder.id]
            world.nodes[self.rng.choice(others)].synced = False
            self._after_the_calm(lambda: world.power_cut(holder))

    def _unfit_in_the_calm(self):
        holder = self._holder_in_the_calm()
        if holder is not None:
            self.world.lack(holder, unfit=True)

    def _no_upstream_in_the_calm(self):
        holder = self._holder_in_the_calm()
        if holder is not None:
            self._lose_upstream(holder)

    def _no_upstream_anywhere(self):
        """Fail the upstream check on all gateways, and on the holder last."""
        holder = self._holder_in_the_calm()
        if holder is not None:
            for node in self.world.gateways:
                if node != holder.id:
                    self._lose_upstream(self.world.nodes[node])
            self._after_the_calm(lambda: self._lose_upstream(holder))

    def _lose_upstream(self, node):
        self.world.upstream(node, frozenset((group, "wan") for group in self.world.lanes))

    def _new_epochs_of_a_deaf_holder(self):
        """Let one group's holder claim new epochs while it cannot hear the other group's
        holder.
        """
        world = self.world
        one, other = self._holder(GROUP), self._holder(SECOND_GROUP)
        if one is None or other is None or one is other:
            return
        self._cut_for({(other.id, one.id)}, 4 * LEASE_NS)
        for beat in range(12):
            world.at(world.now + beat * HEARTBEAT_NS, lambda: world.ask_epoch(one, GROUP))

    # ---- voter sets -----------------------------------------------------------------------------

    def _two_and_two(self):
        """Split four voters into two pairs with a gateway in each.

        Return None if there are not four running voters, or a scenario has already run.
        """
        world, rng, members = self.world, self.rng, self._acting_members()
        if self.played or len(members) != 4 or any(n.core is None for n in world.nodes.values()):
            return None
        self.played = True
        while True:
            drawn = rng.sample(members, 4)
            one, other = drawn[:2], drawn[2:]
            if set(one).intersection(world.gateways) and set(other).intersection(world.gateways):
                return one, other

    def _ask_to_drop(self, node, dropped):
        """Ask `node` for the founding voter set without `dropped`."""
        world, voters = self.world, self.world.founders
        members = tuple(member for member in voters.members if member != dropped)
        world.ask_voters(world.nodes[node], VoterSet(id=voters.id + 1, members=members))

    def _rivals_in_halves(self):
        """Partition four voters in halves, and ask each half for a different next set."""
        pairs = self._two_and_two()
        if pairs is not None:
            one, other = pairs
            self._part(one, other)
            self._ask_to_drop(one[0], other[0])
            self._ask_to_drop(other[0], one[0])

    def _rival_comes_late(self):
        """Let three of four voters store a next set, and two of them then hear of a higher rival.

        The third is alone when the set comes into force. Finally each set has two nodes.
        """
        pairs = self._two_and_two()
        if pairs is None:
            return
        lowest = min(self.world.founders.members)
        (first, torn), (late, last) = sorted(pairs, key=lambda pair: lowest not in pair)
        self._part((first, torn, last))
        self._ask_to_drop(first, last)
        self._ask_to_drop(late, lowest)  # This makes the rival's member list the higher one.
        told, now = {(late, torn), (late, last), (torn, last)}, self.world.now
        self.world.at(now + 2 * HEARTBEAT_NS, lambda: self._only_heard(told))
        self.world.at(now + 8 * HEARTBEAT_NS, lambda: self._part((first, torn), (late, last)))

    def _two_sets_on(self):
        """Isolate two of three voters while the others, two changes later, use a set of all five.

        One of the two has missed both changes, and is slow to store the set that it now hears of.
        """

        def store_slowly(behind, _):
            behind.voters_least_ns = 600 * MS

        self._go_two_sets_on(store_slowly)

    def _two_sets_on_unwritten(self):
        """Like `_two_sets_on`, but the up-to-date node dies before it has written its new set."""
        for node in self.world.founders.members:
            self.world.nodes[node].voters_least_ns = 600 * MS
        self._go_two_sets_on(lambda _, other: self._restart(other))

    def _two_sets_on_and_lost(self):
        """Like `_two_sets_on`, but the up-to-date node dies and loses its voters file."""

        def lose(_, other):
            other.record = None
            self._restart(other)

        self._go_two_sets_on(lose)

    def _restart(self, node):
        self.world.kill(node)
        self.world.start(node)

    def _two_sets_on_at_once(self):
        """Change the voter set twice as quickly as allowed while the holder depends on one
        voter.
        """
        holder = self._holder()
        if holder is not None and holder.id in self.world.founders.members:
            self._go_two_sets_on(lambda *_: None, behind=holder.id, every_ns=MS)

    def _go_two_sets_on(self, then, *, behind=0, every_ns=HEARTBEAT_NS):
        """Leave one voter two changes behind, then isolate it together with an up-to-date voter.

        Finally call `then` with both nodes, the outdated one first.
        """
        world, founders = self.world, self.world.founders
        if self.played or len(founders.members) != 3:
            return
        self.played, heard = True, bool(behind)
        behind = behind or self.rng.choice([n for n in founders.members if n in world.gateways])
        third, other = sorted(set(founders.members) - {behind})  # A witness, if there is one.
        rest = [node for node in world.everybody if node not in (behind, other)]
        self._part((other, *rest), *([(behind, other)] if heard else []))

        def go_on():
            if self.mended:
                return
            acting = {node: world.nodes[node].core.view.voters for node in rest}
            if all(voters.members == world.everybody for voters in acting.values()):
                self._part((behind, other), rest)
                then(world.nodes[behind], world.nodes[other])
                return
            voters = acting[third]
            for new in sorted(set(world.everybody).difference(voters.members))[:1]:
                members = tuple(sorted((*voters.members, new)))
                world.ask_voters(world.nodes[third], VoterSet(id=voters.id + 1, members=members))
            world.at(world.now + every_ns, go_on)

        world.at(world.now + (5 * HEARTBEAT_NS if heard else 0), go_on)

    def _move_between_sets(self):
        """Move a group to a target that adopts a new voter set later than the holder.

        Only the target receives the release. The other voters and its syncd miss what came before.
        """
        world, rng, holder = self.world, self.rng, self._holder()
        voters = holder.core.view.voters if holder and holder.core else None
        if voters is None or voters.id + 1 in world.asked_sets:
            return
        heirs = [n for n in world.gateways if n in voters.members and n != holder.id]
        if not heirs:
            return
        heir = world.nodes[rng.choice(heirs)]
        others = [node for node in world.everybody if node not in (holder.id, heir.id)]
        new = [node for node in others if node not in voters.members]
        members = set(voters.members) ^ {rng.choice(new or others)}
        follows = VoterSet(id=voters.id + 1, members=tuple(sorted(members)))
        world.asked_sets[follows.id] = follows
        heir.voters_least_ns = 11 * HEARTBEAT_NS
        world.ask_voters(holder, follows)

        def move():
            if self.mended or holder.core is None:
                return
            if holder.core.view.voters.id < follows.id:
                world.at(world.now + MS, move)
                return
            self._cut_for({(holder.id, node) for node in others}, 2 * LEASE_NS)
            heir.syncd_up = False
            for node in world.nodes.values():  # Nobody else claims the group meanwhile.
                node.synced = node is heir
                world.disturb(node.id)
            world.move(holder, heir.id, 0)
            world.at(world.now + 50 * MS, heal)

        def heal():
            self._cut_for({(holder.id, node) for node in (*others, heir.id)}, 3 * LEASE_NS)
            world.disturb(heir.id)
            heir.syncd_up, heir.voters_least_ns = True, 0

        move()
