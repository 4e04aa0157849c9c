"""Conversion of packet sets to policy.yaml keys, with the services and lists they need. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from hafw.policy.schema.addresses import BLOCK_LIST_NAMES, RESERVED_LIST_NAMES, AddressList
from hafw.policy.schema.services import BUILT_IN
from hafw.tools.migrate.firewall.flatten import (
    ICMP,
    PORT_PROTOCOLS,
    address_spans,
    all_packets,
    number_spans,
)
from hafw.tools.migrate.firewall.iptables_values import PROTOCOLS
from hafw.tools.migrate.firewall.mapping import ClusterInterfaces
from hafw.tools.migrate.firewall.packet_sets import (
    PORTS,
    PacketSet,
    Spans,
    intersect_spans,
    merge_spans,
    ports_of,
    protocols_of,
    service_spans,
    span_values,
    spans_of_values,
    subtract_spans,
)
from hafw.tools.migrate.firewall.ruleset import ImportedTable, NamedObject, unique_nft_name

Keys = dict[str, Any]
INLINE_MAX = 6
"""The most addresses that are written inside a rule. More become a named list."""
COMMENT_LENGTH_MAX = 100

_TYPED = {number: (key, types) for number, key, types in ICMP.values()}
_NAMES = {number: name for name, number in PROTOCOLS.items()}
_DETAILED = service_spans([*PORT_PROTOCOLS, *_TYPED])


def _built_in(keys: dict[str, list[Any]]) -> Spans:
    """Return the service ranges for the definition of a built-in service."""
    found = service_spans(PROTOCOLS[name] for name in keys.get("protocols", ()))
    for number in (*PORT_PROTOCOLS, *_TYPED):
        if values := keys.get(_NAMES[number]):
            names = _TYPED[number][1] if number in _TYPED else {}
            found += service_spans([number], number_spans(map(str, values), names) or PORTS)
    return merge_spans(found)


_BUILT_IN = {name: _built_in(keys) for name, keys in BUILT_IN.items()}


def _take_built_in(services: Spans, meant: Spans | None) -> tuple[list[str], Spans]:
    """Return the names of the built-in services among the ranges, and the remaining ranges."""
    names = []
    for name, spans in _BUILT_IN.items():
        spans = intersect_spans(spans, meant) if meant else spans
        if all(span in services for span in spans):
            names.append(name)
            services = subtract_spans(services, spans)
    return names, services


def port_texts(ports: Spans) -> list[int | str]:
    """Format port ranges for policy.yaml, as numbers and `first-last` strings."""
    return [first if first == last else f"{first}-{last}" for first, last in ports]


def address_texts(spans: Spans, family: int) -> list[str]:
    """Format address ranges as the entries of an address list in policy.yaml."""
    return (AddressList(ipv4=spans) if family == 4 else AddressList(ipv6=spans)).texts()


def sanitize_text(text: str, length_max: int = 64) -> str:
    """Replace what a comment or a log prefix cannot hold: quotes, backslashes, control codes."""
    text = re.sub(r"\s", " ", text[:length_max])
    return "".join(c if c.isprintable() and c not in '"\\' else "'" for c in text)


def comment_text(text: str) -> str:
    """Shorten and sanitize a rule's comment, so that policy.yaml accepts it."""
    return sanitize_text(text, COMMENT_LENGTH_MAX)


def _covers_most_protocols(services: Spans) -> bool:
    """Return True if the services cover more than half of all IP protocols."""
    return len(protocols_of(services)) > 128


def _unnameable_protocols(services: Spans) -> Spans:
    """Return the whole protocols of which `services` has a part that no service can name.

    Such parts are port 0 and unnamed ICMP types.
    """
    found = []
    for number in (*PORT_PROTOCOLS, *_TYPED):
        named = spans_of_values(_TYPED[number][1].values()) if number in _TYPED else ((1, 0xFFFF),)
        if (ports := ports_of(services, number)) != PORTS and subtract_spans(ports, named):
            found.append(number)
    return service_spans(found)


def split_for_policy(packets: PacketSet) -> list[PacketSet]:
    """Split a packet set, if necessary, into sets that one policy rule each can express."""
    if _covers_most_protocols(packets.services) and _unnameable_protocols(
        subtract_spans(_DETAILED, packets.services)
    ):
        return [packets.cut("services", _DETAILED, negated=other) for other in (False, True)]
    return [packets]


