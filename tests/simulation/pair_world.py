"""The lease simulation for two gateways without a witness, with checkers for that mode.

Both gateways may be ACTIVE only while no message passes in either direction. The checkers see gate
writes, cuts and carriers, but never how the core decides. A pause, a kill or a late loop is no
excuse: a node must not be ACTIVE together with a peer that it could hear.
"""

from tests.simulation.lease_node import CALM_NS, GROUP, LEASE_NS, MS, ViolationError
from tests.simulation.lease_world import World

HEARTBEAT_NS = 20 * MS
PAIR = ((1, 2), (2, 1))
APART_NS = LEASE_NS + 3 * HEARTBEAT_NS
"""Both may be ACTIVE for this long after one of them can hear the other again."""
YIELD_NS = 4 * HEARTBEAT_NS
"""The shorter limit that applies if both can hear each other and neither was delayed."""


class PairWorld(World):
    """Gateways 1 and 2; a datagram stands for its copies on all links and segments."""

    def __init__(self, rng):
        super().__init__(rng, gateways=(1, 2), witnesses=())
        self.heartbeat_ns = HEARTBEAT_NS
        self.two_node = True
        self.healed_at = dict.fromkeys(PAIR, 0)
        self.apart_at = 0
        """When the two directions were last cut or healed separately."""
        self.carriers_at = {1: 0, 2: 0}
        self.both_ns = 0
        """How long both have been ACTIVE, as sampled by the checks."""
        self.both_at = -CALM_NS
        self.active_at = 0
        """When a check last saw an ACTIVE node."""
        self.epochs: dict[int, int] = {}
        self._opened = (0, 0)

    # ---- faults that the checkers must know of ------------------------------------------------

    def cut(self, pairs):
        self.say(f"cut {sorted(pairs)}")
        self.network_disturbed_at = self.now
        if pairs != set(PAIR) or self.network.cut:
            self.apart_at = self.now
        self.network.cut |= pairs

    def heal(self, pairs):
        self.say(f"healed {sorted(pairs)}")
        self.network_disturbed_at = self.now
        if pairs != set(PAIR) or self.network.cut != pairs:
            self.apart_at = self.now
        for pair in pairs & self.network.cut:
            self.healed_at[pair] = self.now
        self.network.cut -= pairs

    def slow(self, share, slow_ns):
        """Delay a share of the datagrams. Until `unslow`, the checkers cannot assume delivery."""
        self.network_disturbed_at = self.apart_at = self.now
        self.network.slow, self.network.slow_ns = share, slow_ns

    def unslow(self):
        self.network.slow = 0.0
        self.network_disturbed_at = self.apart_at = self.now + self.network.slow_ns
        for pair in PAIR:
            self.healed_at[pair] = self.network_disturbed_at

    def carrier(self, node, down):
        self.carriers_at[node.id] = self.now
        super().carrier(node, down)

    # ---- checkers -----------------------------------------------------------------------------

    def look(self):
        """Run the periodic checks."""
        active = [node for node in self.nodes.values() if self.announces(node)]
        if not active:
            self.check_kept()
            return
        self.active_at = self.now
        if len(active) == 2:
            self._check_apart()
        else:
            # This also records which node stayed after a split brain.
            self.lanes[GROUP].holder = active[0].id

    def _check_exclusive(self, node, group):
        other = self.nodes[3 - node.id]
        if self.announces(other, group):
            self._check_apart()

    def _check_apart(self):
        """Check that a split brain is allowed: both directions are cut and both have a carrier."""
        self.both_at = self.now
        self.both_ns += HEARTBEAT_NS // 10
        for node in self.nodes.values():
            unplugged = len(node.segments_down) == len(self.segments)
            if unplugged and self.now - self.carriers_at[node.id] > APART_NS:
                raise ViolationError(f"both announce, and {node.id} has no carrier")
        if self.network.slow:
            return
        up = [pair for pair in PAIR if pair not in self.network.cut]
        for pair in up:
            if self.now - self.healed_at[pair] > APART_NS:
                raise ViolationError(f"both announce, and {pair[1]} can hear {pair[0]}")
        calm = all(self._calm(node) for node in self.nodes.values())
        whole_ns = self.now - max(self.healed_at.values())
        if calm and len(up) == 2 and whole_ns > YIELD_NS:
            raise ViolationError("both announce, and each can hear the other")

    def _calm(self, node):
        return node.core is not None and node.disturbed_at < self.now - CALM_NS

    def _check_position(self, node, lane):
        """Check the position, except after a split brain, when a release says little about the
        peer.
        """
        if self.now - self.both_at < CALM_NS:
            node.owed.clear()
        super()._check_position(node, lane)

    def _check_epoch(self, node, lane, epoch):
        """Check that each opening has a unique epoch, higher than the node's earlier ones."""
        if self.epochs.get(epoch) == node.id and self._opened == (epoch, node.process):
            return  # The lease was renewed in the iteration that opened it.
        self._opened = epoch, node.process
        if epoch in self.epochs or epoch <= max(
            (e for e, n in self.epochs.items() if n == node.id), default=0
        ):
            raise ViolationError(f"node {node.id} opened again under epoch {epoch:x}")
        self.epochs[epoch] = node.id

    def check_kept(self):
        """Check, while no node is ACTIVE, that the last holder had a reason to lose its lease.

        A fault of the peer, a symmetric cut or heal, and a waiting move are not reasons. Closing
        the gate for a hand-over is.
        """
        network, calm_from = self.network, self.now - CALM_NS
        if (
            self.apart_at > calm_from
            or any(node.gate.shut_at > calm_from for node in self.nodes.values())
            or network.loss
            or network.slow
            or len(network.cut) == 1
            or self.now - self.active_at > HEARTBEAT_NS // 2  # It ended before.
        ):
            return
        slow_disk = any(
            node.disk_ns > 20 * MS or node.disk_fails or node.disk_hangs or node.late
            for node in self.nodes.values()
        )
        holder = self.nodes.get(self.lanes[GROUP].holder)
        if holder is None or slow_disk or not self._calm(holder) or holder.segments_down:
            return
        raise ViolationError(f"node {holder.id} lost its lease, and is well")
