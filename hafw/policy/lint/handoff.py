"""Find rules in nft files that would treat a flow differently on its owner and the director. Pure.

An owner receives packets with other MAC addresses, and on the segment's physical interface instead
of the virtual MAC interface. It never sees a first packet, so only rules that later packets reach
matter. The rules of policy.yaml, and the chains they jump to, see only first packets.

A doubtful rule is reported.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import PurePath
from typing import NamedTuple

from hafw.config.model import ClusterConfig
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.schema.model import Policy
from hafw.policy.schema.nft_text import Line, NftText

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
_NAME = r"[\w./-]+"
_TOKEN = re.compile(r'"[^"]*"|#.*|\\$|[{};]|[^"#{};\\]+|.')
_BLOCK = re.compile(
    rf"(?:(?:add|create)\s+)?(table|chain|set|map)\s+((?:{_NAME}\s+)*)({_NAME})\s*$"
)
_COMMAND = re.compile(
    rf"(?:(?:add|create|insert)\s+)?(rule|element)\s+((?:ip6?|inet|arp|bridge|netdev)\s+)?"
    rf"({_NAME})\s+({_NAME})(.*)"
)
_STATES = r"\bct\s+state\s+(?:==\s*)?\{?\s*(\w+(?:\s*[,|]\s*\w+)*)\s*\}?"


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


# ---- A rough parse of a policy's nft files, to find the rules that established flows meet -------
# It reads the text, so that `hafwctl check` needs no kernel.


class _Statement(NamedTuple):
    """A rule or a declaration, on one line and without comments."""

    line: Line
    text: str


class NftChains:
    """A rough parse of the nft files, with statements grouped by their chain or set."""

    def __init__(self, files: NftText) -> None:
        self.chains: defaultdict[tuple[str, str, str], list[_Statement]] = defaultdict(list)
        """The statements of each chain, keyed by family, table and chain name."""
        self.values: defaultdict[str, str] = defaultdict(str)
        """The text of each ``$variable`` and ``@set``."""
        self._blocks: list[tuple[str, ...]] = []
        text = ""
        depth = 0
        first = None
        for line in files.lines:
            tokens = [token for token in _TOKEN.findall(line.text) if token[0] != "#"]
            for token in [*tokens[:-1], " "] if tokens[-1:] == ["\\"] else [*tokens, ";"]:
                first = first if first and text.strip() else line
                if token == "{" and not depth and (block := _BLOCK.match(text.strip())):
                    self._blocks.append((block[1], *block[2].split(), block[3]))
                    text = ""
                elif token in (";", "}") and not depth:
                    self._add(_Statement(first, text.strip()))
                    text = ""
                    del self._blocks[len(self._blocks) - (token == "}") :]
                else:
                    depth += (token == "{") - (token == "}")
                    text += " " if token == ";" else token

    def _add(self, statement: _Statement) -> None:
        """Record a statement under the variable, set or chain that it belongs to."""
        text = re.sub(r'\b(?:comment|prefix)\s+"[^"]*"', "", statement.text)
        kind = self._blocks[-1][0] if self._blocks else ""
        if defined := re.match(rf"(?:re)?define\s+({_NAME})\s*=(.*)", text):
            self.values[f"${defined[1]}"] += f" {defined[2]}"
        elif kind in ("set", "map"):
            elements = f" {text}" if text.startswith("elements") else ""
            self.values[f"@{self._blocks[-1][-1]}"] += elements
        elif kind == "chain":
            family, table, chain = ["ip", "", *(n for b in self._blocks for n in b[1:])][-3:]
            self.chains[family or "ip", table, chain].append(statement._replace(text=text))
        elif not kind and (command := _COMMAND.match(text)):
            what, family, table, name, rest = command.groups("ip")
            if what == "element":
                self.values[f"@{name}"] += f" {rest}"
            else:
                # An inserted rule goes before the others, so none of them can shield it.
                rules = self.chains[family.strip(), table, name]
                position = 0 if text.startswith("insert") else len(rules)
                rules.insert(position, statement._replace(text=rest.strip()))

    def expanded(self, text: str) -> str:
        """Return the text followed by the values of the variables and sets that it uses."""
        used: set[str] = set()
        while names := set(re.findall(rf"[$@]{_NAME}", text)) - used:
            used |= names
            text += "".join(self.values.get(name, "") for name in sorted(names))
        return text

    def later_packets(self) -> Iterator[_Statement]:
        """Yield the statements that a forwarded packet of an established flow may meet."""
        reached = [key for key, rules in self.chains.items() if _sees_forwarded(key[0], rules)]
        for family, table, chain in reached:  # The list grows during the loop.
            for rule in self.chains.get((family, table, chain), ()):
                states = re.search(rf"{_STATES}(?!\s*\.)", rule.text)
                if states and _excludes_established(states[1]):
                    continue
                if _ends_established(rule.text):
                    break
                yield rule
                for target in re.findall(
                    rf"\b(?:jump|goto)\s+({_NAME})", self.expanded(rule.text)
                ):
                    if (family, table, target) not in reached:
                        reached.append((family, table, target))


def _sees_forwarded(family: str, rules: list[_Statement]) -> bool:
    """Return whether this is a base chain that every forwarded packet passes on an owner."""
    base = r"type\s+filter\s+hook\s+(?:ingress|prerouting|forward|postrouting|egress)\b"
    return family not in ("arp", "bridge") and any(re.match(base, rule.text) for rule in rules)


def _excludes_established(states: str) -> bool:
    """Return True if a `ct state` list cannot match established packets."""
    return set(re.findall(r"\w+", states)) <= {"new", "invalid", "related", "untracked"}


def _ends_established(text: str) -> bool:
    """Return whether this is the usual first rule, which accepts all established packets."""
    if accepts := re.fullmatch(rf"{_STATES}\s*(?:counter\s+)?(?:accept|return)\s*", text):
        return "established" in accepts[1]
    verdicts = r"ct\s+state\s+vmap\s*\{[^}]*\bestablished\s*:\s*(?:accept|return)\b[^}]*\}\s*"
    return re.fullmatch(verdicts, text) is not None
