"""WireGuard's keys, in the form that `wg` prints. hafwd imports cryptography only for these."""

from __future__ import annotations

from base64 import b64decode, b64encode


def new_private_key() -> str:
    """Return a new random private key."""
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

    return b64encode(X25519PrivateKey.generate().private_bytes_raw()).decode()


def public_key_of(private_key: str) -> str:
    """Return the public key for a private one."""
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

    public = X25519PrivateKey.from_private_bytes(b64decode(private_key)).public_key()
    return b64encode(public.public_bytes_raw()).decode()
