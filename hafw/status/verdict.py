"""Find the problems in the status rows of one node or of several. Pure.

Only the rows of `hafw.status.rows` are used, so `hafwctl` needs no configuration to check
what the daemons report. The kernel's deadlines count before what a daemon believes. For nodes that
were not asked, the problems are those that they report themselves (table ``reports``).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from ipaddress import ip_address
from typing import NamedTuple

from hafw.base.conditions import Condition, comparison, fitness, hafwd, leased, paths, status
from hafw.base.conditions.fields import FIELD_TYPES, FieldType
from hafw.base.conditions.model import KINDS, NOTE, UNCLASSIFIED, Need
from hafw.base.conditions.notifications import ACKNOWLEDGED
from hafw.status.condition_rows import (
    CANNOT_FORWARD,
    condition_columns,
    condition_of,
    condition_of_alarm,
    problem_row,
    shortened,
    unfit_of_report,
)
from hafw.status.differences import find_differences
from hafw.status.model import DaemonRow, ProblemRow, ReportRow, StatusTables

CAUSE_CHARS_LONG = 60
SAID_ABOVE = "as said above"
REPORT_MS_MAX = 15_000.0
"""Three times as long as a node waits between two reports (`cluster.raft.reports.REPEAT_S`)."""
REPORTS_S = 3.0
"""How late a peer's report may show a change: one tick of hafwd, one pause, and a margin."""
RETURNS_MIN = 3
"""How often a link must come back within five minutes to count as flapping. A cable that is moved
by hand does so once or twice."""

HOLDER_MISSING = frozenset(
    kind.code
    for kind in (
        status.NO_ACTIVE_NODE,
        status.NO_MAJORITY,
        status.HOLDER_UNKNOWN,
        status.GATES_UNKNOWN,
    )
)
"""The codes for a group that has no ACTIVE node, or none that is known."""


_OF_A_SEGMENT = (
    status.LINK_UNREACHABLE,
    status.DEVICE_MISSING,
    status.DEVICE_DOWN,
    leased.UPSTREAM_CHECK_FAILS,
    hafwd.INTERFACE_MISSING,
    hafwd.INTERFACE_DOWN,
    hafwd.INTERFACE_ADDRESS_MISSING,
)
"""The failures that are only warnings on an optional segment."""


class _Found(NamedTuple):
    """A condition, the node or group that has it, and the daemon that raised it as an alarm."""

    scope: str
    condition: Condition
    source: str = ""


class _Minority(NamedTuple):
    """A node that cannot reach a majority of the voters."""

    node: str
    voters: int
    unreachable: list[str]


def find_problems(tables: StatusTables, *, alone: bool = False) -> list[ProblemRow]:
    """Return the rows of the table ``problems``; there are none if all is healthy.

    With `alone`, only the problems of the nodes that were asked count.
    """
    return [row for row in _all_problems(tables, alone=alone) if not _is_acknowledged(row, tables)]


def acknowledged_warnings(tables: StatusTables) -> list[Condition]:
    """Return the asked nodes' own warnings that `find_problems` leaves out."""
    problems = _all_problems(tables, alone=True)
    return [condition_of(row) for row in problems if _is_acknowledged(row, tables)]


def _all_problems(tables: StatusTables, *, alone: bool) -> list[ProblemRow]:
    """Return the problems, including the acknowledged warnings."""
    found = [
        _Found(row["node"], _daemon_condition(row))
        for row in tables["daemons"]
        if row["state"] != "up"
    ]
    for name in dict.fromkeys(row["group"] for row in tables["groups"]):
        found += [_Found(name, condition) for condition in _group_conditions(name, tables)]
    found += _fitness_problems(tables)
    found += _device_problems(tables)
    found += _peer_problems(tables)
    found += _vote_problems(tables)
    found += _sync_problems(tables)
    found += _policy_problems(tables)
    found += _line_problems(tables)
    found += _alarm_problems(tables)
    found = [*_with_optional_segments(found, tables)]
    found = [*_without_repeated_errors(found), *_difference_problems(tables)]
    problems = [problem_row(*finding) for finding in found]
    if not alone:
        problems += _reported_problems(tables, problems)
    return problems


