"""Test that every command of hafwctl keeps the promises of docs/operating/scripting.md.

A new command fails here until it is entered in one of the three tables.
"""

import json

import click
import pytest
from click.testing import CliRunner

from docs.generate.commands import commands
from hafw.cli.main import cli
from hafw.cli.show.outcome import note_format
from hafw.runtime.clients import raft as raft_client

READS = {
    "config diff", "config history", "vpn list",
    "api audit", "api certificate", "api token list",
    "check", "cluster groups", "cluster history", "cluster members",
    "conntrack events", "conntrack list", "drill list", "drill schedule list",
    "explain", "flows", "key show", "policy show", "set list", "host list",
    "status", "sync status", "sync verify", "timers", "trace", "watch", "log", "notify test",
    # These write only the files that the operator names, and no daemon reads them.
    "import", "policy import", "backup",
}  # fmt: skip
"""The commands that change nothing. They take `format_option` or `json_option`."""
CHANGES = {
    "config apply", "config confirm", "config edit", "config rollback", "config show",
    "config acknowledge", "vpn add", "vpn remove",
    "api token add", "api token revoke",
    "conntrack delete", "doctor",
    "drill schedule add", "drill schedule cancel", "drill schedule dismiss",
    "group force-active", "group move",
    "group order", "group preempt", "group weights", "key init", "key rotate",
    "node drain", "node remove", "node maintenance", "node online", "node undamp",
    "host name", "host reserve", "host forget", "host block", "host unblock",
    "set add", "set del",
    "set refresh", "set replace", "sync resync",
    "cluster restart", "node add", "node replace", "node run-alone", "restore",
    "cluster upgrade", "cluster allow-upgrades",
}  # fmt: skip
"""The commands that can change something. They use `hafw.cli.show.outcome.changing`."""
EXEMPT = {
    "top": "an interactive screen",
    "setup": "a dialogue between an operator and several machines",
    "setup join": "the other end of that dialogue",
    "setup pack": "its output is a file format",
    "metrics *": "their output is a file format of Prometheus or Grafana",
    "lab *": "a developer's lab",
    "drill run": "faults in a developer's lab",
}
"""The commands that are not for scripts, and why. A * stands for any ending."""

COMMANDS = {name.removeprefix("hafwctl "): command for name, command, _ in commands()}
SCRIPTED = sorted((READS | CHANGES) & COMMANDS.keys())


def matching(pattern):
    start = pattern.removesuffix("*")
    return [n for n in COMMANDS if n == pattern or (start != pattern and n.startswith(start))]


def test_every_command_is_in_exactly_one_table():
    exempt = [name for pattern in EXEMPT for name in matching(pattern) or [pattern]]
    assert sorted([*READS, *CHANGES, *exempt]) == sorted(COMMANDS)


@pytest.mark.parametrize("name", SCRIPTED)
def test_a_command_has_the_shared_options(name):
    options = {word: option for option in COMMANDS[name].params for word in option.opts}
    assert options["--json"].callback is note_format
    assert ("--dry-run" in options) == (name in CHANGES)
    if name in CHANGES:
        assert options["--dry-run"].callback.__module__ == note_format.__module__


@pytest.mark.parametrize("name", SCRIPTED)
@pytest.mark.parametrize("with_arguments", [False, True])
def test_a_failure_is_one_document(name, with_arguments, tmp_path, monkeypatch):
    """No node runs here, so nearly every command is refused or lacks an argument."""
    for root in ("RUN", "ETC", "LIB", "BPF"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root.lower()))
    monkeypatch.delenv("HAFW_NODE", raising=False)
    monkeypatch.setenv("HAFW_CONFIG", str(tmp_path / "missing.yaml"))
    monkeypatch.setattr(raft_client, "LEADER_S", 0.0)
    monkeypatch.chdir(tmp_path)
    required = [one for one in COMMANDS[name].params if one.required and with_arguments]
    words = [
        word
        for one in required
        for word in (["on"] if isinstance(one, click.Argument) else [one.opts[0], "on"])
    ]
    words += ["--dry-run"] if name in CHANGES else []
    done = CliRunner().invoke(cli, [*name.split(), *words, "--json"])
    document = json.loads(done.stdout)
    if done.exit_code and name != "check":
        assert (bool(document["error"]), document["exit_code"]) == (True, done.exit_code)
        assert document.get("changed", False) is False
    assert list(tmp_path.iterdir()) == []
