"""Replace the names of IP protocols in a libnftables JSON document by their numbers. Pure.

libnftables resolves even ``tcp`` with getprotobyname(3), which fails on a minimal system without
/etc/protocols. Only values of the type ``inet_proto`` are replaced: an interface may be named
``gre`` too.
"""

from __future__ import annotations

from typing import Any

NUMBERS = {
    "igmp": 2, "ipencap": 4, "tcp": 6, "udp": 17, "gre": 47, "esp": 50, "ah": 51,
    "ospf": 89, "pim": 103, "vrrp": 112, "sctp": 132,
}  # fmt: skip
_L4PROTO = {"meta": {"key": "l4proto"}}


def with_protocol_numbers(node: Any) -> Any:
    """Return a copy of a document, or of a part of it, with numbers for the protocols."""
    if isinstance(node, list):
        return [with_protocol_numbers(item) for item in node]
    if not isinstance(node, dict):
        return node
    if node.get("left") == _L4PROTO:
        return node | {"right": _numbered(node["right"])}
    if node.get("type") == "inet_proto" and "elem" in node:
        return node | {"elem": _numbered(node["elem"])}
    return {key: with_protocol_numbers(value) for key, value in node.items()}


def _numbered(value: Any) -> Any:
    match value:
        case str():
            return NUMBERS.get(value, value)
        case list():
            return [_numbered(item) for item in value]
        case {"set": items}:
            return {"set": _numbered(items)}
    return value
