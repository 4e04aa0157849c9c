"""Sets of packets in the keys of policy.yaml, and the services and lists that they name. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from hafw.policy.file.addresses import TAKEN, AddressList
from hafw.policy.file.services import BUILT_IN
from hafw.policy.importing.iptables_values import PROTOCOLS
from hafw.policy.importing.mapping import Places
from hafw.policy.importing.packets import (
    PORTS,
    Packets,
    Spans,
    common,
    each,
    joined,
    just,
    ports_of,
    protocols_of,
    service,
    without,
)
from hafw.policy.importing.ruleset import Named, Table, unused
from hafw.policy.importing.steps import ICMP, PORTED, addresses, everything, numbers

Keys = dict[str, Any]
INLINE_MAX = 6
"""Addresses in a rule; more are a list."""
COMMENT_LENGTH_MAX = 100

_TYPED = {number: (key, types) for number, key, types in ICMP.values()}
_NAMES = {number: name for name, number in PROTOCOLS.items()}
_DETAILED = service([*PORTED, *_TYPED])


def _built_in(keys: dict[str, list[Any]]) -> Spans:
    found = service(PROTOCOLS[name] for name in keys.get("protocols", ()))
    for number in (*PORTED, *_TYPED):
        if values := keys.get(_NAMES[number]):
            names = _TYPED[number][1] if number in _TYPED else {}
            found += service([number], numbers(map(str, values), names) or PORTS)
    return joined(found)


_BUILT_IN = {name: _built_in(keys) for name, keys in BUILT_IN.items()}


def port_texts(ports: Spans) -> list[int | str]:
    return [first if first == last else f"{first}-{last}" for first, last in ports]


def address_texts(spans: Spans, family: int) -> list[str]:
    return (AddressList(ipv4=spans) if family == 4 else AddressList(ipv6=spans)).texts()


def plain(text: str, length_max: int = 64) -> str:
    """Replace what a comment or a log prefix cannot hold: quotes, backslashes, control codes."""
    text = re.sub(r"\s", " ", text[:length_max])
    return "".join(c if c.isprintable() and c not in '"\\' else "'" for c in text)


def comment_text(text: str) -> str:
    """Return a rule's comment as policy.yaml takes it."""
    return plain(text, COMMENT_LENGTH_MAX)


def _is_most(services: Spans) -> bool:
    return len(protocols_of(services)) > 128


def _nameless(services: Spans) -> Spans:
    """The protocols of which it has some part that no service can name: port 0, odd ICMP types."""
    found = []
    for number in (*PORTED, *_TYPED):
        named = just(_TYPED[number][1].values()) if number in _TYPED else ((1, 0xFFFF),)
        if (ports := ports_of(services, number)) != PORTS and without(ports, named):
            found.append(number)
    return service(found)


def sayable(packets: Packets) -> list[Packets]:
    """In pieces that are one rule each."""
    if _is_most(packets.services) and _nameless(without(_DETAILED, packets.services)):
        return [packets.cut("services", _DETAILED, negated=other) for other in (False, True)]
    return [packets]


