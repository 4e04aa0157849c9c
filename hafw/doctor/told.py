"""What `hafwctl status` knows, as findings: only the daemons see what lies between the nodes, and
how they differ. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator

from hafw.doctor.findings import Finding
from hafw.node.status.differs import find_differences, release_note
from hafw.node.status.document import SLOW_CODEC, Document, Row
from hafw.node.status.verdict import newest_reports

_RULES = re.compile(r"other nftables chains may drop|chain .* drops (all new|what the other)")
_OF_NO_HAFWD = re.compile(r"virtual MAC device \S+ is missing|there is no gate|: hafwd is down")
_INTERFACE = re.compile(r"(?!hafw)\S+ (is down|is missing|does not have the address \S+)")
_COMMAND = re.compile(
    r"(?:on (\S+): )?((?:ip|sysctl|systemctl|kill|hafwctl) [^,;(]*)[,;]? ?(.*)", re.DOTALL
)


def told(status: Document, examined: Collection[str]) -> Iterator[tuple[str, Finding]]:
    """With the node or group that each is about. The rules of `examined` nodes were just read."""
    reports = newest_reports(status)
    differences = {difference.do for difference in find_differences(reports)}
    down = {at["scope"] for at in status["problems"] if at["problem"].startswith("hafwd is down")}
    for row in status["problems"]:
        if row["scope"] in down and _OF_NO_HAFWD.search(row["problem"]):
            continue
        if not (row["scope"] in examined and _RULES.search(row["problem"])):
            yield _finding(row, "differs" if row["do"] in differences else "status")
    if releases := release_note(reports):
        advice = "On each node; upgrade the older ones."
        yield status["cluster"], Finding("differs", releases, ["hafwctl --version"], advice)
    for row in status["notes"]:
        if row["note"].startswith(SLOW_CODEC):
            commands = ["apt-get install gcc libc6-dev python3-dev"]
            yield row["node"], Finding("codec", row["note"], commands, "Then install hafw anew.")


def _finding(row: Row, check: str) -> tuple[str, Finding]:
    scope, problem = row["scope"], re.sub(r"^alarm of \w+: ", "", row["problem"])
    command, advice = "hafwctl status -v", row["do"]
    if _INTERFACE.fullmatch(problem):
        check, command = "interface", "ip -br link"
    if "carries an MTU of less than" in problem:
        check, command = "path-mtu", "ip link set PORT mtu 1500"
        advice = "Or the like, for each switch port and tunnel on the way."
    elif "snoop IGMP" in problem:
        check, command = "snooping", "ip link set BRIDGE type bridge mcast_snooping 0"
        advice = "There, if the switch is a Linux bridge. On others switch the IGMP querier on."
    elif problem.startswith("the clock runs"):
        check, command = "clock-rate", "chronyc tracking"
    elif "chains may drop" in problem:
        check, command, advice = "may-drop", "hafwctl doctor", ""
    elif _RULES.search(problem):
        check, command, advice = "drops-all", advice.rpartition(": ")[2] or "hafwctl doctor", ""
    elif said := _COMMAND.fullmatch(advice):
        scope, command, advice = said[1] or scope, said[2].strip(), said[3]
    return scope, Finding(check, problem, [command], advice, row["severity"])
