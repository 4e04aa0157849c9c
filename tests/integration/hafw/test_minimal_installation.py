"""Test labs of a plain copy, and a witness without privileges or native modules."""

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import pytest

from hafw.lab.lab import Lab
from tests.support.own_lab import READY_S
from tests.support.paths import ROOT
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("features")]
LAB_UP = ("lab", "up", "--heartbeat-ms", "100", "--lease-ms", "1000")
ORDINARY_USER = ("prlimit", "--rtprio=0", "unshare", "--map-user=1000", "--map-group=1000")
"""This user has no capability, but owns root's files: the checkout may be closed to others."""


class Installation:
    """A copy of hafw, in a virtual environment of its own."""

    def __init__(self, directory):
        venv.create(directory, symlinks=True)
        self.bin = directory / "bin"
        (self.packages,) = directory.glob("lib/*/site-packages")
        (self.packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
        left_out = shutil.ignore_patterns("*.pyc.*")  # Python is writing these.
        for package in ("hafw", "cluster", "sync"):
            shutil.copytree(ROOT / package, self.packages / package, ignore=left_out)
        for script in Path(sys.executable).parent.glob("hafw*"):
            (self.bin / script.name).write_text(f"#!{self.bin}/python\n{script.read_text()}")
            (self.bin / script.name).chmod(0o755)

    def remove_native_modules(self):
        for module in self.packages.rglob("*.so"):
            module.unlink()

    def hafwctl(self, *arguments):
        command = [self.bin / "hafwctl", *arguments]
        return subprocess.run(command, capture_output=True, text=True, cwd="/", check=False)


@pytest.fixture
def installation(lab_alone, tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONPATH", raising=False)
    yield Installation(tmp_path)
    Lab().down()


def test_gateways_sync_and_an_unprivileged_witness_carries_a_takeover(installation, tmp_path):
    started = installation.hafwctl(*LAB_UP, "--no-wait")
    assert started.returncode == 0, started.stderr
    lab = Lab()
    lab.wait_ready(READY_S)
    lab.power_off("wit")
    raft = lab.paths("wit").raft_folder
    for path in (raft, *raft.iterdir()):
        os.chown(path, 0, 0)

    def status():
        return json.loads(installation.hafwctl("status", "--json").stdout)

    def holders():
        return {row["node"] for row in status()["groups"] if row["role"] == "ACTIVE"}

    def witness_problems():
        codes = {row["code"] for row in status()["problems"] if row["scope"] == "wit"}
        return {code for code in codes if code.startswith(("loop_", "child_", "component_"))}

    pure = Installation(tmp_path / "pure")
    pure.remove_native_modules()
    hafwd = [pure.bin / "hafwd", "--node", "wit", "--config", lab.config_file]
    witness = lab.spawn(
        "wit", [*ORDINARY_USER, *hafwd], cwd="/", env=os.environ | {"HAFW_SYSLOG": ""}
    )
    try:
        lab.wait_ready(READY_S)
        assert "_codec.cpython" not in Path(f"/proc/{lab.pids('wit')['raftd']}/maps").read_text()
        assert os.sched_getscheduler(lab.pids("wit")["leased"]) == os.SCHED_OTHER
        wait_for("the witness misses no privilege", lambda: not witness_problems(), READY_S)
        holder = wait_for("a gateway is ACTIVE", holders, READY_S).pop()
        lab.power_off(holder)
        wait_for("the other gateway is ACTIVE", lambda: holders() - {holder}, READY_S)
    finally:
        lab.power_off("wit")
        witness.wait()


@pytest.mark.long
@pytest.mark.parametrize("module", ["hafw/node/node.py", "sync/daemon.py"])
def test_lab_up_stops_at_a_crash_loop_and_shows_the_error(installation, module):
    (installation.packages / module).write_text("raise ValueError('planted')\n")
    started = installation.hafwctl(*LAB_UP)
    assert started.returncode != 0
    assert "ValueError: planted" in started.stderr
