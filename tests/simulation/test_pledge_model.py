"""Check the rules for pledged votes exhaustively, with the model checker spin."""

import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.system

MODEL = Path(__file__).with_name("pledges.pml")
MISTAKES = {
    1: "a pledged voter grants to others",
    2: "a pledged voter elects itself without its gateway",
    3: "a pledge is shown but not stored",
    4: "a pledge is shown while an earlier grant runs",
    5: "a pledge of an ended term counts",
    6: "a voter takes its vote back unasked",
    7: "a term is shown but not stored",
    8: "a term is shown while a lease held alone runs",
    9: "a gateway goes back to a pledge after it has shown the next term",
    10: "a term is shown while a pending write replaces it by the earlier one",
}


def search(directory, *, terms, mistake=0):
    """Search all states of the model, and return spin's report."""
    commands = (
        ["spin", f"-DMISTAKE={mistake}", f"-DTERMS={terms}", "-a", MODEL],
        ["cc", "-w", f"-O{int(terms > 1)}", "-DSAFETY", "-DBFS", "-DNOREDUCE", "-opan", "pan.c"],
        ["./pan", "-w22"],
    )
    for command in commands:
        result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=True)
    return result.stdout


@pytest.mark.parametrize("terms", [1, pytest.param(2, marks=pytest.mark.long)])
def test_two_gateways_never_hold_the_lease_at_once(tmp_path, terms):
    report = search(tmp_path, terms=terms)
    assert "errors: 0" in report
    assert "Search not completed" not in report
    assert "too small" not in report


@pytest.mark.parametrize("mistake", MISTAKES, ids=MISTAKES.values())
def test_a_planted_mistake_causes_a_split_brain(tmp_path, mistake):
    assert "assertion violated 0" in search(tmp_path, terms=1, mistake=mistake)
