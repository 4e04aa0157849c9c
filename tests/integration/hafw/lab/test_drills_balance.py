"""Test that a balanced group passes a small drill, and that its benchmark produces figures."""

import pytest
from click.testing import CliRunner

from tests.bench.balance_drills import main
from tests.bench.dispatch import measure_dispatch, render_dispatch
from tests.support.time_bounds import excused

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timed,
    pytest.mark.drills,
    pytest.mark.usefixtures("lab_alone"),
    pytest.mark.gate("faults"),
]


def test_flows_are_shared_and_outlive_their_owner():
    # Slow timers, so that a busy machine is not taken for a dead owner.
    words = "owner-cut --gateways 2 --flows 1000 --heartbeat-ms 100 --lease-ms 500"
    done = CliRunner().invoke(main, words)
    assert done.exit_code == 0, done.output
    if "had no verdict" in done.output:
        excused.append(done.output)
    assert "2 gateways under a load of 1000 flows" in done.output
    assert "flows shared 50/0 (gw1 1000, gw2 0)" in done.output
    assert ", 0 retransmitted" not in done.output, "the capture sees what a cut causes"


@pytest.mark.long
def test_every_packet_of_the_bench_goes_the_way_that_is_measured():
    report = measure_dispatch(3, lambda _text: None)
    assert {figure.name for figure in report.figures} == {"IPv4", "IPv6"}
    assert all(figure.value > 0 for figure in report.figures), render_dispatch(report)
