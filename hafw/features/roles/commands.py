"""Run a group's role commands in the order that their `CommandSequence` gives, without blocking.
Shell.
"""

from __future__ import annotations

import os
import pwd
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING

from hafw.base.process.descendants import SessionGuard, kill_tree, session_members
from hafw.base.process.runner import WORKER_OOM_SCORE, peek_exit_code, set_oom_score
from hafw.base.process.systemd import PATH
from hafw.config.roles import RoleCommand
from hafw.features.roles.fence import Tether, adopt_orphans
from hafw.features.roles.record import CommandFailure, RoleRecord
from hafw.features.roles.sequence import CommandSequence

if TYPE_CHECKING:
    import structlog

OUTPUT_BYTES_MAX = 2048
"""How much of the end of a command's output is kept."""
TARGET_AGAIN_S = 5.0
_START = """\
target=hafw-active@$HAFW_GROUP.target
systemctl --quiet is-active $target || systemctl start $target || exit
wanted=$(systemctl show -P Wants $target)
failed=$(systemctl list-units --failed --plain --no-legend $target $wanted)
[ -z "$failed" ] || { echo "a unit has failed: systemctl status ${failed%% *}"; exit 1; }
"""
_STOP = "systemctl stop hafw-active@$HAFW_GROUP.target hafw-lease@$HAFW_GROUP.service"
TARGET = [
    RoleCommand(run=_START, when="active", timeout_s=30.0),
    RoleCommand(run=_STOP, when="backup", timeout_s=30.0),
]
"""The commands that start and stop a group's systemd target. Unlike an operator's commands they
are repeated: on the ACTIVE node, and after a failure.
"""


class RunningCommand:
    """One started role command or check, in a session that dies with this process.

    The kernel then kills the command's process group at once, and a guard kills the other groups.

    `told` is added to its environment. The command is executed only if `may` still returns True
    just before the exec. Raises OSError or SubprocessError, ValueError for a NUL, and KeyError for
    an unknown user.
    """

    def __init__(
        self, command: RoleCommand, told: dict[str, str], may: Callable[[], bool]
    ) -> None:
        user = pwd.getpwnam(command.user)
        self.until = time.monotonic() + command.timeout_s
        self.output = b""
        self._code: int | None = None

        def prepare() -> None:
            """Tie the forked child to hafw-roled, drop its privileges, and exit if its role is
            over.
            """
            self._tether.tie()
            self._guard.watch_own_session()
            adopt_orphans()
            # A command must not inherit the daemon's priority and OOM score.
            with suppress(OSError):
                os.setpriority(os.PRIO_PROCESS, 0, 0)
            set_oom_score(os.getpid(), WORKER_OOM_SCORE)
            if user.pw_uid != os.getuid():
                os.initgroups(user.pw_name, user.pw_gid)
                os.setgid(user.pw_gid)
                os.setuid(user.pw_uid)
            if not may():
                os._exit(1)

        with ExitStack() as undo:
            self._tether = Tether()
            undo.callback(self._tether.cut)
            self._guard = SessionGuard()
            undo.callback(self._guard.dismiss)
            self.process = subprocess.Popen(
                ["/bin/sh", "-c", command.run],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                env={"PATH": PATH, "HOME": user.pw_dir, "USER": user.pw_name, **told},
                cwd="/",
                umask=0o022,
                start_new_session=True,
                preexec_fn=prepare,
            )
            undo.pop_all()
        assert self.process.stdout is not None
        self.pipe = self.process.stdout
        os.set_blocking(self.pipe.fileno(), False)

    def read(self) -> None:
        """Read the command's available output without blocking, and keep the end of it."""
        if self.pipe.closed:
            return
        with suppress(BlockingIOError):
            more = os.read(self.pipe.fileno(), 1 << 16)
            self.output = (self.output + more)[-OUTPUT_BYTES_MAX:]
            if not more:
                self.pipe.close()

    def poll(self) -> int | None:
        """Return the command's exit code or negated signal, or None while it runs.

        A command with background processes is not reaped before `kill`. Its pid names their
        session, and must not pass to another process.
        """
        if self._code is None:
            self._code = peek_exit_code(self.process.pid)
            with suppress(OSError):
                if self._code is not None and not session_members(self.process.pid):
                    self._release()
        return self._code

    def kill(self) -> None:
        """Kill the command and its descendants. A daemon of a finished command is left alone."""
        if self.process.returncode is None:
            kill_tree(self.process.pid)
        self._tether.cut()
        self.pipe.close()
        self._release()

    def _release(self) -> None:
        """Dismiss the guard, and reap the command if its exit has been seen."""
        self._guard.dismiss()
        if self._code is not None:
            self.process.wait()


