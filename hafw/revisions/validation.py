"""Validate and summarize a cluster.yaml or a policy.yaml, as `hafwctl check` does.

The top-level keys decide which kind a file is. A cluster file is checked together with the policy
that it names, and a policy file with the cluster.yaml beside it, if there is one. Only `nft:`
conditions and the policy's tests involve the kernel, in separate namespaces
(`hafw.policy.loader.dry_run`, `hafw.policy.testing`). Nothing is changed.
"""

from __future__ import annotations

import os  # noqa: TID251 - a shell
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from ipaddress import IPv4Network, IPv6Network
from pathlib import Path
from typing import Literal

from hafw.base.errors import ConfigError, ConfigProblem, HafwError, StateError
from hafw.base.human import first_few
from hafw.config.attraction import attraction_method
from hafw.config.balance import balance_notes
from hafw.config.document import Document, locate, read_document
from hafw.config.load import validate_cluster
from hafw.config.model import ClusterConfig
from hafw.config.on_role_file import read_access_note, write_access_problem
from hafw.config.providers import ProviderConfig
from hafw.config.sections import GroupConfig
from hafw.config.vlan_entries import vlan_interfaces
from hafw.policy.compiler.compile import compile_policy, document_rules, policy_hash
from hafw.policy.compiler.nat_coverage import coverage_gaps
from hafw.policy.lint.gap import Gap
from hafw.policy.lint.warnings import lint, warning_texts, with_lines
from hafw.policy.loader.dry_run import try_nft_syntax
from hafw.policy.loader.time_zone import time_zone_warnings
from hafw.policy.reader import pack, policy_file, validate_policy
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.model import Policy
from hafw.policy.schema.places import bare_segments
from hafw.policy.sources import unpack

Kind = Literal["cluster", "policy", "unknown"]

_POLICY_KEYS = set(Policy.model_fields)
_CLUSTER_KEYS = {"name", "nodes", "groups", "devices", "lease", "sync", "cpus", "policy"}


@dataclass(slots=True)
class CheckReport:
    """The result of checking one configuration file.

    `facts` are (label, value) pairs that summarize a valid file. `notes` point out unusual
    settings, and `warnings` settings that are valid but probably harmful. `also` is the report on
    the policy that a cluster file names.
    """

    file: str
    kind: Kind
    problems: list[ConfigProblem] = field(default_factory=list)
    facts: list[tuple[str, str]] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    also: CheckReport | None = None
    untested: tuple[Document, Policy, ClusterConfig | None] | None = field(
        default=None, repr=False
    )
    """What is needed to run the policy's tests, until that has been tried."""

    @property
    def ok(self) -> bool:
        """Whether neither this file nor the policy that it names has a problem."""
        return not self.problems and (self.also is None or self.also.ok)

    @property
    def lines(self) -> list[str]:
        """One line, ``FILE:LINE: path: message``, for each problem of this file and of `also`."""
        own = str(ConfigError(self.file, self.problems)).splitlines() if self.problems else []
        return own + (self.also.lines if self.also else [])


def check_file(
    file: Path, cluster_file: Path | None = None, *, own_file: Path | None = None,
    is_whole: bool = False,
) -> CheckReport:  # fmt: skip
    """Check a cluster.yaml or a policy.yaml, and report its problems instead of raising them.

    A policy is checked against `cluster_file`, which must then be valid. The default is the
    cluster.yaml beside the policy, which may be missing. `own_file` and `is_whole` are for
    `SiteDirectory.require_usable`.
    """
    report = check_without_tests(file, cluster_file)
    if report.kind == "cluster" and not report.problems:
        _check_site(report, file, own_file, is_whole=is_whole)
    _run_tests(report.also or report)
    return report


