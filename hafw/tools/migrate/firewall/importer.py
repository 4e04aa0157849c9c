"""The entry point of the firewall import. It reads the given files and writes none."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path

from hafw.base.errors import ConfigError
from hafw.config.document import parse_document
from hafw.config.model import ClusterConfig
from hafw.config.text_file import read_text
from hafw.policy.reader import validate_policy
from hafw.tools.migrate.firewall import completeness, iptables
from hafw.tools.migrate.firewall.adaptation import adapt_table, adapt_verdicts, protect_standbys
from hafw.tools.migrate.firewall.filter_chains import (
    extract_filters,
    extract_mss_clamp,
    trim_for_established,
)
from hafw.tools.migrate.firewall.mapping import ClusterInterfaces, map_addresses, map_devices
from hafw.tools.migrate.firewall.nat import NatExtractor, NatSectionEntry
from hafw.tools.migrate.firewall.nft_file import read_nft
from hafw.tools.migrate.firewall.nptv6 import extract_nptv6
from hafw.tools.migrate.firewall.policy_keys import (
    Keys,
    PolicyKeyBuilder,
    comment_text,
)
from hafw.tools.migrate.firewall.rendering import render_nft_file, render_policy_yaml
from hafw.tools.migrate.firewall.report import NO_ORIGIN, ImportNote, ImportReport, RuleOrigin
from hafw.tools.migrate.firewall.rules import PolicyRuleBuilder
from hafw.tools.migrate.firewall.ruleset import (
    ImportedRule,
    ImportedTable,
    NamedObject,
    kind_of,
    unique_nft_name,
)
from hafw.tools.migrate.firewall.shorewall import read_shorewall

LISTED_MAX = 20
"""The most addresses of a list inside policy.yaml. A longer list gets its own file."""
ALWAYS = (
    "as in any policy: loopback, neighbour discovery, IGMP, ICMP errors and related flows pass; "
    "forged sources and invalid packets are not forwarded; a VIP rejects silently; the nodes' own "
    "flows are not translated; interfaces that are not in cluster.yaml match only `any`"
)


@dataclass(slots=True)
class ImportedPolicy:
    """The result of a firewall import, from which the files and the report are rendered."""

    name: str
    heading: str
    policy: Keys
    more: dict[str, str]
    """The text of each file that the policy names."""
    report: ImportReport
    nft_origins: dict[int, RuleOrigin]
    """The original rule for each line of the nft file."""
    forward_origins: list[list[RuleOrigin]]
    """The original rules for each entry of `nat.dnat`."""
    original: ImportedPolicy | None = None
    """A policy that accepts everything, with the original's chains in its nft file."""

    @property
    def notes(self) -> list[ImportNote]:
        """The entries of the report."""
        return [note for note in self.report.notes() if note.why or note.origin != NO_ORIGIN]

    @property
    def files(self) -> dict[str, str]:
        """The text of each file by name. The policy comes first."""
        wider = (note for note in self.notes if note.outcome == "more open")
        head = [self.heading]
        head += [f"MORE OPEN: {note.why}: {note.origin.text}".rstrip(": ") for note in wider]
        return {self.name: render_policy_yaml(self.policy, head)} | self.more