def _is_acknowledged(problem: ProblemRow, tables: StatusTables) -> bool:
    """Return True if cluster.yaml accepts this warning, on all nodes or on the one that has it."""
    for note in tables["notes"]:
        if note.get("code") == ACKNOWLEDGED.code and note["fields"]["warning"] == problem["code"]:
            nodes = note["fields"]["peers"]
            if not nodes or (isinstance(nodes, list) and problem["scope"] in nodes):
                return True
    return False


def _with_optional_segments(found: list[_Found], tables: StatusTables) -> Iterator[_Found]:
    """Turn the failures of optional segments into warnings.

    They are left out where the node's hafw-leased already warns of that segment.
    """
    code = status.SEGMENT_OPTIONAL.code
    warning = leased.OPTIONAL_SEGMENT_FAULT
    optional = {row["fields"]["segment"] for row in tables["notes"] if row.get("code") == code}
    segments = {(row["node"], row["device"]): row["segment"] for row in tables["devices"]}
    warned = {
        (finding.scope, finding.condition.fields["segment"])
        for finding in found
        if finding.condition.kind is warning
    }
    for finding in found:
        scope, condition, source = finding
        if not optional or condition.kind not in _OF_A_SEGMENT:
            yield finding
            continue
        fields = condition.fields
        segment = fields.get("segment") or fields.get("link")
        segment = segment or segments.get((scope, str(fields.get("interface"))), "")
        if segment not in optional:
            yield finding
        elif warned & {(scope, segment), (fields.get("peer"), segment)}:
            continue
        elif condition.kind is status.LINK_UNREACHABLE:
            silent = status.OPTIONAL_LINK_UNREACHABLE(peer=fields["peer"], segment=segment)
            yield _Found(scope, silent, source)
        else:
            yield _Found(scope, warning(segment=segment, reason=condition.text), source)


def _without_repeated_errors(found: list[_Found]) -> Iterator[_Found]:
    """Replace a long error by `SAID_ABOVE` if an earlier problem of the same scope quotes it.

    The tables of daemons and alarms keep the full text.
    """
    quoted: dict[str, list[str]] = {}
    for scope, condition, source in found:
        earlier = quoted.setdefault(scope, [])
        for name, value in condition.fields.items():
            if FIELD_TYPES[name] is FieldType.TEXT and len(text := str(value)) >= CAUSE_CHARS_LONG:
                repeated = text if any(text in previous for previous in earlier) else ""
                repeated = repeated or next(
                    (previous for previous in earlier if previous in text), ""
                )
                earlier.append(text)
                if repeated and name != "file":
                    condition = condition.replace(**{name: text.replace(repeated, SAID_ABOVE)})
        yield _Found(scope, condition, source)


def _daemon_condition(row: DaemonRow) -> Condition:
    """Return the condition of a daemon that is not up."""
    daemon = row["daemon"]
    state = row["state"]
    reason = row["reason"]
    program = daemon if daemon == "hafwd" else f"hafw-{daemon}"
    if row.get("stopped"):
        return status.DAEMON_STOPPED(daemon=daemon, program=program, pid=row["pid"] or 0)
    if state not in ("down", "silent"):
        return status.DAEMON_NOT_READY(daemon=daemon, program=program, state=state, reason=reason)
    if daemon == "hafwd":
        return (status.HAFWD_DOWN if state == "down" else status.HAFWD_SILENT)(reason=reason)
    kind = status.DAEMON_DOWN if state == "down" else status.DAEMON_SILENT
    return kind(daemon=daemon, reason=reason)


# ---- groups ------------------------------------------------------------------------------------


