"""Find what a new policy adds that would let more pass than it says. Shell.

That is a gap in its rules (`hafw.policy.lint.gap`), or a refreshed list that is still empty. What
the policy in force has too is never a reason to refuse, so that unrelated changes stay possible.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import closing
from itertools import islice
from pathlib import Path

from hafw.base.errors import ConfigError, RefusedError
from hafw.base.paths import NodePaths
from hafw.config.document import Document
from hafw.config.model import ClusterConfig
from hafw.kernel.nft.synproxy_probe import drops_ipv6
from hafw.ledger.cluster_text import config_if_valid, read_record
from hafw.ledger.files import SOURCES, PolicyStore
from hafw.ledger.revisions import running_policy
from hafw.lists.list_sources import ListSource
from hafw.lists.refreshes import RefreshRecord, StoredRefreshes
from hafw.policy.compiler.entry_ids import entry_ids
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.matches import rule_matches
from hafw.policy.lint.gap import Gap
from hafw.policy.lint.list_fetches import refreshed_list_uses
from hafw.policy.lint.own_networks import guarded_sources
from hafw.policy.lint.warnings import WARNINGS_MAX, gaps_by_id, lint, with_lines
from hafw.policy.reader import read_policy
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.model import Policy
from hafw.policy.sources import Sources, unpack


def all_findings(
    policy: Policy, cluster: ClusterConfig, *, asks_model: bool = True, asks_kernel: bool = True
) -> list[str | Gap]:
    """Return a policy's warnings and gaps, including those that depend on this kernel."""
    findings = lint(policy, cluster, asks_model=asks_model, asks_kernel=asks_kernel)
    return [*synproxy_gaps(policy, cluster), *findings]


def new_gaps(paths: NodePaths, cluster: ClusterConfig, gaps: Mapping[str, Gap]) -> tuple[str, ...]:
    """Return the texts of those gaps that the policy in force lacks, and that a host can use."""
    known: Mapping[str, Gap] = {}
    if gaps and (in_force := policy_in_force(paths, cluster)):
        policy, running = in_force
        known = gaps_by_id(all_findings(policy, running, asks_kernel=False), entry_ids(policy))
    new = (gap for key, gap in gaps.items() if key not in known)
    usable = (gap.text for gap in new if not _lack_ipv6(cluster, paths.node, gap.ipv4_hosts))
    return tuple(islice(usable, WARNINGS_MAX))


def _lack_ipv6(cluster: ClusterConfig, node: str, hosts: tuple[bytes, ...]) -> bool:
    """Return True if there are hosts, and all of them prove to have only IPv4 (ADR 0041)."""
    if not hosts:
        return False
    from hafw.kernel.neighbours.hosts import Neighbours  # Few policies need these modules.
    from sync.conntrack.table import LocalConntrackTable

    neighbours = Neighbours()
    with closing(LocalConntrackTable()) as table:
        neighbours.add(table.network())
    return neighbours.lack_ipv6(cluster, node, hosts)


def new_lists(
    paths: NodePaths, cluster: ClusterConfig, used: Mapping[str, ListSource]
) -> dict[str, ListSource]:
    """Return the `used` lists that were never fetched, unless the policy in force uses them."""
    records = (PolicyStore(paths).read(SOURCES, StoredRefreshes) or StoredRefreshes()).records
    unfetched = {}
    for name, source in used.items():
        record = records.get(name, RefreshRecord())
        if record.source != source.key or not record.at_ms:
            unfetched[name] = source
    if unfetched and (in_force := policy_in_force(paths, cluster)):
        for name in refreshed_list_uses(in_force[0]):
            unfetched.pop(name, None)
    return unfetched


def admit_locally(
    paths: NodePaths,
    cluster: ClusterConfig,
    gaps: Mapping[str, Gap],
    used: Mapping[str, ListSource],
) -> None:
    """Raise RefusedError for the new gaps and lists of a policy that one gateway loads alone."""
    reasons = list(new_gaps(paths, cluster, gaps))
    if used and running_policy(paths):  # No gateway can fetch before it has its first policy.
        reasons += [
            f"list {name} has not been fetched yet: apply the list first, and then its rules"
            for name in new_lists(paths, cluster, used)
        ]
    if reasons:
        raise RefusedError("\n".join(reasons))


def admit_file(paths: NodePaths, cluster: ClusterConfig, file: Path) -> None:
    """Do what `admit_locally` does for a policy that is not read yet. Raises HafwError."""
    source, policy = read_policy(file, cluster)
    gaps = located_gaps(source, all_findings(policy, cluster), entry_ids(policy))
    admit_locally(paths, cluster, gaps, used_lists(policy, cluster))


def located_gaps(
    source: Document, findings: Iterable[str | Gap], ids: Mapping[str, str]
) -> dict[str, Gap]:
    """Return each gap by its id, with its line in the file added to its text."""
    gaps = gaps_by_id(findings, ids)
    texts = with_lines(source, [gap.text for gap in gaps.values()])
    return {key: gaps[key]._replace(text=text) for key, text in zip(gaps, texts, strict=True)}


def used_lists(policy: Policy, cluster: ClusterConfig) -> dict[str, ListSource]:
    """Return the sources of the refreshed lists on which a policy depends."""
    sources = guarded_sources(policy, cluster)
    return {name: sources[name] for name in refreshed_list_uses(policy)}


def policy_in_force(
    paths: NodePaths, cluster: ClusterConfig
) -> tuple[Policy, ClusterConfig] | None:
    """Return the policy that a gateway runs or has stored, and the configuration that it fits."""
    record = read_record(paths)
    running = (config_if_valid(record.text) if record else None) or cluster
    if not (pack := running_policy(paths)):
        return None
    try:
        return packed_policy(pack, running), running
    except ConfigError:
        return None


def packed_policy(pack: bytes, cluster: ClusterConfig) -> Policy:
    """Return the policy in a pack. Raises ConfigError."""
    file = Path("policy.yaml")
    return read_policy(file, cluster, Sources(file, unpack(pack, str(file))))[1]


# ---- Find the `synproxy` rules whose IPv6 connections this kernel would drop --------------------


def synproxy_gaps(policy: Policy, cluster: ClusterConfig) -> list[Gap]:
    """Return a gap for each `synproxy` rule that would drop IPv6 connections on this kernel."""
    rules = {f"rules.{number}": rule for number, rule in enabled(policy.rules) if rule.synproxy}
    if not rules:
        return []
    site = GatewayView(policy, cluster, next(iter(cluster.groups.values())).order[0])
    if not _forwards_ipv6(site) or not drops_ipv6():
        return []
    text = (
        "synproxy drops IPv6 connections on this kernel unless the card verifies checksums: "
        "install a kernel with the fix a311a8981727, or give the rule an IPv4 `destination`"
    )
    return [
        Gap((path,), f"{path}: {text}")
        for path, rule in rules.items()
        if any(family != 4 for family, _ in rule_matches(site, rule))
    ]


def _forwards_ipv6(site: GatewayView) -> bool:
    """Return True if some group has an IPv6 VIP or network, or a prefix is delegated."""
    for group in site.cluster.groups.values():
        vips = [vip for vips in group.vips.values() for vip in vips]
        if any(address.version == 6 for address in (*vips, *group.networks)):
            return True
    return bool(site.delegated)