def _check_site(report: CheckReport, file: Path, own_file: Path | None, *, is_whole: bool) -> None:
    """Read a cluster.yaml's directory as an apply would, and report why it would be refused."""
    document = read_document(file)
    cluster = validate_cluster(document)
    if not (cluster.services or is_whole):
        return
    from hafw.features.services.bundle import ServiceBundle  # These are slow to import.
    from hafw.revisions.site_directory import SiteDirectory

    names: Collection[str] = ()
    try:
        names = unpack(pack(policy_file(file, cluster))).keys()
    except ConfigError:
        is_whole = False  # The policy's own report says why its files are not known.
    site = SiteDirectory(file, cluster, names)
    is_own = False
    try:
        site.require_usable(own_file, is_whole=is_whole)
        is_own = not site.has_services()
        site.read_bundle(ServiceBundle(), needs_secrets=False)
    except StateError as error:
        if is_own and os.geteuid() != 0:  # An apply runs as root, who may read more.
            report.warnings.append(f"an apply may refuse the services' files: {error}")
        else:
            report.problems.append(locate(document, ("services",), str(error), None))


def _run_tests(report: CheckReport) -> None:
    """Run the tests of a valid policy, and add the result to its report."""
    if report.untested is None:
        return
    from hafw.policy.testing.run import FailedTestsError, run_tests  # It is slow to import.

    document, policy, cluster = report.untested
    report.untested = None
    if cluster is None:
        report.notes.append("the tests were NOT run: they need a valid cluster.yaml")
        return
    try:
        passed = run_tests(document, policy, cluster)
    except FailedTestsError as error:
        report.problems += error.problems
    except HafwError as error:
        report.notes.append(f"some tests were NOT run: {error}")
    else:
        report.facts.append(("tests", passed.summary))
        report.notes += passed.notes


def check_without_tests(file: Path, cluster_file: Path | None = None) -> CheckReport:
    """Check a file as `check_file` does, but do not run the policy's tests."""
    try:
        document = read_document(file)
    except ConfigError as error:
        return CheckReport(str(file), "unknown", error.problems)
    kind = _kind(document)
    try:
        if kind == "cluster":
            return _check_cluster(file, document)
        if kind == "policy":
            if cluster_file is not None:
                return _check_policy_for(file, document, cluster_file)
            return _check_policy(
                file, document, *_load_optional_cluster(file.parent / "cluster.yaml")
            )
    except ConfigError as error:
        return CheckReport(error.file, kind, error.problems)
    message = "is neither a cluster nor a policy"
    hint = "a cluster has name, nodes and groups; a policy has zones, rules and nat"
    return CheckReport(str(file), kind, [ConfigProblem("", message, hint=hint)])


def _kind(document: Document) -> Kind:
    """Decide from its top-level keys whether a document is a cluster file or a policy."""
    keys = set(document.value)
    cluster = len(keys & _CLUSTER_KEYS)
    policy = len(keys & _POLICY_KEYS)
    if cluster == policy:
        return "unknown"
    return "cluster" if cluster > policy else "policy"


def _check_cluster(file: Path, document: Document) -> CheckReport:
    """Check a cluster.yaml, its permissions and the policy that it names. Raises ConfigError."""
    cluster = validate_cluster(document)
    report = CheckReport(str(file), "cluster", facts=_cluster_facts(cluster))
    report.warnings += [*document.warnings, *_cluster_warnings(cluster), *_non_host_vips(cluster)]
    report.notes += _cluster_notes(cluster)
    # This is only a warning, because the file may be a working copy that no hafwd reads.
    if problem := write_access_problem(file, cluster):
        report.warnings.append(f"hafwd would refuse this file: {problem}")
    if note := read_access_note(file, cluster):
        report.notes.append(note)
    named = policy_file(file, cluster)
    if named.exists():
        report.also = _check_named_policy(named, file)
    else:
        report.notes.append(f"the policy it names, {named}, does not exist here")
    return report


def _check_named_policy(file: Path, cluster_file: Path) -> CheckReport:
    """Check the policy that a cluster.yaml names, and report its problems instead of raising."""
    try:
        return _check_policy(file, read_document(file), *_load_optional_cluster(cluster_file))
    except ConfigError as error:
        return CheckReport(error.file, "policy", error.problems)


