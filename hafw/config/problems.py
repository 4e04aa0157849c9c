"""Translate pydantic's validation errors into messages for an operator. Pure.

`problems_of` turns a ValidationError into (path, message, hint) triples. The names of union
branches are removed from the path, and the errors of a union's branches are merged. Ranges and
formats are described from the model's JSON Schema, and an unknown key gets a suggestion. Violated
constraints (`hafw.base.errors.ConstraintError`) become one problem each.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from difflib import get_close_matches
from functools import cache
from typing import Any

from pydantic import BaseModel, ValidationError

from hafw.base.errors import ConstraintError, KeyMessage, Violation
from hafw.config.fields import PATTERN_DESCRIPTIONS

Path_ = tuple[str | int, ...]
Problem = tuple[Path_, str, str | None]
"""A path, a message and a hint."""

_FORMATS = {
    "ipv4": "IPv4 address",
    "ipv6": "IPv6 address",
    "ipv4interface": "IPv4 address with its prefix length, such as 192.0.2.1/24",
    "ipv6interface": "IPv6 address with its prefix length, such as 2001:db8::1/64",
    "network": "IPv4 or IPv6 address or network",
    "entry": "IPv4 or IPv6 address or network, or a list under addresses",
}
_TYPES = {
    "int_type": "must be a whole number",
    "int_parsing": "must be a whole number",
    "int_from_float": "must be a whole number",
    "float_type": "must be a number",
    "finite_number": "must be a finite number",
    "bool_type": "must be true or false",
    "string_type": "must be text",
    "list_type": "must be a list",
    "dict_type": "must be a mapping",
    "model_type": "must be a mapping",
    "json_invalid": "has an invalid escape sequence",
}
_RANGES = {"greater_than", "greater_than_equal", "less_than", "less_than_equal"}


@cache
def _schema(model: type[BaseModel]) -> dict[str, Any]:
    """Return the model's JSON Schema, cached."""
    return model.model_json_schema(by_alias=True)


def schema_at(model: type[BaseModel], path: Path_) -> dict[str, Any]:
    """Return the JSON Schema of the value at `path` in the model, or {} if there is none."""
    root = _schema(model)
    found = _resolve(root, root)
    for part in path:
        found = _resolve(root, _step(found, part))
    return found


def _step(schema: dict[str, Any], part: str | int) -> dict[str, Any]:
    """Return the schema of a list item or a key, one level below `schema`."""
    if isinstance(part, int):
        return _dict(schema.get("items"))
    if part in schema.get("properties", {}):
        return _dict(schema["properties"][part])
    for pattern in _dict(schema.get("patternProperties")).values():
        return _dict(pattern)
    return _dict(schema.get("additionalProperties"))


def _dict(value: Any) -> dict[str, Any]:
    """Return `value` if it is a dict, else an empty dict."""
    return value if isinstance(value, dict) else {}


def _resolve(root: dict[str, Any], schema: dict[str, Any]) -> dict[str, Any]:
    """Follow a schema's references, and pick the structured alternative of an optional value."""
    while "$ref" in schema:
        target = root["$defs"][schema["$ref"].rsplit("/", 1)[1]]
        schema = {**target, **{k: v for k, v in schema.items() if k != "$ref"}}
    for option in schema.get("anyOf", []):
        resolved = _resolve(root, option)
        if resolved.keys() & {"properties", "items", "additionalProperties", "patternProperties"}:
            return resolved
    return schema


def problems_of(error: ValidationError, model: type[BaseModel], value: Any) -> Iterator[Problem]:
    """Yield (path, message, hint) for each validation error, merging a union's branches."""
    seen: set[tuple[Path_, str]] = set()
    reported: set[Path_] = set()
    for item in error.errors(include_url=False, include_input=False):
        path, in_branch = _real_path(item, value)
        for key_path, message, hint in _describe(item, path, model, value):
            if (key_path, message) in seen or (in_branch and key_path in reported):
                continue
            seen.add((key_path, message))
            if in_branch:
                reported.add(key_path)
            yield key_path, message, hint


