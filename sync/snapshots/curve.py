"""Derives the CURVE keys for snapshots from the cluster's sync keys. Pure, except for libzmq.

Each sync key yields a server and a client key pair, which are the same on every node. A server
uses the pair of its active sync key, and accepts the client pair of every key in its keyring. A
client uses the key with which the server encrypts its datagrams. So a key rotation needs no
further signalling.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
import zmq
from zmq.utils import z85

from sync.wire.derivation import hkdf_sha256


class CurveKeys(msgspec.Struct, frozen=True):
    """A CURVE key pair, in Z85 encoding."""

    public: bytes
    secret: bytes


def curve_keys(master: bytes, end: str) -> CurveKeys:
    """Derive the "server" or "client" key pair from a sync key. It is the same on every node."""
    info = b"hafw snapshot 1 " + end.encode()
    secret = z85.encode(hkdf_sha256(master, info))
    return CurveKeys(zmq.curve_public(secret), secret)


def client_keys(keys: Mapping[int, bytes]) -> frozenset[bytes]:
    """Return the raw public client keys that derive from these sync keys, as ZAP presents them."""
    return frozenset(z85.decode(curve_keys(key, "client").public) for key in keys.values())
