"""The messages of nf_tables and their nested parts: expressions, verdicts, elements, comments."""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple

from hafw.base.errors import KernelError
from hafw.kernel import uapi
from hafw.kernel.netlink import (
    NFTABLES,
    Attributes,
    attribute,
    attributes,
    be32,
    dump_nftables,
    each_attribute,
    message,
    nfgenmsg,
    pack_attributes,
    request,
    string,
    text,
)

TABLE_ATTRIBUTE = uapi.NFTA_TABLE_NAME
"""The attribute that names the table. It has this number, and comes first, in every message."""
INTERVAL_END = be32(uapi.NFTA_SET_ELEM_FLAGS, uapi.NFT_SET_ELEM_INTERVAL_END)
"""The attribute of a set element whose key is the first value after an interval."""
_ELEMENT_HEADERS = struct.Struct("=6H")
_COMMENT = 0
"""The type of a comment in the user data of a rule or an element. libnftnl defines it."""


class Expression(NamedTuple):
    """One expression of an nftables rule, such as ``cmp`` or ``payload``, and its attributes."""

    name: str
    fields: Attributes

    def number(self, kind: int) -> int:
        """Return the unsigned number in an attribute, or 0 if the attribute is missing."""
        return int.from_bytes(self.fields.get(kind, b""))

    def value(self, kind: int) -> bytes:
        """Return the constant that is nested in an attribute, or b"" if there is none."""
        return data_value(self.fields.get(kind, b""))

    def verdict(self) -> tuple[int | None, str]:
        """Return the code of an immediate verdict (or None), and the chain that it jumps to."""
        if self.name != "immediate":
            return None, ""
        data = attributes(self.fields.get(uapi.NFTA_IMMEDIATE_DATA, b""))
        return parse_verdict(data.get(uapi.NFTA_DATA_VERDICT, b""))

    @property
    def is_verdict_map(self) -> bool:
        """Whether the expression looks up a verdict in a map."""
        is_map = self.name == "lookup" and uapi.NFTA_LOOKUP_DREG in self.fields
        return is_map and self.number(uapi.NFTA_LOOKUP_DREG) == uapi.NFT_REG_VERDICT

    @property
    def xtables_target(self) -> str:
        """The name of the iptables target that the expression calls, or an empty string."""
        return text(self.fields.get(uapi.NFTA_TARGET_NAME, b"")) if self.name == "target" else ""


def parse_expressions(rule: Attributes) -> list[Expression]:
    """Return the expressions in the attributes of a rule."""
    listed = list_items(rule.get(uapi.NFTA_RULE_EXPRESSIONS, b""))
    return [
        Expression(
            text(fields[uapi.NFTA_EXPR_NAME]), attributes(fields.get(uapi.NFTA_EXPR_DATA, b""))
        )
        for fields in listed
    ]


def pack_expression(name: str, fields: Mapping[int, bytes | int]) -> bytes:
    """Encode an expression as one item for NFTA_RULE_EXPRESSIONS."""
    data = attribute(uapi.NFTA_EXPR_DATA, pack_attributes(fields))
    return attribute(uapi.NFTA_LIST_ELEM, string(uapi.NFTA_EXPR_NAME, name) + data)


def pack_equals(kind: str, key: int, value: bytes, mask: bytes = b"") -> bytes:
    """Encode the condition that a `ct` or `meta` key, after any mask, begins with `value`."""
    # Both expressions number their attributes alike.
    load = {uapi.NFTA_CT_DREG: uapi.NFT_REG_1, uapi.NFTA_CT_KEY: key}
    return pack_expression(kind, load) + pack_comparison(value, mask)


def pack_comparison(value: bytes, mask: bytes = b"", operator: int = uapi.NFT_CMP_EQ) -> bytes:
    """Encode the comparison of the first register's start, after any mask, with `value`."""
    compare = {uapi.NFTA_CMP_SREG: uapi.NFT_REG_1, uapi.NFTA_CMP_OP: operator}
    data = {uapi.NFTA_CMP_DATA: attribute(uapi.NFTA_DATA_VALUE, value)}
    masked: dict[int, bytes | int] = {
        uapi.NFTA_BITWISE_SREG: uapi.NFT_REG_1,
        uapi.NFTA_BITWISE_DREG: uapi.NFT_REG_1,
        uapi.NFTA_BITWISE_LEN: len(mask),
        uapi.NFTA_BITWISE_MASK: attribute(uapi.NFTA_DATA_VALUE, mask),
        uapi.NFTA_BITWISE_XOR: attribute(uapi.NFTA_DATA_VALUE, bytes(len(mask))),
    }
    masking = mask and pack_expression("bitwise", masked)
    return masking + pack_expression("cmp", {**compare, **data})


def pack_verdict(code: int, chain: str = "") -> bytes:
    """Encode the statement that accepts or drops a packet, or jumps to a chain."""
    target = string(uapi.NFTA_VERDICT_CHAIN, chain) if chain else b""
    verdict = attribute(uapi.NFTA_DATA_VERDICT, be32(uapi.NFTA_VERDICT_CODE, code) + target)
    fields: dict[int, bytes | int] = {
        uapi.NFTA_IMMEDIATE_DREG: uapi.NFT_REG_VERDICT,
        uapi.NFTA_IMMEDIATE_DATA: verdict,
    }
    return pack_expression("immediate", fields)


