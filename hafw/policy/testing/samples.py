"""Choose the sample packets that a policy's test stands for. Pure.

The addresses and ports that the policy mentions cut each field into pieces. A value from each
piece gets a bit mask of the entries that match it. Of all combinations of values, one is kept for
each set of entries that match together. This keeps the samples few, and includes the combination
that no entry mentions. This is repeated for each kind of MAC that the policy tells apart.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import pairwise, product, repeat
from typing import NamedTuple

from hafw.base.flow import AF_INET, AF_INET6, IPPROTO_ICMP, IPPROTO_ICMPV6, Tuple
from hafw.policy.schema.addresses import BLOCK_LIST_NAMES, mac_text
from hafw.policy.schema.conditions import TRANSPORTS
from hafw.policy.schema.expectations import PolicyTest
from hafw.policy.schema.fields import IP_PROTOCOLS
from hafw.policy.schema.model import Policy, conditions
from hafw.policy.testing.ranges import (
    EVERYTHING,
    FAMILIES,
    Ranges,
    address_of,
    common,
    contains,
    of_ports,
    of_values,
    union,
    without,
)
from hafw.policy.testing.traffic import GATEWAYS, SiteTraffic, Traffic, of_networks
from hafw.policy.timetable import edges_of, includes, time_text
from hafw.policy.trace.packets import TTL, WITH_PORTS

ENTRIES_AT_ONCE = 64
"""So many entries are combined with each other, so that the work grows linearly with a policy."""
RANGES_MAX = 16
"""So many ranges of a long list yield samples."""
SOURCE_PORT = 49152

_ICMP = {4: of_ports(IPPROTO_ICMP), 6: of_ports(IPPROTO_ICMPV6)}
_PING = of_values([IPPROTO_ICMP << 16 | 8, IPPROTO_ICMPV6 << 16 | 128])
_ICMP_REQUESTS = of_ports(IPPROTO_ICMP, [(13, 13), (15, 15), (17, 17)])
"""The types besides ping that a policy can name and that begin a flow."""
_ICMP_MESSAGES = union(
    [
        of_ports(IPPROTO_ICMP, [(0, 0), (4, 5), (9, 10), (13, 18)]),
        of_ports(IPPROTO_ICMPV6, [(129, 129), (137, 138), (141, 142)]),
    ]
)
"""The types besides ping that a policy can name, and that a gateway does not accept by itself."""
_PORT_ZERO = of_values(protocol << 16 for protocol in WITH_PORTS)
_USUAL = (of_ports("tcp"), of_ports("udp"), _PING, of_ports("gre"))
"""The kinds of traffic that are tried even if the policy does not mention them."""


class Sample(NamedTuple):
    """The first packet of a flow, with the places that it comes from and is addressed to."""

    from_place: str
    to_place: str
    source: int
    destination: int
    service: int
    source_port: int
    mac: int = 0
    """The sender's MAC, or 0 for one that the policy does not name."""
    ttl: int = TTL
    time: int | None = None
    """The time of the week, or None if the policy has no hours."""

    @property
    def packet(self) -> Tuple:
        """The packet's conntrack tuple."""
        source = address_of(self.source).packed
        destination = address_of(self.destination).packed
        family = AF_INET if len(source) == 4 else AF_INET6
        protocol, port = divmod(self.service, 65536)
        if protocol in WITH_PORTS:
            return Tuple(family, protocol, source, destination, self.source_port, port)
        if protocol in (IPPROTO_ICMP, IPPROTO_ICMPV6):
            return Tuple(family, protocol, source, destination, 1, (port & 0xFF) << 8)
        return Tuple(family, protocol, source, destination, 0, 0)

    def describe(self, places: str = "") -> str:
        """Return the protocol, addresses and ports in words, followed by the places."""
        protocol, port = divmod(self.service, 65536)
        names = {number: name for name, number in IP_PROTOCOLS.items()}
        names |= {IPPROTO_ICMP: f"icmp type {port}", IPPROTO_ICMPV6: f"icmpv6 type {port}"}
        source = endpoint(protocol, self.source, self.source_port)
        if self.mac:
            source += f" at {mac_text(self.mac)}"
        destination = endpoint(protocol, self.destination, port)
        name = names.get(protocol, f"protocol {protocol}")
        ttl = f" with TTL {self.ttl}" if self.ttl != TTL else ""
        places = places or f"{self.from_place} to {self.to_place.strip('()')}"
        time = "" if self.time is None else f" on {time_text(self.time)}"
        return f"{name} {source} to {destination}{ttl} ({places}){time}"


