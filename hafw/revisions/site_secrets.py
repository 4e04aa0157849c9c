"""Take the secrets out of a service's file, and put them back (ADR 0003). Pure.

In a site directory, `PLACEHOLDER` stands for a secret. It replaces the value of a WireGuard key,
so that the peers stay readable, or else the whole of a private file. A secret is found again by
its place, so the directory has no hash from which a password could be guessed.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from stat import S_IROTH
from typing import NamedTuple

from hafw.features.services.bundle import ServiceFile, holds_key

PLACEHOLDER = b"(secret)"
_SECTION = re.compile(rb"(?im)^(?=[ \t#]*\[(?:interface|peer)\])")
_PUBLIC_KEY = re.compile(rb"(?im)^[ \t#]*publickey[ \t]*=[ \t]*([^\s#]+)")
_SECRET = re.compile(rb"(?i)((?:private|preshared)key)[ \t]*=[ \t]*([^\s#](?:[^\r\n#]*[^\s#])?)")
_LINE = re.compile(
    rb"(?i)\s*(?:$|#|\[(?:interface|peer)\]|(?:(?:private|public|preshared)key|listenport|fwmark"
    rb"|address|dns|mtu|table|(?:pre|post)(?:up|down)|saveconfig|allowedips|endpoint"
    rb"|persistentkeepalive)\s*=)"
)
_BYTE_ORDER_MARK = b"\xef\xbb\xbf"


class MissingSecretError(ValueError):
    """No source has the secret for a placeholder. The message says which one it is."""


class _Place(NamedTuple):
    """Where a key is in a WireGuard file, in terms that outlast an edit of other lines."""

    peer: bytes
    """The peer's public key, or nothing for the interface."""
    setting: bytes
    is_comment: bool
    ordinal: int = 0


def has_secret(file: ServiceFile) -> bool:
    """Return True if a file must not go into a repository as it is."""
    return without_secrets(file) != file.content


def without_secrets(file: ServiceFile) -> bytes:
    """Return a file's content with a placeholder for each secret."""
    if _is_wholly_secret(file):
        return PLACEHOLDER + b"\n"
    return _SECRET.sub(lambda found: found[0][: -len(found[2])] + PLACEHOLDER, file.content)


def only_secrets(file: ServiceFile) -> bytes:
    """Return what `with_secrets` needs of a file: all of it, or its keys with their sections."""
    if _is_wholly_secret(file):
        return file.content
    patterns = _SECTION, _PUBLIC_KEY, _SECRET
    lines = file.content.splitlines(keepends=True)
    return b"".join(line for line in lines if any(kept.search(line) for kept in patterns))


def has_placeholder(content: bytes) -> bool:
    """Return True if a file of a site directory lacks a secret."""
    return _is_placeholder(content) or any(key[2] == PLACEHOLDER for _, key in _keys(content))


def with_secrets(content: bytes, sources: Sequence[bytes]) -> bytes:
    """Replace each placeholder with the secret of the first source that has it.

    Raises MissingSecretError.
    """
    sources = [source for source in sources if source and not _is_placeholder(source)]
    if _is_placeholder(content):
        if not sources:
            raise MissingSecretError("the content")
        return sources[0]
    known = [
        {place: key[2] for place, key in _keys(source) if key[2] != PLACEHOLDER}
        for source in sources
    ]
    for place, key in reversed(list(_keys(content))):
        if key[2] != PLACEHOLDER:
            continue
        toggled = place._replace(is_comment=not place.is_comment)
        found = [keys[form] for keys in known for form in (place, toggled) if form in keys]
        if found:
            content = content[: key.start(2)] + found[0] + content[key.end(2) :]
        elif not place.is_comment:
            peer = f" of peer {place.peer.decode(errors='replace')!a}" if place.peer else ""
            raise MissingSecretError(f"the {key[1].decode()}{peer}")
    return content


def _is_placeholder(content: bytes) -> bool:
    """Return True if a whole file is a placeholder, however an editor has saved it."""
    return content.removeprefix(_BYTE_ORDER_MARK).strip() == PLACEHOLDER


def _is_wholly_secret(file: ServiceFile) -> bool:
    """Return True if a file is private or a key, and hafw does not know its format."""
    if holds_key(file.content):
        return True
    is_private = not file.access.mode & S_IROTH
    return is_private and bool(file.content) and not _is_wireguard(file.content)


def _is_wireguard(content: bytes) -> bool:
    """Return True if a file has sections of WireGuard, and no setting of another program."""
    return bool(_SECTION.search(content)) and all(map(_LINE.match, content.splitlines()))


def _keys(content: bytes) -> Iterator[tuple[_Place, re.Match[bytes]]]:
    """Yield the place and the match of each secret key in a WireGuard file."""
    starts = [0, *(section.start() for section in _SECTION.finditer(content))]
    seen = Counter[_Place]()
    for start, end in zip(starts, [*starts[1:], len(content)], strict=True):
        public_keys = list(_PUBLIC_KEY.finditer(content, start, end))
        public_keys.sort(key=lambda found: b"#" in found[0])
        peer = public_keys[0][1] if public_keys else b""
        for key in _SECRET.finditer(content, start, end):
            line_start = content.rfind(b"\n", 0, key.start()) + 1
            is_comment = b"#" in content[line_start : key.start()]
            setting = key[1].lower()
            place = _Place(b"" if setting == b"privatekey" else peer, setting, is_comment)
            yield place._replace(ordinal=seen[place]), key
            seen[place] += 1