def import_policy(
    files: Sequence[Path],
    cluster: ClusterConfig,
    *,
    devices: Mapping[str, str],
    addresses: Mapping[str, str],
    name: str = "policy.yaml",
    only_nft: bool = False,
) -> ImportedPolicy:
    """Convert iptables, nftables or Shorewall files to a policy for the cluster, with a report.

    Raises ConfigError for a file of none of these kinds, and RefusedError if an interface or
    address cannot be mapped.
    """
    report = ImportReport()
    places = ClusterInterfaces(cluster)
    stem = re.sub(r"[^\w.-]", "-", Path(name).stem)
    tables = _read_tables(files, report)
    rules = [rule for table in tables for rule in table.rules()]
    families = tuple(sorted({family for table in tables for family in table.families}))
    if not families or not any(chain.hook for t in tables for chain in t.chains.values()):
        raise RuleOrigin(str(files[0])).error(
            "has no chain for IPv4 or IPv6",
            "is it the right file? Try `iptables-legacy-save` or `nft list ruleset`",
        )
    completeness.report_missing_filters(tables, report)
    timed = {n: named for t in tables for n, named in t.named.items() if named.expiring}
    map_devices(tables, places, devices, report)
    nptv6 = extract_nptv6(tables, places, report)
    map_addresses(tables, places, addresses, report)
    for table in tables:
        adapt_table(table, places, report)
    heading = f"Imported from {', '.join(file.name for file in files)}."

    def convert(
        wording: PolicyKeyBuilder, tables: list[ImportedTable], report: ImportReport, as_nft: bool
    ) -> tuple[ImportedPolicy, list[ImportedTable]]:
        """Return a policy for some tables, and the tables of its nft file."""
        policy, kept, forwards = _extract_policy(tables, wording, report, only_nft=as_nft)
        if nptv6:
            policy["nat"]["nptv6"] = nptv6
        text, origins = render_nft_file(kept)
        more = {f"{stem}.nft": text} if kept else {}
        policy["nft"] = list(more)
        return ImportedPolicy(name, heading, policy, more, report, origins, forwards), kept

    copies = deepcopy(tables)
    original, _ = convert(PolicyKeyBuilder(places, copies, families), copies, ImportReport(), True)
    wording = PolicyKeyBuilder(places, tables, families)
    imported, tables = convert(wording, tables, report, only_nft)
    imported.original = original
    policy = imported.policy
    more = imported.more
    for key, value in policy["addresses"].items():
        if isinstance(value, dict) and wording.live_sets[key].expiring:
            more |= _list_with_timeouts(key, value, wording.live_sets[key], stem, report)
        elif isinstance(value, dict):
            report.add(
                NO_ORIGIN, "differs", f"list {key} is empty: fill it with `hafwctl set add {key}`"
            )
        elif len(value) > LISTED_MAX:
            more[f"{stem}-{key}.txt"] = "\n".join(value) + "\n"
            policy["addresses"][key] = {"file": f"{stem}-{key}.txt"}
    for rule in (rule for table in tables for rule in table.rules()):
        report.add(rule.origin, "nft")
    live = [wording.live_sets.get(key) for key in policy["addresses"]]
    for key, named in timed.items():
        is_kept = "flags dynamic,timeout" in named.lines or any(
            named is live_object for live_object in live
        )
        if not is_kept and (count := sum(map(bool, named.expiring.values()))):
            why = f"ipset {key}: its entries with a timeout ({count}) are left out"
            report.add(NO_ORIGIN, "more open", why)
    for rule in (rule for rule in rules if comment_text(rule.comment) != rule.comment):
        why = "a comment has at most 100 characters, and no double quote or backslash"
        report.add(rule.origin, "differs", why)
    _report_remaining_rules(rules, report)
    report.add(NO_ORIGIN, "differs", ALWAYS)
    return imported


def _list_with_timeouts(
    key: str, value: Keys, named: NamedObject, stem: str, report: ImportReport
) -> dict[str, str]:
    """Return the files for a live list that was an ipset with timeouts.

    `value` gets the name of the file with the permanent entries. Expiring entries go to a separate
    file, because they would never expire in the policy.
    """
    files = {}
    if lasting := [entry for entry, left_s in named.expiring.items() if not left_s]:
        value["file"] = f"{stem}-{key}.txt"
        files[value["file"]] = "\n".join(lasting) + "\n"
    if timed := {entry: left_s for entry, left_s in named.expiring.items() if left_s}:
        file = f"{stem}-{key}.timed.txt"
        files[file] = "".join(f"{entry} # {left_s} s left\n" for entry, left_s in timed.items())
        why = (
            f"the entries of list {key} that have a timeout are not in the policy: after the "
            f"apply, run `hafwctl set add {key} --from {file} --timeout {max(timed.values())}s`"
        )
        report.add(NO_ORIGIN, "more open", why)
    return files


def _fill_set_with_timeouts(named: NamedObject) -> None:
    """Fill a set of the nft file from its ipset, omitting entries that would lose their
    timeout.
    """
    takes_timeouts = "flags dynamic,timeout" in named.lines
    named.elements = [
        f"{entry} timeout {left_s}s" if left_s else entry
        for entry, left_s in named.expiring.items()
        if takes_timeouts or not left_s
    ]


