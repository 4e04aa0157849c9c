"""Collect the warnings and gaps that `hafwctl check` and an apply report. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_network
from itertools import chain, product

from hafw.base.errors import ConfigError
from hafw.base.flow import HELD_LOG_GROUP
from hafw.base.human import first_few
from hafw.config.document import Document
from hafw.config.model import ClusterConfig
from hafw.policy.compiler.declared_block_list import block_list_warnings
from hafw.policy.compiler.expressions import Ip, Net
from hafw.policy.compiler.hint_checks import hint_warnings
from hafw.policy.compiler.log_points import GROUP as LOG_POINT_GROUP
from hafw.policy.compiler.nat_coverage import reply_path_warnings
from hafw.policy.compiler.segment_networks import segment_networks
from hafw.policy.lint.bypassed_hosts import bypassed_block_list
from hafw.policy.lint.gap import Gap
from hafw.policy.lint.handoff import handoff_warnings
from hafw.policy.lint.list_fetches import blocked_fetches
from hafw.policy.lint.nft_files import file_warnings
from hafw.policy.lint.own_networks import list_warnings
from hafw.policy.lint.relevance import has_questions
from hafw.policy.lint.shadowed import shadowed_rules
from hafw.policy.lint.unmatchable import AddressIndex, unmatchable_conditions
from hafw.policy.schema.addresses import Entry
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.model import Log, Policy
from hafw.policy.schema.nat import Dnat, public_places, vips_on
from hafw.policy.schema.nptv6 import NeutralMapping
from hafw.policy.testing.traffic import SiteTraffic, distinct_gateways

WARNINGS_MAX = 20
YAML_CHARACTERS_MAX = 500_000
JSON_CHARACTERS_MAX = 20_000
"""The longest files that are parsed again for their line numbers. JSON needs the slow parser."""
_ENTRY = re.compile(r"(rules|marks|notrack|nat\.\w+)\.(\d+)\b")


def policy_warnings(
    policy: Policy, cluster: ClusterConfig, *, asks_kernel: bool = False
) -> list[str]:
    """Run all lint checks on a valid policy and return the first `WARNINGS_MAX` warnings."""
    return warning_texts(lint(policy, cluster, asks_kernel=asks_kernel))


def warning_texts(findings: Sequence[str | Gap]) -> list[str]:
    """Return the text of the first `WARNINGS_MAX` findings."""
    shown = [found.text if isinstance(found, Gap) else found for found in findings[:WARNINGS_MAX]]
    return [*shown, "there are more such warnings"] if findings[WARNINGS_MAX:] else shown


def gaps_by_id(findings: Iterable[str | Gap], entry_ids: Mapping[str, str]) -> dict[str, Gap]:
    """Return each gap by an id that does not change when its entries move."""
    gaps: dict[str, Gap] = {}
    for found in findings:
        if isinstance(found, Gap):
            gaps.setdefault(" ".join(entry_ids.get(path, path) for path in found.paths), found)
    return gaps


def lint(
    policy: Policy, cluster: ClusterConfig, *, asks_model: bool = True, asks_kernel: bool = False
) -> list[str | Gap]:
    """Run all lint checks on a valid policy, and return its warnings and gaps.

    Without `asks_model`, only the quick checks run, which is enough for a policy in force. With
    `asks_kernel`, a sandbox confirms the packets that the model finds, if it can be built.
    """
    traffic = SiteTraffic(policy.model_copy(update={"rules": []}), cluster)
    found = chain[str | Gap](
        list_warnings(policy, cluster),
        _control_characters(policy),
        (Gap((text,), text) for text in block_list_warnings(policy, cluster)),
        blocked_fetches(policy),
        forwards_at_mapped_vips(policy, cluster),
        forwards_at_several_vips(policy, cluster),
        untranslatable_segments(policy, cluster),
        _blocked_in_one_family(policy, traffic),
        file_warnings(policy, cluster),
        handoff_warnings(policy, cluster),
        reply_path_warnings(policy, cluster),
        cross_group_warnings(policy, cluster),
        shadowed_rules(policy, traffic),
        unmatchable_conditions(policy, cluster),
        hint_warnings(policy, cluster),
        uplink_warnings(policy, cluster),
        reserved_log_groups(policy, cluster),
    )
    findings = list(found)
    if not (asks_model and has_questions(policy, traffic)):
        return findings
    from hafw.policy.lint.questions import model_findings  # No daemon may import the model.

    findings += model_findings(policy, traffic, findings, asks_kernel=asks_kernel)
    return sorted(findings, key=lambda finding: not isinstance(finding, Gap))


def _control_characters(policy: Policy) -> Iterator[Gap]:
    """Yield a gap for each comment or log prefix with a control character or a line separator.

    The schema accepts these characters, because a stored policy may have them.
    """
    for section, items in policy.sections:
        for number, item in enumerate(items):
            prefix = getattr(getattr(item, "log", None), "prefix", None)
            for key, text in (("comment", getattr(item, "comment", None)), ("log.prefix", prefix)):
                if text and (found := re.search("[\x7f-\x9f\u2028\u2029]", text)):
                    code = f"U+{ord(found[0]):04X}"
                    problem = f"{section}.{number}.{key}: remove the control character {code}"
                    yield Gap((text,), problem)


def _blocked_in_one_family(policy: Policy, traffic: SiteTraffic) -> Iterator[Gap]:
    """Yield each gap of the list `blocked` once, for all kinds of gateways."""
    sites = distinct_gateways(policy, traffic.cluster)
    yield from dict.fromkeys(gap for site in sites for gap in bypassed_block_list(site, traffic))


def with_lines(document: Document, warnings: Iterable[str]) -> list[str]:
    """Add the line number to each warning that starts with the path of a rule."""
    is_json = document.text.lstrip().startswith("{")
    longest = JSON_CHARACTERS_MAX if is_json else YAML_CHARACTERS_MAX
    if not document.marks and len(document.text) > longest:
        return list(warnings)
    return [warning + _line_note(document, warning) for warning in warnings]


def _line_note(document: Document, warning: str) -> str:
    """Return the text that says where a warning's rule is, or "" if that is unknown."""
    if entry := _ENTRY.match(warning):
        with suppress(ConfigError):  # Some valid JSON is not valid YAML.
            if mark := document.mark((*entry[1].split("."), int(entry[2]))):
                return f" ({entry[0]} is on line {mark.line})"
    return ""


