"""Compare gateways with and without the fast path, on named and on drawn machines."""

import re
from random import Random

import pytest

from tests.support.fast_path_comparison import Allowed, Comparison
from tests.support.fast_path_machines import PARTS, drawn_machine, kernel_has
from tests.support.frame_gateway import frame_gateway
from tests.support.paths import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.system]


@pytest.fixture(scope="module")
def comparison(tmp_path_factory):
    directory = tmp_path_factory.mktemp("gateways")
    with (
        frame_gateway(directory, 0, fast=True) as fast,
        frame_gateway(directory, 1, fast=False) as slow,
    ):
        yield Comparison(fast, slow)


@pytest.mark.parametrize("name", PARTS)
def test_machine(comparison, name):
    if not kernel_has(PARTS[name].needs):
        pytest.skip(f"this kernel lacks {PARTS[name].needs}; `make vm-fast-path` runs the case")
    comparison.compare_machine([PARTS[name]], Random(name))


@pytest.mark.gate("traffic")
@pytest.mark.parametrize(
    "seeds", [range(12), pytest.param(range(12, 120), marks=pytest.mark.long)]
)
def test_drawn_machines(comparison, seeds):
    went_fast = set()
    for seed in seeds:
        rng = Random(seed)
        parts = drawn_machine(rng)
        try:
            went_fast.add(comparison.compare_machine(parts, rng))
        except AssertionError as error:
            error.add_note("\n".join([f"seed {seed}:", *(part.script for part in parts)]))
            raise
    assert went_fast == {False, True}


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize("octets", [50 << 20, 3 << 30])
def test_resets(comparison, version, octets):
    comparison.compare_resets(version, octets, Random(version + octets))


def test_the_allowed_differences_are_those_of_the_manual():
    section = (ROOT / "docs/operating/fast-path.md").read_text().partition("## What changes")[2]
    assert re.findall(r"(?m)^\| (.+?) \|", section)[2:] == [row.value for row in Allowed]
