"""The chains and sets of one gateway in libnftables JSON, indexed for the interpreter. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Any, NamedTuple

from hafw.policy.compiler.compile import compile_policy
from hafw.policy.compiler.expressions import Expression, jump
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.names import POLICY_TABLE
from hafw.policy.compiler.rule import nft_text_conditions
from hafw.policy.loader.dry_run import policy_queues
from hafw.policy.schema.conditions import enabled
from hafw.policy.sets.line_addresses import LineAddresses, is_line_set, set_elements
from hafw.policy.timetable import Time

UNREAD = "unread"
"""The name of the statement that stands for nft syntax which could not be read."""
_ENTRY = re.compile(r"(?:rules|marks|notrack|nat\.\w+)\.\d+(?=:|$)|ssh_from$")

Name = tuple[str, str, str]
"""The family, table and name of a chain or set."""


class Rule(NamedTuple):
    """An nft rule. `origin` is a policy's entry or a line of an nft file, or "" for hafw's own."""

    statements: list[Expression]
    origin: str


class Uplink(NamedTuple):
    """The id and the interface of an uplink, in one IP version."""

    family: int
    id: int
    device: str


@dataclass
class Chain:
    """An nft chain. `definition` has the hook, priority, type and policy of a base chain."""

    name: Name
    definition: dict[str, Any]
    rules: list[Rule] = field(default_factory=list)


class Ruleset:
    """Everything that a gateway loads for a policy.

    `listing` has the parts in nft syntax (`hafw.policy.model.nft_syntax`). If it is None, those
    parts are unknown. The providers' sets are filled from `lines`.
    """

    def __init__(
        self, site: GatewayView, listing: list[Expression] | None, lines: LineAddresses
    ) -> None:
        self.chains: dict[Name, Chain] = {}
        self.sets: dict[Name, dict[str, Any]] = {}
        self.written: set[Name] = set()
        """The sets and maps to which rules add elements."""
        document = compile_policy(
            site.policy, site.cluster, site.name, merged=False, when=Time.WEEK
        )
        self._add(command["add"] for command in document["nftables"] if "add" in command)
        for name in policy_queues(site.policy):
            self._own_chain(name).rules[:] = [Rule([{"queue": None}], "")]  # As `write_queues`.
        for (_, _, name), definition in self.sets.items():
            if is_line_set(name):
                definition = definition | {"flags": [], "elem": _line_elements(name, site, lines)}
                self.sets["inet", POLICY_TABLE, name] = definition
        if listing is None:
            self._add_unread_parts(site)
        else:
            self._add(listing)

    def _own_chain(self, name: str) -> Chain:
        """Return a chain of table hafw_policy."""
        return self.chains["inet", POLICY_TABLE, name]

    def _add(self, objects: Iterable[Expression]) -> None:
        """Add chains, rules, sets and maps. Other objects decide nothing."""
        for item in objects:
            [(kind, body)] = item.items()
            if kind == "rule":
                entry = _ENTRY.match(body.get("comment", ""))
                origin = body.get("origin") or (entry[0] if entry else "")
                chain = self.chains[body["family"], body["table"], body["chain"]]
                chain.rules.append(Rule(list(map(_statement, body["expr"])), origin))
                for statement in body["expr"]:
                    match statement:
                        case {"set": {"set": str(target)}} | {"map": {"map": str(target)}}:
                            self.written.add((*chain.name[:2], target.removeprefix("@")))
            elif kind == "chain":
                name = body["family"], body["table"], body["name"]
                self.chains.setdefault(name, Chain(name, body))
            elif kind in ("set", "map"):
                self.sets.setdefault((body["family"], body["table"], body["name"]), body)

    def _add_unread_parts(self, site: GatewayView) -> None:
        """Put unknown conditions and statements in the place of all nft syntax."""
        for number, rule in enabled(site.policy.rules):
            if rule.nft and (parts := nft_text_conditions(number, rule)):
                chain, words, then = parts
                condition = {"match": {"op": "==", "left": {UNREAD: words}, "right": True}}
                self._own_chain(chain).rules.append(Rule([condition, jump(then)], ""))
        if lines := site.policy.nft_text.lines:
            name = "inet", UNREAD, UNREAD
            base = {"hook": "prerouting", "prio": -(2**31), "type": "filter"}
            self.chains[name] = Chain(name, base, [Rule([{UNREAD: None}], lines[0].file)])

    def uplinks(self) -> list[Uplink]:
        """Return the uplinks for which hafwd installs routes."""
        found = []
        for family in (4, 6):
            rows = self.sets.get(("inet", POLICY_TABLE, f"uplinks{family}"), {}).get("elem", ())
            found += [Uplink(family, *row["concat"][:2]) for row in rows]
        return found

    def base_chains(self, hook: str) -> list[Chain]:
        """Return the base chains of a hook, in order. Of two equals, the later one is first."""
        every = reversed(self.chains.values())
        chains = [chain for chain in every if chain.definition.get("hook") == hook]
        return sorted(chains, key=lambda chain: chain.definition["prio"])


def _statement(listed: Any) -> Expression:
    """Return a statement as an object with one key. nft lists some as text."""
    return listed if isinstance(listed, dict) and len(listed) == 1 else {UNREAD: listed}


def _line_elements(name: str, site: GatewayView, lines: LineAddresses) -> list[Any]:
    """Return the elements that hafwd gives to one of the providers' sets."""
    elements: list[Any] = []
    for key, is_end in set_elements(name, lines, site.cluster, site.name):
        if is_end:
            elements[-1] = {"range": [elements[-1], str(ip_address(key) - 1)]}
        elif len(key) in (4, 16):
            elements.append(str(ip_address(key)))
        elif len(key) > 16:
            device = key[:-16].rstrip(b"\0").decode()
            elements.append({"concat": [device, str(ip_address(key[-16:]))]})
    return elements
