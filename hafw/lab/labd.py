"""labd: the lab's supervisor, which restarts each node's hafwd like systemd's Restart=always.

As with KillMode=process, only hafwd is supervised: its daemons keep running when it dies, and the
next hafwd adopts them. While ``/run/hafw/lab/NODE.hold`` exists a dead hafwd is not restarted, so
a drill decides when a node comes back. SIGUSR1 makes labd look for added nodes in the lab's
state, and SIGTERM stops everything::

    start -> running --dies--> waiting (0.2 s doubling to 2 s; 0.2 s again after 5 s alive)
                ^                 |
                +---- no hold ----+

`Lab.up` starts one detached labd per machine (flock on labd.pid). If labd dies the nodes keep
running, and `lab up` then rebuilds the lab. In a container labd is the init process of one node
(`hafw.lab.container`) and also reaps orphans.
"""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import os
import select
import signal
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

import msgspec

from cluster.lease.move_budget import WINDOW_VARIABLE
from hafw.base.errors import HafwError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.base.process.logs import configure_logs
from hafw.lab.clock import clock_environment
from hafw.lab.files import hold_file, lab_directory, read_state
from hafw.lab.namespaces import namespace_of, namespace_path
from hafw.lab.unit import as_in_unit

GATE_ALWAYS_PASS = "HAFW_UNSAFE_GATE_ALWAYS_PASS"
"""The variable that makes hafwd's gate pass everything, for drills that are meant to fail."""
BACKOFF_S_MIN = 0.2
BACKOFF_S_MAX = 2.0
STEADY_S = 5.0
"""A hafwd that ran at least this long is restarted after the shortest delay."""
HOLD_POLL_S = 0.05
STOP_WAIT_S = 5.0
DAEMONS = ("leased", "syncd", "raftd")


class Backoff(msgspec.Struct):
    """The exponential delay before a dead hafwd is restarted."""

    wait_s: float = BACKOFF_S_MIN

    def after(self, lived_s: float) -> float:
        """Return the restart delay for a process that ran for `lived_s`, and double the next
        one.
        """
        if lived_s >= STEADY_S:
            self.wait_s = BACKOFF_S_MIN
        wait_s = self.wait_s
        self.wait_s = min(self.wait_s * 2, BACKOFF_S_MAX)
        return wait_s


def hafwd_script() -> Path:
    """Return the path of the hafwd script next to this interpreter, or raise StateError."""
    script = Path(sys.executable).with_name("hafwd")
    if not script.exists():
        raise StateError(
            f"{script} is missing: hafw is not installed in the environment of {sys.executable} "
            "(pip install -e . in the checkout, or `make install`)"
        )
    return script


class _Node:
    """The supervised hafwd process of one node.

    With `here`, hafwd runs in labd's own network namespace and shares its output.
    """

    def __init__(
        self, name: str, config: Path, environment: dict[str, str], *, here: bool
    ) -> None:
        self.name = name
        self.process: subprocess.Popen[bytes] | None = None
        self.next_start = 0.0
        self._config = config
        self._environment = environment
        self._here = here
        self._started = 0.0
        self._backoff = Backoff()

    def start(self, now: float) -> None:
        """Start the node's hafwd process."""
        command = [str(hafwd_script()), "--node", self.name, "--config", str(self._config)]
        log_file = lab_directory() / f"{self.name}.hafwd.log"
        own = {"HAFW_NODE": self.name, "HAFW_SYSLOG": ""}  # A drill is not for the host's syslog.
        # The lab's switch follows any number of moves, and drills make many.
        own[WINDOW_VARIABLE] = self._environment.get(WINDOW_VARIABLE, "0")
        if not self._here:  # A container has fewer capabilities than the unit.
            enter = ["nsenter", f"--net={namespace_path(namespace_of(self.name))}"]
            command = [*enter, *as_in_unit(), *command]
        with contextlib.nullcontext() if self._here else log_file.open("ab") as log:
            self.process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                env=self._environment | own | clock_environment(self.name),
                start_new_session=True,
            )  # fmt: skip
        self._started = now

    def ended(self, now: float) -> int | None:
        """If hafwd has just exited, schedule its restart and return its exit status, else None."""
        if self.process is None or (code := self.process.poll()) is None:
            return None
        self.process = None
        self.next_start = now + self._backoff.after(now - self._started)
        return code

    def reset_backoff(self, now: float) -> None:
        """Reset the restart delay, so that a held node starts as soon as it is released."""
        self._backoff = Backoff()
        self.next_start = now

    @property
    def held(self) -> bool:
        """True if the node's hold file exists, which forbids restarting it."""
        return hold_file(self.name).exists()


