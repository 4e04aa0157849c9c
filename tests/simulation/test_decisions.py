"""Whichever node dies during an apply, all gateways end with the old or all with the new
policy.
"""

from collections import Counter

import pytest
from msgspec.structs import replace

from hafw.ledger.decisions import AnnounceDecision, Decision, OfferDecision
from hafw.revisions import changes, follower
from hafw.revisions.changes import RevisionChange
from hafw.revisions.follower import RevisionFollower
from tests.simulation.decision_world import World, simulate


@pytest.mark.parametrize("seed", range(5))
def test_one_schedule(seed):
    assert simulate(seed)


@pytest.mark.parametrize("seeds", [100, pytest.param(1000, marks=pytest.mark.long)])
def test_all_end_with_the_old_or_the_new_revision(seeds):
    seen = sum(map(simulate, range(seeds)), Counter())
    assert min(seen[what] for what in ("old", "new", "refused", "confirmed")) > seeds / 10


async def nothing(*_):
    pass


async def offers_count_at_once(self, request, answer=RevisionFollower.answer):
    if isinstance(request, OfferDecision):
        await self.learn(request.decision)
    return await answer(self, request)


async def hears_nothing(self, names, **_):
    return await self.machine.ask(names, AnnounceDecision(Decision()))


async def goes_back_with_a_leader_alone(self, end=RevisionFollower.end_trial_if_due):
    if await self.machine.agreed():
        await end(self)


async def keeps_no_packs(self, request, answer=RevisionFollower.answer):
    before = set(self.machine.disk)
    found = await answer(self, request)
    if isinstance(request, OfferDecision):
        self.machine.disk = before
    return found


def takes_a_boot_for_a_restart(self, machine, ledger, *, booted, start=RevisionFollower.__init__):
    start(self, machine, ledger, booted=False)


async def does_not_wait(self, decision):
    return await self.ask_present(OfferDecision(decision))


MISTAKES = {
    "a refusal is overlooked": (changes, "_errors", lambda _: "", "refused"),
    "an offer counts at once": (RevisionFollower, "answer", offers_count_at_once, "refused"),
    "who was away is not told": (RevisionFollower, "exchange", hears_nothing, "alike"),
    "packs are not on the disk": (
        RevisionFollower,
        "answer",
        keeps_no_packs,
        "alike|told|trial",
    ),
    "a trial never ends": (RevisionFollower, "end_trial_if_due", nothing, "trial"),
    "the way back needs Raft": (
        RevisionFollower,
        "end_trial_if_due",
        goes_back_with_a_leader_alone,
        "trial",
    ),
    "a boot keeps the deadline": (
        RevisionFollower,
        "__init__",
        takes_a_boot_for_a_restart,
        "trial",
    ),
    "success is told early": (RevisionChange, "wait_until_loaded", does_not_wait, "told"),
}


@pytest.mark.system
@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_planted_mistake_is_caught(monkeypatch, mistake):
    *patch, judge = MISTAKES[mistake]
    monkeypatch.setattr(*patch)
    with pytest.raises(AssertionError, match=f"^({judge}):"):
        list(map(simulate, range(500)))


@pytest.mark.parametrize("has_witness", [False, True])
@pytest.mark.parametrize("alone", [0, 1], ids=["alone first", "agreed first"])
def test_the_later_decision_wins_when_a_gateway_without_raft_returns(has_witness, alone):
    world = World(1)
    world.done = set()
    first, second = world.nodes.values()
    (first, second)[alone].cut = True
    for node, pack in ((first, "earlier"), (second, "later")):
        world.two_node = node.cut or not has_witness
        world.spawn(world.operate(node, pack, 0, confirms=False), node)
        world.run(30)
    first.cut = False
    second.cut = False
    world.run(30)
    for _, _, task, _, _ in world.tasks:
        task.close()
    assert world.done == {"earlier", "later"}
    assert first.kernel == second.kernel == "later"


def test_a_change_decides_alone_if_the_gateway_may_do_so_only_a_second_later():
    world = World(1)
    world.done = set()
    node, _ = world.nodes.values()
    node.cut = True
    world.two_node = False
    world.spawn(world.operate(node, "alone", 0, confirms=False), node)
    world.run(1)
    world.two_node = True
    world.run(30)
    for _, _, task, _, _ in world.tasks:
        task.close()
    assert world.done == {"alone"}


def test_one_of_two_concurrent_changes_wins_while_a_third_gateway_is_away():
    world = World(0)
    world.done = set()
    first, second, third = world.nodes.values()
    third.cut = True
    clocks = {first: 1e6, second: 2e6}
    world.change = lambda node: RevisionChange(
        node.gateway, list(world.nodes), node.name, clocks[node]
    )
    for node in clocks:
        world.spawn(world.operate(node, node.name, 0, confirms=False), node)
    world.run(30)
    for _, _, task, _, _ in world.tasks:
        task.close()
    assert len({id_ for _, id_ in world.raft[1:]}) == 1
    assert {first.kernel, second.kernel} == world.done


@pytest.mark.parametrize("seeds", [30, pytest.param(1000, marks=pytest.mark.long)])
def test_no_change_of_a_separated_gateway_vanishes(seeds):
    seen = sum((simulate(seed, splits=True) for seed in range(seeds)), Counter())
    assert seen["acknowledged"] > seeds / 2


async def ignores_the_peers_list(self, head, _overruled=(), learn=RevisionFollower.learn):
    await learn(self, head)


def forgets_at_a_start(self, machine, ledger, *, booted, start=RevisionFollower.__init__):
    start(self, machine, replace(ledger, overruled=()), booted=booted)


@pytest.mark.parametrize(
    "mistake",
    [
        (follower, "find_overruled", lambda *_: []),
        (RevisionFollower, "learn", ignores_the_peers_list),
        (RevisionFollower, "__init__", forgets_at_a_start),
    ],
    ids=["the history is replaced", "the list is not shared", "a start forgets it"],
)
def test_a_planted_loss_of_an_overruled_revision_is_caught(monkeypatch, mistake):
    monkeypatch.setattr(*mistake)
    with pytest.raises(AssertionError, match=r"^(vanished|reported):"):
        [simulate(seed, splits=True) for seed in range(30)]
