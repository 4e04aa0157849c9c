"""The verdict over status rows: everything a person with a pager should look at. Pure.

It looks only at the rows of `hafw.node.status.rows`, of one node or of several together, so that
`hafwctl` needs no configuration to judge what the nodes' daemons say, and it judges by the
kernel's deadlines before what a daemon believes. Of nodes that were not asked it repeats what they
say of themselves (table ``reports``).
"""

from __future__ import annotations

import re
from typing import Any

from hafw.messages import HEARS_NOBODY
from hafw.node.status.differs import find_differences
from hafw.node.status.remedies import FAILURE, LOOK, remedy_of, unfit_remedy

CAUSE_CHARS_LONG = 60
SAID_ABOVE = "as said above"
REPORT_MS_MAX = 15_000.0
"""Three times as long as a node waits between two reports (`cluster.raft.reports.REPEAT_S`)."""

NOBODY, NOT_KNOWN = "no node is ACTIVE", "not known who is ACTIVE"
RETURNS_MIN = 3
"""So often a link comes and goes in five minutes before it is said: a cable that is moved by hand
does it once or twice."""

_ABSENT = re.compile(r"node \S+, segment (\S+): \S+ is missing")

Row = dict[str, Any]
Tables = dict[str, list[Row]]
Problem = dict[str, str]


def find_problems(tables: Tables, *, alone: bool = False) -> list[Problem]:
    """Rows of ``scope`` (a node or a group), ``problem``, ``severity``
    (`hafw.node.status.remedies`) and ``do``; empty means healthy. `alone`: of the nodes that were
    asked, not of others."""
    problems = _daemon_problems(tables)
    for name in dict.fromkeys(row["group"] for row in tables["groups"]):
        problems += _group_problems(name, tables)
    problems += _fitness_problems(tables)
    problems += _device_problems(tables)
    problems += _peer_problems(tables)
    problems += _sync_problems(tables)
    problems += _policy_problems(tables)
    unfit = {(row["of"], reason) for row in tables["reports"] for reason in row["unfit"]}
    problems += [
        _alarm_problem(row["node"], f"alarm of {row['source']}: ", row["alarm"])
        for row in tables["alarms"]
        if (row["node"], row["alarm"]) not in unfit  # Said already, as what it comes to.
    ]
    problems = _said_once(problems)
    problems += _difference_problems(tables)
    return problems if alone else problems + _others_problems(tables, problems)


def _said_once(problems: list[Problem]) -> list[Problem]:
    """A long cause that several problems of one scope have (``what: cause``) stands in the first
    of them. The tables of daemons and alarms have it everywhere."""
    said: dict[str, list[str]] = {}
    shorter = []
    for problem in problems:
        scope, text = problem["scope"], problem["problem"]
        before = said.setdefault(scope, [])
        parts = text.split(": ")
        for count in range(1, len(parts)):
            cause = ": ".join(parts[count:])
            if len(cause) >= CAUSE_CHARS_LONG and any(cause in each for each in before):
                text = ": ".join([*parts[:count], SAID_ABOVE])
                break
        before.append(problem["problem"])
        shorter.append({**problem, "problem": text})
    return shorter


def _problem(scope: str, text: str, do: str = "", severity: str = FAILURE) -> Problem:
    return {"scope": scope, "problem": text, "severity": severity, "do": do}


def _alarm_problem(node: str, source: str, alarm: str) -> Problem:
    if _is_deaf(alarm):
        text, _, do = alarm.rpartition(": ")
        return _problem(node, text, f"on {node}: {do}")
    severity, do = remedy_of(alarm)
    return _problem(node, source + alarm, do, severity)


def _daemon_problems(tables: Tables) -> list[Problem]:
    problems = []
    for row in tables["daemons"]:
        if row["state"] == "up":
            continue
        text = f"{_title(row['daemon'])} is {row['state']}"
        do = ""
        if "SIGSTOP" in row["reason"]:
            do = f"on {row['node']}: kill -CONT {row['pid']}"
        elif row["daemon"] == "hafwd" and row["state"] in ("down", "silent"):
            do = f"on {row['node']}: systemctl restart hafwd; what it says: journalctl -u hafwd"
        problems.append(
            _problem(row["node"], text + (f": {row['reason']}" if row["reason"] else ""), do)
        )
    return problems


