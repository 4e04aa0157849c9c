"""WireGuard's keys, in the form that `wg` prints."""

from __future__ import annotations

from base64 import b64decode, b64encode

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey


def new_private_key() -> str:
    """Return a new random private key."""
    return b64encode(X25519PrivateKey.generate().private_bytes_raw()).decode()


def public_key_of(private_key: str) -> str:
    """Return the public key for a private one."""
    public = X25519PrivateKey.from_private_bytes(b64decode(private_key)).public_key()
    return b64encode(public.public_bytes_raw()).decode()
