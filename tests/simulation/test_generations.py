"""Whoever dies at whichever step of an apply: the old or the new generation, everywhere."""

from collections import Counter

import pytest

from hafw.node.generations import changes
from hafw.node.generations.changes import Change
from hafw.node.generations.gateway import Gateway
from hafw.policy.stored.terms import Decision, Offer, Tell
from tests.simulation.generation_world import simulate


@pytest.mark.parametrize("seeds", [100, pytest.param(1000, marks=pytest.mark.long)])
def test_all_end_with_the_old_or_the_new_generation(seeds):
    seen = sum(map(simulate, range(seeds)), Counter())
    assert min(seen[what] for what in ("old", "new", "refused", "confirmed")) > seeds / 10


async def nothing(*_):
    pass


async def offers_count_at_once(self, request, answer=Gateway.answer):
    if isinstance(request, Offer):
        await self.learn(request.decision)
    return await answer(self, request)


async def hears_nothing(self, names, **_):
    return await self.machine.ask(names, Tell(Decision()))


async def goes_back_with_a_leader_alone(self, end=Gateway.end_trial_if_due):
    if await self.machine.agreed():
        await end(self)


async def keeps_no_packs(self, request, answer=Gateway.answer):
    before = set(self.machine.disk)
    found = await answer(self, request)
    if isinstance(request, Offer):
        self.machine.disk = before
    return found


def takes_a_boot_for_a_restart(self, machine, ledger, *, booted, start=Gateway.__init__):
    start(self, machine, ledger, booted=False)


async def does_not_wait(self, decision, *, may_undo):
    return await self._ask_all(Offer(decision))


MISTAKES = {
    "a refusal is overlooked": (changes, "_errors", lambda _: "", "refused"),
    "an offer counts at once": (Gateway, "answer", offers_count_at_once, "refused"),
    "who was away is not told": (Gateway, "exchange", hears_nothing, "alike"),
    "packs are not on the disk": (Gateway, "answer", keeps_no_packs, "alike|told|trial"),
    "a trial never ends": (Gateway, "end_trial_if_due", nothing, "trial"),
    "the way back needs Raft": (
        Gateway,
        "end_trial_if_due",
        goes_back_with_a_leader_alone,
        "trial",
    ),
    "a boot keeps the deadline": (Gateway, "__init__", takes_a_boot_for_a_restart, "trial"),
    "success is told early": (Change, "_wait_until_loaded", does_not_wait, "told"),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_planted_mistake_is_caught(monkeypatch, mistake):
    *patch, judge = MISTAKES[mistake]
    monkeypatch.setattr(*patch)
    with pytest.raises(AssertionError, match=f"^({judge}):"):
        list(map(simulate, range(500)))
