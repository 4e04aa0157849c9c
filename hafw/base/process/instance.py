"""Ensure one instance of each daemon per node, by an exclusive flock. Shell.

The lock is what counts: the kernel drops it when the process dies, however it dies. The pid file
beside it only names the holder, and is believed only if the kernel confirms that this process
holds the lock. So a stale pid file, a reused pid or a half-written file never passes for a daemon.

Files in /run can be removed under a running daemon, by tmpfiles or by hand. So each daemon also
binds an abstract Unix address in its network namespace, which nobody can remove. The daemon can be
found by that address, and no second one starts beside it.

The packages `cluster` and `sync` use this module too.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import re
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Self

from hafw.base.durable import write_atomically
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.base.process.privileges import ACCOUNTS, user_of
from hafw.base.process.root_helper import AsRoot, Descriptor

_CLAIM_S_MAX = 0.2
"""How long a claim retries, because a probe (`running_pid`) may hold the lock for microseconds."""


class Instance:
    """The lock that makes this process the only `daemon` of its node, until `release` or exit."""

    def __init__(
        self, paths: NodePaths, daemon: str, lock_fd: int, name_fd: int | None = None
    ) -> None:
        self.daemon = daemon
        self._paths = paths
        self._pid_file = paths.pid(daemon)
        self._lock_fd: int | None = lock_fd
        self._name_fd = name_fd
        self._pid = os.getpid()
        self._remove_pid_file = AsRoot(self._unlink_pid_file)
        self._check = AsRoot(self._files_in_place)
        self._restore = AsRoot(self._restore_files)

    def release(self) -> None:
        """Remove the pid file, then drop the lock. Idempotent."""
        if self._lock_fd is None:
            return
        with suppress(OSError):  # A pid file without the lock means nothing.
            self._remove_pid_file()
        os.close(self._lock_fd)
        if self._name_fd is not None:
            os.close(self._name_fd)
        self._lock_fd = None

    def keep_for_exec(self) -> str:
        """Let the lock outlive an exec, and return the text that `resume_instance` needs."""
        fds = [fd for fd in (self._lock_fd, self._name_fd) if fd is not None]
        for fd in fds:
            os.set_inheritable(fd, True)
        self._lock_fd = None
        return " ".join(map(str, fds))

    def in_place(self) -> bool:
        """Return True if the pid file exists and the lock file is still the one this process
        holds.
        """
        return self._check(self._lock_identity())

    def renew(self) -> None:
        """Recreate the lock file and the pid file after somebody removed them. Raises
        StateError.
        """
        assert self._lock_fd is not None, "released"
        if (new := self._restore(self._lock_identity())) is not None:
            os.close(self._lock_fd)
            self._lock_fd = new

    def _lock_identity(self) -> tuple[int, int]:
        """Return the device and inode number of the lock file that this process holds."""
        assert self._lock_fd is not None, "released"
        held = os.fstat(self._lock_fd)
        return held.st_dev, held.st_ino

    def _unlink_pid_file(self) -> None:
        """Remove the daemon's pid file, if it exists."""
        self._pid_file.unlink(missing_ok=True)

    def _files_in_place(self, lock: tuple[int, int]) -> bool:
        """Return True if the pid file exists and the lock file has the given device and inode."""
        return self._pid_file.exists() and self._lock_in_place(lock)

    def _lock_in_place(self, lock: tuple[int, int]) -> bool:
        """Return True if the daemon's lock file exists and has the given device and inode."""
        with suppress(OSError):
            found = os.stat(self._paths.lock(self.daemon))
            return (found.st_dev, found.st_ino) == lock
        return False

    def _restore_files(self, lock: tuple[int, int]) -> Descriptor | None:
        """Write the pid file, and return a new lock if the old one was removed."""
        ensure_run_directory(self._paths)
        new = None if self._lock_in_place(lock) else _take_lock(self._paths, self.daemon)
        try:
            write_atomically(self._pid_file, f"{self._pid}\n".encode(), mode=0o644)
        except StateError:
            if new is not None:
                os.close(new)
            raise
        return None if new is None else Descriptor(new)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.release()