def _report_remaining_rules(rules: list[ImportedRule], report: ImportReport) -> None:
    """Report the original rules that have no outcome yet, as "not needed" or "left out"."""
    reported = {n.origin for n in report.notes() if n.outcome != "differs"}
    acting = {rule.origin for rule in rules if rule.verdict or not rule.only_asks}
    for origin in (rule.origin for rule in rules if rule.origin not in reported):
        if origin in acting:
            why = "it only jumps to other rules, hafw does the same, or it never matches"
            report.add(origin, "not needed", why)
        else:
            report.add(origin, "left out", "it only counts: see `accounting` of cluster.yaml")


def _read_tables(files: Sequence[Path], report: ImportReport) -> list[ImportedTable]:
    """Detect the format of each input file, and parse all of them into nftables tables."""
    texts = {file: read_text(file) for file in files if not file.is_dir()}
    lines = {file: iptables.significant_lines(str(file), text) for file, text in texts.items()}
    for file, text in texts.items():
        completeness.refuse_incomplete_dump(str(file), text)
    saved = [f for f in lines if lines[f] and re.match(r"create \S+ \w+:", lines[f][0].text)]
    sets = iptables.read_ipsets(line for file in saved for line in lines[file])
    tables: list[ImportedTable] = []
    dumps: list[tuple[str, str, int]] = []
    empty: list[tuple[str, int]] = []
    for file in (file for file in dict.fromkeys(files) if file not in saved):
        if file not in texts:
            found = read_shorewall(file, sets, report)
        elif any(
            re.match(r"\*(filter|nat|mangle|raw)|-[APN] ", line.text) for line in lines[file]
        ):
            family = iptables.guess_dump_family(file.name, texts[file])
            dumps.append((str(file), texts[file], family))
            found = iptables.read_iptables(lines[file], family, sets, report)
            completeness.report_missing_chains(str(file), texts[file], report)
        elif any(re.match(r"(add )?table\s|include\s", line.text) for line in lines[file]):
            found = read_nft(file, texts[file], report)
        elif not lines[file]:
            family = 6 if "ip6tables" in texts[file] else iptables.guess_dump_family(file.name, "")
            dumps.append((str(file), texts[file], family))
            empty += [] if "-legacy tables" in texts[file] else [(str(file), family)]
            continue
        else:
            raise RuleOrigin(str(file)).error(
                "is not a ruleset",
                "pass the output of `iptables-save` or `nft list ruleset`, a file for `nft -f`, "
                "or shorewall's directory. For a script, run it on the old router and save "
                "the result",
            )
        for table in found:
            if table.name.startswith("hafw"):
                report.add(NO_ORIGIN, "left out", f"table {table.name} is hafw's own")
                continue
            table.name = unique_nft_name(
                table.name, [t.name for t in tables if t.family == table.family]
            )
            tables.append(table)
    completeness.report_legacy_tables(dumps, report)
    completeness.report_empty_files(empty, tables, report)
    return tables


