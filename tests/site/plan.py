"""A plan is the features and steps of one run. Draw, print, parse and shrink plans. Pure.

Each seed uses only some kinds of step, so it repeats them often. Up to half of a seed's steps are
reserved for one each of `split`, `revise`, `break`, `lose`, `draft` and `retire`. A `split` counts
as two. About one seed in five draws a routed site, and about two in five Ethernet sites have a
provider's line.
"""

import random
from typing import NamedTuple

from tests.site.features import FEATURES, changed_by, compatible
from tests.site.model import ORDERS, State
from tests.site.steps import KINDS, outcome

KIND_CHANCE = 0.55
"""The probability that a seed uses a kind of step. With fewer kinds, each is repeated more."""
RELEASED_CHANCE = 0.2
"""The probability that a seed starts with only released features, as the step `upgrade` needs."""
REGULAR_CHANCES = {
    "split": 0.95, "revise": 0.9, "break": 0.7, "lose": 0.75, "draft": 0.65, "retire": 0.45,
}  # fmt: skip
"""The probability that a seed gets one step of these kinds for certain, if its features allow."""
TRIES_MAX = 1000
_ROUTED = {name for name, each in FEATURES.items() if "routed" in (name, *each.needs)}
_OF_PROVIDERS = {name for name, each in FEATURES.items() if "provider" in (name, *each.needs)}
_OF_PROVIDERS.add("strict-routers")


class Plan(NamedTuple):
    """The features at the start, and the steps."""

    features: frozenset[str]
    steps: tuple[tuple[str, ...], ...]

    def __str__(self):
        steps = "; ".join(" ".join(step) for step in self.steps)
        return f"{' '.join(sorted(self.features))}: {steps}".strip()


def parse(text):
    """Return the plan that was printed as `text`. Raises ValueError if it cannot be run."""
    names, colon, rest = text.partition(":")
    features = frozenset(names.split())
    if not colon:
        raise ValueError("a plan has the form `FEATURE ...: STEP; STEP ...`")
    if unknown := features - (FEATURES.keys() - changed_by("set")):
        raise ValueError(f"a site cannot start with {', '.join(sorted(unknown))}")
    if not compatible(features):
        raise ValueError("a feature of this plan needs or excludes another")
    plan = Plan(features, tuple(tuple(step.split()) for step in rest.split(";") if step.strip()))
    state = State(features)
    for number, step in enumerate(plan.steps, 1):
        if (states := outcome(state, step)) is None:
            raise ValueError(f"step {number} is not possible: {' '.join(step)}")
        state = states[1]
    return plan


def draw(seed, count, required=""):
    """Return the plan of a seed, with `count` steps. `required` names some features."""
    rng = random.Random(seed)
    features = frozenset(required.split())
    is_released = rng.random() < RELEASED_CHANCE and not required
    # These features exclude many others, so they are drawn first. Their own random sources leave
    # the plans of the other seeds unchanged.
    sources = dict.fromkeys(_ROUTED, random.Random(f"routing {seed}"))
    sources |= dict.fromkeys(_OF_PROVIDERS, random.Random(f"provider {seed}"))
    sources["provider-pppoe"] = random.Random(f"pppoe {seed}")
    sources |= dict.fromkeys(("pickup", "dmz-calls-out"), random.Random(f"ended {seed}"))
    sources |= dict.fromkeys(("devices", "hours"), random.Random(f"hosts {seed}"))
    for name in sorted(FEATURES, key=lambda name: name not in sources):
        each = FEATURES[name]
        chance = 0 if is_released and each.unreleased else each.chance
        if sources.get(name, rng).random() < chance and compatible(features | {name}):
            features |= {name}
    weights = {
        name: kind.weight * (kind.needs in features if kind.needs else rng.random() < KIND_CHANCE)
        for name, kind in KINDS.items()
    }
    weights["undo"] = KINDS["undo"].weight
    weights["move"] = weights["move"] or 0.5
    weights["reboot"] = weights["reboot"] or 0.1  # A step that is possible in most states.
    state, steps = State(features), list[tuple[str, ...]]()
    regular = []
    for name, chance in REGULAR_CHANCES.items():
        if rng.random() < chance and KINDS[name].choices(state):
            regular.append(name)
    regular = rng.sample(regular, min(len(regular), count // 2))
    if "provider-dhcp" in features:
        regular.insert(0, "trouble")
    if "devices" in features:
        regular += ["ban", "roam", "sleep"][: count // 3]
    if "split" in regular:
        count -= 1  # It takes as long as two steps.
    for _ in range(count * TRIES_MAX):
        if len(steps) + len(regular) >= count:
            break
        [name] = rng.choices(list(weights), list(weights.values()))
        if (step := _draw_step(rng, state, name)) and (states := outcome(state, step)):
            state = states[1]
            steps.append(step)
    plan = Plan(features, tuple(steps))
    for name in regular:
        plan = _with_step(rng, plan, name)
    return plan


def _with_step(rng, plan, name):
    """Insert a step of one kind at a random place where all later steps stay possible."""
    states = [State(plan.features), *(after for *_, after in states_of(plan))]
    for _ in range(TRIES_MAX):
        place = rng.randint(0, len(plan.steps))
        if step := _draw_step(rng, states[place], name):
            longer = Plan(plan.features, (*plan.steps[:place], step, *plan.steps[place:]))
            if _possible_part(*longer) == longer:
                return longer
    return plan


def _draw_step(rng, state, name):
    arguments = KINDS[name].draw(rng, state)
    return None if arguments is None else (name, *arguments)


def states_of(plan):
    """Yield each step with the states before, during and after it, and then undo all faults."""
    state = State(plan.features)
    for step in plan.steps:
        during, after = outcome(state, step)
        yield step, state, during, after
        state = after
    while state.faults:
        faults = sorted(state.faults, key=lambda fault: (fault.kind in ORDERS, fault))
        repairs = [("undo", *filter(None, fault)) for fault in faults]
        step = next(step for step in repairs if outcome(state, step))
        during, after = outcome(state, step)
        yield step, state, during, after
        state = after


def shrink(plan, fails, runs_max):
    """Return a shorter plan that still fails, calling `fails` at most `runs_max` times.

    `fails` runs a plan, and returns the part up to the failing step, or None. Halves, quarters
    and so on are removed first from the steps and then from the features, as in delta debugging.
    """
    tried = {plan}
    while True:
        for smaller in _smaller_plans(plan):
            if smaller in tried:
                continue
            if len(tried) > runs_max:
                return plan
            tried.add(smaller)
            if (failed := fails(smaller)) is not None:
                plan = failed
                break
        else:
            return plan


def _smaller_plans(plan):
    for steps in _without_a_part(plan.steps):
        yield _possible_part(plan.features, steps)
    for features in map(frozenset, _without_a_part(tuple(sorted(plan.features)))):
        if compatible(features):
            yield _possible_part(features, plan.steps)
    for at, step in enumerate(plan.steps):
        for name in changed_by(KINDS[step[0]].switches).intersection(step):
            shorter = tuple(word for word in step if word != name)
            yield _possible_part(plan.features, (*plan.steps[:at], shorter, *plan.steps[at + 1 :]))


def _without_a_part(items):
    size = len(items)
    while size:
        size = size // 2
        for start in range(0, len(items), size or 1):
            yield items[:start] + items[start + (size or 1) :]


def _possible_part(features, steps):
    """Return a plan without the steps that have become impossible."""
    state, kept = State(features), []
    for step in steps:
        if states := outcome(state, step):
            state = states[1]
            kept.append(step)
    return Plan(features, tuple(kept))
