"""Create or copy the key files of a node. Every node of a cluster has the same keys.

`lease.key` authenticates heartbeats and votes, and `raft.key` encrypts Raft's messages; gateways
and the witness have both. `sync.key` encrypts the replicated entries. A witness never gets it,
because it has no need to read anybody's flows. The first node generates the keys. Every other node
copies them (`--from DIR`) from a directory that was transferred securely, for example by scp to a
tmpfs.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Literal

from hafw.base.crypto.keyring import KEY_BYTES, KEY_NAMES, read_key, read_key_file
from hafw.base.durable import create_file, replace_file
from hafw.base.errors import RefusedError, StateError
from hafw.base.paths import NodePaths


def init_keys(
    paths: NodePaths,
    *,
    role: Literal["gateway", "witness"] = "gateway",
    source: Path | None = None,
    force: bool = False,
    missing: bool = False,
) -> list[Path]:
    """Generate a node's keys, or copy them from the directory `source`; return the files written.

    Everything is checked before the first write. An existing key raises RefusedError unless
    `force` is set; with `missing` it is left as it is, for a release that adds a key. An invalid
    source key raises StateError.
    """
    keys = _keys_to_write(paths, role, source, force=force, missing=missing)
    try:
        paths.etc.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        paths.etc.mkdir(mode=0o700, exist_ok=True)
        for target, key in keys.items():
            write_key(target, key, force=force)
        if role == "witness" and force:
            (paths.etc / "sync.key").unlink(missing_ok=True)
    except FileExistsError as error:
        raise RefusedError(
            f"{error.filename2 or error.filename} appeared meanwhile; it was not changed"
        ) from None
    except OSError as error:
        raise StateError(f"cannot write keys under {paths.etc}: {error.strerror}") from None
    return list(keys)


def changes_keys(
    paths: NodePaths, *, role: str, source: Path | None, force: bool, missing: bool
) -> bool:
    """Return whether `init_keys` would change a key. Raises the same refusals."""
    keys = _keys_to_write(paths, role, source, force=force, missing=missing)
    removes = role == "witness" and force and paths.sync_key.exists()
    return removes or any(
        not file.exists() or file.read_bytes() != key for file, key in keys.items()
    )


def _keys_to_write(
    paths: NodePaths, role: str, source: Path | None, *, force: bool, missing: bool
) -> dict[Path, bytes]:
    """Return the content of each key file to write. Raises RefusedError or StateError."""
    names = [name for name in KEY_NAMES[role] if not (missing and (paths.etc / name).exists())]
    existing = [str(paths.etc / name) for name in names if (paths.etc / name).exists()]
    if existing and not force:
        raise RefusedError(
            f"{' and '.join(existing)} exist{'s' if len(existing) == 1 else ''}; "
            "nothing was changed. Replacing a key cuts this node off until all nodes have "
            "the new one: use --force"
        )
    return {paths.etc / name: _new_or_copied(name, source) for name in names}


def _new_or_copied(name: str, source: Path | None) -> bytes:
    """Return a new random key, or the validated content of that key file in `source`."""
    if source is None:
        return os.urandom(KEY_BYTES)
    if not (source / name).exists():
        raise RefusedError(
            f"{source / name} does not exist: --from names a directory with copies of another "
            "node's key files; nothing was changed"
        )
    if name != "sync.key":
        return read_key(source / name)
    return read_key_file(source / name)


def write_key(target: Path, key: bytes, *, force: bool) -> None:
    """Write a key file atomically and durably; replace an existing one only with `force`.

    Raises OSError.
    """
    write = replace_file if force else create_file
    write(target, key, mode=0o600)
