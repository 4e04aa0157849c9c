"""Render the overview of `hafwctl status`: verdict, problems, and a row for each node. Pure.

A node that was not asked is shown from its report, so any node can show the whole cluster.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from datetime import datetime
from operator import itemgetter

from hafw.base.conditions import (
    Condition,
    aws,
    comparison,
    hafwd,
    leased,
    providers,
    status,
    syncd,
)
from hafw.base.conditions.catalogue import ROUTINE_NOTES
from hafw.base.conditions.model import FAILURE
from hafw.base.conditions.notifications import ACKNOWLEDGED
from hafw.base.human import format_ago_s
from hafw.status.causes import find_causes
from hafw.status.condition_rows import condition_of, headline, stall_note_rows
from hafw.status.drill_text import drill_lines
from hafw.status.flood import lag_warnings
from hafw.status.layout import columns, paragraph
from hafw.status.lease_length import length_sentence, outage_sentence
from hafw.status.model import ProblemRow, ReportRow, StatusDocument, SurvivalRow
from hafw.status.online import is_quiet_or_online, verdict_sentence
from hafw.status.promise import deciding_rows, survives_any_loss, unsynced_successors
from hafw.status.shares import engine_lines, flows_left, newest_shares, share_lines
from hafw.status.verdict import SAID_ABOVE, newest_reports

HEADS = ("node", "role", "fit", "synced", "lag", "policy", "last move")
NAMES_MAX = 3
CONSEQUENCES_MAX = 4
"""The most lines about consequences under one root cause."""
STATES = {"draining": "being drained", "maintenance": "in maintenance", "left": "no member"}
_SHOWN_NOTES = (
    ACKNOWLEDGED.code,
    leased.TAKE_OVER_UNAVAILABLE.code,
    comparison.RELEASES_DIFFER.code,
)


def render_overview(
    document: StatusDocument, *, width: int, now: datetime, verbose: bool = False
) -> str:
    """Render the overview of a status document. With `verbose`, the caller adds the details."""
    lines = paragraph(first_line(document), width)
    for title, failures in (("PROBLEMS", True), ("WARNINGS", False)):
        found = root_causes(worst_first(document), failures=failures)
        if found:
            lines += ["", title, *_problem_lines(found, width)]
    if promise := promise_sentences(document):
        lines += [""] if document["problems"] else []
        lines += paragraph(promise[0], width)
        for advice in promise[1:]:
            lines += paragraph(advice, width, first="  -> ", rest="     ")
    table = node_rows(document, now)
    lines += ["", *columns(HEADS, table, width, drop=("lag", "policy", "last move", "synced"))]
    if uplinks := provider_sentences(document):
        lines += ["", *(line for sentence in uplinks for line in paragraph(sentence, width))]
    if shares := newest_shares(document):
        lines += ["", *share_lines(shares, width), *engine_lines(shares, width)]
    if fast := fast_path_sentences(document):
        lines += ["", *(line for sentence in fast for line in paragraph(sentence, width))]
    if not document["nodes"]:
        lines += ["", *paragraph(_source_sentence(document), width)]
    notes_from = len(lines)
    if verbose and (length := document.get("lease_length")):
        lines += paragraph(f"{length_sentence(length)} {outage_sentence(length)}", width)
    lines += _return_lines(document, width)
    for line in drill_lines(newest_reports(document), now):
        lines += paragraph(line, width)
    for row in document["notes"]:
        if row.get("code") in (aws.POINTS_HERE.code, aws.POINTS_AWAY.code):
            lines += paragraph(f"{row['node']}: {row['note']}", width)
    for row in stall_note_rows(document["notes"]):
        if row["fields"]["lost"]:
            lines += paragraph(f"Note: {row['note']}", width)
    shown = [row["note"] for row in document["notes"] if row.get("code") in _SHOWN_NOTES]
    for note in dict.fromkeys(shown):
        lines += paragraph(f"Note: {note}", width)
    count = sum(row.get("code") not in ROUTINE_NOTES for row in document["notes"])
    if count and not verbose:
        lines.append(f"{count} note{'s' if count > 1 else ''}: hafwctl status -v")
    if lines[notes_from:]:
        lines.insert(notes_from, "")
    return "\n".join(lines) + "\n"


def provider_sentences(document: StatusDocument) -> list[str]:
    """Return the address and the state of each provider's line, as the ACTIVE node has it."""
    holders = {row["holder"] for row in document["groups"]}
    sentences = {}
    for row in sorted(document["notes"], key=lambda row: row["node"] in holders):
        if row.get("code") == providers.PROVIDER_LINE.code:
            sentences[str(row["fields"]["provider"])] = f"P{row['note'][1:]}."
    return list(sentences.values())


