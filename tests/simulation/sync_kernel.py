"""The kernel of a simulated gateway: a conntrack table, its events, and syncd's writes."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from hafw.base.flow import FlowEntry, FlowKey
from sync.conntrack.operations import (
    Adopt,
    Create,
    MakeStrict,
    Pristine,
    Remove,
    Replace,
    SetTimeout,
    Update,
)
from sync.conntrack.replies import CtEvent, EventKind

if TYPE_CHECKING:
    pass


@dataclass
class Held:
    """An entry of the fake kernel.

    `learnt` is the epoch under which this node last forwarded the flow, or 0 if it never has.
    """

    entry: FlowEntry
    learnt: int


class FakeKernel:
    """A fake conntrack table, which survives a restart of syncd."""

    def __init__(self, world):
        self.world = world
        self.kernel: dict[FlowKey, Held] = {}
        self.events: list[CtEvent] = []

    def happen(self, kind, entry):
        """Change the table as a packet would, and queue the event for syncd."""
        if kind is EventKind.DESTROY:
            del self.kernel[entry.key]
        else:
            self.kernel[entry.key] = Held(entry, self.world.epoch)
        self.events.append(CtEvent(kind, entry, 0))

    def write(self, ops):
        for op in ops:
            match op:
                case Create(entry) | Replace(entry) | Pristine(entry):
                    there = self.kernel.get(entry.key)
                    if isinstance(op, Create) and there is not None:
                        there.entry = entry  # EEXIST: the same flow is updated in place.
                    else:
                        self.kernel[entry.key] = Held(entry, 0)
                case Update(entry):
                    held = self.kernel.get(entry.key)
                    if held is None or held.entry.reply != entry.reply:
                        self.kernel[entry.key] = Held(entry, 0)
                    else:
                        held.entry = entry
                case Remove(key):
                    self.kernel.pop(key, None)
                case Adopt(key, mark):
                    if key in self.kernel:
                        self.kernel[key].entry = replace(self.kernel[key].entry, mark=mark)
                case SetTimeout() | MakeStrict():
                    pass
