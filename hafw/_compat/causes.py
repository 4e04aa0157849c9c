"""Root causes among problems that have no code, found by their words as they were released."""

from __future__ import annotations

import re
from typing import Any

from hafw._compat.status import Row
from hafw.status.causes import find_causes

HEARS_NOBODY = "hears no other node"

_PATH = re.compile(r"no heartbeat from (\S+) on link (\S+)$")
_DEAD = re.compile(r"segment (\S+): no carrier on")
_LACKS = re.compile(r"lacks [\d.]+/\d+ of segment (\S+)")  # Heartbeats go over IPv4.
_INTERFACE = re.compile(r"(?:alarm of hafwd: )?node \S+, (?:segment|link) \S+: (\S+) (.*)")
_OTHER_KEYS = re.compile(r"(?:alarm of (\S+): )?\S+ (\S+) has other keys than the other nodes")
_DIFFERENT_KEYS = re.compile(r"(?:alarm of (\S+): )?(\S+) and (\S+) have different keys")
_DISAGREE = re.compile(r"nodes disagree about the holder: (.*)")
_ADDRESS = "does not have the address "
_DOWN = re.compile(r"(hafw\S+) is down$")
_SILENT = re.compile(r"(hafw\S+) is silent")
_UNANSWERED = re.compile(r"(?:alarm of hafwd: )?(hafw\S+) \(pid \d+\) has not answered")
_DAMPED = re.compile(r"(.*group \S+: \S+ is damped)( after|, as)")
_NO_LEADER = re.compile(r"(?:alarm of raftd: )?no Raft leader")
_STOPPED = "hafwd is down"
_BARE = "no policy is in force"
_OF_BARE = re.compile(
    rf"cannot forward: {_BARE}|(?:alarm of hafwd: )?hafw-leased is (?:down|not started)"
)
_UNHEARD = re.compile(r"no heartbeat from (\S+) on any link")
_LINKS_CUT = re.compile(r"(?:alarm of syncd: )?all sync links to (\S+) are cut")
_WORST = ("TWO ACTIVE", "no node is ACTIVE")


def causes(problems: list[Any]) -> list[Any]:
    """Return the problems that follow from no other, whether or not the rows have codes."""
    if any("code" in row for row in problems):
        return find_causes(problems)
    return _causes_by_text(problems)


def _causes_by_text(problems: list[Row]) -> list[Row]:
    """Return the root causes in the given order, except that an outage comes first."""
    problems = _without_what_keys_cause(problems)
    unfit = [(p["scope"], p["problem"]) for p in problems if "cannot forward: " in p["problem"]]
    stopped = {p["scope"]: list[str]() for p in problems if p["problem"].startswith(_STOPPED)}
    silent = {(p["scope"], match[1]) for p in problems if (match := _SILENT.match(p["problem"]))}
    alone = {p["scope"] for p in problems if p["problem"].endswith("on any link")}
    deaf = {p["scope"] for p in problems if p["problem"].startswith(HEARS_NOBODY)}
    bare = {p["scope"] for p in problems if p["problem"].startswith(_BARE)}
    damped = {
        match[1]
        for p in problems
        if (match := _DAMPED.match(p["problem"])) and match[2] == " after"
    }
    dead = {
        (node, name)
        for node, text in unfit
        for name in (*_DEAD.findall(text), *_LACKS.findall(text))
    }
    cut: dict[str, list[frozenset[str]]] = {}
    kept = []
    for problem in problems:
        node = problem["scope"]
        text = problem["problem"]
        if path := _PATH.match(text):
            peer, link = path.groups()
            if not dead & {(node, link), (peer, link)}:
                if link not in cut:
                    kept.append({"link": link, **problem})
                cut.setdefault(link, []).append(frozenset((node, peer)))
        elif match := _INTERFACE.match(text):
            device, what = match.groups()
            if not any(node == scope and device in why.split() for scope, why in unfit):
                kept.append({**problem, **_interface(node, device, what)})
        elif node in stopped and (daemon := _DOWN.match(text)):
            stopped[node].append(daemon[1])
        elif node in bare and _OF_BARE.match(text):
            continue  # Without a policy hafwd does not start leased.
        elif _is_between(text, node, bare, deaf):
            continue
        elif not _follows(node, text, silent, damped, alone):
            kept.append(problem)
    causes = []
    for row in kept:
        if "link" in row:
            row = _path(row, cut[row["link"]])
        elif row["problem"].startswith(_STOPPED) and (others := stopped[row["scope"]]):
            row = {**row, "problem": f"{_STOPPED}, with {', '.join(others)}"}
        causes.append(row)
    return sorted(causes, key=lambda row: not row["problem"].startswith(_WORST))


