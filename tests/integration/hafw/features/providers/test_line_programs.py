"""Test how a line's programs are started, held and killed, with a stand-in for pppd."""

import asyncio

import pytest

from hafw.features.providers import programs
from hafw.features.providers.clients import KeptProgram
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.quick]


@pytest.fixture
def kept(tmp_path, monkeypatch):
    """A program that appends its configuration to the file `dialled`, and then stays."""
    script = tmp_path / "stand-in"
    script.write_text(f'#!/bin/sh\ncat "$2" >>{tmp_path}/dialled\nexec sleep 60\n')
    script.chmod(0o755)
    monkeypatch.setattr(programs, "_find", lambda _: str(script))
    monkeypatch.setattr(programs, "has_systemd", lambda: False)
    made = KeptProgram(programs.LineProgram(tmp_path, "pppd"), lambda: None)
    yield made
    made.stop()


def test_a_held_program_runs_only_after_a_takeover_and_ends_with_the_role(kept, tmp_path):
    dialled = tmp_path / "dialled"
    program = kept.program

    def is_waiting(configuration):
        asyncio.run(kept.hold(configuration, "ppp-dsl"))
        is_current = program.configuration() == configuration
        return is_current and program.is_held() and program.is_running() and program.has_begun()

    def has_dialled():
        asyncio.run(kept.keep("first", "ppp-dsl"))
        return dialled.exists() and dialled.read_text()

    wait_for("the unit waits", lambda: is_waiting("first"))
    unit = (tmp_path / "pppd.pid").read_text()
    assert not dialled.exists()
    assert wait_for("the program runs", has_dialled) == "first"
    assert (tmp_path / "pppd.pid").read_text() == unit

    wait_for("the unit waits again", lambda: is_waiting("first"))
    assert (tmp_path / "pppd.pid").read_text() != unit
    assert dialled.read_text() == "first"


def test_a_session_outlasts_a_move_of_the_hook_but_no_other_change(kept, tmp_path):
    dialled = tmp_path / "dialled"

    def count_sessions(configuration):
        asyncio.run(kept.keep(configuration, "ppp-dsl"))
        return dialled.exists() and dialled.read_text().count("user")

    wait_for("a session", lambda: count_sessions("user a\nip-up-script /old\n"))
    is_restarting = asyncio.run(kept.keep("user a\nip-up-script /new\n", "ppp-dsl"))
    assert not is_restarting
    assert "/old" in kept.program.configuration()
    wait_for("another session", lambda: count_sessions("user b\nip-up-script /new\n") == 2)


@pytest.mark.parametrize(
    ("ending", "dials"),
    [("exit 8", 6), ("exit 19", 1), ("sleep 2; exit 8", 1)],
    ids=["session-refused", "login-refused", "unanswered"],
)
def test_a_takeover_repeats_only_a_dial_that_was_refused_a_session(kept, tmp_path, ending, dials):
    (tmp_path / "stand-in").write_text(f"#!/bin/sh\necho >>{tmp_path}/dialled\n{ending}\n")
    asyncio.run(kept.hold("first", "ppp-dsl"))
    wait_for("the unit is released", kept.program.release)
    assert wait_for("the unit ends", kept.program.take_exit_code) == int(ending.split()[-1])
    assert (tmp_path / "dialled").read_text().count("\n") == dials
