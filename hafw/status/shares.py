"""Show how the flows of balanced groups are shared among the gateways. Pure."""

from __future__ import annotations

import math

from hafw.base.human import first_few
from hafw.status.layout import columns, paragraph
from hafw.status.model import BalanceRow, StatusDocument

HEADS = ("group", "owner", "weight", "share", "long flows", "packets", "load", "dispatched over")
ENGINE_HEADS = ("group", "engine on", "share", "total flows", "total bytes", "waiting packets")
ROWS_MAX = 8
"""With more rows than this, the groups are summed up by owner."""


def newest_shares(document: StatusDocument) -> list[BalanceRow]:
    """Return the freshest row of the table ``balance`` for each group and owner."""
    by_owner: dict[tuple[str, str], list[BalanceRow]] = {}
    for row in document["balance"]:
        by_owner.setdefault((row["group"], row["owner"]), []).append(row)
    return [
        min(rows, key=lambda row: math.inf if row["age_ms"] is None else row["age_ms"])
        for rows in by_owner.values()
    ]


def flows_left(document: StatusDocument, node: str) -> str:
    """Return which balanced flows a node may still carry, or "" if it can be switched off."""
    reasons = []
    for row in newest_shares(document):
        if row["owner"] != node:
            continue
        group = row["group"]
        director = row["director"] or "the ACTIVE node"
        engine = row.get("engine")
        if count := row["flows"] or row["carried"]:
            reasons.append(f"it still carries {count} flow{'s' if count > 1 else ''} of {group}")
        elif row["flows"] is None:
            reasons.append(f"{director} has not reported who owns the flows of {group}")
        elif row["share"] or (engine and not engine["why_not"] and director != node):
            reasons.append(f"{director} may still hand it flows of {group}")
    return first_few(reasons, 3)


def share_lines(rows: list[BalanceRow], width: int) -> list[str]:
    """Render the table of shares, and the reasons why gateways take no flows."""
    if len(rows) <= ROWS_MAX:
        table = [_cells(row, rows) for row in rows]
        lines = columns(HEADS, table, width, drop=("load", "packets", "dispatched over"))
    else:
        table = [_sums(owner, rows) for owner in sorted({row["owner"] for row in rows})]
        lines = columns(("owner", "long flows, all groups", "dispatched to it"), table, width)
    idle: dict[tuple[str, str], list[str]] = {}
    for row in rows:
        if row["why_not"]:
            idle.setdefault((row["owner"], row["why_not"]), []).append(row["group"])
    for (owner, why), groups in idle.items():
        verb = "forwards" if any(row.get("engine") for row in rows) else "takes"
        text = f"{owner} {verb} no flows of {first_few(groups)}: {why}"
        lines += paragraph(text, width, rest="  ")
    for row in rows:
        for why, count in row.get("staying", {}).items():
            text = f"{row['group']}: {why}" + (f" ({count} now)" if count else "")
            lines += paragraph(text, width, rest="  ")
    return lines


def engine_lines(rows: list[BalanceRow], width: int) -> list[str]:
    """Render the table of the engines that share inspection, or nothing if there are none."""
    engines = [(row["group"], row["owner"], e) for row in rows if (e := row.get("engine"))]
    table = [
        [
            group,
            node,
            f"{engine['share']:.0%}",
            *map(_short, (engine["flows"], engine["bytes"], engine["backlog"])),
        ]
        for group, node, engine in engines
    ]
    lines = ["", *columns(ENGINE_HEADS, table, width)] if table else []
    for group, node, engine in engines:
        if engine["why_not"]:
            text = f"{node} inspects no flows of {group}: {engine['why_not']}"
            lines += paragraph(text, width, rest="  ")
    return lines


def _cells(row: BalanceRow, rows: list[BalanceRow]) -> list[str]:
    """Return the cells of one owner's row in the table of shares, in the order of `HEADS`."""
    first = [row["group"], row["owner"], str(row["weight"])]
    if row["flows"] is None:
        return [*first, "-", "unknown", "-", "-", "-"]
    return [
        *first,
        f"{row['share']:.0%}",
        _part(row["flows"], [other for other in rows if other["group"] == row["group"]]),
        _short(row["packets"] or 0),
        f"{row['load']:.0%}",
        "(director)" if row["owner"] == row["director"] else ", ".join(row["links"] or ()) or "-",
    ]


def _sums(owner: str, rows: list[BalanceRow]) -> list[str]:
    """Return the cells with one owner's flows and dispatched flows, summed over all groups."""
    own = [row for row in rows if row["owner"] == owner]
    if any(row["flows"] is None for row in own):
        return [owner, "unknown", "-"]
    dispatched = sum(row["flows"] or 0 for row in own if row["director"] != owner)
    return [owner, _part(sum(row["flows"] or 0 for row in own), rows), str(dispatched)]


def _part(flows: int, among: list[BalanceRow]) -> str:
    """Format a number of flows with its percentage of all flows in `among`."""
    total = sum(row["flows"] or 0 for row in among)
    return f"{flows} ({flows / total:.0%})" if flows else "0"


def _short(count: int) -> str:
    """Format a count, abbreviated with M, G or T from one million on."""
    for size, letter in ((10**12, "T"), (10**9, "G"), (10**6, "M")):
        if count >= size:
            return f"{count / size:.1f}{letter}"
    return str(count)
