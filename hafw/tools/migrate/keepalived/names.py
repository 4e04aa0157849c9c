"""Derivation of valid cluster.yaml names from the names in the old files. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from pathlib import PurePath

NAME_LENGTH_MAX = 32
SEGMENT_LENGTH_MAX = 8

_ROLES = frozenset(("master", "backup", "main", "slave", "primary", "secondary", "standby"))
_GENERIC_WORDS = frozenset(
    (
        "vi", "vrrp", "vip", "vips", "instance", "keepalived", "ha", "fw", "firewall", "gw",
        "gateway", "router", "routers", "net", "network", "if", "interface", "ip", "ipv4", "ipv6",
        "inet", "inet6", "v4", "v6", "virtual", "group", "address", "lvs", "devel",
    )
)  # fmt: skip
_GENERIC_PATH_WORDS = frozenset(
    (
        "etc", "tmp", "conf", "config", "cfg", "d", "bak", "old", "new", "orig", "txt",
        "keepalived", "conntrackd", "home", "root",
    )
)  # fmt: skip


def escape_unprintable(text: str) -> str:
    """Escape non-printable characters, so that the text is one line that is safe to display."""
    return "".join(c if c.isprintable() else f"\\u{ord(c):04x}" for c in text)


def node_name(text: str) -> str:
    """Derive a node name from a host name, without its domain.

    Return an empty string for generic words such as "master" or "router".
    """
    candidate = re.sub(r"[^a-z0-9]+", "-", text.partition(".")[0].lower()).strip("-")
    candidate = candidate[:NAME_LENGTH_MAX].rstrip("-")
    known = _ROLES | _GENERIC_WORDS
    return (
        candidate
        if re.match("[a-z]", candidate) and not set(candidate.split("-")) <= known
        else ""
    )


def node_names_from_paths(files: list[str]) -> list[str]:
    """Derive a node name for each file from the word that distinguishes its path, such as gw1.

    The name is empty if there is no such word.
    """
    words = [
        [word for word in re.split(r"[^a-z0-9-]+|(?<=keepalived)-", file.lower()) if word]
        for file in (str(PurePath(file)) for file in files)
    ]
    found = []
    for own in words:
        others = {word for other in words if other is not own for word in other}
        named = [
            w for w in own if w not in others and w not in _GENERIC_PATH_WORDS and node_name(w)
        ]
        found.append(node_name(named[-1]) if named and len(files) > 1 else "")
    return found


def is_in_path(name: str, file: str) -> bool:
    """Return True if the name is a whole word of the path: gw1 in gw1.conf, but not in
    gw10.conf.
    """
    word = re.escape(name.lower())
    return bool(name) and re.search(f"(?<![a-z0-9]){word}(?![a-z0-9])", file.lower()) is not None


def group_name(text: str) -> str:
    """Convert the name of a VRRP instance or sync group to a valid group name."""
    candidate = re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")
    return (candidate if re.match("[a-z]", candidate) else f"group-{candidate}".strip("-"))[
        :NAME_LENGTH_MAX
    ]


def segment_name(instances: Iterable[str], device: str) -> str:
    """Derive a segment name from an instance name (lan from VI_LAN), or else from the
    interface.
    """
    for instance in instances:
        words = [w for w in re.split(r"[^a-z0-9]+", instance.lower()) if w]
        specific = [w for w in words if w not in _GENERIC_WORDS | _ROLES and not w.isdigit()]
        if len(specific) == 1 and re.fullmatch(r"[a-z][a-z0-9]{1,7}", specific[0]):
            return specific[0]
    vlan = re.search(r"\.([0-9]{1,4})$", device)
    candidate = f"vlan{vlan[1]}" if vlan else re.sub(r"[^a-z0-9]", "", device.lower())
    return (candidate if re.match("[a-z]", candidate) else f"s{candidate}")[:SEGMENT_LENGTH_MAX]


def unique_name(name: str, used: Collection[str], length_max: int) -> str:
    """Return the name, with a number appended if it is already in `used`."""
    candidate = name
    number = 2
    while candidate in used:
        end = f"x{number}" if name[-1].isdigit() else str(number)
        candidate = name[: length_max - len(end)] + end
        number += 1
    return candidate