class PolicyKeyBuilder:
    """A converter from packet sets to the match keys of policy.yaml.

    It collects the named services and address lists that those keys refer to.
    """

    def __init__(
        self, places: ClusterInterfaces, tables: list[ImportedTable], families: tuple[int, ...]
    ) -> None:
        """`families` lists the IP versions whose packets reach the rules."""
        self.places = places
        self.families = families
        self.services: dict[str, Keys] = {}
        self.lists: dict[str, list[str] | Keys] = {}
        self.live_sets: dict[str, NamedObject] = {}
        """The original set that each live list stands for."""
        self._service_names: dict[Spans, str] = {}
        self._list_names: dict[tuple[int, Spans | str], str] = {}
        self._sets = {
            (family, address_spans(named.elements, family)): name
            for table in tables
            for name, named in table.named.items()
            for family in table.families
        }

    def zones(self, spans: Spans, *, spelled: bool = False) -> list[str]:
        """Return the zone names for interface ranges. All interfaces are `any`, unless
        `spelled`.
        """
        names = self.places.names
        if spans == ((0, len(names)),) and not spelled:
            return ["any"]
        return [names[number] for number in span_values(spans) if number < len(names)]

    def live_list(self, name: str, family: int) -> str:
        """Declare a live list for an nftables set, and return the list's name."""
        return self._declare_list((family, name), name, {"live": True})

    def _declare_list(
        self, key: tuple[int, Spans | str], name: str, value: list[str] | Keys
    ) -> str:
        """Declare an address list once per key, under a valid unused name, and return that
        name.
        """
        if key not in self._list_names:
            name = re.sub(r"^[^a-z]*", "", re.sub(r"[^a-z0-9]+", "-", name.lower()))[:26].strip(
                "-"
            )
            self._list_names[key] = unique_nft_name(
                name or "hosts", self.lists, (*RESERVED_LIST_NAMES, *BLOCK_LIST_NAMES)
            )
            self.lists[self._list_names[key]] = value
        return self._list_names[key]

    def _address_values(self, spans: Spans, family: int) -> list[str]:
        """Return addresses as literals, or as a list's name if they are many or were a named
        set.
        """
        texts = address_texts(spans, family)
        name = self._sets.get((family, spans))
        if spans and (name or len(texts) > INLINE_MAX):
            return [self._declare_list((family, spans), name or "hosts", texts)]
        return texts

    def hosts(self, packets: Mapping[int, PacketSet], end: str) -> Keys:
        """Return the address keys for one `end` (source or destination), using `except_` if
        shorter.
        """
        only: list[str] = []
        but: list[str] = []
        is_all = True
        for family, some in packets.items():
            every = all_packets(self.places, family).source
            spans = getattr(some, end)
            rest = subtract_spans(every, spans)
            if (family, spans) not in self._sets and sum(b - a + 1 for a, b in rest) < every[0][
                1
            ] // 2:
                spans = every
                but = but + self._address_values(rest, family)
            is_all &= spans == every
            only += self._address_values(spans, family)
        return {k: v for k, v in ((end, [] if is_all else only), (f"except_{end}", but)) if v}

    def conditions(self, packets: Mapping[int, PacketSet], *, of_families: bool = True) -> Keys:
        """Return the address, service and source port keys that match the packets.

        `packets` has one family, or two that differ only in addresses and ICMP.
        """
        keys = self.hosts(packets, "source") | self.hosts(packets, "destination")
        services = merge_spans(span for some in packets.values() for span in some.services)
        implies_family = keys.keys() & {"source", "destination"} or not subtract_spans(
            services, service_spans(_TYPED)
        )
        if of_families and not implies_family and set(self.families) - set(packets):
            keys = {"source": ["0.0.0.0/0" if 4 in packets else "::/0"]} | keys
        every = merge_spans(span for f in packets for span in all_packets(self.places, f).services)
        whole = (
            every
            if _covers_most_protocols(services)
            else merge_spans(services + _unnameable_protocols(services))
        )
        # If the other family reaches the rule, `ping` would match more than the original did.
        meant = (
            every if "source" in keys or "destination" in keys or len(self.families) == 1 else None
        )
        if whole != every:
            keys |= self._service_keys(whole, meant)
        if rest := subtract_spans(whole, services):
            keys["except_services"] = self._name_services(rest, meant)
        ports = next(iter(packets.values())).source_ports
        if ports[0][0] > 0:
            keys["source_ports"] = port_texts(ports)
        elif ports != PORTS:
            others = ", ".join(map(str, port_texts(subtract_spans(PORTS, ports))))
            keys["nft"] = f"th sport != {{ {others} }}"
        return keys

    def _service_keys(self, services: Spans, meant: Spans | None) -> Keys:
        """Return the keys that cover the ranges exactly: `services`, and the ports that no
        built-in service has as `tcp`, `udp` and `sctp`.
        """
        names, rest = _take_built_in(services, meant)
        keys: Keys = {}
        for protocol in protocols_of(rest):
            if protocol in PORT_PROTOCOLS and (ports := ports_of(rest, protocol)) != PORTS:
                keys[PORT_PROTOCOLS[protocol]] = port_texts(ports)
            else:
                names.append(self._declare_service(protocol, ports_of(rest, protocol)))
        return ({"services": names} if names else {}) | keys

    def _name_services(self, services: Spans, meant: Spans | None) -> list[str]:
        """Return service names that cover the ranges exactly.

        Built-in services are used where they fit, and one service per protocol is declared for the
        rest.
        """
        names, services = _take_built_in(services, meant)
        return names + [
            self._declare_service(p, ports_of(services, p)) for p in protocols_of(services)
        ]

    def _declare_service(self, protocol: int, ports: Spans) -> str:
        """Declare a service for the ports of one protocol unless it exists, and return its
        name.
        """
        spans = service_spans([protocol], ports)
        key = _NAMES.get(protocol, f"protocol-{protocol}")
        if spans not in self._service_names:
            values: list[Any] = ["any"] if ports == PORTS else port_texts(ports)
            if protocol in _TYPED and ports != PORTS:
                types = {number: name for name, number in reversed(_TYPED[protocol][1].items())}
                values = [types[number] for number in span_values(ports)]
            is_whole = ports == PORTS and protocol not in _TYPED
            name = (
                key
                if is_whole
                else f"{key}-{values[0]}"[:22] + ("-etc" if len(values) > 1 else "")
            )
            name = self._service_names[spans] = unique_nft_name(name, self.services, BUILT_IN)
            whole = {"protocols": [PORT_PROTOCOLS.get(protocol, protocol)]}
            self.services[name] = whole if is_whole else {key: values}
        return self._service_names[spans]
