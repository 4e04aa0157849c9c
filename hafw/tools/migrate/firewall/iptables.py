"""The parser for the output of iptables-save, ip6tables-save and `ipset save`. Pure.

It does not use iptables-translate, which silently changes meanings: in 1.8.9, `-p tcp -m tcp -j
ACCEPT` accepts every protocol, and `! --ctstate DNAT` loses its `!`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from hafw.tools.migrate.firewall.iptables_extensions import (
    MATCHES,
    OPTION_ALIASES,
    ExtensionTranslator,
    IptablesExtension,
    IptablesOption,
    UntranslatableError,
    nft_name,
)
from hafw.tools.migrate.firewall.report import NO_ORIGIN, ImportReport, RuleOrigin, numbered_lines
from hafw.tools.migrate.firewall.ruleset import (
    ImportedChain,
    ImportedRule,
    ImportedTable,
    NamedObject,
    parse_rule,
    rename_references,
    written_sets,
)

PRIORITIES = {"raw": -300, "mangle": -150, "nat": -100, "filter": 0, "security": 50}
HOOKS = ("PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING")

_NO_VERDICT = ("LOG", "NFLOG", "ULOG", "AUDIT", "CHECKSUM", "TOS", "DSCP", "ECN", "TTL", "HL", "")
_SAVE = "import what iptables-save prints"
_WHICH_TABLE = "`iptables -S` does not say which table or family a line belongs to"


@dataclass(slots=True)
class _IptablesRule:
    """One parsed iptables rule: its matches, its target, and whether it jumps or uses goto."""

    origin: RuleOrigin
    matches: list[IptablesExtension] = field(default_factory=lambda: [IptablesExtension("")])
    target: IptablesExtension = field(default_factory=lambda: IptablesExtension(""))
    verb: str = "jump"


class _TableFraming:
    """The check that each line of a dump belongs to the table that it is read into.

    iptables-save frames each table with `*NAME` and `COMMIT`. `iptables -S` names no table, so
    its lines are taken for table filter, and must look like one whole table filter.
    """

    def __init__(self) -> None:
        self._begun: RuleOrigin | None = None
        self._has_committed = self._has_flushed = False
        self._unframed: RuleOrigin | None = None
        self._policies: set[str] = set()
        """The chains whose policy was set outside a frame."""
        self._declared: set[str] = set()
        self._last_verdict: dict[str, tuple[RuleOrigin, str]] = {}
        """Within `*filter`: the chains with a policy, and each chain's last verdict."""

    def check(self, origin: RuleOrigin, command: list[str], table: str) -> None:
        """Raise ConfigError if the line cannot be part of that table."""
        verb, name, *rest = (*command, "", "")
        if verb.startswith("*"):
            self._refuse_open_table()
            self._begun = origin
        elif verb == "COMMIT":
            self._begun = None
            self._has_committed = True
        elif verb.startswith((":", "-")):
            name = verb[1:] if verb[0] == ":" else name
            if table == "filter" and name in ("PREROUTING", "POSTROUTING"):
                raise origin.error(f"table filter has no chain {name}: {_WHICH_TABLE}", _SAVE)
            if not self._begun:
                self._check_unframed(origin, verb, name, rest[0])
            elif table == "filter" and (verb[0] == ":" or verb in ("-P", "--policy")):
                self._declared.add(name)
            elif table == "filter" and (verdicts := {"ACCEPT", "DROP", "REJECT"} & set(rest)):
                self._last_verdict[name] = origin, min(verdicts)

    def _check_unframed(self, origin: RuleOrigin, verb: str, name: str, policy: str) -> None:
        """Validate a command outside `*TABLE` ... `COMMIT`, and record the policy that it sets."""
        if self._has_committed:
            raise origin.error("this line follows a COMMIT and belongs to no table", _SAVE)
        self._unframed = self._unframed or origin
        self._has_flushed |= verb == "-F"
        if verb in ("-P", "--policy") or verb[0] == ":":
            # A hand-written file may set ACCEPT, flush the chain, and set DROP at the end.
            if name in self._policies and not (self._has_flushed and policy == "DROP"):
                raise origin.error(f"chain {name} already has a policy: {_WHICH_TABLE}", _SAVE)
            self._policies.add(name)

    def _refuse_open_table(self) -> None:
        """Raise ConfigError if the current table has not been ended by COMMIT."""
        if self._begun:
            raise self._begun.error("this table has no COMMIT", "is the file cut off?")

    def finish(self, report: ImportReport) -> None:
        """Refuse a table without its end, and report chains whose policy seems to be missing."""
        self._refuse_open_table()
        for name, (origin, verdict) in self._last_verdict.items():
            # Hand-written files omit the policy ACCEPT, but then a last ACCEPT would be pointless.
            if name in HOOKS and name not in self._declared and verdict == "ACCEPT":
                why = f"{origin.file} has no policy for {name}, so ACCEPT is assumed: {_SAVE}"
                report.add(NO_ORIGIN, "more open", why)
        unseen = [name for name in ("INPUT", "FORWARD", "OUTPUT") if name not in self._policies]
        if self._unframed and unseen:
            why = (
                f"{self._unframed.file} has no policy for {', '.join(unseen)}, so ACCEPT is "
                f"assumed: {_SAVE}"
            )
            report.add(NO_ORIGIN, "more open", why)


