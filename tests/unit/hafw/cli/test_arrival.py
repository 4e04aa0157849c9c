"""What a planned move prints while it waits for routers or a cloud."""

from unittest.mock import Mock

import pytest

from hafw.cli import arrival


@pytest.mark.parametrize(
    ("problems", "seconds", "printed"),
    [
        ([""], [0], ""),
        (["late", "late", ""], [0, 1, 2], "waiting: late\ndone waiting: this is resolved\n"),
        (["late", "late"], [0, 1, 11], "waiting: late\n"),
    ],
)
def test_a_successful_wait_does_not_end_with_the_problem(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    problems: list[str],
    seconds: list[int],
    printed: str,
) -> None:
    monkeypatch.setattr("hafw.cli.status.collect", Mock())
    monkeypatch.setattr(arrival, "time", Mock(monotonic=Mock(side_effect=seconds)))

    assert arrival.lasting_problem(Mock(), Mock(side_effect=problems), 10) == problems[-1]
    assert capsys.readouterr().err == printed
