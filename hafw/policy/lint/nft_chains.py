"""A rough parse of a policy's nft files, to find the rules that established flows meet. Pure.

It reads the text, so that `hafwctl check` needs no kernel.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from hafw.policy.schema.nft_text import Line, NftText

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