class Labd:
    """The supervisor loop that keeps one hafwd running for each lab node."""

    def __init__(
        self, nodes: list[str], config: Path, environment: dict[str, str], *, here: bool = False
    ) -> None:
        self._new_node = partial(_Node, config=config, environment=environment, here=here)
        self._nodes = [self._new_node(name) for name in nodes]
        self._log = configure_logs("labd", nodes[0] if here else "lab")
        self._stopping = False

    def run(self) -> None:
        """Supervise the nodes until SIGTERM, SIGINT or SIGHUP arrives, then stop them."""
        reader, writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(writer)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.signal(signal.SIGUSR1, self._add_nodes)
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, self._stop)
        self._log.info("labd_started", nodes=[node.name for node in self._nodes])
        while not self._stopping:
            wait_s = self._step(time.monotonic())
            self._reap_orphans()
            select.select([reader], [], [], wait_s)
            with contextlib.suppress(BlockingIOError):
                os.read(reader, 4096)
        self._shut_down()

    def _add_nodes(self, *_: object) -> None:
        """Handle SIGUSR1 by supervising the nodes that have been added to the lab's state."""
        known = {node.name for node in self._nodes}
        if state := read_state():
            self._nodes += [self._new_node(name) for name in state.nodes if name not in known]

    def _stop(self, *_: object) -> None:
        """Handle a termination signal by asking the loop to exit."""
        self._stopping = True

    def _step(self, now: float) -> float | None:
        """Start every hafwd that is due. Return the seconds until the next check, or None."""
        wait_s: float | None = None
        for node in self._nodes:
            code = node.ended(now)
            if code is not None:
                self._log.warning(
                    "hafwd_ended", node=node.name, code=code, held=node.held,
                    wait_s=round(node.next_start - now, 2),
                )  # fmt: skip
            if node.process is not None:
                continue
            if node.held:
                node.reset_backoff(now)
                wait_s = HOLD_POLL_S if wait_s is None else min(wait_s, HOLD_POLL_S)
                continue
            if now >= node.next_start:
                try:
                    node.start(now)
                    self._log.info("hafwd_started", node=node.name)
                    continue
                except (OSError, StateError) as error:
                    # For example a full disk or a missing script. Log it and retry later.
                    self._log.error("hafwd_start_failed", node=node.name, reason=str(error))
                    node.next_start = now + BACKOFF_S_MAX
            left_s = max(node.next_start - now, 0.0)
            wait_s = left_s if wait_s is None else min(wait_s, left_s)
        return wait_s

    def _reap_orphans(self) -> None:
        """Reap exited orphan processes, which labd inherits as a container's init process."""
        own = {node.process.pid for node in self._nodes if node.process is not None}
        with contextlib.suppress(ChildProcessError):
            while dead := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                if dead.si_pid in own:
                    break  # `_step` collects this exit status.
                os.waitpid(dead.si_pid, 0)

    def _shut_down(self) -> None:
        """Stop every hafwd with SIGTERM, then kill any hafwd or daemon that is still running."""
        alive = [node.process for node in self._nodes if node.process is not None]
        for process in alive:
            process.send_signal(signal.SIGTERM)
            process.send_signal(signal.SIGCONT)  # A stopped process would not handle SIGTERM.
        deadline = time.monotonic() + STOP_WAIT_S
        for process in alive:
            try:
                process.wait(max(deadline - time.monotonic(), 0.0))
            except subprocess.TimeoutExpired:
                self._log.warning("hafwd_killed", pid=process.pid)
                process.kill()
                process.wait()
        for node in self._nodes:
            for daemon in DAEMONS:
                pid = running_pid(NodePaths(node.name), daemon)
                if pid is not None:
                    self._log.warning("left_over_killed", node=node.name, daemon=daemon, pid=pid)
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
        self._log.info("labd_ended")


def _claim(pid_file: Path) -> int:
    """Lock the PID file and return its descriptor. Raises StateError if another labd runs."""
    fd = os.open(pid_file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(fd)
        raise StateError(f"a labd is running already: {pid_file} is locked") from None
    return fd


def running_labd() -> int | None:
    """Return the PID of the running labd, or None if none is running."""
    try:
        fd = os.open(lab_directory() / "labd.pid", os.O_RDWR | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        text = os.pread(fd, 32, 0)
        return int(text) if text.strip().isdigit() else None
    finally:
        os.close(fd)
    return None


def _detach() -> None:
    """Daemonize: fork, exit in the parent, and start a new session in the child."""
    if os.fork() != 0:
        os._exit(0)
    os.setsid()


def main() -> None:
    """Start labd in the background, for ``python -m hafw.lab.labd --config FILE NODE...``."""
    parser = argparse.ArgumentParser(prog="hafw-labd", description=__doc__)
    parser.add_argument("--config", type=Path, required=True)
    parser.add_argument("nodes", nargs="+")
    arguments = parser.parse_args()
    try:
        hafwd_script()
        fd = _claim(lab_directory() / "labd.pid")
        _detach()
        os.truncate(fd, 0)
        os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
        environment = dict(os.environ) | {"HAFW_CONFIG": str(arguments.config)}
        Labd(arguments.nodes, arguments.config, environment).run()
    except (HafwError, OSError) as error:
        sys.stderr.write(f"hafw-labd: error: {error}\n")
        sys.exit(1)


if __name__ == "__main__":
    main()
