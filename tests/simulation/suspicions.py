"""Suspicions of a holder at arbitrary moments, and the checker of what must follow a stand-in.

A BACKUP is told that the holder's kernel is silent, whether or not that is so. The checkers of
`lease_checks` judge its gate. This module adds one:

- relearnt: If a stand-in has carried packets and its holder is still the last to have won the
  lease, that holder learns its TCP windows again once both nodes are connected.
"""

from functools import partial

from cluster.lease.events import HolderSilent, SignsOfLife, StandInCarried
from hafw.base.ipc.messages import PolicyInspects
from tests.simulation.lease_node import LEASE_NS, MS, ViolationError

SUSPICION_GAP_NS = 20 * MS
"""The mean time between two suspicions of a schedule."""


class Suspicions:
    def __init__(self, world, rng):
        self._world = world
        self._rng = rng
        self._carried = []
        """What a stand-in has carried: group, time, both cores, and the holder's count before."""

    def draw(self, at, until):
        """Schedule suspicions of any gateway between two times."""
        while (at := at + int(self._rng.expovariate(1 / SUSPICION_GAP_NS))) < until:
            node = self._world.nodes[self._rng.choice(self._world.gateways)]
            delay_ns = self._rng.choice((None, 0, self._rng.randrange(3 * LEASE_NS)))
            self._world.at(at, partial(self.suspect, node, delay_ns))

    def suspect(self, node, carries_after_ns=0):
        """Tell a node that its holders are silent. It then carries packets after a time."""
        world = self._world
        if node.core is None:
            return
        world._event(node, node.process, PolicyInspects(False))
        for holder in sorted(node.core.stand_ins.watched()):
            world.say(f"node {node.id} suspects node {holder}")
            world._event(node, node.process, SignsOfLife(frozenset({holder})))
            world._event(node, node.process, HolderSilent(holder, 0))
        if carries_after_ns is not None:
            world.at(world.now + carries_after_ns, partial(self._carry, node, node.core))

    def _carry(self, node, core):
        world = self._world
        if node.core is not core:
            return
        for group, own in list(core.stand_ins.own.items()):
            holder = world.nodes[own.report.holder].core
            if own.report.has_carried or not world.accepts(node, group):
                continue
            if holder is not None and group in holder.groups:
                before = holder.groups[group].role.stale_windows
                self._carried.append((group, world.now, core, holder, before))
            world._event(node, node.process, StandInCarried(group))

    def check_relearnt(self, well):
        """Run the checker *relearnt* on the connected nodes `well`."""
        world = self._world
        world.run(world.now + 3 * LEASE_NS)
        cores = [world.nodes[node].core for node in well]
        for group, at, core, holder, before in self._carried:
            node = holder.params.node_id
            later = {winner for when, winner in world.lanes[group].wins if when >= at}
            is_unchallenged = later <= {node} and world.holders(group) == [node]
            has_flows = world.nodes[node].group_removed_at < at  # A removal deletes them.
            if core in cores and holder in cores and is_unchallenged and has_flows:
                role = holder.groups[group].role
                if role.stale_windows == before and not self._has_seen_other(group, node, at):
                    raise ViolationError(f"node {node} keeps the windows from before a stand-in")

    def _has_seen_other(self, group, node, at):
        """Return True if another node had won the lease after this one, before the time."""
        earlier = [winner for when, winner in self._world.lanes[group].wins if when < at]
        return earlier[-1] != node
