"""Check a policy against the routed segments of a cluster. Pure.

On a routed segment, a packet's addresses choose its group (`hafw.config.attraction.steering`). NAT
changes those addresses, so a reply may go to another group than its request. That is an error if
a rule cannot work at all, and otherwise a warning.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from ipaddress import ip_network
from typing import NamedTuple

from hafw.base.errors import Violation
from hafw.base.human import first_few
from hafw.policy.compiler.gateway_view import GatewayView, Ip
from hafw.policy.compiler.nat import destination_parts, source_parts
from hafw.policy.schema.addresses import AddressList, list_of, union_of
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.nat import Dnat, Netmap, Redirect, Snat


class _StrayReplies(NamedTuple):
    """A finding about replies that miss their flow's group; an error if `refused`."""

    path: str
    message: str
    refused: bool = False


def routed_errors(sites: list[GatewayView]) -> list[Violation]:
    """Return the errors for the parts of a policy that cannot work on these gateways."""
    if not sites[0].cluster.routed.segments:
        return []
    found = [
        Violation(finding.path, finding.message)
        for finding in _ReplyCheck(sites).findings()
        if finding.refused
    ]
    for site in sites:
        found += [*_uplink_errors(site), *_variable_errors(site)]
    return list({error.path: error for error in reversed(found)}.values())[::-1]


def routed_warnings(sites: list[GatewayView]) -> Iterator[str]:
    """Yield warnings about flows that fail or are not replicated, and about idle groups."""
    if not sites[0].cluster.routed.segments:
        return
    check = _ReplyCheck(sites)
    yield from (
        f"{finding.path}: {finding.message}" for finding in check.findings() if not finding.refused
    )
    yield from check.synproxy_warnings()
    for name, segments in check.unchosen_groups():
        if check.is_idle(name, segments):
            yield (
                f"group {name} gets no traffic, because {check.contested[segments[0]][0]} has a "
                f"lower index: give it groups.{name}.networks in cluster.yaml, or add it to shards"
            )


def routed_notes(sites: list[GatewayView]) -> Iterator[str]:
    """Yield notes on what a valid policy means with several groups on a routed segment."""
    check = _ReplyCheck(sites)
    for name, segments in check.unchosen_groups():
        if not check.is_idle(name, segments):
            yield (
                f"on {' and '.join(segments)}, group {name} gets only packets to its VIPs: list "
                f"the hosts that it serves in groups.{name}.networks in cluster.yaml"
            )
    limited = [
        f"rules.{number}"
        for number, rule in enabled(sites[0].policy.rules if check.contested else [])
        if rule.limit or rule.limit_per_source or rule.connections_per_source
    ]
    if limited:
        yield (
            f"{first_few(limited)}: each gateway counts a limit by itself, so traffic that is "
            "spread over several groups can reach it once on each ACTIVE gateway"
        )


def _uplink_errors(site: GatewayView) -> Iterator[Violation]:
    """Yield errors for uplinks on a shared interface, or with a router of only some gateways."""
    for name, uplink in site.policy.uplinks.items():
        segment = uplink.segment
        if segment not in site.segments or segment not in site.cluster.routed.segments:
            continue
        if site.device(segment) in site.shared_interfaces:
            text = f"an uplink needs an interface of its own, but {_sharing(site, [segment])}"
            yield Violation(f"uplinks.{name}.segment", text)
        ports = [
            node.segments[segment]
            for node in site.cluster.nodes.values()
            if segment in node.segments
        ]
        for place, router in enumerate(uplink.via or ()):
            near = [
                port
                for port in ports
                if any(router in address.network for address in port.addresses)
            ]
            if near and site.node.segments[segment] not in near and not router.is_link_local:
                yield Violation(
                    f"uplinks.{name}.via.{place}",
                    f"this router is not in the subnet of {site.name}, and all gateways use the "
                    "same `via`; set a `mark` instead, and route by it on each gateway",
                )


def _variable_errors(site: GatewayView) -> Iterator[Violation]:
    """Yield errors for nft text that takes a shared interface for one segment or zone."""
    policy = site.policy
    files = site.policy.nft_text
    for name, places in ({segment: [segment] for segment in site.segments} | policy.zones).items():
        if not site.partial_interfaces(places):
            continue
        pattern = rf"(?:\$({name.replace('-', '_')}_(?:in|out))|@zone_{name}_(?:in|out))(?![\w-])"
        texts = [("nft", f"{line.file}:{line.number}: ", line.code) for line in files.lines]
        texts += [
            (f"rules.{n}.nft", "", str(rule.nft)) for n, rule in enabled(policy.rules) if rule.nft
        ]
        for path, where, text in texts:
            for used in re.finditer(pattern, text):
                if not (used[1] and files.find(rf"\bdefine\s+{used[1]}\b")):
                    yield Violation(
                        path,
                        f"{where}{used[0]} cannot be used, because {_sharing(site, places)}; "
                        "match addresses, or call your chain from a rule with `jump`",
                    )


