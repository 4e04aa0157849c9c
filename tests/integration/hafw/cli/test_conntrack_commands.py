"""Test `hafwctl conntrack` against a lab with a balanced group.

With ``--node gw2`` the command knows only what it would know on that machine, which forwards the
long flows and is not ACTIVE.
"""

import json
import select
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack
from functools import partial

import pytest

from hafw.base.flow import mark_owner
from hafw.kernel.netns import entered
from sync.conntrack.requests import build_create
from sync.conntrack.sockets import RequestSocket
from sync.groups.flush_guard import FLUSH_RECHECK_S
from tests.support.commands import hafwctl, table, told, well
from tests.support.own_lab import FOLDER, own_lab
from tests.support.policy_namespaces import FAMILY, SERVER
from tests.support.site import Site
from tests.support.syncd_flows import mixed
from tests.support.waiting import wait_20s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("features"), pytest.mark.timeout(600)]
BALANCED = """\
    balance: syn-owner
    weights: {gw1: 0}
    handoff_packets: 4
lease: {heartbeat_ms: 100, lease_ms: 1000}"""
ON_GW2 = ("--node", "gw2")


def policy(*first):
    rules = (*first, "{from: lan, services: [ssh], action: accept, sync: never}")
    lines = "".join(f"  - {rule}\n" for rule in rules)
    return (FOLDER / "policy.yaml").read_text().replace("rules:\n", f"rules:\n{lines}")


@pytest.fixture(scope="module")
def lab(lab_alone, tmp_path_factory):
    with own_lab(tmp_path_factory.mktemp("lab"), BALANCED, policy()) as made:
        if Site(made).active() != "gw1":  # It has started later than gw2.
            well("group", "move", "main", "gw1", "--wait", "20", "--yes")
            made.wait_ready(60)
        yield made


@pytest.fixture
def connect(lab):
    def connect(family, port, host="client"):
        with entered("hafw-server"):
            door = socket.create_server((SERVER[family], port), family=FAMILY[family])
        with door, entered(f"hafw-{host}"):
            near = stack.enter_context(socket.create_connection((SERVER[family], port), 10))
            return near, stack.enter_context(door.accept()[0])

    with ExitStack() as stack:
        yield connect


def passes(pair, wait_s=10):
    for one, other in (pair, pair[::-1]) * 5:
        one.send(b"x")
        other.settimeout(wait_s)
        try:
            other.recv(1)
        except TimeoutError:
            return False
    return True


def marks(node, port):
    with entered(f"hafw-{node}"), RequestSocket() as kernel:
        return [e.mark for chunk in kernel.dump() for e in chunk if e.key.orig.dport == port]


def begun(stack, words, until):
    program = "from hafw.cli.main import main; main()"
    process = subprocess.Popen(
        [sys.executable, "-c", program, *words.split()], stdin=-1, stdout=-1, stderr=-1
    )
    stack.enter_context(process)
    stack.callback(process.kill)
    assert any(until in line for line in process.stderr)
    return process


def lines_until_interrupt(process, least):
    """Send Ctrl-C once the process has printed `least` lines, and return all of its lines."""
    printed = bytearray()

    def has_printed():
        if select.select([process.stdout], [], [], 0)[0]:
            printed.extend(process.stdout.read1())
        return printed.count(b"\n") >= least

    wait_for(lambda: f"{least} lines, not {printed}", has_printed)
    process.send_signal(signal.SIGINT)
    return (printed + process.stdout.read()).splitlines()