# ---- Warn of traffic that a policy accepts between places that have no group in common ----------
# Hosts send to the VIP on their own segment. A request then goes to the holder of one group, and
# its reply to the holder of the other. That works only while one gateway happens to hold both
# groups.


def cross_group_warnings(policy: Policy, cluster: ClusterConfig) -> Iterator[str]:
    """Yield one warning for each rule or port forward that accepts traffic between two groups."""
    groups = _groups_by_place(cluster)
    apart = {
        place: {other for other in groups if groups[other].isdisjoint(groups[place])}
        for place in groups
    }
    if not any(apart.values()):
        return
    index = AddressIndex(policy, cluster)

    def places(zones: Sequence[str], entries: Sequence[Entry] | None) -> set[str]:
        """Return the places of a group in these zones, where the addresses may be."""
        named = {place for zone in zones for place in policy.zones.get(zone, ())}
        found = {place for place in groups if "any" in zones or place in named}
        homes = {
            None if isinstance(entry, str) else index.segment(entry) for entry in entries or ()
        }
        return found & homes if homes and None not in homes else found

    def warn(path: str, sources: set[str], destinations: set[str]) -> Iterator[str]:
        """Yield a warning about the first pair of places without a common group, if any."""
        for source in sorted(sources):
            if crossed := apart[source] & destinations:
                ends = (
                    f"{place} (group {min(groups[place])})" for place in (source, min(crossed))
                )
                yield (
                    f"{path}: traffic from {' to '.join(ends)} goes unanswered while the groups "
                    "are ACTIVE on different gateways: put both into one group in cluster.yaml, "
                    "or leave this traffic out of the rule"
                )
                return

    for number, rule in enabled(policy.rules):
        sources = places(rule.from_, rule.source)
        destinations = places(rule.to, rule.destination)
        if rule.action == "accept":
            yield from warn(f"rules.{number}", sources, destinations)
        elif not (rule.is_narrowed or rule.source or rule.destination or rule.all_services):
            for source in sources:  # No later rule sees this traffic.
                apart[source] -= destinations
    for path, dnat in policy.nat.destinations:
        targets = (ip_network(target.address) for target in dnat.to)
        homes = {index.segment(target) for target in targets if not index.has_a_node(target)}
        yield from warn(path, groups.keys() & dnat.on, groups.keys() & homes)


