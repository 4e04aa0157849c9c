"""Find the nftables rules that would notice if packets took the fast path. Shell.

The fast path repeats what happened to one accepted packet of a flow. A chain is *harmless* if the
flow's other packets would all be accepted too, and would leave no trace. So these packets must
reach only expressions that are known to have no effect, and no drop may depend on anything that
varies within a flow. `hafw.kernel.nft.rule_walk` says which expressions they may reach.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable, Mapping
from enum import Enum, auto
from itertools import islice, product
from typing import NamedTuple

from hafw.config.attraction.model import GroupInterface
from hafw.kernel import uapi
from hafw.kernel.netlink import Attributes, attributes, each_attribute, text
from hafw.kernel.nft.foreign_chains import has_drop_policy
from hafw.kernel.nft.messages import TABLE_ATTRIBUTE, Expression, parse_hook
from hafw.kernel.nft.rule_walk import (
    ESTABLISHED,
    STEPS_MAX,
    TCP_CONTROL_FLAGS,
    UNKNOWN_STATE,
    Expressions,
    Fate,
    Outcome,
    PacketKind,
    TableWalk,
    is_anonymous,
)
from hafw.kernel.nft.tables import FAMILIES

ELEMENTS_MAX = 1000
"""How many elements of a set are searched for counters that the set itself does not declare."""
_CONNTRACK_PRIORITY = -200
_IP_FAMILIES = (uapi.NFPROTO_IPV4, uapi.NFPROTO_IPV6)
_NO_INTERFACE = frozenset([""])
_IPTABLES_TABLES = ("filter", "mangle", "raw", "security")
_IPTABLES_CHAINS = ("PREROUTING", "FORWARD", "POSTROUTING")
_XT_CONNTRACK_EXPIRES = 1 << 7
_CONSTANT_EXPRESSIONS = {"bitwise", "byteorder", "cmp", "fib", "immediate", "range", "reject"}
_CONSTANT_MATCHES = {
    "addrtype", "comment", "iprange", "mark", "multiport", "rpfilter", "udp",
    "rt",  # ufw tests for a routing header first. No fast packet has one.
}  # fmt: skip
_CONSTANT_META_KEYS = {
    uapi.NFT_META_PROTOCOL, uapi.NFT_META_NFPROTO, uapi.NFT_META_L4PROTO, uapi.NFT_META_MARK,
    uapi.NFT_META_IIF, uapi.NFT_META_IIFNAME, uapi.NFT_META_IIFTYPE, uapi.NFT_META_IIFKIND,
    uapi.NFT_META_OIF, uapi.NFT_META_OIFNAME, uapi.NFT_META_OIFTYPE, uapi.NFT_META_OIFKIND,
    uapi.NFT_META_SECPATH,
}  # fmt: skip
_CONSTANT_CT_KEYS = {
    uapi.NFT_CT_STATE, uapi.NFT_CT_DIRECTION, uapi.NFT_CT_STATUS, uapi.NFT_CT_MARK,
    uapi.NFT_CT_ZONE,
    *range(uapi.NFT_CT_HELPER, uapi.NFT_CT_PROTO_DST + 1),
    *range(uapi.NFT_CT_SRC_IP, uapi.NFT_CT_DST_IP6 + 1),
}  # fmt: skip
_TUPLE_BYTES: dict[tuple[int | None, int], set[int]] = {
    (uapi.NFPROTO_IPV4, uapi.NFT_PAYLOAD_NETWORK_HEADER): {9, *range(12, 20)},
    (uapi.NFPROTO_IPV6, uapi.NFT_PAYLOAD_NETWORK_HEADER): {6, *range(8, 40)},
    (uapi.NFPROTO_IPV4, uapi.NFT_PAYLOAD_TRANSPORT_HEADER): {*range(4)},
    (uapi.NFPROTO_IPV6, uapi.NFT_PAYLOAD_TRANSPORT_HEADER): {*range(4)},
}
"""The offsets of the protocol, the addresses and the ports in each header."""


class ServedInterface(NamedTuple):
    """A segment's own interface, and the other interfaces that its forwarded packets pass."""

    name: str
    virtual: frozenset[str]
    """The groups' interfaces on top of it, on which packets arrive."""
    lower: frozenset[str] = frozenset()
    """The interfaces below it, such as the ports of a bond."""
    is_bridged: bool = False


