"""The pydantic field types of policy.yaml: ports, NAT targets, ICMP types, rates and lists."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from difflib import get_close_matches
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import TYPE_CHECKING, Annotated, Any

from hafw.config.fields import NAME_PATTERN
from hafw.config.pydantic_shim import (
    BeforeValidator,
    Field,
    PlainSerializer,
    PlainValidator,
    WithJsonSchema,
)

if TYPE_CHECKING:
    from pydantic import GetCoreSchemaHandler, GetJsonSchemaHandler
    from pydantic.json_schema import JsonSchemaValue
    from pydantic_core import CoreSchema

_ALL = ("any", "all", "*")
"""Words that people write for "all ports", which get a hint in the error message."""
_TRUTH = {"yes": True, "on": True, "no": False, "off": False}


def lower_case(value: Any) -> Any:
    """Return a word in lower case, and any other value as it is."""
    return value.lower() if isinstance(value, str) else value


def as_flag(value: Any) -> Any:
    """Return the words that YAML 1.1 has for true and false as booleans, and all else as it is."""
    return _TRUTH.get(value.lower(), value) if isinstance(value, str) else value


AnyCase = BeforeValidator(lower_case)
"""An annotation for a keyword or a name, whose case has no meaning."""
Flag = Annotated[bool, BeforeValidator(as_flag)]


def _port(text: str) -> int:
    """Parse a port number from 1 to 65535. Raises ValueError."""
    if text in _ALL:
        raise ValueError("must be a port or a range; write 1-65535 for all ports")
    if not (text.isascii() and text.isdigit() and 1 <= int(text) <= 65535):
        raise ValueError("must be a port between 1 and 65535 or a range such as 5000-5010")
    return int(text)


def _parse_ports(value: Any) -> tuple[int, int]:
    """Parse 80, "8000-8010" or "8000:8010" into (first, last). Raises ValueError."""
    if isinstance(value, tuple):
        return value[0], value[1]
    text = str(value) if isinstance(value, int | str) and not isinstance(value, bool) else ""
    first, dash, last = text.replace(":", "-").partition("-")
    low = _port(first.strip())
    high = _port(last.strip()) if dash else low
    if low > high:
        raise ValueError(f"the range ends before it begins; write {high}-{low}")
    return low, high


def _format_ports(ports: tuple[int, int]) -> int | str:
    """Format a port range as a single number or as "FIRST-LAST"."""
    return ports[0] if ports[0] == ports[1] else f"{ports[0]}-{ports[1]}"


PortRange = Annotated[
    tuple[int, int],
    PlainValidator(_parse_ports),
    PlainSerializer(_format_ports),
    WithJsonSchema({"type": ["integer", "string"], "format": "ports"}),
]


def merge_ranges(ranges: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Sort ranges and join those that overlap or touch; nft refuses overlapping intervals."""
    merged: list[tuple[int, int]] = []
    for first, last in sorted(ranges):
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = (merged[-1][0], max(last, merged[-1][1]))
        else:
            merged.append((first, last))
    return merged


def _service_name(value: Any) -> str:
    """Validate a service name, with a hint if a port number was given instead."""
    text = str(value) if isinstance(value, int | str) and not isinstance(value, bool) else ""
    if re.fullmatch(r"\d+([-:]\d+)?", text):
        raise ValueError(
            f"must be the name of a service; for a port, write tcp: {text} or udp: {text}; "
            "to exclude a port, define a service for it under `services`"
        )
    if not re.fullmatch(NAME_PATTERN.strip("^$"), text.lower()):
        raise ValueError("must be the name of a service, such as https")
    return text.lower()


ServiceName = Annotated[
    str,
    PlainValidator(_service_name),
    WithJsonSchema({"type": "string", "pattern": NAME_PATTERN}),
]

IP_PROTOCOLS = {
    "igmp": 2, "ipencap": 4, "tcp": 6, "udp": 17, "gre": 47, "esp": 50, "ah": 51, "ospf": 89,
    "pim": 103, "vrrp": 112, "sctp": 132,
}  # fmt: skip


def _parse_protocol(value: Any) -> int | str:
    """Validate an IP protocol; return its name if it has a known one, otherwise its number."""
    named = [name for name, number in IP_PROTOCOLS.items() if lower_case(value) in (name, number)]
    if not named and not (type(value) is int and 1 <= value <= 255):
        raise ValueError(f"must be a number from 1 to 255, or one of {', '.join(IP_PROTOCOLS)}")
    return named[0] if named else int(value)


IpProtocol = Annotated[
    int | str,
    PlainValidator(_parse_protocol),
    WithJsonSchema({"anyOf": [{"enum": [*IP_PROTOCOLS]}, {"type": "integer"}]}),
]