def _cluster_facts(cluster: ClusterConfig) -> list[tuple[str, str]]:
    """Summarize a cluster's nodes, voters, timers, groups and devices as (label, value) pairs."""
    voters = cluster.voters
    lease = "self-tuning" if cluster.tunes_lease else f"{cluster.lease.base_ms} ms"
    facts = [
        ("cluster", cluster.name),
        ("nodes", ", ".join(f"{n} ({c.role}, id {c.id})" for n, c in cluster.nodes.items())),
        (
            "voters at the first start",
            f"{len(voters.members)}, majority {voters.majority}, hash {voters.hash} (later: "
            "hafwctl cluster members)",
        ),
        ("quorum", cluster.quorum),
        ("timers", f"{cluster.lease.heartbeat_ms} ms heartbeat, {lease} lease"),
    ]
    for name, group in cluster.groups.items():
        vips = "; ".join(
            f"{segment} {first_few(vips) if vips else 'no VIP'}"
            for segment, vips in group.vips.items()
        )
        summary = attraction_method(cluster, name).summary()
        facts.append((f"group {name}", f"{summary}, {' > '.join(group.order)}: {vips}"))
        if group.is_balanced:
            total = sum(map(group.weight, group.order))
            shares = ", ".join(f"{node} {group.weight(node) / total:.0%}" for node in group.order)
            after = f"after {group.handoff_packets} packets"
            facts.append((f"balance of {name}", f"{shares}, {after}"))
    facts += [(f"VLAN {name}", _vlan_summary(cluster, name)) for name in cluster.vlans]
    for name, provider in cluster.providers.items():
        facts.append((f"provider {name}", _provider_summary(provider, cluster.line_mac(name))))
    devices = [
        f"{name} ({config.device}{f', group {config.group}' if config.group else ''})"
        for name, config in cluster.devices.items()
        if name not in cluster.providers
    ]
    if devices:
        facts.append(("devices", first_few(devices)))
    return facts


def _vlan_summary(cluster: ClusterConfig, name: str) -> str:
    """Describe a VLAN with each gateway's port and addresses, which its entry only implies."""
    parts = [f"ID {cluster.vlans[name].id}"]
    for node in cluster.nodes:
        if vlan := vlan_interfaces(cluster, node).get(name):
            addresses = ", ".join(map(str, vlan.addresses))
            parts.append(f"{node} on the interface {vlan.parent} with {addresses}")
    return "; ".join(parts)


def _provider_summary(provider: ProviderConfig, mac: str) -> str:
    """Describe a provider's line in a few words."""
    kinds = {"dhcp": "DHCP", "pppoe": "PPPoE", "fixed": f"{provider.address} by {provider.router}"}
    summary = f"{kinds[provider.kind]} on {provider.segment}, MAC {mac}"
    if provider.delegate:
        summary += f", IPv6 for {first_few(list(provider.delegate))}"
    return summary


def _cluster_warnings(cluster: ClusterConfig) -> list[str]:
    """Warn if the cluster has too few voters for a safe failover."""
    nodes = cluster.voters.members
    if len(nodes) == 1:
        return [
            "one voter: no other node can take over; add a gateway and, once it has joined, a "
            "witness"
        ]
    if cluster.quorum == "two-node" and not cluster.has_segment_heartbeats:
        return [
            "two nodes without a witness, and no segment carries heartbeats: if the links between "
            "them are cut, both forward (split brain); a witness prevents that"
        ]
    if cluster.quorum == "two-node":
        return [
            "two nodes without a witness: if all links and segments between them are cut, both "
            "forward; a witness prevents that"
        ]
    if len(nodes) == 2:
        return [
            "two voters: the loss of either leaves no majority; add a witness (quorum: two-node "
            "lets one continue alone, with weaker guarantees)"
        ]
    return []


def _cluster_notes(cluster: ClusterConfig) -> list[str]:
    """List settings that are valid but unusual, such as a node with a single link."""
    notes = []
    for name, group in cluster.groups.items():
        if len(group.order) == 1:
            notes.append(f"group {name} has one candidate: no other node can take over")
        if group.weights and not group.is_balanced:
            notes.append(f"group {name}: weights do nothing without balance: syn-owner")
        notes += balance_notes(cluster, name)
        notes += _off_network_vips(cluster, name, group)
    for name, node in cluster.nodes.items():
        if len(node.links) == 1:
            notes.append(
                f"node {name} has one link: if it fails, the node is cut off from its peers"
            )
        elif len({link.device for link in node.links.values()}) == 1:
            notes.append(f"the links of node {name} share one interface, so they fail together")
    if len(cluster.nodes) > 2 and not cluster.has_segment_heartbeats:
        notes.append(
            "no segment carries heartbeats: a gateway stops forwarding when its links no longer "
            "reach a majority of the nodes"
        )
    return [*notes, *_routed_notes(cluster)]


