"""Where a policy can name a host by its MAC address. Pure.

A MAC is a part of the frame, so it is known only for the sender of a packet, and only on an
Ethernet segment. On any other place, a frame has no MAC or that of a router.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from hafw.base.errors import Violation
from hafw.policy.schema.addresses import AddressList, Entry
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.places import segment_names

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig
    from hafw.policy.schema.marks import Uplinks
    from hafw.policy.schema.nat import Nat


class _WithSources(Protocol):
    """The parts of a policy that this module reads."""

    @property
    def zones(self) -> Mapping[str, Sequence[str]]:
        """The segments and devices of each zone."""

    @property
    def addresses(self) -> Mapping[str, AddressList]:
        """The named lists."""

    @property
    def nat(self) -> Nat:
        """The NAT rules."""

    @property
    def uplinks(self) -> Uplinks:
        """The connections to the Internet."""

    @property
    def sections(self) -> Sequence[tuple[str, Sequence[Any]]]:
        """The lists of rules, NAT rules and marks, each with its dotted path."""

    def listed(self, name: str) -> AddressList:
        """Return a declared list, or the list of the one MAC that `name` spells."""


def ethernet_segments(cluster: ClusterConfig) -> list[str]:
    """Return the segments on which hosts send to the gateways with their own MACs."""
    return [name for name in segment_names(cluster) if name not in cluster.routed.segments]


def inside_segments(policy: _WithSources, cluster: ClusterConfig) -> list[str]:
    """Return the Ethernet segments that do not lead to the Internet."""
    translations = [rule for _, rule in policy.nat.sources]
    exits = {zone for rule in translations for zone in rule.to}
    exits -= {zone for rule in translations for zone in rule.from_}
    outside = {"wan", *(uplink.segment for uplink in policy.uplinks.values())}
    outside.update(provider.segment for provider in cluster.providers.values())
    for zone in (*exits, "wan"):
        outside.update(policy.zones.get(zone, ()))
    return [name for name in ethernet_segments(cluster) if name not in outside]


def refusing_lists(policy: _WithSources) -> set[Entry]:
    """Return the entries by which a filter rule refuses a source, or does not accept it."""
    found: set[Entry] = set()
    for _, rule in enabled(dict(policy.sections)["rules"]):
        if rule.action in ("drop", "reject"):
            found.update(rule.source or ())
        elif rule.action == "accept":
            found.update(rule.except_source or ())
    return found


def why_no_mac(path: str) -> str | None:
    """Return why the address condition at a dotted path cannot match a MAC, or None if it can."""
    if path.endswith("destination"):
        return "a MAC cannot be a destination, because a packet has only the MAC of its sender"
    if path.startswith("notrack."):
        return "notrack cannot match a MAC, because the replies do not have it"
    return None


def misplaced_macs(
    policy: _WithSources, path: str, entries: Iterable[Entry]
) -> Iterator[Violation]:
    """Yield an error for each entry with a MAC in a condition that cannot match one."""
    for entry in entries:
        if isinstance(entry, str) and policy.listed(entry).macs and (why := why_no_mac(path)):
            what = f"the list {entry} has a MAC" if entry in policy.addresses else entry
            yield Violation(path, f"{what}: {why}; name the host's addresses instead")


def mac_place_problems(policy: _WithSources, cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield an error for each MAC in an entry whose packets come from no Ethernet segment.

    A list that also has addresses may serve several places.
    """
    ethernet = set(ethernet_segments(cluster))
    for section, items in policy.sections:
        for number, item in enabled(items):
            for key in ("source", "except_source"):
                entries = getattr(item, key, None) or ()
                if not (named := [entry for entry in entries if _is_only_macs(policy, entry)]):
                    continue
                places = getattr(item, "on", None) or _places(
                    policy, cluster, getattr(item, "from_", ())
                )
                if ethernet.isdisjoint(places):
                    yield Violation(
                        f"{section}.{number}.{key}",
                        f"{named[0]} cannot match: {_why_not_ethernet(cluster, places)}; name "
                        "the host's addresses instead",
                    )


def _is_only_macs(policy: _WithSources, entry: Entry) -> bool:
    """Return True if an entry is a MAC, or a list of nothing but MACs."""
    if not isinstance(entry, str):
        return False
    listed = policy.listed(entry)
    return bool(listed.macs) and not (listed.ipv4 or listed.ipv6 or listed.live)


def _places(policy: _WithSources, cluster: ClusterConfig, zones: Sequence[str]) -> list[str]:
    """Return the segments and devices of some zones."""
    if "any" in zones:
        return [*segment_names(cluster), *cluster.devices]
    return [place for zone in zones for place in policy.zones.get(zone, ())]


def _why_not_ethernet(cluster: ClusterConfig, places: Collection[str]) -> str:
    """Return why the packets from the first of some places do not have their senders' MACs."""
    for place in places:
        if place in cluster.routed.segments:
            return f"segment {place} is routed, so its packets have the MAC of a router"
        return f"{place} is not an Ethernet segment, so its packets do not have their hosts' MACs"
    return "the gateway's own packets have no source MAC"
