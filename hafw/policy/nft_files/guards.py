"""Refuse whatever in an nft file would break the cluster. Pure.

nft has many spellings for the same thing, so most checks examine what the kernel has loaded, and
use the text only to locate the error.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import replace

from hafw.base.errors import ConfigError
from hafw.base.flow import MARK_MASK
from hafw.kernel import uapi
from hafw.kernel.netlink import attributes, host_number, text
from hafw.kernel.nft.dump import TableContents
from hafw.kernel.nft.messages import TABLE_ATTRIBUTE, parse_expressions, parse_hook
from hafw.policy.compiler.cluster_rules import FIRST_PACKETS_PRIORITY
from hafw.policy.compiler.names import POLICY_TABLE
from hafw.policy.schema.nft_text import NftText

_REFUSED = {
    r"\bflush[\s\\]+ruleset\b": (
        "flush ruleset would remove hafw's tables and all others",
        "remove it: each load replaces the file's tables",
    ),
    r"(?<![\w$@.-])flowtable\s": (
        "a flowtable forwards past conntrack, so replicas would not follow their flows",
        "remove it, together with `flow add`",
    ),
    r"\bflags\s+(?:\w+\s*,\s*)*(?:dormant|owner|offload)\b": (
        "a policy's tables and chains have no flags",
        "remove them",
    ),
    r"(?<![\w$@.-])include\s": ("an include must stand alone in its line", 'include "more.nft"'),
}


def check_text(files: NftText) -> None:
    """Raise ConfigError if the nft files flush the ruleset, or use flowtables, flags or an inline
    include.
    """
    for pattern, (message, hint) in _REFUSED.items():
        if found := files.find(pattern):
            raise found[0].error(found[1], message, hint)


def check_own_tables_unchanged(
    files: NftText, before: TableContents, after: TableContents, open_chains: Collection[str]
) -> None:
    """Raise ConfigError if the nft files changed hafw's own chains, sets or objects.

    Files may add new ones to hafw_policy, and may add rules to `open_chains`.
    """
    chains = {name_of(chain, uapi.NFTA_CHAIN_NAME) for chain in before.chains}
    named = {name_of(definition) for definition in (*before.sets, *before.objects)}

    def ours(
        found: list[bytes], names: Collection[str], name_attribute: int = uapi.NFTA_SET_NAME
    ) -> list[bytes]:
        """Return the items that have one of hafw's own names or lie outside table hafw_policy."""
        return [
            m
            for m in found
            if name_of(m, name_attribute) in names or name_of(m, TABLE_ATTRIBUTE) != POLICY_TABLE
        ]

    left = replace(
        before,
        objects=ours(after.objects, named),
        sets=ours(after.sets, named),
        chains=ours(after.chains, chains, uapi.NFTA_CHAIN_NAME),
        elements=ours(after.elements, named),
        rules=ours(after.rules, chains.difference(open_chains)),
    )
    if left.digest() != before.digest():
        changed = {re.escape(name_of(rule)) for rule in {*left.rules} ^ {*before.rules}}
        where = (
            rf"(?:chain|hafw_policy)\s+(?:{'|'.join(sorted(changed))})\s",
            "hafw_(?:policy|state)",
        )
        hint = "use a table or a chain with a name of your own"
        raise _error(files, where, "this changes hafw's own chains or sets", hint)


def check_chain(files: NftText, chain: bytes) -> None:
    """Raise ConfigError if a base chain would apply NAT before hafw has marked the flow."""
    fields = attributes(chain)
    hook, priority = parse_hook(fields)
    is_nat = text(fields[uapi.NFTA_CHAIN_TYPE]) == "nat"
    if is_nat and hook == uapi.NF_INET_PRE_ROUTING and priority <= FIRST_PACKETS_PRIORITY:
        raise _error(
            files,
            [rf"\bchain\b.*\b{re.escape(text(fields[uapi.NFTA_CHAIN_NAME]))}\b"],
            "this chain translates before hafw marks a flow, which would not be replicated",
            f"give it a priority above {FIRST_PACKETS_PRIORITY}",
        )


def check_rule(files: NftText, rule: bytes) -> None:
    """Raise ConfigError if a rule overwrites hafw's upper 16 bits of the ct mark."""
    if not _keeps_our_mark(rule):
        setting = r"\bct\s+mark\s+set\b"
        raise _error(
            files,
            [rf"{setting}(?![\s(]*ct\s+mark)", rf"{setting}(?!.*0xffff....)", setting],
            f"a rule of chain {name_of(rule)} overwrites the upper 16 bits of the ct mark, by "
            "which hafw replicates",
            "write: ct mark set ct mark & 0xffff0000 | VALUE",
        )


def _keeps_our_mark(rule: bytes) -> bool:
    """Return True if every write to the ct mark in a rule preserves hafw's bits.

    The stored value must come from the ct mark and pass only masks that leave those bits alone.
    """
    kept = False
    for expression in parse_expressions(attributes(rule)):
        if expression.name == "ct" and expression.number(uapi.NFTA_CT_KEY) == uapi.NFT_CT_MARK:
            if uapi.NFTA_CT_SREG in expression.fields and not kept:
                return False
            kept = True
        elif expression.name == "bitwise" and uapi.NFTA_BITWISE_MASK in expression.fields:
            mask = host_number(expression.value(uapi.NFTA_BITWISE_MASK))
            xor = host_number(expression.value(uapi.NFTA_BITWISE_XOR))
            kept = kept and not (~mask | xor) & MARK_MASK
        else:
            kept = False
    return True


def name_of(made: bytes, at: int = uapi.NFTA_SET_NAME) -> str:
    """Return a name attribute from an nftables netlink message.

    The default is a set's or object's name, or a rule's chain. They share one number.
    """
    return text(attributes(made)[at])


def _error(files: NftText, patterns: Collection[str], message: str, hint: str) -> ConfigError:
    """Return a ConfigError located at the first pattern that the files match, or at their first
    line.
    """
    line, column = next(filter(None, map(files.find, patterns)), (files.lines[0], 1))
    return line.error(column, message, hint)