ANY_TYPE = "any"
ICMP_TYPES = {
    "echo-reply": 0,
    "destination-unreachable": 3,
    "source-quench": 4,
    "redirect": 5,
    "echo-request": 8,
    "router-advertisement": 9,
    "router-solicitation": 10,
    "time-exceeded": 11,
    "parameter-problem": 12,
    "timestamp-request": 13,
    "timestamp-reply": 14,
    "info-request": 15,
    "info-reply": 16,
    "address-mask-request": 17,
    "address-mask-reply": 18,
}
"""The ICMP type names that nft knows (``nft describe icmp type``) and their numbers."""
ICMPV6_TYPES = {
    "destination-unreachable": 1,
    "packet-too-big": 2,
    "time-exceeded": 3,
    "parameter-problem": 4,
    "echo-request": 128,
    "echo-reply": 129,
    "mld-listener-query": 130,
    "mld-listener-report": 131,
    "mld-listener-done": 132,
    "mld-listener-reduction": 132,
    "nd-router-solicit": 133,
    "nd-router-advert": 134,
    "nd-neighbor-solicit": 135,
    "nd-neighbor-advert": 136,
    "nd-redirect": 137,
    "router-renumbering": 138,
    "ind-neighbor-solicit": 141,
    "ind-neighbor-advert": 142,
    "mld2-listener-report": 143,
}
"""The ICMPv6 type names that nft knows (``nft describe icmpv6 type``) and their numbers."""


@dataclass(frozen=True, slots=True)
class _IcmpTypeValidator:
    """A validator that accepts `any` or a known ICMP type name, and suggests a name otherwise."""

    known: dict[str, int]

    def __call__(self, value: Any) -> str:
        text = str(value).lower()
        if text in self.known or text == ANY_TYPE:
            return text
        for name, number in self.known.items():
            if text == str(number):
                raise ValueError(f"must be the type's name; write {name}")
        if close := get_close_matches(text, self.known, n=1, cutoff=0.6):
            raise ValueError(f"is not a type that nft knows; did you mean {close[0]}?")
        raise ValueError(f"must be any or one of {', '.join(self.known)}")


def _type_schema(known: dict[str, int]) -> WithJsonSchema:
    """Return the JSON Schema for an ICMP type: `any` or one of the known names."""
    return WithJsonSchema({"enum": [ANY_TYPE, *known], "format": "icmp"})


IcmpType = Annotated[str, PlainValidator(_IcmpTypeValidator(ICMP_TYPES)), _type_schema(ICMP_TYPES)]
Icmpv6Type = Annotated[
    str, PlainValidator(_IcmpTypeValidator(ICMPV6_TYPES)), _type_schema(ICMPV6_TYPES)
]


@dataclass(frozen=True, slots=True)
class TargetAddress:
    """The target of a destination NAT rule: an address, and a port if the port changes."""

    address: IPv4Address | IPv6Address
    port: int | None = None

    def __str__(self) -> str:
        if self.port is None:
            bare = str(self.address)
            return f"[{bare}]" if _may_end_in_a_port(bare) else bare
        host = f"[{self.address}]" if self.address.version == 6 else str(self.address)
        return f"{host}:{self.port}"


def _parse_target(value: Any) -> TargetAddress:
    """Parse ``ADDRESS``, ``ADDRESS:PORT`` or ``[IPV6]:PORT`` into a NAT target. Raises
    ValueError.
    """
    if isinstance(value, TargetAddress):
        return value
    text = value if isinstance(value, str) else ""
    host = text
    port = ""
    if text.startswith("["):
        host, _, rest = text[1:].partition("]")
        port = rest.removeprefix(":")
    elif text.count(":") == 1:
        host, _, port = text.partition(":")
    elif _may_end_in_a_port(text):
        front, _, last = text.rpartition(":")
        raise ValueError(
            f"may end in a port; write [{front}]:{last}, or [{text}] if it is all address"
        )
    if "%" in host:
        raise ValueError("must be an address without a device (%)")
    try:
        address = ip_address(host)
    except ValueError:
        message = "must be address or address:port, such as 192.0.2.20:8080 or [2001:db8::20]:8080"
        raise ValueError(message) from None
    return TargetAddress(address, _port(port) if port else None)


def _may_end_in_a_port(text: str) -> bool:
    """Return True if an IPv6 address looks like another address followed by a port.

    ``2001:db8::20:8443`` is valid, but most who write it mean port 8443. An address derived from a
    MAC address (RFC 4291, appendix A: ff:fe in the middle) is not taken that way.
    """
    front, _, last = text.rpartition(":")
    if not re.fullmatch(r"[1-9][0-9]{1,4}", last) or re.search(r"(?i)ff:fe[0-9a-f]{2}$", front):
        return False
    try:
        return ip_address(front).version == 6
    except ValueError:
        return False


Target = Annotated[
    TargetAddress,
    PlainValidator(_parse_target),
    PlainSerializer(str),
    WithJsonSchema({"type": "string", "format": "target"}),
]


@dataclass(frozen=True, slots=True)
class Rate:
    """A rate limit such as 5/minute: a count per unit of time."""

    count: int
    per: str

    def __str__(self) -> str:
        return f"{self.count}/{self.per}"

    @property
    def seconds(self) -> int:
        """The length of the rate's unit of time, in seconds."""
        return SECONDS[self.per]


SECONDS = {"second": 1, "minute": 60, "hour": 3600, "day": 86400}


