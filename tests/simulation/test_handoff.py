"""Packets never go to a node that lacks the entry, and the shares converge on the weights."""

import inspect

import pytest

from sync.handoff import director, owner
from tests.simulation.handoff_world import World, WrongError


def run(seeds, **cores):
    dispatched = 0
    for seed in seeds:
        try:
            dispatched += World(seed, **cores).run().dispatched
        except WrongError as error:
            raise WrongError(f"{error}; again: World({seed}).run()") from None
    return dispatched


def test_schedules():
    assert run(range(100)) > 500_000


@pytest.mark.long
def test_more_schedules():
    run(range(100, 3000))


MISTAKES = {
    "a refusal is ignored": (director, " and number not in answer.refused", "", "without"),
    "any answer confirms": (director, " or answer.number != peer.order.number", "", "without"),
    "a new run is not noticed": (director, "answer.run == order.run", "True", "without"),
    "the deadline is too late": (
        director,
        "2 * self._patience_s",
        "4 * self._patience_s",
        "without",
    ),
    "a lost owner gets packets again": (director, "peer.lost = True", "pass", "old windows"),
    "silence is not noticed": (director, "peer.first_sent_at + self._patience_s", "1e9", "old"),
    "nothing is released": (director, "peer.releases.append(number)", "pass", "keeps flows"),
    "nothing is offered again": (director, "now + REST_S", "1e9", "in the calm"),
    "old orders are carried out": (owner, "order.number <= self._last.number", "False", "."),
    "the owner lets go too soon": (owner, "3 * self._patience_s", "self._patience_s", "without"),
    "orders of any run are carried out": (owner, "order.run != self._run", "False", "without"),
}


@pytest.mark.parametrize("name", MISTAKES)
def test_a_planted_mistake_is_caught(name):
    module, right, wrong, finding = MISTAKES[name]
    kind = module.__name__.rpartition(".")[2]
    source = inspect.getsource(getattr(module, kind.title()))
    assert right in source
    names = dict(vars(module))
    exec(source.replace(right, wrong), names)
    with pytest.raises(WrongError, match=finding):
        run(range(500), **{kind: names[kind.title()]})
