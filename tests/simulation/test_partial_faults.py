"""Gateways with faults of single segments: the group settles on the lightest and stays there.

The lease cores and each gateway's `MovePlanner` are real. The checkers have their own model of the
faults, which is a set of names with a weight for each.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

import pytest
from msgspec.structs import replace

from cluster.lease import burden, handover
from cluster.lease.burden import Burden, Comparison, Cost
from cluster.lease.fitness import FaultScale
from cluster.lease.handover import HandOver
from cluster.lease.view import NodeView
from hafw.base.conditions import self_test
from hafw.base.conditions.model import UNCLASSIFIED
from hafw.base.ipc.messages import Fault
from hafw.features.membership import mover
from tests.simulation.lease_node import GROUP, HEARTBEAT_NS, LEASE_NS, MS, UPSTREAM_NS
from tests.simulation.lease_world import World
from tests.simulation.runs import patched
from tests.simulation.test_moves import Moves

NAMES = ("lan", "wan", "spare", "guest")
SEGMENTS = tuple((name, f"{name}0") for name in NAMES)
CHECKS = {"dns": 30, "web": 100}
"""The weights of the checks that hafwd reports."""
SETTLING_LOOKS, QUIET_LOOKS = 8, 7
"""Polls of hafwd. Each span is longer than the wait before a preemption."""
SEEDS, SEEDS_LONG = 13, 2_000


@dataclass(frozen=True)
class Faults:
    """The faults of one gateway."""

    dead: frozenset[str] = frozenset()
    unanswered: frozenset[str] = frozenset()
    checks: frozenset[str] = frozenset()

    def __or__(self, other):
        return Faults(
            self.dead | other.dead, self.unanswered | other.unanswered, self.checks | other.checks
        )

    def counted(self, weights):
        """Return the faults that are not optional. A dead segment answers no ping either."""
        found = {("dead", name) for name in self.dead} | {("check", name) for name in self.checks}
        found |= {("unanswered", name) for name in self.dead | self.unanswered}
        return {(kind, name) for kind, name in found if weights[name]}

    def weight(self, weights):
        """Return the sum of the weights. The WAN, or the only LAN, outweighs half of all."""
        broken = {name for _, name in self.counted(weights)}
        weight = sum(weights[name] for name in broken)
        half = sum(weights[name] for name in NAMES) // 2
        has_one_lan = not weights["spare"] and not weights["guest"]
        for name in broken & ({"wan", "lan"} if has_one_lan else {"wan"}):
            weight += max(0, half + 1 - weights[name])
        return weight


SPARE = Faults(dead=frozenset({"spare"}))
WAN = Faults(dead=frozenset({"wan"}))
SPARE_UNANSWERED = Faults(unanswered=frozenset({"spare"}))
DNS = Faults(checks=frozenset({"dns"}))


class Site(Moves):
    """A cluster whose gateways have four segments and two checks."""

    def __init__(self, seed=1, gateways=(1, 2), weights=None, *, preempt=False):
        self.weights = dict.fromkeys(NAMES, 100) | (weights or {}) | CHECKS
        super().__init__(seed, gateways, SEGMENTS, tuple((weights or {}).items()))
        self.faults = dict.fromkeys(gateways, Faults())
        self.place(dict.fromkeys(gateways, "online"), preempt=preempt)

    def set(self, node, faults):
        """Give a gateway these faults and no others."""
        world, self.faults[node] = self.world, faults
        machine = world.nodes[node]
        machine.unanswered = frozenset((GROUP, name) for name in faults.unanswered)
        world.carrier(machine, faults.dead)
        settle_ms = UPSTREAM_NS // MS
        checks = [
            Fault(GROUP, name, UNCLASSIFIED(text=name), CHECKS[name], settle_ms=settle_ms)
            for name in sorted(faults.checks)
        ]
        world.report(machine, checks)

    def share(self, faults):
        """Give all gateways the same faults, the holder last, and return the holder."""
        [holder] = self.holders()
        for node in sorted(self.faults, key=lambda node: node == holder):
            self.set(node, faults)
            self.wait(2 * HEARTBEAT_NS)
        self.wait(4 * LEASE_NS)
        assert self.holders() == [holder]
        return holder

    def wait(self, duration_ns):
        self.world.run(self.world.now + duration_ns)

    def as_older_release(self, node):
        """Make a gateway neither report nor compare burdens."""
        core = self.world.nodes[node].core
        assert core is not None
        report = core.view.report

        def report_without_burdens(*arguments, **options):
            return replace(report(*arguments, **options), burdens={})

        vars(core.view)["report"] = report_without_burdens
        vars(core.view)["comparison"] = lambda _group, _now_ns: None


def draw_faults(rng, share):
    return Faults(
        *(frozenset(n for n in of if rng.random() < share) for of in (NAMES, NAMES, CHECKS))
    )


def check_lightest(site):
    """Assert that no gateway has a subset of the holder's faults, or lighter ones."""
    [holder] = site.holders()
    held, weights = site.faults[holder], site.weights
    for node, faults in site.faults.items():
        assert not faults.counted(weights) < held.counted(weights), f"{node} has fewer faults"
        assert faults.weight(weights) >= held.weight(weights), f"{node} has lighter faults"


