"""Test which change of the voter set hafwd requests next, and how status reports it."""

import pytest
from msgspec import structs
from msgspec.structs import replace

from cluster.membership.voters import (
    SETTLED_S,
    VoterPlanner,
    change_problem,
    describe_change,
    redundancy_warning,
)
from cluster.raft.state import (
    AddToken,
    ClusterMember,
    Configure,
    DropVoter,
    Join,
    Leave,
    SetMemberState,
    SetVotes,
    hash_token,
)
from cluster.raft.state_machine import apply, dropped_voters_as_members, find_member
from hafw.base.conditions.leased import VOTE_PLEDGED
from hafw.base.conditions.model import sentences
from hafw.base.ipc.messages import VoterSetStatus, VotersRequest
from hafw.status.raft_rows import member_rows, target_problem
from hafw.status.rows import build_tables, voter_conditions
from hafw.status.survival import survival_rows
from hafw.status.verdict import find_problems
from tests.support.node_facts import CONFIG, FOUNDED, acting, agreed, facts, raft

ALL = (1, 2, 9)


def notes(status):
    return [note.text for note in voter_conditions(CONFIG, status)]


def member(state, name):
    found = find_member(state, name)
    assert found is not None
    return found


def test_founders_are_to_vote_and_later_members_once_they_joined():
    assert {m.votes for m in FOUNDED.members} == {"yes"}
    later = ClusterMember("gw3", 3, "gateway", {})
    with_gw3 = Configure((*FOUNDED.members, later), FOUNDED.groups, FOUNDED.voters)
    state, _ = apply(FOUNDED, with_gw3)
    assert member(state, "gw3").votes == ""
    assert VoterPlanner().observe(acting(*ALL), state, leads=True, now=0.0) is None
    state, _ = apply(state, AddToken(hash_token("t"), 60.0, 0.0))
    state, refusal = apply(state, Join("gw3", hash_token("t"), 1.0))
    assert (refusal, member(state, "gw3").votes) == ("", "yes")
    state, _ = apply(state, with_gw3)
    assert member(state, "gw3").votes == "yes"
    assert "is a member already" in apply(state, Join("gw3", hash_token("t"), 1.0))[1]


def test_who_leaves_is_taken_out_and_who_joins_again_is_added():
    planner = VoterPlanner()
    assert planner.observe(acting(*ALL), FOUNDED, leads=True, now=0.0) is None
    left = agreed(FOUNDED, Leave("gw2"))
    assert planner.observe(acting(*ALL), left, leads=False, now=0.0) is None
    assert planner.observe(acting(*ALL), left, leads=True, now=0.0) == VotersRequest(5, [1, 9])
    assert planner.observe(acting(1, 9), left, leads=True, now=1.0) is None
    assert member(agreed(FOUNDED, Leave("gw2", votes=True)), "gw2").votes == "yes"


def test_a_node_is_added_when_it_has_been_heard_for_a_while():
    planner = VoterPlanner()
    silent = acting(1, 9, silent=(2,))
    assert planner.observe(silent, FOUNDED, leads=True, now=0.0) is None
    assert planner.observe(acting(1, 9), FOUNDED, leads=True, now=1.0) is None
    late = 1.0 + SETTLED_S
    assert planner.observe(acting(1, 9), FOUNDED, leads=True, now=late - 0.1) is None
    request = planner.observe(acting(1, 9), FOUNDED, leads=True, now=late)
    assert request == VotersRequest(5, [1, 2, 9])
    stranger = acting(1, 9)
    stranger = structs.replace(
        stranger, peers=[structs.replace(peer, voters_id=1) for peer in stranger.peers]
    )
    assert "does not know set 4 yet" in change_problem(stranger, member(FOUNDED, "gw2"), add=True)


def test_nothing_is_asked_for_while_a_change_is_under_way():
    status = structs.replace(acting(*ALL), voters_next=VoterSetStatus(5, [1, 9], [1], 1500.0))
    state = agreed(FOUNDED, Leave("gw2"))
    assert VoterPlanner().observe(status, state, leads=True, now=0.0) is None
    assert describe_change(status, member(state, "gw2")) == "leaves with set 5, stored so far"
    assert notes(status) == ["voter set 5 (gw1, wit) follows, stored by gw1: in force in 1.5 s"]


