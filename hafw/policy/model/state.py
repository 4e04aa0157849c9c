"""What nft's expressions read of a packet on its way through a gateway. Pure.

Every value is a function of the packet as it arrived. A statement that changes a field changes
that function, so all sets stay sets of arriving packets, even after NAT.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from operator import itemgetter
from typing import Any, NamedTuple

from hafw.base.flow import IPPROTO_ICMP, IPPROTO_ICMPV6
from hafw.kernel import uapi
from hafw.kernel.rules import UPLINK_ASKED, uplink_mark
from hafw.policy.compiler.gate_marks import GATE_OPEN_MARK
from hafw.policy.model.network import Entry, Network
from hafw.policy.model.ruleset import Uplink
from hafw.policy.model.space import Bits, Doubt, Packets, Space
from hafw.policy.schema.fields import IP_PROTOCOLS
from hafw.policy.testing.ranges import FAMILIES, Ranges, common, of_ports, of_values, union
from hafw.policy.trace.packets import SYN, WITH_PORTS

PROTOCOLS = IP_PROTOCOLS | {"icmp": 1, "icmpv6": 58, "ipv6-icmp": 58, "udplite": 136}
CT_STATES = {"invalid": 1, "established": 2, "related": 4, "new": 8, "untracked": 64}
CT_STATUSES = {
    "expected": 1, "seen-reply": 2, "assured": 4, "confirmed": 8, "snat": 16, "dnat": 32,
}  # fmt: skip
_VERSIONS = {"ip": 4, "ip6": 6}
_ADDRESSES = "source4", "source6", "destination4", "destination6"
HEADER_FIELDS = (*_ADDRESSES, "port", "source_port", "ttl")
"""The registers that a packet takes to the next gateway."""
_ICMP = union([of_ports(IPPROTO_ICMP), of_ports(IPPROTO_ICMPV6)])
ICMP_REQUESTS = union(
    [
        of_ports(IPPROTO_ICMP, of_values([8, 13, 15, 17])),
        of_ports(IPPROTO_ICMPV6, of_values([128, 139])),
    ]
)
"""The types that begin a flow: valid_new in nf_conntrack_proto_icmp.c and _icmpv6.c."""
_NEVER_TRACKED = of_ports(IPPROTO_ICMPV6, [(130, 136), (143, 143), (151, 152)])
"""noct_valid_new in nf_conntrack_proto_icmpv6.c."""


class NotUnderstoodError(Exception):
    """An expression or a constant that the model cannot read."""


class Value(NamedTuple):
    """The result of an expression: a number or a name in each of some disjoint cases.

    For the packets in `unknown`, it has a value that the model does not know. For all others, the
    expression ends its rule, as `tcp dport` does for UDP. `kind` says how constants are read.
    """

    kind: str
    cases: list[tuple[Packets, Bits | str]]
    unknown: Packets

    def numbers(self) -> list[tuple[Packets, Bits]]:
        """Return the cases of a number. Raises NotUnderstoodError for a name."""
        found = [(where, bits) for where, bits in self.cases if not isinstance(bits, str)]
        if len(found) < len(self.cases):
            raise NotUnderstoodError
        return found

    def restricted(self, packets: Packets) -> Value:
        """Return the value as one that only some packets have."""
        cases = [(where & packets, content) for where, content in self.cases]
        return Value(self.kind, cases, self.unknown & packets)


class Arrival(NamedTuple):
    """Some packets, and how they reach a gateway.

    `interfaces` has the packets on each interface. `headers` has the fields, by the names of
    `HEADER_FIELDS` or "mac", that another gateway has changed since the packets were sent.
    """

    packets: Packets
    interfaces: dict[Entry, Packets]
    headers: Mapping[str, Value] = {}
    is_active: bool = True


class Register:
    """A field that statements can change.

    Its value is kept in a few disjoint cases, because bits are cheapest to compare while they do
    not depend on who has them. Beyond `cases_max`, the oldest changed ones are joined.
    """

    def __init__(self, space: Space, kind: str, original: Bits, cases_max: int = 4) -> None:
        self._space = space
        self.kind = kind
        self.original = original
        self._cases = [(space.all, original)]
        self._cases_max = cases_max
        self._lost = space.none
        self._focus: tuple[Packets, Bits] | None = None
        self.arrived = self.value
        """The value with which the packet has reached this gateway."""

    def begin_with(self, value: Value) -> None:
        """Take the value that the field has after another gateway."""
        self._cases = value.numbers()
        self._lost = value.unknown
        self.arrived = value

    def unchanged(self) -> Packets:
        """Return the packets whose value is known to be the one with which they arrived."""
        space = self._space
        return space.union(
            where & self.matching(partial(space.equal, bits))
            for where, bits in self.arrived.numbers()
        )

    @property
    def value(self) -> Value:
        """The field's present value."""
        if self._focus:
            return Value(self.kind, [(self._space.all, self._focus[1])], self._space.none)
        return Value(self.kind, list(self._cases), self._lost)

    def focus(self, packets: Packets | None) -> None:
        """Promise that only these packets read the field, until the next call or assignment.

        Without this, each step of a long computation, as for NPTv6, would enlarge all bits.
        """
        self._focus = None
        for where, bits in self._cases:
            if packets is not None and not (packets & ~where).satisfiable():
                self._focus = packets, bits

    def assign(self, packets: Packets, value: Value, condition: Packets | None = None) -> None:
        """Give a new value to some packets, or to those of them that meet a condition."""
        condition = self._space.all if condition is None else condition
        new = value.numbers()
        if self._focus and len(new) == 1:
            pairs = zip(new[0][1], self._focus[1], strict=True)
            condition &= new[0][0]
            new = [(packets, tuple(condition.ite(bit, old) for bit, old in pairs))]
        else:
            packets &= condition
            new = [(where & packets, bits) for where, bits in new]
        self._focus = None
        changed = self._space.union([value.unknown & packets, *(where for where, _ in new)])
        self._lost = self._lost & ~changed | value.unknown & packets
        cases = [(where & ~changed, bits) for where, bits in self._cases] + new
        self._cases = [case for case in cases if case[0].satisfiable()]
        while len(self._cases) > self._cases_max:
            at = 1 if self._cases_max > 1 else 0
            (first, old), (second, bits) = self._cases[at : at + 2]
            joined = (a if a == b else second.ite(b, a) for a, b in zip(old, bits, strict=True))
            self._cases[at : at + 2] = [(first | second, tuple(joined))]

    def matching(self, test: Callable[[Bits], Packets]) -> Packets:
        """Return the packets whose value is known, and passes a test."""
        return self._space.union(where & test(bits) for where, bits in self._cases)


