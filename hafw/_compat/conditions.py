"""Released functions that made or took apart the sentences of alarms."""

from __future__ import annotations

from collections.abc import Collection

from cluster.lease.wire import VERSION
from hafw.conditions import fitness, leased
from hafw.conditions.model import sentences
from hafw.config.key_mismatch import key_conditions
from hafw.config.model import ClusterConfig

FORWARDING_OFF = "forwarding is off"
NO_CARRIER = "no carrier on"
UNFILTERED = str(fitness.NO_POLICY())


def other_keys(
    config: ClusterConfig, own_id: int, *, refused: Collection[int], heard: bool
) -> list[str]:
    """Return the conditions about wrong keys as sentences."""
    return sentences(key_conditions(config, own_id, "leased", refused=refused, heard=heard))


def other_release(node: str, version: int) -> str:
    """Return the alarm for a node whose heartbeats have another protocol version."""
    return str(
        leased.HEARTBEAT_VERSION_DIFFERS(
            peer=node, newer=version > VERSION, version=version, own_version=VERSION
        )
    )
