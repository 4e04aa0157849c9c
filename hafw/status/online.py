"""The verdict: whether hosts have their router, Internet and name service (ADR 0021). Pure.

The catalogue says what a condition takes away from the hosts (`Kind.takes`). Each gateway judges
by its own conditions what hosts get from it (`judge_gateway`), and puts that into its report. The
verdict combines the reports of the ACTIVE gateways with what is known about the groups
(`find_verdict`), so it is the same on every node.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from hafw.base.conditions import Condition, comparison, providers, status
from hafw.base.conditions.model import Need, Subject
from hafw.status.condition_rows import condition_of, headline, problem_row
from hafw.status.model import NeedRow, OnlineState, ProblemRow, ReportRow, StatusTables, Verdict
from hafw.status.verdict import HOLDER_MISSING, newest_reports

_IN_DOUBT = HOLDER_MISSING - {status.NO_ACTIVE_NODE.code} | {comparison.SPLIT_BRAIN.code}
"""The conditions of a group with which it is not known whether hosts have their router."""
_ALARMS = {status.NO_MAJORITY.code: "NO MAJORITY", comparison.SPLIT_BRAIN.code: "SPLIT BRAIN"}
_WORST_FIRST: tuple[OnlineState, ...] = ("outage", "unknown", "online")
_WORDS = {Need.ROUTER: "router", Need.INTERNET: "Internet", Need.NAMES: "DNS"}


class Line(NamedTuple):
    """One way to the Internet: a provider, an uplink, or a provider that is an uplink."""

    families: Collection[int]
    provider: str = ""
    segment: str = ""
    uplink: int | None = None


class Offer(NamedTuple):
    """What a gateway is configured to give the hosts, as far as hafw can see it."""

    families: Collection[int]
    lines: Sequence[Line] = ()
    checks_upstream: bool = False
    name_services: Collection[str] = ()
    name_families: Collection[int] = ()


# ---- one gateway -------------------------------------------------------------------------------


def judge_gateway(node: str, offer: Offer, conditions: Iterable[Condition]) -> list[NeedRow]:
    """Return what hosts get from a gateway with these conditions, while it is ACTIVE.

    A condition about one line takes the Internet away only if no other line is left. Of several
    causes, the first one is named.
    """
    losses = [condition for condition in conditions if _takes(condition, offer)]
    rows = []
    for need in Need:
        for family in sorted(offer.families):
            in_family = [loss for loss in losses if _family(loss) in (0, family)]
            if cause := _cause(need, family, offer, in_family):
                rows.append(_lost(need, family, node, cause))
            elif _is_offered(need, family, offer):
                rows.append(_row(need, family, "online", node))
    return rows


def _takes(condition: Condition, offer: Offer) -> Need | None:
    """Return what a condition takes away from the hosts of a gateway."""
    fields = condition.fields
    if condition.kind is providers.PROVIDER_LINE and fields["state"] == "up":
        return None
    if "service" in fields and fields["service"] not in offer.name_services:
        return None
    return condition.kind.takes


def _family(condition: Condition) -> int:
    """Return the address family that a condition is about, or 0 if it is about both."""
    fields = condition.fields
    if condition.kind.takes_family:
        return condition.kind.takes_family
    if "ipv6" in fields:
        return 6 if fields["ipv6"] else 4
    if "family" not in fields and (address := fields.get("address") or fields.get("network")):
        return 6 if ":" in str(address) else 4
    family = fields.get("family")
    return family if isinstance(family, int) else 0


def _cause(need: Need, family: int, offer: Offer, losses: list[Condition]) -> Condition | None:
    """Return the first of the losses in one family that leaves a need unmet."""
    for loss in losses:
        if loss.kind.takes is need and not _is_of_one_line(loss, offer):
            return loss
    lines = [line for line in offer.lines if family in line.families]
    if need is not Need.INTERNET or not lines:
        return None
    if all(any(_concerns(loss, line) for loss in losses) for line in lines):
        return next(loss for loss in losses if any(_concerns(loss, line) for line in lines))
    return None


def _is_of_one_line(condition: Condition, offer: Offer) -> bool:
    """Return True if another line could make up for a condition."""
    fields = condition.fields
    if "provider" in fields or "uplink" in fields:
        return True
    if condition.kind.takes is Need.INTERNET and "segment" in fields:
        return bool(offer.lines)
    return any(_concerns(condition, line) for line in offer.lines)


def _concerns(condition: Condition, line: Line) -> bool:
    """Return True if a condition names a line, or the line's segment."""
    for name in ("provider", "uplink", "segment"):
        if name in condition.fields:
            return bool(condition.fields[name] == getattr(line, name))
    return False


