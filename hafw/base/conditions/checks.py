"""The conditions of the `checks` in cluster.yaml."""

from __future__ import annotations

from hafw.base.conditions.model import FAILURE, NOTE, WARNING, Failover, Kind

_REPAIR = "on {node}: repair what checks.{check} in cluster.yaml tests"

CHECK_FAILS = Kind(
    "check_fails", FAILURE, "check {check} fails[: {reason}]", _REPAIR, failover=Failover.COUNTED
)
CHECK_WARNS = Kind(
    "check_warns", WARNING, "check {check} fails: {reason}", _REPAIR, failover=Failover.UNAFFECTED
)
"""The check has weight 0 or sends through a provider, so it moves no group."""
CHECK_PASSES = Kind("check_passes", NOTE, "check {check} passes")
CHECK_PAUSED = Kind(
    "check_paused", NOTE, "check {check} sends through a provider, so the ACTIVE gateway runs it"
)
CHECK_WITHOUT_UPLINK = Kind(
    "check_without_uplink",
    WARNING,
    "check {check} does not run, because the policy in force has no such uplink here",
    "add the uplink to policy.yaml, or correct checks.{check}.uplink in cluster.yaml",
    failover=Failover.UNAFFECTED,
)
CHECKS_STOPPED = Kind(
    "checks_stopped",
    FAILURE,
    "the process that runs {what} has ended, and their results may be old: {error}",
    "on {node}: `journalctl -u hafwd`; hafwd starts the process again every second",
    failover=Failover.UNAFFECTED,
)