class PacketState:
    """The headers, marks and conntrack state of all packets at the present hook."""

    def __init__(self, network: Network, arrival: Arrival, uplinks: Sequence[Uplink]) -> None:
        self.network = network
        self._arrival = arrival
        self._uplinks = uplinks
        self._space = space = network.space
        self.registers = {
            name: Register(space, "address", space.bits[name]) for name in _ADDRESSES
        }
        for name in ("port", "source_port", "ttl"):
            self.registers[name] = Register(space, "number", space.bits[name])
        for name, width in (("mark", 32), ("ct mark", 32), ("ct zone", 16)):
            self.registers[name] = Register(space, "number", space.constant(0, width), 1)
        self.registers["ct label"] = Register(space, "ct label", space.constant(0, 128), 1)
        for name in arrival.headers.keys() & HEADER_FIELDS:
            self.registers[name].begin_with(arrival.headers[name])
        self.untracked = space.none
        self.tracked = space.none
        self.translated = space.none
        """The packets whose destination NAT has changed."""
        self.source_bound = space.none
        """The packets that have met a statement of source NAT."""
        self.with_ports = space.services(union(map(of_ports, WITH_PORTS)))
        self._incoming = self._names(
            {where: entry.interface for entry, where in arrival.interfaces.items()}
        )
        self._outgoing = self._names({space.all: ""})
        self.knows_interfaces = True
        if arrival.is_active:
            gated = {name.replace("*", "0") for name in network.site.marked_devices}
            on_gated = space.union(where for where, name in self._incoming.cases if name in gated)
            self.registers["mark"].assign(on_gated, self.constant(GATE_OPEN_MARK, 32))

    def _entering(self, places: Collection[str]) -> Packets:
        """Return the packets that arrive at one of some places."""
        interfaces = self._arrival.interfaces.items()
        return self._space.union(where for entry, where in interfaces if entry.place in places)

    def constant(self, value: int, width: int, kind: str = "number") -> Value:
        """Return a number that is the same for all packets."""
        return self._bits(kind, self._space.constant(value, width))

    def _bits(self, kind: str, bits: Bits) -> Value:
        """Return a value that all packets have."""
        return Value(kind, [(self._space.all, bits)], self._space.none)

    def _names(self, cases: dict[Packets, str]) -> Value:
        """Return a value that is a name."""
        return Value("name", list(cases.items()), self._space.none)

    def unknown(self) -> Value:
        """Return a value that the model does not know for any packet."""
        return Value("number", [], self._space.all)

    # -- the kernel's steps between the chains

    def track(self) -> None:
        """Do what conntrack does with a packet that belongs to no flow."""
        space = self._space
        self.untracked |= space.services(_NEVER_TRACKED)
        begins_flow = ~space.services(_ICMP) | space.services(ICMP_REQUESTS)
        self.tracked = begins_flow & ~self.untracked

    def addressed(self, side: str, ranges: Ranges) -> Packets:
        """Return the packets whose present `source` or `destination` is in a set."""
        ipv4, ipv6 = (
            self.registers[f"{side}{family}"].matching(
                partial(self._space.within, ranges=common(ranges, FAMILIES[family]))
            )
            for family in (4, 6)
        )
        return self._space.family[6].ite(ipv6, ipv4)

    def keeps_destination(self) -> Packets:
        """Return the packets whose present destination address is the original one."""
        ipv4, ipv6 = (self.registers[f"destination{family}"].unchanged() for family in (4, 6))
        return self._space.family[6].ite(ipv6, ipv4)

    def routed(self) -> dict[str, Packets]:
        """Return the packets whose present destination is routed to each place."""
        network = self.network
        remote = ~self.addressed("destination", union(network.routes.values()))
        return {
            place: self.addressed("destination", network.routes.get(place, ()))
            | remote & network.remote_behind(place)
            for place in network.places
        }

    def steered(self) -> dict[str, Packets]:
        """Return the packets that their mark sends to each place, instead of the default route."""
        network = self.network
        remote = ~self.addressed("destination", union([network.local, *network.routes.values()]))
        return {
            place: remote & self._space.union(
                self._marked_for(uplink) for uplink in self._uplinks if uplink.device == device
            )
            for place, device in network.devices.items()
        }  # fmt: skip

    def _marked_for(self, uplink: Uplink, flag: int = 0) -> Packets:
        """Return the packets that one of an uplink's routing rules matches."""
        first = uplink_mark(uplink.id) | flag
        marks = ((first, first + uplink_mark(1) - 1),)
        is_marked = self.registers["mark"].matching(partial(self._space.within, ranges=marks))
        return is_marked & self._space.family[uplink.family]

    def _route_by_mark(self) -> Value:
        """Return the result of the lookup by which `marks` asks whether an uplink is up."""
        space = self._space
        cases: list[tuple[Packets, Bits | str]] = []
        rest = space.all
        for uplink in self._uplinks:
            asks = self._marked_for(uplink, UPLINK_ASKED)
            is_down = space.unknown(("down", uplink.id), Doubt.EVENT, "uplinks")
            cases += [(asks & ~is_down, uplink.device), (asks & is_down, "")]
            rest &= ~asks
        # Without a routing rule for the packet's family, the main table answers.
        route = self._route().restricted(rest)
        return route._replace(cases=route.cases + cases)

    def forward(self, packets: Packets) -> None:
        """Choose the outgoing interface, and decrease the TTL of the forwarded packets."""
        self._outgoing = self._route()
        register = self.registers["ttl"]
        cases: list[tuple[Packets, Bits | str]] = []
        for where, bits in register.value.numbers():
            borrow = self._space.all
            lower: Bits = ()
            for bit in reversed(bits):
                lower = (bit ^ borrow, *lower)
                borrow &= ~bit
            cases.append((where, lower))
        register.assign(packets, register.value._replace(cases=cases))

    def _route(self) -> Value:
        """Return the interface to which each packet is routed."""
        devices = self.network.devices
        return self._names({where: devices[place] for place, where in self.routed().items()})

    # -- expressions

    def read(self, expression: Any, *, is_own: bool) -> Value:
        """Return the value of a primary expression.

        For hafw's own rules, `is_own`, the network has no VRF and no router, as in the sandbox.
        """
        match expression:
            case {"payload": {"protocol": str(protocol), "field": str(name)}}:
                return self._header(protocol, name)
            case {"meta": {"key": "sdif"}} if self.network.site.cluster.vrf:  # See compiler.vrf.
                return self.constant(0, 32)
            case {"meta": {"key": "iifkind" | "oifkind"}} if is_own:
                return self._names({self._space.all: ""})
            case {"rt": {"key": "nexthop", "family": str(protocol)}} if is_own:
                return self._header(protocol, "daddr")
            case {"meta": {"key": str(key)}}:
                return self._meta(key)
            case {"ct": {"key": "state"}}:
                return self._ct_state()
            case {"ct": {"key": str(key)}}:
                return self._ct(key, expression["ct"].get("dir")).restricted(self.tracked)
            case {"fib": {"result": str(result), "flags": flags}}:
                return self._fib(result, [flags] if isinstance(flags, str) else flags)
        return self.unknown()

    def register_of(self, expression: Any) -> Register | None:
        """Return the register that an expression reads, if there is one."""
        match expression:
            case {"payload": {"protocol": "ip" | "ip6" as protocol, "field": "saddr"}}:
                return self.registers[f"source{_VERSIONS[protocol]}"]
            case {"payload": {"protocol": "ip" | "ip6" as protocol, "field": "daddr"}}:
                return self.registers[f"destination{_VERSIONS[protocol]}"]
            case {"payload": {"protocol": "ip" | "ip6", "field": "ttl" | "hoplimit"}}:
                return self.registers["ttl"]
            case {"payload": {"field": "dport"}}:
                return self.registers["port"]
            case {"payload": {"field": "sport"}}:
                return self.registers["source_port"]
            case {"meta": {"key": "mark"}}:
                return self.registers["mark"]
            case {"ct": {"key": "mark" | "zone" | "label" as key}}:
                return self.registers[f"ct {key}"]
        return None

    def having(self, protocol: str) -> Packets | None:
        """Return the packets that have a header, or None if the model does not know."""
        if protocol in _VERSIONS:
            return self._space.family[_VERSIONS[protocol]]
        if protocol in ("tcp", "udp", "sctp", "udplite", "icmp", "icmpv6", "esp"):
            return self._space.field("protocol", PROTOCOLS[protocol])
        return None

    def _header(self, protocol: str, name: str) -> Value:
        """Return a field of a header."""
        space = self._space
        register = self.register_of({"payload": {"protocol": protocol, "field": name}})
        value = register.value if register else self.unknown()
        match protocol, name:
            case "th", _:
                return self._known_for(value, self.with_ports)
            case "ether", "saddr":
                on_ethernet = self._entering(self.network.traffic.ethernet)
                has_none = space.unknown("no MAC", Doubt.EVENT, "")  # A device may be a tunnel.
                mac = self._arrival.headers.get("mac") or self._bits("mac", space.bits["mac"])
                return mac.restricted(on_ethernet | ~has_none)
            case ("ip", "protocol") | ("ip6", "nexthdr"):
                value = self._meta("l4proto")
            case "icmp" | "icmpv6", "type":
                value = self._bits(protocol, space.bits["port"][8:])
            case "tcp", "flags":
                value = self.constant(SYN, 8, "tcp flags")
        present = self.having(protocol)
        return self.unknown() if present is None else value.restricted(present)

    def _known_for(self, value: Value, packets: Packets) -> Value:
        """Return a value that is unknown except for some packets."""
        return value.restricted(packets)._replace(unknown=value.unknown | ~packets)

    def _by_family(self, kind: str, width: int, ipv4: int, ipv6: int) -> Value:
        """Return a number that depends only on the IP version."""
        space = self._space
        cases: list[tuple[Packets, Bits | str]] = [
            (space.family[4], space.constant(ipv4, width)),
            (space.family[6], space.constant(ipv6, width)),
        ]
        return Value(kind, cases, space.none)

    def _meta(self, key: str) -> Value:
        """Return a value of `meta`."""
        match key:
            case "iifname" | "iif" if self.knows_interfaces:
                return self._incoming
            case "oifname" | "oif" if self.knows_interfaces:
                return self._outgoing
            case "nfproto":
                return self._by_family("family", 8, uapi.NFPROTO_IPV4, uapi.NFPROTO_IPV6)
            case "protocol":
                return self._by_family("ethertype", 16, 0x0800, 0x86DD)
            case "l4proto":
                return self._bits("protocol", self._space.bits["protocol"])
            case "mark":
                return self.registers["mark"].value
            case "week_second":
                return self._bits("number", self._space.bits["time"])
        return self.unknown()

    def _ct_state(self) -> Value:
        """Return `ct state`, which even a packet without an entry has."""
        invalid = ~(self.tracked | self.untracked)
        states = {"new": self.tracked, "untracked": self.untracked, "invalid": invalid}
        cases: list[tuple[Packets, Bits | str]] = [
            (where, self._space.constant(CT_STATES[name], 8)) for name, where in states.items()
        ]
        return Value("ct state", cases, self._space.none)

    def _ct(self, key: str, direction: str | None) -> Value:
        """Return a value of the packet's conntrack entry."""
        space = self._space
        match key.split(), direction:
            case ["mark" | "zone" | "label"], None:
                return self.registers[f"ct {key}"].value
            case ["direction"], None:
                return self._names({space.all: "original"})
            case ["status"], None:
                is_snat = self._source_translated()
                flags = (space.none, space.none, self.translated, is_snat, *[space.none] * 4)
                return self._bits("ct status", flags)
            case ["protocol"], _:
                return self._meta("l4proto")
            case ["ip" | "ip6" as protocol, "saddr" | "daddr" as name], "original":
                side = "source" if name == "saddr" else "destination"
                value = self.registers[f"{side}{_VERSIONS[protocol]}"].arrived
                return self._known_for(value, space.family[_VERSIONS[protocol]])
            case ["proto-src" | "proto-dst"], "original":
                value = self.registers["port" if key == "proto-dst" else "source_port"].arrived
                return self._known_for(value, self.with_ports)
        return self.unknown()

    def _source_translated(self) -> Packets:
        """Return the packets whose source NAT has changed."""
        space = self._space
        if not self.source_bound.satisfiable():
            return space.none
        may_differ = space.unknown(("snat", self.network.site.name), Doubt.OTHER, "nat")
        differs = space.none
        for name, where in (
            ("source4", space.family[4]),
            ("source6", space.family[6]),
            ("source_port", space.all),
        ):
            register = self.registers[name]
            differs |= where & register.value.unknown.ite(may_differ, ~register.unchanged())
        return self.source_bound & differs

    def _fib(self, result: str, flags: list[str]) -> Value:
        """Return the result of a route lookup, as far as cluster.yaml decides it."""
        network = self.network
        match result, sorted(flags):
            case "type", ["saddr" | "daddr" as name]:
                side = "source" if name == "saddr" else "destination"
                is_local = self.addressed(side, network.local)
                return self._names({is_local: "local", ~is_local: "unicast"})
            case "oif" | "oifname", ["daddr"]:
                is_local = self.addressed("destination", network.local)
                return self._known_for(self._route(), ~is_local)
            case "oif" | "oifname", ["daddr", "mark"]:
                is_local = self.addressed("destination", network.local)
                asks = self.registers["mark"].matching(itemgetter(0))  # UPLINK_ASKED.
                return self._known_for(self._route_by_mark(), asks & ~is_local)
            case "oif", ["iif", "saddr"]:
                forged = self._space.union(
                    self.addressed("source", addresses) & ~self._entering([place])
                    for place, addresses in network.routes.items()
                )
                return self._known_for(self._names({forged: ""}), forged)
        return self.unknown()