def parse_verdict(value: bytes) -> tuple[int | None, str]:
    """Return the code of a nested verdict (or None), and the chain that it jumps or goes to."""
    verdict = attributes(value)
    if uapi.NFTA_VERDICT_CODE not in verdict:
        return None, ""
    return signed(verdict[uapi.NFTA_VERDICT_CODE]), text(verdict.get(uapi.NFTA_VERDICT_CHAIN, b""))


def parse_hook(chain: Attributes) -> tuple[int, int]:
    """Return the hook number and the priority in the attributes of a base chain."""
    hook = attributes(chain[uapi.NFTA_CHAIN_HOOK])
    return signed(hook[uapi.NFTA_HOOK_HOOKNUM]), signed(hook[uapi.NFTA_HOOK_PRIORITY])


def signed(value: bytes) -> int:
    """Decode a signed 32-bit number in network byte order. Raises struct.error if it is short."""
    return int(struct.unpack_from("!i", value)[0])


def data_value(value: bytes) -> bytes:
    """Return the NFTA_DATA_VALUE that is nested in an attribute, or b"" if there is none."""
    return attributes(value).get(uapi.NFTA_DATA_VALUE, b"")


def list_items(value: bytes) -> Iterator[Attributes]:
    """Yield the attributes of each item in a nested list of expressions or set elements."""
    return (attributes(item) for _, item in each_attribute(value))


def parse_elements(content: bytes) -> Iterator[Attributes]:
    """Yield the attributes of each element in the attributes of a set-element message."""
    return list_items(attributes(content).get(uapi.NFTA_SET_ELEM_LIST_ELEMENTS, b""))


def element_key(element: Attributes) -> bytes:
    """Return the key in the attributes of a set element, or b"" for a catch-all element."""
    return data_value(element.get(uapi.NFTA_SET_ELEM_KEY, b""))


def pack_element(key: bytes, more: bytes = b"") -> bytes:
    """Encode a set element from its key and its further attributes."""
    # One call packs all three nested headers, because a list may have millions of elements.
    size = len(key)
    padding = -len(key) % 4
    item = uapi.NFTA_LIST_ELEM
    nest = uapi.NFTA_SET_ELEM_KEY
    value = uapi.NFTA_DATA_VALUE
    nested = 8 + size + padding
    headers = _ELEMENT_HEADERS.pack(4 + nested + len(more), item, nested, nest, 4 + size, value)
    return headers + key + bytes(padding) + more


def name_set(table: str, name: str) -> bytes:
    """Build the attributes that select a set in a request about its elements."""
    return string(TABLE_ATTRIBUTE, table) + string(uapi.NFTA_SET_ELEM_LIST_SET, name)


def name_chain(table: str, name: str) -> bytes:
    """Build the attributes that select a chain in a request about its rules."""
    return string(TABLE_ATTRIBUTE, table) + string(uapi.NFTA_RULE_CHAIN, name)


def read_elements(table: str, name: str, family: int = uapi.NFPROTO_INET) -> Iterator[Attributes]:
    """Yield the attributes of each element of a set in the kernel. Raises KernelError."""
    for _, content in dump_nftables(uapi.NFT_MSG_GETSETELEM, family, name_set(table, name)):
        yield from parse_elements(content)


def set_contains(sock: socket.socket, table: str, name: str, key: bytes) -> bool:
    """Return True if an inet set has a key, alone or in an interval. Raises KernelError.

    This is ``nft get element``. Unlike a dump, it takes no longer for a large set.
    """
    listed = attribute(uapi.NFTA_SET_ELEM_LIST_ELEMENTS, pack_element(key))
    query = nfgenmsg(uapi.NFPROTO_INET) + name_set(table, name) + listed
    try:
        request(sock, NFTABLES | uapi.NFT_MSG_GETSETELEM, query)
    except FileNotFoundError:
        return False
    except OSError as error:
        raise KernelError(error.errno or errno.EIO, "asking for an element", name) from None
    return True


def parse_comment(user_data: bytes) -> str:
    """Return the comment in the user data of a rule or an element, or an empty string."""
    has_comment = len(user_data) > 2 and user_data[0] == _COMMENT
    return text(user_data[2 : 2 + user_data[1]]) if has_comment else ""


def pack_comment(comment: str) -> bytes:
    """Encode a comment as the user data of a rule or an element."""
    value = comment.encode() + b"\0"
    return bytes((_COMMENT, len(value))) + value


def nft_request(
    kind: int, content: bytes, flags: int = 0, family: int = uapi.NFPROTO_INET
) -> bytes:
    """Build one message of a transaction from an NFT_MSG_* and its attributes."""
    return message(NFTABLES | kind, uapi.NLM_F_REQUEST | flags, nfgenmsg(family) + content)


def transaction(batch: bytes, *, commit: bool = True) -> bytes:
    """Wrap messages in a transaction. Without `commit` the kernel checks them and aborts."""
    body = nfgenmsg(resource=uapi.NFNL_SUBSYS_NFTABLES)
    end = message(uapi.NFNL_MSG_BATCH_END, uapi.NLM_F_REQUEST, body) if commit else b""
    return b"".join((message(uapi.NFNL_MSG_BATCH_BEGIN, uapi.NLM_F_REQUEST, body), batch, end))


@contextmanager
def parsing(what: str) -> Iterator[None]:
    """Turn a missing or short attribute within the block into a KernelError that names `what`."""
    try:
        yield
    except (LookupError, struct.error) as error:
        hint = f"not understood: {error}"
        raise KernelError(errno.EBADMSG, "a netlink dump", what, hint) from None