def _groups_by_place(cluster: ClusterConfig) -> dict[str, set[str]]:
    """Return the groups that receive traffic on each segment or entry of `devices`, if any."""
    found = {
        name: {device.group}
        for name, device in cluster.devices.items()
        if device.group is not None
    }
    for name, group in cluster.groups.items():
        for segment in group.segments:
            found.setdefault(segment, set()).add(name)
    return found


def reserved_log_groups(policy: Policy, cluster: ClusterConfig) -> Iterator[str]:
    """Yield a warning for each use of an NFLOG group that hafw reads itself."""
    for group, reader in ((LOG_POINT_GROUP, "`hafwctl log`"), (HELD_LOG_GROUP, "hafw-syncd")):
        advice = f"NFLOG group {group} is that of {reader}; choose another"
        for number, rule in enabled(policy.rules):
            if isinstance(rule.log, Log) and rule.log.group == group:
                yield f"rules.{number}: {advice}"
        if cluster.accounting and group in cluster.accounting.log_groups:
            yield f"accounting.log_groups in cluster.yaml: {advice}"


# ---- Find port forwards that take their port on more VIPs than they can be meant for ------------
# A port forward without `vip` applies to all VIPs of its segments, and is tried before `netmap`.


def forwards_at_mapped_vips(policy: Policy, cluster: ClusterConfig) -> Iterator[Gap]:
    """Yield a gap for each port forward whose default VIPs include a mapped address."""
    maps = policy.nat.maps
    for path, forward in policy.nat.destinations if maps else ():
        if not isinstance(forward, Dnat) or forward.vip or forward.destination:
            continue
        families = {target.address.version for target in forward.to}
        vips = [vip for vip in vips_on(cluster, forward.on) if vip.version in families]
        mapped: dict[Ip, str] = {}
        for map_path, netmap in reversed(maps):
            if set(netmap.on) & set(forward.on):
                mapped.update({vip: map_path for vip in vips if vip in netmap.outside})
        # If all VIPs of a family are mapped, the port forward can only be meant for them.
        with_choice = {vip.version for vip in vips if vip not in mapped}
        if taken := [vip for vip in mapped if vip.version in with_choice]:
            others = ", ".join(f'"{vip}"' for vip in vips if vip not in taken)
            yield Gap(
                (path,),
                f"{path} also takes traffic for {taken[0]}, the outside address of "
                f"{mapped[taken[0]]}: add `vip: [{others}]` to {path}",
            )


def forwards_at_several_vips(policy: Policy, cluster: ClusterConfig) -> Iterator[Gap]:
    """Yield a gap for each port forward that leaves open which of a group's VIPs it is for.

    VIPs with a `netmap` are left to `forwards_at_mapped_vips`.
    """
    for path, forward in policy.nat.destinations:
        if not isinstance(forward, Dnat) or forward.vip or forward.destination:
            continue
        if vips := next(_choices(policy, cluster, forward), None):
            yield Gap(
                (path,),
                f"{path} opens its port on each of {first_few(vips)}: list the addresses that you "
                f'mean, such as `vip: ["{vips[0]}"]`',
            )