def _real_path(item: Any, value: Any) -> tuple[Path_, bool]:
    """Return an error's path without the names of union branches, and whether it had any."""
    path: list[str | int] = []
    current = value
    loc = item["loc"]
    for index, part in enumerate(loc):
        if (isinstance(current, dict) and part in current) or (
            isinstance(current, list) and isinstance(part, int) and part < len(current)
        ):
            current = current[part]
        else:
            if item["type"] == "missing" and index == len(loc) - 1:
                return (*path, part), False
            return tuple(path), part != "[key]"
        path.append(part)
    return tuple(path), False


def _describe(item: Any, path: Path_, model: type[BaseModel], value: Any) -> Iterator[Problem]:
    """Yield the operator's message and hint for one pydantic error."""
    kind = item["type"]
    schema = _item_schema(schema_at(model, path), _value_at(value, path))
    if kind == "value_error" and (words := describe_format(schema)) and _is_address_error(item):
        yield path, f"must be an {words}", _address_hint(schema, _value_at(value, path))
    elif kind in ("value_error", "assertion_error"):
        error = item["ctx"]["error"]
        if isinstance(error, ConstraintError):
            yield from constraint_problems(error.violations, path, model)
        else:
            yield path, str(error), None
    elif kind == "missing":
        yield path, "is required", None
    elif kind == "extra_forbidden":
        yield (
            path,
            KeyMessage("the key is not known"),
            _key_hint(str(path[-1]), schema_at(model, path[:-1])),
        )
    elif kind == "string_pattern_mismatch":
        pattern = item["ctx"]["pattern"]
        message = (
            KeyMessage("the key is not a valid name")
            if item["loc"][-1] == "[key]"
            else "is not valid"
        )
        yield path, message, f"must be {PATTERN_DESCRIPTIONS.get(pattern, f'text like {pattern}')}"
    elif kind in _RANGES:
        yield path, f"must be {describe_range(schema) or item['msg']}", None
    elif kind == "literal_error":
        yield path, *_choice(item, path, value)
    elif kind in ("too_short", "too_long"):
        bound = item["ctx"].get("min_length" if kind == "too_short" else "max_length")
        few = "at least" if kind == "too_short" else "at most"
        yield path, f"needs {few} {bound} {'entry' if bound == 1 else 'entries'}", None
    elif kind == "string_type" and (words := describe_format(schema)):
        yield path, f"must be an {words}", None
    else:
        hint = _type_hint(kind, schema, _value_at(value, path))
        yield path, _TYPES.get(kind, item["msg"]), hint


def _value_at(value: Any, path: Path_) -> Any:
    """Return the document's value at `path`, or None if a key is missing."""
    for part in path:
        if isinstance(value, dict) and part not in value:
            return None
        value = value[part]
    return value


def _item_schema(schema: dict[str, Any], value: Any) -> dict[str, Any]:
    """Return the item schema if a single scalar stands in for a list, else `schema`."""
    items = schema.get("items")
    return items if isinstance(items, dict) and isinstance(value, str | int | float) else schema


def _address_hint(schema: dict[str, Any], value: Any) -> str | None:
    """Return a hint if a network or range was written where one address belongs."""
    formats = {option.get("format") for option in (schema, *schema.get("anyOf", []))}
    if formats & {"ipv4interface", "ipv6interface"} or not isinstance(value, str):
        return None
    if "/" in value:
        return "one address, without a prefix length"
    return "one address, not a range" if "-" in value else None


def _is_address_error(item: Any) -> bool:
    """Return True if a pydantic error comes from parsing an IP address."""
    error = item.get("ctx", {}).get("error")
    return type(error).__name__ in ("AddressValueError", "NetmaskValueError") or (
        isinstance(error, ValueError) and "does not appear to be an IP" in str(error)
    )


