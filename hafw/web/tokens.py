"""A node's API tokens, of which only hashes are stored. Shell.

A token is long and random, so a plain SHA-256 cannot be reversed by guessing. Only hafwd and
hafwctl read the file; hafw-webd does not.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
from pathlib import Path

import msgspec

from hafw.durable import write_atomically
from hafw.errors import StateError
from hafw.paths import NodePaths
from hafw.web.contract import Scope

TOKENS_MAX = 100


class StoredToken(msgspec.Struct, frozen=True):
    """A token as it is stored. `created` is in ISO 8601."""

    name: str
    scope: Scope
    sha256: str
    created: str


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


def find_token(tokens: list[StoredToken], secret: str) -> StoredToken | None:
    """Return the stored token that a client has presented, or None."""
    given = hash_secret(secret).encode()
    return next(
        (token for token in tokens if hmac.compare_digest(token.sha256.encode(), given)), None
    )
