"""Cut a heartbeat down to what one peer needs, where each peer gets its own copy anyway. Pure.

A whole heartbeat has an entry for every group and every node. Sent to every peer by unicast, it
would make a node's traffic grow with the square of the cluster (ADR 0002). A peer's copy has only:

- the groups for which the sender or that peer is a candidate, since only candidates are ACTIVE
  and only candidates rank and claim;
- that peer's round trip, and the grants of its leases;
- everything that the sender says about itself.

While a voter set is pending, all groups stay in, because every node then reads all promises.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from cluster.lease.events import LeaseParams
from cluster.lease.wire import Beat, LeaseAccepted, Message
from hafw.base.human import epoch_node


def messages_for(peer: int, messages: Sequence[Message], params: LeaseParams) -> list[Message]:
    """Return the parts of a heartbeat's messages that concern one peer."""
    return [
        _beat_for(peer, message, params) if isinstance(message, Beat) else message
        for message in messages
        if not isinstance(message, LeaseAccepted) or epoch_node(message.epoch) == peer
    ]


def _beat_for(peer: int, beat: Beat, params: LeaseParams) -> Beat:
    """Return a heartbeat without the groups and round trips that only other peers need."""
    own = params.node_id
    wanted = {group.index for group in params.groups if own in group.order or peer in group.order}
    return replace(
        beat,
        groups=[entry for entry in beat.groups if entry.group in wanted or beat.next is not None],
        echoes=[echo for echo in beat.echoes if echo[0] == peer],
    )
