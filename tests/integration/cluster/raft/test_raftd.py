"""Test that hafw-raftd processes elect a leader, keep state, refuse forgeries and report
problems.
"""

import json
import os
import pickle
import secrets
import shutil
import signal
import socket
import subprocess
import time
from collections import Counter
from pathlib import Path

import pytest

from cluster.raft.journal import parse
from cluster.raft.state import (
    AddToken,
    Join,
    Leave,
    MoveRecord,
    RecordMove,
    SetMemberState,
    hash_token,
)
from cluster.raft.wire import RaftCodec, RaftFragment, encode_message
from hafw.base.conditions.keys import OTHER_KEYS
from hafw.base.ipc.messages import ProposeReply, RaftStatus, ReportsRequest
from hafw.config.load import load_cluster
from hafw.kernel.netns import entered
from hafw.runtime.clients.client import Unavailable
from tests.support.commands import hafwctl
from tests.support.conditions import codes
from tests.support.raft_fixture import KEY, Member, World, raft_world
from tests.support.waiting import wait_15s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600), pytest.mark.early]


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with raft_world(tmp_path_factory.mktemp("raft")) as made:
        made.start()
        yield made


@pytest.fixture
def world(shared):
    """Yield three running members that agree, whatever state the previous test left."""
    for member in shared.members.values():
        if member.process is None:
            member.start()
    shared.wait_agreed()
    yield shared
    for node in shared.members:
        for link in ("sync0", "sync1"):
            shared.link(node, link, "up")
        shared[node].write_key(KEY)


def epoch(world):
    return len(world["gw1"].state().history) + 1


def move(number):
    return RecordMove(MoveRecord("main", number, 1, 2, 1000.0, "gw1 is silent"))


def record(world, through, number=None):
    """Propose a move until it is recorded, even across leader changes, and return the command."""
    command = move(number or epoch(world))

    def recorded():
        reply = through._client().propose(command)
        if isinstance(reply, Unavailable):  # The leader was lost before it could answer.
            return False
        return reply.ok or "recorded already" in reply.reason

    wait_for("the move is recorded", recorded)
    return command


def has(member, command):
    status = member.status()
    return status is not None and command.move in member.state().history


def test_three_elect_agree_and_hold_no_privilege(world):
    leader = world.wait_agreed()
    command = record(world, next(m for n, m in world.members.items() if n != leader))
    for member in world.members.values():
        wait_for(f"{member.node} has it", lambda m=member: has(m, command))  # type: ignore[misc]
        assert member.process is not None
        text = Path(f"/proc/{member.process.pid}/status").read_text()
        fields = {line.split(":")[0]: line.split()[1:] for line in text.splitlines()}
        assert member.must().uid != 0
        assert set(fields["Uid"]) == {str(member.must().uid)}
        assert fields["Gid"].count("0") == 0
        assert fields["Groups"] == []
        for held in ("CapPrm", "CapEff", "CapBnd", "CapAmb"):
            assert int(fields[held][0], 16) == 0, held
        assert fields["NoNewPrivs"] == ["1"]
        assert {p.stat().st_uid for p in member.folder.iterdir()} == {member.must().uid}
    again = world[leader].agree(command)
    assert (again.ok, again.known) == (False, True)


def test_the_leader_is_killed_and_comes_back(world):
    old = world.wait_agreed()
    world[old].stop(signal.SIGKILL)
    others = [m for n, m in world.members.items() if n != old]
    world.wait_agreed(others)
    command = record(world, others[0], len(others[0].state().history) + 1)
    world[old].start()
    wait_for("the old leader has it", lambda: has(world[old], command))
    wait_for("one state", lambda: len({m.must().digest for m in world.members.values()}) == 1)


def test_a_change_is_agreed_on_though_the_leader_goes_under_it(world):
    """The change goes to a member that still forwards it to the frozen former leader."""
    old = world.wait_agreed()
    asked = next(m for n, m in world.members.items() if n != old)
    frozen = world[old].process
    assert frozen is not None
    os.kill(frozen.pid, signal.SIGSTOP)
    try:
        assert asked.agree(SetMemberState("gw1", "online", "it is back")).ok
    finally:
        os.kill(frozen.pid, signal.SIGCONT)
    members = {m.name: m for m in asked.state().members}
    assert members["gw1"].why == "it is back"