def significant_lines(file: str, text: str) -> list[RuleOrigin]:
    """Return the stripped, numbered lines of a file, without blank lines and comments."""
    lines = (replace(line, text=line.text.strip()) for line in numbered_lines(file, text))
    return [line for line in lines if line.text and not line.text.startswith("#")]


def guess_dump_family(name: str, text: str) -> int:
    """Guess whether a dump is for IPv4 or IPv6 from its rules, or else its header or file name."""
    rules = re.sub(r'(?m)^\s*#.*|".*"', "", text)
    if re.search(r" \d+\.\d+\.\d+\.\d+|--icmp-type|with icmp-", rules):
        return 4
    if re.search(r" -[sd] \S*:|--icmpv6-type|with icmp6", rules) or "by ip6tables" in text:
        return 6
    return 6 if "by iptables" not in text and re.search(r"v6|ip6|\D6$", name) else 4


def read_ipsets(lines: Iterable[RuleOrigin]) -> dict[str, NamedObject | None]:
    """Parse the output of `ipset save` into nftables sets by name.

    A set that holds more than plain addresses or ports maps to None.
    """
    sets: dict[str, NamedObject | None] = {}
    for line in lines:
        match line.text.split():
            case ["create", name, kind, *options]:
                element_type = "ipv6_addr" if "inet6" in options else "ipv4_addr"
                element_type = "inet_service" if kind == "bitmap:port" else element_type
                known = kind in ("hash:ip", "hash:net", "bitmap:ip", "bitmap:port")
                named_set = NamedObject(
                    "set", [f"type {element_type}", "flags interval", "auto-merge"]
                )
                named_set.timeout_s = _timeout_s(options)
                sets[name] = named_set if known and "netmask" not in options else None
            case ["add", name, element, *options] if name in sets:
                if "nomatch" in options or not re.fullmatch(r"[\da-f.:/-]+", element):
                    sets[name] = None
                elif (named := sets[name]) and named.timeout_s is not None:
                    left_s = _timeout_s(options)
                    named.expiring[element] = named.timeout_s if left_s is None else left_s
                elif named:
                    named.elements.append(element)
            case _:
                raise line.error("this is not a line of `ipset save`")
    return sets


def _timeout_s(options: list[str]) -> int | None:
    """Return the value of the `timeout` option of an ipset line, or None."""
    found = re.search(r"\btimeout (\d{1,10})\b", " ".join(options).partition('"')[0])
    return int(found[1]) if found else None


def read_iptables(
    lines: Iterable[RuleOrigin],
    family: int,
    sets: dict[str, NamedObject | None],
    report: ImportReport,
) -> list[ImportedTable]:
    """Translate the lines of iptables-save to an nftables table. Raises ConfigError."""
    return read_commands(((line, line.text) for line in lines), family, sets, report)