def _group_conditions(name: str, tables: StatusTables) -> Iterator[Condition]:
    """Yield what is wrong with who holds the group: nobody, two nodes, or a disagreement."""
    rows = [row for row in tables["groups"] if row["group"] == name]
    asked = {row["node"] for row in rows}
    # The kernel decides who is ACTIVE; hafw-leased counts only where the gate cannot be read.
    active = [
        row["node"]
        for row in rows
        if row["gate"] == "open" or (row["gate"] is None and row["role"] == "ACTIVE")
    ]
    views = {row["node"]: row["holder"] for row in rows if row["holder"] is not None}
    elsewhere = {holder for holder in views.values() if holder != "-" and holder not in asked}
    if not views:  # No hafw-leased was asked, so the peers' reports are all there is.
        elsewhere = {
            row["of"]
            for row in newest_reports(tables)
            if row["of"] not in asked and row["roles"].get(name) == "ACTIVE"
        }
    # Every switchover passes through this state. The accept deadline is not renewed, so it ends.
    is_switching = any((row["role"], row["gate"]) == ("ACTIVE", "accept only") for row in rows)
    if len(active) > 1:
        yield comparison.SPLIT_BRAIN(peers=active, peer=active[-1])
    elif not (active or elsewhere or views) and len(asked) == 1 and rows[0]["gate"] is not None:
        yield status.HOLDER_UNKNOWN(peer=rows[0]["node"])
    elif not (active or elsewhere or views) and all(row["gate"] is None for row in rows):
        yield status.GATES_UNKNOWN()
    elif not (active or elsewhere or is_switching):
        yield _no_holder(tables)
    for row in rows:
        if row["role"] == "ACTIVE" and row["gate"] == "shut":
            yield status.ACTIVE_GATE_CLOSED(peer=row["node"], text=row["gate"])
    for row in rows:
        if row["gate"] == "open" and row["role"] != "ACTIVE":
            yield status.BACKUP_GATE_OPEN(peer=row["node"], answers=row["role"] is not None)
    if not _agree(views, without=_filtering_nodes(tables)):
        yield comparison.HOLDER_DISPUTED(
            text=", ".join(
                f"{node} says {'nobody' if holder == '-' else holder}"
                for node, holder in views.items()
            ),
            peers=[node for node in views if _agree(views, without={node})],
        )


def _agree(views: dict[str, str], *, without: set[str]) -> bool:
    """Return True if all nodes, except some, name the same holder."""
    return len({holder for node, holder in views.items() if node not in without}) <= 1


def _no_holder(tables: StatusTables) -> Condition:
    """Return the condition of a group for which no node that was asked knows a holder."""
    asked = {row["node"] for row in tables["nodes"]}
    cut_off = {row["node"] for row in tables["alarms"] if row.get("code") == paths.CUT_OFF.code}
    if len(asked) == 1 and asked == cut_off:
        # The other nodes are probably well, and must not be touched.
        return status.NO_MAJORITY(peer=cut_off.pop(), observer="", voters=0, peers=[])
    minorities = _minorities(tables)
    filtering = _filtering_nodes(tables) | cut_off
    # If a node's own filter or ports stop the heartbeats, the other voters need no attention.
    advised = next(
        (minority for minority in minorities if minority.node not in filtering),
        _Minority("", 0, []),
    )
    observer, voters, peers = advised
    if minorities and not asked.issuperset(minorities[0].unreachable):
        # The voters that were not asked may have a majority and a holder.
        peer = minorities[0].node
        return status.NO_MAJORITY(peer=peer, observer=observer, voters=voters, peers=peers)
    for row in tables["alarms"]:
        is_pledged = row.get("code") == leased.VOTE_PLEDGED.code
        if is_pledged and condition_of_alarm(row).fields["peer"] not in asked:
            # The gateway that has the pledge needs no other vote, and may be ACTIVE.
            peer = row["node"]
            return status.NO_MAJORITY(peer=peer, observer=observer, voters=voters, peers=peers)
    return status.NO_ACTIVE_NODE(observer=observer, voters=voters, peers=peers)