def pausing_leader(world):
    """Wait until a leader has paused three times in one term, and return it."""
    first = {}

    def found():
        for member in world.members.values():
            status = member.must()
            pauses = status.counters.get("pauses", 0)
            if pauses >= first.setdefault((member.node, status.term), pauses) + 3:
                return member
        return None

    return wait_for("the idle leader pauses and stays the leader", found)


def test_a_leader_that_dies_in_a_pause_is_replaced(world):
    old = pausing_leader(world)
    old.stop(signal.SIGKILL)
    assert world.wait_agreed([m for m in world.members.values() if m is not old]) != old.node


def test_a_restart_of_all_keeps_the_state(world):
    command = record(world, world["wit"])
    terms = {name: m.must().term for name, m in world.members.items()}
    for member in world.members.values():
        assert member.stop() == 0
    for member in world.members.values():
        member.start()
    world.wait_agreed()
    # They may agree on an earlier state until the new leader has committed an entry.
    wait_for("all have it", lambda: all(has(m, command) for m in world.members.values()))
    assert all(member.must().term > terms[name] for name, member in world.members.items())


def test_both_links_carry_and_one_is_enough(world):
    for node in world.members:
        world.link(node, "sync0", "down")
    command = record(world, world["gw2"])
    wait_for("all have it over one link", lambda: all(
        has(m, command) for m in world.members.values()))  # fmt: skip


def test_without_a_quorum_it_is_read_only_and_says_so(world):
    command = record(world, world["gw1"])
    wait_for("gw1 has it", lambda: has(world["gw1"], command))
    world["gw2"].stop()
    world["wit"].stop(signal.SIGKILL)
    gw1 = world["gw1"]
    wait_for("no leader", lambda: gw1.must().read_only)
    wait_for("the alarm", lambda: "raft_no_leader" in codes(gw1.must()))
    assert has(gw1, command), "what was agreed can still be read"
    reply = gw1.propose(move(epoch(world)))
    refused = "there is no Raft leader: everything is read-only"
    assert reply == ProposeReply(False, refused, again=True)
    # This also holds after a restart, because the agreed entries are on its disk.
    gw1.stop(signal.SIGKILL)
    gw1.start()
    wait_for("it reads its journal", lambda: gw1.status() is not None and has(gw1, command))


def wait_for_stored_commit(member):
    file = member.folder / "commit"

    def is_stored():
        stored = int.from_bytes(file.read_bytes()[:8], "little") if file.exists() else 0
        return stored >= member.must().commit

    wait_for(f"{member.node} has written what is committed", is_stored)


def flipped(data):
    middle = len(data) // 2
    return data[:middle] + bytes([data[middle] ^ 0x10]) + data[middle + 1 :]


def without_the_last_record(data):
    _, ends = parse(data)
    return data[: ends[-2]]


@pytest.mark.parametrize(
    ("file", "harm", "said"),
    [
        ("journal", lambda _: os.urandom(3000), "lack the journal header"),
        ("journal", lambda data: data[:-5], "truncated in the record"),
        pytest.param("journal", flipped, "the record at byte", marks=pytest.mark.long),
        ("journal", without_the_last_record, "was committed"),
        pytest.param("journal", lambda _: b"", "lack the journal header", marks=pytest.mark.long),
        ("vote", lambda _: os.urandom(30), "fail the checksum"),
        pytest.param("dump", lambda _: b"x" * 99, "fail the checksum", marks=pytest.mark.long),
    ],
    ids=["garbage", "cut short", "one bit", "a record less", "empty", "vote", "dump"],
)
def test_a_damaged_file_is_moved_aside_and_fetched_from_the_others(world, file, harm, said):
    command = record(world, world["gw1"])
    gw2 = world["gw2"]
    wait_for("gw2 has it", lambda: has(gw2, command))
    wait_for_stored_commit(gw2)
    gw2.stop(signal.SIGKILL)
    path = gw2.folder / file
    damaged = harm(path.read_bytes() if path.exists() else b"")
    path.write_bytes(damaged)
    before = gw2.log.count("raft_file_refused")
    gw2.start()
    wait_for("gw2 has fetched it", lambda: gw2.status() is not None and has(gw2, command))
    wait_for("gw2 votes again", lambda: gw2.must().recovering == "")
    assert gw2.log.count("raft_file_refused") == before + 1
    line = [text for text in gw2.log.splitlines() if "raft_file_refused" in text][-1]
    assert f"{gw2.folder}/{file}" in line
    assert said in line
    kept = [path.read_bytes() for path in gw2.folder.glob(f"{file}.damaged-*")]
    assert damaged in kept
    wait_for("all have one state", lambda: len(
        {m.must().digest for m in world.members.values()}) == 1)  # fmt: skip


