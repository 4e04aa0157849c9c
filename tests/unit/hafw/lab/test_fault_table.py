"""Test that each drill in the fault table fails when the property it checks is violated."""

import re

import msgspec
import pytest

from hafw.base.human import make_epoch
from hafw.lab.drills.catalogue import rows
from hafw.lab.drills.faults import ActiveNode
from hafw.lab.drills.report import evaluate_drill
from hafw.lab.drills.steps import UPSTREAM_T, DrillStep, allowed_ms, step_result
from tests.support.drill_results import GOOD

LEASE_MS = 100
OLD, NEW, ANEW = make_epoch(1, 1, 1), make_epoch(1, 2, 2), make_epoch(2, 1, 1)
KEPT, TAKEN, RENEWED = ActiveNode("gw1", OLD), ActiveNode("gw2", NEW), ActiveNode("gw1", ANEW)


def verdict(
    takeover, after, taken_ms, outage_ms, *,
    given = None, leases = None
):  # fmt: skip
    """Return the verdict on a drill with one fault.

    If `given` is not None, the step requires a release, and `given` says whether it happened.
    """
    commanded = given is not None
    step = DrillStep("a fault", 0, KEPT, after, takeover, commanded=commanded)
    step.within_ms = allowed_ms(takeover, leases, LEASE_MS, given=commanded)
    taken_ns = None if taken_ms is None else int(taken_ms * 1e6)
    found = step_result(
        step, (0, 20_000_000_000), began_ns=0, taken_ns=taken_ns, outage_ms=outage_ms,
        given=bool(given),
    )  # fmt: skip
    return evaluate_drill(msgspec.structs.replace(GOOD, steps=[found], agent_late_ms=5.0))


def test_rows_pass_with_the_worst_that_was_seen_of_them():
    for good in (
        verdict("never", KEPT, None, 27.0),
        verdict("stays", RENEWED, None, 27.0),
        verdict("must", TAKEN, 104.0, 104.0),
        verdict("must", TAKEN, 179.0, 179.0),
        verdict("anew", TAKEN, 51.0, 51.0),
        verdict("anew", RENEWED, None, 51.0),
        verdict("must", TAKEN, 11.0, 74.0, given=True),
        verdict("must", TAKEN, 970.0, 970.0, given=True, leases=UPSTREAM_T),
    ):
        assert good.reasons == []


@pytest.mark.parametrize(
    ("found", "words"),
    [
        # "Nothing moves": no packet may be delayed.
        (verdict("never", KEPT, None, 9000.0), "interrupted for 9000 ms"),
        (verdict("never", KEPT, None, 1000.0), "interrupted for 1000 ms"),
        (verdict("never", RENEWED, None, 5.0), "lost its lease and took it again"),
        (verdict("never", TAKEN, 90.0, 5.0), "left gw1"),
        # "Takeover", when the lease has run out.
        (verdict("must", TAKEN, 9000.0, 9500.0), "interrupted for 9500 ms"),
        (verdict("must", TAKEN, 500.0, 13.0), "the takeover came after 500 ms"),
        (verdict("must", TAKEN, 500.0, 500.0), "interrupted for 500 ms"),
        # "Takeover at once": the lease must be released instead of expiring.
        (verdict("must", TAKEN, 5000.0, 5000.0, given=True), "interrupted for 5000 ms"),
        (verdict("must", TAKEN, 90.0, 90.0, given=False), "did not release its lease"),
        # The ACTIVE node's hafw-leased was killed: a new epoch must begin in time.
        (verdict("anew", KEPT, None, 5.0), "no node is ACTIVE in a new epoch"),
        (verdict("anew", RENEWED, None, 2500.0), "interrupted for 2500 ms"),
        # Its hafw-syncd or another node's hafw-leased was killed: nothing moves or is delayed.
        (verdict("stays", TAKEN, 3100.0, 100.0), "the group left gw1"),
        (verdict("stays", RENEWED, None, 1000.0), "interrupted for 1000 ms"),
    ],
)
def test_a_row_fails_without_its_property(found, words):
    assert not found.passed
    assert any(words in reason for reason in found.reasons), found.reasons


def test_each_row_says_for_how_many_leases_packets_may_be_held_up():
    silent = [
        (drill.name, row.variant)
        for drill, row in rows()
        if not re.search(r"\b\d+ T\b", row.outcome)
    ]
    assert silent == [("cold-start", "")], "there, nobody is ACTIVE before it"
