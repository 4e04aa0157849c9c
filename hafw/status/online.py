"""The verdict: whether hosts have their router, Internet and name service (ADR 0021). Pure.

A need is online only if something has been seen to work (`NeedEvidence`), and no condition takes
it away (`Kind.takes`). Without either it is unknown. Each gateway judges what hosts get from it
(`judge_gateway`), and puts that into its report. The verdict combines the reports of the ACTIVE
gateways with what is known about the groups (`find_verdict`), so it is the same on every node.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from hafw.base.conditions import Condition, comparison, neighbours, providers, status
from hafw.base.conditions.model import NOTE, Need, Subject
from hafw.base.needs import NeedEvidence
from hafw.status.condition_rows import condition_of, headline, problem_row
from hafw.status.model import NeedRow, OnlineState, ProblemRow, StatusTables, Verdict
from hafw.status.verdict import HOLDER_MISSING, newest_reports

_IN_DOUBT = HOLDER_MISSING - {status.NO_ACTIVE_NODE.code} | {comparison.SPLIT_BRAIN.code}
"""The conditions of a group with which it is not known whether hosts have their router."""
_ALARMS = {status.NO_MAJORITY.code: "NO MAJORITY", comparison.SPLIT_BRAIN.code: "SPLIT BRAIN"}
_WITHOUT_FAULT = (neighbours.NOT_SEEN.code, neighbours.HOSTS_SILENT.code)
_WORST_FIRST: tuple[OnlineState, ...] = ("outage", "unknown", "online")
_WORDS = {Need.ROUTER: "router", Need.INTERNET: "Internet", Need.NAMES: "DNS"}
_NOBODY_HEARD = neighbours.NOT_SEEN(what="a host or another gateway")
_NO_LINE_HEARD = neighbours.NOT_SEEN(what="the router of any line")
_Judgement = tuple[OnlineState, Condition | None]
"""The state of a need, and the cause unless it is online."""


class Line(NamedTuple):
    """One way to the Internet: a provider, an uplink, or a provider that is an uplink."""

    families: Collection[int]
    provider: str = ""
    segment: str = ""
    uplink: int | None = None


class Offer(NamedTuple):
    """What a gateway is configured to give the hosts, and what it has seen of that."""

    families: Collection[int]
    lines: Sequence[Line] = ()
    checks_upstream: bool = False
    name_services: Collection[str] = ()
    evidence: Sequence[NeedEvidence] = ()


# ---- one gateway -------------------------------------------------------------------------------


def judge_gateway(node: str, offer: Offer, conditions: Iterable[Condition]) -> list[NeedRow]:
    """Return what hosts get from a gateway with these conditions, while it is ACTIVE.

    A condition about one line takes the Internet away only if no other line is left. Of several
    causes, the first one is named.
    """
    # The evidence says which line a silent router belongs to, and its condition does not.
    of_lines = [seen.doubt for seen in offer.evidence if seen.need is Need.INTERNET]
    losses = [found for found in conditions if _takes(found, offer) and found not in of_lines]
    rows = []
    for need in Need:
        for family in sorted(offer.families):
            in_family = [loss for loss in losses if _family(loss) in (0, family)]
            if judgement := _judge(need, family, offer, in_family):
                state, cause = judgement
                rows.append(_row(need, family, state, node, cause))
    return rows


def _judge(need: Need, family: int, offer: Offer, losses: list[Condition]) -> _Judgement | None:
    """Return the state of a need in one family, or None if the gateway does not provide it."""
    for loss in losses:
        if loss.kind.takes is need and not _is_of_one_line(loss, offer):
            return "outage", loss
    evidence = [
        seen for seen in offer.evidence if seen.need is need and seen.family in (0, family)
    ]
    if need is Need.INTERNET:
        return _judge_internet(family, offer, losses, evidence)
    if doubts := [seen.doubt for seen in evidence if seen.doubt]:
        return "unknown", doubts[0]
    if evidence:
        return "online", None
    return ("unknown", _NOBODY_HEARD) if need is Need.ROUTER else None


def _judge_internet(
    family: int, offer: Offer, losses: list[Condition], evidence: list[NeedEvidence]
) -> _Judgement | None:
    """Return whether a line works in one family. `evidence` is that of the lines and routers."""
    doubts = [seen.doubt for seen in evidence if seen.doubt]
    silent = [doubt for doubt in doubts if doubt.kind.takes]
    lines = [line for line in offer.lines if family in line.families]
    if not lines:
        # A default router that answers says nothing about the Internet behind it.
        if doubts:
            state: OnlineState = "outage" if len(silent) == len(evidence) else "unknown"
            return state, (silent or doubts)[0]
        return ("online", None) if offer.checks_upstream and not offer.lines else None
    causes = []
    working = []
    for line in lines:
        if found := _line_losses(line, losses, evidence):
            causes += found
        else:
            working.append(line)
    if not working:
        return "outage", next(cause for cause in (*losses, *silent) if cause in causes)
    if silent:
        return "unknown", silent[0]  # Nothing leads the flows past that router.
    left = [seen for line in working for seen in evidence if _is_about(seen, line)]
    if any(seen.doubt is None for seen in left):
        return "online", None
    return "unknown", left[0].doubt if left else _NO_LINE_HEARD


def _line_losses(
    line: Line, losses: list[Condition], evidence: list[NeedEvidence]
) -> list[Condition]:
    """Return the conditions that show a line to be dead."""
    doubts = [seen.doubt for seen in evidence if seen.doubt and _is_about(seen, line)]
    found = [loss for loss in losses if _concerns(loss, line)]
    if any(doubt.kind is providers.PROVIDER_UNANSWERED for doubt in doubts):
        # The notes say that hafw avoids the line, which it does on a suspicion.
        found = [loss for loss in found if loss.severity is not NOTE]
    return found + [doubt for doubt in doubts if doubt.kind.takes]


def _is_about(evidence: NeedEvidence, line: Line) -> bool:
    """Return True if evidence is about a line."""
    if evidence.provider or line.provider:
        return evidence.provider == line.provider
    return (evidence.segment, evidence.uplink) == (line.segment, line.uplink)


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


def _row(
    need: Need, family: int, state: OnlineState, scope: str, cause: Condition | None
) -> NeedRow:
    """Return the row of a need. `cause` says why it is not online."""
    segment = cause.fields.get("segment") if cause and need is Need.ROUTER else ""
    return {
        "need": need.value,
        "family": family,
        "state": state,
        "scope": scope,
        "part": f"segment {segment}" if segment else "",
        "code": cause.code if cause else "",
        "cause": headline(cause) if cause else "",
    }


# ---- the cluster -------------------------------------------------------------------------------


def find_verdict(tables: StatusTables, problems: list[ProblemRow]) -> Verdict:
    """Return what hosts get now, from the status tables of any nodes and their problems."""
    found = [*_needs_by_problems(tables, problems), *_needs_by_holders(tables)]
    worst: dict[tuple[str, int], NeedRow] = {}
    for row in sorted(found, key=lambda row: _WORST_FIRST.index(row["state"])):
        worst.setdefault((row["need"], row["family"]), row)
    needs = [worst[need, family] for need in Need for family in (4, 6) if (need, family) in worst]
    if any(row["state"] == "outage" for row in needs):
        return {"state": "outage", "summary": _outage_summary(needs), "needs": needs}
    if not needs or any(row["state"] == "unknown" for row in needs):
        return {"state": "unknown", "summary": _unknown_summary(needs), "needs": needs}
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
            state: OnlineState = "unknown" if is_in_doubt else "outage"
            row = _row(kind.takes or Need.ROUTER, family, state, scope, condition)
            lacking = {other["scope"] for other in problems if other.get("code") == kind.code}
            if is_of_group and not groups <= lacking:
                row["part"] = f"group {scope}"
            yield row


def _needs_by_holders(tables: StatusTables) -> Iterator[NeedRow]:
    """Yield what each ACTIVE gateway says that hosts get from it."""
    reports = {row["of"]: row for row in newest_reports(tables)}
    has_one_group = len({row["group"] for row in tables["groups"]}) <= 1
    for node in _holders(tables):
        needs = reports[node]["needs"] if node in reports else []
        for row in needs or _unreported(node, tables):
            is_lost = (row["need"], row["state"]) == (Need.ROUTER, "outage")
            if is_lost and not has_one_group and row["code"] != neighbours.SEGMENT_DEAD.code:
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


def _unreported(node: str, tables: StatusTables) -> list[NeedRow]:
    """Return the needs of a holder without a report. Its lease does not show what hosts get."""
    cause = neighbours.NOT_SEEN(what=f"hafwd on {node}")
    return [_row(Need.ROUTER, family, "unknown", node, cause) for family in _vip_families(tables)]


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


def _unknown_summary(needs: list[NeedRow]) -> str:
    """Return a sentence such as ``it is not known whether hosts have their DNS (CAUSE)``.

    The cause is named if it is a note, because no problem then explains the verdict.
    """
    unknown = [row for row in needs if row["state"] == "unknown"]
    names = {row["need"] for row in unknown} or {Need.ROUTER}
    if Need.ROUTER in names:
        names = {Need.ROUTER}  # Everything else depends on it.
    words = _join([word for need, word in _WORDS.items() if need in names])
    is_partial = len(unknown) == 1 and len({row["family"] for row in needs}) > 1
    over = f" over IPv{unknown[0]['family']}" if is_partial else ""
    why = f" ({unknown[0]['cause']})" if unknown and lacks_evidence(unknown[0]) else ""
    return f"it is not known whether hosts have their {words}{over}{why}"


def lacks_evidence(row: NeedRow) -> bool:
    """Return True if a need is unknown although hafw knows of no fault, as at night."""
    return row["state"] == "unknown" and row["code"] in _WITHOUT_FAULT


def is_quiet_or_online(verdict: Verdict) -> bool:
    """Return True if nothing suggests that hosts lack anything."""
    needs = verdict["needs"]
    return bool(needs) and all(row["state"] == "online" or lacks_evidence(row) for row in needs)


def _outage_summary(needs: list[NeedRow]) -> str:
    """Return a sentence such as ``hosts have no Internet over IPv6``."""
    lacks = []
    for need, word in _WORDS.items():
        lost = [row for row in needs if (row["need"], row["state"]) == (need, "outage")]
        if not lost:
            continue
        place = f" for {lost[0]['part']}" if lost[0]["part"] else ""
        # A default router that answers has no row, and a silent one proves only its own family.
        is_one_router = len(lost) == 1 and lost[0]["code"] == neighbours.DEFAULT_ROUTER_SILENT.code
        is_dual_stack = len({row["family"] for row in needs}) > 1
        is_partial = any(row["state"] == "online" for row in needs if row["need"] == need)
        is_partial |= is_one_router and is_dual_stack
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
