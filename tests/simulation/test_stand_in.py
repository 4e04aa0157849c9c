"""Test what a stand-in and its holder do, in simulated clusters with the product's timers."""

from random import Random

import pytest
from msgspec.structs import replace

from cluster.lease import tuning
from cluster.lease.core import LeaseCore
from cluster.lease.events import (
    Announce,
    Attract,
    HolderSilent,
    OwnFaults,
    Reconfigured,
    SignsOfLife,
)
from cluster.lease.move_budget import LOCK_NS, WINDOW_S
from cluster.leased.status import length_status
from hafw.base.ipc.messages import NoStandIn, Placement, PolicyInspects
from tests.simulation.configurations import CONFIGURATIONS, STRICT
from tests.simulation.lease_node import GROUP, MS
from tests.simulation.lease_schedule import simulation_of
from tests.simulation.suspicions import Suspicions
from tests.simulation.test_tuning import TunedWorld

S = 1000 * MS
SEEDS = pytest.mark.parametrize("seed", range(4))


class Switched(TunedWorld):
    """A cluster behind a switch, which follows each announcement and attraction."""

    def __init__(self, seed, gateways=(1, 2), witnesses=(9,), window_ns=0):
        super().__init__(Random(seed), gateways=gateways, witnesses=witnesses, on_the_wire=True)
        self.heartbeat_ns = 20 * MS
        self.move_window_ns = window_ns
        self.ports = []
        self.suspicions = Suspicions(self, Random(seed))
        for node in self.nodes.values():
            node.lease_ns = 100 * MS
            self.start(node)
            self.tell(node.id, PolicyInspects(False))
        self.run(4 * S + seed * 7 * MS)
        for node in gateways[1:]:
            self.tell(node, SignsOfLife(frozenset({1})))
        self.wait(S + 300 * MS)  # The holder's periodic announcement is not near.

    def _do(self, node, effect, decided_ns, won):
        if type(effect) in (Announce, Attract) and self.ports[-1:] != [node.id]:
            self.ports.append(node.id)
        super()._do(node, effect, decided_ns, won)

    def tell(self, node, event):
        self._event(self.nodes[node], self.nodes[node].process, event)

    def suspect(self, node=2, *, carries=True):
        self.suspicions.suspect(self.nodes[node], 0 if carries else None)

    def stands_in(self, node=2):
        return self.accepts(self.nodes[node], GROUP) and not self.announces(self.nodes[node])

    def stale(self, node):
        return self.nodes[node].core.groups[GROUP].role.stale_windows

    def outlook(self, node):
        self.nodes[node].core.steady.catch_up()
        status = length_status(self.nodes[node].core, self.nodes[node].local(self.now))
        return status.stand_in_ms, status.no_stand_in


@SEEDS
def test_a_stand_in_accepts_without_a_break_until_it_is_elected(seed):
    world = Switched(seed)
    world.power_cut(world.nodes[1])
    world.wait(4 * MS)
    world.suspect()
    assert world.stands_in()
    while not world.announces(world.nodes[2]):
        assert world.stands_in()
        world.wait(MS)
    world.wait(S)
    assert world.ports == [1, 2]
    assert world.stale(2) == 0
    assert world.nodes[2].core.stand_ins.idle


@SEEDS
def test_a_holder_that_is_alive_hands_over_and_the_mac_moves_once(seed):
    world = Switched(seed)
    world.suspect()
    world.wait(S)
    assert world.holders() == [2]
    assert world.ports == [1, 2]
    assert world.losses() == 0
    assert not world.nodes[1].core.view.counters["stand_ins_overruled"]
    assert all(node.core.stand_ins.idle for node in world.nodes.values())


@SEEDS
def test_a_backup_that_was_cut_off_itself_does_not_get_the_group(seed):
    world = Switched(seed)
    world.network.cut = {(2, 1), (1, 2), (2, 9), (9, 2)}
    world.wait(4 * MS)
    world.suspect(carries=False)
    world.wait(30 * MS)
    world.network.cut = set()
    world.wait(3 * S)
    assert [node for _, node, _ in world.takeovers] == [1]
    assert world.ports[-1] == 1
    assert (world.stale(1), world.stale(2)) == (0, 0)
    assert all(node.core.steady.rests for node in world.nodes.values())


@SEEDS
def test_the_mac_is_taken_back_from_a_deaf_backup_within_a_heartbeat(seed):
    world = Switched(seed)
    world.network.cut = {(1, 2), (9, 2)}
    world.wait(4 * MS)
    world.suspect(carries=False)
    world.wait(world.heartbeat_ns)
    assert world.ports == [1, 2, 1]
    world.wait(S)
    assert not world.stands_in()
    assert world.holders() == [1]


@SEEDS
def test_the_witness_tells_a_holder_that_cannot_hear_its_stand_in(seed):
    world = Switched(seed)
    world.network.cut = {(1, 2), (2, 1)}
    world.wait(4 * MS)
    world.suspect()
    world.wait(210 * MS)
    assert not world.stands_in()
    assert world.ports == [1, 2, 1]
    assert (world.stale(1), world.stale(2)) == (1, 1)


@SEEDS
def test_a_holder_relearns_its_windows_if_its_stand_in_vanishes(seed):
    world = Switched(seed)
    world.suspect(carries=False)
    world.wait(5 * MS)
    world.power_cut(world.nodes[2])
    world.wait(100 * MS)
    assert world.ports == [1, 2, 1]
    assert world.stale(1) == 1


