"""Test how the hafwd process starts, stops and restarts its children, and what it refuses and
reports.

The children are stubs (`stub_node`).
"""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from hafw.base.process.instance import process_state
from hafw.runtime.clients import api
from tests.support.commands import hafwctl
from tests.support.hafwd_fixture import LAB_CONFIG, hafwd_world
from tests.support.waiting import wait_15s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("daemons"), pytest.mark.early]


@pytest.fixture
def world(monkeypatch):
    with hafwd_world(monkeypatch) as one:
        yield one


# ---- start and stop -----------------------------------------------------------------------------


def test_start_prepares_loads_forwards_and_starts_both(world):
    world.start()
    world.pids()
    assert sorted(world.runs()) == ["policy", "setup"]
    assert (world.stubs / "forwarding").read_text() == "1"
    policy = world.status()["policy"][0]
    assert (policy["state"], policy["hash"]) == ("in force", "hash of policy.yaml")
    assert policy["generation"] == 1


def test_children_outlive_a_killed_hafwd_and_the_next_one_adopts_them(world):
    first = world.start()
    pids = world.pids()
    first.kill()
    first.wait(timeout=90)
    assert (world.pid("leased"), world.pid("syncd")) == pids
    world.start()
    assert world.pids() == pids
    wait_for("the new hafwd verifies", lambda: "--verify" in (world.stubs / "runs").read_text())
    assert sorted(world.runs()) == ["policy", "policy", "setup"], "it disturbed what was right"
    assert world.status()["policy"][0]["generation"] == 1


def test_an_adopted_child_that_dies_is_restarted(world):
    first = world.start()
    leased, _ = world.pids()
    first.kill()
    first.wait(timeout=90)
    world.start()
    world.pids()
    os.kill(leased, signal.SIGKILL)
    wait_for("another leased runs", lambda: world.pid("leased") not in (None, leased))
    world.pids()
    assert world.daemons()["leased"]["restarts"] == 1


@pytest.mark.parametrize("daemon", ["leased", "syncd"])
def test_a_killed_child_comes_back_at_once(world, daemon):
    world.start()
    world.pids()
    before = world.pid(daemon)
    assert before is not None
    os.kill(before, signal.SIGKILL)
    wait_for(f"another {daemon} runs", lambda: world.pid(daemon) not in (None, before), 3.0)
    other = "syncd" if daemon == "leased" else "leased"
    world.pids()
    assert world.daemons()[other]["restarts"] == 0


def test_sigterm_stops_leased_first_and_leaves_nothing(world):
    process = world.start()
    world.pids()
    process.terminate()
    assert process.wait(timeout=90) == 0
    assert (world.stubs / "stops").read_text() == "leased\nsyncd\nraftd\n"
    assert (world.pid("hafwd"), world.pid("leased"), world.pid("syncd")) == (None, None, None)
    assert not world.paths.hafwd_socket.exists()


def test_sigterm_kills_a_child_that_hangs_within_the_bound(world):
    process = world.start()
    leased, _ = world.pids()
    os.kill(leased, signal.SIGSTOP)
    begun = time.monotonic()
    process.terminate()
    assert process.wait(timeout=60) == 0  # leased would sleep for ever.
    assert time.monotonic() - begun > 4.5, "it had no time to end by itself"
    assert world.pid("leased") is None


def test_sigterm_may_leave_the_children(world):
    process = world.start("--no-stop-children-on-exit")
    pids = world.pids()
    process.terminate()
    assert process.wait(timeout=90) == 0
    assert (world.pid("leased"), world.pid("syncd")) == pids


def test_sigusr1_leaves_the_children(world):
    hafwd = world.start()
    pids = world.pids()
    hafwd.send_signal(signal.SIGUSR1)
    assert hafwd.wait(timeout=90) == 0
    assert (world.pid("leased"), world.pid("syncd")) == pids


