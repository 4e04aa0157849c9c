"""Parse MAC addresses as people write them. Pure."""

from __future__ import annotations

import re

_MAC = re.compile(
    r"(?i)[0-9a-f]{1,2}([:-])[0-9a-f]{1,2}(?:\1[0-9a-f]{1,2}){4}"
    r"|[0-9a-f]{4}([.-])[0-9a-f]{4}\2[0-9a-f]{4}|[0-9a-f]{6}-[0-9a-f]{6}"
)


def parse_mac(text: str) -> int | None:
    """Parse a host's MAC address in one of its usual spellings; return None for other text.

    Raises ValueError for a MAC that no host sends from.
    """
    if not _MAC.fullmatch(text):
        return None
    groups = re.split("[:.-]", text)
    mac = int("".join(group.zfill(12 // len(groups)) for group in groups), 16)
    if not mac or mac >> 40 & 1:
        raise ValueError("is not the MAC of a host: it is zero, or its first byte is odd")
    return mac