def _is_offered(need: Need, family: int, offer: Offer) -> bool:
    """Return True if hafw would notice that hosts lack a need in this family."""
    if need is Need.NAMES:
        return bool(offer.name_services) and family in offer.name_families
    if need is Need.INTERNET and offer.lines:
        return any(family in line.families for line in offer.lines)
    return need is Need.ROUTER or offer.checks_upstream


def _row(need: Need, family: int, state: OnlineState, node: str) -> NeedRow:
    """Return the row of a need, without a cause."""
    return {
        "need": need.value, "family": family, "state": state, "scope": node, "part": "",
        "code": "", "cause": "",
    }  # fmt: skip


def _lost(need: Need, family: int, scope: str, cause: Condition) -> NeedRow:
    """Return the row of a need that a condition takes away."""
    row = _row(need, family, "outage", scope)
    row["code"] = cause.code
    row["cause"] = headline(cause)
    if need is Need.ROUTER and cause.fields.get("segment"):
        row["part"] = f"segment {cause.fields['segment']}"
    return row


# ---- the cluster -------------------------------------------------------------------------------


def find_verdict(tables: StatusTables, problems: list[ProblemRow]) -> Verdict:
    """Return what hosts get now, from the status tables of any nodes and their problems."""
    found = [*_needs_by_problems(tables, problems), *_needs_by_holders(tables)]
    worst: dict[tuple[str, int], NeedRow] = {}
    for row in sorted(found, key=lambda row: _WORST_FIRST.index(row["state"])):
        worst.setdefault((row["need"], row["family"]), row)
    needs = [worst[need, family] for need in Need for family in (4, 6) if (need, family) in worst]
    routers = {row["state"] for row in needs if row["need"] == Need.ROUTER}
    if any(row["state"] == "outage" for row in needs):
        return {"state": "outage", "summary": _outage_summary(needs), "needs": needs}
    if routers != {"online"}:
        summary = "it is not known whether hosts have their router"
        return {"state": "unknown", "summary": summary, "needs": needs}
    return {"state": "online", "summary": _online_summary(needs), "needs": needs}


def _needs_by_problems(tables: StatusTables, problems: list[ProblemRow]) -> Iterator[NeedRow]:
    """Yield what hosts lose by the problems of groups, and by those of a BACKUP that they use."""
    groups = {row["group"] for row in tables["groups"]}
    for problem in problems:
        condition = condition_of(problem)
        kind = condition.kind
        scope = problem["scope"]
        is_in_doubt = condition.code in _IN_DOUBT
        is_of_group = kind.subject is Subject.GROUP
        if not (is_in_doubt or (kind.takes and (is_of_group or kind.takes_as_backup))):
            continue
        for family in _vip_families(tables):
            if _family(condition) not in (0, family):
                continue
            row = _lost(kind.takes or Need.ROUTER, family, scope, condition)
            if is_in_doubt:
                row["state"] = "unknown"
            lacking = {other["scope"] for other in problems if other.get("code") == kind.code}
            if is_of_group and not groups <= lacking:
                row["part"] = f"group {scope}"
            yield row