@pytest.mark.parametrize("node", ["gw1", "wit"])
def test_the_service_manager_is_told(world, node, monkeypatch):
    # hafw-probed has no stub, and its failure would be an alarm.
    world.config.write_text("self_test: {enabled: false}\n" + LAB_CONFIG.read_text())
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(world.folder / "notify"))
        manager.settimeout(90)
        monkeypatch.setenv("NOTIFY_SOCKET", manager.getsockname())
        monkeypatch.setenv("WATCHDOG_USEC", "3000000")
        world.node = node
        hafwd = world.start()

        def told(*words):
            """Wait until the service manager has received each of `words`, skipping other
            messages.
            """
            for word in words:
                while word not in manager.recv(4096).decode().splitlines():
                    pass

        told("READY=1")
        assert world.ask(api.Ping()).ok
        told("STATUS=BACKUP" if node == "gw1" else "STATUS=witness", "WATCHDOG=1")
        leased = wait_for("leased runs", lambda: world.pid("leased"))
        environment = Path(f"/proc/{leased}/environ").read_bytes()
        assert b"HAFW_STUBS=" in environment
        assert b"NOTIFY_SOCKET" not in environment
        assert b"WATCHDOG" not in environment
        hafwd.send_signal(signal.SIGHUP)
        told("RELOADING=1", "READY=1")
        assert world.runs().count("policy") == (2 if node == "gw1" else 0)
        hafwd.send_signal(signal.SIGTERM)
        told("STOPPING=1")
        assert hafwd.wait(timeout=90) == 0


def test_a_witness_has_no_syncd(world):
    world.node = "wit"
    world.start()
    wait_for("leased is up", lambda: world.daemons()["leased"]["state"] == "up")
    assert set(world.daemons()) == {"hafwd", "leased", "raftd"}
    assert world.runs() == ["setup"]
    assert not (world.stubs / "forwarding").exists()
    reply = world.ask(api.ConfigRequest("show"))
    assert (reply.ok, reply.error) == (False, "wit is a witness: it has no policy")


def test_without_sync_there_is_no_syncd_and_status_says_so(world):
    world.config.write_text(LAB_CONFIG.read_text() + "sync: {enabled: false}\n")
    world.start()
    wait_for("leased is up", lambda: world.daemons()["leased"]["state"] == "up")
    assert world.daemons()["syncd"]["state"] == "off"
    assert world.pid("syncd") is None


# ---- files in /run that somebody removes --------------------------------------------------------


def alive(pid):
    """Return True if the process exists and is not a zombie."""
    found = process_state(pid)
    return found is not None and found[0] != "Z"


@pytest.mark.parametrize("hafwd_dies", [False, True])
def test_a_removed_run_folder_leaves_one_set_of_daemons(world, hafwd_dies):
    first = world.start()
    old = world.pids()
    first.send_signal(signal.SIGSTOP)  # Or it may create files in the half-removed directory.
    wait_for("hafwd is stopped", lambda: (process_state(first.pid) or "?")[0] == "T")
    shutil.rmtree(world.paths.run)
    if hafwd_dies:
        first.kill()
        first.wait(timeout=10)
        world.start()
    else:
        first.send_signal(signal.SIGCONT)
    wait_for("the old daemons are gone", lambda: not any(map(alive, old)), 60.0)
    new = world.pids()
    assert not set(new) & set(old)
    assert [world.daemons()[name]["state"] for name in ("leased", "syncd", "raftd")] == ["up"] * 3
    if not hafwd_dies:
        assert world.pid("hafwd") == first.pid
        assert any("another program removed the files of hafwd" in text for text in world.alarms())


@pytest.mark.parametrize("name", ["syncd.sock", "syncd.lock"])
def test_a_child_whose_file_is_removed_is_started_again_and_no_other(world, name):
    world.start()
    leased, syncd = world.pids()
    time.sleep(2.5)  # After two polls, hafwd knows the child's files.
    (world.paths.run / name).unlink()
    wait_for("another syncd runs", lambda: world.pid("syncd") not in (None, syncd))
    assert world.pids()[0] == leased


def test_a_removed_socket_of_hafwd_comes_back(world):
    first = world.start()
    pids = world.pids()
    world.paths.hafwd_socket.unlink()
    wait_for("the socket is back", world.paths.hafwd_socket.exists)
    assert world.pids() == pids
    assert world.pid("hafwd") == first.pid


# ---- refusals -----------------------------------------------------------------------------------


def refusal(process):
    """Return the error message of a hafwd that must refuse to start."""
    _, stderr = process.communicate(timeout=90)
    assert process.returncode == 1, stderr
    assert "Traceback" not in stderr
    assert stderr.startswith("hafwd: error: ")
    return stderr.removeprefix("hafwd: error: ").strip()


