"""A model of nftables tables, chains and rules, as detailed as an import needs it. Pure.

Rules are parsed in the syntax that `nft list` prints. Conditions on interfaces, addresses,
protocols, ports and the conntrack state become a `FieldMatch`. Everything else is kept as text.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import count
from typing import Literal

from hafw.tools.migrate.firewall.report import RuleOrigin

DEVICE_KEYS = ("iifname", "oifname")
GROUP = "group:"
"""The prefix that marks an interface group's number where an interface name is expected."""
KEY = (
    r"(?:[io]if(?:name|group)|ip6? [sd]addr|ip protocol|ip6 nexthdr"
    r"|meta (?:l4proto|nfproto|protocol)|(?:tcp|udp|sctp|th) [sd]port|icmp(?:v6)? type|ct state)"
)
QUOTED = r'"[^"]*"'
BRACES = rf'\{{(?:{QUOTED}|[^{{}}"]|\{{[^{{}}]*\}})*\}}'
TRANSLATIONS = ("dnat", "redirect", "snat", "masquerade")

_WORD = re.compile(rf"{QUOTED}|{BRACES}|\S+")
_MATCH = re.compile(
    rf"({KEY}) (?:(!=|!|==|[<>]=?) )?(?!v?map |set )({QUOTED}|{BRACES}|&?[\w@:]\S*)"
    r"(?=$| (?![.|/&] ))"
)
_LOG = re.compile(rf"log\b(?: prefix {QUOTED}| flags (?:tcp |ip )?\S+"
                  r"| (?:level|group|snaplen|queue-threshold) \w+)*")  # fmt: skip
_LIMIT = re.compile(r"limit rate (?:over )?\d+(?: \w+)?/\w+(?: burst \d+ \w+)?")
_COUNTER = re.compile(r"counter(?=$| (?!name))")
_VERDICT = re.compile(rf"(accept|drop|reject|return|continue|jump|goto|{'|'.join(TRANSLATIONS)})")
_CONTINUES = re.compile(
    r"[.:&|^/!(]|[!=]=|set|to|original|reply|jhash|in|out|[sd]addr|[io]if|mark|status|type"
)
"""Words after which no new expression starts, unless the text so far matches `_COMPLETE`."""
_COMPLETE = re.compile(r"(?:meta|ct) mark$|(?:set|to) ip6? [sd]addr$")
_EFFECT = re.compile(
    r"(?<!\S)(set|add|update|delete|meter|dup|fwd|queue|notrack|tproxy|synproxy|vmap|name|reset)\b"
)
_COUNTS = re.compile(r"\b(quota|numgen|random|count)\b")
_NAMED = re.compile(r'(\b(?:jump|goto) |@|\bmeter |\b(?:name|helper set|timeout set) ")([\w./-]+)')

PartKind = Literal["condition", "limit", "effect", "log", "counter"]
"""The kinds of rule parts. A `limit` is a condition that counts how often it is evaluated."""


@dataclass(frozen=True, slots=True)
class FieldMatch:
    """A parsed nft condition that compares one packet field with a list of values.

    Interface values are the old names at first, and segment or device names after mapping.
    """

    key: str
    values: tuple[str, ...]
    negated: bool = False

    def __str__(self) -> str:
        values = self.values
        if self.key in DEVICE_KEYS:
            way = "in" if self.key == "iifname" else "out"
            values = tuple('"lo"' if v == "lo" else nft_variable(v, way) for v in values)
        return f"{self.key} {'!= ' if self.negated else ''}{nft_value_or_set(values)}"


@dataclass(frozen=True, slots=True)
class UnparsedPart:
    """A part of an nft rule that is kept as unparsed text, with its kind."""

    kind: PartKind
    text: str

    def __str__(self) -> str:
        return self.text


RulePart = FieldMatch | UnparsedPart


