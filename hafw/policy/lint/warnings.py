"""Collect the warnings and gaps that `hafwctl check` and an apply report. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain, product

from hafw.config.document import Document
from hafw.config.model import ClusterConfig
from hafw.errors import ConfigError
from hafw.policy.compiler.declared_block_list import block_list_warnings
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.hint_checks import hint_warnings
from hafw.policy.compiler.nat_coverage import reply_path_warnings
from hafw.policy.lint.blocked_forwards import blocked_port_forwards
from hafw.policy.lint.bypassed_hosts import bypassed_hosts
from hafw.policy.lint.cross_group import cross_group_warnings
from hafw.policy.lint.gap import Gap
from hafw.policy.lint.handoff import handoff_warnings
from hafw.policy.lint.list_fetches import blocked_fetches
from hafw.policy.lint.management_ports import exposed_management_ports
from hafw.policy.lint.mapped_vips import forwards_at_mapped_vips, forwards_at_several_vips
from hafw.policy.lint.nft_files import file_warnings
from hafw.policy.lint.nptv6 import untranslatable_segments
from hafw.policy.lint.open_forwards import diverted_services, missed_port_forwards
from hafw.policy.lint.own_networks import list_warnings
from hafw.policy.lint.partial_refusals import missed_families, missed_interfaces
from hafw.policy.lint.samples import RuleSampler, StepsExhaustedError
from hafw.policy.lint.shadowed import shadowed_rules
from hafw.policy.lint.unmatchable import unmatchable_conditions
from hafw.policy.lint.uplinks import uplink_warnings
from hafw.policy.schema.model import Policy

WARNINGS_MAX = 20
YAML_CHARACTERS_MAX = 500_000
JSON_CHARACTERS_MAX = 20_000
"""The longest files that are parsed again for their line numbers. JSON needs the slow parser."""
_ENTRY = re.compile(r"(rules|marks|notrack|nat\.\w+)\.(\d+)\b")


def policy_warnings(policy: Policy, cluster: ClusterConfig) -> list[str]:
    """Run all lint checks on a valid policy and return the first `WARNINGS_MAX` warnings."""
    return warning_texts(lint(policy, cluster))


def warning_texts(findings: Sequence[str | Gap]) -> list[str]:
    """Return the text of the first `WARNINGS_MAX` findings."""
    shown = [found.text if isinstance(found, Gap) else found for found in findings[:WARNINGS_MAX]]
    return [*shown, "there are more such warnings"] if findings[WARNINGS_MAX:] else shown


def gaps_by_id(findings: Iterable[str | Gap], entry_ids: Mapping[str, str]) -> dict[str, str]:
    """Return the text of each gap, by an id that does not change when its entries move."""
    gaps: dict[str, str] = {}
    for found in findings:
        if isinstance(found, Gap):
            gaps.setdefault(
                " ".join(entry_ids.get(path, path) for path in found.paths), found.text
            )
    return gaps


def lint(policy: Policy, cluster: ClusterConfig) -> list[str | Gap]:
    """Run all lint checks on a valid policy, and return its warnings and gaps."""
    found = chain[str | Gap](
        list_warnings(policy, cluster),
        block_list_warnings(policy, cluster),
        blocked_fetches(policy),
        blocked_port_forwards(policy, cluster),
        forwards_at_mapped_vips(policy, cluster),
        forwards_at_several_vips(policy, cluster),
        untranslatable_segments(policy, cluster),
        _sampled_gaps(policy, cluster),
        file_warnings(policy, cluster),
        handoff_warnings(policy, cluster),
        reply_path_warnings(policy, cluster),
        cross_group_warnings(policy, cluster),
        shadowed_rules(policy, cluster),
        unmatchable_conditions(policy, cluster),
        hint_warnings(policy, cluster),
        uplink_warnings(policy, cluster),
    )
    return list(found)


def _sampled_gaps(policy: Policy, cluster: ClusterConfig) -> Iterator[Gap]:
    """Run the checks that try sample packets, and yield each of their gaps once."""
    # Gateways with the same segments and groups would give the same warnings.
    sites: dict[tuple[frozenset[str], frozenset[str]], GatewayView] = {}
    for name in dict.fromkeys(group.order[0] for group in cluster.groups.values()):
        site = GatewayView(policy, cluster, name)
        sites.setdefault((frozenset(site.segments), frozenset(site.groups)), site)
    checks = (
        missed_port_forwards,
        diverted_services,
        missed_families,
        bypassed_hosts,
        missed_interfaces,
        exposed_management_ports,
    )
    seen = set()
    for site, check in product(sites.values(), checks):
        with suppress(StepsExhaustedError):
            for gap in check(RuleSampler(site)):
                if gap not in seen:
                    seen.add(gap)
                    yield gap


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
