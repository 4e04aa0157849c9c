"""Two gateways without a witness, whose paths a script cuts and heals."""

from tests.simulation.guarantees import HEARTBEAT_NS, PAIR, TwoNodeGuarantee
from tests.simulation.lease_node import LEASE_NS

__all__ = ["APART_NS", "HEARTBEAT_NS", "PAIR", "PairWorld"]

APART_NS = LEASE_NS + 3 * HEARTBEAT_NS
"""Both may be ACTIVE for this long after one of them can hear the other again."""


class PairWorld(TwoNodeGuarantee):
    """Gateways 1 and 2; a datagram stands for its copies on all links and segments."""

    def __init__(self, rng):
        super().__init__(rng, gateways=(1, 2), witnesses=())

    def cut(self, pairs):
        self.say(f"cut {sorted(pairs)}")
        self.network_disturbed_at = self.now
        self.network.cut |= pairs

    def heal(self, pairs):
        self.say(f"healed {sorted(pairs)}")
        self.network_disturbed_at = self.now
        self.network.cut -= pairs

    def slow(self, share, slow_ns):
        """Delay a share of the datagrams. Until `unslow`, the checkers cannot assume delivery."""
        self.network_disturbed_at = self.now
        self.network.slow, self.network.slow_ns = share, slow_ns

    def unslow(self):
        self.network.slow = 0.0
        self.network_disturbed_at = self.now + self.network.slow_ns
