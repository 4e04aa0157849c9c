"""Carry out one step of a key rotation on one node, and wait until hafw-syncd uses it. Shell.

`hafw.membership.rotation` makes the decisions. A step changes one file by one rename, so
after any interruption `hafwctl key show` tells where the node stands.
"""

from __future__ import annotations

import fcntl
import os
import signal
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal, assert_never

from hafw.clients.client import LocalClient, Unavailable
from hafw.crypto.keyring import KEY_BYTES, Keyring, encode_keyring, read_keyring
from hafw.errors import RefusedError, StateError
from hafw.ipc.messages import SyncdStatus
from hafw.membership import rotation
from hafw.node.membership.keys import write_key
from hafw.paths import NodePaths
from hafw.process.instance import running_pid

RotationStep = Literal["begin", "accept", "switch", "finish", "abort"]
TAKEN_S_MAX = 5.0
BEACON_WAIT_S = 0.15
"""The time for a beacon to tell the peers of new keys, so that the next step can follow at
once.
"""


def rotate(
    paths: NodePaths,
    step: RotationStep,
    *,
    source: Path | None = None,
    without: Collection[str] = (),
) -> Keyring:
    """Carry out one step of a sync key rotation on this node, and return the new keyring.

    `source` is the directory with another node's keys, for ``accept``. Raises RefusedError if
    nothing was changed, or StateError.
    """
    with _locked(paths):
        ring = read_keyring(paths.sync_key)
        new = _decide(paths, ring, step, source, without)
        try:
            write_key(paths.sync_key, encode_keyring(new), force=True)
        except OSError as error:
            raise StateError(f"cannot write {paths.sync_key}: {error.strerror}") from None
        _reload_syncd(paths, new)
    return new


def changes_keyring(
    paths: NodePaths, step: RotationStep, *, source: Path | None, without: Collection[str]
) -> bool:
    """Return whether `rotate` would change the keyring. Raises the same refusals."""
    ring = read_keyring(paths.sync_key)
    return _decide(paths, ring, step, source, without) != ring


def _decide(
    paths: NodePaths,
    ring: Keyring,
    step: RotationStep,
    source: Path | None,
    without: Collection[str],
) -> Keyring:
    """Return the keyring after a step, given the peers' keys. Raises RefusedError if it is
    unsafe.
    """
    if step == "begin":
        created = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        # Without syncd no peer is known. Two nodes that begin like this find out at `switch`.
        known = syncd_status(paths)
        peers = [] if known is None else rotation.peers_of(known)
        return rotation.begin(ring, os.urandom(KEY_BYTES), created, peers, node=paths.node)
    if step == "accept":
        assert source is not None, "the command requires it"
        return rotation.accept(ring, _read_copy(source / paths.sync_key.name), node=paths.node)
    status = syncd_status(paths)
    if status is None:
        raise RefusedError(
            f"hafw-syncd of {paths.node} does not answer, so the keys of the other gateways are "
            "not known: nothing was changed; start it first"
        )
    if status.opens_keys != ring.fingerprints or status.seals_key != ring.seals:
        raise RefusedError(
            f"hafw-syncd does not use the keys of {paths.sync_key}: nothing was changed. "
            "See the alarms of hafwctl status; a restart of hafw-syncd reads the file again"
        )
    peers = rotation.peers_of(status)
    match step:
        case "switch":
            return rotation.switch(ring, peers, without, node=paths.node)
        case "finish":
            return rotation.finish(ring, peers, without, node=paths.node)
        case "abort":
            return rotation.abort(ring, peers, without)
        case _:
            assert_never(step)


def _read_copy(file: Path) -> Keyring:
    """Read the copy of another node's key file. Raises RefusedError if it does not exist."""
    if not file.exists():
        raise RefusedError(
            f"{file} does not exist: --from names a directory with a copy of another gateway's "
            f"{file.name}"
        )
    return read_keyring(file)


def syncd_status(paths: NodePaths) -> SyncdStatus | None:
    """Return the status of the node's hafw-syncd, or None if it does not answer."""
    if running_pid(paths, "syncd") is None:
        return None
    status = LocalClient(paths).ask_syncd()
    return None if isinstance(status, Unavailable) else status


def _reload_syncd(paths: NodePaths, ring: Keyring) -> None:
    """Make a running hafw-syncd reload its keys, and wait until it uses them. Raises
    StateError.
    """
    pid = running_pid(paths, "syncd")
    if pid is None:
        return
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGHUP)
    until = time.monotonic() + TAKEN_S_MAX
    while time.monotonic() < until:
        status = syncd_status(paths)
        if (
            status is not None
            and status.opens_keys == ring.fingerprints
            and status.seals_key == ring.seals
        ):
            time.sleep(BEACON_WAIT_S)
            return
        time.sleep(0.02)
    raise StateError(
        f"{paths.sync_key} is written, but hafw-syncd did not take it within {TAKEN_S_MAX:g} s: "
        "see the alarms of hafwctl status"
    )


@contextmanager
def _locked(paths: NodePaths) -> Iterator[None]:
    """Lock the node's key directory during the block. Raises RefusedError if it is locked."""
    try:
        fd = os.open(paths.etc, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError as error:
        raise StateError(f"cannot open {paths.etc}: {error.strerror}") from None
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise RefusedError(f"another command is changing the keys of {paths.node}") from None
    else:
        yield
    finally:
        os.close(fd)
