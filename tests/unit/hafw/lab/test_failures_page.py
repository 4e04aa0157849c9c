"""Test that docs/internals/outages.md has a matching row with figures for every drill."""

import msgspec

from docs.generate.outages import HEAD, table_lines
from hafw.lab.checkers.overlap import FrameVerdict
from hafw.lab.drills.catalogue import rows
from hafw.lab.drills.report import title_of
from tests.support.drill_results import FRAMES, GATE, GOOD, PROBE, STEP
from tests.support.paths import ROOT

PAGE = ROOT / "docs" / "internals" / "outages.md"


def cells(line):
    return [cell.strip() for cell in line.strip().strip("|").split("|")]


def table_of(page):
    lines = page.splitlines()
    start = lines.index(next(line for line in lines if cells(line) == list(HEAD)))
    found = []
    for line in lines[start:]:
        if not line.startswith("|"):
            break
        found.append(cells(line))
    return found


def test_the_page_has_every_row_in_the_drills_words_with_figures():
    shown = table_of(PAGE.read_text())[2:]
    expected = [cells(line) for line in table_lines([])[2:]]
    assert [row[:2] for row in shown] == [row[:2] for row in expected]
    figures = [row[2] for row, (*_, empty) in zip(shown, expected, strict=True) if empty == "-"]
    assert len(figures) == len(rows())
    for words in figures:
        assert any(char.isdigit() for char in words), words
        assert "lost" not in words, "the page says that no row lost a flow"
        assert "two ACTIVE" not in words, "the page says that no row had two ACTIVE nodes"


def test_every_row_is_below_its_outcome():
    outcomes = {(drill.name, row.variant): row.outcome for drill, row in rows()}
    outcome, seen = "", 0
    for title, _, figures in map(cells, table_lines([])[2:]):
        if figures:
            name, _, variant = title.strip("`").partition(" ")
            assert outcomes[name, variant.strip("()")] == outcome
            seen += 1
        else:
            outcome = title.strip("*")
    assert seen == len(outcomes)


def test_no_two_rows_are_the_same():
    titles = [(drill.name, row.variant) for drill, row in rows()]
    assert len(set(titles)) == len(titles)
    for drill, _ in rows():
        assert (drill.variants == ("",)) == ("" in drill.variants)


def test_figures_are_the_median_and_worst_of_the_runs_and_nothing_is_hidden():
    slow = msgspec.structs.replace(STEP, outage_ms=150.0)
    gate = msgspec.structs.replace(GATE, dual_ms=3.0)
    frames: FrameVerdict = msgspec.structs.replace(FRAMES, dual_ms=2.0)
    bad = msgspec.structs.replace(
        GOOD, steps=[STEP, slow], gate=gate, frames=frames,
        probes=[PROBE, msgspec.structs.replace(PROBE, lost="gone")],
    )  # fmt: skip
    name = title_of(GOOD.drill, GOOD.variant)
    (line,) = [cells(line) for line in table_lines([GOOD, bad, GOOD]) if f"`{name}`" in line]
    assert line[2] == (
        "98, at most 150; 3 runs; flows lost: 1; "
        "two ACTIVE nodes for 3 ms by the gates, 2 by frames"
    )
    assert cells(table_lines([GOOD])[3])[2] == "98"


def test_a_cold_start_shows_the_time_to_the_first_active_node():
    step = msgspec.structs.replace(
        STEP, holder_before="no node", takeover_ms=9216.0, outage_ms=0.0
    )
    cold = msgspec.structs.replace(GOOD, drill="cold-start", variant="", steps=[step])
    (line,) = [line for line in table_lines([cold]) if "cold-start" in line]
    assert "first ACTIVE after 9216" in line