@dataclass(frozen=True, slots=True, eq=False)
class ImportedRule:
    """One nftables rule: its conditions and statements, its verdict, and where it came from."""

    origin: RuleOrigin
    parts: tuple[RulePart, ...]
    verdict: str = ""
    """The verdict with its arguments. A NAT statement also counts as a verdict."""
    comment: str = ""

    @property
    def verb(self) -> str:
        """The first word of the verdict, such as `accept` or `jump`."""
        return self.verdict.partition(" ")[0]

    @property
    def only_asks(self) -> bool:
        """True if the rule has only conditions and counters before its verdict."""
        return all(kind_of(part) in ("condition", "counter") for part in self.parts)

    def matches(self, *keys: str) -> list[FieldMatch]:
        """Return the rule's matches whose key ends with one of `keys`."""
        return [p for p in self.parts if isinstance(p, FieldMatch) and p.key.endswith(keys)]

    def __str__(self) -> str:
        return " ".join([*map(str, self.parts), self.verdict]).strip()


@dataclass(slots=True, eq=False)
class ImportedChain:
    """An nftables chain. It is a base chain if it has a `hook`, or else a jump target."""

    rules: list[ImportedRule] = field(default_factory=list)
    hook: str = ""
    type: str = "filter"
    priority: int = 0
    policy: str = "accept"


@dataclass(slots=True)
class NamedObject:
    """A named nftables object, such as a set, map, counter or conntrack helper."""

    kind: str
    lines: list[str]
    elements: list[str] = field(default_factory=list)
    timeout_s: int | None = None
    """The default lifetime of an ipset's entries; 0 is for ever. None if it has no timeouts."""
    expiring: dict[str, int] = field(default_factory=dict)
    """The entries of an ipset with timeouts, and the seconds that each had left; 0 is for ever.
    They are kept out of `split_elements`, so that the set is imported as a live list."""


@dataclass(slots=True, eq=False)
class ImportedTable:
    """An nftables table with its chains and named objects."""

    family: str
    name: str
    chains: dict[str, ImportedChain] = field(default_factory=dict)
    named: dict[str, NamedObject] = field(default_factory=dict)
    written: set[str] = field(default_factory=set)
    """The names of the sets that rules modify."""

    @property
    def families(self) -> tuple[int, ...]:
        """The IP versions that the table applies to."""
        return {"ip": (4,), "ip6": (6,), "inet": (4, 6)}.get(self.family, ())

    def rules(self) -> Iterator[ImportedRule]:
        """Yield the rules of all chains."""
        for chain in self.chains.values():
            yield from chain.rules

    def rewrite(self, change: Callable[[ImportedRule], Iterable[ImportedRule]]) -> None:
        """Replace every rule with the zero or more rules that `change` returns for it."""
        for chain in list(self.chains.values()):
            chain.rules = [new for rule in chain.rules for new in change(rule)]

    def add_chain(self, name: str, chain: ImportedChain) -> str:
        """Add a chain, with a number appended to the name if it is taken, and return the name."""
        name = unique_nft_name(name, self.chains)
        self.chains[name] = chain
        return name

    def reached(self, rules: Iterable[ImportedRule]) -> set[str]:
        """Return the names of all chains and objects that the rules use, directly or
        indirectly.
        """
        found: set[str] = set()
        texts = [str(rule) for rule in rules]
        while texts:
            text = texts.pop()
            names = {name for _, name in _NAMED.findall(text)}
            names |= set(re.findall(r': "([^"]+)"', text))  # A map may refer to counters this way.
            for name in names - found:
                found.add(name)
                if name in self.chains:
                    texts += map(str, self.chains[name].rules)
                if name in self.named and self.named[name].kind == "map":
                    texts += self.named[name].elements
        return found

    def under(self, chains: Iterable[ImportedChain]) -> list[ImportedRule]:
        """Return the rules of the given chains and of all chains that they jump to."""
        rules = [rule for chain in chains for rule in chain.rules]
        names = self.reached(rules)
        return rules + [r for name, c in self.chains.items() if name in names for r in c.rules]


def written_sets(rules: Iterable[str]) -> set[str]:
    """Return the names of the sets that the given rules add to, update or delete from."""
    return {name for rule in rules for name in re.findall(r"(?:add|update|delete) @(\S+)", rule)}