def endpoint(protocol: int, value: int, port: int) -> str:
    """Return an address, with the port if the protocol has ports."""
    address = address_of(value)
    host = f"[{address}]" if address.version == 6 else address
    return f"{host}:{port}" if protocol in WITH_PORTS else str(address)


Alternatives = tuple[Sample, ...]
"""Samples that differ only in the gateway's address, or in the way to a remote address. The
traffic is accepted if one of them passes.
"""


class End(NamedTuple):
    """Some senders or receivers: their addresses, and the places at one of which they are."""

    places: tuple[str, ...]
    addresses: Ranges


def sender_macs(policy: Policy) -> list[list[int]]:
    """Return the MACs that a policy names, grouped by the conditions that tell them apart."""
    named = [entries for _, entries in conditions(policy)]
    named += [[name] for name in BLOCK_LIST_NAMES]
    for test in policy.tests:
        named += filter(None, (test.source, test.except_source))
    kinds: dict[int, list[int]] = {}
    for number, entries in enumerate(named):
        for mac in policy.macs_in(entries):
            kinds.setdefault(mac, []).append(number)
    groups: dict[tuple[int, ...], list[int]] = {}
    for mac, numbers in kinds.items():
        groups.setdefault(tuple(numbers), []).append(mac)
    return sorted(groups.values())


def distinct_times(policy: Policy) -> list[int]:
    """Return a time of the week for each set of rules and tests whose hours hold together.

    The result is empty if nothing depends on the time.
    """
    schedules = {rule.times for rule in policy.timed_rules} | {test.times for test in policy.tests}
    found: dict[tuple[bool, ...], int] = {}
    for second in edges_of(schedules):
        found.setdefault(tuple(includes(times, second) for times in schedules), second)
    return list(found.values())


