"""Find the changes of a policy that cut established flows. Pure.

An established flow survives a load because its conntrack entry does. That fails where a policy
decides per packet whether, or where, the entry is looked up: `notrack`, and in nft files also
`ct zone set`, `tproxy` and stateless address translation. Each load records a fingerprint of every
such statement, and the next load compares its own with these. The layout of the ct mark is
recorded too, because a flow keeps the mark that it got from its first packet.
"""

from __future__ import annotations

import hashlib
import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from hafw.base.flow import UPLINK_ID_MAX, UPLINK_SHIFT, USER_MARK_MASK
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.matches import service_matches
from hafw.policy.loader.load_record import (
    FLOW_STATEMENTS,
    MARK_BIT,
    OTHER_BIT,
    ZERO_BIT,
    FlowStatement,
)
from hafw.policy.nft_files.variables import definitions
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.model import Notrack
from hafw.policy.schema.nft_text import Line, NftText


def statements(site: GatewayView) -> dict[str, FlowStatement]:
    """Return the policy's statements that established flows depend on, keyed by fingerprint.

    A fingerprint changes with the packets that the statement applies to, but not with its position
    or comment.
    """
    found = {
        _fingerprint(_scope(site, item)): FlowStatement("notrack", f"notrack.{number}")
        for number, item in enabled(site.policy.notrack)
    }
    if site.policy.nft_text.says("|".join(FLOW_STATEMENTS.values())):
        found |= _file_statements(site)
    return found | _mark_layout(site)


def _mark_layout(site: GatewayView) -> dict[str, FlowStatement]:
    """Return the use of each of the policy's bits in the ct mark."""
    marks = {item.mark for _, item in enabled(site.policy.marks) if item.mark}
    found = {}
    for position in range(USER_MARK_MASK.bit_length()):
        bit = 1 << position
        key = f"ct mark bit {position}"
        if bit & site.names.mask:
            found[key] = FlowStatement(OTHER_BIT, "accounting")
        elif site.policy.uplinks and bit & (UPLINK_ID_MAX << UPLINK_SHIFT):
            found[key] = FlowStatement(OTHER_BIT, "uplinks")
        elif marks and bit & site.names.mark_mask:
            is_set = any(mark & bit for mark in marks)
            found[key] = FlowStatement(MARK_BIT if is_set else ZERO_BIT, "marks")
    return found


def _fingerprint(parts: object) -> str:
    """Return a short hash of a value's repr."""
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]


def _scope(site: GatewayView, item: Notrack) -> list[object]:
    """Return a description of the packets that a `notrack` entry matches, with all names
    resolved.
    """
    scope: list[object] = [
        sorted({device for zone in zones for device in site.incoming(zone)})
        for zones in (item.from_, item.to)
    ]
    scope += service_matches(site, item.all_services, item.source_ports)
    for entries in (item.source, item.except_source, item.destination, item.except_destination):
        live = sorted(name for name in site.policy.live_lists if name in (entries or ()))
        live += [hosts for name, hosts in site.lists.host_sets.items() if name in (entries or ())]
        ranges = [site.lists.resolved(entries).of(family) for family in (4, 6)] if entries else []
        scope.append((live, ranges))
    return scope


# ---- nft files ----------------------------------------------------------------------------------


@dataclass(slots=True)
class _Command:
    """A rule or declaration without comments and counters, and the chain or set that it is in."""

    line: Line
    code: str
    text: str
    block: str


def _file_statements(site: GatewayView) -> dict[str, FlowStatement]:
    """Return the notrack, ct zone, tproxy and stateless NAT statements of the nft files, by
    fingerprint.
    """
    files = site.policy.nft_text
    commands = list(_commands(NftText((*definitions(site, files), *files.lines))))
    context = _Fingerprinter(site, commands)
    return {
        context.fingerprint(command): FlowStatement(
            kind, f"{command.line.file}:{command.line.number}"
        )
        for command in commands
        for kind, pattern in FLOW_STATEMENTS.items()
        if re.search(pattern, command.code)
    }