def test_a_removed_folder_is_an_alarm_and_what_it_says_mends_it(world):
    gw2 = world["gw2"]
    wait_for_stored_commit(gw2)  # Otherwise it may write that file during the removal.
    shutil.rmtree(gw2.folder)
    command = record(world, world["gw1"])
    wait_for("gw2 goes on in memory", lambda: has(gw2, command))
    time.sleep(1.5)  # Long enough for it to have tried to record the commit.
    [alarm] = gw2.must().conditions
    assert (alarm.code, alarm.fields["directory"]) == ("raft_journal_removed", str(gw2.folder))
    gw2.stop()
    gw2.start()
    wait_for("gw2 has fetched it", lambda: gw2.status() is not None and has(gw2, command))
    wait_for(lambda: f"no alarm: {gw2.must().alarms}", lambda: gw2.must().alarms == [])
    assert (gw2.folder / "journal").exists()


@pytest.mark.parametrize("fault", ["full", "read-only"])
def test_reports_flow_while_the_journal_cannot_be_written(world, fault, tmp_path):
    gw1, gw2 = world["gw1"], world["gw2"]

    def suspended():
        status = gw2.status()
        return status and [alarm.code for alarm in status.conditions] == [
            "raft_journal_unwritable"
        ]

    def exchanged():
        request = ReportsRequest(fault.encode(), len(fault))
        replies = [member._client().reports(request) for member in (gw1, gw2)]
        if any(isinstance(reply, Unavailable) for reply in replies):
            return False
        return all(fault.encode() in [got.report for got in reply.reports] for reply in replies)

    def mount(*options):
        subprocess.run(["mount", *options, gw2.folder], check=True)

    gw2.stop()
    shutil.copytree(gw2.folder, tmp_path / "copy")
    mount("-t", "tmpfs", "-o", "size=1m", "tmpfs")
    try:
        shutil.copytree(tmp_path / "copy", gw2.folder, dirs_exist_ok=True)
        gw2.start()
        world.wait_agreed()
        if fault == "full":
            with pytest.raises(OSError, match="No space"):
                (gw2.folder / "filler").write_bytes(bytes(1 << 20))
        else:
            gw2.stop()
            mount("-o", "remount,ro")
            gw2.start()
        record(world, gw1)
        wait_for(lambda: gw2.log, suspended)
        wait_for("reports pass in both directions", exchanged)
        assert not gw2.propose(move(999)).ok
        missed = record(world, gw1)

        mount("-o", "remount,rw,size=2m")
        gw2.process.wait(15)
        gw2.start()
        wait_for("gw2 has caught up", lambda: has(gw2, missed))
    finally:
        gw2.stop()
        shutil.copytree(gw2.folder, tmp_path / "after", ignore=shutil.ignore_patterns("filler"))
        subprocess.run(["umount", gw2.folder], check=True)
        shutil.copytree(tmp_path / "after", gw2.folder, dirs_exist_ok=True)


def test_a_wrong_key_is_a_stranger(world):
    wit = world["wit"]
    wit.stop()
    wit.write_key(bytes(32))
    refused = world["gw1"].counter("bad_tag")
    wit.start()
    wait_for("gw1 refuses it", lambda: world["gw1"].counter("bad_tag") > refused)
    wait_for("it has no leader", lambda: wit.status() is not None and wit.must().read_only)
    assert not any(peer.connected for peer in wit.must().peers)
    wait_for("the others have a leader", lambda: world.leader([world["gw1"], world["gw2"]]))
    wrong = OTHER_KEYS(peer="wit", witness=True, daemon="raftd")
    wait_for("all say whose key is wrong", lambda: all(
        wrong in member.must().conditions
        for member in world.members.values()
    ))  # fmt: skip
    wit.stop()


