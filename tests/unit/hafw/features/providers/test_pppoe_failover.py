"""Test when a PPPoE line counts as silent or dials again, and what `timers` says about it."""

import asyncio

import pytest
from click.testing import CliRunner

from hafw.base.paths import NodePaths
from hafw.cli.main import cli
from hafw.features.providers import line as line_module
from hafw.features.providers import wire
from hafw.features.providers.facts import Fact
from hafw.features.providers.programs import LineProgram
from tests.support.checks import with_providers


@pytest.fixture
def line(tmp_path, monkeypatch):
    """The line of an ACTIVE gateway, whose programs never start."""
    for root in ("RUN", "LIB"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root))
    monkeypatch.setattr(line_module, "has_carrier", lambda _interface: True)
    monkeypatch.setattr(LineProgram, "start", lambda *_: asyncio.sleep(0))
    made = line_module.Line(with_providers(), NodePaths("gw1"), "dsl", lambda _: b"password")
    made.follow_role(1)
    return made


@pytest.mark.parametrize(
    ("case", "is_restarted"),
    [
        ("news", True),
        ("healed", True),
        ("already ended", False),
        ("own", False),
        ("connected", False),
    ],
)
def test_a_dial_begins_again_when_a_peers_session_becomes_known(
    line, monkeypatch, case, is_restarted
):
    concentrator = "02:00:00:00:00:01"
    theirs = Fact("gw2", 1, 1, "7", concentrator)
    monkeypatch.setattr(wire, "end_session", lambda *_: None)
    if case in ("already ended", "healed"):
        line.facts["session"] = theirs
    asyncio.run(line.clients.dial())
    line.facts["session"] = theirs
    monkeypatch.setattr(wire, "read_session", lambda _interface: (8, concentrator))
    if case == "healed":
        line.clients.on_peer_returned()
    if case == "own":
        line.learn()
    if case != "connected":
        monkeypatch.setattr(wire, "read_session", lambda _interface: None)
    killed = []
    monkeypatch.setattr(LineProgram, "is_running", lambda _program: True)
    monkeypatch.setattr(LineProgram, "kill", lambda program: killed.append(program.name))
    asyncio.run(line.clients.dial())
    assert killed == (["pppd"] if is_restarted else [])


@pytest.mark.parametrize(
    ("exit_code", "is_silent"),
    [(15, True), (8, True), (16, False), (19, False), (None, False)],
    ids=["echo-requests", "discovery", "hangup", "login", "first-dial"],
)
def test_a_line_is_silent_as_soon_as_pppd_has_waited_in_vain(
    line, monkeypatch, exit_code, is_silent
):
    monkeypatch.setattr(LineProgram, "take_exit_code", lambda _program: exit_code)
    asyncio.run(line.clients.dial())
    line.update(None, [], [])
    assert ("provider_silent" in [row.code for row in line.conditions()]) == is_silent


@pytest.mark.parametrize(("name", "has_dial"), [("dsl", True), ("cable", False)])
def test_timers_says_that_the_dial_comes_on_top(monkeypatch, name, has_dial):
    config = with_providers([name])
    monkeypatch.setattr("hafw.config.load.load_installed_cluster", lambda _file: config)
    shown = CliRunner().invoke(cli, ["timers", "cluster.yaml"], catch_exceptions=False)
    assert ("to dial" in shown.stdout) == has_dial