def _routed_notes(cluster: ClusterConfig) -> Iterator[str]:
    """Yield notes on routed segments and VIPs to which no traffic may come."""
    for segment in cluster.routed.segments:
        if all(segment not in group.vips for group in cluster.groups.values()):
            yield f"no group forwards from {segment}: add `{segment}: []` to a group's vips"
    announced = [prefix for name in cluster.groups for _, prefix in cluster.announced_by(name)]
    if cluster.routed.daemon and not announced:
        yield "routed.daemon does nothing, because no group has `announce`"
    for name, group in cluster.groups.items():
        for segment in cluster.routed_segments_of(group):
            prefixes = [prefix for place, prefix in cluster.announced_by(name) if place == segment]
            stood_for = [
                entry.vip for entry in cluster.nodes[group.order[0]].segments[segment].stands_for
            ]
            for vip in group.vips[segment]:
                if prefixes and not any(vip in prefix for prefix in prefixes):
                    yield f"group {name}: VIP {vip} is in no prefix of announce.{segment}"
                if group.aws and vip in stood_for and vip not in group.aws.elastic_ips:
                    yield f"group {name}: {vip} is not in aws.elastic_ips, so it never moves"


def _segment_networks(cluster: ClusterConfig, segment: str) -> set[IPv4Network | IPv6Network]:
    """Return the networks in which the gateways have addresses on a segment."""
    return {
        address.network
        for node in cluster.nodes.values()
        if segment in node.segments
        for address in node.segments[segment].addresses
    }


def _non_host_vips(cluster: ClusterConfig) -> Iterator[str]:
    """Yield warnings about IPv4 VIPs that are the first or last address of their network."""
    for name, group in cluster.groups.items():
        for segment, vips in group.routable_vips.items():
            for network in sorted(_segment_networks(cluster, segment), key=str):
                if network.version == 6 or network.num_addresses <= 2:  # RFC 3021
                    continue
                ends = {"network": network.network_address, "broadcast": network.broadcast_address}
                for kind, address in ends.items():
                    if address in vips:
                        yield (
                            f"group {name}: VIP {address} is the {kind} address of {network} on "
                            f"segment {segment}, so hosts may not accept it as their router: "
                            "choose a host address"
                        )


def _off_network_vips(cluster: ClusterConfig, name: str, group: GroupConfig) -> Iterator[str]:
    """Yield notes on a group's VIPs that lie outside the networks of their segment.

    Such a VIP is valid, because it may be routed to the segment, but it is usually a typo.
    """
    for segment, vips in group.routable_vips.items():
        if segment in cluster.routed.segments:
            continue
        networks = _segment_networks(cluster, segment)
        for family in (4, 6):
            outside = [
                vip
                for vip in vips
                if vip.version == family and not any(vip in network for network in networks)
            ]
            if outside:
                known = ", ".join(sorted(str(n) for n in networks if n.version == family))
                is_in = "VIP {} is in" if len(outside) == 1 else "VIPs {} are in"
                yield (
                    f"group {name}: {is_in.format(first_few(outside, 4))} no network of segment "
                    f"{segment} ({known or f'it has no IPv{family} network'}): hosts there reach "
                    f"{'it' if len(outside) == 1 else 'them'} by a route only"
                )


def _check_policy_for(file: Path, document: Document, cluster_file: Path) -> CheckReport:
    """Check a policy against an explicitly named cluster.yaml, which must itself be valid."""
    try:
        cluster = validate_cluster(read_document(cluster_file))
    except ConfigError as error:
        return CheckReport(str(cluster_file), "cluster", error.problems)
    return _check_policy(file, document, cluster, [])