def fast_path_sentences(document: StatusDocument) -> list[str]:
    """Return how much each ACTIVE node forwards on the fast path, or why it is not used."""
    sentences = [
        f"{row['node']}: {row['note']}"
        for row in document["notes"]
        if row.get("code")
        in (syncd.FAST_PATH_OFF.code, syncd.FAST_PATH_PARTLY_OFF.code, syncd.FAST_PATH_FULL.code)
    ]
    for report in newest_reports(document):
        fast = report.get("fast_path")
        if fast and fast["flows"] and "ACTIVE" in _roles_now(document, report).values():
            share = "no packets" if fast["percent"] is None else f"{fast['percent']} % of packets"
            flows = f"{fast['flows']:,} flow{'' if fast['flows'] == 1 else 's'}"
            sentences.append(f"Fast path on {report['of']}: {share}, {flows}.")
    return sentences


def first_line(document: StatusDocument) -> str:
    """Return the cluster's name and its `summary`."""
    return f"cluster {document['cluster']}: {summary(document)}"


def summary(document: StatusDocument) -> str:
    """Return the verdict, the number of problems, and the nodes that may not carry groups."""
    failures = len(root_causes(document["problems"], failures=True))
    warnings = len(root_causes(document["problems"], failures=False))
    words = []
    if failures:
        words.append(f"{failures} problem{'s' if failures > 1 else ''}")
    if warnings:
        words.append(f"{warnings} warning{'s' if warnings > 1 else ''}")
    verdict = document["verdict"]
    counts = ", ".join(words)
    if is_quiet_or_online(verdict):
        health = "no problems, but at risk" if is_at_risk(document) else "healthy"
        parts = [counts or health, verdict_sentence(verdict)]
    else:
        parts = [verdict_sentence(verdict), counts]
    busy = {row["holder"] for row in document["groups"]}
    for node, state in _offline_nodes(document):
        is_drained = state == "draining" and node not in busy and not flows_left(document, node)
        parts.append(f"{node} is {'drained' if is_drained else STATES[state]}")
    return "; ".join(filter(None, parts))


def worst_first(document: StatusDocument) -> list[ProblemRow]:
    """Return the problems, starting with those that cause an outage."""
    lost = [row for row in document["verdict"]["needs"] if row["state"] == "outage"]
    causes = {(row["scope"], row["code"]) for row in lost}
    return sorted(
        document["problems"], key=lambda row: (row["scope"], row.get("code")) not in causes
    )


def _roles_now(document: StatusDocument, report: ReportRow) -> dict[str, str | None]:
    """Return a node's reported role by group, with ``was ACTIVE`` where it has lost the group.

    A node that is cut off loses its groups after its last report.
    """
    holders: dict[str, set[str]] = {}
    for row in document["groups"]:
        if row["holder"] is not None:
            holders.setdefault(row["group"], set()).add(row["holder"])
    node = report["of"]
    if report["node"] == node:
        return dict(report["roles"])
    return {
        group: "was ACTIVE"
        if role == "ACTIVE" and node not in holders.get(group, {node})
        else role
        for group, role in report["roles"].items()
    }


def _return_lines(document: StatusDocument, width: int) -> list[str]:
    """Return how each offline node comes back: by a running upgrade or restart, or by hand."""
    lines = []
    current = None
    for row in document["notes"]:
        if row.get("code") in (hafwd.UPGRADE_RUNNING.code, hafwd.RESTART_RUNNING.code):
            current = row["fields"]["peer"]
            lines = paragraph(f"Note: {row['note']}.", width)
            if row["code"] == hafwd.UPGRADE_RUNNING.code:
                leader = row["fields"]["leader"]
                lines.append(f"To follow it, on {leader}: hafwctl cluster upgrade")
    for node, state in _offline_nodes(document):
        if state != "left" and (node, state) != (current, "draining"):
            lines.append(f"When {node} may carry groups again: hafwctl node online {node}")
    return lines


