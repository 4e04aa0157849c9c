"""List the base chains of other programs, and find out whether they can drop what hafw accepts.

A chain can drop if its policy is drop. It also can if one of its rules, or a rule of a chain that
it jumps to, drops, rejects, queues or uses a verdict map.

The chains are read by netlink, without any set: libnftables 1.0.6 crashes on some foreign sets.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from functools import cache

from hafw.kernel import uapi
from hafw.kernel.netlink import Attributes, attribute, attributes, dump_nftables, text
from hafw.kernel.nft.messages import Expression, parse_expressions, parse_hook, parsing, signed
from hafw.kernel.nft.tables import (
    BOOT_TABLE,
    FAMILIES,
    FILE_TABLE_PREFIX,
    INSPECTION_TABLE,
    START_TABLE,
    dormant_tables,
)

_HOOKS = ("prerouting", "input", "forward", "output", "postrouting", "ingress")
_ARP_HOOKS = ("input", "output", "forward")
_NETDEV_HOOKS = ("ingress", "egress")
_DROPPING_TARGETS = ("REJECT", "DROP", "NFQUEUE", "TARPIT")
_TRAVERSED_FAMILIES = ("inet", "ip", "ip6", "arp", "netdev")
"""The families whose hooks our packets pass. They pass a bridge's only on a port of a bridge."""

_Chain = tuple[str, str, str]
"""Family, table and name."""


@dataclass(frozen=True, slots=True)
class ForeignChain:
    """A base chain of another program. `drops` is True if it can drop what hafw accepts."""

    family: str
    table: str
    name: str
    hook: str
    priority: int
    policy: str
    drops: bool

    def __str__(self) -> str:
        return (
            f"{self.family} {self.table} {self.name} (hook {self.hook}, priority "
            f"{self.priority}, policy {self.policy})"
        )


def foreign_base_chains(ours: Collection[str]) -> list[ForeignChain]:
    """Return the base chains outside hafw's tables, sorted. `ours` names hafw's inet tables.

    Raises KernelError, also for a reply that cannot be parsed."""
    summaries = cache(_summarize_chains)
    found = []
    with parsing("nftables chains"):
        for family, table, chain in dump_foreign_base_chains(ours):
            name = text(chain[uapi.NFTA_CHAIN_NAME])
            (hook, priority) = parse_hook(chain)
            policy = "drop" if has_drop_policy(chain) else "accept"
            drops = policy == "drop" or _reaches_drop(
                (family, table, name), summaries(chain[uapi.NFTA_CHAIN_TABLE])
            )
            drops = drops and family in _TRAVERSED_FAMILIES
            hook_name = _hook_name(family, hook)
            found.append(ForeignChain(family, table, name, hook_name, priority, policy, drops))
    return sorted(found, key=str)


def dump_foreign_base_chains(ours: Collection[str]) -> Iterator[tuple[str, str, Attributes]]:
    """Yield the family, table and attributes of each base chain outside hafw's tables.

    Dormant tables are left out."""
    dormant = {(FAMILIES.get(number), name) for number, name in dormant_tables()}
    for family, chain in list(_dump(uapi.NFT_MSG_GETCHAIN)):
        table = text(chain[uapi.NFTA_CHAIN_TABLE])
        if (family, table) in dormant:
            continue
        is_ours = family == "inet" and table in (*ours, BOOT_TABLE, START_TABLE)
        is_ours |= table == INSPECTION_TABLE
        if uapi.NFTA_CHAIN_HOOK in chain and not (is_ours or table.startswith(FILE_TABLE_PREFIX)):
            yield family, table, chain


def has_drop_policy(chain: Attributes) -> bool:
    """Return True if the attributes of a chain say ``policy drop``."""
    return (
        uapi.NFTA_CHAIN_POLICY in chain and signed(chain[uapi.NFTA_CHAIN_POLICY]) == uapi.NF_DROP
    )


def _summarize_chains(name: bytes) -> dict[_Chain, tuple[bool, set[_Chain]]]:
    """Return for each chain in the tables of this name whether it can drop, and where it jumps."""
    found: dict[_Chain, tuple[bool, set[_Chain]]] = {}
    table = text(name)
    for family, rule in _dump(uapi.NFT_MSG_GETRULE, attribute(uapi.NFTA_RULE_TABLE, name)):
        chain = family, table, text(rule[uapi.NFTA_RULE_CHAIN])
        drops, jumps = found.get(chain, (False, set()))
        for expression in parse_expressions(rule):
            drops = drops or _can_drop(expression)
            if target := expression.verdict()[1]:
                jumps.add((family, table, target))
        found[chain] = drops, jumps
    return found


def _can_drop(expression: Expression) -> bool:
    """Return True if an expression can drop, reject or queue a packet."""
    code, _ = expression.verdict()
    if code is not None:
        return code == uapi.NF_DROP or (code > 0 and code & uapi.NF_VERDICT_MASK == uapi.NF_QUEUE)
    return (
        expression.name in ("reject", "queue")
        or expression.xtables_target in _DROPPING_TARGETS
        or expression.is_verdict_map
    )


def _reaches_drop(chain: _Chain, summaries: dict[_Chain, tuple[bool, set[_Chain]]]) -> bool:
    """Return True if a rule of the chain, or of any chain that it reaches by jumps, can drop."""
    seen = {chain}
    waiting = [chain]
    while waiting:
        drops, jumps = summaries.get(waiting.pop(), (False, set()))
        if drops:
            return True
        waiting += jumps - seen
        seen |= jumps
    return False


def _hook_name(family: str, number: int) -> str:
    """Return nft's name for a hook number in a family."""
    names = {"arp": _ARP_HOOKS, "netdev": _NETDEV_HOOKS}.get(family, _HOOKS)
    return names[number] if number < len(names) else str(number)


def _dump(kind: int, query: bytes = b"") -> Iterator[tuple[str, Attributes]]:
    """Yield the family name and attributes of each object in an nftables dump of all families."""
    for number, content in dump_nftables(kind, query=query):
        if (family := FAMILIES.get(number)) is not None:
            yield family, attributes(content)
