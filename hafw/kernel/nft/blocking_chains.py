"""Find chains of other programs that block all new flows, or the heartbeats of other nodes.

Examples are Docker's FORWARD chain with its policy ``drop``, and the chains of ufw.

A base chain is a *dead end* for a packet if it drops whatever reaches its end, by its policy or by
an unconditional rule, and no earlier rule can accept the packet. Jumps are followed. On the hook
*forward* the packet is the first one of a TCP connection between our interfaces. On *input* it is
a heartbeat. A match that is not understood counts as true, so a reported chain certainly blocks.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace

from hafw.conditions import Condition, fitness, hafwd
from hafw.kernel import uapi
from hafw.kernel.netlink import attribute, attributes, dump_nftables, host_number, string, text
from hafw.kernel.nft.foreign_chains import dump_foreign_base_chains, has_drop_policy
from hafw.kernel.nft.messages import Expression, parse_expressions, parse_hook, parsing

_FAMILIES = {
    "inet": (uapi.NFPROTO_INET, (4, 6)),
    "ip": (uapi.NFPROTO_IPV4, (4,)),
    "ip6": (uapi.NFPROTO_IPV6, (6,)),
}
"""The number of each family, and the IP versions that it filters."""
_UNCONDITIONAL = {"counter", "log", "immediate", "reject", "target"}
_DESTINATION_PORT = -1
"""A pseudo meta key, for the port that a payload expression loads."""
_PAYLOAD_KEYS = {
    (uapi.NFT_PAYLOAD_NETWORK_HEADER, 9, 1): uapi.NFT_META_L4PROTO,
    (uapi.NFT_PAYLOAD_NETWORK_HEADER, 6, 1): uapi.NFT_META_L4PROTO,
    (uapi.NFT_PAYLOAD_TRANSPORT_HEADER, 2, 2): _DESTINATION_PORT,
}
"""The meta key that is equivalent to a base, an offset and a length in the packet."""
_ESTABLISHED, _NEW, _UNTRACKED = 2, 8, 64
"""The bits of ``ct state`` (NF_CT_STATE_BIT). The state mask of x_tables has the same."""

Expressions = list[Expression]
"""The expressions of one rule."""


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
        if self.ports and (self.table, self.chain) == ("filter", "INPUT"):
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


@dataclass(frozen=True, slots=True)
class _Packet:
    """A hypothetical packet that chains are tested with. It may be in any of the ct `states`."""

    hook: int
    protocol: int
    devices: Collection[str]
    states: int = _NEW
    port: int | None = None
    """The destination port, or None for any."""


def chains_blocking_flows(ours: Collection[str], devices: Collection[str]) -> list[BlockingChain]:
    """Return the chains of other programs that block all new flows between these interfaces.

    `ours` names hafw's inet tables. Raises KernelError, also for a reply that cannot be parsed."""
    return list(_blocking(ours, _Packet(uapi.NF_INET_FORWARD, socket.IPPROTO_TCP, devices)))


def chains_blocking_heartbeats(
    ours: Collection[str], devices: Collection[str], ports: tuple[int, ...], *, tracked: bool
) -> list[BlockingChain]:
    """Return the chains of other programs that drop the heartbeats of other nodes.

    Heartbeats go over IPv4 to the first of `ports`. They are `tracked` on a node without a policy,
    and then ``ct state established`` accepts them. Raises KernelError."""
    states = _ESTABLISHED | _NEW if tracked else _UNTRACKED
    packet = _Packet(uapi.NF_INET_LOCAL_IN, socket.IPPROTO_UDP, devices, states, ports[0])
    return [replace(end, ports=ports) for end in _blocking(ours, packet) if 4 in end.drops]


def _blocking(ours: Collection[str], packet: _Packet) -> Iterator[BlockingChain]:
    """Yield the foreign base chains that certainly drop the packet."""
    with parsing("nftables chains"):
        for family, table, chain in dump_foreign_base_chains(ours):
            if family not in _FAMILIES or parse_hook(chain)[0] != packet.hook:
                continue
            (number, versions), name = _FAMILIES[family], text(chain[uapi.NFTA_CHAIN_NAME])
            reader = _RuleReader(number, chain[uapi.NFTA_CHAIN_TABLE])
            rules = reader.read(name)
            end = next((place for place, rule in enumerate(rules) if _drops_all(rule)), None)
            drops = has_drop_policy(chain) or end is not None
            if drops and not reader.may_accept(rules[:end], packet):
                yield BlockingChain(family, table, name, versions, end is not None)


