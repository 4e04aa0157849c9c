"""Find chains of other programs that block all new flows, or the heartbeats of other nodes.

Examples are Docker's FORWARD chain with its policy ``drop``, and the chains of ufw and firewalld.

A base chain is a *dead end* for a packet if it drops whatever reaches its end, by its policy or by
an unconditional rule, and no earlier rule can accept the packet (`hafw.kernel.nft.rule_walk`). On
the hook *forward* the packet is the first one of a TCP connection between our interfaces, without
DNAT. On *input* it is a heartbeat.
"""

from __future__ import annotations

import socket
from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace

from hafw.base.conditions import Condition, fitness, hafwd
from hafw.kernel import uapi
from hafw.kernel.netlink import text
from hafw.kernel.nft.foreign_chains import dump_foreign_base_chains, has_drop_policy
from hafw.kernel.nft.messages import parse_hook, parsing
from hafw.kernel.nft.rule_walk import (
    ESTABLISHED,
    NEW,
    UNTRACKED,
    Expressions,
    Fate,
    PacketKind,
    TableWalk,
    fixed_verdict,
)

_FAMILIES = {
    "inet": (uapi.NFPROTO_INET, (4, 6)),
    "ip": (uapi.NFPROTO_IPV4, (4,)),
    "ip6": (uapi.NFPROTO_IPV6, (6,)),
}
"""The number of each family, and the IP versions that it filters."""
_UNCONDITIONAL = {"counter", "log", "immediate", "reject", "target"}
_EPHEMERAL_PORT = 50_000
"""A port within the kernel's default ip_local_port_range."""


@dataclass(frozen=True, slots=True)
class BlockingChain:
    """A foreign chain that blocks all new flows or heartbeats of the IP versions `drops`."""

    family: str
    table: str
    chain: str
    drops: tuple[int, ...]
    by_rule: bool = False
    """Whether an unconditional rule drops the packets, and not the chain's policy."""
    ports: tuple[int, ...] = ()
    """The ports of hafw's own protocols, if the chain blocks heartbeats."""

    @property
    def condition(self) -> Condition:
        """The condition that names the chain, with the command that unblocks it as its remedy."""
        chain = f"{self.family} {self.table} {self.chain}"
        if self.ports and chain == "ip filter INPUT":
            return hafwd.IPTABLES_DROPS_HEARTBEATS(chain=chain, ports=self.ports, isolated=False)
        if self.ports:
            return hafwd.CHAIN_DROPS_HEARTBEATS(chain=chain, ports=self.ports, isolated=False)
        if self.by_rule:
            return fitness.RULE_DROPS_FLOWS(chain=chain)
        if (self.table, self.chain) == ("filter", "FORWARD"):
            return fitness.IPTABLES_DROPS_FLOWS(chain=chain, ipv6=self.family == "ip6")
        return fitness.CHAIN_DROPS_FLOWS(chain=chain)

    @property
    def why(self) -> str:
        """The condition as a sentence."""
        return str(self.condition)


def chains_blocking_flows(
    ours: Collection[str], devices: Collection[str], hairpins: Collection[str] = ()
) -> list[BlockingChain]:
    """Return the chains of other programs that block all new flows between these interfaces.

    `ours` names hafw's inet tables. A flow may both arrive and leave by one of `hairpins`. Raises
    KernelError, also for a reply that cannot be parsed."""
    names = frozenset(devices)
    both_ways = frozenset(hairpins) if len(names) > 1 else names
    packet = PacketKind(socket.IPPROTO_TCP, NEW, names, names, hairpins=both_ways)
    return list(_blocking(ours, uapi.NF_INET_FORWARD, [packet]))


def chains_blocking_heartbeats(
    ours: Collection[str],
    devices: Collection[str],
    ports: tuple[int, ...],
    *,
    tracked: bool,
    versions: Collection[int] = (4,),
) -> list[BlockingChain]:
    """Return the chains of other programs that drop the heartbeats of other nodes.

    Heartbeats go to the first of `ports`, over the IP `versions`. They are `tracked` on a node
    without a policy, and then ``ct state established`` accepts them. Raises KernelError."""
    packets = [
        PacketKind(socket.IPPROTO_UDP, state, frozenset(devices), frozenset([""]), ports[0])
        for state in ((ESTABLISHED, NEW) if tracked else (UNTRACKED,))
    ]
    return [
        replace(chain, ports=ports)
        for chain in _blocking(ours, uapi.NF_INET_LOCAL_IN, packets)
        if any(version in versions for version in chain.drops)
    ]


def chains_blocking_port(
    ours: Collection[str],
    devices: Collection[str],
    protocol: int,
    port: int,
    versions: Collection[int],
) -> list[BlockingChain]:
    """Return the chains of other programs that drop a first packet to this port of the machine.

    The packet arrives on any of `devices`, over the IP `versions`. Raises KernelError."""
    packets = [
        PacketKind(protocol, state, frozenset(devices), frozenset([""]), port)
        for state in (NEW, UNTRACKED)
    ]
    return [
        replace(chain, ports=(port,))
        for chain in _blocking(ours, uapi.NF_INET_LOCAL_IN, packets)
        if any(version in versions for version in chain.drops)
    ]


def chains_blocking_replies(
    ours: Collection[str], devices: Collection[str], port: int, versions: Collection[int]
) -> list[BlockingChain]:
    """Return the chains of other programs that drop untracked replies from this TCP port.

    The replies arrive on any of `devices`, over the IP `versions`. Raises KernelError."""
    inputs = frozenset(devices)
    packet = PacketKind(
        socket.IPPROTO_TCP, UNTRACKED, inputs, frozenset([""]), _EPHEMERAL_PORT, source_port=port
    )
    return [
        replace(chain, ports=(port,))
        for chain in _blocking(ours, uapi.NF_INET_LOCAL_IN, [packet])
        if any(version in versions for version in chain.drops)
    ]


def _blocking(
    ours: Collection[str], hook: int, packets: list[PacketKind]
) -> Iterator[BlockingChain]:
    """Yield the foreign base chains of a hook that are dead ends for all of the packets."""
    with parsing("nftables chains"):
        for family, table, chain in dump_foreign_base_chains(ours):
            if family not in _FAMILIES or parse_hook(chain)[0] != hook:
                continue
            number, versions = _FAMILIES[family]
            name = text(chain[uapi.NFTA_CHAIN_NAME])
            walk = TableWalk(number, table)
            by_rule = any(map(_drops_all, walk.rules(name)))
            fatal = {Fate.DROPPED}
            if has_drop_policy(chain):
                fatal.add(Fate.RETURNED)
            elif not by_rule:
                continue
            if all(walk.fate(name, packet) in fatal for packet in packets):
                yield BlockingChain(family, table, name, versions, by_rule)


def _drops_all(rule: Expressions) -> bool:
    """Return True if a rule has no condition, and drops or rejects."""
    return {expression.name for expression in rule} <= _UNCONDITIONAL and any(
        fixed_verdict(expression)[0] == uapi.NF_DROP for expression in rule
    )
