"""The types of the fields of conditions. A field name has the same type in every condition."""

from __future__ import annotations

import re
from enum import Enum, auto

Value = str | int | float | list[str | int]


class FieldType(Enum):
    """What a field holds, alone or in a list."""

    NODE = auto()
    """A node's name. hafw-leased, which knows no names, gives the id."""
    GROUP = auto()
    """A group's name. hafw-leased gives the index."""
    NAME = auto()
    INTERFACE = auto()
    ADDRESS = auto()
    """An IP address, with or without a prefix length."""
    FOREIGN_CHAIN = auto()
    """``FAMILY TABLE CHAIN``. Never hafw's: a peer must not get the operator to open it."""
    NUMBER = auto()
    MEASURE = auto()
    """A number that changes while the condition lasts, such as an age or a count."""
    TEXT = auto()
    """Free text, such as an error of the kernel. Code never looks into it."""


_WORD = r"\w[\w.-]{0,63}"
_PATTERNS = {
    FieldType.INTERFACE: r"\w[\w.@+-]{0,14}",
    FieldType.ADDRESS: r"[0-9a-f]*[.:][0-9a-f.:]+(?:/\d{1,3})?",
    FieldType.FOREIGN_CHAIN: rf"(?:ip6?|inet|bridge) (?!hafw){_WORD} {_WORD}",
}
_NAMES = {
    FieldType.NODE: "node peer other peers",
    FieldType.GROUP: "group",
    FieldType.NAME: "segment link daemon role state program classifier counter device sysctl",
    FieldType.INTERFACE: "interface",
    FieldType.ADDRESS: "address network router",
    FieldType.FOREIGN_CHAIN: "chain",
    FieldType.NUMBER: "family pid ports mtu size cpu version own_version era own_era voter_set "
    "voters key generation uplink table lease_ms",
    FieldType.MEASURE: "count age_s left_s needed_ms percent",
    FieldType.TEXT: "text error reason file what",
}
FIELD_TYPES = {name: kind for kind, names in _NAMES.items() for name in names.split()}


def is_valid(name: str, value: Value) -> bool:
    """Return True if the value, or each item of a list, is empty or has the field's type."""
    if isinstance(value, list):
        return all(is_valid(name, item) for item in value)
    kind = FIELD_TYPES[name]
    if kind in (FieldType.NUMBER, FieldType.MEASURE):
        return isinstance(value, int | float)
    if not isinstance(value, str):
        return isinstance(value, int) and kind in (FieldType.NODE, FieldType.GROUP)
    if kind is FieldType.TEXT or not value:
        return True
    return re.fullmatch(_PATTERNS.get(kind, _WORD), value, re.ASCII) is not None
