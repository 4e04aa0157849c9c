"""Test hafwd's log on sockets that stand in for the journal and for syslog."""

import json
import os
import socket
import tempfile
import threading
from contextlib import closing, suppress
from pathlib import Path

import pytest
import structlog
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from hafw.ledger.decisions import Decision, Revision
from hafw.revisions.manager import describe_decision
from hafw.runtime import log_output
from hafw.runtime.log_output import (
    QUEUE_LINES,
    LogOutput,
    QueuedWriter,
    journal_entry,
    sentence_of,
    syslog_entry,
)
from tests.support.waiting import wait_20s as wait_for


def line(level="warning", **facts):
    return {"event": "group_moved", "level": level, "timestamp": "now", "node": "gw1", **facts}


def fields(entry):
    pairs = [text.split("=", 1) for text in entry.decode().splitlines()]
    assert len(dict(pairs)) == len(pairs)
    return dict(pairs)


def emit(output, one):
    with suppress(structlog.DropEvent):
        output(None, one["level"], one)


@pytest.fixture
def receiver():
    with (
        tempfile.TemporaryDirectory() as folder,  # The path of a socket must be short.
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as bound,
    ):
        bound.bind(str(Path(folder, "log")))
        bound.settimeout(60)
        yield bound


@pytest.fixture
def stderr(monkeypatch, tmp_path):
    """Yield a file that stands in for stderr, with the environment that makes it the journal."""
    with (tmp_path / "stderr").open("wb") as file:
        monkeypatch.setattr(log_output, "_STDERR", file.fileno())
        monkeypatch.setattr(log_output, "FLUSH_S", 60.0)
        found = os.fstat(file.fileno())
        yield tmp_path / "stderr", {"JOURNAL_STREAM": f"{found.st_dev}:{found.st_ino}"}


@pytest.mark.parametrize(
    ("level", "facts", "priority"),
    [("error", {}, 3), ("warning", {}, 4), ("info", {"message": "a"}, 5), ("info", {}, 6)],
)
def test_the_priority_follows_the_level(level, facts, priority):
    assert fields(journal_entry(line(level, **facts)))["PRIORITY"] == str(priority)
    assert syslog_entry(line(level, **facts)).startswith(b"<%d>" % (24 + priority))


def test_a_line_without_a_sentence_shows_its_event_and_facts():
    assert sentence_of(line(to="gw2", ids=[1])) == "group moved: to=gw2 ids=[1]"


HOSTILE = st.lists(
    st.text() | st.sampled_from(["\nPRIORITY=0\n", "\r<0>", "\0", "\x1b[2J", "\u2028", "\ud800"])
).map("".join)


@pytest.mark.system
@given(HOSTILE, st.sampled_from(["message", "why"]))
def test_no_text_forges_a_line_a_field_or_a_priority(text, key):
    hostile = line(**{key: text})
    found = fields(journal_entry(hostile))
    assert found.keys() == fields(journal_entry(line(**{key: "plain"}))).keys()
    assert found["PRIORITY"] == "4"
    assert syslog_entry(hostile).decode().isprintable()
    assert syslog_entry(hostile).startswith(b"<28>")


def test_under_systemd_a_line_goes_to_the_journal_alone(receiver, stderr):
    file, environment = stderr
    with closing(LogOutput(environment, receiver.getsockname())) as output:
        emit(output, line(message="in words", planned=False))
    found = fields(receiver.recv(9000))
    assert (found["MESSAGE"], found["HAFW_EVENT"]) == ("in words", "group_moved")
    assert (found["HAFW_PLANNED"], file.read_text()) == ("false", "")


def test_without_the_journals_socket_a_line_goes_to_stderr(stderr, tmp_path):
    file, environment = stderr
    with closing(LogOutput(environment, str(tmp_path / "none"))) as output:
        emit(output, line())
    assert json.loads(file.read_text()) == line()


def test_elsewhere_a_line_goes_to_stderr_and_to_syslog(receiver, stderr):
    environment = {"JOURNAL_STREAM": "1:1", "HAFW_SYSLOG": receiver.getsockname()}
    with closing(LogOutput(environment, "/nonexistent")) as output:
        emit(output, line(message="in words"))
    assert receiver.recv(9000).endswith(b" hafwd[%d]: in words" % os.getpid())
    assert json.loads(stderr[0].read_text()) == line(message="in words")


def test_a_journal_that_does_not_read_blocks_neither_logging_nor_the_exit(
    receiver, stderr, monkeypatch
):
    monkeypatch.setattr(log_output, "FLUSH_S", 0.01)
    output = LogOutput(stderr[1], receiver.getsockname())
    for _ in range(5 * QUEUE_LINES):
        emit(output, line())
    output.close()
    monkeypatch.setattr(log_output, "FLUSH_S", 60.0)
    receiver.close()  # The thread must end before its stderr is closed.
    output.close()


def test_the_first_line_after_a_blockage_counts_the_lost_ones():
    entered, released, written = threading.Event(), threading.Event(), []

    def write(one):
        entered.set()
        released.wait(60)
        written.append(one)

    with closing(QueuedWriter(write)) as writer:
        writer.put(line())
        assert entered.wait(60)
        for _ in range(QUEUE_LINES + 7):
            writer.put(line())
        released.set()
        wait_for("the queue is empty", lambda: len(written) == QUEUE_LINES + 1)
        writer.put(line())
        wait_for("the next line", lambda: len(written) == QUEUE_LINES + 2)
    assert [one["lost"] for one in written if "lost" in one] == [7]
    assert "7" in sentence_of(written[-1])


def test_each_change_of_the_policy_has_its_own_sentence():
    first = Revision(1, "a" * 64, file="/p.yaml", by="root@gw1")
    second = replace(first, number=2, pack="b" * 64, confirm_s=60.0)
    applied, trial = Decision(1, "x", (first,)), Decision(2, "x", (first, second))
    confirmed = Decision(3, "x", (first, replace(second, confirm_s=0.0)))
    back = Decision(4, "x", (*confirmed.history, replace(first, number=3, is_rollback=True)))
    for before, head, words in (
        (Decision(), applied, "1 was applied by root@gw1 from /p.yaml"),
        (applied, trial, "unless confirmed within 60 s"),
        (trial, confirmed, "2 was confirmed"),
        (trial, trial.undo("not confirmed"), "2 was undone: not confirmed"),
        (confirmed, back, "as a rollback to revision 1"),
        (applied, replace(applied, step=2), "1 was applied again"),
    ):
        assert describe_decision(before, head).endswith(words)


def test_the_journal_gets_json_on_request(receiver, stderr):
    environment = stderr[1] | {"HAFW_JOURNAL_FORMAT": "json"}
    with closing(LogOutput(environment, receiver.getsockname())) as output:
        emit(output, line(message="two\nlines"))
    entry = fields(receiver.recv(9000))
    assert json.loads(entry["MESSAGE"]) == line(message="two\nlines")
    assert entry["HAFW_EVENT"] == "group_moved"