def _title(daemon: str) -> str:
    return daemon if daemon == "hafwd" else f"hafw-{daemon}"


def _group_problems(name: str, tables: Tables) -> list[Problem]:
    problems = []
    rows = [row for row in tables["groups"] if row["group"] == name]
    asked = {row["node"] for row in rows}
    # The kernel's word decides who is ACTIVE; leased's only where the gate cannot be read.
    active = [
        row["node"]
        for row in rows
        if row["gate"] == "open" or (row["gate"] is None and row["role"] == "ACTIVE")
    ]
    views = {row["node"]: row["holder"] for row in rows if row["holder"] is not None}
    elsewhere = {holder for holder in views.values() if holder != "-" and holder not in asked}
    if not views:  # No leased was asked: the others' reports are all there is.
        elsewhere = {
            row["of"]
            for row in newest_reports(tables)
            if row["of"] not in asked and row["roles"].get(name) == "ACTIVE"
        }
    if len(active) > 1:
        text = f"TWO ACTIVE NODES: {' and '.join(active)} have their gates open"
        problems.append(_problem(name, text, f"on {active[-1]}: systemctl stop hafwd"))
    elif not (active or elsewhere or views) and len(asked) == 1 and rows[0]["gate"] is not None:
        text = f"{NOT_KNOWN}: leased of {rows[0]['node']} cannot be asked"
        problems.append(_problem(name, text, "on another node: hafwctl status"))
    elif not active and not elsewhere:
        text = f"{NOBODY}: nobody's gate is open"
        if lonely := _lonely(tables):
            text = f"{NOT_KNOWN}: {lonely} hears no majority of the voters"
        elif not views and all(row["gate"] is None for row in rows):
            text = f"{NOT_KNOWN}: neither gates nor leased can be read"
        problems.append(_problem(name, text, _no_majority(tables)))
    problems += [
        _problem(
            name, f"leased of {row['node']} believes it is ACTIVE, but its gate is {row['gate']}"
        )
        for row in rows
        if row["role"] == "ACTIVE" and row["gate"] not in ("open", None)
    ]
    problems += [
        _problem(
            name,
            f"gate of {row['node']} is open, but its leased "
            + ("cannot be asked" if row["role"] is None else "does not believe it is ACTIVE"),
        )
        for row in rows
        if row["gate"] == "open" and row["role"] != "ACTIVE"
    ]
    deaf = {row["node"] for row in tables["alarms"] if _is_deaf(row["alarm"])}
    if len({holder for node, holder in views.items() if node not in deaf}) > 1:
        said = ", ".join(
            f"{node} says {'nobody' if holder == '-' else holder}"
            for node, holder in views.items()
        )
        problems.append(_problem(name, f"nodes disagree about the holder: {said}"))
    return problems


def _lonely(tables: Tables) -> str:
    """The node that was asked, if others, which it does not hear, may have a majority."""
    found = _unheard(tables)
    asked = {row["node"] for row in tables["nodes"]}
    return found[0][1] if found and not asked.issuperset(found[0][3]) else ""


def _unheard(tables: Tables) -> list[tuple[int, str, int, list[str]]]:
    """Of each node that was asked: how many voters it does not hear, its name, how many there are,
    and whom not. Empty if one hears a majority."""
    found = []
    for row in tables["lease"]:
        voters = row["voters"] or []
        peers = {at["peer"] for at in tables["peers"] if at["node"] == row["node"] and at["alive"]}
        missing = [name for name in voters if name != row["node"] and name not in peers]
        if len(voters) <= 2 or 2 * len(missing) < len(voters):
            return []
        found.append((len(missing), row["node"], len(voters), missing))
    return sorted(found)


def _no_majority(tables: Tables) -> str:
    """Whom to start, if no node that was asked hears enough voters; else empty."""
    deaf = {row["node"] for row in tables["alarms"] if _is_deaf(row["alarm"])}
    # With a deaf one nothing is wrong with the others, nor with the links.
    found = [each for each in _unheard(tables) if each[1] not in deaf]
    if not found:
        return ""
    _, node, count, missing = found[0]
    return (
        f"a majority of the {count} voters is needed, and {node} does not hear "
        f"{' and '.join(missing)}: start them, or mend the links to them"
    )


