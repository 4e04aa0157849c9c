"""The checkers of the three configurations in which two gateways may both be ACTIVE.

Each class states its guarantee, and replaces those checkers of `lease_checks` that assume a
majority. They see gates, disks, the log and the network, but never how a core decides.

These checkers apply to `two-node`:

- apart: Both announce deadlines are open only while the nodes are cut off in both directions. The
  overlap ends within a lease and three heartbeats after one direction heals, or within four
  heartbeats if both heal and neither node was disturbed. Faults on the nodes do not excuse a
  violation.
- carrier: An overlap that involves a node without carrier never lasts longer than the bound of
  *apart*.
- order: Every opening has its own epoch, which is higher than the same node's earlier ones.
- kept: The lease of an undisturbed holder does not end, whatever happens to the other node, and
  whatever is cut or healed in both directions at once.
"""

from heapq import heappop

from cluster.lease.events import LogEvent
from tests.simulation.ethernet import EthernetWorld
from tests.simulation.lease_node import CALM_NS, MS, ViolationError

HEARTBEAT_NS = 20 * MS
PAIR = ((1, 2), (2, 1))
YIELD_NS = 4 * HEARTBEAT_NS
"""Two undisturbed nodes without a witness end an overlap this long after a full repair."""
LOOK_NS = 5 * HEARTBEAT_NS
"""No gate opens beside another one once the Ethernet has been connected for this long."""
RARE_LOSS = 0.0001
"""A loss that never hits enough datagrams in a row to count as a cut."""


class TwoGateways(EthernetWorld):
    """Gateways 1 and 2, with a record of when each could last not be heard by the other."""

    def __init__(self, rng, **shape):
        super().__init__(rng, **shape)
        self.heartbeat_ns = HEARTBEAT_NS
        self.impaired_until = dict.fromkeys(PAIR, 0)
        self.overlaps = 0
        """How often a gate has opened beside the other one."""

    def run(self, until):
        """Run as `Engine` does, and observe the state in which each event finds the world."""
        events = self._events
        while events and events[0][0] <= until:
            self.now, _, action = heappop(events)
            self.observe()
            action()
        self.now = until
        self.observe()

    def observe(self):
        """Record what has been true since the last event."""
        network = self.network
        if network.slow or network.loss > RARE_LOSS:
            self._impair(PAIR, self.now + (network.slow_ns if network.slow else 0))
        elif network.cut:
            self._impair(network.cut.intersection(PAIR), self.now)

    def _impair(self, pairs, until):
        for pair in pairs:
            self.impaired_until[pair] = max(self.impaired_until[pair], until)

    def store(self, node, group, announce_ns, accept_ns, won):
        was_open = self.announces(node, group)
        super().store(node, group, announce_ns, accept_ns, won)
        if not was_open and len(self.holders(group)) == 2:
            self.overlaps += 1
            self._check_second_gate(node, group)

    def look(self):
        for lane in self.lanes.values():
            holders = self.holders(lane.index)
            if len(holders) == 1:
                lane.holder = holders[0]  # After a split brain, it need not have opened last.
        super().look()

    def _check_second_gate(self, node, group):
        """Check a gate that has just opened beside the other one."""

    def _lease_ns(self):
        return max(self.nodes[1].lease_ns, self.nodes[2].lease_ns)

    def _are_apart(self):
        """Return False if one has been able to hear the other for a lease and three heartbeats."""
        heard_ns = self.now - min(self.impaired_until.values())
        return heard_ns <= self._lease_ns() + 3 * HEARTBEAT_NS


