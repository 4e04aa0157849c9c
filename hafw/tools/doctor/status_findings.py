"""Turn the problems of `hafwctl status` into findings of the doctor. Pure.

Only the daemons see what lies between the nodes, and how the nodes differ.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from hafw.base.conditions import capacity, comparison, fitness, hafwd, leased, syncd
from hafw.base.conditions.model import Command, Kind
from hafw.status.condition_rows import condition_of, headline
from hafw.status.differences import different_releases
from hafw.status.model import ProblemRow, StatusDocument
from hafw.status.verdict import newest_reports
from hafw.tools.doctor.aws import AWS_CHECKS
from hafw.tools.doctor.findings import Finding

_CHECKS: dict[str, tuple[Kind, ...]] = {
    "interface": (hafwd.INTERFACE_MISSING, hafwd.INTERFACE_DOWN, hafwd.INTERFACE_ADDRESS_MISSING),
    "path-mtu": (syncd.SYNC_PATH_MTU,),
    "snooping": (syncd.SYNC_MULTICAST_LOST,),
    "clock-rate": (leased.CLOCK_RATE,),
    "clocks-differ": (hafwd.CLOCKS_DIFFER,),
    "table-full": (capacity.CONNECTIONS_NEAR_LIMIT, capacity.CONNECTIONS_DROPPED),
    "may-drop": (hafwd.FOREIGN_CHAINS_MAY_DROP,),
    "drops-all": (
        fitness.RULE_DROPS_FLOWS,
        fitness.CHAIN_DROPS_FLOWS,
        fitness.IPTABLES_DROPS_FLOWS,
        hafwd.CHAIN_DROPS_HEARTBEATS,
        hafwd.IPTABLES_DROPS_HEARTBEATS,
    ),
    **AWS_CHECKS,
    "differs": (
        comparison.CLUSTER_FILE_DIFFERS,
        comparison.POLICIES_DIFFER,
        comparison.ROUTES_DIFFER,
        comparison.ROUTES_LACKING,
        comparison.ROUTES_EXTRA,
        comparison.SYSCTLS_DIFFER,
        comparison.MTUS_DIFFER,
        comparison.SAME_MAC,
    ),
}
"""The conditions that belong to each check. All others belong to the check ``status``."""
_CHECK_OF = {kind: check for check, kinds in _CHECKS.items() for kind in kinds}
_CHECKED_DIRECTLY = ("may-drop", "drops-all", "table-full", *AWS_CHECKS)
_COMMANDS = {
    "path-mtu": (
        "ip link set PORT mtu 1500",
        "Or the equivalent, for each switch port and tunnel on the path.",
    ),
    "snooping": (
        "ip link set BRIDGE type bridge mcast_snooping 0",
        "Run this on the switch if it is a Linux bridge. On other switches, enable the IGMP "
        "querier.",
    ),
    "clock-rate": ("chronyc tracking", ""),
    "may-drop": ("hafwctl doctor", ""),
}
"""The command and the advice of the checks that do not use the condition's remedy."""


def findings_from_status(
    status: StatusDocument, examined: Collection[str]
) -> Iterator[tuple[str, Finding]]:
    """Yield the findings in a status document, each with the node or group that it is about.

    Problems with the nftables rules, the connection table and the AWS settings of `examined` nodes
    are left out: the doctor has just read those itself.
    """
    for row in status["problems"]:
        scope, finding = _finding(row)
        if not (row["scope"] in examined and finding.check in _CHECKED_DIRECTLY):
            yield scope, finding
    if releases := different_releases(newest_reports(status)):
        advice = "On each node; upgrade the older ones."
        yield status["cluster"], Finding("differs", releases.text, ["hafwctl --version"], advice)


def _finding(row: ProblemRow) -> tuple[str, Finding]:
    """Return the finding for a problem, and the node on which to type its command."""
    scope = row["scope"]
    condition = condition_of(row)
    check = _CHECK_OF.get(condition.kind, "status")
    command = None
    if check in _COMMANDS:
        command = Command(scope, *_COMMANDS[check])
    elif row["do"] == condition.remedy(scope):  # A peer's remedy may have been withheld.
        command = condition.command(scope)
    node, line, advice = command or Command(scope, "hafwctl status -v", row["do"])
    return node, Finding(check, headline(condition), [line], advice, row["severity"])