def _choices(policy: Policy, cluster: ClusterConfig, forward: Dnat) -> Iterator[list[Ip]]:
    """Yield each set of VIPs that a port forward takes in one group, segment and IP version."""
    families = sorted({target.address.version for target in forward.to})
    places = public_places(policy, cluster, forward)
    for group, segment, family in product(cluster.groups.values(), places, families):
        vips = [vip for vip in group.routable_vips.get(segment, ()) if vip.version == family]
        if len(vips) < 2:
            continue
        maps = [netmap for _, netmap in policy.nat.maps if segment in netmap.on]
        if not any(vip in netmap.outside for vip, netmap in product(vips, maps)):
            yield vips


# ---- Warn of segments whose hosts a checksum-neutral NPTv6 entry cannot translate ---------------


def untranslatable_segments(policy: Policy, cluster: ClusterConfig) -> Iterator[str]:
    """Yield a warning for each untranslatable network that no earlier entry maps."""
    maps = policy.nat.maps
    for number, (path, rule) in enumerate(maps):
        if not rule.checksum_neutral:
            continue
        mapping = NeutralMapping(rule.inside, rule.outside)
        for network, segment in _segments_by_network(cluster).items():
            first = network[0]
            if first not in rule.inside or mapping.translate(int(first)) is not None:
                continue
            unmapped = set(rule.on)
            for _, earlier in maps[:number]:
                if first in earlier.inside:
                    unmapped -= set(earlier.on)
            if unmapped:
                yield (
                    f"{path} refuses the hosts of {network} on {segment}, because RFC 6296 cannot "
                    "translate ffff: renumber that network, or map it in an earlier entry"
                )


def _segments_by_network(cluster: ClusterConfig) -> dict[Net, str]:
    """Return the segment of each network that cluster.yaml names."""
    found: dict[Net, str] = {}
    for node in cluster.nodes.values():
        for segment, networks in segment_networks(cluster, node).items():
            found |= dict.fromkeys(networks, segment)
    return found


# ---- Warnings about the parts of a policy that do not follow its `uplinks` ----------------------


def uplink_warnings(policy: Policy, cluster: ClusterConfig) -> Iterator[str]:
    """Yield warnings about checks without their uplink, and entries that use the main table."""
    for name, check in cluster.checks.items():
        if check.uplink and check.uplink not in policy.uplinks:
            yield f"uplinks: there is no {check.uplink}, so the check {name} cannot run"
    yield from _providers_without_uplink(policy, cluster)
    if len(policy.uplinks) < 2:
        return
    only_default = "so this works only for the uplink that has the system's default route"
    for number, item in enabled(policy.notrack):
        if _uplinks_in(policy, [*item.from_, *item.to]):
            yield f"notrack.{number}: untracked packets ignore `uplinks`, {only_default}"
    for number, rule in enabled(policy.rules):
        if rule.synproxy and _uplinks_in(policy, [*rule.from_, *rule.to]):
            yield f"rules.{number}: synproxy ignores `uplinks`, {only_default}"
        if "self" in rule.from_ and 0 < _uplinks_in(policy, rule.to) < len(policy.uplinks):
            yield (
                f"rules.{number}: for the gateway's own packets, `to` is the zone of the system's "
                "route, even if they leave by another uplink: name the zones of all uplinks"
            )


def _providers_without_uplink(policy: Policy, cluster: ClusterConfig) -> Iterator[str]:
    """Yield a warning for each provider that is no uplink, if the site has another way out."""
    places = {uplink.segment for uplink in policy.uplinks.values()}
    routes = [route for group in cluster.groups.values() for route in group.routes]
    has_own_route = any(route.is_default for route in (*cluster.routes, *routes))
    if len(places | cluster.providers.keys()) < 2 and not has_own_route:
        return
    for name in cluster.providers:
        if name not in places:
            yield (
                f"uplinks: replies to what arrives from the provider {name} may leave by another "
                f"line; add `{name}: {{}}` to `uplinks`"
            )


def _uplinks_in(policy: Policy, zones: Collection[str]) -> int:
    """Return how many uplinks are in these zones."""
    return sum(
        any(zone == "any" or uplink.segment in policy.zones.get(zone, ()) for zone in zones)
        for uplink in policy.uplinks.values()
    )