def served_interfaces(interfaces: Iterable[GroupInterface]) -> list[ServedInterface]:
    """Collect the groups' interfaces under the segments' own interfaces."""
    virtual: dict[str, set[str]] = {}
    for interface in interfaces:
        virtual.setdefault(interface.parent, set()).add(interface.name)
    return [ServedInterface(name, frozenset(names)) for name, names in virtual.items()]


class _Dependence(Enum):
    """What an expression does for the packets of one direction of a flow."""

    CONSTANT = auto()
    VARYING = auto()
    EFFECT = auto()
    """It changes the packet or some state, or is not known."""


class _ObstacleError(Exception):
    """Ends a search at the first rule that is not harmless for `packet`."""

    def __init__(self, reason: str, packet: PacketKind) -> None:
        super().__init__(reason)
        self.reason = reason
        self.packet = packet


def chain_obstacles(
    walk: TableWalk, chain: Attributes, interfaces: Iterable[ServedInterface]
) -> dict[str, str]:
    """Return the interfaces that a chain keeps slow, each with the reason. Raises KernelError."""
    if uapi.NFTA_CHAIN_HOOK not in chain or text(chain[uapi.NFTA_CHAIN_TYPE]) == "nat":
        return {}
    found: dict[str, str] = {}
    served = {interface.name: interface for interface in interfaces}
    while served:
        try:
            for packet in _packets(walk.family, chain, served):
                _Search(walk, chain).run(packet)
            break
        except _ObstacleError as obstacle:
            for name in _affected(obstacle.packet, served):
                found[name] = obstacle.reason
                del served[name]
    return found


def timeout_obstacle(objects: Iterable[bytes]) -> str:
    """Describe a ``ct timeout`` among stateful objects. The fast path knows only the sysctls."""
    for fields in map(attributes, objects):
        if int.from_bytes(fields[uapi.NFTA_OBJ_TYPE]) == uapi.NFT_OBJECT_CT_TIMEOUT:
            name = text(fields[uapi.NFTA_OBJ_NAME])
            return f"it would ignore ct timeout {name} of table {text(fields[TABLE_ATTRIBUTE])}"
    return ""


def _affected(packet: PacketKind, served: Mapping[str, ServedInterface]) -> list[str]:
    """Return the fewest interfaces without which no such packet takes the fast path."""
    arrivals = [name for name in served if served[name].virtual & packet.inputs]
    departures = [name for name in served if {name, *served[name].lower} & packet.outputs]
    return min(filter(None, (arrivals, departures)), key=len)


def _packets(
    family: int, chain: Attributes, served: Mapping[str, ServedInterface]
) -> list[PacketKind]:
    """Return the kinds of fast packets that would skip a base chain, or lack their entry in it."""
    hook, priority = parse_hook(chain)
    inputs = frozenset(name for interface in served.values() for name in interface.virtual)
    outputs = frozenset(served)
    state = UNKNOWN_STATE
    is_ip = family in (uapi.NFPROTO_INET, *_IP_FAMILIES)
    is_netdev = family == uapi.NFPROTO_NETDEV
    if (is_ip and hook == uapi.NF_INET_INGRESS) or (is_netdev and hook == uapi.NF_NETDEV_INGRESS):
        # The ingress hooks of the interfaces below come before the fast path.
        inputs = _hooked(chain, inputs)
        outputs = _NO_INTERFACE
    elif is_netdev:  # A redirected packet skips the egress hook (nf_skip_egress).
        inputs = _NO_INTERFACE
        outputs = _hooked(chain, outputs.union(*(served[name].lower for name in served)))
    elif family == uapi.NFPROTO_BRIDGE and hook > uapi.NF_INET_FORWARD:  # Output, postrouting.
        bridged = [interface for interface in served.values() if interface.is_bridged]
        inputs = _NO_INTERFACE
        outputs = frozenset(name for interface in bridged for name in interface.lower)
    elif is_ip and hook == uapi.NF_INET_PRE_ROUTING:
        outputs = _NO_INTERFACE
        state = ESTABLISHED if priority > _CONNTRACK_PRIORITY else UNKNOWN_STATE
    elif is_ip and hook in (uapi.NF_INET_FORWARD, uapi.NF_INET_POST_ROUTING):
        state = ESTABLISHED
    else:
        return []
    families = [family] if family in _IP_FAMILIES else _IP_FAMILIES
    return [
        PacketKind(protocol, state, inputs, outputs, family=ip_family, is_midstream=True)
        for protocol, ip_family in product((socket.IPPROTO_TCP, socket.IPPROTO_UDP), families)
        if inputs and outputs
    ]