def claim_instance(paths: NodePaths, daemon: str) -> Instance:
    """Lock `paths.lock(daemon)` for the life of this process, and write its pid file.

    Raises StateError if another process holds the lock, or the directory cannot be used.
    """
    ensure_run_directory(paths)
    fd = _take_lock(paths, daemon)
    try:
        name_fd = _take_name(paths, daemon)
    except BaseException:
        os.close(fd)
        raise
    try:
        write_atomically(paths.pid(daemon), f"{os.getpid()}\n".encode(), mode=0o644)
    except BaseException:
        os.close(fd)
        os.close(name_fd)
        raise
    return Instance(paths, daemon, fd, name_fd)


def resume_instance(paths: NodePaths, daemon: str, kept: str) -> Instance:
    """Return the lock that this process held before an exec (`Instance.keep_for_exec`)."""
    ensure_run_directory(paths)
    fds = [int(fd) for fd in kept.split()]
    for fd in fds:
        os.set_inheritable(fd, False)
    return Instance(paths, daemon, *fds)


def _take_lock(paths: NodePaths, daemon: str) -> int:
    """Open and flock a daemon's lock file; return the descriptor. Raises StateError if it is
    held.
    """
    try:
        fd = os.open(paths.lock(daemon), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise StateError(f"cannot open {paths.lock(daemon)}: {error.strerror}") from None
    deadline = time.monotonic() + _CLAIM_S_MAX
    while not _try_lock(fd):
        if time.monotonic() > deadline:
            os.close(fd)
            pid = running_pid(paths, daemon)
            holder = f" (pid {pid})" if pid is not None else ""
            raise StateError(f"{_full_name(daemon)} is already running for {paths.node}{holder}")
        time.sleep(0.005)
    return fd


def _take_name(paths: NodePaths, daemon: str) -> int:
    """Bind the daemon's abstract Unix address, and return the socket's descriptor.

    Raises StateError if another instance of the daemon has the address.
    """
    held = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    try:
        held.bind(_abstract_name(paths, daemon))
    except OSError:
        # Any user may bind the address to keep us from starting. Then only the lock counts.
        if (pid := _holder_of_name(paths, daemon)) is not None:
            held.close()
            raise StateError(
                f"{_full_name(daemon)} is already running for {paths.node} (pid {pid}), though "
                f"its files in {paths.run} were removed; end it first: kill {pid}"
            ) from None
    return held.detach()


def _abstract_name(paths: NodePaths, daemon: str) -> str:
    """Return the daemon's abstract Unix address, with the path hashed to fit into 107 bytes."""
    digest = hashlib.sha256(str(paths.run).encode()).hexdigest()[:16]
    return f"\0hafw-{digest}-{daemon}"


def _holder_of_name(paths: NodePaths, daemon: str) -> int | None:
    """Return the pid of the process that has bound the daemon's abstract address, or None.

    Only a process of a user that the daemon may run as counts, because an abstract address has no
    permissions.
    """
    name = _abstract_name(paths, daemon)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as asking:
        try:
            asking.connect(name)
        except OSError:
            return None
    shown = f" @{name[1:]}"
    with suppress(OSError):
        for line in Path("/proc/thread-self/net/unix").read_text().splitlines():
            if line.endswith(shown):
                link = f"socket:[{line.split()[6]}]"
                pid = next((pid for pid in all_pids() if _has_open(pid, link)), None)
                if pid is not None and os.stat(f"/proc/{pid}").st_uid in _users(daemon):
                    return pid
    return None


def _users(daemon: str) -> set[int]:
    """Return the user ids that the daemon may have."""
    found = {0, os.geteuid()}
    if daemon in ACCOUNTS:
        found |= {user_of(daemon).uid, ACCOUNTS[daemon][1]}  # The account may be newer than it.
    return found


def _has_open(pid: int, link: str) -> bool:
    """Return True if a process has a descriptor whose link in /proc reads `link`."""
    with suppress(OSError):
        for name in os.listdir(f"/proc/{pid}/fd"):
            with suppress(OSError):  # Closed since.
                if os.readlink(f"/proc/{pid}/fd/{name}") == link:
                    return True
    return False


@contextmanager
def prevent_daemon_start(paths: NodePaths, daemon: str) -> Iterator[bool]:
    """Keep a daemon from starting during the block; yield False if it is already running.

    Use it only for microseconds: meanwhile `running_pid` takes this process for the daemon.
    """
    ensure_run_directory(paths)
    fd = os.open(paths.lock(daemon), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        deadline = time.monotonic() + _CLAIM_S_MAX
        while not (free := _try_lock(fd)) and time.monotonic() < deadline:
            time.sleep(0.005)
        yield free and _holder_of_name(paths, daemon) is None
    finally:
        os.close(fd)


def running_pid(paths: NodePaths, daemon: str) -> int | None:
    """Return the pid of a node's running daemon, or None if it does not run.

    The daemon is the process that holds the lock, or the abstract address if the lock was removed.
    """
    try:
        fd = os.open(paths.lock(daemon), os.O_RDWR | os.O_CLOEXEC)
    except (FileNotFoundError, NotADirectoryError):
        return _holder_of_name(paths, daemon)
    except OSError as error:
        raise StateError(f"cannot open {paths.lock(daemon)}: {error.strerror}") from None
    try:
        lock_stat = os.fstat(fd)
        for _ in range(3):
            pid = _read_pid(paths.pid(daemon))
            if pid is not None and (_holds(pid, lock_stat) or _holds_hidden(pid, lock_stat)):
                return pid
            if _try_lock(fd):
                # Nobody held it; closing the descriptor gives it back.
                return _holder_of_name(paths, daemon)
            time.sleep(0.005)  # Held, but the pid file is not there yet: it is starting.
        return next((pid for pid in all_pids() if _holds(pid, lock_stat)), None)
    finally:
        os.close(fd)


def process_state(pid: int) -> tuple[str, float] | None:
    """Return a process's state letter and its age in seconds from /proc, or None if it is gone."""
    try:
        text = Path(f"/proc/{pid}/stat").read_text()
        boot_s = float(Path("/proc/uptime").read_text().split()[0])
    except (OSError, ValueError):
        return None
    fields = text.rpartition(")")[2].split()  # proc(5): the name may hold spaces and brackets.
    ticks = os.sysconf("SC_CLK_TCK")
    return fields[0], max(0.0, boot_s - int(fields[19]) / ticks)


def ensure_run_directory(paths: NodePaths) -> None:
    """Create /run/hafw/NODE, accessible to its owner only, because its sockets accept commands.

    Anybody may list the directory above it. Raises StateError.
    """
    try:
        paths.run.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        paths.run.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        raise StateError(
            f"cannot create {paths.run}: {error.strerror}; run hafw as root, or a witness as the "
            f"owner of {paths.run.parent}"
        ) from None


def _full_name(daemon: str) -> str:
    """Return a daemon's program name, such as "hafw-leased" for "leased"."""
    return daemon if daemon == "hafwd" else f"hafw-{daemon}"


def _try_lock(fd: int) -> bool:
    """Try to take an exclusive flock without waiting; return True on success."""
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _read_pid(path: Path) -> int | None:
    """Return the pid in a pid file, or None if the file is missing or invalid."""
    try:
        pid = int(path.read_text())
    except (OSError, ValueError):
        return None
    return pid if pid > 0 else None


def _holds(pid: int, target: os.stat_result) -> bool:
    """Return True if a process holds a flock on the file `target` (proc_pid_fdinfo(5)).

    Having the file open is not enough, because a probe has it open too.
    """
    process = f"/proc/{pid}"
    try:
        names = os.listdir(f"{process}/fd")
    except OSError:
        return False
    for name in names:
        # A descriptor may be closed after it was listed.
        with suppress(OSError):
            if os.path.samestat(os.stat(f"{process}/fd/{name}"), target):
                text = Path(f"{process}/fdinfo/{name}").read_text()
                if any(line.startswith("lock:") and "FLOCK" in line for line in text.splitlines()):
                    return True
    return False


def _holds_hidden(pid: int, target: os.stat_result) -> bool:
    """Return True if a process whose descriptors we may not see holds a flock on `target`.

    Root in a container lacks CAP_SYS_PTRACE, but anybody may read proc_locks(5). The device is not
    compared, because btrfs and overlayfs report another one to stat(2).
    """
    with suppress(OSError):
        try:
            os.readlink(f"/proc/{pid}/exe")
        except PermissionError:
            entry = rf"^\d+: FLOCK +ADVISORY +WRITE +{pid} \w+:\w+:{target.st_ino} "
            return re.search(entry, Path("/proc/locks").read_text(), re.MULTILINE) is not None
    return False


def all_pids() -> list[int]:
    """Return the pids of all processes in /proc, in ascending order."""
    return sorted(int(name) for name in os.listdir("/proc") if name.isdigit())
