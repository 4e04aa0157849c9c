"""Test that every figure of `make bench-forward` is plausible."""

import pytest

from hafw.base.errors import StateError
from tests.bench import forward
from tests.bench.forward import measure_forward, render_forward

pytestmark = [pytest.mark.integration, pytest.mark.gate("lab")]


def test_every_figure_is_produced_and_could_be_true():
    report = measure_forward(9, lambda _text: None, segments=(2, 3))
    text = render_forward(report)
    assert [(figure.name, figure.system) for figure in report.figures] == [
        (family, f"hafw, {count} segments") for count in (2, 3) for family in ("IPv4", "IPv6")
    ]
    for figure in report.figures:
        assert figure.floor
        assert figure.value > 0, text
        assert f"{figure.ratio:.2f}" in text
    compared = report.baselines[forward.EQUIVALENT]
    assert [figure.system for figure in compared[:2]] == [forward.PLAIN] * 2
    assert [figure.value for figure in compared[2:]] == [figure.value for figure in report.figures]
    assert compared[2].floor != report.figures[0].floor
    assert bool(report.notes) != (forward.FLOWTABLE in report.baselines)


@pytest.mark.system
def test_strict_conntrack_passes_every_kind_of_traffic_also_after_a_new_start(monkeypatch):
    monkeypatch.setattr(forward, "ROUNDS_PER_TABLE", 2)
    workloads = ("tcp", "thin", "web", "handshakes")
    report = measure_forward(3, lambda _text: None, (2,), workloads)
    names = [f"IPv{family} {workload}" for workload in workloads for family in (4, 6)]
    assert [figure.name for figure in report.figures] == names


@pytest.mark.system
def test_one_gateway_uses_its_fast_path_and_the_other_does_not(monkeypatch):
    counts, close = [], forward.ForwardingTestbed.close

    def count_and_close(testbed):
        if testbed.fast_path is not None:
            counts.append(testbed.fast_path.programs.packets()[0])
        close(testbed)

    monkeypatch.setattr(forward.ForwardingTestbed, "close", count_and_close)
    report = measure_forward(2, lambda _text: None, (), ("udp", "tcp"), fast_path=True)
    assert {figure.system for figure in report.figures} == set(forward.FAST_AIMS)
    assert sorted(counts) == [0, 2 * 4 * (forward.WARM_UP_PACKETS + forward.BURST_PACKETS)]


def test_a_gateway_that_does_not_translate_gets_no_figure(monkeypatch):
    monkeypatch.setattr(forward, "plain_rules", lambda: "table inet empty\n")
    with pytest.raises(StateError, match="plain nft lost"):
        measure_forward(1, lambda _text: None, (2,))


def test_neither_a_change_of_speed_nor_one_lucky_round_moves_the_ratio():
    own, plain = [1200, 2600, 1400, 2800, 4500], [1000, 2000, 400, 2000, 3000]
    cost = forward.workload_figure("tcp", 4, "hafw", own, plain)
    assert (cost.ratio, *cost.quartiles) == pytest.approx((1.4, 1.3, 1.5))
    rate = forward.workload_figure("handshakes", 4, "hafw", own, plain)
    assert (rate.value, rate.ratio) == pytest.approx((1e9 / 7800, 1 / 1.4))
    assert rate.quartiles == pytest.approx((1 / 1.5, 1 / 1.3))