def _offline_nodes(document: StatusDocument) -> list[tuple[str, str]]:
    """Return the nodes that are draining, in maintenance or have left, each with its state."""
    # As the asked nodes know them.
    states = {row["peer"]: row["state"] for row in document["peers"]}
    states |= {row["node"]: row["state"] for row in document["nodes"]}
    return [(node, state) for node, state in sorted(states.items()) if state in STATES]


@dataclass(slots=True)
class RootCause:
    """A problem as it is shown: once, however many nodes or daemons report it."""

    text: str
    do: str
    names_scope: bool
    """True if the text names the node that has the problem."""
    scopes: list[str] = field(default_factory=list)
    consequences: dict[str, list[str]] = field(default_factory=dict)
    """The texts of the problems that follow from this one, each with its scopes."""


def root_causes(problems: list[ProblemRow], *, failures: bool) -> list[RootCause]:
    """Return the root causes that are failures, or those that are warnings."""
    found: dict[tuple[str, str], RootCause] = {}
    for problem in find_causes(problems):
        condition = condition_of(problem)
        scope = problem["scope"]
        do = problem["do"]
        text = headline(_longest_damping(condition, problems))
        if (problem["severity"] == FAILURE) is not failures or text == SAID_ABOVE:
            continue
        fields = problem.get("fields", {})
        peers = fields.get("peers")
        names_scope = scope == fields.get("peer") or (isinstance(peers, list) and scope in peers)
        if condition.kind is status.PEER_UNREACHABLE:
            # The broken thing is the peer, and not each node that misses it.
            text += f" (seen by {_join_some(_observers(condition, problems))})"
            scope = str(fields["peer"])
            names_scope = True
        root = found.setdefault((text, do), RootCause(text, do, names_scope))
        _add_once(root.scopes, scope)
        for row in problem["consequences"]:
            # hafwd's alarm about a daemon that is down repeats the row of that daemon.
            if row.get("code") != hafwd.CHILD_EXITED.code:
                scopes = root.consequences.setdefault(headline(condition_of(row)), [])
                _add_once(scopes, row["scope"])
    return list(found.values())


def _observers(condition: Condition, problems: list[ProblemRow]) -> list[str]:
    """Return the nodes that have this condition."""
    return sorted({row["scope"] for row in problems if condition_of(row) == condition})


def _longest_damping(condition: Condition, problems: list[ProblemRow]) -> Condition:
    """Return one report for all nodes that damp a peer, because each counts by its own clock.

    Any other condition is returned as it is.
    """
    if condition.kind is not leased.DAMPED:
        return condition
    subject = itemgetter("group", "peer")
    dampings = [other for other in map(condition_of, problems) if other.kind is leased.DAMPED]
    reports = [other for other in dampings if subject(other.fields) == subject(condition.fields)]
    return max(reports, key=lambda report: report.fields["left_s"] or math.inf)


def _add_once(names: list[str], name: str) -> None:
    """Append a name to the list unless it is already there."""
    if name not in names:
        names.append(name)


def _problem_lines(roots: list[RootCause], width: int) -> list[str]:
    """Return the lines of each root cause, its remedy and its first consequences."""
    lines = []
    for root in roots:
        # "gw2: gw2 lacks ..." would name the node twice.
        whom = "" if len(root.scopes) == 1 and root.names_scope else f"{_join_some(root.scopes)}: "
        lines += paragraph(whom + root.text, width, first="  ", rest="    ")
        if root.do:
            lines += paragraph(root.do, width, first="    -> ", rest="       ")
        effects = [f"{_join_some(scopes)}: {text}" for text, scopes in root.consequences.items()]
        if len(effects) > CONSEQUENCES_MAX:
            left = len(effects) - CONSEQUENCES_MAX + 1
            effects[-left:] = [f"{left} more (hafwctl status --json)"]
        for effect in effects:
            lines += paragraph(effect, width, first="    consequence: ", rest="      ")
    return lines


