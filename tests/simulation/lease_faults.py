"""The faults that a schedule of the lease simulation chooses from, one method each."""

from __future__ import annotations

from functools import partial
from random import Random

from msgspec.structs import replace

from cluster.lease.fitness import FAMILIES
from cluster.lease.proposer import ClaimPhase
from hafw.base.ipc.messages import Placement
from tests.simulation.ethernet import EthernetWorld
from tests.simulation.lease_node import (
    ABSENT_NS,
    GROUP,
    LEASE_NS,
    MS,
    RESTART_WAIT_NS,
    UPLINK,
    UPSTREAM_NS,
    File,
)


class Faults:
    """Faults of the simulated nodes and of the network between them."""

    rng: Random
    world: EthernetWorld
    mended: bool

    # ---- fault kinds --------------------------------------------------------------------------

    def _any(self):
        return self.rng.choice(list(self.world.nodes.values()))

    def _group(self):
        return self.rng.choice(list(self.world.lanes)) if len(self.world.lanes) > 1 else GROUP

    def _holder_or_any(self, group=0):
        world, group = self.world, group or self._group()
        holders = [node for node in world.nodes.values() if world.announces(node, group)]
        return holders[0] if holders and self.rng.random() < 0.6 else self._any()

    def _later(self, most_ns, action):
        self.world.at(self.world.now + self.rng.randrange(1, most_ns), action)

    def _pause(self):
        node = self._holder_or_any()
        self.world.pause(node, self.rng.randrange(5 * MS, 4 * LEASE_NS))

    def _cut_links(self):
        """Drop all pulses. This is no excuse for losing a lease."""
        self.world.say("the links are cut")
        self.world.network.links_cut_until = self.world.now + self.rng.randrange(3 * LEASE_NS)

    def _isolate_two(self):
        """Cut a node off from all but one other."""
        nodes = list(self.world.nodes)
        side = {self._holder_or_any().id, self.rng.choice(nodes)}
        self._cut({(a, b) for a in nodes for b in nodes if (a in side) != (b in side)})

    def _heavy(self):
        """Announce heavy work on a node. The work may pause the node, and may end early."""
        node = self._holder_or_any()
        self.world.heavy(node, self.rng.randrange(1, 8 * LEASE_NS))
        if self.rng.random() < 0.3:
            self._later(LEASE_NS, lambda: self.world.pause(node, self.rng.randrange(LEASE_NS)))
        if self.rng.random() < 0.5:
            self._later(4 * LEASE_NS, lambda: self.world.heavy(node, 0))

    def _heavy_and_unheard(self):
        """Start heavy work on the holder just as its requests start to be lost.

        The holder still receives the grants for earlier requests.
        """
        world, holder = self.world, self._holder_or_any()
        others = (node for node in world.nodes if node != holder.id)
        self._cut_for({(holder.id, node) for node in others}, 4 * LEASE_NS)
        world.heavy(holder, 4 * LEASE_NS)

    def _kill(self):
        node = self._holder_or_any()
        self.world.kill(node)
        self._later(4 * LEASE_NS, lambda: self.world.start(node))

    def _quick_restart(self):
        node = self._any()
        self.world.kill(node)
        self._later(20 * MS, lambda: self.world.start(node))

    def _kill_then_stop(self):
        """Kill a process, and stop its successor mid-claim while the old gate is still open."""
        world, node = self.world, self._holder_or_any()
        world.kill(node)
        world.at(world.now + self.rng.randrange(3 * MS), lambda: world.start(node))
        until = world.now + LEASE_NS

        def stop_while_proposing():
            if self.mended:
                return
            for group in node.core.groups.values() if node.core is not None else ():
                claim = group.proposer.claim
                if claim is not None and claim.phase is ClaimPhase.PROPOSE:
                    world.stop(node)
                    return
            if world.now < until:
                world.at(world.now + MS // 10, stop_while_proposing)

        stop_while_proposing()
        self._later(6 * LEASE_NS, lambda: world.start(node))

    def _deaf(self):
        """Drop everything sent to one gateway. The gateway can still send."""
        deaf = self.rng.choice(self.world.gateways)
        self._cut({(node, deaf) for node in self.world.nodes if node != deaf})

    def _lose_voters_in_turn(self):
        """Restart one voter, and cut the power of another long after the first is back."""
        world, holder = self.world, self._holder_or_any()
        others = [node for node in world.nodes.values() if node is not holder]
        first, second = self.rng.sample(others, 2)
        world.kill(first)
        world.start(first)

        def lose():
            if not self.mended:
                world.power_cut(second)
                self._later(8 * LEASE_NS, lambda: world.start(second))

        world.at(world.now + RESTART_WAIT_NS + 10 * LEASE_NS, lose)

    def _slow_disk_and_restart(self):
        """Restart a node to raise the era, while the holder's disk takes several leases to
        write.
        """
        holder = self._holder_or_any()
        holder.disk_least_ns = 300 * MS
        holder.disk_slow_until = self.world.now + 6 * LEASE_NS + 800 * MS
        others = [node for node in self.world.nodes.values() if node is not holder]
        node = self.rng.choice(others)
        self.world.kill(node)
        self._later(LEASE_NS, lambda: self.world.start(node))

        def heal():
            holder.disk_least_ns = 0

        self.world.at(self.world.now + 6 * LEASE_NS, heal)

    def _disks_break(self):
        """Make any number of disks fail until the schedule ends, and restart a node.

        This is no excuse for losing a lease.
        """
        world = self.world
        nodes = list(world.nodes.values())
        for node in self.rng.sample(nodes, self.rng.randint(1, len(nodes))):
            world.say(f"the disk of node {node.id} fails")
            node.disk_fails = True
        self._quick_restart()

    def _power_cut(self):
        node = self._holder_or_any()
        self.world.power_cut(node)
        self._later(8 * LEASE_NS, lambda: self.world.start(node))

    def _clean_stop(self):
        node = self._holder_or_any()
        self.world.stop(node)
        self._later(4 * LEASE_NS, lambda: self.world.start(node))

    def _all_restart(self):
        for node in self.world.nodes.values():
            self.world.power_cut(node)
            self._later(LEASE_NS, lambda node=node: self.world.start(node))  # type: ignore[misc]

    def _cut(self, pairs):
        self._cut_for(pairs, self.rng.randrange(1, 8 * LEASE_NS))

    def _cut_for(self, pairs, for_ns):
        world = self.world
        world.network_disturbed_at = world.now
        cut = world.network.cut
        cut |= pairs
        world.say(f"cut {sorted(pairs)}")

        def heal():
            world.network_disturbed_at = world.now
            cut.difference_update(pairs)  # Permanent cuts are kept in a different set object.
            world.say(f"healed {sorted(pairs)}")

        world.at(world.now + for_ns, heal)

    def _cut_one_way(self):
        a, b = self.rng.sample(sorted(self.world.nodes), 2)
        self._cut({(a, b)})

    def _isolate(self):
        nodes = sorted(self.world.nodes)
        side = set(self.rng.sample(nodes, self.rng.randrange(1, len(nodes))))
        both = self.rng.random() < 0.7
        self._cut({(a, b) for a in nodes for b in nodes if a in side and b not in side})
        if both:
            self._cut({(b, a) for a in nodes for b in nodes if a in side and b not in side})

    def _isolate_holder(self):
        holder = self._holder_or_any().id
        others = [node for node in self.world.nodes if node != holder]
        self._cut({(holder, node) for node in others} | {(node, holder) for node in others})

    def _around(self, node):
        """Return the directions from and to a node."""
        others = [other for other in self.world.nodes if other != node.id]
        return {(node.id, other) for other in others} | {(other, node.id) for other in others}

    def _flicker(self):
        """Cut the gateways apart repeatedly, at intervals close to the protocol's timeouts."""
        world, rng = self.world, self.rng
        pairs = rng.choice(({(1, 2), (2, 1)}, {(1, 2)}, {(2, 1)}))
        at = world.now
        for _ in range(4):
            cut_ns = rng.randrange(LEASE_NS // 4, 3 * LEASE_NS // 2)
            world.at(at, partial(self._unless_mended, self._cut_for, pairs, cut_ns))
            at += cut_ns + rng.randrange(1, LEASE_NS // 2)

    def _unless_mended(self, action, *arguments):
        if not self.mended:
            action(*arguments)

    def _unplug(self):
        """Unplug all cables of one gateway for a while."""
        world, node = self.world, self._holder_or_any()
        if node.gateway:
            for_ns = self.rng.randrange(1, 12 * LEASE_NS)
            world.carrier(node, frozenset(("lan", "wan")))
            self._cut_for(self._around(node), for_ns)
            plug = partial(self._unless_mended, world.carrier, node, frozenset())
            world.at(world.now + for_ns, plug)

    def _slow_and_deaf(self):
        """Drop everything sent to a BACKUP, and delay its effects slightly."""
        world, holder = self.world, self._holder_or_any()
        deaf = world.nodes[self.rng.choice([n for n in world.gateways if n != holder.id])]
        self._cut({(node, deaf.id) for node in world.nodes if node != deaf.id})
        world.disturb(deaf.id)
        deaf.late, deaf.late_ns = 0.2, world.heartbeat_ns * 5 // 4

        def heal():
            world.disturb(deaf.id)
            deaf.late = 0.0

        self._later(12 * LEASE_NS, heal)

    def _split_ethernet(self):
        """Split the Ethernet between the gateways, and mostly cut one of them off as well."""
        world, rng = self.world, self.rng
        for_ns = rng.randrange(1, 8 * LEASE_NS)
        world.split_ethernet(rng.sample(world.gateways, rng.randint(1, len(world.gateways))))
        if rng.random() < 0.8:
            cut_ns = rng.choice((for_ns, rng.randrange(1, 8 * LEASE_NS)))
            self._cut_for(self._around(world.nodes[rng.choice(world.gateways)]), cut_ns)
        world.at(world.now + for_ns, partial(self._unless_mended, world.join_ethernet))

    def _impostor(self):
        """Let a host answer for the VIPs for a while."""
        world = self.world

        def answer(answers):
            world.say(f"a host answers for the VIPs: {answers}")
            world.network_disturbed_at = world.now
            world.has_impostor = answers

        answer(True)
        self._later(6 * LEASE_NS, partial(answer, False))

    def _long_absence(self):
        """Switch a node off for long enough that a vote is pledged."""
        world, node = self.world, self._any()
        world.power_cut(node)
        back_at = world.now + ABSENT_NS + self.rng.randrange(6 * LEASE_NS)
        world.at(back_at, partial(world.start, node))

    def _lose_two(self):
        """Cut the power of two nodes at once."""
        world = self.world
        for node in self.rng.sample(list(world.nodes.values()), 2):
            world.power_cut(node)
            self._later(12 * LEASE_NS, partial(world.start, node))

    def _slow_network(self):
        world = self.world
        world.network_disturbed_at = world.now
        world.network.slow, slow_ms = self.rng.choice(
            ((0.02, 100), (0.02, 400), (0.3, 30), (0.3, 100), (0.3, 400), (1.0, 10), (1.0, 30))
        )
        world.network.slow_ns = slow_ms * MS

        def heal():
            world.network_disturbed_at = world.now + world.network.slow_ns
            world.network.slow = 0.0

        self._later(8 * LEASE_NS, heal)

    def _late_effects(self):
        node = self._holder_or_any()
        self.world.disturb(node.id)
        node.late = self.rng.choice((0.01, 0.2))
        node.late_ns = self.rng.choice((2, 20, 150)) * MS

        def heal():
            self.world.disturb(node.id)
            node.late = 0.0

        self._later(6 * LEASE_NS, heal)

    def _carrier(self):
        """Take the carrier from segments of one or two gateways, and restore it later."""
        world = self.world
        for node in {self._holder_or_any().id, self.rng.choice(world.gateways)}:
            if world.nodes[node].gateway:
                down = frozenset(self.rng.sample(("lan", "wan"), self.rng.randrange(1, 3)))
                world.carrier(world.nodes[node], down)
                self._later(
                    6 * LEASE_NS,
                    lambda node=world.nodes[node]: world.carrier(node, frozenset()),  # type: ignore[misc]
                )

    def _cannot_forward(self):
        """Make one or two gateways unable to forward, for random reasons, and repair them
        later.
        """
        world, rng = self.world, self.rng
        for node in {self._holder_or_any().id, rng.choice(world.gateways)}:
            if world.nodes[node].gateway:
                world.lack(
                    world.nodes[node],
                    unfit=rng.random() < 0.5,
                    unfiltered=rng.random() < 0.5,
                    routeless=frozenset(f for f in FAMILIES if rng.random() < 0.5),
                )
                self._later(20 * LEASE_NS, partial(self._repair, world.nodes[node]))

    def _repair(self, node):
        if not self.mended:
            self.world.lack(node)

    def _carrier_as_it_opens(self):
        """Take a carrier from the next node that opens, possibly before its next heartbeat."""
        world, until = self.world, self.world.now + 4 * LEASE_NS
        lane = world.lanes[self._group()]
        already = len(lane.takeovers)

        def look():
            if self.mended:
                return
            if len(lane.takeovers) > already:
                node = world.nodes[lane.takeovers[-1][1]]
                world.carrier(node, frozenset(("wan",)))
                self._later(6 * LEASE_NS, lambda: world.carrier(node, frozenset()))
            elif world.now < until:
                world.at(world.now + MS // 10, look)

        look()

    def _force(self):
        node = self.world.nodes[self.rng.choice(self.world.gateways)]
        if self.rng.random() < 0.5:
            node.synced = False
            self.world.disturb(node.id)
        self.world.force(node, self._group())

    def _standing(self):
        """Give some nodes a random placement (order, draining, maintenance), each a different
        one.
        """
        gateways = self.world.gateways
        for node in self.world.nodes.values():
            if self.rng.random() < 0.7:
                order = self.rng.sample(gateways, len(gateways))
                last = [n for n in gateways if self.rng.random() < 0.3]
                out = [n for n in gateways if self.rng.random() < 0.2]
                orders = dict.fromkeys(self.world.lanes, order)
                self.world.stand(node, Placement(orders, last, out))

    def _reconfigure(self):
        """Give most nodes another order, other weights and a new segment, each at its own time.

        The other nodes keep their file for good.
        """
        world, rng = self.world, self.rng
        order = tuple(rng.sample(world.gateways, len(world.gateways)))
        weights, digest = (("wan", rng.choice((50, 200))),), rng.randrange(2, 1 << 32)

        def with_new_segment(group):
            segments = (*group.segments, ("dmz", "dmz0"))
            subjects = (*group.subjects, ("segment dmz", 0))
            return replace(group, weights=weights, segments=segments, subjects=subjects)

        def take(node):
            groups = world.first_file(node).groups
            if node.gateway:
                groups = [with_new_segment(group) for group in groups]
            world.reconfigure(node, File(tuple(replace(at, order=order) for at in groups), digest))

        for node in world.nodes.values():
            if rng.random() < 0.8:
                self._later(2 * LEASE_NS, partial(take, node))

    def _regroup(self):
        """Remove a group, or one of its candidates, on most nodes, and soon add it again."""
        index = self._group()
        candidate = self.rng.choice((None, None, self._holder_or_any(index).id))
        within_ns = self.rng.choice((MS, LEASE_NS))
        for node in self.world.nodes.values():
            if self.rng.random() < 0.8:
                self._later(within_ns, partial(self._remove, node, index, candidate, within_ns))

    def _remove(self, node, index, candidate, within_ns):
        """Remove a group's candidate, or with None the group, from one node's file for a while."""
        world, first = self.world, self.world.first_file(node)

        def take(file):
            world.disturb(*world.nodes)  # Any holder may lose its candidacy or its majority.
            world.reconfigure(node, file)

        groups = [group for group in first.groups if group.index != index]
        if candidate is not None:
            order = tuple(at for at in world.lanes[index].order if at != candidate)
            groups += [replace(at, order=order) for at in first.groups if at.index == index]
        if not self.mended:
            take(File(tuple(groups), digest=2))
            self._later(within_ns, lambda: take(first))

    def _new_epoch(self):
        group = self._group()
        self.world.ask_epoch(self._holder_or_any(group), group)

    def _era_lost(self):
        """Delete a voter's era file while it is down. The other nodes still know the era."""
        world, node = self.world, self._any()
        world.kill(node)
        node.disk_era = 0
        world.eras_lost = True
        self._later(4 * LEASE_NS, lambda: world.start(node))

    def _crash_while_writing(self):
        """Slow all disks, raise the era by a restart, and crash nodes while they write it."""
        world = self.world
        for node in world.nodes.values():
            node.disk_ns = 400 * MS
        first = self._any()
        world.kill(first)
        world.start(first)
        for node in self.rng.sample(list(world.nodes.values()), 2):
            self._later(RESTART_WAIT_NS + 60 * MS, lambda node=node: self._crash(node))  # type: ignore[misc]
            self._later(RESTART_WAIT_NS + 180 * MS, lambda node=node: world.start(node))  # type: ignore[misc]

    def _crash(self, node):
        if not self.mended:
            self.world.kill(node)

    def _syncd_silent(self):
        node = self._holder_or_any()
        self.world.disturb(node.id)
        node.syncd_up = False

        def heal():
            self.world.disturb(node.id)
            node.syncd_up = True

        self._later(10 * LEASE_NS, heal)

    def _unsynced(self):
        node = self.world.nodes[self.rng.choice(self.world.gateways)]
        self.world.disturb(node.id)
        node.synced = not node.synced
        self.world.say(f"node {node.id} synced: {node.synced}")

    def _move(self):
        group, wait_s = self._group(), self.rng.choice((0, 0.3))
        target = self.rng.choice(self.world.gateways)
        self.world.move(self._holder_or_any(group), target, wait_s, group)

    def _moves_crossing(self):
        """Move every group away from its holder at the same time."""
        for group in self.world.lanes:
            holder = self._holder_or_any(group)
            targets = [node for node in self.world.gateways if node != holder.id]
            self.world.move(holder, self.rng.choice(targets), 0.3, group)

    def _upstream(self):
        """Fail the upstream check on one gateway or all: once, repeatedly or for good."""
        world, rng = self.world, self.rng
        groups = rng.choice((tuple(world.lanes), (self._group(),)))
        silent = frozenset((group, UPLINK) for group in groups)
        checked = [node for node in world.nodes.values() if node.gateway]
        if rng.random() < 0.6:
            checked = [rng.choice((self._holder_or_any(groups[0]), rng.choice(checked)))]
        turns, gap_ns = rng.choice(((1, 0), (2, 6 * LEASE_NS), (6, 2 * LEASE_NS)))
        at = world.now
        for turn in range(turns):
            for node in checked:
                # Each node checks independently, so they notice at different times.
                world.at(
                    at + rng.randrange(UPSTREAM_NS // 3),
                    partial(self._answers, node, frozenset() if turn % 2 else silent),
                )
            at += rng.randrange(gap_ns + 1)

    def _answers(self, node, silent):
        if not self.mended and node.gateway:
            self.world.upstream(node, silent)

    def _disk(self):
        node = self._any()
        self.world.disturb(node.id)
        node.disk_ns = self.rng.choice((1, 50, 300)) * MS
        node.disk_fails = self.rng.random() < 0.3

        def heal():
            self.world.disturb(node.id)
            node.disk_fails = False

        self._later(6 * LEASE_NS, heal)
