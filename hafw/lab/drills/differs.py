"""Drills in which the BACKUP's setup differs from the ACTIVE node's.

The group must not move. The ACTIVE node, queried alone as on a real machine, must report the
difference in its status and before a planned move.
"""

from __future__ import annotations

import sys
import time
from dataclasses import dataclass
from pathlib import Path

from hafw.base.conditions import comparison
from hafw.base.errors import StateError
from hafw.base.process.runner import ProcessSpec, run_process
from hafw.lab.drills.conductor import Conductor
from hafw.lab.drills.faults import wan_routers
from hafw.status.client import collect_status
from hafw.status.differences import differences_of
from hafw.status.document import merge
from hafw.status.gather import now_ns
from hafw.status.model import StatusDocument
from hafw.status.verdict import newest_reports

WARNING_TIMEOUT_S = 20.0
"""How long to wait for the warning.

hafwd checks routes and sysctls every five seconds, and its report takes about a second to arrive.
The rest is a margin for a busy machine.
"""
ASK_S = 0.25
POLICY_S = 120.0
POLICY = "policy"


@dataclass(frozen=True, slots=True)
class SetupDifference:
    """One way to make the BACKUP's setup differ from the ACTIVE node's.

    `words` describes it, `make` and `mend` are the commands that cause and undo it, and `said` is
    the condition code that the status must show.
    """

    words: str
    make: str
    mend: str
    said: str


DIFFERENCES = {
    "route": SetupDifference(
        "a static IPv4 route is added",
        "ip route add 10.99.0.0/16 via {router}",
        "ip route del 10.99.0.0/16",
        comparison.ROUTES_EXTRA.code,
    ),
    "route6": SetupDifference(
        "a static IPv6 route is added",
        "ip -6 route add 2001:db8:99::/48 via {router6}",
        "ip -6 route del 2001:db8:99::/48",
        comparison.ROUTES_EXTRA.code,
    ),
    "sysctl": SetupDifference(
        "UDP flows time out sooner",
        "sysctl -w net.netfilter.nf_conntrack_udp_timeout=20",
        "sysctl -w net.netfilter.nf_conntrack_udp_timeout=30",
        comparison.SYSCTLS_DIFFER.code,
    ),
    POLICY: SetupDifference(
        "a different policy is loaded", "", "", comparison.POLICIES_DIFFER.code
    ),
}


def differs(conductor: Conductor, variant: str) -> None:
    """Make the BACKUP's setup differ, require that the ACTIVE node warns of it, and undo it."""
    found = DIFFERENCES[variant]
    faults = conductor.faults
    active = conductor.observer.holder().node
    [backup] = conductor.observer.others(active)

    def fill(text: str) -> str:
        return text.format(**wan_routers(conductor.lab, backup))

    def make(_: str) -> int:
        if variant == POLICY:
            return _load(conductor, backup, other=True)
        return faults.run(backup, fill(found.make))

    def count_warnings() -> int:
        """Count the differences that `hafwctl group move` would show before it asks."""
        return len(differences_of(newest_reports(_status(conductor, active)), backup, active))

    conductor.fault(f"{found.words}, on {backup}", make, takeover="never")
    conductor.await_claim(
        f"the status of {active} warns of it",
        WARNING_TIMEOUT_S,
        lambda: any(row["code"] == found.said for row in _status(conductor, active)["problems"]),
    )
    conductor.require("a planned move there warns before it asks", count_warnings() == 1)
    if variant == POLICY:
        _load(conductor, backup, other=False)
    else:
        faults.run(backup, fill(found.mend))
    conductor.await_claim("the warning ends", WARNING_TIMEOUT_S, lambda: count_warnings() == 0)
    conductor.await_recovery()


def _status(conductor: Conductor, node: str) -> StatusDocument:
    """Return the cluster's status as reported by this one node."""
    time.sleep(ASK_S)  # Each query costs hafwd a few milliseconds.
    lab = conductor.lab
    return merge(lab.config.name, [collect_status(lab.config, node, lab.paths(node))])


def _load(conductor: Conductor, node: str, *, other: bool) -> int:
    """Apply a reworded policy on one node if `other`, or else undo that. Return the start time."""
    before_ns = now_ns()
    words = ["rollback"]
    if other:
        policy = conductor.lab.config_file.with_name("policy.yaml")
        text = policy.read_text().replace("the LAN goes anywhere}", "the LAN may go anywhere}")
        file = policy.with_name("other-policy.yaml")
        file.write_text(text)
        words = ["apply", str(file)]
    hafwctl = str(Path(sys.executable).with_name("hafwctl"))
    command = [hafwctl, "config", *words, "--local", "--yes", "--node", node]
    if error := run_process(ProcessSpec(command, POLICY_S)).error:
        raise StateError(error)
    return before_ns
