"""Load a policy's nft files and nft-syntax conditions into the dry-run namespace. Shell."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from hafw.base.errors import ConfigError, ConfigProblem
from hafw.kernel import uapi
from hafw.kernel.netlink import attributes
from hafw.kernel.netns import entered
from hafw.kernel.nft.dump import INET, TableContents, read_tables
from hafw.kernel.nft.libnftables import Nftables
from hafw.kernel.nft.messages import parse_hook
from hafw.kernel.nft.tables import FAMILIES, FILE_TABLE_PREFIX, all_tables
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.names import POLICY_TABLE, TABLES
from hafw.policy.compiler.rule import nft_text_conditions
from hafw.policy.nft_files import guards
from hafw.policy.nft_files.guards import name_of
from hafw.policy.nft_files.own_traffic import Direction, own_packets, untranslated_packets
from hafw.policy.nft_files.variables import definitions
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.model import Policy
from hafw.policy.schema.nft_text import Line, NftText

PROBLEMS_MAX = 10
_INLINE = ""
"""The file name given to lines made from a rule's `nft` key. Their line number is the rule's."""
_DIRECTIONS: dict[str, tuple[Direction, ...]] = {
    "netdev": ("in", "out"),
    "arp": ("in", "out", "forward"),
}
_IP_DIRECTIONS: tuple[Direction, ...] = ("in", "in", "forward", "out", "out", "in")
"""The direction of the node's own packets at each netfilter hook, indexed by hook number."""

RuleErrorFactory = Callable[[int, str, str], ConfigError]
"""A function that builds the error for a rule from its number, the key and a message."""


def uses_nft_syntax(policy: Policy) -> bool:
    """Return True if the policy has nft files, a `jump`, or conditions in nft syntax."""
    rules = (rule for rule in policy.rules if rule.jump or rule.nft)
    return bool(policy.nft) or any(rule.jump or nft_text_conditions(0, rule) for rule in rules)


def load_nft_files(
    nft: Nftables, apart: Path, site: GatewayView, blame: RuleErrorFactory
) -> TableContents:
    """Load and check the policy's nft-syntax parts in a scratch namespace; return all resulting
    tables.

    `nft` must load into the namespace `apart`, which already has hafw's own tables. Raises
    ConfigError or KernelError.
    """
    inline = {
        number: parts
        for number, rule in enabled(site.policy.rules)
        if rule.nft and (parts := nft_text_conditions(number, rule))
    }
    lines = [
        Line(
            _INLINE,
            n,
            f'add rule inet {POLICY_TABLE} {chain} {words} jump {then} comment "rules.{n}"',
        )
        for n, (chain, words, then) in inline.items()
    ]
    files = NftText((*site.policy.nft_text.lines, *lines))
    jumps = {rule.jump: number for number, rule in enumerate(site.policy.rules) if rule.jump}
    before = _read_all_tables(apart)
    for chain in jumps.keys() & map(name_of, before.rules):
        raise blame(jumps[chain], "jump", "is a chain of hafw's own; choose another name")
    try:
        guards.check_text(files)
        _copy_interfaces(apart, files)
        _load(nft, [*definitions(site, files), *files.lines])
        after = _read_all_tables(apart)
        guards.check_own_tables_unchanged(
            files, before, after, [*jumps, *(parts[0] for parts in inline.values())]
        )
        exempted = list(_check_and_exempt(site, files, before, after))
    except ConfigError as error:
        if error.file != _INLINE:
            raise
        first = error.problems[0]
        raise blame(
            first.line or 0, "nft", "; ".join(filter(None, (first.message, first.hint)))
        ) from None
    for chain in jumps.keys() - map(name_of, after.rules):
        raise blame(
            jumps[chain], "jump", f"no nft file has rules for it in table inet {POLICY_TABLE}"
        )
    if exempted:
        nft.text_cmd("\n".join(exempted), "the nft files' base chains")
        after = _read_all_tables(apart)
    beside = {
        (family, FILE_TABLE_PREFIX + name): content.renamed(FILE_TABLE_PREFIX + name)
        for (family, name), content in after.beside.items()
    }
    return replace(after, beside=beside)


def _read_all_tables(apart: Path) -> TableContents:
    """Return the contents of all nftables tables in a network namespace."""
    with entered(apart):
        others = [table for table in all_tables() if table[0] != INET or table[1] not in TABLES]
        beside = {(family, name): read_tables([name], family) for family, name in others}
        return replace(read_tables(TABLES), beside=beside)


def _load(nft: Nftables, lines: list[Line]) -> None:
    """Load lines of nft syntax, and raise ConfigError with the file and line of anything nft
    refuses.
    """
    errors = nft.file_cmd("".join(f"{line.text}\n" for line in lines))
    if errors and errors[0][0] == 0:
        problem = ConfigProblem("", f"nft refuses the policy's files: {errors[0][2]}")
        raise ConfigError(lines[0].file, [problem])
    found = [
        lines[min(number, len(lines)) - 1].error(column, f"nft refuses this: {words}")
        for number, column, words in errors[:PROBLEMS_MAX]
    ]
    if found:
        raise ConfigError(found[0].file, [e.problems[0] for e in found if e.file == found[0].file])


def _copy_interfaces(apart: Path, files: NftText) -> None:
    """Create dummy copies of this node's interfaces in the namespace, if ingress or egress chains
    need them.
    """
    if not files.says("ingress|egress"):
        return
    from pyroute2 import IPRoute

    names = [name for _, name in socket.if_nameindex() if name != "lo"]
    with entered(apart), IPRoute() as routes:
        present = {name for _, name in socket.if_nameindex()}
        for number, name in enumerate(sorted({*names} - present)):
            routes.link("add", ifname=name, kind="veth", peer=f"hafw-peer{number}")


def _check_and_exempt(
    site: GatewayView, files: NftText, before: TableContents, after: TableContents
) -> Iterator[str]:
    """Check the rules and base chains that the files added, and yield nft commands that exempt
    cluster traffic from those chains.

    Raises ConfigError.
    """
    ours = {*before.chains, *before.rules}
    for (family, table), content in {(INET, POLICY_TABLE): after, **after.beside}.items():
        for rule in content.rules:
            if rule not in ours:
                guards.check_rule(files, rule)
        for chain in content.chains:
            if chain in ours or uapi.NFTA_CHAIN_HOOK not in (fields := attributes(chain)):
                continue
            guards.check_chain(files, chain)
            word = FAMILIES[family]
            if name_of(chain, uapi.NFTA_CHAIN_TYPE) == "nat":
                matches = untranslated_packets(site)
            else:
                direction = _DIRECTIONS.get(word, _IP_DIRECTIONS)[parse_hook(fields)[0]]
                matches = own_packets(site, word, direction)
            insert = f"insert rule {word} {table} {name_of(chain, uapi.NFTA_CHAIN_NAME)}"
            for match in matches:
                yield f'{insert} {match} accept comment "hafw"'
