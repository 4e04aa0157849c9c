"""Work out which node has the wrong keys, from who refuses whose datagrams. Pure.

A node with other keys looks to its peers like one behind a cut cable, except that its datagrams
arrive. hafw-leased, hafw-syncd and hafw-raftd each see this with their own key, and report the
same condition, so that status shows it once.
"""

from __future__ import annotations

from collections.abc import Collection

from hafw.base.conditions import Condition, keys
from hafw.config.model import ClusterConfig


def key_conditions(
    config: ClusterConfig, own_id: int, daemon: str, *, refused: Collection[int], heard: bool
) -> list[Condition]:
    """Return the conditions about wrong keys that one daemon of the node `own_id` can tell.

    `refused` has the peers from which only datagrams that fail authentication arrive. `heard` is
    True if another peer has the same key as this node.
    """
    if not refused:
        return []
    if not heard and len(refused) == 1:  # One of the two, and nobody else to compare with.
        first, second = sorted(map(config.node_name, (own_id, *refused)))
        return [keys.KEYS_DIFFER(peer=first, other=second, daemon=daemon)]
    wrong = [config.node_name(node) for node in (sorted(refused) if heard else [own_id])]
    return [
        keys.OTHER_KEYS(peer=name, witness=config.nodes[name].role == "witness", daemon=daemon)
        for name in wrong
    ]
