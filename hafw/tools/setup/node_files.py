"""Check and install a node's configuration and keys, without overwriting files by accident.

All files are first written under temporary names and then renamed. cluster.yaml comes last,
because its presence marks a configured node. Signals are blocked meanwhile, so closing the
terminal leaves either all files or none.
"""

from __future__ import annotations

import difflib
import os
import shutil
import signal
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from hafw.base.crypto.keyring import KEY_BYTES, KEY_NAMES, fingerprint
from hafw.base.durable import fsync_directory, make_private, staged_file
from hafw.base.errors import ConfigError, ConfigProblem, RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.config.load import read_cluster
from hafw.config.parsed import IgnoredInput
from hafw.config.text_file import read_text
from hafw.config.witness_file import for_witness
from hafw.ledger.cluster_text import config_if_valid
from hafw.ledger.revisions import store_first_revision
from hafw.node.web.tokens import shared_file
from hafw.policy.loader.dry_run import check_nft_syntax
from hafw.policy.reader import pack, read_policy
from hafw.policy.sources import Sources, is_pattern, unpack
from hafw.revisions.validation import CheckReport, check_without_tests

CLUSTER = "cluster.yaml"
POLICY = "policy.yaml"
NO_POLICY = ""
"""The policy text of a witness. No file is written for it."""
_BLOCKED_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)
_DIFFERENCES_MAX = 40
"""The most lines of a diff that are shown for one file."""
IncludedFiles = Mapping[str, str] | None


@dataclass(frozen=True, slots=True)
class NodeFiles:
    """The configuration texts and keys that one node needs. `keys` is indexed by file name."""

    node: str
    cluster: str
    policy: str
    keys: dict[str, bytes]
    named: dict[str, str] = field(default_factory=dict)
    """The texts of the files that the policy names, by their names in the policy's pack."""


def files_for(node: str, files: NodeFiles) -> NodeFiles:
    """Select what another node gets. A witness gets no policy, comments, commands or sync.key."""
    role = read_cluster(files.cluster).nodes[node].role
    keys = {name: files.keys[name] for name in KEY_NAMES[role]}
    if role == "witness":
        return NodeFiles(node, for_witness(files.cluster), NO_POLICY, keys)
    return NodeFiles(node, files.cluster, files.policy, keys, files.named)


def config_directory() -> Path:
    """Return the directory of cluster.yaml and policy.yaml, normally /etc/hafw."""
    return NodePaths("node").etc.parent


def check_texts(
    cluster: str, policy: str, named: IncludedFiles = None, *, is_installed: bool = False
) -> CheckReport:
    """Validate the texts of cluster.yaml and policy.yaml as `hafwctl check` would.

    `is_installed` says that a cluster has run them, so that ignored input is only a warning.
    Raises ConfigError, with the names that the files will have once they are installed.
    """
    with tempfile.TemporaryDirectory(prefix="hafw-setup-") as name:
        directory = Path(name)
        (directory / CLUSTER).write_text(cluster)
        if policy != NO_POLICY and not named:
            (directory / POLICY).write_text(policy)
        # A policy's tests must not stop a restore, or a node that joins.
        report = check_without_tests(directory / CLUSTER)
    for part in (report, report.also):
        if part is not None and part.problems:
            name = Path(part.file).name
            if is_installed and all(isinstance(found, IgnoredInput) for found in part.problems):
                report.warnings += str(ConfigError(name, part.problems)).splitlines()
                continue
            if name in (CLUSTER, POLICY):
                raise ConfigError(name, part.problems)
            report.warnings.append(
                f"{POLICY} names {name}, which was not received: copy it by hand"
            )
    if named:
        config = read_cluster(cluster)
        sources = Sources(Path(POLICY), {POLICY: policy, **named})
        sources.is_installed = is_installed
        check_nft_syntax(*read_policy(Path(POLICY), config, sources), config)
        report.warnings += [
            f"{POLICY} names {name}, and setup writes nothing outside of {config_directory()}: "
            "copy it to each gateway by hand"
            for name in named
            if not (is_pattern(name) or install_path(name))
        ]
    return report