class TwoNodeGuarantee(TwoGateways):
    """`quorum: two-node`: both are ACTIVE only while no message passes in either direction.

    A pause, a kill or a late loop is no excuse. Either gateway serves without the other.
    """

    def __init__(self, rng, **shape):
        super().__init__(rng, **shape)
        self.two_node = True
        self.one_way_at = 0
        """When the two directions last differed, or datagrams were delayed."""
        self.carriers_at = {1: 0, 2: 0}
        self.held_up_at = {1: (0, 0), 2: (0, 0)}
        """The last two times at which each node was held up between a decision and its effect."""
        self.both_at = -CALM_NS
        self.active_at = dict.fromkeys(self.lanes, 0)
        """When a check last saw each group with an ACTIVE node."""
        self.epochs: dict[tuple[int, int], list[int]] = {}
        """The epochs under which a gate has opened, by node and group."""

    def observe(self):
        super().observe()
        network = self.network
        if network.slow or len(network.cut) == 1:
            ends = self.now + (network.slow_ns if network.slow else 0)
            self.one_way_at = max(self.one_way_at, ends)

    def carrier(self, node, down):
        self.carriers_at[node.id] = self.now
        super().carrier(node, down)

    def _resume_later(self, node, process):
        self.held_up_at[node.id] = self.held_up_at[node.id][1], node.busy_until
        super()._resume_later(node, process)

    def must_serve(self, _nodes):
        return True

    def check_kept(self):
        for lane in self.lanes.values():
            holders = self.holders(lane.index)
            if not holders:
                self._check_last_holder(lane)
                continue
            self.active_at[lane.index] = self.now
            if len(holders) == 2:
                self._check_apart()

    def _check_exclusive(self, node, group):
        if self.announces(self.nodes[3 - node.id], group):
            self._check_apart()

    def _check_apart(self):
        """Check that a split brain is allowed: both directions are cut and both have a carrier."""
        self.both_at = self.now
        apart_ns = self._lease_ns() + 3 * HEARTBEAT_NS
        for node in self.nodes.values():
            groups = (node.file or self.first_file(node)).groups
            segments = {name for group in groups for name, _ in group.segments}
            unplugged = segments and segments <= node.segments_down
            if unplugged and self.now - self.carriers_at[node.id] > apart_ns:
                raise ViolationError(f"both announce, and {node.id} has no carrier")
        if not self._are_apart():
            raise ViolationError("both announce, and one can hear the other")
        calm = all(self._is_calm(node) for node in self.nodes.values())
        if calm and self.now - max(self.impaired_until.values()) > YIELD_NS:
            raise ViolationError("both announce, and each can hear the other")

    def _is_calm(self, node):
        return node.core is not None and node.disturbed_at < self.now - CALM_NS

    def _check_position(self, node, lane):
        """Check the position, except after a split brain, when a release says little."""
        if self.now - self.both_at < CALM_NS:
            node.owed.clear()
        super()._check_position(node, lane)

    def _check_epoch(self, node, lane, epoch):
        """Check that each opening has a unique epoch, higher than the node's earlier ones."""
        own = self.epochs.setdefault((node.id, lane.index), [])
        others = self.epochs.get((3 - node.id, lane.index), ())
        if (epoch in others or epoch <= max(own, default=0)) and not self.eras_lost:
            raise ViolationError(f"node {node.id} opened again under epoch {epoch:x}")
        own.append(epoch)

    def _check_last_holder(self, lane):
        """Check, while no node is ACTIVE, that the last holder had a reason to lose its lease.

        A fault of the peer, a symmetric cut or heal, and a waiting move are not reasons. Closing
        the gate for a hand-over is.
        """
        calm_from = self.now - CALM_NS
        if (
            self.one_way_at > calm_from
            or any(node.gates[lane.index].shut_at > calm_from for node in self.nodes.values())
            or self.network.loss
            or self.now - self.active_at[lane.index] > HEARTBEAT_NS // 2  # It ended before.
        ):
            return
        slow_disk = any(
            node.disk_ns > 20 * MS or node.disk_fails or node.disk_hangs
            for node in self.nodes.values()
        )
        holder = self.nodes.get(lane.holder)
        if holder is None or slow_disk or not self._is_calm(holder):
            return
        if self._seems_deaf(self.nodes[3 - holder.id]):
            return
        if not (holder.segments_down or holder.unfiltered):
            raise ViolationError(f"node {holder.id} lost its lease, and is well")

    def _seems_deaf(self, peer):
        """Return True if the peer has just sent an outdated datagram, next to another gap.

        The holder cannot tell that from a cut in one direction (ADR 0014).
        """
        since = self.now - self._lease_ns() - HEARTBEAT_NS
        earlier, latest = self.held_up_at[peer.id]
        gaps = [earlier, peer.paused_until, *self.impaired_until.values()]
        return latest > since and (peer.core is None or max(gaps) > since)


