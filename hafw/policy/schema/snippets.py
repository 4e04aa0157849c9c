"""Validate the `nft` key of a rule: extra conditions in nft syntax or libnftables JSON. Pure.

Conditions in nft syntax are checked with the nft files (`hafw.policy.nft_files`). In JSON only
`match` and `limit` are allowed, because a statement (a mark, a verdict, notrack) would break what
the surrounding rules rely on. nft checks the keywords, but the structure is checked here, because
the compiler and libnftables both trust it: libnftables copies some strings into buffers of 128
bytes and recurses into nested expressions.
"""

from __future__ import annotations

import re
from typing import Annotated, Any

from pydantic import BeforeValidator, Field, PlainValidator, WithJsonSchema

BYTES_MAX = 127
"""libnftables.h, nf_log.h (NF_LOG_PREFIXLEN): 128 with the closing zero."""
DEPTH_MAX = 12
"""nft writes a port range inside a set inside a concatenation at depth 7."""
NUMBER_MAX = (1 << 63) - 1
"""jansson reads JSON integers into a long long."""

_OPERATORS = ("==", "!=", "<", ">", "<=", ">=", "in")
_FLAT_EXPRESSIONS = ("payload", "meta", "ct")
"""The expressions whose fields the compiler reads."""
_LIMIT = {"rate", "per", "burst", "rate_unit", "burst_unit", "inv"}
_PER = ("second", "minute", "hour", "day", "week")


def _validate(snippet: Any) -> dict[str, Any] | str:
    """Validate and return one condition, in nft syntax or JSON. Raises ValueError."""
    if isinstance(snippet, str):
        words = snippet.replace("\n", " ").strip()
        bare = re.sub('"[^"]*"', "", words)
        if not words or not words.isprintable() or {*bare} & {*'#;"\\'}:
            raise ValueError("must be conditions of one nft rule, without ; and #")
        return words
    if not isinstance(snippet, dict):
        raise ValueError("must be a mapping, or conditions in nft syntax")
    if len(snippet) != 1 or not snippet.keys() <= {"match", "limit"}:
        named = ", ".join(sorted(str(key) for key in snippet)) or "nothing"
        raise ValueError(f"must be one condition, match or limit, not {named}")
    ((word, body),) = snippet.items()
    if not isinstance(body, dict):
        raise ValueError(f"{word} must be a mapping, as in libnftables-json(5)")
    _check_bounds(word, body, 1)
    if word == "match":
        _check_match(body)
    else:
        _check_limit(body)
    return snippet


def _check_match(body: dict[str, Any]) -> None:
    """Raise ValueError unless a JSON `match` has a valid operator and two valid sides."""
    if body.keys() != {"op", "left", "right"}:
        raise ValueError("match must have op, left and right, and nothing else")
    if body["op"] not in _OPERATORS:
        raise ValueError(f"match.op must be one of {' '.join(_OPERATORS)}")
    if not isinstance(body["left"], dict):
        raise ValueError("match.left must be an expression such as {meta: {key: mark}}")
    for side in ("left", "right"):
        _check_expression(f"match.{side}", body[side])


def _check_expression(path: str, value: Any) -> None:
    """Raise ValueError unless a value is a well-formed nft JSON expression, a list of them or a
    scalar.
    """
    if isinstance(value, list):
        for item in value:
            _check_expression(path, item)
    if not isinstance(value, dict):
        return
    if len(value) != 1:
        raise ValueError(f"{path}: an expression has one key, its name")
    ((name, body),) = value.items()
    path = f"{path}.{name}"
    if name in _FLAT_EXPRESSIONS:
        fields = body.values() if isinstance(body, dict) else ()
        if not fields or any(isinstance(field, dict | list) for field in fields):
            raise ValueError(f"{path} must be a mapping of words and numbers")
    elif name == "set":
        if not isinstance(body, list) or not body:
            raise ValueError(f"{path} must be a list of at least one element")
        _check_expression(path, body)
    elif isinstance(body, list):
        _check_expression(path, body)
    elif not isinstance(body, dict):
        raise ValueError(f"{path} must be a mapping or a list")


def _check_limit(body: dict[str, Any]) -> None:
    """Raise ValueError unless a JSON `limit` has valid keys and values."""
    if unknown := body.keys() - _LIMIT:
        raise ValueError(f"limit has no {', '.join(sorted(unknown))}")
    for key in ("rate", "burst"):
        value = body.get(key, 1 if key == "burst" else None)
        if type(value) is not int or not 1 <= value < 1 << 32:
            raise ValueError(f"limit.{key} must be a whole number from 1 to 4294967295")
    if body.get("per") not in _PER:
        raise ValueError(f"limit.per must be one of {', '.join(_PER)}")
    if type(body.get("inv", False)) is not bool:
        raise ValueError("limit.inv must be true or false")
    for key in ("rate_unit", "burst_unit"):
        if not isinstance(body.get(key, ""), str):
            raise ValueError(f"limit.{key} must be a word")


def _check_bounds(path: str, value: Any, depth: int) -> None:
    """Raise ValueError if a value is not plain JSON, or is too long, too large or nested too
    deeply.
    """
    if depth > DEPTH_MAX:
        raise ValueError(f"is nested more than {DEPTH_MAX} deep")
    match value:
        case dict():
            for key, item in value.items():
                if not isinstance(key, str):
                    raise ValueError(f"{path}: {key} is not a valid key")
                _check_bounds(path, key, depth)
                _check_bounds(f"{path}.{key}", item, depth + 1)
        case list():
            for item in value:
                _check_bounds(path, item, depth + 1)
        case str():
            if len(value.encode(errors="replace")) > BYTES_MAX or "\0" in value:
                raise ValueError(f"a text in {path} is longer than {BYTES_MAX} bytes or has a NUL")
        case int():
            if abs(value) > NUMBER_MAX:
                raise ValueError(f"{path}: {value} is too large a number")
        case _:
            raise ValueError(f"{path} must be a word, a number, a list or a mapping")


_ONE = {"type": ["string", "object"]}
Snippet = Annotated[dict[str, Any] | str, PlainValidator(_validate)]
Snippets = Annotated[
    list[Snippet],
    Field(max_length=16),
    BeforeValidator(lambda value: [value] if isinstance(value, str) else value),
    WithJsonSchema(
        {"anyOf": [{"type": "string"}, {"type": "array", "items": _ONE, "maxItems": 16}]}
    ),
]
