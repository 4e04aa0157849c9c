"""What a planned move prints while it waits for routers or a cloud."""

import sys
from unittest.mock import Mock

import pytest

from hafw.cli import arrival, progress


@pytest.fixture(autouse=True)
def no_status(monkeypatch):
    monkeypatch.setattr("hafw.cli.status.collect", Mock())
    monkeypatch.setattr(arrival, "POLL_S", 0.01)


@pytest.mark.parametrize("is_terminal", [False, True])
@pytest.mark.parametrize(
    ("problems", "seconds"),
    [([""], [0]), (["late", "late", ""], [0, 1, 2]), (["late", "late"], [0, 1, 11])],
)
def test_a_short_wait_prints_nothing(monkeypatch, capsys, problems, seconds, is_terminal):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    monkeypatch.setattr(arrival, "time", Mock(monotonic=Mock(side_effect=seconds)))
    assert arrival.lasting_problem(Mock(), Mock(side_effect=problems), 10) == problems[-1]
    assert capsys.readouterr().err == ""


def test_a_long_wait_shows_its_reason_on_a_terminal_and_erases_it(monkeypatch, capsys):
    shown = []

    def find(_status):
        shown.append(capsys.readouterr().err)
        return "" if "because late" in shown[-1] else "late"

    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setattr(progress, "PATIENCE_S", 0.05)
    assert arrival.lasting_problem(Mock(), find, 30) == ""
    assert capsys.readouterr().err.endswith("\r\x1b[K")
