"""The consent of a witness's owner to upgrades, and the signatures that enforce it. Shell.

hafwd's channel to a witness needs only keys that every witness has. An order to install or to
reboot is therefore also signed, with an Ed25519 key that is derived from sync.key. The owner
agrees by storing the public key on the witness. A rotation of sync.key ends the consent.
"""

from __future__ import annotations

import hmac
import re
from contextlib import suppress
from typing import TYPE_CHECKING

from hafw.base.crypto.keyring import read_key, read_keyring
from hafw.base.paths import NodePaths

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

KEY_PATTERN = re.compile(r"[0-9a-f]{64}")


def public_key(paths: NodePaths) -> str:
    """Return the key with which a witness verifies this gateway's orders. Raises StateError."""
    return _private_key(paths).public_key().public_bytes_raw().hex()


def sign(paths: NodePaths, witness: str, challenge: str, order: bytes) -> bytes:
    """Sign an encoded order to a witness. Raises StateError."""
    return _private_key(paths).sign(_message(witness, challenge, order))


def allowed_key(paths: NodePaths) -> str:
    """Return the public key that the owner of this witness has allowed, or ""."""
    with suppress(OSError, ValueError):
        key = paths.upgrade_consent.read_text().strip()
        if KEY_PATTERN.fullmatch(key):
            return key
    return ""


def is_allowed(paths: NodePaths, challenge: str, order: bytes, signature: bytes) -> bool:
    """Return True if the key that this witness allows has signed the order and the challenge."""
    if not (key := allowed_key(paths)):
        return False
    from cryptography.exceptions import InvalidSignature  # hafwd is smaller without it.
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

    try:
        verifier = Ed25519PublicKey.from_public_bytes(bytes.fromhex(key))
        verifier.verify(signature, _message(paths.node, challenge, order))
    except (InvalidSignature, ValueError):
        return False
    return True


def _private_key(paths: NodePaths) -> Ed25519PrivateKey:
    """Derive the signing key. It includes raft.key, because hafw-syncd has sync.key."""
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    secret = read_keyring(paths.sync_key).sealing.key + read_key(paths.raft_key)
    return Ed25519PrivateKey.from_private_bytes(hmac.digest(secret, b"hafw upgrade", "sha256"))


def _message(witness: str, challenge: str, order: bytes) -> bytes:
    """Return the bytes that a signature covers."""
    return f"{witness}\0{challenge}\0".encode() + order