class Sampler:
    """The source of the samples for the tests of one policy, from senders with one MAC."""

    def __init__(self, site: SiteTraffic) -> None:
        self._site = site
        self._tests = [(test, self._traffic_of(test)) for test in site.policy.tests]
        self._times = distinct_times(site.policy)
        self.families = {place: site.families(place) for place in site.networks}
        """All addresses of the families that each place has."""
        self.families[GATEWAYS] = EVERYTHING
        protocols = [of_ports(name) for name in TRANSPORTS]
        for entry in site.mentioned:
            is_open = contains(entry.services, EVERYTHING[0][1])
            if not is_open:
                protocols.append(entry.services)
        mentioned = union(protocols)
        special = union([*_ICMP.values(), of_ports("igmp")])  # Gateways always accept IGMP.
        ordinary = union([without(mentioned, special), *_USUAL])
        self._open_services = {
            "accepted": union([ordinary, common(mentioned, _ICMP_REQUESTS)]),
            "refused": union([ordinary, common(mentioned, _ICMP_MESSAGES)]),
        }

    def _traffic_of(self, test: PolicyTest) -> Traffic:
        """Return the traffic of a test.

        A named MAC takes part in the tests that name it, and in those about a whole segment. A
        blocked one takes part only in the former.
        """
        site = self._site
        traffic = site.traffic_of(test)
        if not site.mac:
            return traffic
        segments = [site.hosts[place] for place in site.ethernet]
        whole = [common(hosts, family) for hosts, family in product(segments, FAMILIES.values())]
        if not site.names_mac(test.source):
            if site.names_mac(BLOCK_LIST_NAMES):
                whole = []
            elif test.source:
                named = site.addresses(test.source)
                whole = [hosts for hosts in whole if not without(hosts, named)]
        return traffic._replace(sources=common(traffic.sources, union(whole)))

    def _is_narrower(self, number: int, than: int) -> bool:
        """Return True if a test is narrower than another. A MAC is narrower than any addresses."""
        (test, traffic), (other, its_traffic) = self._tests[number], self._tests[than]
        if self._site.names_mac(test.source) and not self._site.names_mac(other.source):
            any_sender = its_traffic._replace(sources=EVERYTHING, from_places=frozenset())
            return _is_within(traffic, any_sender)
        if self._site.names_mac(other.source) and not self._site.names_mac(test.source):
            return False
        return _is_within(traffic, its_traffic) and not _is_within(its_traffic, traffic)

    def exceptions(self, number: int) -> list[tuple[PolicyTest, Traffic]]:
        """Return the narrower tests that expect the opposite of a test."""
        expect = self._tests[number][0].expect
        return [
            (other, traffic)
            for other_number, (other, traffic) in enumerate(self._tests)
            if other.expect != expect and self._is_narrower(other_number, than=number)
        ]

    def ends(self, number: int) -> list[tuple[End, End]]:
        """Return the pairs of senders and receivers that a test is about."""
        test, traffic = self._tests[number]
        pairs = list(product(self._senders(test, traffic), self._receivers(test, traffic)))
        # The hosts of one place do not need a gateway to reach each other.
        apart = []
        for senders, receivers in pairs:
            is_routed = test.destination and common(receivers.addresses, self._site.remote)
            if is_routed or senders.places != receivers.places:
                apart.append((senders, receivers))
        return apart or pairs

    def samples(self, number: int) -> Iterator[Alternatives]:
        """Yield the samples of a test, except those that a narrower test is about."""
        exceptions = [traffic for _, traffic in self.exceptions(number)]
        own_times = self._tests[number][1].times
        times = [time for time in self._times if includes(own_times, time)]
        for (senders, receivers), family in product(self.ends(number), FAMILIES):
            untimed = self._between(number, senders, receivers, family, exceptions)
            for samples, time in product(untimed, times) if times else zip(untimed, repeat(None)):
                timed = (sample._replace(time=time) for sample in samples)
                if kept := tuple(sample for sample in timed if self._counts(sample, exceptions)):
                    yield kept

    def alternatives(
        self, number: int, sample: Sample, senders: End, receivers: End
    ) -> Alternatives:
        """Return a packet of an `accepted` test on each way between two ends."""
        destinations = [sample.destination]
        if receivers.places == (GATEWAYS,) and not self._tests[number][0].destination:
            family = FAMILIES[address_of(sample.source).version]
            domain = Traffic(destinations=common(receivers.addresses, family))
            destinations = self._gateway_addresses(domain, senders)
        exceptions = [traffic for _, traffic in self.exceptions(number)]
        ways = product(destinations, senders.places, receivers.places)
        found = (sample._replace(destination=d, from_place=a, to_place=b) for d, a, b in ways)
        return tuple(other for other in found if self._counts(other, exceptions))

    def _counts(self, sample: Sample, exceptions: list[Traffic]) -> bool:
        """Return True if both places have the sample's family, and no exception covers it."""
        return (
            contains(self.families[sample.from_place], sample.source)
            and contains(self.families[sample.to_place], sample.source)
            and not any(_covers(exception, sample) for exception in exceptions)
        )

    def _senders(self, test: PolicyTest, traffic: Traffic) -> list[End]:
        """Return the senders of a test. A refusal must hold for remote sources from any place."""
        site = self._site
        if site.mac:
            places = site.ethernet & (traffic.from_places or site.ethernet)
            if not traffic.from_places and site.names_mac(test.source):
                places = places - site.outside or places
            hosts = without(traffic.sources, site.blocked)
            return self._ends(places, hosts, (), frozenset()) if places else []
        named = common(traffic.sources, site.usable) if test.source else ()
        if test.expect == "refused":
            everywhere = frozenset(site.networks)
            return self._ends(traffic.from_places, traffic.sources, named, everywhere)
        if named and not traffic.from_places:
            ends = [End((place,), common(hosts, named)) for place, hosts in site.hosts.items()]
            remote = common(site.remote, named)
            families = FAMILIES.values()
            ends += [End(site.entrances(family), common(remote, family)) for family in families]
        else:
            ends = self._ends(traffic.from_places, traffic.sources, named, site.outside)
        blocked = self._unnamed_blocked(test)
        ends = [End(end.places, without(end.addresses, blocked)) for end in ends]
        return [end for end in ends if end.places and end.addresses]

    def _unnamed_blocked(self, test: PolicyTest) -> Ranges:
        """Return the blocked addresses, except a test's sources that are blocked as a whole."""
        blocked = self._site.blocked
        named: list[Ranges] = []
        for entry in test.source or ():
            spans = self._site.addresses([entry])
            named += [(span,) for span in spans if common((span,), blocked) == (span,)]
        return without(blocked, union(named))

    def _receivers(self, test: PolicyTest, traffic: Traffic) -> list[End]:
        """Return the receivers of a test."""
        site = self._site
        wanted = traffic.destinations
        named = common(wanted, site.remote) if test.destination else ()
        ends = self._ends(traffic.to_places, wanted, named, site.outside)
        if test.expect == "refused":
            for zone in map(frozenset, site.policy.zones.values()):
                behind = common(self._behind(zone), wanted)
                for place in sorted(zone & (traffic.to_places or zone) - site.outside):
                    ends.append(End((place,), behind))
        if test.destination:
            ends += self._behind_maps(test, ends)
        if not test.to or GATEWAYS in traffic.to_places:
            ends.append(End((GATEWAYS,), common(of_values(site.gateways), wanted)))
        return [end for end in ends if end.addresses]

    def _behind_maps(self, test: PolicyTest, ends: list[End]) -> list[End]:
        """Return the parts of some receivers that a 1:1 NAT leads to each place.

        A mapped prefix is often wider than the segments, so its middle may belong to none.
        """
        site = self._site
        inner = [End((), hosts) for hosts in site.hosts.values()]
        if test.expect == "refused":
            inner.append(End((), of_values(site.gateways)))
            for zone in map(frozenset, () if test.to else site.policy.zones.values()):
                inner += [End((place,), self._behind(zone)) for place in sorted(zone)]
        parts = []
        for (_, netmap), (places, addresses) in product(site.policy.nat.maps, inner):
            inside = common(addresses, of_networks([netmap.inside]))
            outside = union(tuple(netmap.outside_ranges(*span)) for span in inside)
            parts += [End(places or end.places, common(end.addresses, outside)) for end in ends]
        return list(dict.fromkeys(parts))

    def _behind(self, zone: frozenset[str]) -> Ranges:
        """Return the remote destinations that rules name together with exactly this zone."""
        site = self._site
        local = union(site.networks.values())
        named = {entry.destinations for entry in site.mentioned if entry.to_places == zone}
        return common(union(_apart_from(ranges, local) for ranges in named), site.remote)

    def _ends(
        self, places: frozenset[str], wanted: Ranges, named: Ranges, outside: frozenset[str]
    ) -> list[End]:
        """Return the hosts among `wanted` at some places, or at all if there are none.

        Addresses in `named` are taken to be at the places, even if cluster.yaml does not say so.
        """
        site = self._site
        remote = common(site.remote, wanted)
        ends = []
        if named and not places:
            tunnels = site.cluster.devices.keys() - site.cluster.providers.keys()
            has_uplink = bool(outside - tunnels)
            ends.append(End(tuple(sorted(outside if has_uplink else site.networks)), remote))
            remote = named = ()
        chosen = sorted(places - {GATEWAYS} if places else site.networks)
        if named:
            local = union(site.networks[place] for place in chosen)
            named = common(named, _apart_from(wanted, local))
        for place in chosen:
            ends.append(End((place,), common(site.hosts[place], wanted)))
            is_outside = place in outside or not site.hosts[place]
            ends.append(End((place,), union([named, remote if is_outside else ()])))
        return [end for end in ends if end.addresses]

    def _between(
        self, number: int, senders: End, receivers: End, family: int, exceptions: list[Traffic]
    ) -> Iterator[list[Sample]]:
        """Yield a test's samples of one family between two ends."""
        test, traffic = self._tests[number]
        is_open = traffic.services == EVERYTHING
        services = self._open_services[test.expect] if is_open else traffic.services
        domain = Traffic(
            common(senders.addresses, FAMILIES[family]),
            common(receivers.addresses, FAMILIES[family]),
            without(services, union([_PORT_ZERO, _ICMP[6 if family == 4 else 4]])),
        )
        if not (domain.sources and domain.destinations and domain.services):
            return
        is_local = receivers.places == (GATEWAYS,)
        # After DNAT, the rules for another zone, address and port apply.
        may_translate = is_local or bool(test.destination)
        entries = list(_own_entries(traffic))
        for entry in self._site.mentioned:
            leads_there = may_translate or applies(entry.to_places, receivers.places)
            if leads_there and applies(entry.from_places, senders.places):
                entries.append(entry)
        ways = list(product(senders.places, receivers.places))
        gateways = self._gateway_addresses(domain, senders) if is_local else []
        for start in range(0, len(entries), ENTRIES_AT_ONCE):
            part = [*entries[start : start + ENTRIES_AT_ONCE], *exceptions]
            columns = [entry.destinations for entry in part]
            targets: list[tuple[int, Sequence[int]]]
            if not is_local:
                values = _values(domain.destinations, columns)
                targets = [(mask, [value]) for mask, value in values.items()]
            elif test.destination:
                targets = [(-1, [address]) for address in gateways]
            else:
                targets = [(-1, gateways)]
            for index, source, service, port in _combine(domain, part, targets, may_translate):
                yield [
                    Sample(way_in, way_out, source, destination, service, port, self._site.mac)
                    for destination, (way_in, way_out) in product(targets[index][1], ways)
                ]

    def _gateway_addresses(self, domain: Traffic, senders: End) -> list[int]:
        """Return the gateways' addresses in a domain, the VIPs next to the senders first."""
        ranks = {}
        for address, (owner, segment) in self._site.gateways.items():
            if contains(domain.destinations, address):
                ranks[address] = segment not in senders.places, owner in self._site.cluster.nodes
        return sorted(ranks, key=ranks.__getitem__)


