"""Put the files of a node in place together, and never over others without being told to. Shell.

All are written beside their places first. Then each takes its place, cluster.yaml last: a node is
one when that is there. Signals wait meanwhile, so a terminal that is closed leaves all or nothing.
"""

from __future__ import annotations

import difflib
import os
import shutil
import signal
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from hafw.cli.check_file import CheckReport, check_file
from hafw.durable import sync_folder
from hafw.errors import ConfigError, ConfigProblem, RefusedError, StateError
from hafw.instance import running_pid
from hafw.keyring import KEY_BYTES, fingerprint
from hafw.node.keepers.keys import KEY_NAMES
from hafw.paths import NodePaths

CLUSTER, POLICY = "cluster.yaml", "policy.yaml"
_LATER = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)
_DIFFERENCES_MAX = 40
"""Lines."""


@dataclass(frozen=True, slots=True)
class NodeFiles:
    """What a node needs. `keys` by their file names."""

    node: str
    cluster: str
    policy: str
    keys: dict[str, bytes]


def config_folder() -> Path:
    return NodePaths("node").etc.parent


def check_texts(cluster: str, policy: str) -> CheckReport:
    """As `hafwctl check` does. Raises ConfigError, in the names that the files will have."""
    with tempfile.TemporaryDirectory(prefix="hafw-setup-") as name:
        folder = Path(name)
        (folder / CLUSTER).write_text(cluster)
        (folder / POLICY).write_text(policy)
        report = check_file(folder / CLUSTER)
    for part in (report, report.also):
        if part is not None and part.problems:
            if (name := Path(part.file).name) in (CLUSTER, POLICY):
                raise ConfigError(name, part.problems)
            report.warnings.append(
                f"setup does not copy {name} or other files that {POLICY} names. A gateway gets "
                "them from a cluster that has had `hafwctl policy apply`; else copy them by hand"
            )
    return report


def prints_of(keys: Mapping[str, bytes]) -> dict[str, int]:
    """What tells keys apart, and nothing else, by file name."""
    return {name: fingerprint(key) for name, key in keys.items()}


def differences(node: str, cluster: str, policy: str, prints: Mapping[str, int]) -> list[str]:
    """Between these files and what is there already, in words and lines; empty if nothing would
    be overwritten."""
    found = []
    for name, text in ((CLUSTER, cluster), (POLICY, policy)):
        path = config_folder() / name
        there = _read(path)
        if there is not None and there != text.encode():
            old = there.decode(errors="replace").splitlines()
            lines = difflib.unified_diff(old, text.splitlines(), lineterm="", n=1)
            found += [f"{path} would change:", *list(lines)[2 : 2 + _DIFFERENCES_MAX]]
    for name, print_ in prints.items():
        path = NodePaths(node).etc / name
        if (there := _read(path)) is not None and fingerprint(there) != print_:
            found.append(f"{path} would be another key")
    return found


def refuse_to_overwrite(node: str, cluster: str, policy: str, prints: Mapping[str, int]) -> None:
    """Raises RefusedError that says what differs."""
    if found := differences(node, cluster, policy, prints):
        found.append("nothing was changed; --force replaces what is there")
        raise RefusedError("\n".join(found))


def refuse_beside_hafwd(node: str) -> None:
    """Raises RefusedError: a running node keeps to the files that it was started with."""
    if running_pid(NodePaths(node), "hafwd") is not None:
        raise RefusedError(
            f"hafwd runs here as {node}: stop it before its files are replaced (systemctl stop "
            "hafwd); nothing was changed"
        )


def place(files: NodeFiles) -> list[Path]:
    """Write what is not there yet as it should be; all of it or nothing. Raises StateError."""
    folder, keys = config_folder(), NodePaths(files.node).etc
    wanted = [(keys / name, key, 0o600) for name, key in files.keys.items()]
    wanted.append((folder / POLICY, files.policy.encode(), 0o644))
    wanted.append((folder / CLUSTER, files.cluster.encode(), 0o644))
    new = [(path, content, mode) for path, content, mode in wanted if _read(path) != content]
    written: list[tuple[Path, Path]] = []
    try:
        folder.mkdir(mode=0o755, parents=True, exist_ok=True)
        keys.mkdir(mode=0o700, exist_ok=True)
        with _signals_wait():
            try:
                for path, content, mode in new:
                    beside = path.with_name(f".{path.name}.{os.getpid()}")
                    written.append((beside, path))
                    _write(beside, content, mode)
                if any(path.parent == keys for _, path in written):
                    _forget_generations(NodePaths(files.node))
                for beside, path in written:
                    os.replace(beside, path)
                for parent in {path.parent for _, path in written}:
                    sync_folder(parent)
            finally:
                for beside, _ in written:
                    with suppress(OSError):
                        beside.unlink()
    except OSError as error:
        raise StateError(f"cannot write {error.filename}: {error.strerror}") from None
    return [path for path, _, _ in new]


def _forget_generations(paths: NodePaths) -> None:
    """Other keys, another cluster: the policy of the former one must not spread to it."""
    for folder in (paths.generations, paths.staged):
        shutil.rmtree(folder, ignore_errors=True)
    (paths.run / "policy.json").unlink(missing_ok=True)


def _write(path: Path, content: bytes, mode: int) -> None:
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    with os.fdopen(fd, "wb") as file:
        os.fchmod(fd, mode)
        file.write(content)
        file.flush()
        os.fsync(fd)


def _read(path: Path) -> bytes | None:
    """None if nothing is there. Raises StateError."""
    try:
        return path.read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        return None
    except OSError as error:
        raise StateError(f"cannot read {path}: {error.strerror}") from None


@contextmanager
def _signals_wait() -> Iterator[None]:
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _LATER)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def own_files(node: str, cluster: str, policy: str, role: str) -> NodeFiles:
    """With the node's keys that are there, and new ones for those that are not."""
    return NodeFiles(node, cluster, policy, {
        name: os.urandom(KEY_BYTES) if key is None else key
        for name, key in _keys_here(node, role).items()
    })  # fmt: skip


def _keys_here(node: str, role: str) -> dict[str, bytes | None]:
    return {name: _read(NodePaths(node).etc / name) for name in KEY_NAMES[role]}


def require_keys(node: str, role: str) -> None:
    """Raises StateError: a new key would keep the node apart from those that have the old one."""
    if lacking := [name for name, key in _keys_here(node, role).items() if key is None]:
        raise StateError(
            f"{NodePaths(node).etc} has no {' and no '.join(lacking)}: copy it from another node "
            "(hafwctl key init --help), or make new ones for all"
        )


def has_policy() -> bool:
    return (config_folder() / POLICY).exists()


def file_here(name: str) -> str:
    """cluster.yaml or policy.yaml of this machine. Raises ConfigError."""
    content = _read(config_folder() / name)
    if content is None:
        problem = ConfigProblem("", "does not exist")
        raise ConfigError(str(config_folder() / name), [problem])
    return content.decode(errors="replace")