def _parse_rate(value: Any) -> Rate:
    """Parse a rate such as "5/minute". Raises ValueError."""
    if isinstance(value, Rate):
        return value
    found = re.fullmatch(
        r"([1-9][0-9]{0,5}) */ *([a-z]+)", value if isinstance(value, str) else ""
    )
    if found is None or found[2] not in SECONDS:
        times = ", ".join(SECONDS)
        raise ValueError(f"must be a number and a time ({times}), such as 5/minute")
    return Rate(int(found[1]), found[2])


RateLimit = Annotated[
    Rate,
    PlainValidator(_parse_rate),
    PlainSerializer(str),
    WithJsonSchema({"type": "string", "format": "rate"}),
]


_PACKETS = r"([1-9][0-9]{0,11})(?: *packets?)?"


def _parse_handoff(value: Any) -> int | str:
    """Parse the `handoff` key into a number of packets or "never". Raises ValueError."""
    if value in ("at-once", "at once", "never"):
        return "never" if value == "never" else 1
    if isinstance(value, dict) and value.keys() == {"after"}:
        value = value["after"]
    if found := re.fullmatch(f"(?:after:? *)?{_PACKETS}", str(value)):
        return int(found[1])
    raise ValueError("must be at-once, never, or a number of packets from 1 on: {after: 10}")


_AFTER = {"type": ["integer", "string"], "minimum": 1}
Handoff = Annotated[
    int | str,
    PlainValidator(_parse_handoff),
    WithJsonSchema(
        {
            "type": ["integer", "string", "object"],
            "format": "handoff",
            "patternProperties": {"^after$": _AFTER},
            "additionalProperties": False,
        }
    ),
]


def _as_list(value: Any) -> Any:
    """Wrap a single value in a list. A null becomes an empty list, which the length check
    refuses.
    """
    if value is None:
        return []
    return value if isinstance(value, list | tuple) else [value]


def _as_list_unless_empty(value: Any) -> Any:
    """Wrap a single value in a list, but leave None as it is."""
    return None if value is None else _as_list(value)


class _OneOrMoreSchema:
    """An annotation that lets the JSON Schema accept a single item in place of a list."""

    def __get_pydantic_json_schema__(
        self, schema: CoreSchema, handler: GetJsonSchemaHandler
    ) -> JsonSchemaValue:
        result = handler(schema)
        return {"anyOf": [result, result["items"]]}


OneOrMore = (
    BeforeValidator(_as_list),
    Field(min_length=1, max_length=1024),
    _OneOrMoreSchema(),
)
"""Annotations for a non-empty list that may be written as its only item."""
OneOrMany = (BeforeValidator(_as_list_unless_empty), _OneOrMoreSchema())
"""Annotations for a list that may be empty or written as its only item."""


def _not_emptied(value: Any) -> Any:
    """Raise ValueError if a condition is null or an empty list."""
    if value is None or value == []:
        raise ValueError("needs at least 1 entry; remove the key for no condition")
    return value


def _not_null(value: Any) -> Any:
    """Raise ValueError if a limit is given as null."""
    if value is None:
        raise ValueError("is empty; remove the key for no limit")
    return value


def _not_blank(value: Any) -> Any:
    """Raise ValueError if a key is given without a value."""
    if value is None:
        raise ValueError("is empty; give it a value, or remove the key")
    return value


class _NeverNull:
    """An annotation that removes null from a field's JSON Schema."""

    def __get_pydantic_json_schema__(
        self, schema: CoreSchema, handler: GetJsonSchemaHandler
    ) -> JsonSchemaValue:
        result = handler(schema)
        options = [option for option in result["anyOf"] if option.get("type") != "null"]
        return options[0] if len(options) == 1 else {"anyOf": options}


IfGiven = (BeforeValidator(_not_emptied), _NeverNull())
"""Annotations for an optional condition, which may be omitted but not empty. Removing the last
entry of a list must not make a rule match everything.
"""
LimitIfGiven = (BeforeValidator(_not_null), _NeverNull())
"""Annotations for an optional limit, which may be omitted but not null."""
ValueIfGiven = (BeforeValidator(_not_blank), _NeverNull())
"""Annotations for any other optional value, which may be omitted but not null."""


@dataclass(frozen=True, slots=True)
class OrTrue:
    """An annotation for a field that takes a model or a boolean.

    A plain union would report every error once per branch.
    """

    model: type

    def __get_pydantic_core_schema__(self, _: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        from pydantic_core import core_schema  # A load without validation does not need it.

        def read(value: Any, as_model: Any) -> Any:
            """Return a boolean as it is, and validate a mapping as the model."""
            value = as_flag(value)
            if not isinstance(value, bool | dict | self.model):
                raise ValueError("must be true or false, or a mapping")
            return value if isinstance(value, bool) else as_model(value)

        written = core_schema.plain_serializer_function_ser_schema(lambda value: value)
        inner = handler.generate_schema(self.model)
        return core_schema.no_info_wrap_validator_function(read, inner, serialization=written)

    def __get_pydantic_json_schema__(
        self, schema: CoreSchema, handler: GetJsonSchemaHandler
    ) -> JsonSchemaValue:
        return {"anyOf": [handler(schema), {"type": "boolean"}], "format": "or-true"}
