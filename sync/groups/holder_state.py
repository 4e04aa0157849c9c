"""The holder's state for each group, and the progress of its passes. Plain records.

`hafwctl status` shows the progress of a pass. The total starts as the registry's count of the
group's flows. The kernel may also have flows that are not published yet, so the total can grow.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from hafw.base.flow import FlowEntry, Tuple
from hafw.base.ipc.messages import NewEpochRequest, SyncPassStatus
from sync.conntrack.dumper import Dumper
from sync.groups.liberal import LiberalFlows
from sync.groups.postponed import PostponeLevel
from sync.groups.table_pass import TablePass

if TYPE_CHECKING:
    from sync.native._codec import Adopter, StrictMaker


class PassProgress(msgspec.Struct):
    """The progress counters of one pass over a group's conntrack entries, running or finished."""

    kind: str
    """`take`, `repair` or `refresh`."""
    total: int
    began_at: float
    done: int = 0
    adopted: int = 0
    ended_at: float | None = None

    def note(self, entries: int, adopted: int) -> None:
        """Count another processed chunk of the dump."""
        self.done += entries
        self.adopted += adopted
        self.total = max(self.total, self.done)

    def end(self, *, now: float) -> None:
        """Mark the pass as finished. Flows that ended meanwhile are dropped from the total."""
        self.ended_at = now
        self.total = self.done

    def facts(self, *, now: float) -> SyncPassStatus:
        """Return the progress in the form that the status reports."""
        took_s = (now if self.ended_at is None else self.ended_at) - self.began_at
        return SyncPassStatus(
            kind=self.kind,
            running=self.ended_at is None,
            done=self.done,
            total=self.total,
            adopted=self.adopted,
            per_s=self.done / took_s if took_s > 0 else 0.0,
        )


class HolderServices(msgspec.Struct, frozen=True):
    """The callbacks that hafw-syncd provides to the holder, mostly for starting conntrack
    dumps.
    """

    start_dump: Callable[[int], Dumper]
    start_everywhere: Callable[[], Dumper]
    """Starts a dump of the whole table, whatever the entries' marks."""
    start_gathered: Callable[[int], Dumper]
    """Starts a dump of a group in the form that `LiberalFlows` reads."""
    start_raw: Callable[[int], Dumper]
    """Starts a dump of a group in the form that an `adopter` reads."""
    send_to_leased: Callable[[NewEpochRequest], None]
    note_clean: Callable[[int, int], None]
    """Records that this node holds a group under an epoch and has no stale entries of it."""
    ask: Callable[[FlowEntry], None]
    """Probes both hosts of a TCP connection, to learn whether it is still open."""
    reset_client: Callable[[FlowEntry, int], None]
    """Sends a RST with this sequence number to the client of a TCP connection."""
    ask_for_window: Callable[[FlowEntry, Tuple], None]
    """Probes the host that sends this tuple of a TCP connection, to get an ACK from it."""
    strict: StrictMaker | None = None
    adopter: Callable[..., Adopter] | None = None


class HeldGroupState(msgspec.Struct):
    """The holder's state for one group: its epoch, its running and pending passes, and its
    timers.
    """

    epoch: int
    liberal: LiberalFlows
    want_take: bool = False
    want_repair: bool = False
    want_refresh: bool = False
    want_probes: bool = False
    says_all: bool = False
    """True if the running pass publishes every flow, including those that the peers know."""
    recovering: bool = False
    overrun: bool = False
    ready: bool = False
    """True once all flows are published under this epoch, so that snapshots may be served."""
    scan: Dumper | None = None
    """After a restart, the dump that checks whether there are flows to recover."""
    epoch_asked_at: float | None = None
    epoch_wait_until: float | None = None
    own_pass: TablePass | None = None
    dump: Dumper | None = None
    adopter: Adopter | None = None
    progress: PassProgress | None = None
    """The progress of the running pass, or else of the last one."""
    unheard: int = 0
    """The number of flows that the last refresh did not find, although no event was lost."""
    everywhere: bool = False
    """True while the pass searches the whole table for flows that the group's dump did not
    show.
    """
    strays: int = 0
    """The number of flows found without their mark at a takeover since the last refresh."""
    drains_wanted: int = 0
    """The count of event queue drains at which the pass ends, once its dump is complete."""
    next_chunk_at: float = 0.0
    retry_at: float = 0.0
    digest_at: float = 0.0
    """When the group's next digest is sent."""
    refresh_at: float = 0.0
    adopted_until: float = 0.0
    """Until when events are checked against the ADOPTED flag; 0 if no flow has the flag."""
    postponed: PostponeLevel = PostponeLevel.NOTHING
    """The highest level since a pass has last published all flows."""
    overflows_covered: int = 0
    """The value of `PostponedFlows.overflows` when the latest pass began."""

    def resume(self, before: HeldGroupState) -> None:
        """Continue from the earlier state of a group that is held again under the same epoch.

        No other node has held the group meanwhile, so only the changes since need publishing.
        """
        self.ready = self.overrun = self.want_repair = True
        self.refresh_at = before.refresh_at
        self.unheard = before.unheard
        self.strays = before.strays

    def times(self, retry_s: float) -> list[float]:
        """Return the times at which this group has work due.

        `retry_s` is the interval between requests for a new epoch.
        """
        times = [self.refresh_at] if self.own_pass is None else []
        if self.ready:
            times.append(self.digest_at)
        times += self.liberal.times()
        if self.own_pass is not None or self.want_take or self.want_repair:
            times.append(max(self.next_chunk_at, self.retry_at))
        if self.epoch_wait_until is not None and self.epoch_asked_at is not None:
            times.append(self.epoch_asked_at + retry_s)
        return times

    def busy(self, *, now: float) -> bool:
        """Return True if work is ready, so that the main loop should not wait."""
        scanned = self.scan is not None and (self.scan.ready or self.scan.done)
        ready = self.dump is not None and (self.dump.ready or self.dump.done)
        return (
            self.liberal.busy
            or (scanned and now >= self.retry_at)
            or (ready and now >= self.next_chunk_at)
        )

    def pass_again(self) -> None:
        """Abandon the running pass and request a new takeover pass."""
        if self.dump is not None:
            self.dump.cancel()
        self.own_pass = self.dump = None
        self.everywhere = False
        self.want_take = True

    def cancel(self) -> None:
        """Cancel all running dumps of the group."""
        for dumper in (self.scan, self.dump):
            if dumper is not None:
                dumper.cancel()
        self.liberal.cancel()
