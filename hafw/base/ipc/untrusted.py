"""Make a decoded message from another process or node safe to log and to show. Pure.

msgspec checks the types. This module checks what types cannot express: a string may hold line
breaks or a terminal's escape sequences, and a float may be NaN or infinite.
"""

from __future__ import annotations

import math
from typing import Any, TypeVar

import msgspec

TEXT_CHARS_MAX = 4096

_Value = TypeVar("_Value")


def one_line(text: str, chars_max: int = TEXT_CHARS_MAX) -> str:
    """Cut the text to `chars_max`, and replace each unprintable character with a space."""
    text = text[:chars_max]
    return text if text.isprintable() else "".join(c if c.isprintable() else " " for c in text)


def file_line(line: str) -> str:
    """Return a line of a file as it may be printed: like `one_line`, but whole and with tabs."""
    return "\t".join(one_line(part, len(part)) for part in line.split("\t"))


def sanitized(value: _Value, chars_max: int = TEXT_CHARS_MAX) -> _Value:
    """Return the value with every string in it passed through `one_line`, and every float finite.

    Fields that are added to a message later are covered without a change here. A value that needs
    no correction is returned itself, not a copy.
    """
    result: _Value = value if _is_clean(value, chars_max) else _cleaned(value, chars_max)
    return result


def _is_clean(value: object, chars_max: int) -> bool:
    """Return True if all nested strings are short and printable, and all floats finite.

    This copies nothing, because hafwd checks several replies each second.
    """
    pending: list[Any] = [value]
    while pending:
        part = pending.pop()
        kind = type(part)
        if kind is int or kind is bool:
            continue
        if kind is str:
            if len(part) > chars_max or not part.isprintable():
                return False
        elif kind is float:
            if not math.isfinite(part):
                return False
        elif kind is list or kind is tuple:
            pending += part
        elif kind is dict:
            pending += (*part, *part.values())
        elif isinstance(part, msgspec.Struct):
            pending += msgspec.structs.astuple(part)
    return True


def _cleaned(value: Any, chars_max: int) -> Any:
    """Return a deep copy with strings passed through `one_line`, and non-finite floats as 0."""
    match value:
        case str():
            return one_line(value, chars_max)
        case float():
            return value if math.isfinite(value) else 0.0
        case list() | tuple():
            return type(value)(_cleaned(item, chars_max) for item in value)
        case dict():
            return {_cleaned(k, chars_max): _cleaned(v, chars_max) for k, v in value.items()}
        case msgspec.Struct():
            fields = _cleaned(msgspec.structs.asdict(value), chars_max)
            return msgspec.structs.replace(value, **fields)
    return value