def _is_deaf(alarm: str) -> bool:
    return alarm.startswith(HEARS_NOBODY)


def _fitness_problems(tables: Tables) -> list[Problem]:
    """Of the nodes that were asked."""
    said = [
        (row["of"], *unfit_remedy(row["of"], reason))
        for row in tables["reports"]
        if row["of"] == row["node"]
        for reason in row["unfit"]
    ]
    return [
        _problem(node, f"cannot forward: {text}", _with_router(do, tables))
        for node, text, do in said
    ]


def _with_router(do: str, tables: Tables) -> str:
    """leased does not know which router the other gateways have; their reports say it."""
    if not do.endswith("via ROUTER"):
        return do
    six = "ip -6" in do
    for row in newest_reports(tables):
        for name in row["route_names"]:
            hop = name.removeprefix("default via ")
            # A link-local one needs a device, which has another name on each gateway.
            if hop != name and (":" in hop) is six and not re.search("[, ]|^fe80:", hop):
                return do.replace("ROUTER", hop)
    family = "ip -6 route" if six else "ip route"
    return f"{do} (ROUTER: see `{family}` on another gateway)"


def _device_problems(tables: Tables) -> list[Problem]:
    problems = []
    absent = {
        (row["node"], at[1]) for row in tables["alarms"] if (at := _ABSENT.fullmatch(row["alarm"]))
    }
    for row in tables["devices"]:
        if row["present"] is False:
            if (row["node"], row["segment"]) in absent:
                continue  # The missing interface is the problem.
            text = f"virtual MAC device {row['device']} is missing"
        elif row["up"] and row["gated"] is False:
            text = f"virtual MAC device {row['device']} is up WITHOUT the gate: it counts as open"
        elif row["present"] and row["gated"] is False:
            text = f"virtual MAC device {row['device']} has no gate"
        elif row["up"] is False:
            text = f"virtual MAC device {row['device']} is down"
        else:
            continue
        problems.append(_problem(row["node"], text))
    return problems


def _peer_problems(tables: Tables) -> list[Problem]:
    problems = [
        _problem(
            row["node"],
            f"no heartbeat from {row['peer']} on any link",
            f"if {row['peer']} is up, there: journalctl -u hafwd",
        )
        for row in tables["peers"]
        if not row["alive"]
    ]
    dead = {(row["node"], row["peer"]) for row in tables["peers"] if not row["alive"]}
    problems += [
        _problem(row["node"], f"no heartbeat from {row['peer']} on link {row['link']}")
        for row in tables["links"]
        if not row["alive"] and (row["node"], row["peer"]) not in dead
    ]
    problems += _flapping(tables["links"])
    out = {
        row["node"]: row["note"]
        for row in tables["notes"]
        if row["source"] == "voters" and "does not vote" in row["note"]
    }
    problems += [
        _problem(row["node"], "may not vote yet", severity=LOOK)
        if row["votes_in_ms"]
        else _problem(row["node"], out.get(row["node"], "cannot vote"), "hafwctl cluster voters")
        for row in tables["lease"]
        if not row["may_vote"]
    ]
    return problems


def _flapping(links: list[Row]) -> list[Problem]:
    """Of each node that sees links come and go; whatever peers are behind them."""
    returns: dict[str, dict[str, int]] = {}
    for row in links:
        if row.get("returns", 0) >= RETURNS_MIN:
            counts = returns.setdefault(row["node"], {})
            counts[row["link"]] = max(counts.get(row["link"], 0), row["returns"])
    return [
        _problem(
            node,
            f"link{'s' if len(counts) > 1 else ''} {' and '.join(counts)} came and went "
            f"{max(counts.values())} times in the last 5 minutes",
            "look at cable, switch port and driver, at both ends: ip -s link; dmesg",
            LOOK,
        )
        for node, counts in returns.items()
    ]


def _sync_problems(tables: Tables) -> list[Problem]:
    problems = [
        _problem(row["node"], f"not synced for group {row['group']}: {row['reason'] or 'unsaid'}")
        for row in tables["sync"]
        if not row["synced"]
    ]
    problems += [
        _problem(
            row["node"], f"{row['stale']} stale entries in group {row['group']}", severity=LOOK
        )
        for row in tables["sync"]
        if row["synced"] and row["stale"]
    ]
    return problems


