"""One instance of a daemon per node, by an exclusive flock.

The lock is the truth: the kernel drops it when the process dies, however it dies. The pid file
beside it only names the holder, and is believed only if the kernel says that this process holds
the lock. So a stale pid file, a recycled pid or a half-written file never passes for a daemon.

Files in /run can be removed under a daemon (tmpfiles, a tidy hand). So each also holds a name that
nobody can remove, an abstract Unix address of its network namespace: who it belongs to is found
by it, and no second one starts beside it.

A foundation: `cluster` and `sync` use it too. Shell: touches files, /proc and locks.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Self

from hafw.errors import StateError
from hafw.paths import NodePaths
from hafw.privileges import ACCOUNTS, NOBODY_ID, user_of
from hafw.root_helper import AsRoot, Descriptor

_CLAIM_S_MAX = 0.2
"""A probe (`running_pid`) may hold the lock for microseconds: a claim tries again this long."""


class Instance:
    """The right to be `daemon` of this node; held until `release` or the end of the process."""

    def __init__(self, paths: NodePaths, daemon: str, lock_fd: int, name_fd: int) -> None:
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
        os.close(self._name_fd)
        self._lock_fd = None

    def in_place(self) -> bool:
        """Whether lock and pid file are still the files that others look at."""
        return self._check(self._lock_identity())

    def renew(self) -> None:
        """Lock and pid file anew, after somebody removed them. Raises StateError."""
        assert self._lock_fd is not None, "released"
        if (new := self._restore(self._lock_identity())) is not None:
            os.close(self._lock_fd)
            self._lock_fd = new

    def _lock_identity(self) -> tuple[int, int]:
        assert self._lock_fd is not None, "released"
        held = os.fstat(self._lock_fd)
        return held.st_dev, held.st_ino

    def _unlink_pid_file(self) -> None:
        self._pid_file.unlink(missing_ok=True)

    def _files_in_place(self, lock: tuple[int, int]) -> bool:
        return self._pid_file.exists() and self._lock_in_place(lock)

    def _lock_in_place(self, lock: tuple[int, int]) -> bool:
        with suppress(OSError):
            found = os.stat(self._paths.lock(self.daemon))
            return (found.st_dev, found.st_ino) == lock
        return False

    def _restore_files(self, lock: tuple[int, int]) -> Descriptor | None:
        """Write the pid file, and return a new lock if the old one was removed."""
        ensure_run_folder(self._paths)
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
    """Lock `paths.lock(daemon)` for the life of this process and write its pid file.

    Raises StateError if another process holds the lock, or the folder cannot be used.
    """
    ensure_run_folder(paths)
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


def _take_lock(paths: NodePaths, daemon: str) -> int:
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
    held = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    try:
        held.bind(_abstract_name(paths, daemon))
    except OSError:
        # Anybody may have taken it, to keep us from starting: then there is only the lock.
        if (pid := _holder_of_name(paths, daemon)) is not None:
            held.close()
            raise StateError(
                f"{_full_name(daemon)} is already running for {paths.node} (pid {pid}), though "
                f"its files in {paths.run} were removed; end it first: kill {pid}"
            ) from None
    return held.detach()


def _abstract_name(paths: NodePaths, daemon: str) -> str:
    """Of fixed length: an address has 107 bytes, a path may have more."""
    digest = hashlib.sha256(str(paths.run).encode()).hexdigest()[:16]
    return f"\0hafw-{digest}-{daemon}"


def _holder_of_name(paths: NodePaths, daemon: str) -> int | None:
    """Who runs although there is no lock of his to be found. Only a process that hafw may have
    started counts: an abstract address has no permissions."""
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
                pid = next((pid for pid in _all_pids() if _has_open(pid, link)), None)
                if pid is not None and os.stat(f"/proc/{pid}").st_uid in _users(daemon):
                    return pid
    return None


def _users(daemon: str) -> set[int]:
    """Return the user ids that the daemon may have."""
    found = {0, os.geteuid()}
    if daemon in ACCOUNTS:
        found |= {user_of(daemon).uid, ACCOUNTS[daemon][1]}  # The account may be newer than it.
    if daemon == "raftd":
        found.add(NOBODY_ID)  # Earlier releases ran it as nobody if there was no user hafw.
    return found


def _has_open(pid: int, link: str) -> bool:
    with suppress(OSError):
        for name in os.listdir(f"/proc/{pid}/fd"):
            with suppress(OSError):  # Closed since.
                if os.readlink(f"/proc/{pid}/fd/{name}") == link:
                    return True
    return False


@contextmanager
def daemon_kept_out(paths: NodePaths, daemon: str) -> Iterator[bool]:
    """Whether the daemon does not run; if so, it cannot start while the block runs. For blocks of
    microseconds: who looks meanwhile (`running_pid`) would take this process for the daemon."""
    ensure_run_folder(paths)
    fd = os.open(paths.lock(daemon), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        deadline = time.monotonic() + _CLAIM_S_MAX
        while not (free := _try_lock(fd)) and time.monotonic() < deadline:
            time.sleep(0.005)
        yield free and _holder_of_name(paths, daemon) is None
    finally:
        os.close(fd)


def running_pid(paths: NodePaths, daemon: str) -> int | None:
    """Pid of the process that holds the daemon's lock, or its name if the lock was removed; None
    if nobody does."""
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
            if pid is not None and _holds(pid, lock_stat):
                return pid
            if _try_lock(fd):
                # Nobody held it; closing the descriptor gives it back.
                return _holder_of_name(paths, daemon)
            time.sleep(0.005)  # Held, but the pid file is not there yet: it is starting.
        return next((pid for pid in _all_pids() if _holds(pid, lock_stat)), None)
    finally:
        os.close(fd)


def process_state(pid: int) -> tuple[str, float] | None:
    """(state letter, seconds since its start) of a process, by /proc; None if it is gone."""
    try:
        text = Path(f"/proc/{pid}/stat").read_text()
        boot_s = float(Path("/proc/uptime").read_text().split()[0])
    except (OSError, ValueError):
        return None
    fields = text.rpartition(")")[2].split()  # proc(5): the name may hold spaces and brackets.
    ticks = os.sysconf("SC_CLK_TCK")
    return fields[0], max(0.0, boot_s - int(fields[19]) / ticks)


def ensure_run_folder(paths: NodePaths) -> None:
    """Create /run/hafw/NODE, open to its owner only: its sockets take commands. The folder
    above it may be listed by anybody. Raises StateError."""
    try:
        paths.run.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        paths.run.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        raise StateError(
            f"cannot create {paths.run}: {error.strerror}; hafw's daemons run as root"
        ) from None


def write_atomically(path: Path, content: bytes, *, mode: int) -> None:
    """Replace `path` so that a reader sees the old content or the new, never a part.
    Raises StateError."""
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, mode)
        with os.fdopen(fd, "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary, path)
    except OSError as error:
        with suppress(OSError):
            temporary.unlink(missing_ok=True)
        raise StateError(f"cannot write {path}: {error.strerror}") from None


def _full_name(daemon: str) -> str:
    return daemon if daemon == "hafwd" else f"hafw-{daemon}"


def _try_lock(fd: int) -> bool:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _read_pid(path: Path) -> int | None:
    try:
        pid = int(path.read_text())
    except (OSError, ValueError):
        return None
    return pid if pid > 0 else None


def _holds(pid: int, target: os.stat_result) -> bool:
    """The process has the lock file open by a descriptor that holds a flock: proc_pid_fdinfo(5),
    a line ``lock: 1: FLOCK ...``. Having it open is not enough: a probe has it open too."""
    folder = f"/proc/{pid}"
    try:
        names = os.listdir(f"{folder}/fd")
    except OSError:
        return False
    for name in names:
        # A descriptor may be closed between the listing and the look.
        with suppress(OSError):
            if os.path.samestat(os.stat(f"{folder}/fd/{name}"), target):
                text = Path(f"{folder}/fdinfo/{name}").read_text()
                if any(line.startswith("lock:") and "FLOCK" in line for line in text.splitlines()):
                    return True
    return False


def _all_pids() -> list[int]:
    return sorted(int(name) for name in os.listdir("/proc") if name.isdigit())
