"""A node's API tokens, of which only hashes are stored. Shell.

A token is long and random, so a plain SHA-256 cannot be reversed by guessing. Only hafwd and
hafwctl read the file; hafw-webd does not.

Revocations have a file of their own, which the nodes merge (`hafw.node.web.revocations`). It
counts them for each hash, so that a token can be added again without any clock.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import msgspec

from hafw.base.durable import write_atomically
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.node.web.contract import Scope

TOKENS_MAX = 100
REVOCATIONS_MAX = 10_000
"""The number of stored revocations beyond which those of other nodes are not passed on."""
Revocations = dict[
    Annotated[str, msgspec.Meta(max_length=64)], Annotated[int, msgspec.Meta(ge=1, lt=1 << 62)]
]
"""How often each token has been revoked, by its hash."""


class StoredToken(msgspec.Struct, frozen=True):
    """A token as it is stored. `created` is in ISO 8601."""

    name: str
    scope: Scope
    sha256: str
    created: str
    revocations: int = 0
    """How often the same value had been revoked when it was added."""


def tokens_file(paths: NodePaths) -> Path:
    """Return the path of a node's tokens."""
    return paths.etc / "api-tokens.json"


def new_secret() -> str:
    """Return a new token with 256 random bits."""
    return f"hafw_{secrets.token_urlsafe(32)}"


def hash_secret(secret: str) -> str:
    """Return the hash under which a token is stored."""
    return hashlib.sha256(secret.encode()).hexdigest()


def read_tokens(paths: NodePaths) -> list[StoredToken]:
    """Return a node's tokens. Raises StateError if their file is damaged."""
    file = tokens_file(paths)
    try:
        return msgspec.json.decode(file.read_bytes(), type=list[StoredToken])
    except FileNotFoundError:
        return []
    except (OSError, ValueError, msgspec.MsgspecError) as error:
        raise StateError(
            f"cannot read {file} ({error}): remove the file, and add the tokens again"
        ) from None


def write_tokens(paths: NodePaths, tokens: list[StoredToken]) -> None:
    """Replace a node's tokens durably, so that a power cut cannot undo a revocation."""
    content = msgspec.json.format(msgspec.json.encode(tokens)) + b"\n"
    write_atomically(tokens_file(paths), content, mode=0o600)


def _revocations_file(paths: NodePaths) -> Path:
    """Return the path of the revocations that a node knows."""
    return paths.etc / "api-revocations.json"


def read_revocations(paths: NodePaths) -> Revocations:
    """Return the revocations that a node knows. The other nodes restore a damaged file."""
    with suppress(OSError, ValueError):
        return msgspec.json.decode(_revocations_file(paths).read_bytes(), type=Revocations)
    return {}


def revoke(paths: NodePaths, revocations: Revocations, *, is_own: bool) -> list[StoredToken]:
    """Store revocations, and remove and return the tokens that they end. Raises StateError.

    The caller holds the lock of the directory.
    """
    known = read_revocations(paths)
    merged = dict(known)
    for sha256, count in revocations.items():
        if is_own or sha256 in merged or len(merged) < REVOCATIONS_MAX:
            merged[sha256] = max(count, merged.get(sha256, 0))
    if merged != known:
        write_atomically(_revocations_file(paths), msgspec.json.encode(merged), mode=0o600)
    counts = revocations | merged
    stored = read_tokens(paths)
    ended = [token for token in stored if token.revocations < counts.get(token.sha256, 0)]
    if ended:
        write_tokens(paths, [token for token in stored if token not in ended])
    return ended


def find_token(tokens: list[StoredToken], secret: str) -> StoredToken | None:
    """Return the stored token that a client has presented, or None."""
    given = hash_secret(secret).encode()
    return next(
        (token for token in tokens if hmac.compare_digest(token.sha256.encode(), given)), None
    )
