"""Write hafwd's log to the journal, to syslog or to stderr, without ever blocking hafwd. Shell.

If systemd has connected stderr to the journal, each line becomes a journal entry: a sentence, a
priority, and the facts as fields. Otherwise stderr gets JSON, and syslog gets the sentence.

A line that is meant for operators brings its sentence in the field ``message``. The sentence of
any other line is made from its event and facts.
"""

from __future__ import annotations

import json
import os
import socket
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from queue import Full, Queue
from typing import Any

import structlog

from hafw.base.ipc.untrusted import one_line

JOURNAL_SOCKET = "/run/systemd/journal/socket"
SYSLOG_SOCKET = "/dev/log"
SYSLOG_VARIABLE = "HAFW_SYSLOG"
"""The environment variable that names another socket for syslog. If it is empty, there is none."""
FORMAT_VARIABLE = "HAFW_JOURNAL_FORMAT"
"""The environment variable that makes each message in the journal JSON, if it is ``json``."""
QUEUE_LINES = 1000
"""How many lines wait for a destination that is blocked. Further ones are counted and dropped."""
FLUSH_S = 1.0
"""How long an exiting hafwd waits for each destination."""
MESSAGE_CHARS_MAX = 1000

_STDERR = 2
_FACILITY_DAEMON = 3
_PRIORITIES = {"critical": 2, "error": 3, "warning": 4, "info": 6, "debug": 7}
_NOTICE = 5
"""The facility and the severities of RFC 5424, section 6.2.1."""
_ENVELOPE = ("event", "level", "timestamp", "daemon", "node")

LogLine = Mapping[str, Any]


def priority_of(line: LogLine) -> int:
    """Return a line's syslog priority. Information that is meant for operators is a notice."""
    is_notice = line["level"] == "info" and "message" in line
    return _NOTICE if is_notice else _PRIORITIES[line["level"]]


def sentence_of(line: LogLine) -> str:
    """Return a log line as one line of printable text, whatever its facts contain."""
    sentence = line.get("message")
    if sentence is None:
        hidden = (*_ENVELOPE, "left_out", "lost")
        facts = " ".join(f"{key}={_text(line[key])}" for key in line if key not in hidden)
        sentence = line["event"].replace("_", " ") + (f": {facts}" if facts else "")
    sentence = one_line(sentence, MESSAGE_CHARS_MAX)
    if left_out := line.get("left_out"):
        sentence += f" [{left_out} similar lines were left out]"
    if lost := line.get("lost"):
        sentence += f" [{lost} earlier lines were lost, because the log was blocked]"
    return sentence


def _text(value: object) -> str:
    """Return a fact as text, in JSON unless it is a string."""
    return value if isinstance(value, str) else json.dumps(value, default=repr)


def journal_entry(line: LogLine, *, as_json: bool = False) -> bytes:
    """Encode a line in the journal's native protocol, which is one ``NAME=VALUE`` per line."""
    fields = {
        "MESSAGE": _text(line) if as_json else sentence_of(line),
        "PRIORITY": priority_of(line),
        "SYSLOG_FACILITY": _FACILITY_DAEMON,
        "SYSLOG_IDENTIFIER": "hafwd",
    }
    for key in line:
        if key not in ("message", "level", "timestamp", "daemon"):
            fields[f"HAFW_{key.upper()}"] = one_line(_text(line[key]))
    return "".join(f"{name}={value}\n" for name, value in fields.items()).encode()


def syslog_entry(line: LogLine) -> bytes:
    """Encode a line as syslog(3) does."""
    head = f"<{8 * _FACILITY_DAEMON + priority_of(line)}>{time.strftime('%b %e %H:%M:%S')}"
    return f"{head} hafwd[{os.getpid()}]: {sentence_of(line)}".encode()


def _send(path: str, entry: bytes) -> None:
    """Send one datagram on a new socket, so that the receiver may restart. Raises OSError."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sending:
        sending.sendto(entry, path)


def _to_journal(path: str, line: LogLine, *, as_json: bool) -> None:
    """Send a line to the journal, or write it to stderr if that fails."""
    try:
        _send(path, journal_entry(line, as_json=as_json))
    except OSError:
        _to_stderr(line)


def _to_syslog(path: str, line: LogLine) -> None:
    """Send a line to syslog. Raises OSError, for example if no syslog daemon runs."""
    _send(path, syslog_entry(line))


def _to_stderr(line: LogLine) -> None:
    """Write a line to stderr as JSON, or as text to a terminal.

    `sys.stderr` is not used, because Python needs its lock at exit.
    """
    if os.isatty(_STDERR):
        text = f"{line['timestamp']} {line['level']:7} {sentence_of(line)}"
    else:
        text = json.dumps(line, default=repr)
    data = f"{text}\n".encode()
    while data:
        data = data[os.write(_STDERR, data) :]


class QueuedWriter:
    """A bounded queue of log lines, and the thread that writes them to one destination."""

    def __init__(self, write: Callable[[LogLine], None]) -> None:
        self._write = write
        self._queue: Queue[LogLine | None] = Queue(QUEUE_LINES)
        self._lost = 0
        self._thread = threading.Thread(target=self._run, name="log", daemon=True)
        self._thread.start()

    def put(self, line: LogLine) -> None:
        """Queue a line, or drop it if the queue is full. The next line has the count in
        ``lost``.
        """
        try:
            self._queue.put_nowait({**line, "lost": self._lost} if self._lost else line)
        except Full:
            self._lost += 1
        else:
            self._lost = 0

    def close(self) -> None:
        """Write the queued lines, but give up after `FLUSH_S`."""
        until = time.monotonic() + FLUSH_S
        with suppress(Full):
            self._queue.put(None, timeout=FLUSH_S)
        self._thread.join(max(0.0, until - time.monotonic()))

    def _run(self) -> None:
        """Write lines until `close` is called. A line that is refused has nowhere else to go."""
        while (line := self._queue.get()) is not None:
            with suppress(OSError):
                self._write(line)


def _stderr_is_journal(environment: Mapping[str, str]) -> bool:
    """Return True if systemd has connected stderr to the journal (systemd.exec(5))."""
    with suppress(OSError):
        found = os.fstat(_STDERR)
        return environment.get("JOURNAL_STREAM") == f"{found.st_dev}:{found.st_ino}"
    return False


class LogOutput:
    """The last structlog processor of hafwd, which passes each line to its destinations."""

    def __init__(self, environment: Mapping[str, str], journal: str = JOURNAL_SOCKET) -> None:
        if _stderr_is_journal(environment):
            as_json = environment.get(FORMAT_VARIABLE, "").lower() == "json"
            self._writers = [QueuedWriter(partial(_to_journal, journal, as_json=as_json))]
            return
        self._writers = [QueuedWriter(_to_stderr)]
        if syslog := environment.get(SYSLOG_VARIABLE, SYSLOG_SOCKET):
            self._writers.append(QueuedWriter(partial(_to_syslog, syslog)))

    def __call__(self, _logger: object, _method: str, line: LogLine) -> LogLine:
        """Queue a line for each destination, and keep structlog from printing it."""
        for writer in self._writers:
            writer.put(line)
        raise structlog.DropEvent

    def close(self) -> None:
        """Write the lines that are still queued."""
        for writer in self._writers:
            writer.close()
