"""Create the lab's network namespaces, run code in them, and find their processes.

`call_in` runs a function in a thread that has entered the namespace. The caller's own thread never
moves, and the mount namespace is shared, so bpffs and /run are the same everywhere. Processes are
found by the inode of ``/proc/PID/ns/net``, which is more reliable than names or PID files.
"""

from __future__ import annotations

import ctypes
import os
import signal
import threading
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Generic, TypeVar

from hafw.base.errors import KernelError, StateError
from hafw.kernel import netns
from hafw.lab.timeouts import IdleTimeout

SWITCH = "sw"
"""The name of the lab host that contains the bridges."""
PASS_MARK = 0x68616677
"""The packet mark that lets a frame bypass a fault in the switch (`hafw.lab.switch`)."""
SO_MARK = 36
CLONE_NEWNET = 0x40000000
MS_BIND = 4096
MS_REC = 16384
MS_SHARED = 1 << 20
KILL_WAIT_S = 5.0
"""How long SIGKILLed processes may take to disappear before that is an error."""

_libc = ctypes.CDLL(None, use_errno=True)
T = TypeVar("T")


def namespace_of(host: str) -> str:
    """Return the namespace name of a lab host: a node, the client, the server or the switch."""
    return f"hafw-{host}"


def namespace_path(namespace: str) -> Path:
    """Return the path of a named network namespace under /run/netns."""
    return netns.path_of(namespace)


def namespace_inode(namespace: str) -> int | None:
    """Return the namespace's inode number, or None if the namespace does not exist.

    A plain file left by an interrupted creation does not count, because it is not on nsfs.
    """
    try:
        status = namespace_path(namespace).stat()
    except OSError:
        return None
    return status.st_ino if status.st_dev == Path("/proc/self/ns/net").stat().st_dev else None


def enter(namespace: str) -> None:
    """Move the calling thread into a lab namespace. Use this only in a dedicated thread."""
    try:
        netns.enter(namespace)
    except StateError:
        raise StateError(
            f"there is no network namespace {namespace}; is the lab up? (`hafwctl lab up`)"
        ) from None


class _Call(threading.Thread, Generic[T]):
    """A thread that runs one function in a network namespace and keeps its result or exception."""

    def __init__(self, namespace: str, function: Callable[[], T]) -> None:
        super().__init__(name=f"in-{namespace}", daemon=True)
        self._namespace = namespace
        self._function = function
        self.result: T | None = None
        self.error: BaseException | None = None

    def run(self) -> None:
        """Enter the network namespace in this thread, and call the function there."""
        try:
            enter(self._namespace)
            self.result = self._function()
        except BaseException as error:  # noqa: BLE001  # Re-raised in the caller's thread.
            self.error = error


def call_in(namespace: str, function: Callable[[], T]) -> T:
    """Run a function in a new thread inside a namespace, and return its result or re-raise.

    This also works when the caller runs an asyncio loop, where pyroute2's synchronous API fails.
    """
    call = _Call(namespace, function)
    call.start()
    call.join()
    if call.error is not None:
        raise call.error
    return call.result  # type: ignore[return-value]  # None only if T is None


def create_namespace(namespace: str) -> None:
    """Create a named network namespace, as `ip netns add` does.

    Raises StateError if the name exists, or KernelError.
    """
    path = namespace_path(namespace)
    thread = _Creation(path)
    thread.start()
    thread.join()
    if thread.error is not None:
        raise thread.error


