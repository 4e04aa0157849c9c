"""The conditions of the engine that reads the packets of `inspect`."""

from __future__ import annotations

from hafw.conditions.model import FAILURE, NOTE, WARNING, Kind

INSPECTION_FAILS = Kind(
    "inspection_fails",
    FAILURE,
    "the inspection engine has failed: {reason}",
    "on {node}: restart the engine, with every queue of `inspection` in policy.yaml",
)
INSPECTION_OVERLOADED = Kind(
    "inspection_overloaded",
    WARNING,
    "packets were dropped in the last minute, because the inspection engine's queue was full",
    "raise inspection.queues in policy.yaml and in the engine, or inspect less traffic",
)
INSPECTION_UNWATCHED = Kind(
    "inspection_unwatched",
    FAILURE,
    "hafwd cannot watch the inspection engine or end the connections that it blocks: {error}",
)
INSPECTION_RUNS = Kind("inspection_runs", NOTE, "the inspection engine reads all its queues")