def test_flows_are_listed_and_ended_from_the_other_gateway(connect):
    with ExitStack() as stack:
        events = "conntrack -E -e NEW,DESTROY --dport 7001 --json --node "
        listeners = [begun(stack, events + node, b"listening") for node in ("gw1", "gw2")]
        four, six, unreplicated = connect(4, 7001), connect(6, 7002), connect(4, 22)
        own = connect(4, 7003, "gw2")
        wait_for("handed off", lambda: passes(four) and marks("gw1", 7001) == [0x10820000])
        # The commands below read gw2's own copy of the flows.
        wait_for("gw2 knows", lambda: [*map(mark_owner, marks("gw2", 7001))] == [2])
        listed = table("conntrack", "list", "-p", "tcp", "-d", "198.51.100.8/29", *ON_GW2)
        assert sorted((row["dport"], row["group"], row["owner"]) for row in listed) == [
            (22, None, "gw1"), (7001, "main", "gw2"), (7003, None, "gw2"),
        ]  # fmt: skip
        host, port = six[0].getsockname()[:2]
        whole = f"-L -p tcp -s {host} -d {SERVER[6]} --sport {port} --dport 7002".split()
        line = f"ESTABLISHED src={host} dst={SERVER[6]} sport={port} dport=7002 src="
        assert well("conntrack", *whole, *ON_GW2).count(line) == 1

        delete = ("conntrack", "delete", "--dport", "7001", *ON_GW2)
        asked = hafwctl(*delete, given="n\n")
        assert "End 1 flow on all gateways?" in asked.stderr
        assert (asked.returncode, passes(four)) == (1, True)
        assert "1 flow ended" in hafwctl(*delete, given="y\n").stdout
        assert marks("gw1", 7001) == marks("gw2", 7001) == []
        assert (passes(four, 0.3), passes(six)) == (False, True)
        for process in listeners:
            printed = lines_until_interrupt(process, 2)
            heard = [json.loads(line)["event"] for line in printed]
            assert (heard, process.wait()) == (["NEW", "DESTROY"], 0)

    assert table("conntrack", "delete", "--all", "--yes", *ON_GW2)[0]["ended"] >= 2
    time.sleep(FLUSH_RECHECK_S)  # The flush guard could undo it within this time.
    assert (passes(six, 0.3), passes(unreplicated, 0.3), passes(own)) == (False, False, True)
    assert well("conntrack", "list", "--count", "-p", "tcp", "--any-nat") == "0\n"


@pytest.mark.long
def test_a_new_policy_ends_what_it_refuses(lab, connect, tmp_path):
    refused, kept = [connect(4, 25), connect(6, 25)], connect(6, 7004)
    file = tmp_path / "policy.yaml"
    file.write_text(policy("{from: lan, services: [smtp], action: drop}"))
    assert "2 live connections would end" in told("config", "apply", str(file), "--dry-run")
    assert "Ended 2 connections" in told("config", "apply", str(file))
    wait_for("no replicas", lambda: marks("gw1", 25) == marks("gw2", 25) == [])
    assert [passes(kept), *(passes(pair, 0.3) for pair in refused)] == [True, False, False]
    file.unlink()
    row = table("trace", "tcp", "192.0.2.10", "198.51.100.10:80", *ON_GW2)
    assert row["why"].startswith("accepted by rules.2")
    assert (row["owner"], row["handoff"]) == ("gw1", "by weight after 4 packets")
    assert ["as if gw2 were ACTIVE" in note for note in row["notes"]] == [True]


@pytest.mark.long
def test_150_000_flows_end_and_no_event_is_lost(lab):
    for part in range(2, 7):  # The lower parts include gateways' addresses.
        with entered("hafw-gw1"), RequestSocket() as kernel:
            flows = mixed(30_000, first=part * 30_000)
            assert not any(kernel.execute([build_create(entry) for entry in flows]))
        last = [entry.key for entry in flows if entry.tcp][-1]  # These may be postponed.
        with entered("hafw-gw2"), RequestSocket() as kernel:
            wait_for("replicas", partial(kernel.get, last))
    assert table("conntrack", "delete", "--all", "--yes", *ON_GW2)[0]["ended"] >= 150_000
    assert table("flows", "--summary", *ON_GW2) == []
    assert not Site(lab).syncd("gw1").counters.get("event_overruns")
    assert Site(lab).active() == "gw1"


@pytest.mark.long
def test_without_the_active_node_nothing_is_ended_and_replicas_are_listed(lab, connect):
    pair = connect(4, 7005)
    wait_for("its replica", lambda: marks("gw2", 7005))
    rule = "type filter hook input priority -9; tcp dport 7412 drop;"
    Site(lab).execute("gw1", "nft", f"table inet deaf {{ chain deaf {{ {rule} }}; }}")
    try:
        done = hafwctl("conntrack", "delete", "--all", "--yes", *ON_GW2)
        assert (done.returncode, "run this on gw1" in done.stderr) == (1, True)
        assert told("conntrack", "-L", "--count", "--dport", "7005", *ON_GW2).startswith(
            "1\nhafwctl: warn"
        )
        assert passes(pair)
    finally:
        Site(lab).execute("gw1", "nft", "delete table inet deaf")


@pytest.mark.long
def test_the_group_may_move_while_the_question_stands(lab, connect):
    pair = connect(6, 7006)
    with ExitStack() as stack:
        asking = begun(stack, "conntrack -D --dport 7006 --node gw1", b"dport=7006")
        told("group", "move", "main", "gw2", "--wait", "20", "--yes")
        assert b"1 flow ended" in asking.communicate(b"y\n")[0]
    lab.wait_ready(30)
    told("group", "move", "main", "gw1", "--wait", "20", "--yes")
    assert (passes(pair, 0.3), marks("gw1", 7006), marks("gw2", 7006)) == (False, [], [])