def _is_between(text: str, node: str, bare: set[str], deaf: set[str]) -> bool:
    """Return True for silence between two nodes of which one sends nothing or drops it all."""
    if match := _UNHEARD.match(text):
        return match[1] in bare or node in deaf
    return bool((match := _LINKS_CUT.match(text)) and deaf & {node, match[1]})


def _without_what_keys_cause(problems: list[Row]) -> list[Row]:
    """Name a node with other keys once, and drop the problems that follow from its keys."""
    wrong = {
        match[2]: set[str | None]() for p in problems if (match := _OTHER_KEYS.match(p["problem"]))
    }
    apart: set[frozenset[str]] = set()
    kept = []
    for problem in problems:
        text = problem["problem"]
        if match := _OTHER_KEYS.match(text):
            source, node = match.groups()
            if not wrong[node]:
                kept.append({**problem, "scope": node, "problem": text.partition(": ")[2] or text})
            wrong[node].add(source)
        elif match := _DIFFERENT_KEYS.match(text):
            source, *pair = match.groups()
            if source == "leased":
                apart.add(frozenset(pair))
            if not wrong.keys() & set(pair):
                kept.append(problem)
        else:
            kept.append(problem)
    strangers = {node for node, sources in wrong.items() if "leased" in sources}

    def follows(node: str, text: str) -> bool:
        if match := _UNHEARD.match(text):
            return bool({node, match[1]} & strangers) or frozenset((node, match[1])) in apart
        if match := _DISAGREE.match(text):
            views = [statement.split(" says ") for statement in match[1].split(", ")]
            return len({holder for who, holder in views if who not in strangers}) == 1
        if _NO_LEADER.match(text):
            return "raftd" in wrong.get(node, ())
        return node in strangers and text.startswith("not synced for group")

    return [p for p in kept if not follows(p["scope"], p["problem"])]


def _follows(
    node: str, text: str, silent: set[tuple[str, str]], damped: set[str], alone: set[str]
) -> bool:
    """Return True if a problem follows from a silent daemon, damping or an isolated node."""
    if match := _UNANSWERED.match(text):
        return (node, match[1]) in silent
    if match := _DAMPED.match(text):
        return match[2] == ", as" and match[1] in damped
    return node in alone and bool(_NO_LEADER.match(text))


def _path(row: Row, pairs: list[frozenset[str]]) -> Row:
    """Return one problem for a cut link. A node that is in all pairs has the bad cable."""
    nodes = sorted(frozenset[str]().union(*pairs))
    common = sorted(frozenset.intersection(*pairs))
    look = "ip -br link; then cable and switch port"
    if len(common) == 1 and len(nodes) > 2:
        others = ", ".join(node for node in nodes if node != common[0])
        text = f"not heard by {others} on link {row['link']}"
        do = f"on {common[0]}: {look}"
        return {**row, "scope": common[0], "problem": text, "do": do}
    text = f"link {row['link']} is cut between {' and '.join(nodes)}"
    if len(nodes) > 2:
        text = f"link {row['link']} is cut between several nodes: {', '.join(nodes)}"
    return {**row, "scope": nodes[0], "problem": text, "do": f"on these nodes: {look}"}


def _interface(node: str, device: str, what: str) -> Row:
    """Return the text and the remedy for a fault of an interface."""
    command = f"ip link set {device} up"
    if what.startswith(_ADDRESS):
        command = f"ip addr add {what.removeprefix(_ADDRESS)} dev {device}"
    elif what == "is missing":
        command = "start what makes it (a tunnel's service), or fix its name in cluster.yaml"
    return {"problem": f"{device} {what}", "do": f"on {node}: {command}"}
