"""Copy the tables with which other programs mark packets and flows, for a sandbox. Shell.

The policy's rules and the ip rules can depend on such marks. Without these tables, a sandbox would
refuse connections that the gateway accepts. The copies drop nothing, because only the policy
decides which connections end.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace

from hafw.base.errors import KernelError
from hafw.kernel import uapi
from hafw.kernel.netlink import attributes, dump_nftables, pack_attributes, string
from hafw.kernel.nft.batch import make_batch, send_batch
from hafw.kernel.nft.dump import TableContents, read_tables
from hafw.kernel.nft.messages import (
    TABLE_ATTRIBUTE,
    Expression,
    pack_expression,
    pack_verdict,
    parse_expressions,
)
from hafw.kernel.nft.tables import all_tables, dormant_tables

_FAMILIES = (uapi.NFPROTO_INET, uapi.NFPROTO_IPV4, uapi.NFPROTO_IPV6, uapi.NFPROTO_NETDEV)


def marking_tables() -> list[bytes]:
    """Return the messages that create each such table of the calling thread's network namespace.

    Raises KernelError.
    """
    found = []
    dormant = dormant_tables()
    for family, name in all_tables():
        is_foreign = family in _FAMILIES and not name.startswith("hafw_")
        if is_foreign and (family, name) not in dormant and _has_marking_rule(family, name):
            table = _without_drops(read_tables([name], family))
            contents = TableContents([], [], [], [], [], beside={(family, name): table})
            found.append(make_batch(contents, replaced=(), kept=()))
    return found


def loadable(tables: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the tables that the calling thread's namespace takes. One may need an ipset."""
    for table in tables:
        with suppress(KernelError):
            send_batch(table, commit=False)
            yield table


def _has_marking_rule(family: int, table: str) -> bool:
    """Return True if any rule of a table sets a mark or a label."""
    rules = dump_nftables(uapi.NFT_MSG_GETRULE, family, string(TABLE_ATTRIBUTE, table))
    return any(any(map(_marks, parse_expressions(attributes(rule)))) for _, rule in rules)


def _marks(expression: Expression) -> bool:
    """Return True if an expression sets a packet's mark, or a flow's mark or label."""
    if expression.name == "meta" and uapi.NFTA_META_SREG in expression.fields:
        return expression.number(uapi.NFTA_META_KEY) == uapi.NFT_META_MARK
    if expression.name == "ct" and uapi.NFTA_CT_SREG in expression.fields:
        return expression.number(uapi.NFTA_CT_KEY) in (uapi.NFT_CT_MARK, uapi.NFT_CT_LABELS)
    return expression.xtables_target in ("MARK", "CONNMARK", "HMARK")


def _without_drops(table: TableContents) -> TableContents:
    """Return a table whose rules and chains accept what they have dropped or rejected."""
    chains = []
    for fields in map(attributes, table.chains):
        fields.pop(uapi.NFTA_CHAIN_POLICY, None)
        chains.append(pack_attributes(fields))
    rules = []
    for fields in map(attributes, table.rules):
        expressions = map(_accepting, parse_expressions(fields))
        fields[uapi.NFTA_RULE_EXPRESSIONS] = b"".join(expressions)
        rules.append(pack_attributes(fields))
    return replace(table, chains=chains, rules=rules)


def _accepting(expression: Expression) -> bytes:
    """Encode an expression, or what stands for it in a copy."""
    if expression.name == "flow_offload":
        return b""  # Flowtables are not copied.
    is_reject = expression.name == "reject" or expression.xtables_target == "REJECT"
    if is_reject or expression.verdict()[0] == uapi.NF_DROP:
        return pack_verdict(uapi.NF_ACCEPT)
    return pack_expression(*expression)
