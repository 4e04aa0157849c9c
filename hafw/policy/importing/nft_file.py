"""A file for `nft -f` as tables. Shell.

nft itself loads it into an empty network namespace and lists it: so variables and the many
spellings of one thing are gone. What needs the old router's devices is reworded before.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator
from glob import glob
from pathlib import Path
from tempfile import NamedTemporaryFile

from hafw.config.text_file import read_text
from hafw.errors import StateError
from hafw.policy.importing.gaps import report_hidden_extensions
from hafw.policy.importing.report import Origin, Report, numbered_lines
from hafw.policy.importing.ruleset import (
    BRACES,
    KEY,
    QUOTED,
    Chain,
    Named,
    Table,
    elements,
    parse_rule,
    written_sets,
)

NFT_S_MAX = 300.0
INCLUDES_DEEP_MAX = 16
SPELLED_OUT_MAX = 256
"""Elements of a map or of a set of tuples that become a rule each."""

_NO_FILES = "no such files are here: copy them, if there were some"
_LOOK_UP = re.compile(
    rf"(?<!\. )(?<!original )(?<!reply )\b({KEY}(?: \. {KEY})*) (?:(v?map|!=) )?({BRACES}|@\S+)"
)
_FLOWTABLE = rf"(?:add\s+)?flowtable\s[^{{]*{BRACES}|flow\s+(?:add|offload)\s+@[\w-]+"
_INGRESS = rf"hook\s+ingress\s+devices?\s*=?\s*({BRACES}|\S+)\s+priority[^;\n]*"


def read_nft(file: Path, text: str, report: Report) -> list[Table]:
    """Raises ConfigError with nft's words, StateError if nft cannot be asked."""
    lines = list(_included(file, text, (file,), report))
    listing = _listed(_without_devices(lines, report), lines, report)
    rest = iter(line.strip() for line in listing.split("\n") if line.strip())
    tables = [_table(str(file), head, rest) for head in rest]
    return [table for table in tables if table is not None]


def _included(file: Path, text: str, above: tuple[Path, ...], report: Report) -> Iterator[Origin]:
    report_hidden_extensions(str(file), text, report)
    for line in numbered_lines(str(file), text):
        origin = Origin(line.file, line.line, re.sub(rf"({QUOTED})|(#).*", r"\1\2", line.text))
        found = re.fullmatch(r'\s*include\s+"([^"]+)"[\s;#]*', origin.text)
        if not found:
            yield origin
            continue
        # In a copy of the old /etc, an absolute name is meant beside the file.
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
        for each in sorted(files):
            if each in above or len(above) > INCLUDES_DEEP_MAX:
                raise origin.error(f"{each} includes itself")
            included = read_text(each, fallback="latin-1")
            if not included.strip():
                report.add(origin, "more open", f"{each} is empty: was it copied whole?")
            yield from _included(each, included, (*above, each), report)


def _without_devices(lines: list[Origin], report: Report) -> str:
    """Line for line. hafw's devices come and go, so they are told by name, not by index."""

    def no_flowtable(found: re.Match[str]) -> str:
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