def _minorities(tables: StatusTables) -> list[_Minority]:
    """Return the asked nodes, best connected first, if none reaches a majority of the voters."""
    if any(row.get("code") == leased.TWO_NODE_QUORUM.code for row in tables["notes"]):
        return []
    found = []
    for row in tables["lease"]:
        voters = row["voters"] or []
        peers = {
            peer["peer"]
            for peer in tables["peers"]
            if peer["node"] == row["node"] and peer["alive"]
        }
        missing = [name for name in voters if name != row["node"] and name not in peers]
        if not voters or 2 * len(missing) < len(voters):
            return []
        found.append(_Minority(row["node"], len(voters), missing))
    return sorted(found, key=lambda minority: (len(minority.unreachable), minority.node))


def _filtering_nodes(tables: StatusTables) -> set[str]:
    """Return the nodes whose own packet filter drops the heartbeats of their peers."""
    codes = hafwd.CHAIN_DROPS_HEARTBEATS.code, hafwd.IPTABLES_DROPS_HEARTBEATS.code
    return {row["node"] for row in tables["alarms"] if row.get("code") in codes}


# ---- nodes -------------------------------------------------------------------------------------


def _alarm_problems(tables: StatusTables) -> Iterator[_Found]:
    """Yield the daemons' alarms, except those that `_fitness_problems` yields."""
    unfit = {(row["of"], reason) for row in tables["reports"] for reason in unfit_of_report(row)}
    for row in tables["alarms"]:
        alarm = condition_of_alarm(row)
        if (row["node"], shortened(alarm)) not in unfit:
            yield _Found(row["node"], alarm, row["source"])


def _fitness_problems(tables: StatusTables) -> Iterator[_Found]:
    """Yield the reasons why the nodes that were asked cannot forward."""
    for row in tables["reports"]:
        for reason in unfit_of_report(row) if row["of"] == row["node"] else ():
            if reason.kind is UNCLASSIFIED:
                yield _Found(row["of"], UNCLASSIFIED(text=CANNOT_FORWARD + reason.text))
            elif reason.kind is fitness.DEFAULT_ROUTE_MISSING:
                router = _default_router(tables, 6 if reason.fields["ipv6"] else 4, row)
                yield _Found(row["of"], reason.replace(router=router))
            else:
                yield _Found(row["of"], reason)


def _line_problems(tables: StatusTables) -> Iterator[_Found]:
    """Yield the asked ACTIVE gateways that have no line, if only a note says why."""
    for row in tables["reports"]:
        if row["of"] != row["node"] or "ACTIVE" not in row["roles"].values():
            continue
        needs = [need for need in row.get("needs", ()) if need["need"] == Need.INTERNET]
        is_partial = any(need["state"] == "online" for need in needs)
        for need in needs:
            is_noted = need["code"] in KINDS and KINDS[need["code"]].severity is NOTE
            if need["state"] == "outage" and is_noted:
                family = need["family"] if is_partial else 0
                yield _Found(row["of"], status.NO_INTERNET(family=family, reason=need["cause"]))
                break


def _default_router(tables: StatusTables, family: int, lacking: ReportRow) -> str:
    """Return the one default router that only other gateways report, or an empty string.

    A further one may be behind a management port, and the reports do not say which that is.
    """
    routers = set()
    for row in newest_reports(tables):
        for route in set(row["route_names"]) - set(lacking["route_names"]):
            with suppress(ValueError):  # Any other route, or one with several next hops.
                router = ip_address(route.removeprefix("default via "))
                # A link-local IPv6 router needs an interface, whose name differs by gateway.
                if router.version == family and not (family == 6 and router.is_link_local):
                    routers.add(str(router))
    return routers.pop() if len(routers) == 1 else ""


def _device_problems(tables: StatusTables) -> Iterator[_Found]:
    """Yield the virtual MAC interfaces that are missing, down or without the gate."""
    without_parent = {
        (row["node"], row["fields"]["segment"])
        for row in tables["alarms"]
        if row.get("code") == hafwd.INTERFACE_MISSING.code
    }
    for row in tables["devices"]:
        if row["present"] is False:
            if (row["node"], row["segment"]) in without_parent:
                continue
            kind = status.DEVICE_MISSING
        elif row["up"] and row["gated"] is False:
            kind = status.DEVICE_UP_UNGATED
        elif row["present"] and row["gated"] is False:
            kind = status.DEVICE_UNGATED
        elif row["up"] is False:
            kind = status.DEVICE_DOWN
        else:
            continue
        yield _Found(row["node"], kind(interface=row["device"]))


