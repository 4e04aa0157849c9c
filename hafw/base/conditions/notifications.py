"""The conditions of notifications and acknowledgements."""

from __future__ import annotations

from hafw.base.conditions.model import NOTE, WARNING, Failover, Kind

NOTIFICATION_FAILS = Kind(
    "notification_fails",
    WARNING,
    "notifications do not reach {receiver}: {error}",
    "on {node}: `hafwctl notify test {receiver}`",
    failover=Failover.UNAFFECTED,
)
ACKNOWLEDGED = Kind(
    "acknowledged", NOTE, "the warning {warning} is acknowledged[ on {peers}]: {reason}"
)