def _listed(text: str, lines: list[Origin], report: Report) -> str:
    apart = ["unshare", "-n" if os.geteuid() == 0 else "-Urn"]
    script = 'PATH="$PATH:/usr/sbin"; nft -f "$0" >/dev/null && nft -s -p -y list ruleset'
    with NamedTemporaryFile("w", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        try:
            command = [*apart, "sh", "-c", script, file.name]
            done = subprocess.run(command, capture_output=True, timeout=NFT_S_MAX, check=False)
        except (OSError, subprocess.SubprocessError) as error:
            raise StateError(f"nft cannot be asked: {error}") from None
    if done.returncode == 0:
        return done.stdout.decode(errors="replace")
    said = done.stderr.decode(errors="replace").strip()
    if found := re.search(r":(\d+):[\d-]+: Error: (.*)(?:\n(.*)\n[ \t~]*(\^+))?", said):
        origin = lines[min(int(found[1]), len(lines)) - 1]
        hint = "import what `nft list ruleset` prints on the old router"
        if re.search(r"\bxt (match|target)\b", origin.text):
            hint = "iptables made this table: import what `iptables-save` prints"
        for gap in [note.origin for note in report.notes() if note.why == _NO_FILES][:1]:
            hint = f"the include at {gap.file}:{gap.line} found no files: copy them, or {hint}"
        # Under the line that it repeats, nft marks what it means.
        marked = found[0].rpartition("\n")[2]
        word = (found[3] or "")[marked.find("^") : marked.rfind("^") + 1].strip()
        raise origin.error(f"nft refuses this: {found[2]}" + f" (at `{word}`)" * bool(word), hint)
    raise StateError(f"nft cannot be asked in a namespace of its own ({said[:200]}): be root")


def _block(lines: Iterator[str]) -> list[str]:
    """Up to the brace that closes it."""
    found, depth = [], 1
    for line in lines:
        bare = re.sub(QUOTED, "", line)
        depth += bare.count("{") - bare.count("}")
        if depth == 0:
            break
        found.append(line)
    return found


def _table(file: str, head: str, rest: Iterator[str]) -> Table | None:
    table, body = Table(head.split()[1], head.split()[2]), _block(rest)
    if "flags dormant" in body:
        return None
    lines, table.written = iter(body), written_sets(body)
    for line in lines:
        if not line.endswith("{"):
            continue
        kind, name, _ = line.rsplit(" ", 2)
        inside = _block(lines)
        if kind == "chain":
            _chain(file, table, name, inside)
        else:
            before, _, listed = "\n".join(inside).partition("elements = ")
            table.named[name] = Named(kind, before.splitlines(), elements(listed))
    return table


def _chain(file: str, table: Table, name: str, body: list[str]) -> None:
    chain = table.chains[name] = Chain()
    lines = iter(body)
    for line in lines:
        if base := re.match(r"type (\w+) hook (\w+) .*priority (-?\d+); policy (\w+)", line):
            chain.type, chain.hook, chain.policy = base[1], base[2], base[4]
            chain.priority = int(base[3])
        elif not line.startswith("comment "):
            if line.endswith("{"):
                inner = table.add_chain(f"{name}_inner", Chain())
                _chain(file, table, inner, _block(lines))
                line = line[:-1] + inner
            said = re.fullmatch(r'(.*) comment "([^"]*)"', line)
            text, comment = said.groups() if said else (line, "")
            origin = Origin(file, None, f"{table.family} {table.name} {name}: {text}")
            rules = _spelled_out(text, table)
            chain.rules += [parse_rule(rule, origin, comment) for rule in rules]


def _spelled_out(text: str, table: Table) -> list[str]:
    """Rules without maps, tuples and named sets, but for those of addresses. No packet has two
    elements, so one rule for each says the same."""
    for found in _LOOK_UP.finditer(text):
        keys, how, name = found[1].split(" . "), found[2] or "", found[3]
        before, after = text[: found.start()], text[found.end() :]
        listed = table.named[name[1:]].elements if name[0] == "@" else elements(name)
        if name[1:] in table.written or any(e[0] == "*" or " timeout " in e for e in listed):
            continue
        many = not 0 < len(listed) <= SPELLED_OUT_MAX or "limit" in text or "quota" in text
        if len(keys) == 1 and "map" not in how:
            if name[0] != "@" or "addr" in keys[0] or not (listed or "ifname" in keys[0]):
                continue
            rules = [f"{before}{found[0].removesuffix(name)}{{ {', '.join(listed)} }}{after}"]
        elif how == "!=" or (many and "ifname" not in found[1]):
            continue
        else:
            rules = [_for_element(before, keys, how, element) + after for element in listed]
        return [rule for each in rules for rule in _spelled_out(each, table)]
    return [text]


def _for_element(before: str, keys: list[str], how: str, element: str) -> str:
    values, _, result = element.partition(" : ")
    asked = " ".join(f"{k} {v}" for k, v in zip(keys, values.split(" . "), strict=True))
    if how != "map":
        return f"{before}{asked} {result}".rstrip()
    address, _, port = result.partition(" . ")
    if port:
        result = f"[{address}]:{port}" if ":" in address else f"{address}:{port}"
    return f"{asked} {before.replace(' addr . port to', ' to')}{result}"