def read_included_files(policy: str = POLICY) -> dict[str, str]:
    """Return the texts of the files that the local policy names. Raises ConfigError."""
    _, *named = unpack(pack(config_directory() / policy, is_installed=True)).items()
    return dict(named)


def with_policy_at(name: str, files: NodeFiles) -> NodeFiles:
    """Return the files with a further copy of the policy, if cluster.yaml gives it another name.

    Setup checks the policy under its usual name, and hafwd reads it under the other.
    """
    if name == POLICY:
        return files
    policy = Path(name)
    beside = {str(policy.parent / name): text for name, text in files.named.items()}
    return replace(files, named={**files.named, **beside, str(policy): files.policy})


def install_path(name: str) -> Path | None:
    """Return the path for a file that the policy names, if it is in the configuration directory.

    Other paths and patterns give None, because another node must not choose where root writes.
    """
    directory = config_directory()
    path = Path(os.path.normpath(directory / name))
    return path if directory in path.parents and not is_pattern(name) else None


def _outdated_files(named: IncludedFiles) -> dict[Path, str]:
    """Return the files named by the policy that are missing or different here, by their paths."""
    found = {path: text for name, text in (named or {}).items() if (path := install_path(name))}
    for path in list(found):
        with suppress(ConfigError):
            if read_text(path) == found[path]:
                del found[path]
    return found


def key_fingerprints(keys: Mapping[str, bytes]) -> dict[str, int]:
    """Return the fingerprint of each key, by file name."""
    return {name: fingerprint(key) for name, key in keys.items()}


def differences(
    node: str, cluster: str, policy: str, prints: Mapping[str, int], named: IncludedFiles = None
) -> list[str]:
    """Describe, as lines to print, which existing files and keys these would overwrite."""
    found = []
    for name, text in ((CLUSTER, cluster), (POLICY, policy)):
        path = config_directory() / name
        existing = _read(path)
        with suppress(ConfigError):
            if read_text(path) == text:  # It may have another encoding.
                continue
        if existing is not None and text != NO_POLICY and existing != text.encode():
            old = existing.decode(errors="replace").splitlines()
            lines = difflib.unified_diff(old, text.splitlines(), lineterm="", n=1)
            found += [f"{path} would change:", *list(lines)[2 : 2 + _DIFFERENCES_MAX]]
    found += [f"{path} would change" for path in _outdated_files(named) if os.path.lexists(path)]
    for name, print_ in prints.items():
        path = NodePaths(node).etc / name
        if (existing := _read(path)) is not None and fingerprint(existing) != print_:
            found.append(f"{path} would be replaced by another key")
    return found


def refuse_to_overwrite(
    node: str, cluster: str, policy: str, prints: Mapping[str, int], named: IncludedFiles = None
) -> None:
    """Raise RefusedError with the differences if existing files or keys would be overwritten."""
    if found := differences(node, cluster, policy, prints, named):
        found.append("nothing was changed; --force replaces what is there")
        raise RefusedError("\n".join(found))


def refuse_if_hafwd_runs(node: str) -> None:
    """Raise RefusedError if hafwd is running, because it would keep using the old files."""
    if running_pid(NodePaths(node), "hafwd") is not None:
        raise RefusedError(
            f"hafwd runs here as {node}: stop it before its files are replaced (systemctl stop "
            "hafwd); nothing was changed"
        )


