"""Test that the daemons encrypt alike with either library, and load only one of them."""

import subprocess
import sys

import pytest
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from hypothesis import given
from hypothesis import strategies as st

from hafw.base.crypto.cipher import cipher_factory
from hafw.base.crypto.cipher_fallback import FallbackCipher
from sync.wire.derivation import hkdf_sha256

KEYS, NONCES = st.binary(min_size=32, max_size=32), st.binary(min_size=12, max_size=12)
LOADED = """
import sys
import cluster.raft.daemon, hafw.node.node, sync.daemon
from hafw.base.crypto.cipher import cipher_factory
cipher_factory()(bytes(32)).seal_bytes(bytes(12), b"text", b"")
print("cryptography" in sys.modules)
"""


@given(KEYS, NONCES, st.binary(), st.binary(), st.integers(min_value=0))
def test_both_ciphers_agree_and_refuse_the_same_damage(key, nonce, plain, head, position):
    native, fallback = cipher_factory()(key), FallbackCipher(key)
    sealed = native.seal_bytes(nonce, plain, head)
    assert sealed == fallback.seal_bytes(nonce, plain, head)
    at = position % len(sealed)
    flipped = sealed[:at] + bytes([sealed[at] ^ 1]) + sealed[at + 1 :]
    for cipher in (native, fallback):
        assert cipher.open_bytes(nonce, flipped, head) is None
        assert cipher.open_bytes(nonce, sealed[:at], head) is None
        assert cipher.open_bytes(nonce, sealed, head + b"x") is None
        assert cipher.open_bytes(nonce, sealed, head) == plain


@given(KEYS, st.binary())
def test_keys_are_derived_as_the_released_versions_derive_them(master, info):
    assert hkdf_sha256(master, info) == HKDF(SHA256(), 32, salt=None, info=info).derive(master)


@pytest.mark.system
def test_the_daemons_of_a_gateway_do_not_load_cryptography():
    assert subprocess.check_output([sys.executable, "-c", LOADED], text=True).strip() == "False"