def test_what_would_leave_no_majority_waits_with_an_alarm_unless_forced():
    planner, status = VoterPlanner(), acting(*ALL, silent=(9,))
    state = agreed(FOUNDED, SetVotes("gw2", "no"))
    assert planner.observe(status, state, leads=True, now=0.0) is None
    assert sentences(planner.conditions(1.0)) == []
    assert planner.observe(status, state, leads=True, now=10.0) is None
    [alarm] = sentences(planner.conditions(10.0))
    assert "gw2 is to leave: only 1 of the 2 resulting voters" in alarm
    forced = agreed(FOUNDED, SetVotes("gw2", "no", forced=True))
    assert planner.observe(status, forced, leads=True, now=11.0) == VotersRequest(5, [1, 9])
    assert sentences(planner.conditions(11.0)) == []


def test_a_step_that_the_voters_in_force_cannot_put_into_force_is_not_forced_either():
    status = acting(2, 7, 9, silent=(9,))
    status = structs.replace(status, may_vote=False, groups=[])
    joins = structs.replace(member(FOUNDED, "gw1"), forced=True)
    assert "only 1 of the 3 voters of set 4" in change_problem(status, joins, add=True)
    behind = acting(*ALL)
    peers = [structs.replace(p, voters_id=3) for p in behind.peers]
    behind = structs.replace(behind, peers=peers, groups=[])
    leaves = structs.replace(member(FOUNDED, "gw2"), forced=True)
    assert "only 1 of the 3 voters of set 4" in change_problem(behind, leaves, add=False)


def test_a_newcomer_knows_no_voters_and_asks_for_none():
    new = acting(*ALL, number=0)
    left = agreed(FOUNDED, Leave("gw2"))
    assert VoterPlanner().observe(new, left, leads=True, now=0.0) is None
    assert "knows no voters yet" in change_problem(new, member(left, "gw2"), add=False)
    assert {row["votes"] for row in member_rows(raft("gw1"), new)} == {False}


def test_a_holder_is_not_taken_out():
    state = agreed(FOUNDED, SetVotes("gw1", "no"))
    problem = change_problem(acting(*ALL), member(state, "gw1"), add=False)
    assert problem == "gw1 is ACTIVE: its groups move away first"


def test_a_single_voter_is_left_by_force_alone_and_two_are_said_to_be_few():
    status = structs.replace(acting(1, 9), groups=[])
    problem = change_problem(
        status, member(agreed(FOUNDED, SetVotes("wit", "no")), "wit"), add=False
    )
    assert problem == "a single voter would be left: its loss would leave no node ACTIVE"
    forced = member(agreed(FOUNDED, SetVotes("wit", "no", forced=True)), "wit")
    assert change_problem(status, forced, add=False) == ""
    assert redundancy_warning([1, 2, 9]) == ""
    assert "no gateway takes over by majority" in redundancy_warning([1, 9])


def test_nothing_is_moved_to_who_rests_or_is_not_to_vote():
    assert target_problem(FOUNDED, "gw2") == ""
    drained = agreed(FOUNDED, SetMemberState("gw2", "draining"))
    assert target_problem(drained, "gw2").startswith("gw2 is being drained: first hafwctl node")
    assert target_problem(drained, "gw2", force=True) == ""
    resting = agreed(FOUNDED, SetMemberState("gw2", "maintenance"))
    assert "is in maintenance" in target_problem(resting, "gw2", force=True)
    removed = agreed(FOUNDED, SetVotes("gw2", "no"))
    assert target_problem(removed, "gw2").endswith("first hafwctl node add gw2")


def test_one_is_added_before_another_is_taken_out():
    planner, state = VoterPlanner(), agreed(FOUNDED, SetVotes("wit", "no"))
    planner.observe(acting(1, 9), state, leads=True, now=0.0)
    request = planner.observe(acting(1, 9), state, leads=True, now=SETTLED_S)
    assert request == VotersRequest(5, [1, 2, 9])


