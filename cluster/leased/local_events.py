"""Translate messages from this node's other daemons into events of the lease core. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import assert_never

from cluster.lease.events import (
    NS_PER_MS,
    BlockedSaid,
    Event,
    HeavyUntil,
    MoveAsked,
    StandingSaid,
    SyncdSaid,
    VotersAsked,
)
from cluster.lease.group import GroupCore
from hafw.conditions.model import accept
from hafw.config.model import VoterSet
from hafw.messages import (
    Blocked,
    HeavyWork,
    LeasedMessage,
    LeasedStatus,
    MoveReply,
    MoveRequest,
    NewEpochRequest,
    PositionReply,
    Standing,
    StatusRequest,
    SyncBeacon,
    VotersReply,
    VotersRequest,
)


def awaits_syncd(groups: Iterable[GroupCore]) -> bool:
    """Return True if a claim or move is in progress, so a gate may be waiting for hafw-syncd.

    At other times the local socket does not wake a gateway's loop, because beacons would cause a
    third of its idle wake-ups. Messages then wait for at most one heartbeat, and are read before
    the age of the last beacon is checked.
    """
    return any(
        group.handover.busy
        or group.proposer.claim is not None
        or (group.proposer.held is not None and not group.proposer.held.opened)
        for group in groups
    )


def local_event(message: LeasedMessage, sender: str, now_ns: int) -> Event | None:
    """Convert a local message to an event of the core, with `sender` as the reply address.

    Return None for status requests, and for replies, which nobody sends to hafw-leased.
    """
    match message:
        case SyncBeacon() | PositionReply() | NewEpochRequest():
            return SyncdSaid(message)
        case MoveRequest():
            return MoveAsked(sender, message)
        case Standing():
            return StandingSaid(message)
        case Blocked(reasons, conditions):
            return BlockedSaid(
                {
                    group: accept(conditions[group], text) if group in conditions else text
                    for group, text in reasons.items()
                }
            )
        case HeavyWork(for_s):
            return HeavyUntil(now_ns + int(for_s * 1000) * NS_PER_MS)
        case VotersRequest(number, members):
            return VotersAsked(sender, VoterSet(id=number, members=tuple(members)))
        case StatusRequest() | MoveReply() | VotersReply() | LeasedStatus():
            return None
        case _:
            assert_never(message)
