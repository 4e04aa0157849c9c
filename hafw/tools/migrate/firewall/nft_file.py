"""The reader for files in `nft -f` syntax. Shell.

nft itself loads the file into an empty network namespace and lists the result, which resolves
variables and normalizes the syntax. Constructs that need the old router's interfaces are rewritten
first.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from glob import glob
from pathlib import Path
from tempfile import NamedTemporaryFile

from hafw.base.errors import StateError
from hafw.base.process.runner import ProcessSpec, run_process
from hafw.config.text_file import read_text
from hafw.tools.migrate.firewall.completeness import report_hidden_extensions
from hafw.tools.migrate.firewall.report import ImportReport, RuleOrigin, numbered_lines
from hafw.tools.migrate.firewall.ruleset import (
    BRACES,
    KEY,
    QUOTED,
    ImportedChain,
    ImportedTable,
    NamedObject,
    parse_rule,
    split_elements,
    written_sets,
)

NFT_S_MAX = 300.0
INCLUDES_DEEP_MAX = 16
EXPANDED_ELEMENTS_MAX = 256
"""The most elements of a map or concatenated set that are expanded to one rule each."""

_NO_FILES = "no files match this include: copy them if the old router had any"
_LOOK_UP = re.compile(
    rf"(?<!\. )(?<!original )(?<!reply )\b({KEY}(?: \. {KEY})*) (?:(v?map|!=) )?({BRACES}|@\S+)"
)
_FLOWTABLE = rf"(?:add\s+)?flowtable\s[^{{]*{BRACES}|flow\s+(?:add|offload)\s+@[\w-]+"
_INGRESS = rf"hook\s+ingress\s+devices?\s*=?\s*({BRACES}|\S+)\s+priority[^;\n]*"


def read_nft(file: Path, text: str, report: ImportReport) -> list[ImportedTable]:
    """Parse an nftables file with its includes into tables.

    Raises ConfigError with nft's message if nft rejects it, and StateError if nft cannot be run.
    """
    lines = list(_lines_with_includes(file, text, (file,), report))
    listing = _load_and_list(_without_devices(lines, report), lines, report)
    rest = iter(line.strip() for line in listing.split("\n") if line.strip())
    tables = [_parse_table(str(file), head, rest) for head in rest]
    return [table for table in tables if table is not None]


def _lines_with_includes(
    file: Path, text: str, above: tuple[Path, ...], report: ImportReport
) -> Iterator[RuleOrigin]:
    """Yield the lines of an nft file with comments blanked and includes resolved recursively."""
    report_hidden_extensions(str(file), text, report)
    for line in numbered_lines(str(file), text):
        origin = RuleOrigin(line.file, line.line, re.sub(rf"({QUOTED})|(#).*", r"\1\2", line.text))
        found = re.fullmatch(r'\s*include\s+"([^"]+)"[\s;#]*', origin.text)
        if not found:
            yield origin
            continue
        # In a copy of the old /etc, an absolute path is looked up next to the file.
        steps = Path(found[1].lstrip("/")).parts
        ends = [Path(*steps[n:]) for n in range(max(1, len(steps) - ("*" in found[1])))]
        tried = [
            (d, str(end)) for end in (*ends, found[1]) for d in (above[0].parent, file.parent)
        ]
        files = next(filter(None, ([d / n for n in glob(p, root_dir=d)] for d, p in tried)), [])
        if not files and "*" not in found[1]:
            raise origin.error(f"there is no {found[1]}", f"put it beside {above[0].name}")
        if not files:
            # An empty directory in the copy shows that the old router had no such files either.
            is_copied = any(
                Path(p).parent.name and (d / p).parent.is_dir() for d, p in tried if p[0] != "/"
            )
            report.add(origin, "differs" if is_copied else "more open", _NO_FILES)
        for included_file in sorted(files):
            if included_file in above or len(above) > INCLUDES_DEEP_MAX:
                raise origin.error(f"{included_file} includes itself")
            included = read_text(included_file)
            if not included.strip():
                report.add(
                    origin, "more open", f"{included_file} is empty: was it copied completely?"
                )
            yield from _lines_with_includes(
                included_file, included, (*above, included_file), report
            )


def _without_devices(lines: list[RuleOrigin], report: ImportReport) -> str:
    """Rewrite an nft file so that it loads without the old interfaces, keeping its line numbers.

    Flowtables are removed and ingress chains move to prerouting. Interfaces are matched by name
    and not by index, because hafw's interfaces come and go.
    """

    def no_flowtable(found: re.Match[str]) -> str:
        """Report a flowtable or offload statement, and return a neutral replacement."""
        origin = lines[found.string.count("\n", 0, found.start())]
        report.add(origin, "differs", "no flow offload: conntrack must see what is replicated")
        return ("" if "{" in found[0] else "counter") + "\n" * found[0].count("\n")

    text = re.sub(_FLOWTABLE, no_flowtable, "\n".join(line.text for line in lines))
    text = re.sub(
        rf"({QUOTED}|\bfib\s+\w+(?:\s*\.\s*\w+)*\s+\w+|define\s+\w+)|(?<![\w$@-])([io]if)(?![\w-])",
        lambda found: found[1] or f"{found[2]}name",
        text,
    )
    text = re.sub(r"\biface_index\b", "ifname", text)
    text = re.sub(r"(?m)^[ \t]*(?:(?:flush|delete|destroy) table|list) .*", "", text)
    text = re.sub(_INGRESS, r"hook prerouting priority -450; iifname != \1 accept", text)
    return re.sub(r"\b(table|chain|rule|set|element) +netdev +", r"\1 inet ingress_", text) + "\n"


def _load_and_list(text: str, lines: list[RuleOrigin], report: ImportReport) -> str:
    """Load the text into an empty network namespace and return the output of `nft list
    ruleset`.
    """
    unshare = ["unshare", "-n" if os.geteuid() == 0 else "-Urn"]
    script = 'PATH="$PATH:/usr/sbin"; nft -f "$0" >/dev/null && nft -s -p -y list ruleset'
    with NamedTemporaryFile("w", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        done = run_process(ProcessSpec([*unshare, "sh", "-c", script, file.name], NFT_S_MAX))
    if done.code is None:
        raise StateError(f"cannot run nft: {done.error}")
    if done.code == 0:
        return done.text
    stderr = done.stderr.decode(errors="replace").strip()
    if found := re.search(r":(\d+):[\d-]+: Error: (.*)(?:\n(.*)\n[ \t~]*(\^+))?", stderr):
        origin = lines[min(int(found[1]), len(lines)) - 1]
        hint = "import what `nft list ruleset` prints on the old router"
        if re.search(r"\bxt (match|target)\b", origin.text):
            hint = "iptables made this table: import what `iptables-save` prints"
        for gap in [note.origin for note in report.notes() if note.why == _NO_FILES][:1]:
            hint = f"the include at {gap.file}:{gap.line} found no files: copy them, or {hint}"
        # nft repeats the line and marks the offending word below it.
        marked = found[0].rpartition("\n")[2]
        word = (found[3] or "")[marked.find("^") : marked.rfind("^") + 1].strip()
        location = f" (at `{word}`)" if word else ""
        raise origin.error(f"nft refuses this: {found[2]}{location}", hint)
    raise StateError(f"cannot run nft in a new network namespace ({stderr[:200]}): run as root")


def _read_block(lines: Iterator[str]) -> list[str]:
    """Consume and return the lines up to the brace that closes the current block."""
    found = []
    depth = 1
    for line in lines:
        bare = re.sub(QUOTED, "", line)
        depth += bare.count("{") - bare.count("}")
        if depth == 0:
            break
        found.append(line)
    return found


def _parse_table(file: str, head: str, rest: Iterator[str]) -> ImportedTable | None:
    """Parse one table of an nft listing, or return None if it is dormant."""
    table = ImportedTable(head.split()[1], head.split()[2])
    body = _read_block(rest)
    if "flags dormant" in body:
        return None
    lines = iter(body)
    table.written = written_sets(body)
    for line in lines:
        if not line.endswith("{"):
            continue
        kind, name, _ = line.rsplit(" ", 2)
        inside = _read_block(lines)
        if kind == "chain":
            _parse_chain(file, table, name, inside)
        else:
            before, _, listed = "\n".join(inside).partition("elements = ")
            table.named[name] = NamedObject(kind, before.splitlines(), split_elements(listed))
    return table


def _parse_chain(file: str, table: ImportedTable, name: str, body: list[str]) -> None:
    """Parse one chain of an nft listing and add it to the table, with any anonymous subchains."""
    chain = table.chains[name] = ImportedChain()
    lines = iter(body)
    for line in lines:
        if base := re.match(r"type (\w+) hook (\w+) .*priority (-?\d+); policy (\w+)", line):
            chain.type = base[1]
            chain.hook = base[2]
            chain.policy = base[4]
            chain.priority = int(base[3])
        elif not line.startswith("comment "):
            if line.endswith("{"):
                inner = table.add_chain(f"{name}_inner", ImportedChain())
                _parse_chain(file, table, inner, _read_block(lines))
                line = line[:-1] + inner
            commented = re.fullmatch(r'(.*) comment "([^"]*)"', line)
            text, comment = commented.groups() if commented else (line, "")
            origin = RuleOrigin(file, None, f"{table.family} {table.name} {name}: {text}")
            rules = _expand_lookups(text, table)
            chain.rules += [parse_rule(rule, origin, comment) for rule in rules]


def _expand_lookups(text: str, table: ImportedTable) -> list[str]:
    """Expand a rule's maps, concatenations and named sets into equivalent plain rules.

    Named address sets are kept. A packet matches at most one element, so one rule per element is
    equivalent.
    """
    for found in _LOOK_UP.finditer(text):
        keys = found[1].split(" . ")
        how = found[2] or ""
        name = found[3]
        before = text[: found.start()]
        after = text[found.end() :]
        listed = table.named[name[1:]].elements if name[0] == "@" else split_elements(name)
        if name[1:] in table.written or any(e[0] == "*" or " timeout " in e for e in listed):
            continue
        many = not 0 < len(listed) <= EXPANDED_ELEMENTS_MAX or "limit" in text or "quota" in text
        if len(keys) == 1 and "map" not in how:
            if name[0] != "@" or "addr" in keys[0] or not (listed or "ifname" in keys[0]):
                continue
            rules = [f"{before}{found[0].removesuffix(name)}{{ {', '.join(listed)} }}{after}"]
        elif how == "!=" or (many and "ifname" not in found[1]):
            continue
        else:
            rules = [_for_element(before, keys, how, element) + after for element in listed]
        return [rule for unexpanded in rules for rule in _expand_lookups(unexpanded, table)]
    return [text]


def _for_element(before: str, keys: list[str], how: str, element: str) -> str:
    """Return the rule text that replaces a lookup for one element of its set or map."""
    values, _, result = element.partition(" : ")
    asked = " ".join(f"{k} {v}" for k, v in zip(keys, values.split(" . "), strict=True))
    if how != "map":
        return f"{before}{asked} {result}".rstrip()
    address, _, port = result.partition(" . ")
    if port:
        result = f"[{address}]:{port}" if ":" in address else f"{address}:{port}"
    return f"{asked} {before.replace(' addr . port to', ' to')}{result}"