def constraint_problems(
    violations: Iterable[Violation], path: Path_, model: type[BaseModel]
) -> Iterator[Problem]:
    """Yield the problem for each violation that was found in the value at `path`."""
    for found in violations:
        parts: Path_ = tuple(int(p) if p.isdigit() else p for p in found.path.split("."))
        if found.path and _step(schema_at(model, path), parts[0]):
            yield (*path, *parts), found.message, None
        else:
            yield path, str(found), None


def _key_hint(key: str, schema: dict[str, Any]) -> str | None:
    """Return a hint for an unknown key: the closest known key, or a list of all."""
    known = sorted(schema.get("properties", {}))
    if key in ("port", "ports", "dport", "proto", "protocol") and {"tcp", "services"} <= {*known}:
        return "for a destination port, write tcp: 8080 or udp: 8080"
    if re.fullmatch(r"[\d./:-]+", key):  # Between braces, a comma begins the next key.
        return f"several values need brackets, as in [..., {key}]"
    if key in ("true", "True") and "on" in known:
        return 'a tool for YAML 1.1, such as Ansible, has read `on` as true; write "on" there'
    if "\u00a0" in key:
        return "there is a no-break space: write a plain one"
    if key in ("description", "desc", "descr", "remark", "note") and "comment" in known:
        return "did you mean comment?"
    if close := get_close_matches(key, known, n=1, cutoff=0.6):
        return f"did you mean {close[0]}?"
    return f"known keys: {', '.join(known)}" if known else None


def _choice(item: Any, path: Path_, value: Any) -> tuple[str, str | None]:
    """Return the message and hint for a value that is not one of the allowed words."""
    expected = [word.strip("'") for word in re.findall(r"'[^']*'", item["ctx"]["expected"])]
    actual = _value_at(value, path)
    given = str(path[-1]) if item["loc"][-1] == "[key]" else actual
    close = get_close_matches(str(given), expected, n=1, cutoff=0.6)
    return f"must be one of {', '.join(expected)}", f"did you mean {close[0]}?" if close else None


def _type_hint(kind: str, schema: dict[str, Any], actual: Any) -> str | None:
    """Return a hint on how to write a value that has the wrong type, or None."""
    if actual is None and schema.get("title") == "RoutedSegment":
        return "has no value; write {} for a segment without networks"
    if actual is None and kind in ("list_type", "dict_type", "model_type"):
        return "has no value; give it one, or remove the key"
    if kind == "model_type" and (keys := schema.get("required") or schema.get("properties")):
        return f"write {{{next(iter(keys))}: ...}}"
    if isinstance(actual, bool) or not isinstance(actual, str | int | float):
        return None
    pattern = schema.get("pattern", "")
    fits = re.match(pattern, str(actual)) is not None
    if kind == "list_type" and fits and "$ref" not in schema and schema.get("type") != "object":
        return f"write [{actual}]"
    if kind == "string_type":
        words = PATTERN_DESCRIPTIONS.get(pattern, f"text like {pattern}")
        return f'write "{actual}" if you mean text' if fits else f"must be {words}"
    return None


def describe_format(schema: dict[str, Any]) -> str | None:
    """Describe the address type that a schema requires, or return None if it is no address."""
    options = [schema, *schema.get("anyOf", [])]
    formats = [option["format"] for option in options if option.get("format") in _FORMATS]
    if formats == ["ipv4", "ipv6"]:
        return "IPv4 or IPv6 address"
    if formats == ["ipv4interface", "ipv6interface"]:
        return "IPv4 or IPv6 address with its prefix length, such as 192.0.2.1/24"
    return _FORMATS[formats[0]] if len(formats) == 1 else None


def describe_range(schema: dict[str, Any]) -> str | None:
    """Describe a schema's bounds, such as ``between 1 and 62``. Return None if it has none."""
    options = [schema, *schema.get("anyOf", [])]
    low = next((o["minimum"] for o in options if "minimum" in o), None)
    high = next((o["maximum"] for o in options if "maximum" in o), None)
    if low is not None and high is not None:
        return f"between {low} and {high}"
    if low is not None:
        return f"at least {low}"
    return None if high is None else f"at most {high}"