def rename_references(text: str, new: Callable[[str], str]) -> str:
    """Return rule text with the name of each chain and named object replaced by `new(name)`."""
    return _NAMED.sub(lambda found: found[1] + new(found[2]), text)


def base_chains(
    tables: list[ImportedTable], hook: str, family: int
) -> list[tuple[ImportedTable, ImportedChain]]:
    """Return the base chains of one hook and family in the order that packets traverse them."""
    found = [(t, c) for t in tables for c in t.chains.values() if c.hook == hook]
    return sorted((p for p in found if family in p[0].families), key=lambda p: p[1].priority)


def unique_nft_name(name: str, *taken: Container[str]) -> str:
    """Return the name, with a number appended if any of the `taken` containers has it."""
    names = (f"{name}-{number}" if number > 1 else name for number in count(1))
    return next(new for new in names if not any(new in some for some in taken))


def nft_variable(place: str, what: str) -> str:
    """Return the name of hafw's nft variable for a segment or device, such as `$lan_in`."""
    return f"${place.replace('-', '_')}_{what}"


def nft_value_or_set(values: Iterable[str]) -> str:
    """Format values for nft without duplicates: one as it is, and several as `{ a, b }`."""
    found = list(dict.fromkeys(values))
    return found[0] if len(found) == 1 else f"{{ {', '.join(found)} }}"


def split_elements(text: str) -> list[str]:
    """Split ``{ a, b }``, ``a,b`` or ``a`` into elements, without comments, counters and
    expiry.
    """
    text = re.sub(rf" (comment {QUOTED}|counter\b|expires \w+)", "", text)
    found = re.findall(rf'(?:{QUOTED}|[^,"])+', text.strip("{} "))
    return [element.strip() for element in found]


def kind_of(part: RulePart) -> PartKind:
    """Return the kind of a rule part. A parsed match is a condition."""
    return part.kind if isinstance(part, UnparsedPart) else "condition"


def parse_rule(text: str, origin: RuleOrigin, comment: str = "") -> ImportedRule:
    """Parse the text of one nft rule into its matches, its other parts and its verdict."""
    parts: list[RulePart] = []
    other: list[str] = []
    verdict = ""
    done = 0
    for word in _WORD.finditer(text):
        if word.start() < done:
            continue
        if not other or not _CONTINUES.fullmatch(other[-1]) or _COMPLETE.search(" ".join(other)):
            if _VERDICT.fullmatch(word[0]):
                verdict = text[word.start() :].strip().removeprefix("continue")
                break
            if known := _parse_known_part(text, word.start()):
                parts += [*_unparsed_part(other), known[0]]
                other = []
                done = known[1]
                continue
        other.append(word[0])
    return ImportedRule(origin, (*parts, *_unparsed_part(other)), verdict, comment)


def _parse_known_part(text: str, position: int) -> tuple[RulePart, int] | None:
    """Parse the match, log, limit or counter at an offset, and return it with its end, or None."""
    if found := _MATCH.match(text, position):
        key, relation, value = found.groups(default="")
        if relation.startswith(("<", ">")):
            if not key.endswith("port") or value in ("0", "65535"):
                return None
            port = int(value)
            step = 0 if relation.endswith("=") else 1
            value = f"0-{port - step}" if relation[0] == "<" else f"{port + step}-65535"
        values = tuple(element.strip('"') for element in split_elements(value))
        if key.endswith("group"):
            key = f"{key[:3]}name"
            values = tuple(GROUP + value for value in values)
        return FieldMatch(key, values, relation.startswith("!")), found.end()
    kinds: dict[PartKind, re.Pattern[str]] = {"log": _LOG, "limit": _LIMIT, "counter": _COUNTER}
    for kind, pattern in kinds.items():
        if found := pattern.match(text, position):
            return UnparsedPart(kind, found[0]), found.end()
    return None


def _unparsed_part(words: list[str]) -> list[UnparsedPart]:
    """Join unparsed words into at most one rule part, classified as effect, limit or condition."""
    text = " ".join(words)
    if _EFFECT.search(text):
        return [UnparsedPart("effect", text)]
    return [UnparsedPart("limit" if _COUNTS.search(text) else "condition", text)] if text else []
