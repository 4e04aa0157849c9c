"""Warn of rules in nft files that work on a single router but not in a cluster. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator
from fnmatch import fnmatchcase
from itertools import product

from hafw.config.model import ClusterConfig
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.model import Policy
from hafw.policy.schema.nft_text import Line

NO_VIP = "where there is no VIP"
"""The comment that marks a deliberate `masquerade` after the rules for all segments with a VIP."""


def file_warnings(policy: Policy, cluster: ClusterConfig) -> Iterator[str]:
    """Yield warnings about the policy's nft files, such as `masquerade`, wrong interface names and
    unused chains.
    """
    files = policy.nft_text
    site = GatewayView(policy, cluster, next(iter(cluster.groups.values())).order[0])
    segments = "|".join(("any", *policy.zones, *site.segments)).replace("-", "_")
    kinds = {
        rf"\biifname[\s!={{]*\$(?:{segments})_out\b": "forwarded packets arrive on other "
        "interfaces than they leave on; write $..._in",
        r"\bct\s+mark\s+(?:[!=]=\s*|eq\s+|ne\s+|v?map\s*)?[\d{$@]": "hafw's bits are in the ct "
        "mark, too; compare ct mark & 0xffff",
    }
    for line in files.lines if files.says("masquerade") else ():
        if _masquerades_on_a_segment(line, cluster):
            yield (
                f"{line.file}:{line.number}: masquerade takes the device's own address, which is "
                "lost in a failover; on a segment write snat ip to $SEGMENT_vip4"
            )
            break
    for pattern, words in kinds.items():
        if found := files.find(pattern):
            yield f"{found[0].file}:{found[0].number}: {words}"
    uncommented = [(line, line.text.partition("#")[0]) for line in files.lines]
    links = [link.device for link in site.node.links.values()]
    known = ["lo", *links, *site.incoming("any")]
    for line, words in uncommented:
        for name in re.findall(r'\b[io]ifname\s+(?:!=\s*)?"([^"*]+)"', words):
            if not any(fnmatchcase(name, device) for device in known):
                known.append(name)
                yield f"{line.file}:{line.number}: cluster.yaml gives {site.name} no device {name}"
    yield from _unused_chains(policy)
    yield from _missed_live_sets(policy)
    for segment in filter(site.virtual_devices, site.segments):
        device = site.device(segment)
        virtual = site.virtual_devices(segment)[0]
        defined = re.compile(rf"define\s+(\w+)\s*=(?!.*{virtual}).*\b{re.escape(device)}\b")
        names = [
            re.escape(device),
            *(m[1] for _, words in uncommented if (m := defined.search(words))),
        ]
        incoming = re.compile(
            rf'\biif(?:name)?\s+(?:!=\s*|vmap\s*)?(?:{{[^}}]*)?["$]?\b(?:{"|".join(names)})(?![\w.])'
        )
        remedy = f"write iifname ${segment}_in"
        if device in site.shared_interfaces:
            remedy = "call your chain from a rule with `jump`"
        for line, words in uncommented:
            if incoming.search(words) and virtual not in words:
                yield (
                    f"{line.file}:{line.number}: forwarded traffic and traffic to a VIP comes in "
                    f"by {virtual}, not {device}; {remedy}"
                )
                break


def daylight_saving_warnings(policy: Policy, node: str) -> Iterator[str]:
    """Yield a warning if the policy matches the time of day, for a node with daylight saving time.

    The kernel compares UTC. nft converts the times once, with the offset at that moment.
    """
    if place := find_in_nft_syntax(policy, r"\bmeta\W+(?:key\W+)?hour\b"):
        yield (
            f"{place}: meta hour does not follow daylight saving time, so the period shifts when "
            f"the clocks change: give the rule `hours` instead, or set the time zone of {node} to "
            "UTC, and write the times in UTC"
        )


def weekday_warnings(policy: Policy, node: str) -> Iterator[str]:
    """Yield a warning if the policy matches the day of the week, for a node outside UTC."""
    pattern = r"\bmeta\W+(?:key\W+)?day\b|(?<![\w/-])day\W+(?i:mon|tue|wed|thu|fri|sat|sun)"
    if place := find_in_nft_syntax(policy, pattern):
        yield (
            f"{place}: meta day changes at midnight UTC, not at local midnight: give the rule "
            f"`days` instead, or set the time zone of {node} to UTC, and write the days and times "
            "in UTC"
        )


def find_in_nft_syntax(policy: Policy, pattern: str) -> str | None:
    """Return the place of the first `nft` condition or line of an nft file that has a pattern."""
    for number, rule in enabled(policy.rules):
        if rule.nft and re.search(pattern, str(rule.nft)):
            return f"rules.{number}.nft"
    found = policy.nft_text.find(pattern)
    return f"{found[0].file}:{found[0].number}" if found else None


def _masquerades_on_a_segment(line: Line, cluster: ClusterConfig) -> bool:
    """Return True if a line may masquerade on a segment, where it should use SNAT to the VIP.

    A tunnel or bridge from `devices` has no VIP, so masquerading there is fine.
    """
    if not re.search(r"\bmasquerade\b", line.code) or f'comment "{NO_VIP}"' in line.text:
        return False
    ways = re.findall(r"\boifname\s+(\{[^}]*\}|[^\s!]+)", line.text.partition("#")[0])
    devices = {f"${name.replace('-', '_')}_out" for name in cluster.devices}
    devices |= {entry.device for entry in cluster.devices.values()}
    return not any({*re.findall(r'[^\s{},"]+', way)} <= devices for way in ways)


def _missed_live_sets(policy: Policy) -> Iterator[str]:
    """Yield a warning for each live list of which the nft files use only the fixed entries."""
    files = policy.nft_text
    for name, family in product(policy.live_lists, (4, 6)):
        suffix = f"{name}_{family}"
        found = files.find(rf"@list_{re.escape(suffix)}\b")
        if found and f"@live_{suffix}" not in files.code:
            yield (
                f"{found[0].file}:{found[0].number}: @list_{suffix} has only the fixed entries of "
                f"{name}; those from a URL, a host name or hafwctl set are in @live_{suffix}"
            )


def _unused_chains(policy: Policy) -> Iterator[str]:
    """Yield a warning for each non-empty chain in the nft files that has no hook and is never
    jumped to.
    """
    files = policy.nft_text
    called = {*re.findall(r"\b(?:jump|goto)\s+([\w./-]+)", files.code)}
    called |= {rule.jump for rule in policy.rules} if files.lines else set()
    for found in re.finditer(r"\bchain\s+([\w./-]+)\s*{([^{}]*)", files.code):
        if found[1] not in called and found[2].strip() and "hook" not in found[2].split():
            line = files.lines[files.code.count("\n", 0, found.start())]
            yield f"{line.file}:{line.number}: chain {found[1]} has no hook and no jump to it"
        called.add(found[1])
