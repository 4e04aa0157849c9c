"""A node's API tokens, of which only hashes are stored. Shell.

A token is long and random, so a plain SHA-256 cannot be reversed by guessing. Only hafwd and
hafwctl read the files; hafw-webd does not. A token is identified by its hash, never by its name.

There are three files. The gateways merge their shared tokens, and all nodes merge their
revocations (`hafw.node.web.token_sharing`). Local tokens never leave their node: they are those of
a witness, and those that were added for one node up to 0.12.0. Revocations are counted for each
hash, so that a token can be added again without any clock.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Literal, TypeVar, get_args

import msgspec
from msgspec import Meta

from hafw.base.durable import write_atomically
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.node.web.contract import Name, Scope

TOKENS_MAX = 100
"""The number of tokens beyond which none can be added."""
MERGED_MAX = 1000
"""The number of shared tokens beyond which those of other gateways are not taken."""
REVOCATIONS_MAX = 10_000
"""The number of stored revocations beyond which those of other nodes are not passed on."""
Hash = Annotated[str, Meta(max_length=64)]
Revocations = dict[Hash, Annotated[int, Meta(ge=1, lt=1 << 62)]]
"""How often each token has been revoked, by its hash."""


class LocalToken(msgspec.Struct, frozen=True):
    """A token that is valid on one node. `created` is in ISO 8601."""

    name: str
    scope: Literal["read", "write"]
    sha256: str
    created: str
    revocations: int = 0
    """How often the same value had been revoked when it was added."""

    @property
    def scopes(self) -> tuple[Scope, ...]:
        """All that the token allows."""
        return with_included([self.scope])


class SharedToken(msgspec.Struct, frozen=True):
    """A token that is valid on all gateways. `scopes` has all that it allows."""

    name: Name
    scopes: Annotated[tuple[Scope, ...], Meta(max_length=8)]
    sha256: Hash
    created: Annotated[str, Meta(pattern=r"^[0-9T:+-]*$", max_length=32)]
    revocations: Annotated[int, Meta(ge=0, lt=1 << 61)] = 0


Token = LocalToken | SharedToken
_Stored = TypeVar("_Stored", LocalToken, SharedToken)


def with_included(scopes: Collection[Scope]) -> tuple[Scope, ...]:
    """Return the scopes in a fixed order, with `read` if `write` is among them."""
    allowed = {*scopes, "read"} if "write" in scopes else scopes
    return tuple(scope for scope in get_args(Scope) if scope in allowed)


def format_scopes(scopes: Collection[Scope]) -> str:
    """Return the scopes as one word, such as ``write,hosts``."""
    return ",".join(scope for scope in scopes if scope != "read" or "write" not in scopes)


def new_secret() -> str:
    """Return a new token with 256 random bits."""
    return f"hafw_{secrets.token_urlsafe(32)}"


def hash_secret(secret: str) -> str:
    """Return the hash under which a token is stored."""
    return hashlib.sha256(secret.encode()).hexdigest()


def find_token(tokens: Sequence[Token], secret: str) -> Token | None:
    """Return the first stored token that a client has presented, or None."""
    given = hash_secret(secret).encode()
    return next(
        (token for token in tokens if hmac.compare_digest(token.sha256.encode(), given)), None
    )


# ---- the files ---------------------------------------------------------------------------------


def local_file(paths: NodePaths) -> Path:
    """Return the path of a node's local tokens."""
    return paths.etc / "api-tokens.json"


def shared_file(paths: NodePaths) -> Path:
    """Return the path of a gateway's shared tokens."""
    return paths.etc / "api-shared-tokens.json"


def revocations_file(paths: NodePaths) -> Path:
    """Return the path of the revocations that a node knows."""
    return paths.etc / "api-revocations.json"


def read_tokens(paths: NodePaths) -> list[Token]:
    """Return all tokens of a node. Raises StateError if a file is damaged.

    The local ones come first, so a shared token with the same value adds nothing to their rights.
    """
    return [*_read(local_file(paths), LocalToken), *read_shared(paths)]


