"""Test that labd restarts dead daemons as systemd would, leaves held ones alone, and exits
cleanly.

The first tests use a stub for hafwd, and the later ones use the real daemon.
"""

import os
import signal
import subprocess
import sys
import textwrap
import time
from itertools import pairwise
from pathlib import Path

import pytest

from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.lab import labd
from hafw.lab.files import hold_file, lab_directory
from hafw.lab.lab import Lab
from hafw.lab.namespaces import namespace_inode
from hafw.lab.unit import as_in_unit
from tests.support.own_lab import TOLERANT_TIMERS
from tests.support.waiting import wait_20s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("lab"), pytest.mark.early]


def alive(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().split(")")[1].split()[0] != "Z"
    except OSError:
        return False


class StandIn:
    """A labd whose hafwd is a shell script that records each of its starts."""

    def __init__(self, lab, folder, script):
        self.lab = lab
        self.starts_file = folder / "starts"
        self.starts_file.touch()
        self.script = folder / "hafwd"
        self.script.write_text(
            f'#!/bin/sh\necho "$$ $HAFW_NODE $*" >> {self.starts_file}\n{script}\n'
        )
        self.script.chmod(0o755)

    def run(self, *nodes, stop_wait_s=0.5):
        program = textwrap.dedent(f"""
            import pathlib, hafw.lab.labd as labd
            labd.hafwd_script = lambda: pathlib.Path({str(self.script)!r})
            labd.STOP_WAIT_S = {stop_wait_s}
            labd.main()
        """)
        with (lab_directory() / "labd.log").open("ab") as log:
            return subprocess.run(
                [sys.executable, "-c", program, "--config", "some.yaml", *nodes],
                stdout=log, stderr=subprocess.STDOUT, text=True, timeout=60, check=False,
            )  # fmt: skip

    def starts(self):
        return [line.split() for line in self.starts_file.read_text().splitlines()]

    def pid(self, number=-1):
        return int(self.starts()[number][0])

    def stop(self):
        pid = labd.running_labd()
        assert pid is not None
        os.kill(pid, signal.SIGTERM)
        wait_for("labd ended", lambda: not alive(pid))


@pytest.fixture
def stand_in(bare_lab, tmp_path):
    yield lambda script: StandIn(bare_lab, tmp_path, script)
    pid = labd.running_labd()
    if pid is not None:
        os.kill(pid, signal.SIGKILL)
        wait_for("labd ended", lambda: not alive(pid))
    hold_file("gw1").unlink(missing_ok=True)
    bare_lab.power_off("gw1")
    bare_lab.power_off("gw2")
    bare_lab.start("gw1")
    bare_lab.start("gw2")


def test_each_hafwd_runs_in_its_node(stand_in):
    told = stand_in("exec sleep 600")
    assert told.run("gw1", "gw2").returncode == 0
    wait_for("both started", lambda: len(told.starts()) == 2)
    for pid, node, *arguments in told.starts():
        assert arguments == ["--node", node, "--config", "some.yaml"]
        inode = os.stat(f"/proc/{pid}/ns/net").st_ino
        assert inode == namespace_inode(f"hafw-{node}")
        assert os.readlink(f"/proc/{pid}/ns/mnt") == os.readlink("/proc/self/ns/mnt")
    assert {node for _, node, *_ in told.starts()} == {"gw1", "gw2"}
    assert labd.running_labd() is not None
    assert os.getsid(labd.running_labd() or 0) != os.getsid(0)


def test_restart_after_death_and_children_live_on(stand_in):
    told = stand_in(f"sleep 601 & echo $! >> {'$0'}.child\nexec sleep 600")
    told.run("gw1")
    child_file = told.script.with_name("hafwd.child")
    wait_for("the child started", lambda: child_file.exists() and child_file.read_text())
    first, child = told.pid(), int(child_file.read_text().split()[0])
    os.kill(first, signal.SIGKILL)
    wait_for("restarted", lambda: len(told.starts()) == 2)
    assert told.pid() != first
    assert alive(child)


def test_hold_and_release(stand_in):
    told = stand_in("exec sleep 600")
    told.run("gw1")
    wait_for("started", told.starts)
    told.lab.hold("gw1")
    os.kill(told.pid(), signal.SIGKILL)
    time.sleep(0.7)
    assert len(told.starts()) == 1
    told.lab.release("gw1")
    wait_for("started again", lambda: len(told.starts()) == 2)


def test_one_that_fails_at_once_is_not_hammered(stand_in):
    told = stand_in("date +%s.%N >> $0.times\nexit 3")
    file = told.script.with_name("hafwd.times")
    file.touch()
    told.run("gw1")
    wait_for("four starts", lambda: file.read_text().count("\n") >= 4)
    times = [float(line) for line in file.read_text().splitlines()[:4]]
    for (earlier, later), pause_s in zip(pairwise(times), (0.2, 0.4, 0.8), strict=True):
        assert later - earlier > 0.75 * pause_s, times
    assert '"code": 3' in (lab_directory() / "labd.log").read_text()


def test_sigterm_ends_all_even_the_deaf_and_the_stopped(stand_in):
    told = stand_in("trap '' TERM\nwhile :; do sleep 0.1; done")
    told.run("gw1", "gw2")
    wait_for("both started", lambda: len(told.starts()) == 2)
    os.kill(told.pid(), signal.SIGSTOP)
    told.stop()
    assert not any(alive(int(pid)) for pid, *_ in told.starts())
    assert labd.running_labd() is None


def test_sigterm_is_passed_on(stand_in):
    trap = "trap 'touch $0.bye; exit 0' TERM\ntouch $0.ready"
    told = stand_in(f"{trap}\nwhile :; do sleep 0.05; done")
    # This is far longer than `stop` waits, so the test fails if labd waits for the timeout.
    told.run("gw1", stop_wait_s=600)
    wait_for("started", told.starts)
    wait_for("the trap is set", told.script.with_name("hafwd.ready").exists)
    told.stop()
    assert told.script.with_name("hafwd.bye").exists()


def test_a_second_labd_is_refused(stand_in):
    told = stand_in("exec sleep 600")
    assert told.run("gw1").returncode == 0
    wait_for("started", told.starts)  # By then labd has written its pid, which the cleanup needs.
    assert told.run("gw2").returncode == 1
    log = (lab_directory() / "labd.log").read_text()
    assert "a labd is running already" in log
    assert "Traceback" not in log


def test_missing_script_is_named(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    with pytest.raises(StateError, match=r"hafwd is missing: hafw is not installed"):
        labd.hafwd_script()
    with pytest.raises(StateError, match=r"hafwd is missing"):
        Lab().up()


# ---- the real hafwd -----------------------------------------------------------------------------


@pytest.fixture(scope="module")
def lab(lab_alone):
    lab = Lab()
    lab.down()
    lab.up(**TOLERANT_TIMERS)
    lab.wait_ready(20)
    yield lab
    lab.down()


def test_pids_are_those_of_the_node(lab):
    for node, expected in (
        ("gw1", {"hafwd", "leased", "syncd", "raftd"}),
        ("gw2", {"hafwd", "leased", "syncd", "raftd"}),
        ("wit", {"hafwd", "leased", "raftd"}),
    ):
        pids = lab.pids(node)
        assert set(pids) == expected
        assert set(pids.values()) <= set(lab.all_pids(node))


def test_hafwd_has_the_capabilities_of_the_packaged_unit(lab):
    expected = subprocess.check_output([*as_in_unit(), "grep", "CapBnd", "/proc/self/status"])
    assert expected in Path(f"/proc/{lab.pids('gw1')['hafwd']}/status").read_bytes()


def test_a_stale_pid_file_is_not_believed(lab):
    paths = NodePaths("wit")
    paths.pid("syncd").write_text("1\n")
    assert "syncd" not in lab.pids("wit")
    paths.pid("syncd").unlink()


def test_killed_hafwd_comes_back_and_adopts(lab):
    before = lab.pids("gw2")
    os.kill(before["hafwd"], signal.SIGKILL)
    wait_for(
        "a new hafwd", lambda: lab.pids("gw2").get("hafwd") not in (None, before["hafwd"]), 10
    )
    after = lab.pids("gw2")
    assert (after["leased"], after["syncd"]) == (before["leased"], before["syncd"])
    lab.wait_ready(20)


def test_power_cut_and_return(lab):
    era = NodePaths("gw2").era.read_text()
    lab.silence("gw2")
    lab.power_off("gw2")
    assert lab.all_pids("gw2") == []
    assert lab.pids("gw2") == {}
    with pytest.raises(StateError, match="gw2: its hafwd has not started"):
        lab.wait_ready(0.2)
    lab.heal("gw2")
    lab.start("gw2")
    lab.wait_ready(20)
    assert NodePaths("gw2").era.read_text() != era


def test_up_again_is_up_already(lab):
    pids = {node: lab.pids(node) for node in lab.config.nodes}
    assert lab.up(**TOLERANT_TIMERS) is False
    assert {node: lab.pids(node) for node in lab.config.nodes} == pids


def test_a_lab_without_labd_is_broken_and_built_anew(lab):
    pid = labd.running_labd()
    assert pid is not None
    os.kill(pid, signal.SIGKILL)
    wait_for("labd ended", lambda: not alive(pid))
    assert lab.problems() == ["labd, the lab's supervisor, is not running"]
    old = [p for node in lab.config.nodes for p in lab.pids(node).values()]
    assert lab.up(**TOLERANT_TIMERS) is True
    wait_for("the old daemons have exited", lambda: not any(map(alive, old)))
    lab.wait_ready(20)


def test_down_ends_every_process(lab):
    pids = [p for node in lab.config.nodes for p in lab.all_pids(node)]
    assert len(pids) >= 8
    assert lab.down() is True
    # A killed process leaves its namespace before the kernel has closed its sockets.
    wait_for("all have exited", lambda: not any(map(alive, pids)))
    assert not any(Path(root).exists() for root in ("/run/hafw", "/sys/fs/bpf/hafw"))
    assert not any(Path("/etc/hafw", node).exists() for node in ("gw1", "gw2", "wit"))
    assert not any(Path("/var/lib/hafw", node).exists() for node in ("gw1", "gw2", "wit"))


def test_without_sync_and_gate(lab_alone):
    lab = Lab()
    lab.down()
    lab.up(heartbeat_ms=100, lease_ms=500, without=frozenset({"sync", "gate"}))
    try:
        lab.wait_ready(20)
        assert (lab.config.lease.heartbeat_ms, lab.config.lease.lease_ms) == (100, 500)
        assert set(lab.pids("gw1")) == {"hafwd", "leased", "raftd"}
        environment = Path(f"/proc/{lab.pids('gw1')['hafwd']}/environ").read_bytes()
        assert b"HAFW_UNSAFE_GATE_ALWAYS_PASS=1" in environment.split(b"\0")
        assert lab.status()["without"] == ["gate", "sync"]
    finally:
        lab.down()
