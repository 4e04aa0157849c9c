"""The lab's files: its directory, lock and state, and the node directories that it creates.

=============================  ==============================================================
/run/hafw/lab.lock             flock held during `up` and `down`
/run/hafw/lab/state.json       the requested parameters, and whether `up` completed
/run/hafw/lab/cluster.yaml     the nodes' configuration, with any timer overrides
/run/hafw/lab/policy.yaml      the nodes' policy
/run/hafw/lab/labd.{pid,log}   the supervisor
/run/hafw/lab/routers.pid      the process that sets static routes, with routers.log
/run/hafw/lab/NODE.hold        labd does not restart this node
/run/hafw/lab/NODE.hafwd.log   the output of a node's hafwd
/run/hafw/lab/NODE.clock       a node's wall clock (`hafw.lab.clock`), with clock_step.so
=============================  ==============================================================

/etc/hafw/NODE and /var/lib/hafw/NODE get a `MARKER` file. Only marked directories are removed, so
a lab never deletes the keys of a real node with the same name.
"""

from __future__ import annotations

import errno
import fcntl
import json
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Literal

from hafw.base.durable import write_atomically
from hafw.base.errors import RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.kernel.sysctl import NO_PICKUP_FILE

MARKER = ".made-by-hafwctl-lab"


def run_root() -> Path:
    """Return the runtime directory shared by all nodes, /run/hafw."""
    return NodePaths("lab").run.parent


def lab_directory() -> Path:
    """Return the lab's runtime directory, /run/hafw/lab."""
    return run_root() / "lab"


@contextmanager
def pickup(*, allowed: bool, root: Path = Path("/")) -> Iterator[None]:
    """Allow or forbid that this machine's gateways pick up TCP connections after a takeover.

    A connection that is picked up survives without a replica, which would hide a fault. `root` is
    the root directory of the gateways' processes.
    """
    file = root / NO_PICKUP_FILE.relative_to("/")

    def set_allowed(is_allowed: bool) -> None:
        if is_allowed:
            file.unlink(missing_ok=True)
        else:
            file.touch()

    was_allowed = not file.exists()
    set_allowed(allowed)
    try:
        yield
    finally:
        if allowed != was_allowed:  # Otherwise the process that has made the file removes it.
            set_allowed(was_allowed)


def hold_file(node: str) -> Path:
    """Return the path of the file whose presence stops labd from restarting a node."""
    return lab_directory() / f"{node}.hold"


RoutingKind = Literal["static", "frr", "bird"]
Follow = Literal["holder", "ecmp", "none"]
"""Where static routes lead: to the ACTIVE node, to all live gateways, or where a user points."""


@dataclass(frozen=True, slots=True)
class Routing:
    """How the routers of a routed lab learn their routes. `follow` and `late_s` are for static."""

    kind: RoutingKind = "static"
    follow: Follow = "holder"
    late_s: float = 0.0
    on_routers: RoutingKind | None = None
    """The routers' daemon, if it is not the gateways' daemon."""

    @property
    def router_kind(self) -> RoutingKind:
        """What the routers run."""
        return self.on_routers or self.kind


STATIC_ROUTING = Routing()


@dataclass(frozen=True, slots=True)
class LabState:
    """The stored parameters of a lab. `complete` is True once its `up` has finished."""

    complete: bool
    bare: bool
    heartbeat_ms: int | None
    lease_ms: int | None
    without: tuple[str, ...]
    source: str
    """The cluster file from which the lab was built."""
    nodes: tuple[str, ...]
    namespaces: dict[str, int] = field(default_factory=dict)
    """The inode of each namespace, to detect one that somebody else has recreated."""
    conntrack_max_before: int | None = None
    """The machine's previous nf_conntrack_max, if the lab raised it."""
    routing: Routing = STATIC_ROUTING
    routers: tuple[str, ...] = ()

    def asked_for(self) -> tuple[object, ...]:
        """Return the parameters that must match for a second `up` to reuse this lab."""
        return (
            self.bare,
            self.heartbeat_ms,
            self.lease_ms,
            self.without,
            self.source,
            self.routing,
        )


def write_state(state: LabState) -> None:
    """Write the lab's state.json atomically."""
    document = asdict(state)
    if state.routing.on_routers is None:
        del document["routing"]["on_routers"]  # Earlier releases refuse an unknown key.
    text = json.dumps(document, indent=1) + "\n"
    write_atomically(lab_directory() / "state.json", text.encode(), mode=0o644)


