"""Predict where a first packet arrives at a site with two gateways, by the manual alone.

The sources are operating/policy.md and reference/{policy,rules,nat,network,machine}.md. This
module must import nothing from hafw. Each segment and device is a zone of the same name.
"""

from dataclasses import dataclass, replace
from functools import cache
from ipaddress import ip_address, ip_network

SEGMENTS = ("lan", "wan", "dmz")
TUNNEL = "road"
MANAGEMENT = "admin"
UNDECLARED = "stray"
LINK = "sync"
ZONES = (*SEGMENTS, TUNNEL, MANAGEMENT)
PLACES = (*ZONES, UNDECLARED, LINK)
"""The networks on which each gateway has an interface."""
NETWORKS = (*PLACES, "branch", "internet", "public")
"""The branch is behind a router on the LAN. The provider routes `public` to the WAN's VIP."""
ACTIVE = "gw1"
BACKUP = "gw2"
GATEWAYS = {ACTIVE: 1, BACKUP: 2}
VIP = 254
FAMILIES = (4, 6)
SERVICES = {
    "ssh": [("tcp", 22)],
    "http": [("tcp", 80)],
    "dns": [("tcp", 53), ("udp", 53)],
    "ntp": [("udp", 123)],
    "ping": [("icmp", 0)],
}


def address(name, host, family):
    number = NETWORKS.index(name) + 1
    return f"198.18.{number}.{host}" if family == 4 else f"2001:db8:{number}::{host:x}"


@cache
def network(name, family):
    return str(ip_network((address(name, 0, family), 24 if family == 4 else 64)))


def subnet(name, family):
    """Return the part of a network that has the hosts 16 to 31."""
    return f"{address(name, 16, family)}/{28 if family == 4 else 124}"


def family_of(text):
    return 4 if "." in text else 6


@cache
def within(text, prefix):
    return ip_address(text) in ip_network(prefix)


@cache
def home_of(text):
    return next(name for name in NETWORKS if within(text, network(name, family_of(text))))


@cache
def host_of(text):
    return ip_address(text).packed[-1]


def is_vip(text):
    return home_of(text) in SEGMENTS and host_of(text) == VIP


@dataclass(frozen=True)
class Probe:
    """A first packet that reaches a gateway at a place, by its virtual MAC or by its own."""

    gateway: str
    place: str
    virtual: bool
    source: str
    destination: str
    protocol: str
    port: int
    ttl: int = 64

    @property
    def is_for_group(self):
        return self.virtual or (self.place == TUNNEL and self.gateway == ACTIVE)

    @property
    def family(self):
        return family_of(self.source)


@dataclass(frozen=True)
class Arrival:
    """A packet that left at a place, or that reached a gateway's sockets (no `destination`)."""

    place: str
    source: str
    destination: str
    port: int


def matches_addresses(entry, **addresses):
    for key, text in addresses.items():
        if key in entry and not any(within(text, prefix) for prefix in entry[key]):
            return False
        if any(within(text, prefix) for prefix in entry.get(f"except_{key}", ())):
            return False
    return True


def matches_zones(entry, came, goes):
    sources = entry.get("from", ["any"])
    targets = entry.get("to", ["any"])
    if "any" not in sources and came not in sources:
        return False
    if goes == "self":
        return "self" in targets
    if came not in ZONES or goes not in ZONES:
        return "any" in sources and "any" in targets
    return "any" in targets or goes in targets


def matches(entry, probe, came, goes):
    asked = (probe.protocol, probe.port)
    return (
        matches_zones(entry, came, goes)
        and matches_addresses(entry, source=probe.source, destination=probe.destination)
        and any(asked in SERVICES[name] for name in entry.get("services", SERVICES))
    )


def mapped(text, prefix):
    """Return the address with the same host bits in another network."""
    target = ip_network(prefix)
    return str(target[int(ip_address(text)) % target.num_addresses])


