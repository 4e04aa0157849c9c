"""Test how the site test draws, prints and shrinks its plans."""

import subprocess
import sys
from itertools import islice

import pytest

from tests.site.features import FEATURES, changed_by
from tests.site.plan import Plan, draw, parse, shrink, states_of
from tests.site.splits import RETURNS, STORIES
from tests.site.steps import KINDS
from tests.support.paths import ROOT


@pytest.fixture(scope="module")
def plans():
    return [draw(seed, 10) for seed in range(200)]


@pytest.mark.system
def test_a_printed_plan_is_read_back(plans):
    assert [parse(str(plan)) for plan in plans] == plans
    assert {len(plan.steps) + str(plan).count(" split ") for plan in plans} == {10}


@pytest.mark.system
def test_a_seed_gives_the_same_plan_in_another_process(plans):
    """The order of a set of strings differs between processes."""
    script = "from tests.site.plan import draw\nfor seed in range(20): print(draw(seed, 10))"
    printed = subprocess.check_output([sys.executable, "-c", script], cwd=ROOT, text=True)
    assert printed.splitlines() == [str(plan) for plan in plans[:20]]


def test_200_seeds_use_every_step_and_feature(plans):
    assert {step[0] for plan in plans for step in plan.steps} == KINDS.keys()
    states = [after for plan in plans for *_, after in states_of(plan)]
    assert set().union(*(state.features for state in states)) == FEATURES.keys()


def test_most_seeds_cut_the_power_beside_a_draft(plans):
    edits = [{step[2] for step in plan.steps if step[0] == "draft"} for plan in plans]
    assert sum(map(bool, edits)) > 120
    assert set().union(*edits) == {"unapplied", "half-typed", "on-trial", "expired"}


def test_most_seeds_take_the_product_at_its_word(plans):
    kinds = [{step[0] for step in plan.steps} for plan in plans]
    assert sum(bool(used & {"lose", "retire"}) for used in kinds) > 120


@pytest.mark.parametrize(("kind", "seeds"), [("split", 150), ("revise", 110), ("break", 80)])
def test_many_seeds_split_the_site_and_use_its_service(plans, kind, seeds):
    assert sum(any(step[0] == kind for step in plan.steps) for plan in plans) > seeds


def test_many_ethernet_sites_have_a_provider(plans):
    sites = [plan.features for plan in plans if "routed" not in plan.features]
    assert 1 / 3 < sum("provider" in features for features in sites) / len(sites) < 1 / 2


def test_a_third_of_the_providers_use_pppoe():
    sites = [draw(seed, 0, "provider").features for seed in range(200)]
    assert sum("provider-pppoe" in features for features in sites) > 200 / 3
    assert sum("provider-dhcp" in features for features in sites) > 200 / 3


def test_the_seeds_tell_every_story_and_return_in_every_order(plans):
    splits = [step for plan in plans for step in plan.steps if step[0] == "split"]
    assert {story for _, story, _ in splits} == STORIES.keys()
    assert {order for *_, order in splits} == set(RETURNS)


def test_faults_overlap_and_are_all_undone_at_the_end(plans):
    courses = [[after for *_, after in states_of(plan)] for plan in plans]
    assert sum(any(len(state.failures) > 1 for state in course) for course in courses) > 50
    assert not any(course[-1].faults for course in courses)


def test_a_change_is_repeated_within_a_plan():
    """About one plan in 250 repeats this change, so 200 seeds would decide by chance."""
    steps = (str(draw(seed, 10)).partition(":")[2] for seed in range(2000))
    repeating = (text for text in steps if text.count("second-vip") > 1)
    assert len(list(islice(repeating, 2))) == 2


@pytest.mark.parametrize(
    "text",
    [
        "cut gw1 lan",
        "no-such-feature:",
        "banned:",
        "two-node three-gateways:",
        ": dance",
        ": cut gw3 lan",
        ": cut gw1 lan; cut gw1 lan",
        ": undo off gw1",
        ": apply gw1",
        ": apply gw1 balance",
        ": apply gw1 vlan-zone",
        ": rollback gw1",
        ": off gw2; edit second-vip",
        "quorum-strict: off gw2; off wit; apply gw1 no-smtp",
        "quorum-strict: off gw2; apply gw1 no-smtp; off gw1",
        ": cut gw2 lan; move main gw2",
        ": stray; upgrade",
        ": strike",
        ": strike soon reboot gw1 during move main gw2",
        ": strike 1 reboot gw1 during",
        ": strike 1 off gw1 during move main gw2",
        ": fill gw2 disk; apply gw1 no-smtp",
        ": isolate gw2; off wit",
        "two-node: isolate gw1",
        "balance routed:",
        "routed: dead sync0; cut gw1 sync1",
        "no-upstream routed: mute gw1 lan",
        ": mute gw1 lan; mute gw2 lan; move main gw2",
        "optional-segments: mute gw2 wan2; move main gw2",
        "lan-link: dead sync1",
        "remote-witness: cut wit sync0",
        ": lose lan",
        ": off gw1; lose gw1",
        "no-self-test: filter all",
        "own-mac: filter all",
        "two-node: delay 60",
        ": split all-apart together",
        ": off wit; split rack-off together",
        ": revise gw1 valid",
    ],
)
def test_a_plan_that_cannot_be_run_is_refused(text):
    with pytest.raises(ValueError):
        parse(text)


def test_an_edit_that_the_policy_does_not_fit_changes_nothing():
    *_, after = next(states_of(parse("vlan vlan-zone: edit vlan")))
    assert after.features == {"vlan", "vlan-zone"}


def test_a_rollback_restores_the_policy_but_not_the_live_lists():
    *_, (*_, after) = states_of(
        parse("snat: apply gw1 snat no-smtp; set gw2 banned; rollback gw2")
    )
    assert after.features == {"snat", "banned"}
    assert "banned" in changed_by("set")


def fails_at_the_second_change_of_vips(plan):
    changes = [at for at, step in enumerate(plan.steps) if "second-vip" in step]
    if "balance" in plan.features and len(changes) > 1:
        return Plan(plan.features, plan.steps[: changes[1] + 1])
    return None


LONG = parse(
    "balance routes snat weights: cut gw1 lan; undo cut gw1 lan; edit second-vip vlan; stray;"
    "apply gw1 vlan-zone; off wit; reboot gw2; undo off wit; edit routes second-vip"
)


def test_shrinking_leaves_only_what_the_failure_needs():
    def fails(plan):
        assert parse(str(plan)) == plan
        return fails_at_the_second_change_of_vips(plan)

    assert str(shrink(LONG, fails, 100)) == "balance: edit second-vip; edit second-vip"


def test_shrinking_stops_at_its_bound_and_repeats_no_run():
    runs = []
    assert shrink(LONG, runs.append, 7) == LONG
    assert len(runs) == len(set(runs)) == 7


def test_no_plan_moves_a_group_from_a_failing_check_to_a_pulled_cable():
    with pytest.raises(ValueError, match="step 3 is not possible"):
        parse(": mute internet wan2; cut gw1 wan2; move main gw1")