def read_commands(
    lines: Iterable[tuple[RuleOrigin, str]],
    family: int,
    sets: dict[str, NamedObject | None],
    report: ImportReport,
) -> list[ImportedTable]:
    """Translate iptables commands, each given with its origin, to one nftables table.

    The chains of all iptables tables go into that table, because they share their sets.
    """
    table = ImportedTable("ip" if family == 4 else "ip6", "iptables")
    names: dict[tuple[str, str], str] = {}
    read: dict[str, list[_IptablesRule]] = {}
    table_name = "filter"
    framing = _TableFraming()

    def chain(name: str) -> str:
        """Return the nftables name of a chain of the current table, creating it if necessary."""
        if (table_name, name) not in names:
            wanted = nft_name(name if table_name == "filter" else f"{table_name}_{name}")
            names[table_name, name] = table.add_chain(wanted, _new_chain(table_name, name))
        return names[table_name, name]

    for origin, text in lines:
        command = re.findall(r'"(?:\\.|[^"\\])*"|\S+', re.sub(r"^\[\d+:\d+\]", "", text))
        framing.check(origin, command, table_name)
        match command:
            case [word] if word[0] == "*" and word[1:] in PRIORITIES:
                if any(word[1:] == earlier for earlier, _ in names):
                    raise origin.error("this table appears twice", "use one file for each family")
                table_name = word[1:]
            case ["COMMIT"]:
                pass
            case ["-F" | "-X" | "-Z", *_] if not any(
                k[0] == table_name and names[k] in read for k in names
            ):
                pass
            case ["-P" | "--policy", name, "ACCEPT" | "DROP" as policy]:
                table.chains[chain(name)].policy = policy.lower()
            case [name, "ACCEPT" | "DROP" | "-" as policy, *_] if name[0] == ":":
                table.chains[chain(name[1:])].policy = "drop" if policy == "DROP" else "accept"
            case ["-N" | "--new-chain", name]:
                chain(name)
            case ["-A" | "--append" | "-I" | "--insert" as verb, name, *words]:
                if name not in HOOKS and (table_name, name) not in names:
                    raise origin.error(f"there is no chain {name}")
                rules = read.setdefault(chain(name), [])
                position = int(words.pop(0)) - 1 if words and words[0].isdecimal() else 0
                line = _parse_arguments(origin, words)
                if (table_name, line.target.name) in names:
                    line.target.name = f"{line.verb} {names[table_name, line.target.name]}"
                rules.insert(len(rules) if verb in ("-A", "--append") else position, line)
            case _:
                raise origin.error("this is not a line of iptables-save", _SAVE)
    framing.finish(report)
    every = [e for rules in read.values() for r in rules for e in (*r.matches, r.target)]
    speller = ExtensionTranslator(table, sets, every, report)
    for (table_name, _), name in names.items():
        for line in read.get(name, []):
            _translate_into(table.chains[name], table_name, line, speller)
    _move_helpers_after_conntrack(table)
    table.written = written_sets(map(str, table.rules()))
    return [table]


def _move_helpers_after_conntrack(table: ImportedTable) -> None:
    """Move the helper assignments of table raw to copies of their chains that run after conntrack.

    iptables assigns a helper before the flow has an entry, where `ct helper set` has no effect.
    The copies also keep the rules that lead to an assignment or bypass it.
    """
    copies: dict[str, str] = {}

    def assigns_helper(rule: ImportedRule) -> bool:
        """Return True if the rule assigns a conntrack helper."""
        return "ct helper set" in str(rule)

    def copied(name: str) -> str:
        """Return the name of a chain's copy for helper rules, creating it if necessary."""
        if name not in copies:
            old = table.chains[name]
            new = ImportedChain([], old.hook, priority=-199)
            copies[name] = table.add_chain(f"{name}_helpers", new)
            for rule in old.rules:
                if rule.verb in ("jump", "goto"):
                    new.rules.append(
                        replace(rule, verdict=rename_references(rule.verdict, copied))
                    )
                elif assigns_helper(rule) or rule.verb in ("accept", "return"):
                    new.rules.append(rule)
        return copies[name]

    for name, chain in list(table.chains.items()):
        if chain.priority == PRIORITIES["raw"] and any(map(assigns_helper, table.under([chain]))):
            copied(name)
    for name in copies:
        table.chains[name].rules = [
            rule for rule in table.chains[name].rules if not assigns_helper(rule)
        ]


