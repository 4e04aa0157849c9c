"""What the holder of a group remembers of the work it has begun. Plain records.

How far a pass is, people see in `hafwctl status`. Its total is what the registry knew of the group
when the pass began. The kernel may show more (flows that are not published yet), so that it grows
with what is done.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from hafw.flow import FlowEntry
from hafw.messages import NewEpochRequest, SyncPassStatus
from sync.conntrack.dumper import Dumper
from sync.groups.liberal import LiberalFlows
from sync.groups.own_pass import OwnPass

if TYPE_CHECKING:
    from sync.native._codec import Adopter, StrictMaker


class PassProgress(msgspec.Struct):
    """One pass, running or over."""

    kind: str
    """`take`, `repair` or `refresh`."""
    total: int
    began_at: float
    done: int = 0
    adopted: int = 0
    ended_at: float | None = None

    def note(self, entries: int, adopted: int) -> None:
        """Another chunk of the dump has been dealt with."""
        self.done += entries
        self.adopted += adopted
        self.total = max(self.total, self.done)

    def end(self, *, now: float) -> None:
        """It is through: flows that have ended since it began are not waited for."""
        self.ended_at = now
        self.total = self.done

    def facts(self, *, now: float) -> SyncPassStatus:
        took_s = (now if self.ended_at is None else self.ended_at) - self.began_at
        return SyncPassStatus(
            kind=self.kind,
            running=self.ended_at is None,
            done=self.done,
            total=self.total,
            adopted=self.adopted,
            per_s=self.done / took_s if took_s > 0 else 0.0,
        )


class HolderPorts(msgspec.Struct, frozen=True):
    """What the holder needs of the process around it."""

    start_dump: Callable[[int], Dumper]
    start_everywhere: Callable[[], Dumper]
    """Of all groups and none."""
    start_gathered: Callable[[int], Dumper]
    """As `LiberalFlows` reads it."""
    start_raw: Callable[[int], Dumper]
    """As an `adopter` reads it."""
    send_to_leased: Callable[[NewEpochRequest], None]
    note_clean: Callable[[int, int], None]
    """Group, epoch: no entry of the group is stale here, and this node holds it."""
    ask: Callable[[FlowEntry], None]
    """Both hosts of a TCP connection, whether it still is one."""
    strict: StrictMaker | None = None
    adopter: Callable[..., Adopter] | None = None


class Held(msgspec.Struct):
    """One held group."""

    epoch: int
    liberal: LiberalFlows
    want_take: bool = False
    want_repair: bool = False
    want_refresh: bool = False
    says_all: bool = False
    """The pass under way says every flow, also what the peers know."""
    recovering: bool = False
    overrun: bool = False
    ready: bool = False
    """All flows have been said under this epoch: snapshots may be served."""
    scan: Dumper | None = None
    """Recovering: is there anything to recover?"""
    epoch_asked_at: float | None = None
    epoch_wait_until: float | None = None
    own_pass: OwnPass | None = None
    dump: Dumper | None = None
    adopter: Adopter | None = None
    progress: PassProgress | None = None
    """Of the pass that runs, or else of the last one."""
    unheard: int = 0
    """Flows that the last refresh did not find, although no event was lost."""
    everywhere: bool = False
    """The pass looks through the whole table for what its group's dump did not show."""
    strays: int = 0
    """Flows that had lost their mark when the group was taken over, since the last refresh."""
    drains_wanted: int = 0
    """The pass's dump is through: it ends when the event queue was empty this many times."""
    next_chunk_at: float = 0.0
    retry_at: float = 0.0
    digest_at: float = 0.0
    """When the group's digest is said next."""
    refresh_at: float = 0.0
    adopted_until: float = 0.0
    """Events are compared with the ADOPTED flag until then; 0: no flow has it."""

    def resume(self, before: Held) -> None:
        """Held again under the same epoch: nobody else has held the group meanwhile, and what the
        peers were told holds. Only what happened meanwhile is to be said."""
        self.ready = self.overrun = self.want_repair = True
        self.refresh_at, self.unheard, self.strays = (
            before.refresh_at, before.unheard, before.strays,
        )  # fmt: skip

    def times(self, retry_s: float) -> list[float]:
        """When there is something to do again, if nothing wakes the loop. `retry_s`: between two
        requests for a new epoch."""
        times = [self.refresh_at]
        if self.ready:
            times.append(self.digest_at)
        if len(self.liberal):
            times.append(self.liberal.poll_at)
        if self.own_pass is not None or self.want_take or self.want_repair:
            times.append(max(self.next_chunk_at, self.retry_at))
        if self.epoch_wait_until is not None and self.epoch_asked_at is not None:
            times.append(self.epoch_asked_at + retry_s)
        return times

    def busy(self, *, now: float) -> bool:
        """Is there work that should not wait for an event?"""
        scanned = self.scan is not None and (self.scan.ready or self.scan.done)
        ready = self.dump is not None and (self.dump.ready or self.dump.done)
        return (
            self.liberal.busy
            or (scanned and now >= self.retry_at)
            or (ready and now >= self.next_chunk_at)
        )

    def pass_again(self) -> None:
        """The pass under way is void."""
        if self.dump is not None:
            self.dump.cancel()
        self.own_pass = self.dump = None
        self.everywhere = False
        self.want_take = True

    def cancel(self) -> None:
        for dumper in (self.scan, self.dump):
            if dumper is not None:
                dumper.cancel()
        self.liberal.cancel()
