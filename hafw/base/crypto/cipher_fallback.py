"""AES-256-GCM from the package `cryptography`, for machines without the native codec."""

from __future__ import annotations

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM


class FallbackCipher:
    """An implementation of `hafw.base.crypto.cipher.Cipher`."""

    def __init__(self, key: bytes) -> None:
        self._aead = AESGCM(key)

    def seal_bytes(self, nonce: bytes, plain: bytes, head: bytes) -> bytes:
        """Return the ciphertext, followed by a tag that also covers `head`."""
        return self._aead.encrypt(nonce, plain, head)

    def open_bytes(self, nonce: bytes, sealed: bytes, head: bytes) -> bytes | None:
        """Return the plaintext, or None if authentication fails."""
        try:
            return self._aead.decrypt(nonce, sealed, head)
        except InvalidTag:
            return None