def _new_chain(table: str, name: str) -> ImportedChain:
    """Return an empty nftables chain with the hook, type and priority of an iptables chain."""
    if name not in HOOKS:
        return ImportedChain()
    kind = "route" if (table, name) == ("mangle", "OUTPUT") else "filter"
    late = table == "nat" and name in ("INPUT", "POSTROUTING")
    priority = 100 if late else PRIORITIES[table]
    return ImportedChain([], name.lower(), "nat" if table == "nat" else kind, priority)


def _parse_arguments(origin: RuleOrigin, words: list[str]) -> _IptablesRule:
    """Parse the arguments of an iptables rule into its matches and its target."""
    line = _IptablesRule(origin)
    for option in _split_options(origin, words):
        if option.name == "m":
            line.matches.append(IptablesExtension(option.value))
        elif option.name in ("j", "g"):
            line.target.name = option.value
            line.verb = "jump" if option.name == "j" else "goto"
        elif option.name not in ("c", "4", "6"):
            owners = [m for m in line.matches if option.name in MATCHES.get(m.name, ())]
            last = line.target if line.target.name else line.matches[-1]
            owner = owners[-1] if owners else last
            # A port match keeps its position, because an earlier match may count packets.
            is_late = owner is not line.matches[-1] and not owner.name and len(option.name) > 1
            owner = line.matches[0] if len(option.name) == 1 else owner
            if is_late or option.name in owner.options:
                line.matches.append(owner := IptablesExtension(owner.name))
            owner.options[option.name] = option
    return line


def _split_options(origin: RuleOrigin, words: list[str]) -> list[IptablesOption]:
    """Split the arguments of an iptables rule into options with their values and negations."""
    found: list[IptablesOption] = []
    negated = False
    for word in words:
        is_text = found and found[-1].name.endswith(("comment", "prefix")) and not found[-1].value
        if word == "!":
            negated = True
            continue
        if re.match(r"--?\w", word) and not is_text:
            name, _, value = word.lstrip("-").partition("=")
            found.append(IptablesOption(OPTION_ALIASES.get(name, name), value, negated))
        elif found and not (found[-1].value and len(found[-1].name) == 1):
            word = re.sub(r"\\(.)", r"\1", word[1:-1]) if word[0] == '"' else word
            found[-1].value += f" {word}" if found[-1].value else word
            found[-1].negated |= negated  # Until 2009, the `!` came before the value.
        else:
            raise origin.error(f"{word} is not an option", _SAVE)
        negated = False
    return found


def _translate_into(
    chain: ImportedChain, table: str, line: _IptablesRule, speller: ExtensionTranslator
) -> None:
    """Translate an iptables rule and append it to the chain, or report it as left out."""
    comments = [m.get("comment") for m in line.matches if m.name == "comment"]
    try:
        texts = speller.rules(line.origin, line.matches, line.target)
    except UntranslatableError as error:
        target = line.target.name
        harmless = target in _NO_VERDICT or (target, table) == ("ACCEPT", "filter")
        remembers = any(match.name == "recent" for match in line.matches)
        speller.report.leave_out(line.origin, str(error), harmless=harmless and not remembers)
    except (ValueError, LookupError, ZeroDivisionError) as error:
        raise line.origin.error(f"cannot parse this rule: {error}", _SAVE) from None
    else:
        chain.rules += [parse_rule(text, line.origin, " ".join(comments)) for text in texts]
