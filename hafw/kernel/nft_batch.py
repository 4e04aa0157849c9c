"""One nftables transaction as the kernel takes it: made of what another namespace has, kept, sent.

Why libnftables does not load a ruleset itself: before it adds a rule it reads everybody's sets,
and before 1.1.4 it dies of some that a newer nft made. So it loads into an empty network
namespace, and what the kernel has there then goes to the real one from here, all or nothing. The
same bytes put a ruleset back within milliseconds after somebody has flushed it.

linux/netfilter/nfnetlink.h: a transaction stands between NFNL_MSG_BATCH_BEGIN and _END. The kernel
works it off inside send(2), so its refusals are there when that returns; without an END it checks
everything and changes nothing.
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Collection, Iterable

from hafw.errors import KernelError
from hafw.kernel.netlink import (
    NETLINK_NETFILTER,
    NFTABLES,
    attribute,
    attributes,
    each_attribute,
    message,
    messages,
    text,
)
from hafw.kernel.nft_dump import INET, TableContents

_BEGIN, _END, _ERROR = 16, 17, 2
_REQUEST, _CREATE_APPEND = 0x1, 0x400 | 0x800
_NEWTABLE, _DELTABLE, _NEWCHAIN, _NEWRULE, _DELRULE = 0, 2, 3, 6, 8
_NEWSET, _NEWSETELEM, _NEWOBJ = 9, 12, 18
_SET_ID = 10
_NEVER_ZERO = {b"dynset\0": 6, b"osf\0": 3}
"""NFTA_DYNSET_TIMEOUT and NFTA_OSF_FLAGS are listed as 0 where they must be left out."""
_EXTHDR = b"exthdr\0"
_EXTHDR_DREG, _EXTHDR_OFFSET, _EXTHDR_LEN, _EXTHDR_FLAGS, _EXTHDR_SREG = 1, 3, 4, 5, 7
_WORDS = {
    _NEWTABLE: "table", _NEWCHAIN: "chain", _NEWRULE: "rule", _NEWSET: "set",
    _NEWSETELEM: "element", _NEWOBJ: "object",
}  # fmt: skip
_SO_SNDBUFFORCE = 32


def make_batch(
    contents: TableContents,
    replaced: Collection[str],
    kept: Collection[str],
    removed: Collection[str] = (),
) -> bytes:
    """What gives these inet tables the contents. Of a table that is `kept` only the rules are
    written anew: its sets keep their elements, its objects their counts. Afterwards there is none
    that is `removed`. Pure."""
    gone = [(INET, name) for name in (*removed, *replaced)]
    batch = [without([*gone, *contents.beside]), _filled(INET, (*replaced, *kept), contents, kept)]
    batch += [_filled(family, [name], made) for (family, name), made in contents.beside.items()]
    return b"".join(batch)


def without(tables: Iterable[tuple[int, str]]) -> bytes:
    """After which there are no tables of these families and names, if there were any. Pure."""
    named = [(attribute(1, name.encode() + b"\0"), family) for family, name in tables]
    return b"".join(_make(_NEWTABLE, *table) + _remove(_DELTABLE, *table) for table in named)


def _filled(
    family: int, tables: Iterable[str], contents: TableContents, kept: Collection[str] = ()
) -> bytes:
    batch = [_make(_NEWTABLE, attribute(1, name.encode() + b"\0"), family) for name in tables]
    batch += [_make(_NEWOBJ, made, family) for made in contents.objects]
    for number, made in enumerate(contents.sets, 1):
        batch.append(_make(_NEWSET, made + attribute(_SET_ID, struct.pack("!I", number)), family))
    batch += [_make(_NEWCHAIN, made, family) for made in contents.chains]
    # After the chains: the verdicts of a map may name them.
    batch += [_make(_NEWSETELEM, made, family) for made in contents.elements]
    for chain in contents.chains:
        fields = attributes(chain)
        if text(fields[1]) in kept:
            batch.append(_remove(_DELRULE, attribute(1, fields[1]) + attribute(2, fields[3])))
    batch += [_make(_NEWRULE, _settable(made), family) for made in contents.rules]
    return b"".join(batch)


def only_rule(table: str, chain: str, expression: bytes) -> bytes:
    """What leaves a chain of an inet table with one rule of one expression. Pure."""
    named = attribute(1, table.encode() + b"\0") + attribute(2, chain.encode() + b"\0")
    rule = named + attribute(4, attribute(1, expression))
    return _remove(_DELRULE, named) + _make(_NEWRULE, rule)


def table_with_object(table: str, name: str, kind: int, data: bytes) -> bytes:
    """Return the messages that add an inet table and one stateful object in it. Pure."""
    named = attribute(1, table.encode() + b"\0")
    made = (
        attribute(2, name.encode() + b"\0") + attribute(3, kind.to_bytes(4)) + attribute(4, data)
    )
    return _make(_NEWTABLE, named) + _make(_NEWOBJ, named + made)


def _settable(rule: bytes) -> bytes:
    """Without what the kernel lists of an expression and does not take back."""
    if not any(name in rule for name in (_EXTHDR, *_NEVER_ZERO)):
        return rule
    fields = attributes(rule)
    expressions = b""
    for kind, expression in each_attribute(fields.get(4, b"")):
        parts = attributes(expression)
        said = attributes(parts.get(2, b""))
        if unwanted := _unwanted(parts[1], said):
            content = b"".join(
                attribute(*each) for each in said.items() if each[0] not in unwanted
            )
            expression = attribute(1, parts[1]) + attribute(2, content)
        expressions += attribute(kind, expression)
    fields[4] = expressions
    return b"".join(attribute(*each) for each in fields.items())


def _unwanted(name: bytes, said: dict[int, bytes]) -> tuple[int, ...]:
    # nft_exthdr.c: what writes a TCP option has no flags; what removes one, no place either.
    if name == _EXTHDR and _EXTHDR_DREG not in said:
        return _EXTHDR_FLAGS, *(() if _EXTHDR_SREG in said else (_EXTHDR_OFFSET, _EXTHDR_LEN))
    if name in _NEVER_ZERO and not any(said.get(_NEVER_ZERO[name], b"")):
        return (_NEVER_ZERO[name],)
    return ()


def _make(kind: int, made: bytes, family: int = INET) -> bytes:
    return message(
        NFTABLES | kind, _REQUEST | _CREATE_APPEND, struct.pack("=BBH", family, 0, 0) + made
    )


def _remove(kind: int, named: bytes, family: int = INET) -> bytes:
    return message(NFTABLES | kind, _REQUEST, struct.pack("=BBH", family, 0, 0) + named)


def send_batch(batch: bytes, *, commit: bool = True) -> None:
    """One transaction, in the network namespace of the calling thread: all of it is in force
    afterwards, or nothing. Without `commit` it is only checked. Raises KernelError."""
    subsystem = struct.pack("!BBH", 0, 0, NFTABLES >> 8)
    whole = message(_BEGIN, _REQUEST, subsystem) + batch
    if commit:
        whole += message(_END, _REQUEST, subsystem)
    try:
        with socket.socket(
            socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, NETLINK_NETFILTER
        ) as netlink:
            netlink.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, 2 * len(whole))
            netlink.send(whole)
            _raise_refusal(netlink)
    except OSError as error:
        raise KernelError(
            error.errno or errno.EIO, "an nft transaction", "nftables", _hint(error.errno)
        ) from None


def _raise_refusal(netlink: socket.socket) -> None:
    """The first one; later ones are often its consequence."""
    try:
        answer = netlink.recv(1 << 18)
    except BlockingIOError:
        return
    for kind, content in messages(answer):
        code = -int(struct.unpack_from("=i", content)[0]) if kind == _ERROR else 0
        if code:
            raise KernelError(code, "an nft transaction", _about(content[4:]), _hint(code))


def _about(refused: bytes) -> str:
    """What the refused message, which follows the error, wanted to make."""
    for kind, content in messages(refused):
        fields = attributes(content[4:])
        words = [text(fields[number]) for number in (1, 2, 3) if number in fields]
        return " ".join([_WORDS.get(kind - NFTABLES, "a removal"), *words[:2]])
    return "nftables"


def _hint(code: int | None) -> str | None:
    return "root (CAP_NET_ADMIN) is needed" if code == errno.EPERM else None
