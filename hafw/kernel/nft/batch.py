"""Build nftables transactions from the contents of tables, and send them to the kernel.

libnftables does not load a ruleset into the node's namespace. Before it adds a rule it reads all
sets of all tables, and before version 1.1.4 it crashes on some that a newer nft has created. So it
loads into an empty network namespace, and the result is copied from there in one transaction. The
same bytes restore the ruleset within milliseconds after somebody has flushed it.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Collection, Iterable
from contextlib import suppress

from hafw.base.errors import KernelError
from hafw.kernel import netlink, uapi
from hafw.kernel.netlink import attribute, attributes, be32, string, text
from hafw.kernel.nft.dump import INET, TableContents
from hafw.kernel.nft.messages import (
    TABLE_ATTRIBUTE,
    Expression,
    name_chain,
    nft_request,
    pack_expression,
    parse_expressions,
    transaction,
)

_NEVER_ZERO = {"dynset": uapi.NFTA_DYNSET_TIMEOUT, "osf": uapi.NFTA_OSF_FLAGS}
"""Attributes of expressions that the kernel lists as 0, but refuses with that value."""
_OBJECT_NAMES = {
    uapi.NFT_MSG_NEWTABLE: "table",
    uapi.NFT_MSG_NEWCHAIN: "chain",
    uapi.NFT_MSG_NEWRULE: "rule",
    uapi.NFT_MSG_NEWSET: "set",
    uapi.NFT_MSG_NEWSETELEM: "element",
    uapi.NFT_MSG_NEWOBJ: "object",
}


def make_batch(
    contents: TableContents,
    replaced: Collection[str],
    kept: Collection[str],
    removed: Collection[str] = (),
) -> bytes:
    """Build the messages that load `contents` into the inet tables `replaced` and `kept`.

    In a `kept` table only the rules are replaced: its sets keep their elements, and its objects
    their counts. The `removed` tables are deleted."""
    deleted = [(INET, name) for name in (*removed, *replaced)]
    batch = [
        delete_tables_batch([*deleted, *contents.beside]),
        _fill(INET, (*replaced, *kept), contents, kept),
    ]
    batch += [_fill(family, [name], other) for (family, name), other in contents.beside.items()]
    return b"".join(batch)


def delete_tables_batch(tables: Iterable[tuple[int, str]]) -> bytes:
    """Build the messages that delete these tables, given by family and name, if they exist."""
    # Adding a table first makes its deletion succeed in either case.
    named = [(string(TABLE_ATTRIBUTE, name), family) for family, name in tables]
    return b"".join(
        _add(uapi.NFT_MSG_NEWTABLE, table, family)
        + nft_request(uapi.NFT_MSG_DELTABLE, table, family=family)
        for table, family in named
    )


def empty_table_batch(table: str, contents: TableContents, kept: Collection[str]) -> bytes:
    """Build the messages that delete the `contents` of an inet table, except for the sets and
    objects with the names `kept`.

    The order is that of nft_flush_table (nf_tables_api.c), because nothing can be deleted while it
    is in use. Anonymous sets go with their rules.
    """
    named = string(TABLE_ATTRIBUTE, table)
    batch = [nft_request(uapi.NFT_MSG_DELRULE, named)]
    for kind, items, naming in (
        (uapi.NFT_MSG_DELSET, contents.named_sets, [uapi.NFTA_SET_NAME]),
        (uapi.NFT_MSG_DELOBJ, contents.objects, [uapi.NFTA_OBJ_NAME, uapi.NFTA_OBJ_TYPE]),
        (uapi.NFT_MSG_DELCHAIN, contents.chains, [uapi.NFTA_CHAIN_NAME]),
    ):
        for fields in map(attributes, items):
            if kind == uapi.NFT_MSG_DELCHAIN or text(fields[naming[0]]) not in kept:
                identity = netlink.pack_attributes(
                    {attribute_type: fields[attribute_type] for attribute_type in naming}
                )
                batch.append(nft_request(kind, named + identity))
    return b"".join(batch)


def _fill(
    family: int, tables: Iterable[str], contents: TableContents, kept: Collection[str] = ()
) -> bytes:
    """Build the messages that add tables with their contents, flushing the chains of `kept`."""
    batch = [_add(uapi.NFT_MSG_NEWTABLE, string(TABLE_ATTRIBUTE, name), family) for name in tables]
    batch += [
        _add(uapi.NFT_MSG_NEWOBJ, stateful_object, family) for stateful_object in contents.objects
    ]
    for number, nft_set in enumerate(contents.sets, 1):
        batch.append(_add(uapi.NFT_MSG_NEWSET, nft_set + be32(uapi.NFTA_SET_ID, number), family))
    batch += [_add(uapi.NFT_MSG_NEWCHAIN, chain, family) for chain in contents.chains]
    # Elements follow the chains, because the verdicts of a map may name a chain.
    batch += [_add(uapi.NFT_MSG_NEWSETELEM, listed, family) for listed in contents.elements]
    for chain in map(attributes, contents.chains):
        if (table := text(chain[uapi.NFTA_CHAIN_TABLE])) in kept:
            named = name_chain(table, text(chain[uapi.NFTA_CHAIN_NAME]))
            batch.append(nft_request(uapi.NFT_MSG_DELRULE, named))
    batch += [_add(uapi.NFT_MSG_NEWRULE, _loadable(rule), family) for rule in contents.rules]
    return b"".join(batch)


def single_rule_batch(table: str, chain: str, expression: bytes) -> bytes:
    """Build the messages that replace the rules of an inet chain by one with one expression."""
    named = name_chain(table, chain)
    item = attribute(uapi.NFTA_LIST_ELEM, expression)
    rule = named + attribute(uapi.NFTA_RULE_EXPRESSIONS, item)
    return nft_request(uapi.NFT_MSG_DELRULE, named) + _add(uapi.NFT_MSG_NEWRULE, rule)


def table_with_object(table: str, name: str, kind: int, data: bytes) -> bytes:
    """Build the messages that add an inet table and one stateful object in it."""
    named = string(TABLE_ATTRIBUTE, table)
    fields = string(uapi.NFTA_OBJ_NAME, name) + be32(uapi.NFTA_OBJ_TYPE, kind)
    fields += attribute(uapi.NFTA_OBJ_DATA, data)
    return _add(uapi.NFT_MSG_NEWTABLE, named) + _add(uapi.NFT_MSG_NEWOBJ, named + fields)


def _loadable(rule: bytes) -> bytes:
    """Return a dumped rule without the attributes that the kernel lists but does not accept."""
    if not any(name in rule for name in (b"exthdr\0", b"dynset\0", b"osf\0")):
        return rule
    fields = attributes(rule)
    expressions = parse_expressions(fields)
    for expression in expressions:
        for kind in _refused_attributes(expression):
            expression.fields.pop(kind, None)
    fields[uapi.NFTA_RULE_EXPRESSIONS] = b"".join(
        pack_expression(*expression) for expression in expressions
    )
    return netlink.pack_attributes(fields)


def _refused_attributes(expression: Expression) -> tuple[int, ...]:
    """Return the types of the attributes that the kernel would refuse in a dumped expression."""
    name, fields = expression
    # nft_exthdr.c: writing a TCP option takes no flags, and removing one takes no position either.
    if name == "exthdr" and uapi.NFTA_EXTHDR_DREG not in fields:
        if uapi.NFTA_EXTHDR_SREG in fields:
            return (uapi.NFTA_EXTHDR_FLAGS,)
        return uapi.NFTA_EXTHDR_FLAGS, uapi.NFTA_EXTHDR_OFFSET, uapi.NFTA_EXTHDR_LEN
    if name in _NEVER_ZERO and not expression.number(_NEVER_ZERO[name]):
        return (_NEVER_ZERO[name],)
    return ()


def _add(kind: int, content: bytes, family: int = INET) -> bytes:
    """Build the message that creates an nftables object, or appends a rule."""
    return nft_request(kind, content, uapi.NLM_F_CREATE | uapi.NLM_F_APPEND, family)


def send_batch(batch: bytes, *, commit: bool = True) -> None:
    """Send messages to nftables as one transaction, which takes effect completely or not at all.

    Without `commit` the kernel only checks them. Raises KernelError."""
    whole = transaction(batch, commit=commit)
    try:
        with netlink.open_socket(uapi.NETLINK_NETFILTER, timeout_s=0) as sock:
            sock.setsockopt(socket.SOL_SOCKET, uapi.SO_SNDBUFFORCE, 2 * len(whole))
            sock.send(whole)
            with suppress(BlockingIOError):  # No reply means success.
                _raise_first_error(sock.recv(1 << 18))
    except OSError as error:
        raise KernelError(
            error.errno or errno.EIO, "an nft transaction", "nftables", _hint(error.errno)
        ) from None


def _raise_first_error(datagram: bytes) -> None:
    """Raise KernelError for the first error in a reply. Later errors often follow from it."""
    for kind, body in netlink.messages(datagram):
        if kind == uapi.NLMSG_ERROR and (code := netlink.errno_of(body)):
            # The refused message follows the four bytes of the errno.
            raise KernelError(code, "an nft transaction", _describe(body[4:]), _hint(code))


def _describe(refused: bytes) -> str:
    """Return the kind, table and name of the object in a refused message, for an error text."""
    for kind, body in netlink.messages(refused):
        fields = attributes(body[netlink.NFGENMSG_BYTES :])
        # NFTA_RULE_CHAIN has the same number as the name of a set or an object.
        naming = (TABLE_ATTRIBUTE, uapi.NFTA_RULE_CHAIN, uapi.NFTA_CHAIN_NAME)
        names = [
            text(fields[attribute_type]) for attribute_type in naming if attribute_type in fields
        ]
        return " ".join([_OBJECT_NAMES.get(kind - netlink.NFTABLES, "a removal"), *names[:2]])
    return "nftables"


def _hint(code: int | None) -> str | None:
    """Return advice for the errno of a failed transaction, if there is any."""
    return "root (CAP_NET_ADMIN) is needed" if code == errno.EPERM else None