class _RuleReader:
    """A reader of one table's rules. It reads a chain only when a rule jumps to that chain."""

    def __init__(self, family: int, table: bytes) -> None:
        self._family, self._table = family, attribute(uapi.NFTA_RULE_TABLE, table)
        self._visited = {""}

    def read(self, chain: str) -> list[Expressions]:
        """Read the rules of a chain from the kernel, and mark the chain as visited."""
        self._visited.add(chain)
        query = self._table + string(uapi.NFTA_RULE_CHAIN, chain)
        dumped = dump_nftables(uapi.NFT_MSG_GETRULE, self._family, query)
        return [parse_expressions(attributes(content)) for _, content in dumped]

    def may_accept(self, rules: list[Expressions], packet: _Packet) -> bool:
        """Return True if one of the rules, or a chain that they jump to, may accept the packet."""
        for rule in rules:
            for expression in rule if _may_match(rule, packet) else ():
                _, target = expression.verdict()
                if _can_accept(expression) or (
                    target not in self._visited and self.may_accept(self.read(target), packet)
                ):
                    return True
        return False


def _drops_all(rule: Expressions) -> bool:
    """Return True if a rule has no condition, and drops or rejects."""
    return {one.name for one in rule} <= _UNCONDITIONAL and any(
        one.name == "reject"
        or one.xtables_target in ("DROP", "REJECT")
        or one.verdict()[0] == uapi.NF_DROP
        for one in rule
    )


def _can_accept(expression: Expression) -> bool:
    """Return True if an expression accepts, or leaves the verdict to a map or a queue."""
    queues = expression.name == "queue" or expression.xtables_target == "NFQUEUE"
    return queues or expression.is_verdict_map or expression.verdict()[0] == uapi.NF_ACCEPT


def _may_match(rule: Expressions, packet: _Packet) -> bool:
    """Return False if a rule applies only to other interfaces, protocols, ports or ct states."""
    loaded: dict[int, tuple[str, int]] = {}
    masks: dict[int, int] = {}
    for one in rule:
        name, fields = one
        # A ct expression has the same numbers for its register and its key as a meta expression.
        if name in ("meta", "ct") and uapi.NFTA_META_DREG in fields:
            loaded[one.number(uapi.NFTA_META_DREG)] = name, one.number(uapi.NFTA_META_KEY)
            masks.pop(one.number(uapi.NFTA_META_DREG), None)
        elif name == "payload" and uapi.NFTA_PAYLOAD_DREG in fields:
            base, offset = one.number(uapi.NFTA_PAYLOAD_BASE), one.number(uapi.NFTA_PAYLOAD_OFFSET)
            key = _PAYLOAD_KEYS.get((base, offset, one.number(uapi.NFTA_PAYLOAD_LEN)), 0)
            loaded[one.number(uapi.NFTA_PAYLOAD_DREG)] = "meta", key
        elif name == "bitwise" and uapi.NFTA_BITWISE_MASK in fields:
            mask = host_number(one.value(uapi.NFTA_BITWISE_MASK))
            masks[one.number(uapi.NFTA_BITWISE_DREG)] = mask
        elif name == "cmp":
            register, value = one.number(uapi.NFTA_CMP_SREG), one.value(uapi.NFTA_CMP_DATA)
            equal = one.number(uapi.NFTA_CMP_OP) == uapi.NFT_CMP_EQ
            source, key = loaded.get(register, ("", 0))
            if source == "meta" and equal and not _meta_matches(key, value, packet):
                return False
            if source == "ct" and key == uapi.NFT_CT_STATE:
                # ``ct state established,related`` compiles to (state & mask) != 0.
                states = host_number(value) if equal else masks.get(register, packet.states)
                if not states & packet.states:
                    return False
        elif name == "match":
            module, info = text(fields[uapi.NFTA_MATCH_NAME]), fields[uapi.NFTA_MATCH_INFO]
            if not _xtables_matches(module, info, packet):
                return False
    return True


def _meta_matches(key: int, value: bytes, packet: _Packet) -> bool:
    """Return True if ``meta KEY VALUE`` may be true of the packet."""
    if key == uapi.NFT_META_L4PROTO:
        return value[:1] == bytes([packet.protocol])
    if key == _DESTINATION_PORT:
        return packet.port is None or value[:2] == packet.port.to_bytes(2)
    if key in (uapi.NFT_META_IIF, uapi.NFT_META_OIF):
        try:
            return socket.if_indextoname(host_number(value)) in packet.devices
        except OSError:
            return False
    if key not in (uapi.NFT_META_IIFNAME, uapi.NFT_META_OIFNAME):
        return True
    # A name without a final NUL is a prefix, as in ``docker*``.
    return any((device.encode() + bytes(16)).startswith(value) for device in packet.devices)


def _xtables_matches(name: str, info: bytes, packet: _Packet) -> bool:
    """Return True if an iptables match module with these settings may match the packet."""
    if name == "conntrack":  # struct xt_conntrack_mtinfo3
        flags, inverted, states = struct.unpack_from("=HHH", info, 146)
        return not flags & 1 or bool(states & packet.states) is not bool(inverted & 1)
    if name == "udp" and packet.port is not None:  # struct xt_udp
        low, high, inverted = struct.unpack_from("=4xHHB", info)
        return (low <= packet.port <= high) is not bool(inverted & 2)
    return True
