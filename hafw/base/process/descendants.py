"""Kill a command together with all processes that it has started. Shell.

A process group is not enough: timeout(1) makes a group of its own, and su(1) a session. This file
also runs as a script without site packages, so it imports only from the standard library.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

ROUNDS_MAX = 20
"""How often /proc is searched for processes that were forked during the previous search."""
_GUARD = 'read leader && { read _; exec "$0" -I -S "$1" "$leader"; }'
_GUARD_END_S = 1.0


def kill_tree(leader: int) -> None:
    """Kill a process, the members of the session that it leads, and all their descendants.

    The caller must not have reaped the process, or its pid may belong to another by now.
    """
    with suppress(OSError):
        os.killpg(leader, signal.SIGSTOP)
    _send([leader], signal.SIGSTOP)  # It dies last, so that its children can still be found.
    tree = {leader}
    parents: dict[int, int] = {}
    with suppress(OSError):
        for _ in range(ROUNDS_MAX):
            found = session_members(leader) - tree
            _send(found, signal.SIGSTOP)
            parents |= {pid: _parent_of(pid) for pid in _all_pids() if pid not in parents}
            while children := _children_of(tree | found, parents):
                # A shell that saw its child die would go on to its next command.
                _send(children, signal.SIGSTOP)
                found |= children
            if not found:
                break
            _send(found, signal.SIGKILL)
            tree |= found
    _send([leader], signal.SIGKILL)


def ancestors() -> Iterator[int]:
    """Yield the pid of this process's parent, of its grandparent, and so on."""
    pid = os.getppid()
    while pid:
        yield pid
        pid = _parent_of(pid)


def session_members(leader: int) -> set[int]:
    """Return the other processes in the session that a process leads. Raises OSError."""
    members = set()
    for pid in _all_pids():
        with suppress(OSError):
            if pid != leader and os.getsid(pid) == leader:
                members.add(pid)
    return members


class SessionGuard:
    """A sleeping shell that kills a command's session if this process dies. Raises OSError."""

    def __init__(self) -> None:
        self._process = subprocess.Popen(
            ["/bin/sh", "-c", _GUARD, sys.executable, __file__],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd="/",
            start_new_session=True,
        )
        assert self._process.stdin is not None
        self._pipe = self._process.stdin

    def watch_own_session(self) -> None:
        """Guard the caller's session. Call it in the session's leader, before the exec."""
        self._pipe.write(b"%d\n" % os.getpid())

    def dismiss(self) -> None:
        """End the guard, and leave the session alone."""
        self._process.kill()
        self._pipe.close()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(_GUARD_END_S)


def _all_pids() -> list[int]:
    """Return the pids of all processes. Raises OSError."""
    return [int(name) for name in os.listdir("/proc") if name.isdigit()]


def _parent_of(pid: int) -> int:
    """Return the pid of a process's parent, or 0 if the process is gone."""
    # The shorter file `stat` cannot be read while the process waits for a disk in execve(2).
    with suppress(OSError, IndexError):
        return int(Path(f"/proc/{pid}/status").read_bytes().split(b"\nPPid:")[1].split()[0])
    return 0


def _children_of(pids: set[int], parents: dict[int, int]) -> set[int]:
    """Return the processes outside `pids` whose parent is in `pids`."""
    return {pid for pid, parent in parents.items() if parent in pids} - pids


def _send(pids: Iterable[int], number: signal.Signals) -> None:
    """Send a signal to those of the processes that still exist."""
    for pid in pids:
        with suppress(OSError):
            os.kill(pid, number)


if __name__ == "__main__":
    kill_tree(int(sys.argv[1]))