@pytest.fixture
def peer(world):
    """Stop the witness, and yield a `Peer` that takes its place."""
    world["wit"].stop()
    gw1 = world["gw1"]
    wait_for("gw1 misses the witness", lambda: not all(p.connected for p in gw1.must().peers))
    world.wait_agreed([gw1, world["gw2"]])  # The witness may have been the leader.
    made = Peer(world)
    yield made
    made.socket.close()


class Peer:
    """A simulated member that has the key and takes the place of the witness."""

    def __init__(self, world):
        config = load_cluster(world.config)
        self.wire = RaftCodec(KEY, cluster_id=config.cluster_id, node_id=9)
        self.session, self.seq = secrets.randbits(62) + 1, 0
        with entered(Path("/run/netns") / world.space("wit")):
            self.socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.socket.settimeout(0.2)
        self.socket.bind(("203.0.113.9", config.raft.port))
        self.heard = 0

    def say(self, data, *, hello=False):
        self.seq += 1
        part = RaftFragment(self.heard, bool(self.heard), self.seq, 0, 0 if hello else 1, data)
        self.said = self.wire.seal(1, self.session, self.seq, part)
        self.socket.sendto(self.said, ("203.0.113.1", 7413))

    def meet(self, gw1):
        """Send hellos until gw1 echoes our session and accepts our messages."""

        def met():
            self.say(b"", hello=True)
            try:
                datagram = self.socket.recv(2000)
            except TimeoutError:
                return False
            sender, _, session, _ = self.wire.head(datagram)
            if sender == 1:
                self.heard = session
            return any(p.connected for p in gw1.must().peers if p.node_id == 9)

        wait_for("gw1 takes us for the witness", met)


def test_a_pickle_from_one_who_has_the_key_is_refused_and_counted(world, peer, tmp_path):
    proof = tmp_path / "pickled"

    class Evil:
        def __reduce__(self):
            return os.system, (f"touch {proof}",)

    gw1 = world["gw1"]
    peer.meet(gw1)
    evil = pickle.dumps(Evil(), 2)
    before = gw1.counter("forged_command")
    for kind in (b"\0", b"\2", b"\3"):
        peer.say(encode_message({"type": "apply_command", "command": kind + evil}))
    entry = [kind + evil, 1, 1]
    peer.say(encode_message({"type": "append_entries", "term": 99, "commit_index": 1,
                             "entries": [entry], "prevLogIdx": 0, "prevLogTerm": 0}))  # fmt: skip
    peer.say(evil)
    wait_for("all four are counted", lambda: gw1.counter("forged_command") == before + 4)
    wait_for("and the fifth", lambda: gw1.counter("malformed_message") > 0)
    assert not proof.exists()
    assert gw1.must().term < 99
    wait_for("a leader", lambda: world.leader([gw1, world["gw2"]]))


def test_a_recording_is_worth_nothing_after_a_start_and_forgeries_are_logged_once(world, peer):
    gw1 = world["gw1"]
    peer.meet(gw1)
    came = gw1.counter("forged_command") + 1
    peer.say(encode_message({"type": "apply_command", "command": b"\0nonsense"}))
    recorded = peer.said
    wait_for("it came through", lambda: gw1.counter("forged_command") == came)
    gw1.stop()
    gw1.start()
    wait_for("gw1 is back", lambda: gw1.status() is not None)
    strangers = gw1.counter("unproven_session")
    begun = len(gw1.log)
    forged = recorded[:-1] + bytes([recorded[-1] ^ 1])
    foreign = recorded[:8] + bytes(4) + recorded[12:]
    for _ in range(20):
        for datagram in (recorded, forged, foreign, b"x"):
            peer.socket.sendto(datagram, ("203.0.113.1", 7413))
    wait_for("all are counted", lambda: [gw1.counter(name) for name in (
        "wrong_cluster", "wrong_size")] == [20, 20])  # fmt: skip
    # Duplicates are dropped unopened, so only forgeries that precede the original count.
    wait_for("and the forged", lambda: gw1.counter("bad_tag") > 0)
    assert gw1.counter("unproven_session") > strangers
    assert gw1.counter("forged_command") == 0
    lines = [json.loads(line) for line in gw1.log[begun:].splitlines() if line[:1] == "{"]
    refused = Counter(line["reason"] for line in lines if line["event"] == "datagram_refused")
    assert refused == {"wrong_cluster": 1, "wrong_size": 1, "bad_tag": 1}
    assert not any(p.connected for p in gw1.must().peers if p.node_id == 9)