def _hooked(chain: Attributes, names: frozenset[str]) -> frozenset[str]:
    """Return those of the interfaces to which an ingress or egress chain is attached."""
    hook = attributes(chain[uapi.NFTA_CHAIN_HOOK])
    exact = {text(hook.get(uapi.NFTA_HOOK_DEV, b""))}
    prefixes = []
    for kind, value in each_attribute(hook.get(uapi.NFTA_HOOK_DEVS, b"")):
        if kind == uapi.NFTA_DEVICE_NAME:
            exact.add(text(value))
        else:  # A wildcard, in newer kernels.
            prefixes.append(text(value))
    return frozenset(name for name in names if name in exact or name.startswith(tuple(prefixes)))


class _Search:
    """The search of one base chain for a rule that is not harmless. It raises `_ObstacleError`."""

    def __init__(self, walk: TableWalk, chain: Attributes) -> None:
        self._walk = walk
        self._base = text(chain[uapi.NFTA_CHAIN_NAME])
        self._drops_rest = has_drop_policy(chain)
        self._is_iptables = (
            walk.family in _IP_FAMILIES
            and walk.table in _IPTABLES_TABLES
            and self._base in _IPTABLES_CHAINS
        )
        self._fork = ""
        """The last rule that may have sent the packets of one flow different ways."""
        self._returned: dict[tuple[str, PacketKind, bool], list[PacketKind]] = {}
        self._sets: dict[str, _Dependence] = {}
        self._steps = 0

    def run(self, packet: PacketKind) -> None:
        """Follow a kind of packet from the start of the base chain to its policy."""
        for returned in self._call(self._base, packet):
            if self._drops_rest:
                self._drop(returned)

    def _drop(self, packet: PacketKind) -> None:
        """Accept a drop only if it affects whole flows, which are then never cached."""
        if self._fork:
            raise _ObstacleError(f"it would bypass {self._fork}, which tests each packet", packet)

    def _call(self, chain: str, packet: PacketKind) -> list[PacketKind]:
        """Search a chain once, and return the packets that may come back from it."""
        key = (chain, packet, bool(self._fork))
        if key not in self._returned:
            self._returned[key] = [packet]  # Chains that change meanwhile may seem to loop.
            returned = self._search(chain, packet)
            self._returned[key] = [packet.union(returned)] if returned else []
        return self._returned[key]

    def _search(self, chain: str, packet: PacketKind) -> list[PacketKind]:
        """Check each rule of a chain that the packets may reach."""
        walk = self._walk
        name = f"chain {FAMILIES[walk.family]} {walk.table} {chain}"
        returned: list[PacketKind] = []
        for number, rule in enumerate(walk.rules(chain), 1):
            self._steps += 1
            if self._steps > STEPS_MAX:
                raise _ObstacleError(f"{name} has too many rules to check", packet)
            remaining: list[PacketKind] = []
            for outcome in walk.outcomes(rule, packet):
                (code, target), matched, _ = outcome
                if not matched.exists:
                    continue
                is_dropped = code == uapi.NF_DROP
                if target:
                    is_dropped = walk.fate(target, matched) is Fate.DROPPED
                self._check(rule, outcome, f"rule {number} of {name}", is_dropped=is_dropped)
                if is_dropped:
                    self._drop(matched)
                elif code != uapi.NF_ACCEPT:
                    onward = returned if code in (uapi.NFT_RETURN, uapi.NFT_GOTO) else remaining
                    onward.extend(self._call(target, matched) if target else [matched])
            if not remaining:
                return returned
            packet = packet.union(remaining)
        return [*returned, packet]

    def _check(self, rule: Expressions, outcome: Outcome, place: str, *, is_dropped: bool) -> None:
        """Check the expressions that lead to one outcome of a rule."""
        for expression in outcome.evaluated:
            # iptables adds a counter to every rule. Only a rule without a target is meant for it.
            if expression.name == "counter" and self._is_iptables and expression is not rule[-1]:
                continue
            dependence = self._dependence(expression, outcome.packet)
            if dependence is _Dependence.EFFECT and not is_dropped:
                reason = f"it would bypass {place} ({_module(expression)})"
                raise _ObstacleError(reason, outcome.packet)
            if dependence is _Dependence.VARYING and outcome.verdict[0] is not None:
                self._fork = place

    def _dependence(self, expression: Expression, packet: PacketKind) -> _Dependence:
        """Classify an expression. Whatever is not listed here has an effect."""
        has_entry = packet.state != UNKNOWN_STATE
        match expression.name:
            case "lookup":
                name = text(expression.fields[uapi.NFTA_LOOKUP_SET])
                if expression.is_verdict_map and not is_anonymous(name):
                    return _Dependence.EFFECT  # A new element may lead to any chain.
                if name not in self._sets:
                    self._sets[name] = self._set_dependence(name)
                return self._sets[name]
            case "meta" if uapi.NFTA_META_DREG in expression.fields:
                is_constant = expression.number(uapi.NFTA_META_KEY) in _CONSTANT_META_KEYS
            case "ct" if uapi.NFTA_CT_DREG in expression.fields:
                is_constant = (
                    has_entry and expression.number(uapi.NFTA_CT_KEY) in _CONSTANT_CT_KEYS
                )
            case "payload" if uapi.NFTA_PAYLOAD_DREG in expression.fields:
                header = (packet.family, expression.number(uapi.NFTA_PAYLOAD_BASE))
                start = expression.number(uapi.NFTA_PAYLOAD_OFFSET)
                loaded = range(start, start + expression.number(uapi.NFTA_PAYLOAD_LEN))
                is_constant = _TUPLE_BYTES.get(header, set()).issuperset(loaded)
            case "exthdr" if uapi.NFTA_EXTHDR_DREG in expression.fields:
                is_constant = False
            case "match" if _module(expression) == "tcp":  # struct xt_tcp
                option, mask = struct.unpack_from("=8xBB", expression.fields[uapi.NFTA_MATCH_INFO])
                is_constant = not option and not mask & ~TCP_CONTROL_FLAGS
            case "match" if _module(expression) == "conntrack":  # struct xt_conntrack_mtinfo3
                (flags,) = struct.unpack_from("=H", expression.fields[uapi.NFTA_MATCH_INFO], 146)
                is_constant = has_entry and not flags & _XT_CONNTRACK_EXPIRES
            case "match" if _module(expression) in _CONSTANT_MATCHES:
                is_constant = True
            case name if name in _CONSTANT_EXPRESSIONS:
                is_constant = True
            case _:
                return _Dependence.EFFECT
        return _Dependence.CONSTANT if is_constant else _Dependence.VARYING

    def _set_dependence(self, name: str) -> _Dependence:
        """Classify a lookup. A transaction discards the cache, but time and packets do not."""
        declared = self._walk.declared_sets[name]
        if declared.keys() & {uapi.NFTA_SET_EXPR, uapi.NFTA_SET_EXPRESSIONS} or any(
            element.keys() & {uapi.NFTA_SET_ELEM_EXPR, uapi.NFTA_SET_ELEM_EXPRESSIONS}
            for element in islice(self._walk.elements(name), ELEMENTS_MAX)
        ):
            return _Dependence.EFFECT
        flags = int.from_bytes(declared.get(uapi.NFTA_SET_FLAGS, b""))
        is_dynamic = flags & (uapi.NFT_SET_TIMEOUT | uapi.NFT_SET_EVAL)
        return _Dependence.VARYING if is_dynamic else _Dependence.CONSTANT


def _module(expression: Expression) -> str:
    """Return the name of an expression, or of the iptables module that it calls."""
    if expression.name == "match":
        return text(expression.fields[uapi.NFTA_MATCH_NAME])
    return expression.xtables_target or expression.name