def test_a_second_hafwd_is_refused(world):
    first = world.start()
    pids = world.pids()
    assert refusal(world.start()) == f"hafwd is already running for gw1 (pid {first.pid})"
    assert world.pids() == pids


def test_a_broken_configuration_is_refused(world):
    world.config.write_text(LAB_CONFIG.read_text().replace("vrid: 1", "vrid: 300"))
    assert f"{world.config}:" in refusal(world.start())


def test_an_unknown_node_is_refused(world):
    world.node = "gw7"
    assert refusal(world.start()).endswith(
        "no node is named gw7; its nodes are gw1, gw2, wit. "
        "Under systemd, HAFW_NODE in /etc/default/hafw sets this node's name"
    )


def test_anybody_but_root_is_refused(world):
    """The process becomes `nobody` after its imports, because the tree may be readable only by
    root.
    """
    program = (
        "import os, sys\n"
        "from pathlib import Path\n"
        "from hafw.node import daemon\n"
        "daemon.real_dependencies()\n"
        "loaded = daemon._load(Path(sys.argv[4]), daemon.NodePaths('gw1'))\n"
        "daemon._load = lambda file, paths: loaded\n"
        "os.setuid(65534)\n"
        "daemon.main(sys.argv[1:])\n"
    )
    result = subprocess.run(
        [sys.executable, "-c", program, "--node", "gw1", "--config", str(world.config)],
        capture_output=True, text=True, timeout=90, check=False,
    )  # fmt: skip
    assert result.returncode == 1
    assert result.stderr == "hafwd: error: hafwd must run as root, not as uid 65534\n"


# ---- before a policy is in force ----------------------------------------------------------------


@pytest.mark.parametrize("keys", [["lease.key", "sync.key"], []], ids=["keys", "no key yet"])
def test_a_gateway_that_is_refused_forwards_nothing(world, keys):
    """sysctl.d has enabled forwarding, so the gateway would otherwise stay an open router."""
    give_keys(world, keys)
    (world.stubs / "forwarding").write_text("1")
    world.config.write_text("nodes: [")
    process = world.start()
    _, stderr = process.communicate(timeout=60)
    assert process.returncode == 1
    assert (world.stubs / "forwarding").read_text() == "0"
    assert "gw1 forwarded without a policy: switched off" in stderr


def test_a_gateway_is_shut_before_a_file_is_read(world):
    give_keys(world, ["lease.key", "sync.key"])
    (world.stubs / "forwarding").write_text("1")
    world.config.unlink()
    os.mkfifo(world.config)  # Opening the FIFO blocks.
    world.start()
    wait_for("it is shut", lambda: (world.stubs / "forwarding").read_text() == "0")


def test_a_hafwd_that_follows_another_leaves_forwarding_on(world):
    give_keys(world, ["lease.key", "sync.key"])
    (world.stubs / "forwarding").write_text("1")
    (world.stubs / "tables").touch()
    world.config.write_text("nodes: [")
    refusal(world.start())
    assert (world.stubs / "forwarding").read_text() == "1"


@pytest.mark.parametrize("readable", [True, False])
def test_what_a_witness_forwards_is_not_ours(world, readable):
    world.node = "wit"
    give_keys(world, ["lease.key"])
    (world.stubs / "forwarding").write_text("1")
    if readable:
        world.start()
        wait_for("leased is up", lambda: world.daemons()["leased"]["state"] == "up")
    else:
        world.config.write_text("nodes: [")
        refusal(world.start())
    assert (world.stubs / "forwarding").read_text() == "1"


def give_keys(world, names):
    world.paths.etc.mkdir(parents=True)
    for name in names:
        (world.paths.etc / name).write_bytes(bytes(32))


# ---- the API and status -------------------------------------------------------------------------


def test_a_stopped_child_is_shown_not_killed(world):
    world.start()
    leased, _ = world.pids()
    os.kill(leased, signal.SIGSTOP)
    wait_for("leased is stopped", lambda: process_state(leased)[0] == "T")
    row = world.daemons()["leased"]
    assert (row["state"], row["pid"]) == ("silent", leased)
    assert "stopped" in row["reason"]
    assert world.status()["lease"] == []
    wait_for(
        "an alarm after 5 s", lambda: any("has not answered" in text for text in world.alarms())
    )
    os.kill(leased, signal.SIGCONT)
    assert world.pids()[0] == leased
    wait_for("no alarm", lambda: not any("has not answered" in text for text in world.alarms()))


