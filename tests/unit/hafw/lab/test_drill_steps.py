"""Test how a drill attributes moves, delays and lost packets to each injected fault."""

from collections import Counter
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from hafw.base.human import make_epoch
from hafw.lab.checkers.overlap import DeadlineChange, Span
from hafw.lab.drills.faults import ActiveNode
from hafw.lab.drills.report import evaluate_drill
from hafw.lab.drills.steps import (
    NO_NODE,
    DrillStep,
    allowed_ms,
    cold_start_ns,
    expiry_outages,
    fault_windows,
    lost_only_during,
    packets_lost,
    released_lease_early,
    step_result,
)
from hafw.lab.probes.plan import Addresses, plan_probes
from hafw.lab.probes.record import FlowReport
from tests.support.drill_results import GOOD


def test_each_fault_has_the_time_until_the_next():
    assert fault_windows([10, 20], 35) == [(10, 20), (20, 35)]


def test_a_drill_that_came_to_no_fault_has_no_windows():
    assert fault_windows([], 35) == []


GW1, GW2 = ActiveNode("gw1", 7), ActiveNode("gw2", 8)
AGAIN = ActiveNode("gw1", 9)


def in_era(era, **counters):
    return ActiveNode("gw1", make_epoch(era, 1, 1), Counter(counters))


@pytest.mark.parametrize(
    ("takeover", "after", "taken_ns", "problem"),
    [
        ("never", GW1, None, ""),
        ("never", AGAIN, None, "gw1 lost its lease and took it again"),
        ("never", in_era(1, reclaims=1, takeovers=1), None, ""),
        ("never", in_era(0, reclaims=1, takeovers=1), None, "lost its lease"),
        ("never", in_era(1, takeovers=1), None, "lost its lease"),
        ("never", in_era(1, reclaims=1, takeovers=2), None, "lost its lease"),
        ("never", in_era(1, reclaims=1, takeovers=1, leases_lost=1), None, "lost its lease"),
        ("never", GW2, None, "the group left gw1"),
        # The group moved and returned between two polls, but the checker saw the other gate open.
        ("never", GW1, 40, "the group left gw1"),
        ("stays", AGAIN, None, ""),
        ("stays", in_era(1, reclaims=1, takeovers=1), None, ""),
        ("stays", in_era(1, takeovers=1, leases_lost=1), None, "lost its lease"),
        ("stays", GW2, 40, "the group left gw1"),
        ("must", GW2, 40, ""),
        ("anew", AGAIN, None, ""),
        ("anew", GW2, 40, ""),
        ("anew", GW1, None, "no node is ACTIVE in a new epoch"),
    ],
)
def test_what_moved_and_must_not(takeover, after, taken_ns, problem):
    step = DrillStep("a fault", 10, GW1, after, takeover)
    result = step_result(step, (10, 50), began_ns=0, taken_ns=taken_ns, outage_ms=1.0)
    assert bool(result.problem) == bool(problem)
    assert problem in result.problem


@pytest.mark.parametrize(
    ("takeover", "problems", "expected"),
    [("stays", [], True), ("stays", ["a flow was lost"], False), ("must", [], False)],
)
def test_a_new_epoch_hides_no_other_problem_of_its_step(takeover, problems, expected):
    step = DrillStep("a fault", 10, GW1, GW2, takeover, problems=problems)
    result = step_result(step, (10, 50), began_ns=0, taken_ns=40, outage_ms=1.0)
    assert result.only_lease_lost is expected


@pytest.mark.parametrize(
    ("takeover", "retaken"), [("stays", False), ("never", False), ("anew", True)]
)
def test_a_move_that_was_not_due_is_not_called_a_late_takeover(takeover, retaken):
    step = DrillStep("a fault", 0, GW1, AGAIN, takeover, within_ms=200, retaken=retaken)
    result = step_result(step, (0, 5 * 10**9), began_ns=0, taken_ns=3_697_000_000, outage_ms=168)
    (reason,) = evaluate_drill(replace(GOOD, steps=[result])).reasons
    assert "the group left gw1" in reason
    assert result.only_lease_lost


@pytest.mark.parametrize(("takeover", "commanded"), [("stays", False), ("must", True)])
def test_a_move_that_only_the_checker_saw_is_a_lost_lease(takeover, commanded):
    step = DrillStep("a fault", 10, GW1, GW1, takeover, commanded=commanded)
    assert step_result(step, (10, 50), began_ns=0, taken_ns=40, outage_ms=1.0).only_lease_lost


def test_only_an_expired_lease_is_an_outage_that_explains_lost_packets():
    renewed = [DeadlineChange(9, 10, 110, 110), DeadlineChange(29, 30, 130, 130)]
    successor = [DeadlineChange(0, 1, 0, 0), DeadlineChange(199, 200, 300, 300)]
    released = [*renewed, DeadlineChange(49, 50, 0, 130)]
    expired = [*renewed, DeadlineChange(179, 180, 0, 0)]
    assert expiry_outages([released, successor], 100) == []
    assert expiry_outages([expired, successor], 100) == [Span(30, 300)]


