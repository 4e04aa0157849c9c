"""Test the renderer's table, TSV and JSON output."""

import json

import click
import pytest

from hafw.cli.show.render import render, render_tables
from hafw.cli.status import _sections
from hafw.cli.timers import _pretty, timers_document
from tests.support.node_facts import CONFIG, document, healthy

ROWS = [
    {"node": "gw1", "up": True, "rtt": 0.25, "vips": ["a", "b"], "reason": None},
    {"node": "gw2", "up": False, "rtt": 12.0, "vips": [], "reason": "tab\there\nand line"},
]


def test_json_is_the_rows():
    assert json.loads(render(ROWS, "json")) == ROWS


def test_tsv_has_a_header_and_one_line_a_row_whatever_is_inside():
    lines = render(ROWS, "tsv").splitlines()
    assert lines == [
        "node\tup\trtt\tvips\treason",
        "gw1\tyes\t0.25\ta,b\t-",
        "gw2\tno\t12\t-\ttab here; and line",
    ]


def test_pretty_aligns_columns_without_a_terminal():
    assert render(ROWS, "pretty", columns=["node", "up"], title="nodes") == (
        "NODES\nnode  up\ngw1   yes\ngw2   no\n"
    )


def test_columns_choose_and_order():
    assert render(ROWS, "tsv", columns=["up", "node"]).splitlines()[1] == "yes\tgw1"


@pytest.mark.parametrize("fmt", ["pretty", "tsv"])
def test_no_rows_are_no_error(fmt):
    assert render([], fmt) == "\n"


def test_tables_in_tsv_name_their_table_first():
    text = render_tables({"nodes": [{"node": "gw1", "up": True}], "empty": []}, "tsv")
    assert text == "nodes\tnode=gw1\tup=yes\n"


def test_tables_in_json_are_an_object():
    tables = {"nodes": [{"node": "gw1"}], "empty": []}
    assert json.loads(render_tables(tables, "json")) == tables


@pytest.fixture
def on_terminal(monkeypatch):
    """Return a function that renders rows for a terminal of 80 columns, as lines."""

    def lines(rows):
        monkeypatch.setenv("COLUMNS", "80")
        monkeypatch.setattr("sys.stdout.isatty", lambda: True)
        return click.unstyle(render(rows, "pretty")).splitlines()

    return lines


def test_a_wide_table_is_turned_so_that_values_stay_aligned(on_terminal):
    rows = [{"node": name} | {f"counter_{n}": n for n in range(9)} for name in ("gw1", "gw2")]
    assert on_terminal(rows) == [
        "node       gw1  gw2",
        *(f"counter {n}  {n}    {n}" for n in range(9)),
    ]


def test_rows_that_do_not_fit_side_by_side_follow_each_other(on_terminal):
    rows = [{"node": name, "hash": "f" * 64, "why": "word " * 20} for name in ("gw1", "gw2")]
    lines = on_terminal(rows)
    assert [line[:4] for line in lines[:6]] == ["node", "hash", "why ", "    ", "", "node"]
    assert max(map(len, lines)) <= 80


def test_every_table_of_the_status_fits_80_columns(on_terminal):
    status = document(healthy())
    for title, rows in [*_sections(status), ("policy show", status["policy"])]:
        assert all(len(line) <= 80 for line in on_terminal(rows)), title


def test_the_timers_fit_80_columns(on_terminal):
    on_terminal(ROWS)
    text = click.unstyle(_pretty(timers_document(CONFIG, document(healthy()))))
    assert max(map(len, text.splitlines())) <= 80
