"""Other people's chains that let no new flow through, whatever hafw's policy accepts: Docker's
FORWARD with its policy ``drop``, ufw's; and those that let no heartbeat in. In the calling
thread's network namespace.

Asked by netlink, as in `hafw.kernel.nft_chains`. A base chain of the hook *forward* that drops
whatever comes to its end, by its policy or by a rule without a condition, is a dead end if none of
the rules before that, nor of the chains they jump to, can accept the first packet of a TCP
connection between our devices. The same of the hook *input* and another node's heartbeat. What
is not understood of a rule counts as a match: so a chain is named only if it is certain.
Expressions: linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

import errno
import socket
import struct
import sys
from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace

from hafw.errors import KernelError
from hafw.kernel.netlink import attribute, attributes, dump_nftables, each_attribute, text
from hafw.kernel.nft_tables import BOOT_TABLE, FILE_TABLE_PREFIX

_GETCHAIN, _GETRULE = 4, 7
_FAMILIES = {1: (4, 6), 2: (4,), 10: (6,)}
"""NFPROTO_INET, _IPV4 and _IPV6."""
_NAMES = {1: "inet", 2: "ip", 10: "ip6"}
_HOOKS = {1: "input", 2: "forward"}
_DROP, _ACCEPT = 0, 1
_JUMPS = (-3, -4)
_UNCONDITIONAL = {"counter", "log", "immediate", "reject", "target"}
_IIF, _OIF, _IIFNAME, _OIFNAME, _L4PROTO = 4, 5, 6, 7, 16
_PORT = -1
"""No key of the kernel's: the destination port, which is loaded from the packet."""
_PROTOCOL_BYTES = ((1, 9, 1), (1, 6, 1))
"""Where IPv4's and IPv6's headers say it: base, offset, length."""
_PORT_BYTES = (2, 2, 2)
_EQUAL, _STATE = 0, 0
"""NFT_CMP_EQ, NFT_CT_STATE."""
_ESTABLISHED, _NEW, _UNTRACKED = 2, 8, 64
"""NF_CT_STATE_BIT; in x_tables' state mask they are the same."""

Attributes = dict[int, bytes]
Expressions = list[tuple[str, Attributes]]
"""Of one rule: names and fields."""


@dataclass(frozen=True, slots=True)
class DeadEnd:
    """A chain, and the families (4, 6) that it drops."""

    family: str
    table: str
    chain: str
    drops: tuple[int, ...]
    by_rule: bool = False
    ports: tuple[int, ...] = ()
    """hafw's own, if it is those that the chain drops."""

    @property
    def why(self) -> str:
        place = f"{self.family} {self.table} {self.chain}"
        if self.ports:
            return f"chain {place} drops what the other nodes send: {self._let_in(place)}"
        if self.by_rule:
            mend = f"take that rule out: nft -a list chain {place}"
        elif self.table == "filter" and self.chain == "FORWARD":
            mend = f"{'ip6tables' if self.family == 'ip6' else 'iptables'} -P FORWARD ACCEPT"
        else:
            mend = f"nft 'add chain {place} {{ policy accept; }}'"
        return f"chain {place} drops all new flows: {mend}"

    def _let_in(self, place: str) -> str:
        ports = [str(port) for port in self.ports]
        if self.table == "filter" and self.chain == "INPUT":
            return (
                f"for p in udp tcp; do iptables -I INPUT -p $p -m multiport --dports "
                f"{','.join(ports)} -j ACCEPT; done"
            )
        which = f"meta l4proto {{ tcp, udp }} th dport {{ {', '.join(ports)} }}"
        return f"nft 'insert rule {place} {which} accept'"


@dataclass(frozen=True, slots=True)
class _Packet:
    """What a chain is asked about. `states`: those it may have; `port`: None is any."""

    hook: str
    protocol: int
    devices: Collection[str]
    states: int = _NEW
    port: int | None = None


def dead_ends(ours: Collection[str], devices: Collection[str]) -> list[DeadEnd]:
    """`ours`: inet tables; `devices`: those that flows come in and go out by. Raises KernelError,
    also for an answer that is not understood."""
    return _find(ours, _Packet("forward", socket.IPPROTO_TCP, devices))


def deaf_ends(
    ours: Collection[str], devices: Collection[str], ports: tuple[int, ...], *, tracked: bool
) -> list[DeadEnd]:
    """Chains that drop the heartbeats of other nodes, which go over IPv4 to the first of `ports`.
    `tracked`: no policy of hafw is here, which takes its own packets out of connection tracking:
    then ``ct state established`` accepts them."""
    states = _ESTABLISHED | _NEW if tracked else _UNTRACKED
    packet = _Packet("input", socket.IPPROTO_UDP, devices, states, ports[0])
    return [replace(end, ports=ports) for end in _find(ours, packet) if 4 in end.drops]


def _find(ours: Collection[str], packet: _Packet) -> list[DeadEnd]:
    try:
        return list(_dead_ends(ours, packet))
    except (LookupError, struct.error) as error:
        raise KernelError(
            errno.EBADMSG, "a netlink dump", "nftables chains", f"not understood: {error}"
        ) from None


def _dead_ends(ours: Collection[str], packet: _Packet) -> Iterator[DeadEnd]:
    for number, content in list(dump_nftables(_GETCHAIN)):
        chain = attributes(content)
        if number not in _FAMILIES or not {4, 5} <= chain.keys():
            continue
        table, name = text(chain[1]), text(chain[3])
        if (number == 1 and table in (*ours, BOOT_TABLE)) or table.startswith(FILE_TABLE_PREFIX):
            continue
        if _HOOKS.get(_number(attributes(chain[4])[1])) != packet.hook:
            continue
        rules, by_policy = _Rules(number, chain[1]), _number(chain[5]) == _DROP
        own = rules.of(name)
        end = next((place for place, rule in enumerate(own) if _drops_all(rule)), None)
        if (by_policy or end is not None) and not rules.accept(own[:end], packet):
            yield DeadEnd(_NAMES[number], table, name, _FAMILIES[number], end is not None)


