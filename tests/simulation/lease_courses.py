"""Courses of events that lead to one planted mistake each, where faults that are drawn one by one
would need hundreds of schedules. The right code stands them all."""

from cluster.lease.proposer import ClaimPhase
from hafw.config.model import VoterSet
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
    """Kinds of faults like any other; some have their place in a schedule only once."""

    played = False

    # ---- who hears whom -------------------------------------------------------------------------

    def _only_heard(self, pairs):
        """From now on no datagram arrives but on the way of these (from, to)."""
        world = self.world
        if self.mended:
            return
        world.network_disturbed_at = world.now
        nodes = world.nodes
        world.network.cut = {(a, b) for a in nodes for b in nodes if a != b} - set(pairs)
        world.say(f"heard are {sorted(pairs)} alone")

    def _part(self, *sides):
        """From now on nodes hear those of their own side alone; who is on none hears nobody."""
        self._only_heard({(a, b) for side in sides for a in side for b in side if a != b})

    def _unheard(self, node, for_ns):
        """Nobody hears the node; it hears everybody."""
        self._cut_for({(node.id, other) for other in self.world.nodes if other != node.id}, for_ns)

    def _when(self, claim, action, within_ns):
        """Do it as soon as `claim` says so, if it ever does."""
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
        """Who announces the group now; None: nobody."""
        nodes = self.world.nodes.values()
        return next((node for node in nodes if self.world.announces(node, group)), None)

    def _claiming(self, phase):
        """Who has a claim in that phase; None: nobody."""
        for node in self.world.nodes.values():
            claim = node.core and node.core.groups[GROUP].proposer.claim
            if claim and claim.phase is phase:
                return node
        return None

    def _begin_anew(self):
        """All nodes lose their power and start at once. Whether this is the first time."""
        if self.played:
            return False
        self.played = True
        for node in self.world.nodes.values():
            self.world.power_cut(node)
            self.world.start(node)
        return True

    # ---- leases ---------------------------------------------------------------------------------

    def _isolate_slow_holder(self):
        """The holder's clock is as slow as any may be, the others' are as fast."""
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

    def _as_it_asks(self, action):
        """Do it to the holder while it waits for the answers to a renewal."""
        holder = self._holder()
        if holder is None:
            return
        self.world.network.least_ns = 500_000

        def asks():
            held = holder.core and holder.core.groups[GROUP].proposer.held
            return held and held.requests

        self._when(asks, lambda _: action(holder), 2 * HEARTBEAT_NS)

    def _answers_late(self):
        """The holder is paused between what it asks for and the answers; it is heard no more."""

        def pause(holder):
            self._unheard(holder, 3 * LEASE_NS)
            self.world.pause(holder, LEASE_NS // 2)

        self._as_it_asks(pause)

    def _stored_late(self):
        """The holder is held up between what it decides and what it does."""

        def hold_up(holder):
            self.world.disturb(holder.id)
            holder.late, holder.late_ns = 1.0, 4 * LEASE_NS
            self.world.at(self.world.now + 2 * LEASE_NS, lambda: heal(holder))

        def heal(holder):
            self.world.disturb(holder.id)
            holder.late = 0.0

        self._as_it_asks(hold_up)

    def _claim_stalls(self):
        """Who claims first is promised the votes, and heard again only when another node has held
        the group, and stopped."""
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
        """One node has started more often than the others, which take long to store its era. As
        soon as somebody holds the group, all lose their power, and that node stays away."""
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
        """Renewals of one epoch come after later ones, to the only voter that the holder has; then
        the holder dies."""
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
        """A holder takes the group back from a target that was not heard; then its release comes,
        and the target hears all but the holder."""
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
        """The holder, once: whatever is done to it then, nothing else happens any more."""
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
        """Long after one of three gateways lost its flows, the holder loses its power."""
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
        """The holder is the last whose upstream does not answer."""
        holder = self._holder_in_the_calm()
        if holder is not None:
            for node in self.world.gateways:
                if node != holder.id:
                    self._lose_upstream(self.world.nodes[node])
            self._after_the_calm(lambda: self._lose_upstream(holder))

    def _lose_upstream(self, node):
        self.world.upstream(node, frozenset((group, "wan") for group in self.world.lanes))

    def _new_epochs_of_a_deaf_holder(self):
        """Who holds one group does not hear who holds the other, and claims new epochs."""
        world = self.world
        one, other = self._holder(GROUP), self._holder(SECOND_GROUP)
        if one is None or other is None or one is other:
            return
        self._cut_for({(other.id, one.id)}, 4 * LEASE_NS)
        for beat in range(12):
            world.at(world.now + beat * HEARTBEAT_NS, lambda: world.ask_epoch(one, GROUP))

    # ---- voter sets -----------------------------------------------------------------------------

    def _two_and_two(self):
        """Four voters in two pairs with a gateway in each; None: there are not four, or it was
        played before."""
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
        """`node` is asked for the voters without `dropped`."""
        world, voters = self.world, self.world.founders
        members = tuple(member for member in voters.members if member != dropped)
        world.ask_voters(world.nodes[node], VoterSet(id=voters.id + 1, members=members))

    def _rivals_in_halves(self):
        """Two of four voters hear of one next set, the other two of its rival."""
        pairs = self._two_and_two()
        if pairs is not None:
            one, other = pairs
            self._part(one, other)
            self._ask_to_drop(one[0], other[0])
            self._ask_to_drop(other[0], one[0])

    def _rival_comes_late(self):
        """Three of four voters store a next set. One of them is alone when it comes into force,
        while the other two hear of a higher rival; then each set has two nodes."""
        pairs = self._two_and_two()
        if pairs is None:
            return
        lowest = min(self.world.founders.members)
        (first, torn), (late, last) = sorted(pairs, key=lambda pair: lowest not in pair)
        self._part((first, torn, last))
        self._ask_to_drop(first, last)
        self._ask_to_drop(late, lowest)  # So its members are the higher ones.
        told, now = {(late, torn), (late, last), (torn, last)}, self.world.now
        self.world.at(now + 2 * HEARTBEAT_NS, lambda: self._only_heard(told))
        self.world.at(now + 8 * HEARTBEAT_NS, lambda: self._part((first, torn), (late, last)))

    def _two_sets_on(self):
        """Two of three voters are alone together, while the others act in a set of all five, two
        changes on: one of the two has heard nothing of it and takes long to store what it hears
        now."""

        def store_slowly(behind, _):
            behind.voters_least_ns = 600 * MS

        self._go_two_sets_on(store_slowly)

    def _two_sets_on_unwritten(self):
        """The same, but the other one dies before it has written what it followed to."""
        for node in self.world.founders.members:
            self.world.nodes[node].voters_least_ns = 600 * MS
        self._go_two_sets_on(lambda _, other: self._restart(other))

    def _two_sets_on_and_lost(self):
        """The same, but the other one dies and loses its voters file."""

        def lose(_, other):
            other.record = None
            self._restart(other)

        self._go_two_sets_on(lose)

    def _restart(self, node):
        self.world.kill(node)
        self.world.start(node)

    def _two_sets_on_at_once(self):
        """A holder rests on one other voter, and the set changes twice as fast as it may."""
        holder = self._holder()
        if holder is not None and holder.id in self.world.founders.members:
            self._go_two_sets_on(lambda *_: None, behind=holder.id, every_ns=MS)

    def _go_two_sets_on(self, then, *, behind=0, every_ns=HEARTBEAT_NS):
        """`then` is given the node that was left behind, and the one that is now with it."""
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
        """The target of a move follows to a new set later than the holder, and is told of the
        release alone: neither the voters nor its syncd hear of what went before."""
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
