"""Take one step of a key rotation on this gateway, and wait until hafw-syncd uses the keys. Shell.

`cluster.membership.rotation` makes the decisions. A step changes one file by one rename, so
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
from typing import Literal, assert_never

from cluster.membership import rotation
from hafw.base.crypto.keyring import KEY_BYTES, Keyring, encode_keyring, read_keyring
from hafw.base.errors import RefusedError, StateError
from hafw.base.ipc.messages import SyncdStatus
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.features.membership.keys import write_key
from hafw.runtime.clients.client import LocalClient, Unavailable

TAKEN_S_MAX = 5.0


def take_step(
    paths: NodePaths,
    step: rotation.Step | Literal["report"],
    source: Keyring | None = None,
    without: Collection[str] = (),
) -> Keyring:
    """Take one step on this gateway, and return its keyring once hafw-syncd uses that.

    `source` is the keyring to ``accept``. Raises RefusedError or StateError.
    """
    with _locked(paths):
        ring = read_keyring(paths.sync_key)
        # An interruption may have come between the rename and the signal.
        peers = rotation.taking_part(rotation.peers_of(_load_keys(paths, ring)), without)
        new = _decide(ring, step, source, peers)
        if new != ring:
            try:
                write_key(paths.sync_key, encode_keyring(new), force=True)
            except OSError as error:
                raise StateError(f"cannot write {paths.sync_key}: {error.strerror}") from None
            _load_keys(paths, new)
    return new


def _decide(
    ring: Keyring,
    step: rotation.Step | Literal["report"],
    source: Keyring | None,
    peers: list[rotation.PeerKeyUse],
) -> Keyring:
    """Return the keyring after a step. Raises RefusedError if the step is unsafe."""
    match step:
        case "report":
            return ring
        case "begin":
            created = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
            return rotation.begin(ring, os.urandom(KEY_BYTES), created, peers)
        case "accept":
            return rotation.accept(ring, source, peers) if source else ring
        case "switch":
            return rotation.switch(ring, peers)
        case "finish":
            return rotation.finish(ring, peers)
        case _:
            assert_never(step)


def syncd_status(paths: NodePaths) -> SyncdStatus | None:
    """Return the status of the node's hafw-syncd, or None if it does not answer."""
    if running_pid(paths, "syncd") is None:
        return None
    status = LocalClient(paths).ask_syncd()
    return None if isinstance(status, Unavailable) else status


def _load_keys(paths: NodePaths, ring: Keyring) -> SyncdStatus:
    """Return the status of hafw-syncd once it uses the keyring in the file. Raises StateError."""
    deadline = time.monotonic() + TAKEN_S_MAX
    is_signalled = False
    while status := syncd_status(paths):
        if (status.opens_keys, status.seals_key) == (ring.fingerprints, ring.seals):
            return status
        if time.monotonic() >= deadline:
            raise StateError(f"hafw-syncd does not take {paths.sync_key}: see hafwctl status")
        if not is_signalled and (pid := running_pid(paths, "syncd")):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGHUP)
            is_signalled = True
        time.sleep(0.02)
    raise StateError("hafw-syncd does not answer: see hafwctl status")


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