def _peer_problems(tables: StatusTables) -> Iterator[_Found]:
    """Yield the peers and the links from which no heartbeats arrive, and links that flap."""
    dead = [(row["node"], row["peer"]) for row in tables["peers"] if not row["alive"]]
    for node, peer in dead:
        yield _Found(node, status.PEER_UNREACHABLE(peer=peer))
    returns: dict[str, dict[str, int]] = {}
    for row in tables["links"]:
        if not row["alive"] and (row["node"], row["peer"]) not in dead:
            yield _Found(row["node"], status.LINK_UNREACHABLE(peer=row["peer"], link=row["link"]))
        if row.get("returns", 0) >= RETURNS_MIN:
            counts = returns.setdefault(row["node"], {})
            counts[row["link"]] = max(counts.get(row["link"], 0), row["returns"])
    for node, counts in returns.items():
        most = max(counts.values())
        several = len(counts) > 1
        yield _Found(node, status.LINK_FLAPPING(links=counts, count=most, several=several))


def _vote_problems(tables: StatusTables) -> Iterator[_Found]:
    """Yield the nodes that do not vote, with the voter set if they are not in it."""
    outside = {
        row["node"]: row["fields"]
        for row in tables["notes"]
        if row.get("code") == leased.NOT_A_VOTER.code
    }
    for row in tables["lease"]:
        if not row["may_vote"] and row["votes_in_ms"]:
            yield _Found(row["node"], status.VOTE_PENDING())
        elif not row["may_vote"]:
            fields = outside.get(row["node"], {"voter_set": 0, "peers": []})
            yield _Found(row["node"], status.CANNOT_VOTE(**fields))


def _sync_problems(tables: StatusTables) -> Iterator[_Found]:
    """Yield the groups for which a node is not synced, or has stale entries."""
    for row in tables["sync"]:
        if not row["synced"]:
            yield _Found(row["node"], status.NOT_SYNCED(group=row["group"], reason=row["reason"]))
    for row in tables["sync"]:
        if row["synced"] and row["stale"]:
            yield _Found(row["node"], status.STALE_ENTRIES(group=row["group"], count=row["stale"]))


def _policy_problems(tables: StatusTables) -> Iterator[_Found]:
    """Yield the nodes on which the newest policy is not in force."""
    for row in tables["policy"]:
        error = row["error"]
        file = row["file"] or ""
        match row["state"]:
            case "in force" | "recorded":
                continue
            case "kept":
                revision = row.get("cluster_generation") or 0
                condition = status.POLICY_KEPT(generation=revision, file=file, error=error)
            case "gone":
                condition = status.POLICY_GONE(error=error)
            case "loading":
                condition = status.POLICY_LOADING(error=error)
            case _:
                condition = status.POLICY_MISSING(file=file, error=error)
        yield _Found(row["node"], condition)


# ---- reports -----------------------------------------------------------------------------------


def newest_reports(tables: StatusTables) -> list[ReportRow]:
    """Return the newest report of each node, unless it is too old to describe the present."""
    newest: dict[str, ReportRow] = {}
    for row in sorted(tables["reports"], key=lambda row: row["age_ms"]):
        if row["age_ms"] <= REPORT_MS_MAX:
            newest.setdefault(row["of"], row)
    return list(newest.values())