def _extract_policy(
    tables: list[ImportedTable], wording: PolicyKeyBuilder, report: ImportReport, *, only_nft: bool
) -> tuple[Keys, list[ImportedTable], list[list[RuleOrigin]]]:
    """Extract the policy from the tables.

    Return it with the tables left for the nft file, and the origins of its port forwards.
    """
    places = wording.places
    families = wording.families
    named: Keys = {
        "zones": {place: [place] for place in places.names},
        "services": wording.services,
        "addresses": wording.lists,
    }

    def is_valid(entry: NatSectionEntry) -> bool:
        """Return True if a policy with this NAT entry is valid for the cluster."""
        lists: Keys = {name: [] for name in wording.lists}
        text = json.dumps(named | {"addresses": lists, "nat": {entry[0]: [entry[1]]}})
        try:
            validate_policy(parse_document("", text), places.cluster)
        except ConfigError:
            return False
        return True

    nat = NatExtractor(wording, is_valid, report)
    nat.take([] if only_nft else tables)
    clamp = not only_nft and extract_mss_clamp(tables, report)
    if whole := "--nft" if only_nft else _reason_to_keep_filters(tables, wording):
        report.add(NO_ORIGIN, "nft", f"the nft file filters, and policy.yaml accepts all: {whole}")
    rules = PolicyRuleBuilder(wording, report)
    judged = extract_filters([] if whole else tables, places, families, report)
    policy_rules = list(rules.of(judged, nat.published))
    trim_for_established(judged.values())
    for family in {4, 6} - set(families):
        why = f"the original has no rules for IPv{family}"
        everybody = "::/0" if family == 6 else "0.0.0.0/0"
        policy_rules.insert(
            0, {"to": ["any", "self"], "source": everybody, "action": "drop", "comment": why}
        )
        report.add(NO_ORIGIN, "differs", f"{why}: the first rule drops it")
    tables = [table for table in tables if _prune(table)]
    for table in (*tables, rules.table):
        for name, kept in table.named.items():
            if kept.expiring:
                _fill_set_with_timeouts(kept)
            if kept.kind in ("set", "map") and not (kept.elements or name in table.written):
                why = f"{kept.kind} {name} of the nft file is empty: write its elements there"
                report.add(NO_ORIGIN, "differs", f"{why}; `hafwctl set` does not reach it")
        taken = [extracted.chain for extracted in judged.values()]
        left = [c for c in table.chains.values() if c.hook == "input" and c not in taken]
        verbs = {c.policy for c in left} | {rule.verb for rule in table.under(left)}
        if table.families and verbs & {"drop", "reject"}:
            protect_standbys(table, places, report)
    adapt_verdicts([*tables, rules.table], places)
    used = set(re.findall(r'"([\w-]+)"', json.dumps([policy_rules, nat.entries])))
    named |= {
        k: {n: v for n, v in named[k].items() if n in used} for k in ("services", "addresses")
    }
    policy = named | {"rules": policy_rules, "clamp_mss": clamp, "nat": nat.entries}
    added_tables = [rules.table] if rules.table.chains else []
    forwards = [nat.origins[id(entry)] for entry in nat.entries.get("dnat", ())]
    return policy, tables + added_tables, forwards


def _reason_to_keep_filters(tables: list[ImportedTable], wording: PolicyKeyBuilder) -> str:
    """Return the reason why the filter chains must stay in the nft file, or "" if they can
    move.
    """
    texts = (str(rule) for table in tables for rule in table.rules())
    if any(re.search(r"\b(notrack|synproxy)\b", t) and 'ifname "lo"' not in t for t in texts):
        return "its rules cannot tell untracked packets from first ones"
    return (
        "a set that rules fill would be split in two"
        if _would_split_a_set(tables, wording)
        else ""
    )


def _would_split_a_set(tables: list[ImportedTable], wording: PolicyKeyBuilder) -> bool:
    """Return True if a set that rules modify would be needed both in hafw's table and its own."""
    if not any(table.written for table in tables):
        return False
    tried = deepcopy(tables)
    rules = PolicyRuleBuilder(deepcopy(wording), ImportReport())
    filled = [(t, name) for t in tried for name in t.written if not _is_for_logs(t, name)]
    judged = extract_filters(tried, wording.places, wording.families, ImportReport())
    list(rules.of(judged, {}))
    trim_for_established(judged.values())
    return any(key in rules.moved and _prune(key[0]) and key[1] in key[0].named for key in filled)


def _is_for_logs(table: ImportedTable, name: str) -> bool:
    """Return True if a set is used only by rules that do nothing but log."""
    using = (rule for rule in table.rules() if f"@{name}" in str(rule).split())
    return all(
        not rule.verdict and kind_of(rule.parts[-1]) == "log" and str(rule).count("@") == 1
        for rule in using
    )


def _prune(table: ImportedTable) -> bool:
    """Remove the chains, jumps and objects that have no effect. Return True if anything is
    left.
    """
    idle: set[str] = set()
    while idle != (empty := {f"jump {n}" for n, c in table.chains.items() if not c.rules}):
        idle = empty
        for chain in table.chains.values():
            chain.rules = [r for r in chain.rules if not (r.verdict in idle and r.only_asks)]
    bases = {
        name: chain
        for name, chain in table.chains.items()
        if chain.hook and (chain.policy == "drop" or any(
            rule.verb not in ("", "accept", "return", "jump", "goto")
            or {"log", "effect"} & set(map(kind_of, rule.parts))
            for rule in table.under([chain])
        ))
    }  # fmt: skip
    needed = table.reached(rule for chain in bases.values() for rule in chain.rules) | set(bases)
    table.chains = {name: chain for name, chain in table.chains.items() if name in needed}
    table.named = {name: named for name, named in table.named.items() if name in needed}
    return bool(bases)