def _commands(files: NftText) -> Iterator[_Command]:
    """Split the files at line ends and semicolons, but not inside the braces of a value."""
    blocks: list[str] = []
    depth = 0
    words = list[str]()
    first = Line("", 0, "")
    for line in files.lines:
        for token in (*re.findall(r'"[^"]*"|#.*|[{};\\]|[^\s{};"#\\]+', line.text), "\n"):
            if token.startswith("#") or token == "counter":
                continue
            if token == "\n" and words[-1:] == ["\\"]:
                words.pop()
            elif token == "{" and not depth and {"table", "chain", "set", "map"} & {*words[:1]}:
                blocks.append(words[-1])
                words = []
            elif not depth and token in ("\n", ";", "}"):
                if text := re.sub(r' comment "[^"]*"', "", " ".join(words)):
                    named = re.match(r"(?:add|insert) (?:rule|element) \S+ \S+ (\S+)", text)
                    block = named[1] if named else "".join(blocks[-1:])
                    yield _Command(first, re.sub(r'"[^"]*"', "", text), text, block)
                words = []
                if token == "}":
                    del blocks[-1:]
            elif token != "\n":
                first = first if words else line
                depth += (token == "{") - (token == "}")
                words.append(token)


class _Fingerprinter:
    """A calculator of fingerprints for nft rules that cover everything deciding which packets
    reach them.

    That is the hook and earlier verdicts of their chain, the jumps to that chain, and the
    variables and sets that any of these use. Each part is hashed once, so the work is linear.
    """

    def __init__(self, site: GatewayView, commands: list[_Command]) -> None:
        self._lists = site.policy.addresses
        self._declared: dict[str, list[_Command]] = defaultdict(list)
        self._callers: dict[str, list[_Command]] = defaultdict(list)
        self._known: dict[str, str] = {}
        for command in commands:
            self._declared[f"@{command.block}"].append(command)
            if defined := re.match(r"(?:re)?define ([\w./-]+)", command.code):
                self._declared[f"${defined[1]}"].append(command)
            for chain in re.findall(r"\b(?:jump|goto) ([\w./-]+)", command.code):
                self._callers[chain].append(command)
        self._earlier: dict[int, str] = {}
        verdicts: dict[str, str] = {}
        for command in commands:
            before = self._earlier[id(command)] = verdicts.get(command.block, "")
            if _ends_chain(command.code.split()):
                verdicts[command.block] = _fingerprint((before, self._own(command)))

    def fingerprint(self, rule: _Command) -> str:
        """Return a hash of a rule, the earlier verdicts in its chain, and the jumps that lead to
        it.
        """
        callers = self._once(rule.block, map(self.fingerprint, self._callers[rule.block]))
        return _fingerprint((self._own(rule), self._earlier[id(rule)], callers))

    def _own(self, command: _Command) -> str:
        """Return a hash of a command's text and the values of the variables and sets that it
        uses.
        """
        names = re.findall(r"[$@][\w./-]+", command.code)
        return _fingerprint((command.text, [self._once(n, self._values(n)) for n in names]))

    def _values(self, name: str) -> Iterator[object]:
        """Yield the definitions or addresses behind a ``$variable`` or ``@set``."""
        yield from map(self._own, self._declared[name])
        if (listed := re.fullmatch(r"@list_(.+)_([46])", name)) and listed[1] in self._lists:
            yield self._lists[listed[1]].of(int(listed[2]))

    def _once(self, key: str, parts: Iterator[object]) -> str:
        """Return the hash of `parts`, computed only once per key."""
        if key not in self._known:
            self._known[key] = ""  # Names may form a cycle, because tables are not distinguished.
            self._known[key] = _fingerprint(list(parts))
        return self._known[key]


def _ends_chain(words: list[str]) -> bool:
    """Return True if a command is a hook, or lets some packets skip the rules after it."""
    return "notrack" not in words and bool({"hook", "accept", "return", "goto"} & {*words})