class _Rules:
    """Of one table, which may have very many: a chain is read when something jumps to it."""

    def __init__(self, family: int, table: bytes) -> None:
        self._family, self._table = family, table
        self._read = {""}

    def of(self, chain: str) -> list[Expressions]:
        self._read.add(chain)
        query = attribute(1, self._table) + attribute(2, chain.encode() + b"\0")
        found = []
        for _, content in dump_nftables(_GETRULE, self._family, query):
            rule = attributes(content)
            elements = [attributes(value) for _, value in each_attribute(rule.get(4, b""))]
            found.append([(text(each[1]), attributes(each.get(2, b""))) for each in elements])
        return found

    def accept(self, rules: list[Expressions], packet: _Packet) -> bool:
        """Whether one of them, or of the chains they jump to, may accept it."""
        for rule in rules:
            for name, fields in rule if _may_match(rule, packet) else ():
                accepts, target = _verdict(name, fields)
                if accepts or (target not in self._read and self.accept(self.of(target), packet)):
                    return True
        return False


def _drops_all(rule: Expressions) -> bool:
    """It has no condition, and drops or rejects."""
    names = {name for name, _ in rule}
    return names <= _UNCONDITIONAL and any(
        name == "reject"
        or (name == "target" and text(fields.get(1, b"")) in ("DROP", "REJECT"))
        or (name == "immediate" and _code(fields) == _DROP)
        for name, fields in rule
    )


def _code(fields: Attributes) -> int | None:
    """Of a verdict; None: it is another value."""
    verdict = attributes(attributes(fields.get(2, b"")).get(2, b""))
    return _number(verdict[1]) if 1 in verdict else None


def _verdict(name: str, fields: Attributes) -> tuple[bool, str]:
    """Whether an expression may accept; the chain it jumps to."""
    match name:
        case "lookup":  # Into the verdict register: a map, which may say anything.
            return 3 in fields and _number(fields[3]) == 0, ""
        case "queue":
            return True, ""
        case "target":  # iptables-nft's x_tables targets.
            return text(fields.get(1, b"")) == "NFQUEUE", ""
        case "immediate":
            code, verdict = _code(fields), attributes(attributes(fields.get(2, b"")).get(2, b""))
            return code == _ACCEPT, text(verdict.get(2, b"")) if code in _JUMPS else ""
    return False, ""


def _may_match(rule: Expressions, packet: _Packet) -> bool:
    """False if the rule is for other devices, protocols, ports or states alone."""
    loaded: dict[int, tuple[str, int]] = {}
    masks: dict[int, int] = {}
    for name, fields in rule:
        if name in ("meta", "ct") and 1 in fields:
            loaded[_number(fields[1])] = name, _number(fields[2])
            masks.pop(_number(fields[1]), None)
        elif name == "payload" and 1 in fields:
            place = tuple(_number(fields[at]) for at in (2, 3, 4))
            read = _L4PROTO if place in _PROTOCOL_BYTES else _PORT if place == _PORT_BYTES else 0
            loaded[_number(fields[1])] = "meta", read
        elif name == "bitwise" and 4 in fields:
            masks[_number(fields[2])] = _host_order(attributes(fields[4])[1])
        elif name == "cmp":
            register, equal = _number(fields[1]), _number(fields[2]) == _EQUAL
            value = attributes(fields[3])[1]
            what, key = loaded.get(register, ("", 0))
            if what == "meta" and equal and not _is_meant(key, value, packet):
                return False
            if what == "ct" and key == _STATE:
                # ``ct state established,related`` is: (state & mask) != 0.
                states = _host_order(value) if equal else masks.get(register, packet.states)
                if not states & packet.states:
                    return False
        elif name == "match" and not _x_match(text(fields[1]), fields[3], packet):
            return False
    return True


def _is_meant(key: int, value: bytes, packet: _Packet) -> bool:
    """Whether ``meta KEY VALUE`` is true of the packet."""
    if key == _L4PROTO:
        return value[:1] == bytes([packet.protocol])
    if key == _PORT:
        return packet.port is None or value[:2] == packet.port.to_bytes(2)
    if key in (_IIF, _OIF):
        try:
            return socket.if_indextoname(_host_order(value)) in packet.devices
        except OSError:
            return False
    if key not in (_IIFNAME, _OIFNAME):
        return True
    # Without a zero at its end it is a beginning: ``docker*``.
    return any((device.encode() + bytes(16)).startswith(value) for device in packet.devices)


def _x_match(name: str, info: bytes, packet: _Packet) -> bool:
    """Of iptables-nft. linux/netfilter/xt_conntrack.h, xt_conntrack_mtinfo3: flags, inverted
    flags, states. xt_tcpudp.h, xt_udp: two source ports, two destination ports, what is inverted.
    """
    if name == "conntrack":
        flags, inverted, states = struct.unpack_from("=HHH", info, 146)
        return not flags & 1 or bool(states & packet.states) is not bool(inverted & 1)
    if name == "udp" and packet.port is not None:
        _, _, low, high, inverted = struct.unpack_from("=HHHHB", info)
        return (low <= packet.port <= high) is not bool(inverted & 2)
    return True


def _host_order(value: bytes) -> int:
    return int.from_bytes(value, sys.byteorder)


def _number(value: bytes) -> int:
    return int(struct.unpack("!i", value[:4])[0])
