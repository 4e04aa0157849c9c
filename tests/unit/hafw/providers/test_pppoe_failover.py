"""Test when a PPPoE line counts as silent, and what `timers` says about its failover."""

import asyncio

import pytest
from click.testing import CliRunner

from hafw.cli.main import cli
from hafw.node.providers import line as line_module
from hafw.paths import NodePaths
from hafw.providers.programs import LineProgram
from tests.support.checks import with_providers


@pytest.mark.parametrize(
    ("exit_code", "is_silent"),
    [(15, True), (8, True), (16, False), (19, False), (None, False)],
    ids=["echo-requests", "discovery", "hangup", "login", "first-dial"],
)
def test_a_line_is_silent_as_soon_as_pppd_has_waited_in_vain(
    tmp_path, monkeypatch, exit_code, is_silent
):
    for root in ("RUN", "LIB"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root))
    monkeypatch.setattr(line_module, "has_carrier", lambda _interface: True)
    monkeypatch.setattr(LineProgram, "take_exit_code", lambda _program: exit_code)
    monkeypatch.setattr(LineProgram, "start", lambda *_: asyncio.sleep(0))
    line = line_module.Line(with_providers(), NodePaths("gw1"), "dsl", lambda _: b"password")
    line.follow_role(1)
    asyncio.run(line.clients.dial())
    line.update(None, [], [])
    assert ("provider_silent" in [row.code for row in line.conditions()]) == is_silent


@pytest.mark.parametrize(("name", "has_dial"), [("dsl", True), ("cable", False)])
def test_timers_says_that_the_dial_comes_on_top(monkeypatch, name, has_dial):
    config = with_providers([name])
    monkeypatch.setattr("hafw.config.load.load_installed_cluster", lambda _file: config)
    shown = CliRunner().invoke(cli, ["timers", "cluster.yaml"], catch_exceptions=False)
    assert ("to dial" in shown.stdout) == has_dial
