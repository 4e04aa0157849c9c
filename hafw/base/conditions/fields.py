"""The types of the fields of conditions. A field name has the same type in every condition."""

from __future__ import annotations

import re
from enum import Enum, auto

Value = str | bool | int | float | list[str | int]


class FieldType(Enum):
    """What a field holds, alone or in a list."""

    NAME = auto()
    """One word, such as the name of a node, a group or a daemon."""
    INTERFACE = auto()
    UNIT = auto()
    """The name of a systemd service."""
    ADDRESS = auto()
    """A MAC address, or an IP address with or without a prefix length."""
    FOREIGN_CHAIN = auto()
    """``FAMILY TABLE CHAIN``. Never hafw's: a peer must not get the operator to open it."""
    NUMBER = auto()
    MEASURE = auto()
    """A number that changes while the condition lasts, such as an age or a count."""
    FLAG = auto()
    """True or false. It is not printed, and only selects a part of the text."""
    TEXT = auto()
    """Free text, such as an error of the kernel. Code never looks into it."""


_WORD = r"\w[\w.-]{0,63}"
_PATTERNS = {
    FieldType.INTERFACE: r"\w[\w.@+-]{0,14}",
    FieldType.UNIT: r"\w[\w.@-]{0,135}",
    FieldType.ADDRESS: r"[0-9a-f]*[.:][0-9a-f.:]+(?:/\d{1,3})?",
    FieldType.FOREIGN_CHAIN: rf"(?:ip6?|inet|bridge) (?!hafw){_WORD} {_WORD}",
}
_NAMES = {
    FieldType.NAME: "check classifier counter daemon device digest group link links list mode "
    "node observer other other_digest peer peers program protocol role segment state stored_by "
    "action drill eni groups leader provider receiver region service sysctl warning",
    FieldType.INTERFACE: "interface interfaces other_interface",
    FieldType.UNIT: "unit",
    FieldType.ADDRESS: "address mac network router",
    FieldType.FOREIGN_CHAIN: "chain",
    FieldType.NUMBER: "cpu era family generation key lease_ms log_group mtu next_voter_set "
    "node_id own_era own_version pid port ports priority size table uplink version voter_set "
    "vlan voters vrid",
    FieldType.MEASURE: "fitting_ms round_trip_ms stall_ms "
    "age_s count left_s limit needed_ms offset_s other_count percent",
    FieldType.FLAG: "answers fast had_prefix ipv6 isolated lost more newer several settled "
    "witness",
    FieldType.TEXT: "command directory error file reason route text what",
}
FIELD_TYPES = {name: kind for kind, names in _NAMES.items() for name in names.split()}
LISTS = frozenset(("groups", "interfaces", "links", "peers", "ports", "stored_by"))
"""The fields that hold a list of their type."""


def is_valid(name: str, value: Value) -> bool:
    """Return True if the value, or each item of a list, is empty or has the field's type."""
    if isinstance(value, list):
        return name in LISTS and all(_has_type(FIELD_TYPES[name], item) for item in value)
    return name not in LISTS and _has_type(FIELD_TYPES[name], value)


def _has_type(kind: FieldType, value: Value) -> bool:
    """Return True if a value is valid for a condition's field of this type."""
    if kind in (FieldType.NUMBER, FieldType.MEASURE):
        return isinstance(value, int | float) and value >= 0
    if kind is FieldType.FLAG:
        return isinstance(value, bool)
    if not isinstance(value, str):
        return False
    if kind is FieldType.TEXT or not value:
        return True
    return re.fullmatch(_PATTERNS.get(kind, _WORD), value, re.ASCII) is not None