def _combine(
    domain: Traffic,
    entries: list[Traffic],
    targets: list[tuple[int, Sequence[int]]],
    may_translate: bool,
) -> Iterator[tuple[int, int, int, int]]:
    """Yield target index, source, service and source port for each set of matching entries."""
    sources = _values(domain.sources, [entry.sources for entry in entries])
    services = _values(domain.services, [entry.services for entry in entries])
    ports = {1 << bit: entry.source_port for bit, entry in enumerate(entries) if entry.source_port}
    pairs: dict[object, tuple[int, int, int]] = {}
    for (source_mask, source), index in product(sources.items(), range(len(targets))):
        mask = source_mask & targets[index][0]
        pairs.setdefault((source, index) if may_translate else mask, (mask, source, index))
    seen: set[int] = set()
    for pair_mask, source, index in pairs.values():
        if may_translate:
            seen.clear()
        for service_mask, service in services.items():
            if (mask := pair_mask & service_mask) not in seen:
                seen.add(mask)
                named = {port for bit, port in ports.items() if may_translate or bit & mask}
                for port in (SOURCE_PORT, *sorted(named)):
                    yield index, source, service, port


def _values(domain: Ranges, columns: list[Ranges]) -> dict[int, int]:
    """Return a value of the domain for each bit mask of the columns that contain one.

    It is the middle of the largest piece, which other entries are least likely to single out.
    """
    bits: dict[Ranges, int] = {}
    for bit, column in enumerate(columns):
        bits[column] = bits.get(column, 0) | 1 << bit
    cuts = set()
    for column in (EVERYTHING, *bits):
        for low, high in _some(common(domain, column)):
            cuts |= {low, high + 1}
    sizes = {(low + end) // 2: end - low for low, end in pairwise(sorted(cuts))}
    values = [value for value in sizes if contains(domain, value)]
    masks = dict.fromkeys(values, 0)
    for column, mask in bits.items():
        spans = common(column, of_values(values)) if len(column) > RANGES_MAX else column
        for low, high in spans:
            for value in values[bisect_left(values, low) : bisect_right(values, high)]:
                masks[value] |= mask
    return {masks[value]: value for value in sorted(values, key=sizes.__getitem__)}


def _some(ranges: Ranges) -> Ranges:
    """Return at most `RANGES_MAX` of the ranges, evenly spread."""
    return ranges[:: 1 + max(0, len(ranges) - 1) // RANGES_MAX]


def _apart_from(ranges: Ranges, others: Ranges) -> Ranges:
    """Return those of the ranges that have no value in common with `others`."""
    return tuple(span for span in ranges if not common((span,), others))


def _own_entries(test: Traffic) -> Iterator[Traffic]:
    """Yield entries that make samples of what a test lists, even if no rule tells it apart."""
    for span in _some(test.sources):
        yield Traffic(sources=(span,))
    for span in _some(test.destinations):
        yield Traffic(destinations=(span,))
    for span in test.services:
        yield Traffic(services=(span,))
    for services in _USUAL:
        yield Traffic(services=services)


def applies(named: frozenset[str], places: Sequence[str]) -> bool:
    """Return True if an entry names one of the places, or names none."""
    return not named or not named.isdisjoint(places)


def _covers(test: Traffic, sample: Sample) -> bool:
    """Return True if a test is about a sample."""
    return (
        contains(test.services, sample.service)
        and contains(test.sources, sample.source)
        and contains(test.destinations, sample.destination)
        and applies(test.from_places, [sample.from_place])
        and applies(test.to_places, [sample.to_place])
        and includes(test.times, sample.time or 0)
    )


def _is_within(inner: Traffic, outer: Traffic) -> bool:
    """Return True if no field of one test is wider than that of another.

    Addresses without a zone count as narrower than a zone.
    """
    for places, addresses, outer_places, outer_addresses in (
        (inner.from_places, inner.sources, outer.from_places, outer.sources),
        (inner.to_places, inner.destinations, outer.to_places, outer.destinations),
    ):
        if places:
            fits = places <= outer_places
        else:  # A set that begins at 0 is a whole family, or has only exceptions.
            starts = [family[0][0] for family in FAMILIES.values()]
            is_open = any(contains(addresses, start) for start in starts)
            fits = not is_open and addresses != outer_addresses
        if (outer_places and not fits) or without(addresses, outer_addresses):
            return False
    return not (without(inner.services, outer.services) or without(inner.times, outer.times))