def test_move_is_relayed_and_its_refusal_told(world):
    world.start()
    world.pids()
    reply = world.ask(api.Move(group="main", target="gw2", wait_s=0.0))
    assert reply.result == {
        "moved": False, "released": False, "epoch": "-", "reason": "gw2 is not synced"
    }  # fmt: skip
    for request, error in [
        (api.Move("nope", "gw2", 0.0), "no group is named nope; there are main"),
        (api.Move("main", "gw9", 0.0), "no node is named gw9; there are gw1, gw2, wit"),
    ]:
        reply = world.ask(request)
        assert not reply.ok
        assert reply.error.startswith(error)


@pytest.mark.parametrize("by", ["hafwd", "leased"])
def test_hafwctl_asks_whether_it_may_before_it_asks_the_operator(world, by):
    process = world.start()
    world.pids()
    if by == "leased":
        process.kill()
        process.wait(timeout=90)
    force = ("group", "force-active", "main", "gw1", "--node", "gw1")
    kept = hafwctl(*force, given="n\n")
    assert kept.stderr.endswith("Force it? [y/N]: hafwctl: aborted\n")
    assert (world.stubs / "moves").read_text() == "dry run\n"
    refused = hafwctl(*force, "--yes")
    assert refused.returncode == 1
    assert "gw2 is not synced; nothing was changed" in refused.stderr
    assert (world.stubs / "moves").read_text() == "dry run\n" * 2 + "move\n"
    unknown = hafwctl("group", "force-active", "nope", "gw1", "--node", "gw1", "--yes")
    assert unknown.stderr == "hafwctl: error: no group is named nope; there are main\n"


NESTED = b"\x82\xa1x" + b"\x91" * 5000 + b"\xc0"


def test_bad_requests_get_an_answer_and_do_no_harm(world):
    import zmq

    world.start()
    world.pids()
    context = zmq.Context()
    try:
        for parts in ([b""], [b"\xc1"], [b"\x81\xa4type\xa4Nope"], [b"a", b"b", b"c"], [NESTED]):
            with context.socket(zmq.DEALER) as dealer:
                dealer.setsockopt(zmq.LINGER, 0)
                dealer.connect(f"ipc://{world.paths.hafwd_socket}")
                dealer.send_multipart(parts)
                assert dealer.poll(5000), parts
                assert not api.decode_reply(dealer.recv()).ok
    finally:
        context.term()
    assert world.ask(api.Ping()).result["pid"] == world.pid("hafwd")


def test_status_tells_the_truth_when_hafwd_is_down_or_hangs(world):
    process = world.start()
    pids = world.pids()
    process.send_signal(signal.SIGSTOP)
    try:
        document = json.loads(world.hafwctl("status", "--json").stdout)
        rows = {row["daemon"]: row for row in document["daemons"]}
        assert (rows["hafwd"]["state"], rows["hafwd"]["pid"]) == ("silent", process.pid)
        assert "stopped" in rows["hafwd"]["reason"]
        assert (rows["leased"]["state"], rows["leased"]["pid"]) == ("up", pids[0])
    finally:
        process.kill()
    process.wait(timeout=90)
    os.kill(pids[1], signal.SIGKILL)
    wait_for("syncd is gone", lambda: world.pid("syncd") is None)
    result = world.hafwctl("status", "--json")
    assert result.returncode == 1
    document = json.loads(result.stdout)
    states = {row["daemon"]: row["state"] for row in document["daemons"]}
    assert states == {"hafwd": "down", "leased": "up", "syncd": "down", "raftd": "up"}
    assert document["nodes"][0]["assembled_by"] == "hafwctl"
    # The stubs loaded nothing into the kernel, whatever the record says.
    assert document["policy"][0]["state"] == "gone"
    assert any("tables are gone" in row["problem"] for row in document["problems"])
    assert document["sync"] == []
    assert {row["counter"] for row in document["counters"]} == {"stub"}
