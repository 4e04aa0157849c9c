"""Build a self-contained HTML page, without scripts, fonts or images.

Any string that is not an `Html` is treated as text and escaped.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from html import escape

STYLE = """
:root { color-scheme: light; --paper: #fff; --ink: #1c2128; --dim: #57606a; --rule: #d0d7de;
  --lane: #f1f3f6; --blue: #2f6fc4; --good: #1a7f4b; --bad: #c4262e; --warn: #9a6700 }
@media screen and (prefers-color-scheme: dark) {
  :root { color-scheme: dark; --paper: #12161c; --ink: #e3e8ee; --dim: #9aa5b1; --rule: #37404b;
    --lane: #1d242d; --blue: #68a5f2; --good: #52c48a; --bad: #ff8580; --warn: #e3b341 } }
* { box-sizing: border-box; print-color-adjust: exact; -webkit-print-color-adjust: exact }
body { font: 15px/1.5 system-ui, sans-serif; color: var(--ink); background: var(--paper);
  max-width: 66rem; margin: 0 auto; padding: 1rem 1rem 3rem; overflow-wrap: break-word }
h1 { font-size: 1.7em; line-height: 1.25; margin-bottom: .3em }
h2 { font-size: 1.3em; margin-top: 2em; padding-top: .7em; border-top: 1px solid var(--rule) }
h3 { font-size: 1.05em; margin: 1.5em 0 .4em }
h2, h3 { break-after: avoid }
a { color: var(--blue) }
p, dt, th, .axis, small { color: var(--dim) }
.good { color: var(--good) } .bad { color: var(--bad) }
ul { border-left: 4px solid var(--bad); background: var(--lane); padding: .6em 1em .6em 1.8em }
dl { display: grid; grid-template-columns: repeat(auto-fit, minmax(9em, 1fr)); gap: .6em }
dl div { background: var(--lane); padding: .6em .8em; border-radius: 6px }
dt { font-size: .85em } dd { margin: 0; font-size: 1.35em; font-weight: 600 }
.table { overflow-x: auto; margin: 1em 0 }
table { border-collapse: collapse; width: 100%; font-size: .87em }
th, td { text-align: left; padding: .25em .6em; border-bottom: 1px solid var(--rule) }
th { font-weight: 500; vertical-align: bottom } td:first-child { min-width: 9.5em }
.number { text-align: right; font-variant-numeric: tabular-nums } td.number { white-space: nowrap }
figure, tr, dl { break-inside: avoid }
figure { margin: 1.3em 0 } figcaption { font-weight: 600; margin-bottom: .4em }
figcaption small { display: block; font-weight: 400 }
.lanes { display: grid; grid-template-columns: 9.5em minmax(0, 1fr); gap: 3px .7em;
  align-items: center; font-size: .82em; line-height: 1.25; padding-right: 1em }
.lanes > span { text-align: right } .lanes small { display: block; font-size: .9em }
svg { display: block; width: 100%; background: var(--lane) }
path { vector-effect: non-scaling-stroke; fill: none }
.count { fill: var(--blue) } .active { fill: var(--good) } .both { fill: var(--bad) }
.grid { stroke: var(--rule) } .lag { stroke: var(--blue); stroke-width: 2 }
.mark { stroke: var(--ink); stroke-width: 1.5; stroke-dasharray: 4 3 }
.unsynced { fill: var(--warn); opacity: .4 } .heard { fill: var(--good); opacity: .5 }
.axis { position: relative; height: 1.4em }
.axis span { position: absolute; transform: translateX(-50%); white-space: nowrap }
@media (max-width: 34rem) { .lanes { grid-template-columns: 6.5em minmax(0, 1fr) }
  .axis .minor { display: none } }
@media print { body { font-size: 9.5pt; padding: 0 } .table { overflow: visible }
  section { break-before: page } section h2 { border: 0; margin-top: 0 }
  th, td { padding: 0 .5em } a { color: inherit; text-decoration: none } }
@page { margin: 14mm }
"""
_NUMBER = re.compile(r"[-?]|<?[\d.,]+( (ms|s|MB))?")


class Html(str):
    """A string that is already HTML markup and must not be escaped again."""


def tag(name: str, *children: str, **attributes: object) -> Html:
    """Render an HTML element, escaping text children. `name` may include a class, as in
    ``p.bad``.
    """
    name, _, kind = name.partition(".")
    given = attributes | ({"class": kind} if kind else {})
    words = "".join(f' {k.replace("_", "-")}="{escape(str(v))}"' for k, v in given.items())
    inner = "".join(child if isinstance(child, Html) else escape(child) for child in children)
    return Html(f"<{name}{words}>{inner}</{name}>")


def verdict(word: str) -> Html:
    """Render an outcome in bold: green if it is "passed", otherwise red and in capitals."""
    return tag("b.good", word) if word == "passed" else tag("b.bad", word.upper())


def reasons(lines: Sequence[str]) -> Html:
    """Render failure reasons as an HTML list; empty if there are none."""
    return tag("ul", *(tag("li", line) for line in lines)) if lines else Html()


def figures(values: Mapping[str, str]) -> Html:
    """Render labelled headline numbers as an HTML definition list."""
    return tag("dl", *(tag("div", tag("dt", k), tag("dd", v)) for k, v in values.items()))


def table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> Html:
    """Render an HTML table with numeric columns right-aligned; empty if there are no rows."""
    kinds = [
        ".number" if all(map(_NUMBER.fullmatch, column)) else ""
        for column in zip(*rows, strict=True)
    ]

    def line(cell: str, row: Sequence[str]) -> Html:
        return tag("tr", *(tag(cell + kind, text) for kind, text in zip(kinds, row, strict=True)))

    if not rows:
        return Html()
    body = tag("tbody", *(line("td", row) for row in rows))
    return tag("div.table", tag("table", tag("thead", line("th", head)), body))


def page(title: str, outcome: str, parts: Iterable[Html]) -> bytes:
    """Return a complete HTML document with the title, the outcome and the given body parts."""
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        '<meta http-equiv="Content-Security-Policy" '
        "content=\"default-src 'none'; style-src 'unsafe-inline'\">\n"
        f"{tag('title', f'{title}: {outcome}')}<style>{STYLE}</style></head>\n"
        f"{tag('body', tag('h1', f'{title}: ', verdict(outcome)), *parts)}</html>\n"
    ).encode(errors="replace")
