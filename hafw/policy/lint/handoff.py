"""Find rules in nft files that would treat a flow differently on its owner and the director. Pure.

An owner receives packets with other MAC addresses, and on the segment's physical interface instead
of the virtual MAC interface. It never sees a first packet, so only rules that later packets reach
matter. The rules of policy.yaml, and the chains they jump to, see only first packets.

A doubtful rule is reported.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import PurePath

from hafw.config.model import ClusterConfig
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.lint.nft_chains import NftChains
from hafw.policy.schema.model import Policy
from hafw.policy.schema.nft_text import Line

_OPERAND = r'\s+(?:(?:!=|==|eq|ne)\s*)?(?:\{[^}]*\}|"[^"]*"|[$@]?[\w.*/-]+)'
_MAC = re.compile(r"\bether\s+[sd]addr\b(?!\s+set\b)|@ll\s*,")
_NAMES_DEVICE = re.compile(r"(?<![\w$@.-])iif(?:name)?\b")
_OTHER_DEVICE_FACT = re.compile(r"\b(?:iifgroup|iifkind)\b|\bfib\s+(?:\w+\s*\.\s*)*iif\b")
_COUNTS = re.compile(
    r"\blimit\s+(?:rate|name)\b|\bquota\b|\bct\s+(?:original\s+|reply\s+)?(?:bytes|packets|avgpkt)\b"
)
_PER_GATEWAY = re.compile(r"#.*\bper[ -]gateway\b", re.IGNORECASE)
_COUNT_REASON = "counts traffic for the whole cluster"
_MAC_REASON = "matches MAC addresses"
_DEVICE_REASON = "tells a virtual MAC device from its segment's device"
_REMEDIES = {
    _DEVICE_REASON: ", or write iifname $SEGMENT_in",
    _COUNT_REASON: ", or let each gateway count for itself with the comment # per gateway",
}


def _device_variables(site: GatewayView) -> dict[str, list[str]]:
    """Return the devices of hafw's own variables, as `hafw.policy.nft_files.variables` defines
    them."""
    found = {}
    for place in site.zone_places("any"):
        found[f"${place}_in"] = [site.egress_device(place), *site.virtual_devices(place)]
        found[f"${place}_out"] = [site.egress_device(place)]
    for zone in ("any", *site.policy.zones):
        found[f"${zone}_in"] = list(site.incoming(zone))
        found[f"${zone}_out"] = list(site.outgoing(zone))
    return {name.replace("-", "_"): devices for name, devices in found.items()}


def _counts(text: str) -> bool:
    """Return True if a rule has a limit or a quota, other than for logging or an ICMP type."""
    return bool(_COUNTS.search(text)) and not re.search(r"\blog\b|\bicmp(?:v6)?\s+type\b", text)


def _differences(
    files: NftChains, site: GatewayView, group_name: str
) -> Iterator[tuple[Line, str]]:
    """Yield the rules whose result for a later packet depends on which gateway forwards it."""
    variables = _device_variables(site)
    pairs = [
        (interface.name, interface.parent)
        for interface in site.group_interfaces
        if interface.group == group_name
    ]
    for line, text in files.later_packets():
        if _MAC.search(text):
            yield line, _MAC_REASON
        elif _counts(text) and not _PER_GATEWAY.search(line.text):
            yield line, _COUNT_REASON
        elif _OTHER_DEVICE_FACT.search(text):
            yield line, _DEVICE_REASON
        elif (hook := re.search(r"\bhook\s+ingress\b", text)) or _NAMES_DEVICE.search(text):
            incoming = files.expanded(re.sub(rf"(?<!\. )\boif(?:name)?{_OPERAND}", "", text))
            names = [
                name
                for word in re.findall(r"\$?[\w.*/-]+", incoming)
                for name in variables.get(word, [word])
            ]
            for pair in pairs:
                virtual, own = (any(fnmatchcase(device, n) for n in names) for device in pair)
                # The director passes every packet through the ingress hook of its own device.
                if virtual != own and not (hook and own):
                    yield line, _DEVICE_REASON
                    break


def _blocking_rules(policy: Policy, cluster: ClusterConfig) -> dict[str, tuple[Line, str]]:
    """Return, per balanced group, the first nft file rule that prevents hand-off, and the
    reason.
    """
    balanced = {name: group for name, group in cluster.groups.items() if group.is_balanced}
    if not balanced or not policy.nft_text.lines:
        return {}
    files = NftChains(policy.nft_text)
    found = {}
    for name, group in balanced.items():
        sites = (GatewayView(policy, cluster, node) for node in group.order)
        if first := next((d for site in sites for d in _differences(files, site, name)), None):
            found[name] = first
    return found


def handoff_blockers(policy: Policy, cluster: ClusterConfig) -> dict[str, str]:
    """Return the balanced groups whose flows must all stay on the director, with the reason."""
    return {
        group: f"{PurePath(line.file).name}:{line.number} {reason}"
        for group, (line, reason) in _blocking_rules(policy, cluster).items()
    }


def handoff_warnings(policy: Policy, cluster: ClusterConfig) -> Iterator[str]:
    """Yield warnings about nft file rules that prevent hand-off."""
    for group, (line, reason) in _blocking_rules(policy, cluster).items():
        remedy = _REMEDIES.get(reason, "")
        yield (
            f"{line.file}:{line.number}: this rule {reason}, which an owner cannot do, so all "
            f"flows of group {group} stay on the director; add ct state new{remedy}"
        )
