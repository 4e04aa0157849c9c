"""What the policy, hafwd, hafw-classd and its workers agree on. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

import msgspec

from hafw.flow import (
    HANDOFF_STEPS,
    PINNED_ID_MAX,
    WISH_DIRECTOR,
    WISH_NONE,
    wish_after,
    wish_owner,
)

DAEMON = "classd"
ORDERS_FILE, REPORT_FILE = "classd.orders", "classd.report"
"""In the node's run folder, as JSON: the `Order`s from hafwd, the `Report` for it."""

ANSWER_TAG, ANSWER_TAG_MASK = 0x0FC00000, 0xFFC00000
"""An answer reaches the rules as the packet's mark: this tag, [21:16] the wish, [15:0] the user's
bits. No ct mark looks so, should somebody copy those to packets."""

READY, ACCEPTED, DROPPED, RAISED = b"R", b"A", b"D", b"E"
"""So begins what a worker says. `ACCEPTED` goes on with wish and bits (4 bytes), `RAISED` with
words."""

DIRECTOR = "director"


class Order(msgspec.Struct, frozen=True):
    """A classifier of the loaded policy, with its `code` as it was then."""

    name: str
    queue: int
    file: str
    code: str
    function: str
    fail: Literal["accept", "drop"]
    timeout_ms: int
    queue_packets: int
    candidates: dict[str, int]


class Report(msgspec.Struct, frozen=True):
    at: float
    """CLOCK_MONOTONIC."""
    counters: dict[str, int]
    alarms: list[str]


def wish_of(owner: str | None, handoff: str | int | None, candidates: Mapping[str, int]) -> int:
    """Of a rule or an answer; `candidates` are node ids by name. Raises ValueError, which begins
    with the key that is wrong."""
    packets = 1 if handoff == "at-once" else handoff
    if owner == DIRECTOR:
        if DIRECTOR in candidates:
            raise ValueError("owner: a node is named director, too; write handoff: never")
        if packets not in (None, "never"):
            raise ValueError("handoff: a flow that the director owns is never handed off")
        return WISH_DIRECTOR
    if owner is not None:
        if owner not in candidates:
            there = ", ".join([DIRECTOR, *candidates])
            raise ValueError(f"owner: {owner} is no candidate of a group; there are {there}")
        if candidates[owner] > PINNED_ID_MAX:
            raise ValueError(f"owner: only a node with an id up to {PINNED_ID_MAX} can be named")
        if packets not in (None, 1):
            raise ValueError(f"handoff: a flow for {owner} goes there at once; take one key out")
        return wish_owner(candidates[owner])
    if packets is None or packets == "never":
        return WISH_DIRECTOR if packets else WISH_NONE
    if type(packets) is not int or not 1 <= packets <= HANDOFF_STEPS[-1]:
        raise ValueError(f"handoff: must be at-once, never, or 1 to {HANDOFF_STEPS[-1]:,} packets")
    return wish_after(packets)