@pytest.mark.parametrize(
    ("lost", "missing_ns", "expected"),
    [(2, [20, 30], True), (2, [5, 30], False), (500, [20, 30], False)],
)
def test_an_outage_explains_only_the_packets_sent_during_it(lost, missing_ns, expected):
    flow = SimpleNamespace(sent=1000, exchanges=1000 - lost, missing_ns=missing_ns)
    assert lost_only_during(flow, [Span(10, 200_000_000)]) is expected
    assert not lost_only_during(flow, [])


def test_a_takeover_after_the_next_fault_is_that_ones():
    step = DrillStep("a fault", 10, GW1, GW1, "never", notes=["seen"])
    result = step_result(step, (10, 50), began_ns=0, taken_ns=60, outage_ms=1.0)
    assert (result.problem, result.takeover_ms, result.note) == ("", None, "seen")


def test_a_commanded_step_in_which_the_lease_ran_out_is_told():
    step = DrillStep("a move", 10, GW1, GW2, "must", commanded=True)
    results = [
        step_result(step, (10, 50), began_ns=0, taken_ns=40, outage_ms=1.0, given=given)
        for given in (True, False)
    ]
    assert [r.problem for r in results] == ["", "gw1 did not release its lease"]


def test_a_lease_is_given_up_if_the_gate_is_shut_before_its_deadline():
    held = [DeadlineChange(0, 1, 100, 100), DeadlineChange(20, 21, 120, 120)]
    assert not released_lease_early(held, 0)
    assert released_lease_early([*held, DeadlineChange(40, 41, 0, 120)], 30)
    assert not released_lease_early([*held, DeadlineChange(40, 41, 0, 120)], 41), (
        "that was before the fault"
    )
    assert not released_lease_early([*held, DeadlineChange(130, 131, 0, 0)], 30), (
        "it had run out by then"
    )


def test_how_long_packets_may_be_held_up():
    assert allowed_ms("never", None, 100, given=False) == 200
    assert allowed_ms("stays", None, 200, given=False) == 400
    assert allowed_ms("must", None, 100, given=False) == 400
    assert allowed_ms("anew", None, 100, given=False) == 400
    assert allowed_ms("must", None, 100, given=True) == 300
    assert allowed_ms("must", 10, 100, given=True) == 1000
    # The allowance for the machine's own jitter does not shrink with the lease.
    assert allowed_ms("never", None, 20, given=False) == 200


def test_only_a_cold_start_is_dark():
    cold = step_result(
        DrillStep("power", 0, NO_NODE, GW1, "must"), (0, 10**10), began_ns=0, taken_ns=4 * 10**9,
        outage_ms=0.0,
    )  # fmt: skip
    cut = step_result(
        DrillStep("cut", 0, GW1, GW2, "must"),
        (0, 10**10),
        began_ns=0,
        taken_ns=10**8,
        outage_ms=0.0,
    )
    assert cold_start_ns([cut]) == 0
    assert cold_start_ns([cut, cold]) == 4 * 10**9


def test_a_lost_packet_is_told_with_its_direction_and_its_moment():
    place = Addresses(4, "192.0.2.10", "198.51.100.10", "192.0.2.20", "198.51.100.254")
    plan = plan_probes((place,), octets_s=1)

    def report(flow, *, arrived, answered, missing):
        return FlowReport(
            flow=flow, state="open", error="", local=("", 0), remote=("", 0), opened_ns=1,
            exchanges=answered, octets=0, written=0, sent=1000, wrong=0, wrong_why="", last_ns=1,
            resolution_ns=1, gaps=[], arrived=arrived, missing_ns=missing,
        )  # fmt: skip

    well = {
        p.spec.flow: report(p.spec.flow, arrived=1000, answered=1000, missing=[]) for p in plan
    }
    steps = [DrillStep("move to gw2", 10_000_000, GW1, GW2, "must")]
    assert packets_lost(plan, well, steps) == []
    udp, icmp, tcp = (
        next(p.spec.flow for p in plan if p.spec.kind == kind)
        for kind in ("udp", "icmp", "tcp-echo")
    )
    ill = {
        **well,
        udp: report(udp, arrived=999, answered=997, missing=[2, 12_500_000, 13_000_000]),
        icmp: report(icmp, arrived=0, answered=998, missing=[8, 9]),
        tcp: report(tcp, arrived=0, answered=1, missing=[]),
    }
    assert packets_lost(plan, ill, steps) == [
        "snat udp IPv4: 3 of 1000 packets lost (1 requests, 2 answers); sent before anything was "
        "done, 2.5 ms after move to gw2, 3.0 ms after move to gw2",
        "snat icmp IPv4: 2 of 1000 packets lost; sent before anything was done",
    ]


@pytest.mark.parametrize(
    ("takeover_ms", "outage_ms", "passes"),
    [(130, 310, True), (130, 330, False), (210, 250, False)],
)
def test_the_first_step_bounds_the_outage_and_not_the_takeover(takeover_ms, outage_ms, passes):
    holders = ActiveNode("gw1", 1), ActiveNode("gw2", 2)
    step = DrillStep("small loss", 0, *holders, "must", within_ms=200, over_first_ms=100)
    result = step_result(
        step,
        (0, 10**9),
        began_ns=0,
        taken_ns=takeover_ms * 10**6,
        outage_ms=outage_ms,
        first_outage_ms=220,
    )
    assert evaluate_drill(replace(GOOD, steps=[result], agent_late_ms=0)).passed == passes