def read_state() -> LabState | None:
    """Read the lab's state.json. Return None if it is missing or damaged."""
    try:
        document = json.loads((lab_directory() / "state.json").read_text())
        document["without"] = tuple(document["without"])
        document["nodes"] = tuple(document["nodes"])
        document["routers"] = tuple(document.get("routers", ()))
        document["routing"] = Routing(**document.get("routing", {}))
        return LabState(**document)
    except (OSError, ValueError, TypeError, KeyError):
        return None


@contextmanager
def lab_lock(what: str) -> Iterator[None]:
    """Hold the lab's lock for the operation `what`. Raises RefusedError if it is already held.

    The holder deletes the lock file before releasing it. After locking, check that the path still
    refers to the locked file.
    """
    path = run_root() / "lab.lock"
    while True:
        try:
            path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except FileNotFoundError:
            continue  # A concurrent `down` has just removed the directory.
        except OSError as error:
            raise StateError(f"cannot open {path}: {error.strerror}") from None
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = os.pread(fd, 100, 0).decode(errors="replace").strip() or "another process"
            os.close(fd)
            raise RefusedError(
                f"cannot {what}: {holder} is in progress; wait until it finishes"
            ) from None
        with suppress(FileNotFoundError):
            if path.stat().st_ino == os.fstat(fd).st_ino:
                break
        os.close(fd)
    try:
        os.truncate(fd, 0)
        os.pwrite(fd, f"{what} (pid {os.getpid()})".encode(), 0)
        yield
    finally:
        path.unlink(missing_ok=True)
        with suppress(OSError):
            path.parent.rmdir()  # Succeeds only if the directory is empty.
        os.close(fd)


# ---- node directories -----------------------------------------------------------------------


def _node_folders(paths: NodePaths) -> tuple[Path, Path]:
    """Return a node's configuration and state directories."""
    return paths.etc, paths.lib


def require_node_directories_free(nodes: list[str]) -> None:
    """Raise RefusedError if a node's directory has content that the lab did not create."""
    for node in nodes:
        for folder in _node_folders(NodePaths(node)):
            if folder.exists() and not (folder / MARKER).exists() and any(folder.iterdir()):
                raise RefusedError(
                    f"{folder} exists and was not made by the lab: either a node named {node} is "
                    "installed here, or an earlier lab left it. Nothing was changed. If it is a "
                    f"leftover: rm -r {folder}; otherwise rename the lab's nodes (--config)"
                )


def create_node_directories(paths: NodePaths) -> None:
    """Create /etc/hafw/NODE and /var/lib/hafw/NODE with mode 0700, marked as the lab's."""
    for folder in _node_folders(paths):
        folder.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        folder.mkdir(mode=0o700, exist_ok=True)
        folder.chmod(0o700)
        (folder / MARKER).touch(mode=0o600)


def is_marked(node: str) -> bool:
    """Return True if one of the node's directories has the lab's marker file."""
    return any((folder / MARKER).exists() for folder in _node_folders(NodePaths(node)))


def remove_node_directories(node: str) -> None:
    """Remove a node's marked directories, its run directory and its BPF pins."""
    paths = NodePaths(node)
    for folder in _node_folders(paths):
        if (folder / MARKER).exists():
            # The marker goes last, so that an interrupted removal is resumed.
            for entry in folder.iterdir():
                if entry.name != MARKER:
                    _remove(entry)
            (folder / MARKER).unlink()
        _remove_if_empty(folder)
        _remove_if_empty(folder.parent)
    _remove(paths.run)
    _remove(paths.bpf)
    _remove_if_empty(paths.bpf.parent)


def _remove(path: Path) -> None:
    """Remove a file or a directory tree, if it exists. Raises StateError on failure."""
    try:
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
    except OSError as error:
        raise StateError(f"cannot remove {error.filename or path}: {error.strerror}") from None


def _remove_if_empty(folder: Path) -> None:
    """Remove a directory if it exists and is empty."""
    try:
        folder.rmdir()
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTEMPTY, errno.EEXIST, errno.EBUSY):
            raise StateError(f"cannot remove {folder}: {error.strerror}") from None