def newest_reports(tables: Tables) -> list[Row]:
    """Of each node what was heard last, by whoever was asked; what is old says nothing of now."""
    newest: dict[str, Row] = {}
    for row in sorted(tables["reports"], key=lambda row: float(row["age_ms"])):
        if row["age_ms"] <= REPORT_MS_MAX:
            newest.setdefault(row["of"], row)
    return list(newest.values())


def _difference_problems(tables: Tables) -> list[Problem]:
    """What differs is a look: nothing moves for it, and people change one node after the other."""
    reports = newest_reports(tables)
    problems = []
    hashes = {row["of"]: row["policy"] for row in reports if row["policy"]}
    found = find_differences(reports)
    if any(difference.what == "policy" for difference in found):
        said = ", ".join(f"{node} {digest[:12]}" for node, digest in sorted(hashes.items()))
        text = f"the nodes have different policies loaded: {said}"
        do = next(difference.do for difference in found if difference.what == "policy")
        problems.append(_problem("policy", text, do, LOOK))
    problems += [
        _problem(difference.node, difference.text, difference.do, LOOK)
        for difference in found
        if difference.what != "policy"
    ]
    return problems


def _others_problems(tables: Tables, known: list[Problem]) -> list[Problem]:
    """What nodes that were not asked say of themselves."""
    asked = {row["node"] for row in tables["nodes"]}
    said = {(problem["scope"], problem["problem"]) for problem in known}
    judged = {row["group"] for row in tables["groups"] if row["holder"] is not None}
    problems = []
    for row in newest_reports(tables):
        if row["of"] in asked:
            continue
        texts = [
            _problem(p["scope"], p["problem"], p["do"], p["severity"])
            for p in row["problem_texts"]
            # Who is ACTIVE is known here as well as there, or better.
            if not (p["scope"] in judged and p["problem"].startswith((NOBODY, NOT_KNOWN)))
        ]
        problems += [p for p in texts if (p["scope"], p["problem"]) not in said]
        left = row["problems"] - len(row["problem_texts"])
        if left > 0:
            text = f"{left} more problem{'s' if left > 1 else ''}"
            problems.append(_problem(row["of"], text, f"on {row['of']}: hafwctl status"))
        said |= {(problem["scope"], problem["problem"]) for problem in texts}
    return problems + _fallen_silent(tables, asked)


def _fallen_silent(tables: Tables, asked: set[str]) -> list[Problem]:
    """Nodes whose hafwd reported once, and whose leased is still heard."""
    ages: dict[str, float] = {}
    for row in tables["reports"]:
        ages[row["of"]] = min(ages.get(row["of"], row["age_ms"]), row["age_ms"])
    alive = {row["peer"] for row in tables["peers"] if row["alive"]}
    return [
        _problem(
            node,
            f"its hafwd has not reported for {age_ms / 1e3:.0f} s",
            f"on {node}: systemctl restart hafwd; what it says: journalctl -u hafwd",
        )
        for node, age_ms in sorted(ages.items())
        if age_ms > REPORT_MS_MAX and node in alive - asked
    ]


def _policy_problems(tables: Tables) -> list[Problem]:
    problems = []
    for row in tables["policy"]:
        severity, do = FAILURE, ""
        match row["state"]:
            case "in force" | "recorded":
                continue
            case "kept":
                number = row.get("cluster_generation")
                loaded = f"what was loaded from {row['file']}"
                loaded = loaded if number is None else f"generation {number}"
                text = f"the new policy failed, {loaded} is kept"
                do = f"mend the file, then: hafwctl policy apply {row['file']}"
            case "gone":
                text = "the policy's tables are gone from the kernel"
            case "loading":
                text, severity = "the policy is being loaded", LOOK
            case _:
                text = "no policy is in force"
                if row["file"]:
                    do = f"mend the file, then: hafwctl policy apply {row['file']}"
        text += f": {row['error']}" if row["error"] else ""
        problems.append(_problem(row["node"], text, do, severity))
    return problems
