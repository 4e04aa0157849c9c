"""Test that no command ends in a traceback on a damaged, restricted or incomplete machine."""

from __future__ import annotations

import codecs
import json
import os
import shutil
import signal
import subprocess
import sys
import traceback
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from pkgutil import walk_packages

import click
import pytest

from docs.generate.commands import commands
from hafw.base.paths import NodePaths
from hafw.cli.main import main
from hafw.features.membership.keys import init_keys
from hafw.runtime.clients import raft as raft_client

pytestmark = pytest.mark.early
LAB = Path(__file__).resolve().parents[4] / "hafw/lab"
NOBODY = 65534
ARGUMENTS = {
    "GROUP": ["main"],
    "NODE": ["gw2"],
    "NODE...": ["gw1", "gw2"],
    "TOKEN": ["x"],
    "on|off": ["on"],
    "NAME...": ["power-cut"],
}


def typed(name, command, folder):
    """Return the arguments that a user would type to run the command on gw1."""
    files = {
        "file": "policy.yaml",
        "folder": "drawn",
        "source": "etc/gw1",
        "config_file": "cluster.yaml",
    }
    words = name.split()[1:]
    for param in command.params:
        if param.name in files and (param.required or param.name == "config_file"):
            given = [str(folder / files[param.name])]
        elif isinstance(param, click.Argument):
            given = ARGUMENTS.get(param.make_metavar(click.Context(command)).strip("[]"), ["true"])
        elif param.name in ("node", "wait_s", "yes"):
            given = {"node": ["gw1"], "wait_s": ["0"], "yes": []}[param.name]
        else:
            continue
        words += given if isinstance(param, click.Argument) else [param.opts[0], *given]
    return words


def harmless(name):
    """Return True if the command is safe to run as root on the test machine."""
    return not name.startswith(("hafwctl lab", "hafwctl drill")) or name.endswith(("list", "draw"))


def tracebacks(folder, output, *, as_root):
    for name, command, _ in list(commands()):
        if as_root and not harmless(name):
            continue
        words = typed(name, command, folder)
        signal.alarm(1 if name.endswith(("events", "watch")) else 0)  # They run until ^C.
        try:
            with open(output, "w") as sys.stdout:
                main(words)
        except SystemExit as ended:
            if ended.code not in (0, 1, 2, 3):
                yield f"{words}: exit code {ended.code}"
        except BaseException:  # noqa: BLE001 that is what is looked for
            yield f"{words}: {traceback.format_exc()}"


def whole(folder):
    for name in ("cluster.yaml", "policy.yaml"):
        shutil.copy(LAB / name, folder)
    init_keys(NodePaths("gw1"))


def damaged(folder):
    """Set up a node whose files start correctly and end in garbage."""
    whole(folder)
    run, noise = NodePaths("gw1").run, b'{"a": [1, 2\xff\0'
    run.mkdir(parents=True)
    for name in (
        "hafwd.json",
        "policy.json",
        "ruleset.json",
        "hafwd.lock",
        "hafwd.pid",
        "leased.sock",
    ):
        (run / name).write_bytes(noise)
    for file in (*NodePaths("gw1").etc.iterdir(), *folder.glob("*.yaml")):
        file.write_bytes(noise)


def folders(folder):
    """Set up a node that has directories in place of its files."""
    run, etc = NodePaths("gw1").run, NodePaths("gw1").etc
    for name in ("hafwd.json", "policy.json", "ruleset.json", "hafwd.lock", "leased.sock"):
        (run / name).mkdir(parents=True)
    for file in (
        folder / "cluster.yaml",
        folder / "policy.yaml",
        etc / "sync.key",
        etc / "lease.key",
    ):
        file.mkdir(parents=True)


SITUATIONS: dict[str, tuple[Callable[[Path], None], int, str]] = {
    "nothing is there": (lambda folder: None, 0, os.devnull),
    "all is damaged": (damaged, 0, os.devnull),
    "folders where files belong": (folders, 0, os.devnull),
    "the disk is full": (whole, 0, "/dev/full"),
    "not root": (whole, NOBODY, os.devnull),
}


@pytest.mark.system
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become somebody else")
@pytest.mark.parametrize("situation", SITUATIONS)
def test_no_command_ends_in_a_traceback(situation, tmp_path, monkeypatch):
    for root in ("RUN", "ETC", "LIB", "BPF"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root.lower()))
    prepare, user, output = SITUATIONS[situation]
    prepare(tmp_path)
    for folder in (tmp_path, *tmp_path.parents):
        if folder.stat().st_mode & 0o77 == 0:
            folder.chmod(0o711)
    done = subprocess.run(
        ["unshare", "--net", sys.executable, __file__, str(tmp_path), str(user), output],
        capture_output=True, text=True, timeout=300, cwd=LAB.parents[1], check=False,
        env={**os.environ, "PYTHONPATH": str(LAB.parents[1])},
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stderr.splitlines()[-1]) == []


if __name__ == "__main__":
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    raft_client.LEADER_S = 0.0  # No leader will appear, so do not wait.
    if user_id := int(sys.argv[2]):
        for folder in ("hafw", "cluster", "sync"):  # Import now: the other user may lack access.
            for module in walk_packages([folder], f"{folder}."):
                import_module(module.name)
        codecs.lookup("utf-8-sig")
        os.setgroups([])
        os.setgid(user_id)
        os.setuid(user_id)
    found = list(tracebacks(Path(sys.argv[1]), sys.argv[3], as_root=not user_id))
    sys.stderr.write(json.dumps(found))