def install_files(files: NodeFiles, *, with_named: bool = False) -> list[Path]:
    """Install a node's new or changed files, all or none, and return their paths.

    They are private, and are also stored as its first revision. Raises StateError.
    """
    directory = config_directory()
    keys = NodePaths(files.node).etc
    wanted = {keys / name: key for name, key in files.keys.items()}
    if with_named:
        wanted |= {path: text.encode() for path, text in _outdated_files(files.named).items()}
    if files.policy != NO_POLICY:
        wanted[directory / POLICY] = files.policy.encode()
    wanted[directory / CLUSTER] = files.cluster.encode()
    new = {path: content for path, content in wanted.items() if _read(path) != content}
    written: list[tuple[Path, Path]] = []
    try:
        directory.mkdir(mode=0o755, parents=True, exist_ok=True)
        keys.mkdir(mode=0o700, exist_ok=True)
        with _block_signals(), ExitStack() as staging:
            for path, content in new.items():
                path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
                temporary = staging.enter_context(staged_file(path, content, mode=0o600))
                written.append((temporary, path))
            if any(path.parent == keys for _, path in written):
                _delete_revisions(NodePaths(files.node))
                if (tokens := shared_file(NodePaths(files.node))) not in wanted:
                    tokens.unlink(missing_ok=True)  # They too would spread to a new cluster.
            for temporary, path in written:
                os.replace(temporary, path)
            make_private(*wanted)  # A file may have been there with the same text.
            for parent in {path.parent for _, path in written}:
                fsync_directory(parent)
    except OSError as error:
        raise StateError(f"cannot write {error.filename}: {error.strerror}") from None
    # A resumed setup must not turn the draft of a node that has run into its revision.
    if new or with_named or not NodePaths(files.node).era.exists():
        _store_revision(files)
    return list(new)


def _store_revision(files: NodeFiles) -> None:
    """Store the installed files as the node's revision, unless hafwd runs. Raises StateError."""
    paths = NodePaths(files.node)
    config = config_if_valid(files.cluster)
    if config is None or running_pid(paths, "hafwd") is not None:
        return
    policy = b""
    if files.policy != NO_POLICY:
        with suppress(ConfigError):  # If a file is yet to be copied, hafwd stores the policy.
            policy = pack(config_directory() / config.policy, is_installed=True)
    store_first_revision(paths, config_directory() / CLUSTER, files.cluster, policy)


def _delete_revisions(paths: NodePaths) -> None:
    """Delete the stored revisions, so that they cannot spread to a new cluster."""
    for directory in (paths.revisions, paths.staged):
        shutil.rmtree(directory, ignore_errors=True)
    (paths.run / "policy.json").unlink(missing_ok=True)


def _read(path: Path) -> bytes | None:
    """Return a file's content, or None if it does not exist. Raises StateError."""
    try:
        return path.read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        return None
    except OSError as error:
        raise StateError(f"cannot read {path}: {error.strerror}") from None


@contextmanager
def _block_signals() -> Iterator[None]:
    """Block SIGHUP, SIGINT and SIGTERM for the duration of the context."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _BLOCKED_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def own_files(node: str, cluster: str, policy: str, role: str) -> NodeFiles:
    """Build this node's set of files, with its existing keys and new ones where any is missing."""
    return NodeFiles(node, cluster, policy, {
        name: os.urandom(KEY_BYTES) if key is None else key
        for name, key in _read_keys(node, role).items()
    })  # fmt: skip


def _read_keys(node: str, role: str) -> dict[str, bytes | None]:
    """Read the keys that a node of this role needs, with None for each missing one."""
    return {name: _read(NodePaths(node).etc / name) for name in KEY_NAMES[role]}


def require_keys(node: str, role: str) -> None:
    """Raise StateError if the node lacks a key, since a new key would isolate it from its
    peers.
    """
    if lacking := [name for name, key in _read_keys(node, role).items() if key is None]:
        raise StateError(
            f"{NodePaths(node).etc} has no {' and no '.join(lacking)}: copy it from another node "
            "(hafwctl key init --help), or make new ones for all"
        )


def has_policy() -> bool:
    """Return True if policy.yaml exists in the configuration directory."""
    return (config_directory() / POLICY).exists()


def read_config_file(name: str) -> str:
    """Return the text of a file in the configuration directory. Raises ConfigError if missing."""
    file = config_directory() / name
    if _read(file) is None:
        raise ConfigError(str(file), [ConfigProblem("", "does not exist")])
    return read_text(file)
