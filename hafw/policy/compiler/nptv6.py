"""The chains of table hafw_policy that compute checksum-neutral NPTv6 addresses. Pure.

nftables cannot add, and its registers do not outlast a rule. These chains therefore compute the
new address bit by bit in the header of a flow's first packet, and end with ``snat to ip6 saddr``
or ``dnat to ip6 daddr``. Conntrack has recorded the original address by then, so the result is an
ordinary NAT entry (ADR 0082).
"""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv6Address

from hafw.policy.compiler.expressions import DROP, Expression, TableWriter, count, goto
from hafw.policy.schema.nptv6 import WORD_BITS, NeutralMapping, TailRange

UNTRANSLATABLE = "untranslatable"
"""The counter of first packets with an address that has no mapping."""
_FIELDS = {"snat": "saddr", "dnat": "daddr"}


def add_mapping_chains(
    table: TableWriter, path: str, kind: str, mapping: NeutralMapping
) -> Expression:
    """Add the chains for the `snat` or `dnat` of an entry, and return a verdict that uses them."""
    field = _FIELDS[kind]
    chain = f"{path.replace('.', '_')}_{kind}"
    table.chain(chain)
    for number, tails in enumerate(mapping.ranges):
        adder = f"{chain}_{number}"
        table.chain(adder)
        # If the packet cannot be written, this rule ends before its verdict, and the drop follows.
        table.rule(
            chain,
            _compare(field, mapping.tail_mask, ">=", tails.first),
            _compare(field, mapping.tail_mask, "<=", tails.last),
            _flip(field, mapping.prefix_flips),
            goto(adder),
        )
        for rule in _addition_rules(field, tails):
            table.rule(adder, *rule)
        table.rule(adder, {kind: {"family": "ip6", "addr": _address(field)}})
    table.rule(chain, count(UNTRANSLATABLE), DROP)
    return goto(chain)


def source_is_untranslatable(mapping: NeutralMapping) -> Expression:
    """Return a match for those sources in the mapping's old prefix that it cannot translate."""
    return _compare("saddr", mapping.tail_mask, ">", mapping.ranges[-1].last)


def _addition_rules(field: str, tails: TailRange) -> Iterator[list[Expression]]:
    """Yield the rules that add a constant to one word of an address.

    A bit flips if either the constant has that bit or the lower bits carry into it, but not both.
    The highest bit comes first, so that each rule still sees the original lower bits.
    """
    for position in reversed(range(WORD_BITS)):
        bit = 1 << position
        flip = _flip(field, bit << tails.shift)
        if added_below := tails.addend % bit:
            lower_bits = (bit - 1) << tails.shift
            carries_from = (bit - added_below) << tails.shift
            op = "<" if tails.addend & bit else ">="
            yield [_compare(field, lower_bits, op, carries_from), flip]
        elif tails.addend & bit:
            yield [flip]


def _address(field: str) -> Expression:
    """Return the expression ``ip6 FIELD``."""
    return {"payload": {"protocol": "ip6", "field": field}}


def _compare(field: str, mask: int, op: str, value: int) -> Expression:
    """Return the match ``ip6 FIELD & MASK op VALUE``."""
    masked = {"&": [_address(field), str(IPv6Address(mask))]}
    return {"match": {"op": op, "left": masked, "right": str(IPv6Address(value))}}


def _flip(field: str, bits: int) -> Expression:
    """Return the statement ``ip6 FIELD set ip6 FIELD ^ BITS``."""
    flipped = {"^": [_address(field), str(IPv6Address(bits))]}
    return {"mangle": {"key": _address(field), "value": flipped}}