def test_only_the_first_backup_stands_in():
    world = Switched(0, gateways=(1, 2, 3), witnesses=())
    world.suspect(3)
    assert not world.stands_in(3)
    world.suspect(2)
    assert world.stands_in(2)


def unsync(world):
    world.nodes[2].synced = False


def drain(world):
    for node in world.nodes.values():
        world.stand(node, Placement({}, [2], []))


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (unsync, NoStandIn.NOT_READY),
        (drain, NoStandIn.NOT_READY),
        (lambda world: world.carrier(world.nodes[2], frozenset({"lan"})), NoStandIn.NOT_READY),
        (lambda world: world.power_cut(world.nodes[9]), NoStandIn.NO_VOTES),
        (lambda world: world.tell(2, PolicyInspects(True)), NoStandIn.INSPECTION),
        (lambda world: world.tell(2, SignsOfLife(frozenset())), NoStandIn.NO_ANSWER),
        (lambda world: world.tell(2, SignsOfLife(frozenset({1}), 40 * MS)), NoStandIn.PAUSES),
    ],
)
def test_the_holder_knows_what_prevents_a_stand_in(change, reason):
    world = Switched(0)
    assert world.outlook(1) == world.outlook(9) == (tuning.WAITS.first_ms, None)
    change(world)
    world.wait(S)
    assert world.outlook(1) == world.outlook(2) == (0, reason)
    world.tell(2, HolderSilent(1, 0))
    assert not world.stands_in()


@pytest.mark.parametrize("old", [1, 9])
def test_a_node_of_the_previous_release_prevents_it(old, monkeypatch):
    beat = LeaseCore._beat

    def old_beat(core, now_ns):
        effects = beat(core, now_ns)
        if core.params.node_id == old:
            messages = effects[0].envelope.messages
            report = replace(messages[0].report, stand_in_wait_ms=0, no_stand_in={})
            messages[0] = replace(messages[0], report=report)
        return effects

    monkeypatch.setattr(LeaseCore, "_beat", old_beat)
    world = Switched(0)
    world.tell(2, HolderSilent(1, 0))
    assert not world.stands_in()
    assert world.outlook(2) == (0, NoStandIn.OLD_RELEASE)


def test_the_wait_shortens_in_steps_and_grows_after_a_false_suspicion(monkeypatch):
    monkeypatch.setattr(tuning, "SHORTEN_NS", 100 * MS)
    world = Switched(0)
    world.wait(3 * S)
    assert world.outlook(1) == (tuning.WAITS.steps_ms[0], None)
    world.pause(world.nodes[1], 24 * MS)
    world.wait(4 * MS)
    world.tell(2, HolderSilent(1, 3 * MS))
    world.wait(3 * S)
    assert world.outlook(1)[1] == NoStandIn.NO_ANSWER
    world.tell(2, SignsOfLife(frozenset({1})))
    world.wait(S)
    assert world.outlook(1) == (64, None)


@pytest.mark.parametrize("carries", [False, True])
def test_suspicions_stay_within_the_budget_of_moves(carries):
    world = Switched(0, window_ns=20 * S)
    world.wait(2 * LOCK_NS)
    for _ in range(8):
        world.suspect(3 - world.holders()[0], carries=carries)
        world.wait(2 * S)
    assert len(world.ports) - 1 == (1 if carries else 2)
    assert world.outlook(9) == (0, NoStandIn.MOVES)
    world.wait(5 * S)
    world.suspect(backup := 3 - world.holders()[0])
    assert world.stands_in(backup)


def test_no_stand_in_meets_the_lock_that_an_announcement_sets_in_a_switch():
    world = Switched(0, window_ns=WINDOW_S * S)
    for _ in ("after the takeover", "after a repeated announcement"):
        world.suspect()
        assert not world.stands_in()
        world.tell(2, SignsOfLife(frozenset({1})))
        world.wait(2 * LOCK_NS)
        assert world.outlook(9)[1] is None
        holder = world.nodes[1]
        holder.core.groups[GROUP].announce_again(holder.local(world.now))
        world.wait(S)
        assert world.outlook(9) == (0, NoStandIn.MOVES)


@pytest.mark.parametrize("burst_s", [1, 20])
def test_no_stand_in_begins_until_the_lock_of_a_new_files_last_vip_has_ended(burst_s):
    world = Switched(0, window_ns=WINDOW_S * S)
    world.wait(2 * LOCK_NS)
    params = world.nodes[2].core.params
    groups = tuple(replace(group, burst_ns=burst_s * S) for group in params.groups)
    same = Reconfigured(groups, params.damping, params.files_digest, OwnFaults())
    world.wait(burst_s * S)
    world.tell(2, same)
    assert world.outlook(2)[1] is None
    groups = tuple(replace(group, frames_digest=1) for group in groups)
    world.tell(2, replace(same, groups=groups))
    world.wait(2 * LOCK_NS + burst_s * S - S // 2)
    assert world.outlook(2) == (0, NoStandIn.MOVES)
    world.wait(S)
    assert world.outlook(2)[1] is None


@pytest.mark.parametrize("name", CONFIGURATIONS)
def test_schedules_have_stand_ins_unless_the_quorum_is_strict(name):
    worlds = simulation_of(name, suspects=True).run_many(range(20))
    assert (sum(world.stand_ins for world in worlds) == 0) == (name == STRICT.name)