def _check_policy(
    file: Path, document: Document, cluster: ClusterConfig | None, notes: list[str]
) -> CheckReport:
    """Validate a policy and, if `cluster` is given, compile and lint it. Raises ConfigError."""
    policy = validate_policy(document, cluster)
    report = CheckReport(str(file), "policy", facts=_policy_facts(policy, cluster), notes=notes)
    if cluster is not None:
        for name, node in cluster.nodes.items():
            if node.role == "gateway":
                rules = document_rules(compile_policy(policy, cluster, name))
                report.facts.append((f"compiled for {name}", f"{rules} nft rules"))
        zoned = {place for places in policy.zones.values() for place in places}
        zoned.update(bare_segments(cluster))
        places = {name: "segment" for node in cluster.nodes.values() for name in node.segments}
        places |= dict.fromkeys(cluster.devices, "device")
        places |= dict.fromkeys(cluster.providers, "provider")
        report.notes += [
            f"{kind} {name} is in no zone: only rules with `any` match it"
            for name, kind in places.items()
            if name not in zoned
        ]
        report.warnings += with_lines(document, document.warnings)
        findings = lint(policy, cluster, asks_kernel=True)
        report.warnings += with_lines(document, warning_texts(findings))
        report.notes += _refusal_notes(findings)
        report.warnings += with_lines(document, time_zone_warnings(policy, "each gateway"))
        if (obstacles := try_nft_syntax(document, policy, cluster)) is not None:
            report.warnings += obstacles.warnings(cluster)
        else:
            report.notes.append(
                "the parts in nft syntax were not tested: run this as root on a gateway"
            )
        report.notes += coverage_gaps(policy, cluster)
    report.notes += _policy_notes(policy)
    if policy.tests:
        report.untested = document, policy, cluster
    return report


def _refusal_notes(findings: Iterable[str | Gap]) -> list[str]:
    """Return a note if an apply would refuse some findings, unless they are in force."""
    count = sum(isinstance(found, Gap) for found in findings)
    if not count:
        return []
    return [f"an apply refuses {count} of the warnings, unless the policy in force has them too"]


def _load_optional_cluster(file: Path) -> tuple[ClusterConfig | None, list[str]]:
    """Load a cluster.yaml, or return None and a note if it is missing or invalid."""
    if not file.exists():
        return None, [f"no {file}: segments and VIPs were not checked"]
    try:
        return validate_cluster(read_document(file)), []
    except ConfigError as error:
        count = len(error.problems)
        return None, [f"{file} has {count} problems: segments and VIPs were not checked"]


def _policy_facts(policy: Policy, cluster: ClusterConfig | None) -> list[tuple[str, str]]:
    """Summarize a policy's zones, rules, NAT, helpers and hash as (label, value) pairs."""
    nat = policy.nat
    zones = ", ".join(f"{name} ({', '.join(s)})" for name, s in policy.zones.items())
    translations = f"{len(nat.snat)} snat, {len(nat.masquerade)} masquerade, {len(nat.dnat)} dnat"
    translations += f", {len(nat.maps)} netmap" if nat.maps else ""
    disabled = [
        f"{path}.{number}"
        for path, items in policy.sections
        for number, item in enumerate(items)
        if item.disabled
    ]
    return [
        ("zones", zones),
        ("rules", str(len(policy.rules))),
        ("translations", translations),
        *([("disabled", first_few(disabled))] if disabled else []),
        ("helpers", ", ".join(policy.helpers) or "none"),
        ("hash", policy_hash(policy, cluster)),
    ]


def forwards_nothing(policy: Policy) -> bool:
    """Return True if the policy accepts only traffic to the gateways themselves."""
    rules = policy.enabled_rules
    accepts = (rule for rule in rules if rule.action == "accept")
    others = [*enabled(policy.nat.dnat), *enabled(policy.notrack)]
    by_others = others or any(rule.jump for rule in rules)
    return not by_others and all(set(rule.to) == {"self"} for rule in accepts)


def _policy_notes(policy: Policy) -> list[str]:
    """Return notes if the policy forwards nothing or does not allow ssh to the nodes."""
    notes = []
    if forwards_nothing(policy):
        notes.append("nothing is forwarded: no rule leads from one segment to another")
    to_self = [r for r in policy.enabled_rules if "self" in r.to and r.action == "accept"]
    ssh = any(
        rule.all_services is None
        or "ssh" in rule.all_services
        or any(low <= 22 <= high for low, high in rule.tcp or ())
        for rule in to_self
    )
    if not ssh and not policy.ssh_from:
        notes.append("neither ssh_from nor a rule to self lets ssh reach the nodes")
    return notes