class Model:
    """A policy, and `detours`: routes of both gateways that beat the usual ones, by prefix."""

    def __init__(self, policy, detours):
        self.policy = policy
        self.nat = policy["nat"]
        self.detours = detours
        self.steps = set()
        """The special cases that were met, by which a test checks what it has covered."""

    def route(self, text):
        for prefix, place in self.detours.items():
            if within(text, prefix):
                return place
        home = home_of(text)
        if home in PLACES:
            return home
        return "lan" if home == "branch" else "wan"

    def arrival(self, probe):
        """Return where a probe ends, or None if it is refused."""
        if self.is_spoofed(probe):
            return self.from_another_segment(probe)
        translated, kind = self.translate_destination(probe)
        destination = translated.destination
        if is_vip(destination) or host_of(destination) == GATEWAYS[probe.gateway]:
            return self.deliver(translated, probe.place, kind)
        return self.forward(translated, kind, probe.destination)

    def is_spoofed(self, probe):
        home = home_of(probe.source)
        if home not in SEGMENTS or home == probe.place:
            return False
        return probe.place in SEGMENTS or self.route(probe.source) != probe.place

    def from_another_segment(self, probe):
        own = address(probe.place, GATEWAYS[probe.gateway], probe.family)
        if probe.place not in SEGMENTS or probe.virtual or probe.destination != own:
            return None
        arrival = self.deliver(probe, home_of(probe.source), "")
        if self.is_admin(probe) or (probe.ttl == 255 and probe.protocol != "udp"):
            return arrival
        if arrival:
            self.steps.add(("forged", probe.family))
        return None

    def is_admin(self, probe):
        if (probe.protocol, probe.port) != ("tcp", 22) or is_vip(probe.destination):
            return False
        return any(within(probe.source, prefix) for prefix in self.policy["ssh_from"])

    def accepts(self, probe, came, goes, kind):
        for rule in self.policy["rules"]:
            if matches(rule, probe, came, goes):
                return rule["action"] == "accept"
        return kind in ("dnat", "redirect")

    def may_reach_gateway(self, probe, came, kind):
        if self.is_admin(probe):
            return True
        return home_of(probe.destination) != LINK and self.accepts(probe, came, "self", kind)

    def deliver(self, probe, came, kind):
        if is_vip(probe.destination) and not probe.is_for_group:
            return None
        if not self.may_reach_gateway(probe, came, kind):
            return None
        return Arrival(probe.gateway, probe.source, "", probe.port)

    def forward(self, probe, kind, asked):
        if not probe.is_for_group and probe.place not in (MANAGEMENT, UNDECLARED):
            return None
        home = home_of(probe.destination)
        goes = self.route(probe.destination)
        if host_of(probe.destination) in GATEWAYS.values() and home in SEGMENTS:
            if not self.may_reach_gateway(probe, probe.place, ""):
                return None
            return self.leave(replace(probe, ttl=255), goes)
        if goes == LINK or not self.accepts(probe, probe.place, goes, kind):
            return None
        segment = "lan" if home == "branch" else home
        if segment in SEGMENTS and goes not in (segment, TUNNEL):
            self.steps.add(("misrouted", probe.family))
            return None
        source, source_kind = self.translate_source(probe, goes, kind, asked)
        for step in (kind, source_kind, probe.place, goes):
            self.steps.add((step, probe.family))
        return self.leave(replace(probe, source=source), goes)

    def leave(self, probe, goes):
        peer = BACKUP if probe.gateway == ACTIVE else ACTIVE
        if probe.destination != address(goes, GATEWAYS[peer], probe.family):
            return Arrival(goes, probe.source, probe.destination, probe.port)
        arrival = self.arrival(replace(probe, gateway=peer, place=goes, virtual=False))
        if arrival:
            self.steps.add(("peer", probe.family))
        return arrival

    def translate_destination(self, probe):
        """Return the probe as the rules see it, and the kind of NAT that has changed it."""
        for kind in ("dnat", "redirect"):
            for entry in self.nat[kind]:
                if translated := self.port_forward(kind, entry, probe):
                    return translated, kind
        for kind in ("netmap", "nptv6"):
            for entry in self.nat[kind]:
                applies = probe.place in entry["on"] or within(probe.source, entry["inside"])
                if applies and within(probe.destination, entry["outside"]):
                    inside = mapped(probe.destination, entry["inside"])
                    return replace(probe, destination=inside), kind
        return probe, ""

    def port_forward(self, kind, entry, probe):
        asked = probe.destination
        if probe.place not in entry["on"] or probe.protocol not in entry["protocol"]:
            return None
        if not probe.is_for_group or probe.port not in entry["ports"]:
            return None
        if not matches_addresses(entry, source=probe.source, destination=asked):
            return None
        if kind == "redirect":
            if host_of(asked) in (VIP, GATEWAYS[probe.gateway]):
                return None
            if host_of(asked) in GATEWAYS.values() and home_of(asked) in SEGMENTS:
                return None
        elif "destination" not in entry and not (is_vip(asked) and home_of(asked) in entry["on"]):
            return None
        for target in entry["to"]:
            server, _, port = target.rpartition(":")
            server = server.strip("[]")
            if family_of(server) == probe.family and (kind == "dnat" or server != probe.source):
                return replace(probe, destination=server, port=int(port))
        return None

    def translate_source(self, probe, goes, destination_kind, asked):
        """Return the source with which a probe leaves, and the kind of NAT that has chosen it."""
        if not probe.is_for_group:
            return probe.source, ""
        for kind in ("netmap", "nptv6"):
            for entry in self.nat[kind]:
                applies = goes in entry["on"] or within(asked, entry["outside"])
                if applies and within(probe.source, entry["inside"]):
                    return mapped(probe.source, entry["outside"]), kind
        for entry in self.nat["snat"]:
            if matches(entry, probe, probe.place, goes):
                return entry["address"][FAMILIES.index(probe.family)], "snat"
        vip = address(goes, VIP, probe.family)
        for entry in self.nat["masquerade"]:
            if matches(entry, probe, probe.place, goes):
                return vip, "masquerade"
        if destination_kind and goes in SEGMENTS and goes == probe.place == home_of(probe.source):
            return vip, "hairpin"
        return probe.source, ""