def check_skew_moves_nothing(site, rng):
    """Let a check fail and recover on all gateways, which notice it at different times."""
    before, takeovers = dict(site.faults), len(site.world.takeovers)
    if not any("dns" in faults.checks for faults in before.values()):
        for added in (DNS, Faults()):
            for node in rng.sample(list(before), len(before)):
                site.set(node, before[node] | added)
                site.wait(UPSTREAM_NS // 5)
            site.wait(4 * LEASE_NS)
    assert len(site.world.takeovers) == takeovers, "a check that fails everywhere moved the group"


def check_switch_restart(site, rng):
    """Restart each switch, whose ports fail and return at different times.

    The group may move, but not to a gateway that has a fault which the holder lacks.
    """
    before = dict(site.faults)
    for name in NAMES:
        if any(name in faults.dead | faults.unanswered for faults in before.values()):
            continue  # The dead switch would hide a difference, which may justify a move.
        [holder] = site.holders()
        takeovers = len(site.world.takeovers)
        outage = Faults(dead=frozenset({name}))
        for added, skew_ns in ((outage, HEARTBEAT_NS // 2), (Faults(), HEARTBEAT_NS)):
            for node in rng.sample(list(before), len(before)):
                site.set(node, before[node] | added)
                site.wait(skew_ns)
            site.wait(2 * LEASE_NS)
        held = before[holder].counted(site.weights)
        for _, node, _ in site.world.takeovers[takeovers:]:
            assert before[node].counted(site.weights) <= held, "a switch moved the group"


def check_power_cut(site):
    """Assert that the lightest survivor takes over as fast as a gateway without faults."""
    [holder] = site.holders()
    site.world.power_cut(site.world.nodes[holder])
    del site.faults[holder]
    site.wait(2 * LEASE_NS)
    assert site.holders(), "the takeover is slow"
    check_lightest(site)


def check_seed(seed):
    rng = Random(f"partial faults {seed}")
    gateways = rng.choice(((1, 2), (1, 2, 3)))
    weights = {name: rng.choice((0, 10, 100, 100, 1000)) for name in NAMES[1:]}
    site = Site(seed, gateways, weights, preempt=rng.random() < 0.5)
    shared = draw_faults(rng, 0.2)
    for drained in (rng.choice(gateways), None):
        for node in rng.sample(gateways, len(gateways)):
            site.set(node, shared | draw_faults(rng, 0.12))
            site.wait(rng.randrange(HEARTBEAT_NS))
        site.wait(4 * LEASE_NS)
        states = {node: "draining" if node == drained else "online" for node in gateways}
        site.place(states, preempt=site.state.groups[0].preempt)
        assert site.run(SETTLING_LOOKS) <= len(gateways), "the group bounces"
        site.run(1)
        assert site.run(QUIET_LOOKS) == 0, "the group bounces"
    check_lightest(site)
    check_skew_moves_nothing(site, rng)
    check_switch_restart(site, rng)
    check_power_cut(site)


@pytest.mark.system
@pytest.mark.parametrize("seed", range(SEEDS))
def test_the_group_settles_on_the_lightest_gateway(seed):
    check_seed(seed)


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_the_group_settles_in_many_more_worlds():
    for seed in range(SEEDS, SEEDS_LONG):
        check_seed(seed)


def _one_bit(faults):
    return Cost(int(any(True for _ in faults)))


def _ties_outdo(self, node):
    own = self.burdens[node].hard.amount
    return any(self.burdens[at].hard.amount <= own > 0 for at in self.synced if at != node)


MISTAKES = {
    "all_faults_count_alike": (burden, "cost_of", _one_bit),
    "equal_faults_outdo": (Comparison, "is_outdone", _ties_outdo),
    "checks_not_awaited": (HandOver, "_is_certain", lambda *_: True),
    "failing_switch_not_awaited": (handover, "LOSS_BEATS", 0),
    "returning_switch_not_awaited": (handover, "RECOVERY_DIVISOR", 10**12),
    "mover_ignores_faults": (mover, "_faults", lambda *_: (0, False)),
    "faults_not_compared": (NodeView, "comparison", lambda *_: None),
    "lighter_hard_faults_suffice": (Burden, "outdoes", lambda a, b: a.hard.amount < b.hard.amount),
}
CAUGHT_AT = {"mover_ignores_faults": 3}
"""The seed that catches each mistake, where it is not 0. The correct code passes these seeds."""


@pytest.mark.system
@pytest.mark.parametrize("mistake", MISTAKES)
def test_planted_mistake_is_caught(mistake):
    with patched(*MISTAKES[mistake]), pytest.raises(AssertionError):
        check_seed(CAUGHT_AT.get(mistake, 0))


@pytest.mark.parametrize("shared", [SPARE, SPARE_UNANSWERED, DNS], ids=str)
def test_a_shared_fault_does_not_delay_the_move_away_from_a_pulled_cable(shared):
    site = Site()
    holder = site.share(shared)
    site.set(holder, shared | WAN)
    site.wait(2 * HEARTBEAT_NS + 10 * MS)
    assert site.holders() == [3 - holder]


@pytest.mark.parametrize("shared", [SPARE, SPARE_UNANSWERED, DNS], ids=str)
def test_a_shared_fault_blocks_neither_a_drain_nor_a_failback(shared):
    site = Site(preempt=True)
    assert site.share(shared) == 1
    site.place({1: "draining", 2: "online"}, preempt=True)
    assert (site.run(2), site.holders()) == (1, [2])
    site.place({1: "online", 2: "online"}, preempt=True)
    assert (site.run(SETTLING_LOOKS), site.holders()) == (1, [1])


def site_with_a_dead_switch(backup_faults):
    """Return a site whose holder is gateway 1, and whose WAN switch is off."""
    site = Site()
    site.set(2, backup_faults | WAN)
    site.wait(LEASE_NS)
    site.set(1, WAN)
    site.wait(4 * LEASE_NS)
    return site


def test_a_port_that_does_not_return_with_its_switch_moves_the_group_after_the_wait():
    site = site_with_a_dead_switch(DNS)
    site.set(2, DNS)
    site.wait(2 * HEARTBEAT_NS)
    assert site.holders() == [1]
    site.wait(2 * LEASE_NS)
    assert site.holders() == [2]


def test_a_gateway_that_recovers_from_all_faults_takes_over_at_once():
    site = site_with_a_dead_switch(Faults())
    site.set(2, Faults())
    site.wait(2 * HEARTBEAT_NS + 10 * MS)
    assert site.holders() == [2]


def test_a_drain_does_not_exchange_one_dead_segment_for_another():
    site = Site()
    site.set(2, WAN)
    site.wait(LEASE_NS)
    site.set(1, SPARE)
    site.place({1: "draining", 2: "online"}, preempt=False)
    assert site.run(3) == 0
    assert "wan" in site.movers[1].stuck["main"]


@pytest.mark.parametrize("soft", [False, True])
def test_lesser_faults_in_another_segment_do_not_attract_the_group(soft):
    site = Site()
    world, why = site.world, UNCLASSIFIED(text="broken")
    world.report(world.nodes[2], [Fault(GROUP, "one", why, segment="lan", soft=soft)])
    site.wait(LEASE_NS)
    two = [Fault(GROUP, name, why, segment="guest", soft=soft) for name in ("one", "two")]
    world.report(world.nodes[1], two)
    assert (site.run(3), site.holders()) == (0, [1])


def test_a_shared_check_does_not_move_the_group_to_a_lesser_fault_in_another_segment():
    site = Site()
    world = site.world
    lan = Fault(GROUP, "address", UNCLASSIFIED(text="no address"), segment="lan")
    world.report(world.nodes[2], [lan])
    site.wait(LEASE_NS)
    site.set(1, SPARE)
    site.wait(LEASE_NS)
    site.set(1, SPARE | DNS)
    site.wait(UPSTREAM_NS // 2)
    assert site.holders() == [1]


def test_the_refusal_names_the_fault_that_is_not_shared():
    site = Site()
    site.share(Faults(dead=frozenset({"lan"})))
    site.world.lack(site.world.nodes[2], unfit=True)
    site.wait(LEASE_NS)
    site.world.move(site.world.nodes[1], 2, 0)
    site.wait(LEASE_NS)
    assert site.world.replies[-1].reason.endswith("forwarding is off")


def test_a_cable_that_flaps_beside_a_shared_fault_is_damped():
    site = Site()
    site.share(SPARE)
    for faults in (SPARE | WAN, SPARE) * 2:
        site.set(1, faults)
        site.wait(2 * LEASE_NS)
    machine = site.world.nodes[2]
    assert machine.core is not None
    assert machine.core.view.flaps.damped(GROUP, machine.local(site.world.now)) == {1}


WEB = Faults(checks=frozenset({"web"}))


@pytest.mark.parametrize(
    "steps",
    [
        [(1, DNS), (2, DNS), (1, Faults()), (2, Faults())],
        [(2, WAN), (1, WAN), (1, Faults()), (2, Faults())],
        [(2, DNS), (1, WEB), (2, DNS | WEB), (1, DNS | WEB), (2, Faults()), (1, Faults())],
    ],
)
def test_a_shared_fault_damps_nobody_whoever_notices_it_first(steps):
    site = Site()
    for node, faults in steps * 3:
        site.set(node, faults)
        site.wait(2 * LEASE_NS)
    for node in (1, 2):
        machine = site.world.nodes[node]
        assert machine.core.view.flaps.damped(GROUP, machine.local(site.world.now)) == set()


@pytest.mark.parametrize("older", [1, 2])
def test_beside_an_older_release_only_a_gateway_without_faults_takes_over(older):
    site = Site()
    site.as_older_release(older)
    site.share(SPARE)
    site.set(1, SPARE | WAN)
    assert site.run(3) == 0
    site.set(2, Faults())
    assert (site.run(3), site.holders()) == (1, [2])


@pytest.mark.parametrize("seed", range(3))
def test_a_fault_that_moves_the_group_is_a_loss_however_short_it_is(seed):
    site = Site(seed, preempt=True)
    pace = site.world.nodes[1].core.view.pace
    peer = site.world.nodes[2]
    for damped in (set(), {1}):
        site.run(SETTLING_LOOKS)
        assert site.holders() == [1]
        due_ns = pace.next_ns
        while pace.next_ns == due_ns:  # Just after a heartbeat, the next one has to wait.
            site.wait(MS // 10)
        site.set(1, WAN)
        site.set(1, Faults())
        site.wait(2 * LEASE_NS)
        assert site.holders() == [2]
        assert peer.core.view.flaps.damped(GROUP, peer.local(site.world.now)) == damped


@pytest.mark.parametrize(("routeless", "holders"), [({4, 6}, [1, 2]), (set(), [1])])
def test_with_a_shared_upstream_failure_only_a_further_fault_moves_the_group(routeless, holders):
    world = World(Random(1), gateways=(1, 2), witnesses=(9,))
    for node in world.nodes.values():
        world.start(node)
    world.run(400 * MS)
    world.nodes[2].synced = False
    world.run(600 * MS)
    for node in world.gateways:
        world.upstream(world.nodes[node], frozenset({(GROUP, "wan")}))
    world.lack(world.nodes[1], routeless=frozenset(routeless))
    world.run(2000 * MS)
    world.nodes[2].synced = True
    world.run(4000 * MS)
    assert [node for _, node, _ in world.takeovers] == holders


TWO_SEGMENTS = {"spare": 0, "guest": 0}
LAN = Faults(dead=frozenset({"lan"}))
WAN_UNANSWERED = Faults(unanswered=frozenset({"wan"}))


@pytest.mark.parametrize(
    ("first", "second", "holder"),
    [(WAN_UNANSWERED, LAN, 1), (LAN, WAN_UNANSWERED, 2), (WAN, LAN, 1)],
)
def test_losing_the_only_lan_is_no_lighter_than_losing_the_provider(first, second, holder):
    site = Site(weights=TWO_SEGMENTS)
    site.set(2, second)
    site.wait(LEASE_NS)
    site.set(1, first)
    site.wait(4 * LEASE_NS)
    assert site.holders() == [holder]


def test_a_failing_upstream_check_does_not_move_the_group_to_a_dead_lan_port():
    site = Site(weights=TWO_SEGMENTS)
    why = self_test.PORT_DEAD(segment="lan")
    site.world.report(site.world.nodes[2], [Fault(GROUP, why.code, why, segment="lan", soft=True)])
    site.wait(LEASE_NS)
    site.set(1, WAN_UNANSWERED)
    site.wait(4 * LEASE_NS)
    assert site.holders() == [1]


def holders_beside_a_dead_uplink(segments):
    """Take the holder's IPv6 route, while the BACKUP's upstream check fails."""
    world = World(Random(1), gateways=(1, 2), witnesses=(9,))
    world.segments += tuple((f"vlan{number}", f"vlan{number}") for number in range(segments - 2))
    for node in world.nodes.values():
        world.start(node)
    world.run(400 * MS)
    world.nodes[2].synced = False
    world.upstream(world.nodes[2], frozenset({(GROUP, "wan")}))
    world.lack(world.nodes[1], routeless=frozenset({6}))
    world.run(1300 * MS)
    world.nodes[2].synced = True
    world.run(1800 * MS)
    return [node for _, node, _ in world.takeovers]


@pytest.mark.parametrize("segments", [2, 5])
def test_a_gateway_that_lacks_one_family_is_not_left_for_one_without_a_provider(segments):
    assert holders_beside_a_dead_uplink(segments) == [1]


@pytest.mark.parametrize("segments", [2, 5])
def test_a_move_to_a_gateway_without_a_provider_is_caught(segments):
    with (
        patched(FaultScale, "weigh_lost_providers", lambda _scale, faults: faults),
        pytest.raises(AssertionError, match="no better off"),
    ):
        holders_beside_a_dead_uplink(segments)