def _sharing(site: GatewayView, places: list[str]) -> str:
    """Describe an interface that these places share with others."""
    device = site.partial_interfaces(places)[0]
    return f"{' and '.join(site.shared_interfaces[device])} share {device} on {site.name}"


def _hosts(addresses: Iterable[Ip]) -> AddressList:
    """Return a list of single addresses."""
    return list_of(map(ip_network, addresses))


class _ReplyCheck:
    """The comparison of the groups that get the two directions of each translated flow."""

    def __init__(self, sites: list[GatewayView]) -> None:
        self._sites = sites
        self._policy = sites[0].policy
        self._cluster = sites[0].cluster
        self.contested = sites[0].contested_segments
        groups = self._cluster.groups
        shards = self._cluster.shards
        self._vips = sites[0].group_of_vip | {
            entry.address.ip: name for name, group in groups.items() for entry in group.addresses
        }
        self._assigned = sites[0].group_networks
        self._claims = [
            *(
                (_hosts(v for v, owner in self._vips.items() if owner == group), [group])
                for group in groups
            ),
            *((networks, [name]) for name, networks in self._assigned.items()),
            *([(list_of(shards.inside), shards.groups)] if shards else []),
        ]
        """The addresses that choose a group, strongest first. A hash may choose any shard."""

    def _groups(self, segment: str, addresses: AddressList) -> set[str]:
        """Return the groups that may get packets between these addresses and the Internet."""
        present = self.contested[segment]
        found = set[str]()
        for claimed, names in self._claims:
            rest = addresses.without(claimed)
            if (rest.of(4), rest.of(6)) != (addresses.of(4), addresses.of(6)):
                found.update(name if name in present else present[0] for name in names)
            addresses = rest
        return found | {present[0]} if addresses.count else found

    def _home(self, address: Ip, outer: list[str]) -> tuple[str | None, bool]:
        """Return the segment of an inside address, and whether that is more than a guess."""
        if known := next(filter(None, (site.segment_of(address) for site in self._sites)), None):
            return known, True
        return next((segment for segment in self.contested if segment not in outer), None), False

    def findings(self) -> Iterator[_StrayReplies]:
        """Yield the findings about all NAT rules."""
        translated = set()
        for path, snat in self._policy.nat.sources:
            for part in (part for site in self._sites for part in source_parts(site, snat)):
                translated.add((part.group, part.segment, part.family))
                if not isinstance(snat, Snat) or part.segment not in self.contested:
                    continue
                if others := self._groups(part.segment, part.address.addresses) - {part.group}:
                    yield _StrayReplies(
                        f"{path}.address.{snat.address.index(part.address)}",
                        f"replies to {part.address} reach group {min(others)}, also for flows of "
                        f"{part.group}: give each group an address of its own, as a VIP or in its "
                        "`networks` in cluster.yaml",
                        refused=True,
                    )
        for path, netmap in self._policy.nat.maps:
            yield from self._netmap_findings(path, netmap)
        for path, dnat in self._policy.nat.destinations:
            for place, target in enumerate(dnat.to):
                where = f"{path}.to.{place}"
                yield from self._target_findings(where, dnat, target.address, translated)

    def _netmap_findings(self, path: str, rule: Netmap) -> Iterator[_StrayReplies]:
        """Yield a finding unless both prefixes of a 1:1 NAT belong to the same group."""
        home, is_known = self._home(rule.inside[0], rule.on)
        if home is None or home not in self.contested:
            return
        owner = self._vips.get(rule.outside[0])
        groups = self._groups(home, list_of([rule.inside])) | ({owner} if owner else set())
        for segment in self.contested.keys() & rule.on:
            groups |= self._groups(segment, list_of([rule.outside]))
        if len(groups) > 1:
            remedy = "add both to the `networks` of one group"
            if owner:
                remedy = f"add {rule.inside} to groups.{owner}.networks"
            yield _StrayReplies(
                f"{path}.inside",
                f"packets from {rule.inside} and to {rule.outside} reach different groups: "
                f"{remedy} in cluster.yaml",
                refused=is_known,
            )

    def _target_findings(
        self, path: str, rule: Dnat | Redirect, target: Ip, translated: set[tuple[str, str, int]]
    ) -> Iterator[_StrayReplies]:
        """Yield a finding if a target's replies do not reach the groups of its requests.

        Replies always return if the source is translated too. `translated` has the groups,
        outgoing segments and IP versions for which the policy may do that.
        """
        family = target.version
        (home, is_known) = self._home(target, rule.on)
        asking = self._asking_groups(rule, family)
        if owner := self._vips.get(target):
            if self.contested.keys() & rule.on and (others := asking - {owner}):
                text = f"{target} is a VIP of group {owner}, and does not answer flows of "
                yield _StrayReplies(path, f"{text}{min(others)} on another gateway: use a host")
            return
        if home is None or home not in self._cluster.routed.segments:
            return
        exposed = {name for name in asking if (name, home, family) not in translated}
        for name in sorted(exposed) if home in rule.on else ():
            if family not in self._cluster.groups[name].families:
                yield _StrayReplies(
                    path,
                    f"{target} answers hosts of {home} directly, because group {name} has no "
                    f"IPv{family} VIP for hairpin NAT: give it one in cluster.yaml",
                )
        if home not in self.contested or rule.on == [home]:
            return
        if isinstance(rule, Redirect):
            if exposed and any(target in claimed for claimed, _ in self._claims):
                yield _StrayReplies(
                    path,
                    f"replies from {target} may reach its own group instead of the client's: "
                    "leave it out of shards.inside and the groups' `networks` in cluster.yaml",
                )
            return
        answering = self._groups(home, _hosts([target]))
        if len(answering) == 1 and answering <= exposed:
            yield from self._client_findings(path, rule, target, home, min(answering))
        if not (failing := {name for name in exposed if answering != {name}}):
            return
        remedy = f"add {target} to groups.{min(failing)}.networks in cluster.yaml"
        if rule.destination:
            remedy = "add it and `destination` to the `networks` of one group in cluster.yaml"
        elif working := asking - failing:
            remedy = f"name only VIPs of {min(working)} in `vip`"
        elif len(asking) > 1:
            remedy += ", and name only that group's VIPs in `vip`"
        is_certain = is_known and not (rule.destination or self._policy.nft_text.says("snat"))
        yield _StrayReplies(
            path,
            f"requests that arrive by group {first_few(sorted(failing))} are answered through "
            f"{f'group {min(answering)}' if len(answering) == 1 else 'any shard'}: {remedy}",
            refused=is_certain and failing == asking,
        )

    def _client_findings(
        self, path: str, rule: Dnat, target: Ip, home: str, group: str
    ) -> Iterator[_StrayReplies]:
        """Yield a finding for each group whose `networks` attract the replies to its own hosts.

        A VIP decides the group of the request, but the reply has only the two hosts' addresses.
        """
        parts = (part for site in self._sites for part in destination_parts(site, rule))
        if not any(part.vips for part in parts if part.target.address == target):
            return
        rivals = self.contested[home]
        if group in self._assigned and target in self._assigned[group]:
            rivals = rivals[rivals.index(group) :]
        clients = list_of(
            network
            for site in self._sites
            for segment in site.segments
            if segment in rule.on and segment != home
            for network in site.networks(segment)
            if network.version == target.version
        )
        lists = self._sites[0].lists
        if rule.source:
            clients = clients.without(clients.without(lists.resolved(rule.source)))
        if rule.except_source:
            clients = clients.without(lists.resolved(rule.except_source))
        for name in rivals:
            if name == group or name not in self._assigned:
                continue
            if clients.without(clients.without(self._assigned[name])).count:
                yield _StrayReplies(
                    path,
                    f"replies from {target} to clients in groups.{name}.networks reach group "
                    f"{name} instead of {group}: let these clients use the server's own address, "
                    "and add them to except_source",
                )

    def _asking_groups(self, rule: Dnat | Redirect, family: int) -> set[str]:
        """Return the groups that get the requests of a destination NAT rule."""
        if isinstance(rule, Redirect):
            return {
                name for name, group in self._cluster.groups.items() if group.vips.keys() & rule.on
            }
        parts = (part for site in self._sites for part in destination_parts(site, rule))
        found = {
            self._vips.get(vip) for part in parts for vip in part.vips if vip.version == family
        }
        if rule.destination:
            listed = self._sites[0].lists.resolved(rule.destination)
            listed = listed.without(list_of([ip_network("::/0" if family == 4 else "0.0.0.0/0")]))
            found.update(
                *(self._groups(segment, listed) for segment in self.contested.keys() & rule.on)
            )
        return set(filter(None, found))

    def synproxy_warnings(self) -> Iterator[str]:
        """Yield warnings about SYNPROXY rules whose connections to the servers get no group."""
        assigned = union_of(self._assigned.values())
        lists = self._sites[0].lists
        for number, rule in enabled(self._policy.rules):
            zones = rule.to if rule.synproxy else []
            ways = {
                segment
                for site in self._sites
                for zone in zones
                for segment in site.zone_segments(zone)
            }
            if (contested := ways & self.contested.keys()) and not any(
                end and not lists.resolved(end).without(assigned).count
                for end in (rule.source, rule.destination)
            ):
                yield (
                    f"rules.{number}.synproxy: these connections are lost in a failover, because "
                    f"several groups share {min(contested)}: name the servers in `destination`, "
                    "and add them to a group's `networks` in cluster.yaml"
                )

    def unchosen_groups(self) -> Iterator[tuple[str, list[str]]]:
        """Yield each group with the routed segments on which no host's address chooses it."""
        shards = self._cluster.shards.groups if self._cluster.shards else []
        for name, group in self._cluster.groups.items():
            segments = [segment for segment, names in self.contested.items() if name in names[1:]]
            if segments and not group.networks and name not in shards:
                yield name, segments

    def is_idle(self, name: str, unchosen_on: list[str]) -> bool:
        """Return True if a group has no address, no device, and no segment other than these."""
        used = {*self._vips.values(), *(device.group for device in self._cluster.devices.values())}
        return name not in used and len(unchosen_on) == len(self._cluster.groups[name].vips)