@pytest.mark.parametrize("last", ["gw1", "wit"])
def test_somebody_is_always_to_vote(last):
    others = [m.name for m in FOUNDED.members if m.name != last]
    state = agreed(FOUNDED, *(SetVotes(name, "no") for name in others))
    assert apply(state, SetVotes(last, "no"))[1] == f"{last} is the last voter"


def test_members_and_status_say_who_votes_by_the_set_in_force():
    rows = {row["member"]: row for row in member_rows(raft("gw1"), acting(1, 9))}
    assert {name: row["votes"] for name, row in rows.items()} == {
        "gw1": True, "gw2": False, "wit": True,
    }  # fmt: skip
    reason = "this node does not vote: set 4 is gw2, wit"
    assert notes(acting(2, 9)) == [reason]
    facts_out = replace(facts("gw1", active=True), leased=acting(2, 9))
    problems = [row["problem"] for row in find_problems(build_tables(CONFIG, facts_out))]
    assert reason in problems
    assert "cannot vote" not in problems
    survives = survival_rows(CONFIG, "gw1", acting(1, 9))
    [loss] = [row for row in survives if (row["kind"], row["losing"]) == ("node", "wit")]
    assert (loss["survives"], loss["why"]) == (
        False,
        "no quorum: only gw1 would be left of 2 voters",
    )


def test_a_voter_that_the_file_no_longer_has_is_shown_and_can_be_taken_out():
    planner, four = VoterPlanner(), acting(1, 2, 3, 9)
    rows = {row["member"]: row for row in member_rows(raft("gw1"), four)}
    assert (rows["node3"]["votes"], rows["node3"]["state"]) == (True, "not in cluster.yaml")
    told = build_tables(CONFIG, replace(facts("gw1"), leased=four))
    assert told["lease"][0]["voters"] == ["gw1", "gw2", "node3", "wit"]
    assert planner.observe(four, FOUNDED, leads=True, now=0.0) is None

    state = agreed(FOUNDED, DropVoter(3))
    assert planner.observe(four, state, leads=True, now=0.0) == VotersRequest(5, [1, 2, 9])
    assert describe_change(four, dropped_voters_as_members(state)[0]) == "to be removed"
    assert planner.observe(acting(1, 2, 9), state, leads=True, now=1.0) is None
    assert apply(FOUNDED, DropVoter(2))[1] == "node 2 is the member gw2"
    back = Configure(
        (*state.members, ClusterMember("gw3", 3, "gateway", {})), state.groups, state.voters
    )
    assert dropped_voters_as_members(apply(state, back)[0]) == []


def test_it_is_lost_already_when_another_node_is_lost():
    survives = survival_rows(CONFIG, "gw1", acting(1, 2, 3, 9))
    [loss] = [row for row in survives if (row["kind"], row["losing"]) == ("node", "wit")]
    assert (loss["survives"], loss["why"]) == (
        False,
        "no quorum: only gw1, gw2 would be left of 4 voters",
    )


def test_nothing_is_changed_without_a_majority_of_the_set_in_force():
    """With gw2 of {gw1, gw2} dead, a step that was stored now would block all later ones."""
    status = acting(1, 2, silent=(2,))
    state = agreed(FOUNDED, SetVotes("gw2", "no", forced=True))
    problem = change_problem(status, member(state, "gw2"), add=False)
    assert problem == (
        "only 1 of the 2 voters of set 4 are reachable and vote, and 2 are needed to change it"
    )


def test_a_node_of_the_file_that_does_not_vote_is_a_note_on_the_others():
    assert notes(acting(1, 2)) == [
        "in cluster.yaml and not in voter set 4: wit (hafwctl node add, or hafwctl node remove)"
    ]


def test_a_dead_sole_voter_cannot_be_removed_before_a_gateway_runs_alone():
    status = acting(*ALL, silent=(2,))
    dead = replace(member(FOUNDED, "gw2"), forced=True)
    assert change_problem(status, dead, add=False) == ""
    status = replace(status, conditions=[VOTE_PLEDGED(observer="wit", peer="gw2")])
    assert "hafwctl node run-alone" in change_problem(status, dead, add=False)