def _join_some(names: list[str]) -> str:
    """Join the first few names with commas, and count the rest."""
    if len(names) <= NAMES_MAX:
        return ", ".join(names)
    return f"{', '.join(names[:NAMES_MAX])} and {len(names) - NAMES_MAX} more"


# ---- nodes -------------------------------------------------------------------------------------


def node_rows(document: StatusDocument, now: datetime) -> list[list[str]]:
    """Return the cells of each node's row in the overview, in the order of `HEADS`."""
    return [_node_row(document, node, now) for node in _nodes(document)]


def _nodes(document: StatusDocument) -> list[str]:
    """Return the sorted names of all nodes that appear in the document."""
    asked = [row["node"] for row in document["nodes"]]
    others = [row["of"] for row in document["reports"]] + [r["peer"] for r in document["peers"]]
    return sorted({*asked, *others})


def _node_row(document: StatusDocument, node: str, now: datetime) -> list[str]:
    """Return the cells of one node's row in the overview, in the order of `HEADS`."""
    reachable = {row["alive"] for row in document["peers"] if row["peer"] == node}
    asked = any(row["node"] == node for row in document["nodes"])
    report = next((row for row in newest_reports(document) if row["of"] == node), None)
    if report and reachable == {False} and not asked:
        # A report without roles comes from a hafwd whose hafw-leased is down. Any other is the
        # last report of a node that is gone.
        reported = report["roles"].values()
        report = report if reported and not any(reported) else None
    if report and asked and report["node"] != node:
        report = None  # The node does not answer, and this is only the peers' copy.
    move = _last_move(document, node, now)
    if report is None:
        return [node, _role_without_report(document, node), "-", "-", "-", "-", move]
    if report["role"] != "gateway":
        return [node, report["role"] or "unknown", "-", "-", "-", "-", "-"]
    synced = report["synced"]
    lag = "-" if report["lag_deltas"] is None else str(report["lag_deltas"])
    for warning in lag_warnings(document, node).values():
        synced = False
        lag = f"{warning.fields['age_s']} s"
    policy = report["policy"]
    roles = _roles_now(document, report).values()
    # A node that is cut off may be healthy, but it cannot take over.
    cut_off = reachable == {False} and any(roles) and "ACTIVE" not in roles
    return [
        node,
        _roles(_roles_now(document, report)),
        "NO" if report["unfit"] or cut_off else "yes" if any(roles) else "-",
        {True: "yes", False: "NO", None: "-"}[synced and not cut_off],
        lag,
        "-" if policy is None else policy[:8],
        move,
    ]


def _role_without_report(document: StatusDocument, node: str) -> str:
    """Return the role cell of a node that has no current report."""
    own = {r["group"]: r["role"] for r in document["groups"] if r["node"] == node and r["role"]}
    if own:
        return _roles({group: role for group, role in own.items() if role != "-"})
    ages = [row["age_ms"] for row in document["reports"] if row["of"] == node]
    reachable = any(row["alive"] for row in document["peers"] if row["peer"] == node)
    known = any(row["peer"] == node for row in document["peers"])
    if known and not reachable:
        return "UNREACHABLE"
    if ages:
        return f"silent for {format_ago_s(min(ages) / 1e3).removesuffix(' ago')}"
    if reachable:
        held = sorted({row["group"] for row in document["groups"] if row["holder"] == node})
        return f"ACTIVE {', '.join(held)}" if held else "no report yet"
    return "unknown"


def _roles(roles: dict[str, str | None]) -> str:
    """Format a node's roles by group, as a single role if it is the same in all groups."""
    if not roles:
        return "no candidate"
    by_role: dict[str, list[str]] = {}
    for group, role in roles.items():
        by_role.setdefault(role or "unknown", []).append(group)
    if len(by_role) == 1:
        [role] = by_role
        return role if len(roles) == 1 else f"{role} for all"
    return "; ".join(f"{role} {', '.join(by_role[role])}" for role in sorted(by_role))