def read_shared(paths: NodePaths) -> list[SharedToken]:
    """Return a gateway's shared tokens. Raises StateError if their file is damaged."""
    return _read(shared_file(paths), SharedToken)


def _read(file: Path, kind: type[_Stored]) -> list[_Stored]:
    """Return the tokens in a file. Raises StateError."""
    try:
        return list(msgspec.json.decode(file.read_bytes(), type=list[kind]))  # type: ignore[valid-type]
    except FileNotFoundError:
        return []
    except (OSError, ValueError, msgspec.MsgspecError) as error:
        raise StateError(
            f"cannot read {file} ({error}): remove the file, and add the missing tokens again"
        ) from None


def encode_tokens(tokens: Sequence[Token]) -> bytes:
    """Return the content of a file of tokens."""
    return msgspec.json.format(msgspec.json.encode(tokens)) + b"\n"


def write_tokens(paths: NodePaths, tokens: Sequence[Token]) -> None:
    """Replace all tokens of a node durably, so that a power cut cannot undo a revocation."""
    for file, kind in ((local_file(paths), LocalToken), (shared_file(paths), SharedToken)):
        wanted = [token for token in tokens if isinstance(token, kind)]
        if wanted or file.exists():
            write_atomically(file, encode_tokens(wanted), mode=0o600)


def read_revocations(paths: NodePaths) -> Revocations:
    """Return the revocations that a node knows. The other nodes restore a damaged file."""
    with suppress(OSError, ValueError):
        return msgspec.json.decode(revocations_file(paths).read_bytes(), type=Revocations)
    return {}


# ---- changes -----------------------------------------------------------------------------------


def revoke(paths: NodePaths, revocations: Revocations, *, is_own: bool) -> list[Token]:
    """Store revocations, and remove and return the tokens that they end. Raises StateError.

    The caller holds the lock of the directory.
    """
    known = read_revocations(paths)
    merged = dict(known)
    held: set[str] = set()
    with suppress(StateError):  # It is raised below, once the revocations are stored.
        held = {token.sha256 for token in read_tokens(paths)}
    for sha256, count in revocations.items():
        if is_own or sha256 in merged or sha256 in held or len(merged) < REVOCATIONS_MAX:
            merged[sha256] = max(count, merged.get(sha256, 0))
    if merged != known:
        write_atomically(revocations_file(paths), msgspec.json.encode(merged), mode=0o600)
    stored = read_tokens(paths)
    ended = [token for token in stored if _is_revoked(token, merged)]
    if ended:
        write_tokens(paths, [token for token in stored if token not in ended])
    return ended


def take_shared(paths: NodePaths, offered: Iterable[SharedToken]) -> list[SharedToken]:
    """Store another gateway's tokens, and return the new and changed ones. Raises StateError.

    The caller holds the lock of the directory.
    """
    revocations = read_revocations(paths)
    stored = read_shared(paths)
    merged = {token.sha256: token for token in stored}
    for token in offered:
        if _is_revoked(token, revocations):
            continue
        if token.sha256 in merged:
            merged[token.sha256] = _agreed(merged[token.sha256], token)
        elif len(merged) < MERGED_MAX:
            merged[token.sha256] = token
    taken = [token for token in merged.values() if token not in stored]
    if taken:
        write_atomically(shared_file(paths), encode_tokens([*merged.values()]), mode=0o600)
    return taken


def _is_revoked(token: Token, revocations: Revocations) -> bool:
    """Return True if a token's value has been revoked since it was added."""
    return token.revocations < revocations.get(token.sha256, 0)


def _agreed(one: SharedToken, other: SharedToken) -> SharedToken:
    """Merge two records of one value. If both were added apart, only what both allow remains."""
    if one.revocations != other.revocations:
        return max(one, other, key=lambda token: token.revocations)
    first = min(one, other, key=lambda token: (token.created, token.name))
    scopes = with_included(set(one.scopes) & set(other.scopes))
    return msgspec.structs.replace(first, scopes=scopes)
