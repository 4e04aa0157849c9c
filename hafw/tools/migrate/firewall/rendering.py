"""Rendering of the imported policy.yaml and nft file in a readable layout. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from textwrap import wrap
from typing import Any

from hafw.policy.compiler.expressions import truncate_utf8
from hafw.tools.migrate.firewall.policy_keys import Keys, sanitize_text
from hafw.tools.migrate.firewall.report import RuleOrigin
from hafw.tools.migrate.firewall.ruleset import ImportedTable

COLUMNS = 110
_BARE = re.compile(
    r"(?!(null|true|false|yes|no|on|off)$)[a-z][\w.-]*|\d+\.\d+\.[\d./-]+|\d+-\d+|\d+/[a-z]+"
)


def _flow_style(value: Any) -> str:
    """Render a value in YAML flow style. A list of one item is written as that item."""
    if isinstance(value, dict):
        return (
            "{" + ", ".join(f"{key}: {_flow_style(child)}" for key, child in value.items()) + "}"
        )
    if isinstance(value, list):
        return (
            _flow_style(value[0]) if len(value) == 1 else f"[{', '.join(map(_flow_style, value))}]"
        )
    is_bare = isinstance(value, str) and value.isascii() and _BARE.fullmatch(value)
    return str(value) if is_bare else json.dumps(value, ensure_ascii=False)


def _list_lines(items: list[Keys | str], indent: str) -> Iterator[str]:
    """Yield the lines of a YAML list. String items become comments."""
    for item in items:
        if isinstance(item, str):
            yield f"{indent}# {item}"
        elif len(line := f"{indent}- {_flow_style(item)}") <= COLUMNS:
            yield line
        else:
            for number, (key, value) in enumerate(item.items()):
                yield f"{indent}{' ' if number else '-'} {key}: {_flow_style(value)}"


def render_policy_yaml(policy: Keys, head: list[str]) -> str:
    """Render a policy as the text of policy.yaml, with the `head` lines as a comment on top."""
    lines = [f"# {sanitize_text(line, 300)}" for line in head]
    for key, value in policy.items():
        if value and key in ("rules", "tests"):
            lines += [f"{key}:", *_list_lines(value, "  ")]
        elif value and isinstance(value, dict):
            lines.append(f"{key}:")
            for name, child in value.items():
                if key == "nat":
                    lines += [f"  {name}:", *_list_lines(child, "    ")]
                elif isinstance(child, list):
                    lines.append(f"  {_flow_style(name)}: [{', '.join(map(_flow_style, child))}]")
                else:
                    lines.append(f"  {_flow_style(name)}: {_flow_style(child)}")
        elif value:
            lines.append(f"{key}: {_flow_style(value)}")
    return "\n".join(lines) + "\n"


def render_nft_file(tables: list[ImportedTable]) -> tuple[str, dict[int, RuleOrigin]]:
    """Return the text of a file for `nft -f`, and the original rule for each of its lines."""
    lines = []
    origins = {}
    for table in tables:
        lines.append(f"table {table.family} {table.name} {{")
        for name, named in table.named.items():
            lines += [f"  {named.kind} {name} {{", *(f"    {line}" for line in named.lines)]
            if named.elements:
                whole = ", ".join(element.replace(" ", "\0") for element in named.elements)
                rows = wrap(whole, COLUMNS, break_long_words=False, break_on_hyphens=False)
                lines += [
                    "    elements = {",
                    *("      " + r.replace("\0", " ") for r in rows),
                    "    }",
                ]
            lines.append("  }")
        for name, chain in table.chains.items():
            lines.append(f"  chain {name} {{")
            if chain.hook:
                hook = f"hook {chain.hook} priority {chain.priority}"
                lines.append(f"    type {chain.type} {hook}; policy {chain.policy};")
            for rule in chain.rules:
                shortened = truncate_utf8(sanitize_text(rule.comment, 120), 120)
                comment = f' comment "{shortened}"' if shortened else ""
                text = re.sub(r"meta l4proto (tcp|udp) (?=\1 )", "", str(rule))
                lines.append(f"    {text or 'continue'}{comment}")
                origins[len(lines)] = rule.origin
            lines.append("  }")
        lines.append("}")
    return "\n".join(lines) + "\n", origins
