"""Seeded schedules in which two gateways lose their witness and use the two-node rules.

The faults and the final recovery are those of `pledge_schedule`:
    python -m tests.simulation.fallback_schedule --many 1000
"""

from contextlib import nullcontext
from random import Random

from msgspec.structs import replace

from cluster.lease.ground import Ground, Quorum, ground_of
from cluster.lease.pledges import Pledges
from tests.simulation import pledge_schedule
from tests.simulation.guarantees import FallbackGuarantee
from tests.simulation.lease_node import LEASE_NS, ViolationError
from tests.simulation.pledge_schedule import HEAL_LEASES, PARAMS, PledgeWorld
from tests.simulation.runs import Simulation, patched


class FallbackWorld(PledgeWorld, FallbackGuarantee):
    """Gateways 1 and 2 with `quorum: fallback` on routed segments, and a witness."""

    allowing = (1, 2)
    """The gateways that have the key, from their next start."""

    def start(self, node):
        self.pledges = replace(PARAMS, partner=3 - node.id if node.id in self.allowing else 0)
        super().start(node)

    def paired(self):
        reports = self.reports()
        return sorted(node for node in reports if ground_of(reports[node]) is Ground.SILENCE)


class Openings(pledge_schedule.Openings):
    """The beginnings of schedules. The `voter` is the witness."""

    def pair(self):
        self.world.isolate(self.voter.id)
        if not self.world.run_until(lambda: self.world.paired() == [1, 2], HEAL_LEASES):
            raise ViolationError("the witness is absent, and the gateways have not agreed")
        self.world.run(self.world.now + 3 * LEASE_NS)

    def pair_half_made(self):
        self._lose(self.voter)
        self.world.run(self.world.now + self.world.rng.randrange(2 * LEASE_NS))

    def pair_half_ended(self):
        self.pair()
        self.world.cut(())
        self.world.run(self.world.now + self.world.rng.randrange(2 * LEASE_NS))

    def witness_returns_beside_a_deaf_backup(self):
        self.pair()
        self.world.cut({(self.holder.id, self.rival.id), (self.voter.id, self.rival.id)})
        self.world.run(self.world.now + 4 * LEASE_NS)

    def witness_returns_during_a_partition(self):
        self.pair()
        self._tempt_rival()


OPENINGS = ("pledge", *(name for name in vars(Openings) if not name.startswith("_")))
KINDS = (*pledge_schedule.KINDS, "lose_witness", "lose_witness", "lose_witness", "change_key")


class Schedule(pledge_schedule.Schedule):
    """One seed's opening and faults."""

    openings = Openings

    def __init__(self, seed, focus=None):
        self.rng = rng = Random(seed)
        self.world = world = FallbackWorld(
            rng,
            gateways=(1, 2),
            witnesses=(9,),
            groups=rng.choice((1, 2)),
            on_the_wire=rng.random() < 0.1,
        )
        world.pulses = rng.random() < 0.2
        world.unicast = rng.random() < 0.2
        world.network.double = rng.choice((0.0, 0.1))
        [self.opening] = FOCUS.get(focus) or [rng.choice(OPENINGS)]
        self.kinds = rng.choices(KINDS, k=7)

    def _lose_witness(self):
        self._heal()
        self.world.isolate(9)

    def _change_key(self):
        self.world.allowing = self.rng.choice(((), (1, 2)))
        self._restart()


def _counts_witness(quorum, granted, *, is_alone=False, is_met=Quorum.is_met):
    if quorum.ground is Ground.SILENCE and len(granted) > 1:
        return True
    return is_met(quorum, granted, is_alone=is_alone)


def _stays_sole(quorum, granted, *, is_alone=False, is_met=Quorum.is_met):
    return is_met(quorum, granted, is_alone=True)


def _freed_by_witness(pledges, peer, is_freed_by=Pledges._is_freed_by):
    return (pledges._view.ground is Ground.SILENCE and peer.node_id == 9) or is_freed_by(
        pledges, peer
    )


PATCHES = {
    "witness_counts": (Quorum, "is_met", _counts_witness),
    "silence_not_awaited": (Quorum, "is_met", _stays_sole),
    "ends_without_partner": (Pledges, "_is_freed_by", _freed_by_witness),
}
MISTAKES = {
    "witness_counts": "a paired gateway counts the witness's vote",
    "silence_not_awaited": "a paired gateway renews alone although it hears its partner",
    "ends_without_partner": "a gateway leaves the two-node rules without its partner",
}
FOCUS = {
    "witness_counts": ("witness_returns_beside_a_deaf_backup",),
    "silence_not_awaited": ("witness_returns_beside_a_deaf_backup",),
    "ends_without_partner": ("witness_returns_during_a_partition",),
}


def planted(mistake, _world):
    return patched(*PATCHES[mistake]) if mistake else nullcontext()


FALLBACK = Simulation("fallback_schedule", Schedule, planted, MISTAKES, FOCUS)

if __name__ == "__main__":
    FALLBACK.main()