class CommandRunner:
    """The runner of one list of role commands, which is at `path` in cluster.yaml.

    `told` is added to the commands' environment. `look` returns the group's current term and
    newest epoch. `settle` updates the routes and saves the record, and is called before each
    command.
    """

    def __init__(
        self,
        path: str,
        commands: list[RoleCommand],
        told: dict[str, str],
        look: Callable[[], tuple[int, int]],
        record: RoleRecord,
        settle: Callable[[], None],
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        self.path = path
        self._commands = commands
        self._environment = told
        self._term_and_epoch = look
        self._failures = record.failures
        self._settle = settle
        self._log = log
        self._whens: list[str] = [command.when for command in commands]
        self._is_target = commands is TARGET
        self._again_at = 0.0
        self._next: list[RoleCommand] | None = None
        """The list that replaces the current one once that is done."""
        self.runs: list[RunningCommand] = []
        """The commands started for the current role. Their background processes end with that
        role.
        """
        self._killed: list[RunningCommand] = []
        term, epoch = look()
        self._sequence = record.sequences.setdefault(path, CommandSequence(term, term or epoch))
        if self._sequence.running:
            self._ended("was killed when hafw-roled ended")

    @property
    def is_done(self) -> bool:
        """True if the node is BACKUP and all commands for that role have finished."""
        return not self._sequence.term and self._sequence.is_done(len(self._commands))

    @property
    def until(self) -> float:
        """The time at which the running command times out; infinity if none runs."""
        return self.runs[-1].until if self._sequence.running else float("inf")

    def replace(self, commands: list[RoleCommand]) -> None:
        """Go on with another list. Of its commands, only the new ones run for the current role."""
        self._next = None if commands == self._commands else commands

    def close(self) -> None:
        """Kill the background processes of the commands, and forget the failures."""
        self._kill(0)
        for key in [key for key in self._failures if f"{key}.".startswith(f"{self.path}.")]:
            del self._failures[key]

    def fence(self) -> int:
        """Kill the commands of an ACTIVE term that has ended, and return the current term."""
        term, epoch = self._term_and_epoch()
        was_running = self._sequence.running
        if self._sequence.end_term(term, epoch):
            self._kill(0)
            if was_running:
                self._log.info("role_command_fenced", key=self.path)
        return term

    def turn(self) -> None:
        """Collect the running command if it has ended or timed out, and start the next ones
        due.
        """
        sequence = self._sequence
        self._killed = [run for run in self._killed if run.process.poll() is None]
        polled_at = time.monotonic()  # This process may stall while the command ends in time.
        code = self.runs[-1].poll() if sequence.running else None
        term = self.fence()
        for run in self.runs:
            run.read()
        if sequence.running and code is not None:
            how = f"ended with exit code {code}" if code > 0 else f"ended by signal {-code}"
            self._ended(how if code else "", self.runs[-1].output)
        elif polled_at >= self.until:
            limit_s = self._commands[sequence.begun - 1].timeout_s
            self._ended(f"was killed after {limit_s:g} s", self.runs[-1].output)
            self._kill(-1)
        elif self._is_due_again(term):
            self._kill(0)
            sequence.begun = 0
        while True:
            if self._next is not None and sequence.is_done(len(self._commands)):
                self._begin_next(self._next)
            before = sequence.term
            place = sequence.begin(term, self._whens)
            if sequence.term != before:
                self._kill(0)
            if place is None:
                return
            self._start(self._commands[place])

    def _begin_next(self, commands: list[RoleCommand]) -> None:
        """Change to another list, and skip its commands that have run for the current role."""
        sequence = self._sequence
        failures = self._failures
        done = {
            (old.run, old.user): failures.pop(f"{self.path}.{place}", None)
            for place, old in enumerate(self._commands)
            if old.when in ("both", sequence.role.lower())
        }
        for place in range(len(self._commands)):
            failures.pop(f"{self.path}.{place}", None)
        sequence.begun = 0
        sequence.skipped = []
        for place, new in enumerate(commands):
            if (new.run, new.user) in done:
                sequence.skipped.append(place)
                if failure := done[new.run, new.user]:
                    failures[f"{self.path}.{place}"] = failure
        self._commands = commands
        self._next = None
        self._whens = [command.when for command in commands]

    def _is_due_again(self, term: int) -> bool:
        """Return True if the command for the systemd target should be repeated now."""
        rests = self._is_target and not self._sequence.running and term == self._sequence.term
        wanted = bool(term) or self.path in self._failures
        return rests and wanted and time.monotonic() >= self._again_at

    def _kill(self, first: int) -> None:
        """Kill the started commands from index `first` on, with their background processes."""
        for run in self.runs[first:]:
            run.kill()
            self._killed.append(run)
        del self.runs[first:]

    def _start(self, command: RoleCommand) -> None:
        """Start a command with the current role and epoch in its environment, or record a
        failure.
        """
        sequence = self._sequence
        environment = self._environment | {
            "HAFW_ROLE": sequence.role,
            "HAFW_EPOCH": str(sequence.epoch),
        }
        self._settle()
        try:
            self.runs.append(
                RunningCommand(
                    command, environment, lambda: sequence.term in (0, self._term_and_epoch()[0])
                )
            )
        except KeyError:
            self._ended(f"cannot be started: there is no user {command.user}")
        except (OSError, ValueError, subprocess.SubprocessError) as error:
            self._ended(f"cannot be started: {error}")

    def _ended(self, wrong: str, output: bytes = b"") -> None:
        """Record and log the end of the running command. `wrong` says how it failed, or is
        empty.
        """
        sequence = self._sequence
        now = time.monotonic()
        sequence.running = False
        self._again_at = now + TARGET_AGAIN_S
        key = self.path if self._is_target else f"{self.path}.{sequence.begun - 1}"
        printed = output.decode(errors="replace").strip()
        facts = {"key": key, "role": sequence.role, "epoch": sequence.epoch, "output": printed}
        before = self._failures.pop(key, None)
        if wrong:
            last = "".join(filter(str.isprintable, printed.rpartition("\n")[2]))[:200]
            text = f"the command for {sequence.role} {wrong}{': ' if last else ''}{last}"
            self._failures[key] = CommandFailure(text, None if self._is_target else now)
            if self._failures[key] != before:
                self._log.error("role_command_failed", how=wrong, **facts)
        elif not self._is_target:
            self._log.info("role_command_done", **facts)
