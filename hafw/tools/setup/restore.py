"""Install the files and live lists of a backup on the first gateway of a new cluster. Shell.

The rest of a restore is an ordinary setup. A marker file names the backup from the moment when all
is installed until the restore is complete, so that an interrupted restore can go on.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from hafw.base.durable import write_atomically
from hafw.base.errors import ConfigError, RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.config.load import read_cluster
from hafw.config.model import ClusterConfig
from hafw.features.services.bundle import contents_of, file_digest
from hafw.features.services.disk import (
    account_ids,
    keep_copy,
    read_service_file,
    write_service_file,
)
from hafw.kernel.clock import system_ms
from hafw.ledger.files import CLOCK, LISTS, PolicyStore, encode_with_checksum
from hafw.lists.spans import active_spans
from hafw.node.web.tokens import encode_tokens, shared_file
from hafw.policy.sets.kernel_sets import StoredLists
from hafw.policy.sources import is_pattern
from hafw.revisions.site_directory import SERVICES
from hafw.tools.setup.adapt import adapt_cluster
from hafw.tools.setup.backup_file import Backup, restored_lists
from hafw.tools.setup.node_files import (
    CLUSTER,
    POLICY,
    NodeFiles,
    config_directory,
    install_files,
    install_path,
    own_files,
)
from hafw.tools.setup.plan import MachineInventory
from hafw.tools.setup.saved_leases import write_leases

ELSEWHERE = "elsewhere"
"""The directory for unpacked files whose place is outside the configuration directory."""


def find_gateway(config: ClusterConfig, name: str | None, machine: MachineInventory) -> str:
    """Return the named gateway, or the one whose link address this machine has.

    Raises RefusedError.
    """
    gateways = [name for name, node in config.nodes.items() if node.role == "gateway"]
    own = {
        address for found in (*machine.devices, *machine.configured) for address in found.addresses
    }
    found = [
        name
        for name, node in config.nodes.items()
        if any(link.address in own for link in node.links.values())
    ]
    if name is None and len(found) != 1:
        raise RefusedError(
            "the addresses of this machine do not tell which gateway it is: give it those of "
            f"{' or '.join(gateways)}, or name one with --node"
        )
    name = name or found[0]
    if name not in gateways:
        raise RefusedError(f"{name} is not a gateway: restore on {' or '.join(gateways)}")
    return name


def require_bare(node: str) -> None:
    """Raise RefusedError if this machine runs the node, or remembers an earlier cluster."""
    paths = NodePaths(node)
    if running_pid(paths, "hafwd") is not None:
        raise RefusedError(
            f"hafwd runs here as {node}, and a restore is only for a cluster that was lost. To "
            "check the backup, use --unpack DIRECTORY; nothing was changed"
        )
    if any(path.exists() for path in (paths.era, paths.voters, paths.raft_folder)):
        raise RefusedError(
            f"{paths.lib} has the votes of an earlier cluster. If one of its gateways works, run "
            f"this there instead: hafwctl node replace {node}. Otherwise stop hafwd on all nodes, "
            "and remove that directory on each; nothing was changed"
        )


def restored_files(
    backup: Backup, node: str, machine: MachineInventory
) -> tuple[NodeFiles, list[str]]:
    """Return a gateway's files, adapted to this machine, and a line for each adaptation.

    Without keys in the backup, the node keeps its own and gets new ones for any that are missing.
    Raises RefusedError or ConfigError.
    """
    cluster, changes = adapt_cluster(
        backup.cluster, node, machine.devices, machine.configured, machine.free_ports
    )
    config = read_cluster(cluster)
    if config.policy != POLICY:
        cluster = _with_default_policy(cluster, config)
        changes.append(f"the policy is now {POLICY}, and no longer {config.policy}")
    names = [name for name in backup.named if not is_pattern(name)]
    inside = [path for name in names if (path := install_path(name))]
    _require_free(config_directory(), inside, config.nodes)
    for name in names:
        if not (install_path(name) or (config_directory() / name).is_file()):
            raise RefusedError(
                f"the policy names {name}, and a restore writes nothing outside of "
                f"{config_directory()}. Get that file with --unpack DIRECTORY, and copy it to "
                "each gateway first; nothing was changed"
            )
    _require_writable_services(backup)
    keys = backup.keys or own_files(node, cluster, backup.policy, "gateway").keys
    if node == backup.node:
        keys = keys | {str(name): content for name, content in backup.api.items()}
    if backup.shared_tokens:
        keys = keys | {shared_file(NodePaths(node)).name: encode_tokens(backup.shared_tokens)}
    return NodeFiles(node, cluster, backup.policy, keys, backup.named), changes


def _require_writable_services(backup: Backup) -> None:
    """Raise RefusedError if a service's file meets a link, or this machine lacks its owner."""
    try:
        for path, file in backup.services.items():
            read_service_file(path)
            if file:
                account_ids(path, file.access)
    except StateError as error:
        raise RefusedError(f"{error}; nothing was changed") from None