class LookGuarantee(TwoGateways):
    """What both kinds of fallback promise: no gate opens beside another on a connected Ethernet.

    The manual's conditions apply: the holder answers for its VIPs, and the gateway that opens
    does not stall meanwhile.
    """

    def __init__(self, rng, **shape):
        super().__init__(rng, **shape)
        self._blind_at = 0
        """When a look could last miss a holder."""

    def observe(self):
        super().observe()
        one = self.nodes[1]
        other = self.nodes[2]
        if one.unfiltered or other.unfiltered or not self.is_connected(one, other):
            self._blind_at = self.now

    def is_served(self, nodes):
        """Accept any holder that `nodes` would find on the Ethernet."""
        return self.served_by(nodes if self.is_split else self.gateways)

    def _check_second_gate(self, node, group):
        has_stalled = node.busy_until > self.now - LOOK_NS and node.late_ns > 10 * MS
        if self._looks(node) and self.now > self._blind_at + LOOK_NS and not has_stalled:
            raise ViolationError(f"both announce {group} on a connected Ethernet")

    @staticmethod
    def _looks(node):
        return any(group.look_segments for group in node.core.params.groups)


class FallbackGuarantee(LookGuarantee):
    """`quorum: fallback`: the two-node guarantee while both gateways have stored a pledge
    to each other, and otherwise that of a majority.
    """

    def __init__(self, rng, **shape):
        super().__init__(rng, **shape)
        self._own_epochs = {}

    def _have_agreed(self):
        return all(self._has_pledged(self.nodes[node], other) for node, other in PAIR)

    def _has_pledged(self, node, other):
        """Return True if a gateway's disk has a pledge to the other, or had one that was lost."""
        if self._remembers(node):
            return node.stored_pledge.to == other
        return self.nodes[other].stored_pledge.giver == node.id

    def _check_exclusive(self, node, group):
        if not (self._have_agreed() and self._are_apart()):
            super()._check_exclusive(node, group)

    def _check_position(self, node, lane):
        if self._have_agreed():
            node.given.clear()  # The target may ask no voter.
            if self._are_apart():
                node.owed.clear()
        super()._check_position(node, lane)

    def _check_epoch(self, node, lane, epoch):
        """Check the epoch. Under the two-node rules, it need only exceed the node's own."""
        key = node.id, lane.index
        if not self._have_agreed() or epoch <= self._own_epochs.get(key, 0):
            super()._check_epoch(node, lane, epoch)
        self._own_epochs[key] = epoch


class TakeOverGuarantee(FallbackGuarantee):
    """`quorum: take-over`: any gateway serves alone, and an overlap ends within two leases and
    three heartbeats once heartbeats pass in both directions.

    The stronger guarantee of the fallback applies until a gateway has taken over alone.
    """

    may_overlap = False

    def must_serve(self, nodes):
        """Require a holder unless a gateway runs without a vote, and so is not silent."""
        gateways = set(nodes).intersection(self.gateways)
        if gateways and all(self._has_its_vote(node) for node in gateways):
            return True
        return super().must_serve(nodes)

    def _has_its_vote(self, node):
        return self.in_all_sets(node) and self._remembers(self.nodes[node])

    def _do(self, node, effect, decided_ns, won):
        if type(effect) is LogEvent and effect.event == "took_over_alone":
            self.may_overlap = True
        super()._do(node, effect, decided_ns, won)

    def store(self, node, group, announce_ns, accept_ns, won):
        if self.may_overlap:
            self.eras_lost = True  # Epochs need not grow from one side of a split to the other.
            node.given.clear()
            node.owed.clear()
        super().store(node, group, announce_ns, accept_ns, won)

    def _check_exclusive(self, node, group):
        if not self.may_overlap:
            super()._check_exclusive(node, group)
            return
        heard_ns = self.now - max(self.impaired_until.values())
        if len(self.holders(group)) == 2 and heard_ns > 2 * self._lease_ns() + 3 * HEARTBEAT_NS:
            raise ViolationError(f"both announce {group}, and each can hear the other")
