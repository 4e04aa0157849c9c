"""Test that `hafwctl setup` starts hafwd through systemd, or prints the command to run."""

import os
import socket
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from hafw.base.errors import RefusedError, StateError
from hafw.cli import setup_start
from hafw.cli.main import cli
from hafw.cli.setup_start import start_hafwd, try_move
from hafw.config.load import load_cluster
from tests.support.node_facts import ROOT


@pytest.fixture
def systemctl(tmp_path, monkeypatch):
    """Install a fake systemctl that logs its arguments and fails the verbs in `refuses`."""
    for root in ("RUN", "LIB", "ETC"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root.lower()))
    program, asked = tmp_path / "systemctl", tmp_path / "asked"
    program.write_text(
        f'#!/bin/sh\necho "$*" >> {asked}\n'
        f'case " $(cat {tmp_path}/refuses 2>/dev/null) " in *" $1 "*) echo no >&2; exit 1;; esac\n'
    )
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(setup_start, "_BOOTED", tmp_path)
    monkeypatch.setattr(setup_start, "_DEFAULTS", tmp_path / "default")
    return asked


def test_it_is_enabled_and_started_under_the_nodes_name(systemctl, tmp_path):
    (tmp_path / "default").write_text("# mine\nHAFW_NODE=old\nOTHER=1\n")
    said: list[str] = []
    start_hafwd("no-host-has-this-name", said.append)
    assert systemctl.read_text().splitlines() == [
        "cat hafwd.service",
        "enable hafwd.service",
        "start --no-block hafwd.service",
    ]
    assert (tmp_path / "default").read_text() == (
        "# mine\nOTHER=1\nHAFW_NODE=no-host-has-this-name\n"
    )
    assert said == ["hafwd is started, now and at each boot (systemctl status hafwd)"]


def test_the_hosts_own_name_needs_no_line(systemctl, tmp_path, monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "gw1")
    start_hafwd("gw1", lambda _: None)
    assert not (tmp_path / "default").exists()


def test_without_a_unit_it_says_the_command(systemctl, tmp_path):
    (tmp_path / "refuses").write_text("cat")
    said: list[str] = []
    start_hafwd("gw1", said.append)
    assert said[0].startswith("start hafwd here: ")
    assert said[0].endswith(f"hafwd --node gw1 --config {tmp_path}/etc/cluster.yaml")


def test_an_ordinary_user_is_told_to_start_its_own_installation(systemctl, tmp_path, monkeypatch):
    (tmp_path / "hafwd").touch(0o755)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    said = []
    start_hafwd("wit", said.append)
    assert said[0].startswith(f"start hafwd here: {Path(sys.executable).with_name('hafwd')} ")
    assert not systemctl.exists()


def test_join_names_the_directories_that_a_user_lacks(systemctl, tmp_path, monkeypatch):
    (tmp_path / "run").mkdir()
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    result = CliRunner().invoke(cli, ["setup", "join"])
    assert isinstance(result.exception, RefusedError)
    assert f"uid 1000 cannot write to {tmp_path}/etc, {tmp_path}/lib: " in str(result.exception)


def test_what_systemd_refuses_is_an_error(systemctl, tmp_path):
    (tmp_path / "refuses").write_text("enable")
    with pytest.raises(StateError, match=r"systemctl enable hafwd\.service: no"):
        start_hafwd("gw1", lambda _: None)


def test_a_move_that_is_refused_while_something_still_begins_is_tried_again(monkeypatch):
    class Scope:
        config_file = ROOT / "hafw/lab/cluster.yaml"

        def config(self):
            return load_cluster(self.config_file)

    moves: list[str] = []

    class Context:
        def invoke(self, _command, *, target, **_):
            moves.append(target)
            if len(moves) < 3:
                raise RefusedError("the holder's own syncd is not ready")

    monkeypatch.setattr(setup_start, "find_scope", lambda *_: Scope())
    row = {"group": "main", "node": "gw1", "role": "ACTIVE", "gate": "open", "holder": "gw1"}
    monkeypatch.setattr(setup_start, "collect", lambda _: {"groups": [row]})
    monkeypatch.setattr(setup_start, "wait_until_healthy", lambda *_: None)
    monkeypatch.setattr(setup_start, "POLL_S", 0.0)
    try_move(Context(), "gw1", ask=False)
    assert moves == ["gw2", "gw2", "gw2"]