def _install_services(backup: Backup, paths: NodePaths) -> list[Path]:
    """Write the services' files that differ, and keep what they replace. Raises StateError."""
    written = []
    for path, file in backup.services.items():
        present = read_service_file(path)
        if file_digest(present) == file_digest(file):
            continue
        if present:
            written.append(keep_copy(paths, path, present))
        write_service_file(path, file)
        if file:
            written.append(Path(path))
    return written


def _with_default_policy(text: str, config: ClusterConfig) -> str:
    """Return cluster.yaml with the policy's name that setup uses. Raises RefusedError."""
    text = re.sub(r"(?m)^policy:.*$", f"policy: {POLICY}", text)
    with suppress(ConfigError):
        if read_cluster(text) == config.model_copy(update={"policy": POLICY}):
            return text
    raise RefusedError(
        f"a restore names the policy {POLICY}. Get cluster.yaml with --unpack DIRECTORY, remove "
        "its key `policy`, and pass it with --cluster; nothing was changed"
    )


def _require_free(directory: Path, files: Iterable[Path], nodes: Collection[str] = ()) -> None:
    """Raise RefusedError if a policy's file collides with another, or with hafw's own."""
    wanted = set(files)
    reserved = {directory / name for name in (CLUSTER, POLICY, *nodes)}
    for file in wanted:
        if file in reserved or not (reserved | wanted).isdisjoint(file.parents):
            raise RefusedError(
                f"the policy names {file}, whose place is taken by another file or by a node's "
                "keys; nothing was changed"
            )


def install_backup(backup: Backup, files: NodeFiles, digest: str) -> list[Path]:
    """Install a gateway's files and live lists, and mark the restore as begun.

    The lists are thus in force from the first packet on. Returns the configuration files that
    were written. Raises StateError.
    """
    paths = NodePaths(files.node)
    now = system_ms()
    written = install_files(files, with_named=True)
    lists = {name: active_spans(spans, now) for name, spans in restored_lists(backup).items()}
    stored = StoredLists({name: spans for name, spans in sorted(lists.items()) if spans})
    paths.lib.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    paths.lib.mkdir(mode=0o700, exist_ok=True)
    PolicyStore(paths).remove(CLOCK)  # Cluster time starts again at the system clock.
    PolicyStore(paths).write(LISTS, encode_with_checksum(stored))
    written += _install_services(backup, paths)
    written += write_leases(read_cluster(files.cluster), files.node, backup.dhcp_leases)
    write_atomically(_marker(paths), digest.encode(), mode=0o600)
    return written


def is_begun(node: str, digest: str) -> bool:
    """Return True if the backup with this digest is installed, and its restore is not complete."""
    with suppress(OSError):
        return _marker(NodePaths(node)).read_bytes() == digest.encode()
    return False


def mark_complete(node: str) -> None:
    """Record that nothing is left to restore."""
    _marker(NodePaths(node)).unlink(missing_ok=True)


def _marker(paths: NodePaths) -> Path:
    """Return the path of the file that names the backup which is being restored."""
    return paths.lib / "restoring"


def unpacked_files(backup: Backup, directory: Path) -> dict[Path, str]:
    """Return the configuration files of a backup by their paths below an empty directory.

    Raises RefusedError.
    """
    if os.path.lexists(directory) and (not directory.is_dir() or any(directory.iterdir())):
        raise RefusedError(f"{directory} is not an empty directory; nothing was changed")
    home = config_directory()
    named = {}
    for name, text in backup.named.items():
        if not is_pattern(name):
            path = Path(os.path.normpath(home / name))
            outside = Path(ELSEWHERE, *path.parts[1:])
            named[directory / (path.relative_to(home) if install_path(name) else outside)] = text
    for name, content in contents_of(backup.services).items():
        named[directory / SERVICES / name.lstrip("/")] = content.decode(errors="surrogateescape")
    _require_free(directory, named)
    return {directory / CLUSTER: backup.cluster, directory / POLICY: backup.policy, **named}


def write_unpacked(files: dict[Path, str]) -> None:
    """Write the result of `unpacked_files`, readable by its owner only. Raises StateError."""
    for path, text in files.items():
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise StateError(f"cannot create {path.parent}: {error.strerror}") from None
        write_atomically(path, text.encode(errors="surrogateescape"), mode=0o600)
