"""The files and messages shared by the policy compiler, hafwd, hafw-classd and its workers.
Pure.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

import msgspec

from hafw.base.errors import ConstraintError, Violation
from hafw.base.flow import (
    HANDOFF_STEPS,
    HINT_DIRECTOR,
    HINT_NONE,
    PINNED_ID_MAX,
    hint_after_packets,
    hint_for_owner,
)
from hafw.base.ipc.daemon_report import DaemonReport

DAEMON = "classd"
SPECS_FILE = "classd.orders"
"""JSON files in the node's run directory: classifier settings from hafwd, and the report for
it.
"""

ANSWER_TAG, ANSWER_TAG_MASK = 0x0FC00000, 0xFFC00000
"""An answer reaches the rules as the packet mark: this tag, the hand-off hint in bits 21 to 16,
and the user's bits in 15 to 0. No ct mark has this tag, even if one is copied to packets.
"""

READY, ACCEPTED, DROPPED, RAISED = b"R", b"A", b"D", b"E"
"""The first byte of a worker's message. `ACCEPTED` is followed by the hint and mark (4 bytes), and
`RAISED` by an error text.
"""

DIRECTOR = "director"


class ClassifierSpec(msgspec.Struct, frozen=True):
    """The settings of one classifier of the loaded policy, including its source code at load
    time.
    """

    name: str
    queue: int
    file: str
    code: str
    function: str
    fail: Literal["accept", "drop"]
    timeout_ms: int
    queue_packets: int
    candidates: dict[str, int]


class ClassdReport(DaemonReport):
    """The counters and conditions that hafw-classd writes periodically for hafwd."""

    FILE = "classd.report"

    alarms: list[str] = msgspec.field(default_factory=list)
    """The sentences of `conditions`, in the same order."""


def encode_hint(
    owner: str | None, handoff: str | int | None, candidates: Mapping[str, int]
) -> int:
    """Encode `owner` and `handoff` as the hand-off hint for the ct mark.

    `candidates` maps node names to ids. Raises ConstraintError, whose path is the wrong key.
    """
    packets = 1 if handoff == "at-once" else handoff
    if owner == DIRECTOR:
        if DIRECTOR in candidates:
            raise ConstraintError(
                Violation("owner", "a node is named director, too; write handoff: never")
            )
        if packets not in (None, "never"):
            raise ConstraintError(
                Violation("handoff", "a flow that the director owns is never handed off")
            )
        return HINT_DIRECTOR
    if owner is not None:
        if owner not in candidates:
            known = ", ".join([DIRECTOR, *candidates])
            raise ConstraintError(
                Violation("owner", f"{owner} is not a candidate of any group; there are {known}")
            )
        if candidates[owner] > PINNED_ID_MAX:
            raise ConstraintError(
                Violation("owner", f"only a node with an id up to {PINNED_ID_MAX} can be named")
            )
        if packets not in (None, 1):
            raise ConstraintError(
                Violation(
                    "handoff", f"a flow for {owner} goes there at once; remove one of the keys"
                )
            )
        return hint_for_owner(candidates[owner])
    if packets is None or packets == "never":
        return HINT_DIRECTOR if packets else HINT_NONE
    if type(packets) is not int or not 1 <= packets <= HANDOFF_STEPS[-1]:
        raise ConstraintError(
            Violation("handoff", f"must be at-once, never, or 1 to {HANDOFF_STEPS[-1]:,} packets")
        )
    return hint_after_packets(packets)
