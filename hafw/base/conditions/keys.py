"""The conditions about wrong keys. hafw-leased, hafw-syncd and hafw-raftd each have a key."""

from __future__ import annotations

from hafw.base.conditions.model import FAILURE, Failover, Follows, Kind

_COPY = "--force --from COPY && systemctl restart hafwd` (COPY: the key directory of another node)"

OTHER_KEYS = Kind(
    "other_keys",
    FAILURE,
    "[witness{witness}|gateway] {peer} has other keys than the other nodes, which refuse what it "
    "sends",
    "on {peer}: `hafwctl key init --node {peer}[ --witness{witness}] " + _COPY,
    extra=["daemon"],
    failover=Failover.COUNTED,
)
KEYS_DIFFER = Kind(
    "keys_differ",
    FAILURE,
    "{peer} and {other} have different keys and refuse what the other sends",
    "on the one that is not ACTIVE: `hafwctl key init --node NODE " + _COPY,
    extra=["daemon"],
    follows=[Follows("other_keys", peer="peer"), Follows("other_keys", peer="other")],
    failover=Failover.COUNTED,
)