def _last_move(document: StatusDocument, node: str, now: datetime) -> str:
    """Describe the last move in which a node took part, such as ``took main 3 h ago``."""
    last = {row["group"]: row for row in sorted(document["moves"], key=lambda row: row["when"])}
    for group, move in last.items():
        # hafw-leased knows a new holder at once, and the history a moment later.
        holders = {row["holder"] for row in document["groups"] if row["group"] == group}
        holders -= {None, "-"}
        if holders and move["to"] not in holders and node in (*holders, move["to"]):
            return f"{'took' if node in holders else 'had'} {group}"
    moves = [row for row in document["moves"] if node in (row["from"], row["to"])]
    if not moves:
        return "-"
    move = max(moves, key=lambda row: row["when"])
    verb = "took" if move["to"] == node else "gave" if move["planned"] else "lost"
    if move["from"] == move["to"]:
        verb = "new lease for"
    ago = format_ago_s((now - datetime.fromisoformat(move["when"])).total_seconds())
    return f"{verb} {move['group']} {ago}"


def _source_sentence(document: StatusDocument) -> str:
    """Return the sentence that says how old the report of a node on another machine is."""
    if not document["reports"]:
        return "No report of that node has arrived here."
    row = min(document["reports"], key=lambda row: row["age_ms"])
    return (
        f"{row['node']} received the last report of {row['of']} "
        f"{format_ago_s(row['age_ms'] / 1e3)}. For all tables, run the command on {row['of']}."
    )


# ---- the promise -------------------------------------------------------------------------------


def promise_sentences(document: StatusDocument) -> list[str]:
    """Return the promise about failovers and its advice, unless hosts may be offline."""
    if not is_quiet_or_online(document["verdict"]) or not document["nodes"]:
        return []
    return [survival_sentence(document), *survival_advice(document)]


def is_at_risk(document: StatusDocument) -> bool:
    """Return True if `survival_sentence` names a loss that would not or may not be survived."""
    return _worst_risk(document) is not None


def survival_sentence(document: StatusDocument) -> str:
    """Return whether any single loss would be survived, or else the worst reason why not.

    The view of each group's ACTIVE node is used if that node was asked.
    """
    rows = deciding_rows(document)
    if not rows:
        return "Whether one more loss would be survived is not known: no hafw-leased answered."
    if risk := _worst_risk(document):
        losing = (
            f"a port on {risk['losing']}"
            if risk["kind"] == "segment"
            else f"{risk['kind']} {risk['losing']}"
        )
        verb = "may not" if risk.get("unconfirmed") else "would NOT"
        return (
            f"At risk: {risk.get('cause', risk['why'])}. The loss of {losing} {verb} be survived."
        )
    if behind := unsynced_successors(document):
        return f"A failover may lose connections until {' or '.join(behind)} is synced."
    differs = {row["why"] for row in rows if row.get("differs")}
    more = f" ({'; '.join(sorted(differs))})" if differs else ""
    promise = survives_any_loss(document, document["problems"])
    if promise is None:
        return f"A failover is untested{more}."
    if not promise:
        return "The effect of one more loss cannot be predicted while these problems last."
    return f"The loss of any one node, link or gateway port would be survived{more}."


def _worst_risk(document: StatusDocument) -> SurvivalRow | None:
    """Return the first loss that would not be survived, preferring one with a known remedy."""
    lost = [row for row in deciding_rows(document) if not row["survives"]]
    has_remedy = bool(document["problems"])
    return min(
        lost,
        key=lambda row: (bool(row.get("unconfirmed")), not (has_remedy or row.get("do"))),
        default=None,
    )


def survival_advice(document: StatusDocument) -> list[str]:
    """Return the remedy of the worst risk unless a problem has it, or what the promise assumes."""
    rows = deciding_rows(document)
    promise = survives_any_loss(document, document["problems"])
    if promise is False:
        risk = _worst_risk(document)
        do = "" if risk is None or risk.get("assumes") else risk.get("do", "")
        return [] if do in {"", *(row["do"] for row in document["problems"])} else [do]
    assumed: dict[str, set[str]] = {}
    for row in rows:
        if assumes := row.get("assumes"):
            assumed.setdefault(row.get("do", ""), set()).add(assumes)
    lead = "This assumes that" if promise else "Any one loss would be survived if"
    return [
        f"{lead} {' and '.join(sorted(what))}. To test it, {test}."
        for test, what in assumed.items()
    ]