def _difference_problems(tables: StatusTables) -> Iterator[_Found]:
    """Yield what differs between the nodes. Different policies are one problem of the cluster."""
    reports = newest_reports(tables)
    found = find_differences(reports)
    if odd := next(
        (difference.condition.fields for difference in found if difference.what == "policy"), None
    ):
        hashes = sorted((row["of"], row["policy"][:12]) for row in reports if row["policy"])
        text = ", ".join(f"{node} {digest}" for node, digest in hashes)
        yield _Found(
            "policy", comparison.POLICIES_DIFFER(text=text, peer=odd["peer"], other=odd["other"])
        )
    yield from (
        _Found(difference.node, difference.condition)
        for difference in found
        if difference.what != "policy"
    )


def _reported_problems(tables: StatusTables, known: list[ProblemRow]) -> list[ProblemRow]:
    """Return the problems that the nodes which were not asked report, unless they are known."""
    asked = {row["node"] for row in tables["nodes"]}
    seen = {(problem["scope"], problem["problem"]) for problem in known}
    judged = {row["group"] for row in tables["groups"] if row["holder"] is not None}
    problems = []
    for report in newest_reports(tables):
        if report["of"] in asked:
            continue
        # Who is ACTIVE is known here as well as there, or better.
        rows: list[ProblemRow] = [
            {**row, **condition_columns(condition_of(row))}
            for row in report["problem_texts"]
            if not (row["scope"] in judged and _lacks_holder(report, row))
        ]
        problems += [row for row in rows if (row["scope"], row["problem"]) not in seen]
        seen |= {(row["scope"], row["problem"]) for row in rows}
        if (left := report["problems"] - len(report["problem_texts"])) > 0:
            more = comparison.MORE_PROBLEMS(count=left, several=left > 1)
            problems.append(problem_row(report["of"], more))
    unexplained = _idle_voters(tables) - asked - {row["scope"] for row in known + problems}
    problems += [problem_row(node, status.VOTE_PENDING()) for node in sorted(unexplained)]
    return problems + _missing_reports(tables, asked)


def _idle_voters(tables: StatusTables) -> set[str]:
    """Return the voters whose heartbeats say that they do not vote.

    A node that has just started sends heartbeats before its first report.
    """
    voters = {row["node"]: row["voters"] or [] for row in tables["lease"]}
    return {
        row["peer"]
        for row in tables["peers"]
        if row["alive"] and not row["votes"] and row["peer"] in voters.get(row["node"], [])
    }


def _lacks_holder(report: ReportRow, problem: ProblemRow) -> bool:
    """Return True if a peer's problem with a group is that it knows of no holder.

    A problem with an unknown code counts as that, unless the peer is ACTIVE itself.
    """
    kind = condition_of(problem).kind
    if kind is UNCLASSIFIED:
        return report["roles"].get(problem["scope"]) != "ACTIVE"
    return kind.code in HOLDER_MISSING


def _missing_reports(tables: StatusTables, asked: set[str]) -> list[ProblemRow]:
    """Return the nodes whose heartbeats arrive without reports, unless the fault is local."""
    carriers = [row for row in tables["daemons"] if row["daemon"] == "raftd"]
    if carriers and all(row["state"] != "up" for row in carriers):
        return []  # No report can arrive, and the local daemon is a problem already.
    ages: dict[str, float] = {}
    for row in tables["reports"]:
        ages[row["of"]] = min(ages.get(row["of"], row["age_ms"]), row["age_ms"])
    alive = {row["peer"] for row in tables["peers"] if row["alive"]}
    connected = max((row["connected"] for row in tables["raft"]), default=None)
    listened_ms = 1e3 * max((row["up_s"] or 0 for row in carriers), default=0)
    # A peer that is connected in Raft and has never reported may run a release without reports.
    if len(asked) == 1 and connected is not None and connected <= len(alive & ages.keys()):
        ages = dict.fromkeys(alive, listened_ms) | ages
    silent = sorted(node for node in alive - asked if ages.get(node, 0) > REPORT_MS_MAX)
    if len(silent) > 1 and connected == 0:
        return [problem_row(node, comparison.NO_REPORTS_ARRIVE()) for node in sorted(asked)]
    return [
        problem_row(node, comparison.REPORTS_MISSING(age_s=ages[node] / 1e3)) for node in silent
    ]
