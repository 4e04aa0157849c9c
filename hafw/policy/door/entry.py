"""A policy's nft files and worded conditions, into the namespace where it is tried. Shell."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from hafw.errors import ConfigError, ConfigProblem
from hafw.flow import ASKING_MARK
from hafw.kernel.netlink import attributes
from hafw.kernel.netns import entered
from hafw.kernel.nft_dump import INET, TableContents, read_tables
from hafw.kernel.nft_tables import FAMILIES, FILE_TABLE_PREFIX, all_tables
from hafw.kernel.nftables import Nftables
from hafw.policy.door import guards
from hafw.policy.door.guards import name_of
from hafw.policy.door.variables import as_set, definitions
from hafw.policy.file.model import Policy
from hafw.policy.file.nft_text import Line, NftText
from hafw.policy.rules.rule import in_words
from hafw.policy.tables.names import POLICY_TABLE, TABLES
from hafw.policy.tables.site import Site

PROBLEMS_MAX = 10
_WORDED = ""
"""Stands for a file's name in the line of a rule's words; the number is the rule's."""
_WAYS = {"netdev": ("in", "out"), "arp": ("in", "out", None)}
_IP_WAYS = ("in", "in", None, "out", "out", "in")
"""By the number of a hook, which of a node's own packets pass it."""

Blame = Callable[[int, str, str], ConfigError]
"""Makes the error of a rule: its number, the key, the message."""


def is_used(policy: Policy) -> bool:
    rules = (rule for rule in policy.rules if rule.jump or rule.nft)
    return bool(policy.nft) or any(rule.jump or in_words(0, rule) for rule in rules)


def enter(nft: Nftables, apart: Path, site: Site, blame: Blame) -> TableContents:
    """All that the policy has then. `nft` loads into `apart`, where hafw's own tables are. Raises
    ConfigError, KernelError."""
    rules = list(enumerate(site.policy.rules))
    worded = {
        number: said for number, rule in rules if rule.nft and (said := in_words(number, rule))
    }
    lines = [
        Line(
            _WORDED,
            n,
            f'add rule inet {POLICY_TABLE} {chain} {words} jump {then} comment "rules.{n}"',
        )
        for n, (chain, words, then) in worded.items()
    ]
    files = NftText((*site.policy.nft_text.lines, *lines))
    jumps = {rule.jump: number for number, rule in rules if rule.jump}
    before = _read(apart)
    for chain in jumps.keys() & map(name_of, before.rules):
        raise blame(jumps[chain], "jump", "is a chain of hafw's own; take another name")
    try:
        guards.check_text(files)
        _stand_ins(apart, files)
        _load(nft, [*definitions(site, files), *files.lines])
        after = _read(apart)
        guards.check_ours(files, before, after, [*jumps, *(said[0] for said in worded.values())])
        exempted = list(_judged(site, files, before, after))
    except ConfigError as error:
        if error.file != _WORDED:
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
        after = _read(apart)
    beside = {
        (family, FILE_TABLE_PREFIX + name): made.renamed(FILE_TABLE_PREFIX + name)
        for (family, name), made in after.beside.items()
    }
    return replace(after, beside=beside)


def _read(apart: Path) -> TableContents:
    with entered(apart):
        others = [table for table in all_tables() if table[0] != INET or table[1] not in TABLES]
        beside = {(family, name): read_tables([name], family) for family, name in others}
        return replace(read_tables(TABLES), beside=beside)


def _load(nft: Nftables, lines: list[Line]) -> None:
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


def _stand_ins(apart: Path, files: NftText) -> None:
    """A chain at a device's ingress or egress needs a device of that name."""
    if not files.says("ingress|egress"):
        return
    from pyroute2 import IPRoute

    names = [name for _, name in socket.if_nameindex() if name != "lo"]
    with entered(apart), IPRoute() as routes:
        there = {name for _, name in socket.if_nameindex()}
        for number, name in enumerate(sorted({*names} - there)):
            routes.link("add", ifname=name, kind="veth", peer=f"hafw-peer{number}")


def _judged(
    site: Site, files: NftText, before: TableContents, after: TableContents
) -> Iterator[str]:
    """Commands by which hafw's own packets pass the files' base chains. Raises ConfigError."""
    ours = {*before.chains, *before.rules}
    for (family, table), made in {(INET, POLICY_TABLE): after, **after.beside}.items():
        for rule in made.rules:
            if rule not in ours:
                guards.check_rule(files, rule)
        for chain in made.chains:
            if chain in ours or 4 not in (fields := attributes(chain)):
                continue
            guards.check_chain(files, chain)
            word = FAMILIES[family]
            way = _WAYS.get(word, _IP_WAYS)[int.from_bytes(attributes(fields[4])[1])]
            if way and name_of(chain, 7) != "nat":
                insert = f"insert rule {word} {table} {name_of(chain, 3)}"
                for own in _own_packets(site, word, way):
                    yield f'{insert} {own} accept comment "hafw"'


def _own_packets(site: Site, family: str, way: str) -> Iterator[str]:
    """So that no file costs the lease. They still meet `hafw.policy.tables.own_protocols`."""
    cluster = site.cluster
    ports = as_set([cluster.lease.port, cluster.sync.port, cluster.raft.port])
    streams = as_set([cluster.sync.snapshot_port, cluster.raft.port])
    for version, ip in ((4, "ip"), (6, "ip6")):
        own = [a for peers in site.peers() for a in peers.own if a.version == version]
        others = [a for peers in site.peers() for a in peers.others if a.version == version]
        if not (own and others):
            continue
        sent, to = (others, own) if way == "in" else (own, others)
        if version == 4 and family in ("arp", "netdev", "bridge"):
            yield f"arp saddr ip {as_set(sent)} arp daddr ip {as_set(to)}"
        if family in (ip, "inet", "netdev", "bridge"):
            groups = [cluster.lease.multicast, cluster.sync.multicast] if version == 4 else []
            ends = f"{ip} saddr {as_set(sent)} {ip} daddr {as_set([*to, *groups])}"
            yield f"udp dport {ports} {ends}"
            yield f"tcp dport {streams} {ends}"
            yield f"tcp sport {streams} tcp flags & (syn | ack) != syn {ends}"
    if way == "out":
        yield f"meta mark {ASKING_MARK}"