class Wording:
    def __init__(self, places: Places, tables: list[Table], families: tuple[int, ...]) -> None:
        """`families`: of which packets come as far as the rules."""
        self.places, self.families = places, families
        self.services: dict[str, Keys] = {}
        self.lists: dict[str, list[str] | Keys] = {}
        self.live_sets: dict[str, Named] = {}
        """The set of the original that each live list stands for."""
        self._service_names: dict[Spans, str] = {}
        self._list_names: dict[tuple[int, Spans | str], str] = {}
        self._sets = {
            (family, addresses(named.elements, family)): name
            for table in tables
            for name, named in table.named.items()
            for family in table.families
        }

    def zones(self, spans: Spans, *, spelled: bool = False) -> list[str]:
        names = self.places.names
        if spans == ((0, len(names)),) and not spelled:
            return ["any"]
        return [names[number] for number in each(spans) if number < len(names)]

    def live_list(self, name: str, family: int) -> str:
        return self._list((family, name), name, {"live": True})

    def _list(self, key: tuple[int, Spans | str], name: str, value: list[str] | Keys) -> str:
        if key not in self._list_names:
            name = re.sub(r"^[^a-z]*", "", re.sub(r"[^a-z0-9]+", "-", name.lower()))[:26].strip(
                "-"
            )
            self._list_names[key] = unused(name or "hosts", self.lists, TAKEN)
            self.lists[self._list_names[key]] = value
        return self._list_names[key]

    def _hosts(self, spans: Spans, family: int) -> list[str]:
        texts, name = address_texts(spans, family), self._sets.get((family, spans))
        if spans and (name or len(texts) > INLINE_MAX):
            return [self._list((family, spans), name or "hosts", texts)]
        return texts

    def hosts(self, packets: Mapping[int, Packets], end: str) -> Keys:
        """`end` is source or destination."""
        only: list[str] = []
        but: list[str] = []
        is_all = True
        for family, some in packets.items():
            every, spans = everything(self.places, family).source, getattr(some, end)
            rest = without(every, spans)
            if (family, spans) not in self._sets and sum(b - a + 1 for a, b in rest) < every[0][
                1
            ] // 2:
                spans, but = every, but + self._hosts(rest, family)
            is_all &= spans == every
            only += self._hosts(spans, family)
        return {k: v for k, v in ((end, [] if is_all else only), (f"except_{end}", but)) if v}

    def conditions(self, packets: Mapping[int, Packets], *, of_families: bool = True) -> Keys:
        """Of one family, or of two that differ in addresses and ICMP alone."""
        keys = self.hosts(packets, "source") | self.hosts(packets, "destination")
        services = joined(span for some in packets.values() for span in some.services)
        is_told = keys.keys() & {"source", "destination"} or not without(services, service(_TYPED))
        if of_families and not is_told and set(self.families) - set(packets):
            keys = {"source": ["0.0.0.0/0" if 4 in packets else "::/0"]} | keys
        every = joined(span for f in packets for span in everything(self.places, f).services)
        whole = every if _is_most(services) else joined(services + _nameless(services))
        # Where another family comes to the rule, `ping` would be more than was said.
        meant = (
            every if "source" in keys or "destination" in keys or len(self.families) == 1 else None
        )
        if whole != every:
            keys["services"] = self._named(whole, meant)
        if rest := without(whole, services):
            keys["except_services"] = self._named(rest, meant)
        ports = next(iter(packets.values())).source_ports
        if ports[0][0] > 0:
            keys["source_ports"] = port_texts(ports)
        elif ports != PORTS:
            others = ", ".join(map(str, port_texts(without(PORTS, ports))))
            keys["nft"] = f"th sport != {{ {others} }}"
        return keys

    def _named(self, services: Spans, meant: Spans | None) -> list[str]:
        """Built-in services where they are just that, and one of its own for each protocol."""
        names = []
        for name, spans in _BUILT_IN.items():
            spans = common(spans, meant) if meant else spans
            if all(span in services for span in spans):
                names.append(name)
                services = without(services, spans)
        return names + [self._service(p, ports_of(services, p)) for p in protocols_of(services)]

    def _service(self, protocol: int, ports: Spans) -> str:
        spans, key = service([protocol], ports), _NAMES.get(protocol, f"protocol-{protocol}")
        if spans not in self._service_names:
            values: list[Any] = ["any"] if ports == PORTS else port_texts(ports)
            if protocol in _TYPED and ports != PORTS:
                types = {number: name for name, number in reversed(_TYPED[protocol][1].items())}
                values = [types[number] for number in each(ports)]
            is_whole = ports == PORTS and protocol not in _TYPED
            name = key if is_whole else f"{key}-{values[0]}"[:22] + "-etc" * (len(values) > 1)
            name = self._service_names[spans] = unused(name, self.services, BUILT_IN)
            whole = {"protocols": [PORTED.get(protocol, protocol)]}
            self.services[name] = whole if is_whole else {key: values}
        return self._service_names[spans]
