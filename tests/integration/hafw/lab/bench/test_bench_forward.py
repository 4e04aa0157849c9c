"""Test that every figure of `hafwctl drill bench-forward` is plausible."""

import pytest

from hafw.lab.bench.forward import measure_forward, render_forward

pytestmark = pytest.mark.integration


def test_every_figure_is_produced_and_could_be_true():
    report = measure_forward(1, lambda _text: None, segments=(2, 3))
    text = render_forward(report)
    assert [(figure.name, figure.system) for figure in report.figures] == [
        (family, f"hafw, {count} segments") for count in (2, 3) for family in ("IPv4", "IPv6")
    ]
    for figure in report.figures:
        assert figure.floor
        assert figure.value > 0, text
        assert f"{figure.ratio:.2f}" in text