def _needs_by_holders(tables: StatusTables) -> Iterator[NeedRow]:
    """Yield what each ACTIVE gateway says that hosts get from it."""
    reports = {row["of"]: row for row in newest_reports(tables)}
    has_one_group = len({row["group"] for row in tables["groups"]}) <= 1
    for node in _holders(tables):
        for row in (
            _needs_of(reports[node], tables) if node in reports else _unreported(node, tables)
        ):
            if row["need"] == Need.ROUTER and row["state"] == "outage" and not has_one_group:
                # Unfitness is not reported by group, so the gateway may still forward its own.
                yield {**row, "state": "unknown"}
            else:
                yield row


def _holders(tables: StatusTables) -> list[str]:
    """Return the gateways that hold a group, by hafw-leased or else by the reports."""
    views = {row["holder"] for row in tables["groups"] if row["holder"] is not None}
    if views:
        return sorted(views - {"-"})
    return sorted(row["of"] for row in newest_reports(tables) if "ACTIVE" in row["roles"].values())


def _needs_of(report: ReportRow, tables: StatusTables) -> list[NeedRow]:
    """Return what hosts get from a gateway while it is ACTIVE, also if it runs 0.11.0."""
    if needs := report.get("needs"):
        return needs
    node = report["of"]
    conditions = [condition_of(row) for row in report["problem_texts"] if row["scope"] == node]
    return judge_gateway(node, Offer(_vip_families(tables)), conditions)


def _unreported(node: str, tables: StatusTables) -> list[NeedRow]:
    """Return what is known of a holder without a report: its lease shows that it is a router."""
    return [_row(Need.ROUTER, family, "online", node) for family in _vip_families(tables)]


def _vip_families(tables: StatusTables) -> list[int]:
    """Return the address families in which the gateways are routers."""
    families = {6 if ":" in vip else 4 for row in tables["groups"] for vip in row["vips"]}
    families |= {row["family"] for report in tables["reports"] for row in report.get("needs", ())}
    return sorted(families) or [4]


# ---- words -------------------------------------------------------------------------------------


def _online_summary(needs: list[NeedRow]) -> str:
    """Return a sentence such as ``hosts have their router and Internet (IPv4, IPv6)``."""
    by_families: dict[str, list[str]] = {}
    for need, word in _WORDS.items():
        if families := _family_names(needs, need, "online"):
            by_families.setdefault(families, []).append(word)
    parts = [f"{_join(words)} ({families})" for families, words in by_families.items()]
    return f"hosts have their {', and '.join(parts)}"


def _outage_summary(needs: list[NeedRow]) -> str:
    """Return a sentence such as ``hosts have no Internet over IPv6``."""
    lacks = []
    for need, word in _WORDS.items():
        lost = [row for row in needs if (row["need"], row["state"]) == (need, "outage")]
        if not lost:
            continue
        place = f" for {lost[0]['part']}" if lost[0]["part"] else ""
        is_partial = any(row["state"] == "online" for row in needs if row["need"] == need)
        over = f" over {_family_names(needs, need, 'outage')}" if is_partial else ""
        lacks.append(f"no {word}{place}{over}")
    return f"hosts have {_join(lacks)}"


def _family_names(needs: list[NeedRow], need: Need, state: OnlineState) -> str:
    """Return the families in which a need has this state, such as ``IPv4, IPv6``."""
    rows = [row for row in needs if (row["need"], row["state"]) == (need, state)]
    return ", ".join(f"IPv{row['family']}" for row in rows)


def _join(words: list[str]) -> str:
    """Join words with commas and a last "and"."""
    return " and ".join(filter(None, [", ".join(words[:-1]), words[-1]]))


def verdict_sentence(verdict: Verdict) -> str:
    """Return the verdict for people: its summary, after a word of alarm unless all is well."""
    if verdict["state"] == "outage":
        return f"OUTAGE: {verdict['summary']}"
    for row in verdict["needs"]:
        if row["code"] in _ALARMS:
            return f"{_ALARMS[row['code']]}: {verdict['summary']}"
    return verdict["summary"]


def outage_rows(cluster: str, verdict: Verdict) -> list[ProblemRow]:
    """Return an outage as one problem of the cluster, for those who are told only of problems."""
    if verdict["state"] != "outage":
        return []
    return [problem_row(cluster, comparison.OUTAGE(text=verdict["summary"]))]
