"""AES-256-GCM for the daemons, from the system's libcrypto if possible.

Python has loaded libcrypto anyway. The package `cryptography` brings a second OpenSSL into memory,
so it is imported only where the native codec cannot be used.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from sync.native.loader import load


class Cipher(Protocol):
    """AES-256-GCM with one key, 12-byte nonces and 16-byte tags."""

    def seal_bytes(self, nonce: bytes, plain: bytes, head: bytes) -> bytes:
        """Return the ciphertext, followed by a tag that also covers `head`."""

    def open_bytes(self, nonce: bytes, sealed: bytes, head: bytes) -> bytes | None:
        """Return the plaintext, or None if authentication fails."""


def cipher_factory() -> Callable[[bytes], Cipher]:
    """Return the function that makes a cipher from a 32-byte key.

    Call this before dropping privileges, because it imports the implementation.
    """
    codec, _ = load()
    if codec is not None:
        native: Callable[[bytes], Cipher] = codec.Aead
        return native
    from hafw.base.crypto.cipher_fallback import FallbackCipher

    return FallbackCipher