def test_two_machines_with_one_id(world, tmp_path):
    """The second machine is refused and reported.

    Answers go to the addresses in cluster.yaml, so its session is never proven.
    """
    text = world.config.read_text()
    world_of_twin = World.__new__(World)
    world_of_twin.prefix, world_of_twin.folder = world.prefix, tmp_path
    world_of_twin.config = tmp_path / "cluster.yaml"
    # The same cluster, but node gw2 at another machine's addresses.
    text = text.replace("203.0.113.2/25", "203.0.113.17/25")
    world_of_twin.config.write_text(text.replace("203.0.113.130/25", "203.0.113.145/25"))
    twin = Member(world_of_twin, "gw2", "odd", tmp_path)
    twin.start()
    try:
        gw1 = world["gw1"]
        wait_for("gw1 names it", lambda: any(
            "two machines run as node gw2" in alarm for alarm in gw1.must().alarms))  # fmt: skip
        assert gw1.counter("unproven_session") > 0
        wait_for("the others have a leader, whichever", lambda: not any(
            m.must().read_only for m in (gw1, world["wit"])))  # fmt: skip
    finally:
        twin.stop(signal.SIGKILL)
    world.wait_agreed()


def test_a_token_is_good_for_one_return(world):
    token, now = hash_token("of this test"), time.time()
    assert world["gw1"].agree(Leave("gw2")) == ProposeReply(True)
    refused = world["gw2"].agree(Join("gw2", token, now))
    assert (refused.ok, "unknown" in refused.reason) == (False, True)
    assert world["gw1"].agree(AddToken(token, now + 60, now)).ok
    assert world["gw2"].agree(Join("gw2", token, now)).ok
    assert world["gw1"].agree(Leave("gw2")).ok
    again = world["gw2"].agree(Join("gw2", token, now))
    assert "used already" in again.reason
    lines = [line for line in world["gw2"].log.splitlines() if "command_refused" in line]
    assert [line for line in lines if "used already" in line] == lines[-1:]
    fresh = hash_token("another")
    assert world["gw1"].agree(AddToken(fresh, now + 60, now)).ok
    assert world["gw1"].agree(Join("gw2", fresh, now)).ok


@pytest.mark.parametrize(
    ("harm", "words"),
    [
        (lambda member: (member.root / "etc" / member.node / "raft.key").unlink(), "raft.key"),
        (lambda member: (member.root / "etc" / member.node / "raft.key").chmod(0o644), "0644"),
    ],
)
def test_without_its_key_it_does_not_start(world, harm, words):
    wit = world["wit"]
    wit.stop()
    assert callable(harm)
    harm(wit)
    wit.start()
    assert wit.process is not None
    assert wit.process.wait(15) == 1
    wit.process = None
    last = wit.log.splitlines()[-1]
    assert last.startswith("hafw-raftd: error: ")
    assert words in last


def test_status_is_a_packet_even_to_one_who_asks_nonsense(world):
    gw1 = world["gw1"]
    before = gw1.counter("local_malformed")
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as asking:
        asking.settimeout(5)
        asking.connect(str(gw1.root / "run" / "gw1" / "raftd.sock"))
        asking.send(b"nonsense")
        assert asking.recv(100) == b""
    status = gw1.must()
    assert isinstance(status, RaftStatus)
    assert status.counters["local_malformed"] == before + 1


def ask(member, *arguments):
    options = "--node", member.node, "--config", str(member.config)
    done = hafwctl(*arguments, *options, variables=member.environment)
    return done.returncode, done.stdout, done.stderr


def test_the_commands_show_members_and_moves(world):
    command = record(world, world["gw1"])
    wait_for("wit has it", lambda: has(world["wit"], command))
    code, out, _ = ask(world["wit"], "cluster", "history", "--last", "1", "--json")
    (row,) = json.loads(out)
    assert (code, row["from"], row["to"], row["why"]) == (0, "gw1", "gw2", "gw1 is silent")
    assert world["gw2"].agree(Leave("gw2")).ok
    code, out, _ = ask(world["gw2"], "cluster", "members", "--json")
    rows = {row["member"]: row for row in json.loads(out)}
    assert {name: row["state"] for name, row in rows.items()} == {
        "gw1": "online", "gw2": "left", "wit": "online",
    }  # fmt: skip
    assert all(row["in_raft"] for row in rows.values())
