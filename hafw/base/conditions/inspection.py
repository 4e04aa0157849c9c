"""The conditions of the engine that reads the packets of `inspect`."""

from __future__ import annotations

from hafw.base.conditions.model import FAILURE, NOTE, WARNING, Failover, Kind

INSPECTION_BYPASSED = Kind(
    "inspection_bypassed",
    FAILURE,
    "the inspection engine has failed, and packets may pass uninspected: {reason}",
    "on {node}: restart the engine, with every queue of `inspection` in policy.yaml",
    failover=Failover.UNAFFECTED,
)
"""With `fail: drop`, the condition is `hafw.base.conditions.fitness.INSPECTION_FAILS` instead."""
INSPECTION_STOPPED = Kind(
    "inspection_stopped",
    WARNING,
    "the inspection engine (pid {pid}) is stopped, so inspected connections would stall here",
    "on {node}: `kill -CONT {pid}`, or restart the engine",
    failover=Failover.BLOCKED,
)
INSPECTION_OVERLOADED = Kind(
    "inspection_overloaded",
    WARNING,
    "packets were dropped in the last minute, because the inspection engine's queue was full",
    "raise inspection.queues in policy.yaml and in the engine, or inspect less traffic",
    failover=Failover.UNAFFECTED,
)
INSPECTION_UNWATCHED = Kind(
    "inspection_unwatched",
    FAILURE,
    "hafwd cannot watch the inspection engine or end the connections that it blocks: {error}",
    failover=Failover.UNAFFECTED,
)
INSPECTION_NOT_SHARED = Kind(
    "inspection_not_shared",
    WARNING,
    "this gateway cannot share inspection with the others, so its own engine gets all its flows: "
    "{error}",
    "on {node}: load ifb, nft_dup_ipv4 and nft_dup_ipv6, or set inspection.balance: false",
    failover=Failover.UNAFFECTED,
)
DROP_LOG_MISSING = Kind(
    "inspection_drop_log_missing",
    WARNING,
    "Suricata does not log its drops to {file}, so blocked connections can continue after a move",
    "on {node}: correct the socket's name in /etc/suricata/hafw.yaml, and restart Suricata",
    failover=Failover.UNAFFECTED,
)
DROPS_AFTER_MOVES = Kind(
    "inspection_drops_after_moves",
    WARNING,
    "Suricata would end TLS and SMTP connections when their group moves away and back",
    "on {node}: add app-layer.error-policy: ignore to hafw.yaml, and restart Suricata",
    failover=Failover.UNAFFECTED,
)
INSPECTION_RUNS = Kind("inspection_runs", NOTE, "the inspection engine reads all its queues")