class _Creation(threading.Thread):
    """A thread that creates a named network namespace, so that the caller's thread stays put."""

    def __init__(self, path: Path) -> None:
        super().__init__(name=f"make-{path.name}", daemon=True)
        self._path = path
        self.error: Exception | None = None

    def run(self) -> None:
        """Create the network namespace in this thread, and keep any error for the caller."""
        try:
            self._create()
        except (KernelError, StateError) as error:  # Re-raised in the caller's thread.
            self.error = error

    def _create(self) -> None:
        """Unshare this thread's network namespace and bind-mount it under /run/netns."""
        where = os.fsencode(netns.NETNS_DIR)
        netns.NETNS_DIR.mkdir(mode=0o755, exist_ok=True)
        # As in iproute2's netns_add (ip/ipnetns.c), make the directory a shared mount, so that an
        # unmount reaches every mount namespace that has a copy.
        if _libc.mount(b"", where, b"none", MS_SHARED | MS_REC, None) != 0:
            self._mount(where, where, MS_BIND | MS_REC)
            self._mount(b"", where, MS_SHARED | MS_REC)
        try:
            os.close(os.open(self._path, os.O_RDONLY | os.O_CREAT | os.O_EXCL, 0))
        except FileExistsError:
            raise StateError(f"{self._path} exists already; `hafwctl lab down` first") from None
        if _libc.unshare(CLONE_NEWNET) != 0:
            raise KernelError(ctypes.get_errno(), "unshare", self._path.name, "root is needed")
        self._mount(b"/proc/thread-self/ns/net", os.fsencode(self._path), MS_BIND)

    @staticmethod
    def _mount(source: bytes, target: bytes, flags: int) -> None:
        """Call mount(2). Raises KernelError."""
        if _libc.mount(source, target, b"none", flags, None) != 0:
            raise KernelError(ctypes.get_errno(), "mount", os.fsdecode(target))


def read_cmdline(pid: int) -> list[str]:
    """Return the command line of a process; empty if it has exited or is a zombie."""
    try:
        raw = Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return []
    return [part.decode(errors="replace") for part in raw.split(b"\0") if part]


def processes_in(inodes: set[int]) -> list[int]:
    """Return the PIDs of the processes in the network namespaces with these inodes.

    The caller and the init processes of containers are excluded.
    """
    found = []
    own = os.getpid()
    for entry in os.listdir("/proc"):
        if not entry.isdigit() or int(entry) == own:
            continue
        try:
            inode = os.stat(f"/proc/{entry}/ns/net").st_ino
        except OSError:
            continue  # The process has exited. A zombie has no namespace either.
        if inode in inodes and not is_container(int(entry)):
            found.append(int(entry))
    return sorted(found)


def is_container(pid: int) -> bool:
    """Return True if the process is PID 1 of a nested PID namespace (NSpid in its status)."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return False
    numbers = next((line.split()[1:] for line in lines if line.startswith("NSpid:")), [])
    return len(numbers) > 1 and numbers[-1] == "1"


def _entering(namespaces: Collection[str]) -> list[int]:
    """Return the PIDs of `nsenter` processes that are about to enter one of the namespaces."""
    options = {f"--net={namespace_path(name)}" for name in namespaces}
    return [
        int(entry)
        for entry in os.listdir("/proc")
        if entry.isdigit()
        and (words := read_cmdline(int(entry)))
        and words[0].rpartition("/")[2] == "nsenter"
        and options.intersection(words[1:2])
    ]


def kill_all_in(namespaces: Collection[str]) -> int:
    """Kill every process in these namespaces, and return how many were killed.

    Two consecutive scans must find nothing, because a parent may fork between a scan and its
    signal. Raises StateError if a process survives `KILL_WAIT_S`, stuck in the kernel.
    """
    inodes = {inode for name in namespaces if (inode := namespace_inode(name)) is not None}
    killed: set[int] = set()
    patience = IdleTimeout(KILL_WAIT_S)
    empty_looks = 0
    while empty_looks < 2:
        pids = {*processes_in(inodes), *_entering(namespaces)}
        if pids and patience.is_over:
            words = "; ".join(f"{pid} ({' '.join(read_cmdline(pid)[:3])})" for pid in pids)
            raise StateError(f"processes survived SIGKILL for {KILL_WAIT_S:g} s: {words}")
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
                killed.add(pid)
        empty_looks = 0 if pids else empty_looks + 1
        time.sleep(0.005)
    return len(killed)
