"""Decide which calls to EC2 one gateway makes for one group. Pure.

EC2 has no conditional writes, so a late call of an earlier holder can undo a takeover. The holder
therefore reads, compares and writes for as long as it is ACTIVE. Only the first write of a term
waits for no read, which would lengthen the outage and could be stale.

Every candidate reads and makes dry runs. A BACKUP thus knows all IDs before it takes over, and
finds missing permissions before they matter.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import assert_never

from msgspec import Struct

from hafw.base.conditions import Condition, aws
from hafw.base.conditions.model import FAILURE
from hafw.base.human import first_few
from hafw.config.attraction.observed import Observation
from hafw.features.aws.model import (
    AwsPlan,
    Call,
    Describe,
    Ec2Answer,
    Ec2Failure,
    ElasticIp,
    Eni,
    Point,
    Pointer,
    Target,
    Trouble,
    VpcRoute,
    action_of,
)

WATCH_S, WATCH_INTERVAL_S = 60.0, 1.0
"""For how long, and how often, the targets are read after a change."""
RETRY_S, RETRY_S_MAX, WRITE_RETRY_S_MAX = 0.25, 20.0, 5.0
"""The back-off after a failure. Writes have a lower limit, because traffic waits for them."""
REWRITE_S, REWRITE_S_MAX = 2.0, 30.0
"""The back-off between successful writes that no read confirms. Reads may just be stale."""
FAILURES_REPORTED = 3
DISTRUST_S = 300.0
"""How long a former holder stays unable after writes have failed that its dry runs allow."""
NOT_MOVED_S = 10.0
"""How long a target may point elsewhere before the holder reports it."""
WRITES_IN_FLIGHT_MAX = 32
DRY_RUNS_IN_FLIGHT_MAX = 2
DRY_RUN_SPREAD_S = 4.0
"""Dry runs are spread over this long for each, or many would use up a takeover's quota."""
WRITES_ALONE_MAX = 3
"""In two-node mode, how often a new holder writes a target while its peer is silent."""
SAME_CODE_MAX = 4
"""The most conditions with one code, because a node's report must stay small."""


class GateSeen(Struct, frozen=True):
    """The group's term, which is 0 on a BACKUP, and when a two-node peer was last reachable."""

    term: int
    peer_at: float = 0.0


class CallEnded(Struct, frozen=True):
    """The result of a call. Every call ends exactly once."""

    call: Call
    result: Ec2Answer | Ec2Failure


class CheckRequested(Struct, frozen=True):
    """The doctor's request to repeat all reads and dry runs now."""


Event = GateSeen | CallEnded | CheckRequested


@dataclass(slots=True)
class _Schedule:
    """The timing and the last result of one recurring call."""

    due: float = 0.0
    began: float = 0.0
    in_flight: bool = False
    failures: int = 0
    """The number of failures in a row."""
    failure: Ec2Failure | None = None
    """The last failure, once it is certain enough to report."""
    checked_at: float = 0.0
    """When the last call began that succeeded or set `failure`."""


@dataclass(slots=True)
class _Move:
    """The holder's progress with one target in the current term."""

    write: _Schedule = field(default_factory=_Schedule)
    needed_since: float | None = None
    """Since when a write has been needed."""
    wrong_since: float | None = None
    """Since when the holder has waited for a read that shows the target pointing here."""
    written_at: float = 0.0
    writes: int = 0
    unconfirmed: int = 0
    """The successful writes since a read last showed the target pointing here."""


class AwsReconciler:
    """The state of one group's routes and Elastic IPs. `jitter` returns a number from 0 to 1."""

    def __init__(self, plan: AwsPlan, jitter: Callable[[], float]) -> None:
        self._plan = plan
        self._jitter = jitter
        self.counters = dict.fromkeys(("calls", "failures", "throttled", "writes", "fenced"), 0)
        self._targets: dict[Describe, list[Target]] = {
            Describe.ADDRESSES: [*plan.addresses],
            Describe.ROUTES: [*plan.routes],
        }
        reads = [
            Describe.INTERFACES,
            *(read for read, targets in self._targets.items() if targets),
        ]
        self._reads = {read: _Schedule() for read in reads}
        self._moves = {target: _Move() for targets in self._targets.values() for target in targets}
        # IAM grants ReplaceRoute for a whole table, so one of its routes is enough.
        tried: list[Target] = [
            *plan.addresses,
            *{route.table: route for route in plan.routes}.values(),
        ]
        self._dry_runs = {target: _Schedule() for target in tried}
        # A key is absent until it has been read. The value None means that EC2 has no such thing.
        self._interfaces: dict[str, Eni | None] = {}
        self._pointers: dict[Target, Pointer | None] = {}
        self._accepted: set[Target] = set()
        """The targets whose write EC2 has accepted, and no read has shown yet."""
        self._term: int | None = None
        self._term_began = self._watch_until = self._peer_at = self._requested_at = 0.0

    def handle(self, event: Event, *, now: float) -> list[Call]:
        """Apply one event, and return the calls to start."""
        match event:
            case GateSeen(term, peer_at):
                self._peer_at = peer_at
                if term != self._term:
                    self._change_term(term, now)
            case CallEnded(call, result):
                if isinstance(call, Describe):
                    self._on_read(call, result, now)
                elif call.term:
                    self._on_write(call, result, now)
                else:
                    spread_s = DRY_RUN_SPREAD_S * len(self._dry_runs) * self._jitter()
                    pause_s = max(self._plan.interval_s, spread_s)
                    self._record(self._dry_runs[call.target], result, now, pause_s)
            case CheckRequested():
                self._requested_at = now
                for schedule in (*self._reads.values(), *self._dry_runs.values()):
                    schedule.due = now
            case _:
                assert_never(event)
        return self.tick(now=now)

    def tick(self, *, now: float) -> list[Call]:
        """Return the calls that are due, writes first."""
        calls = []
        for call, schedule in self._waiting():
            if schedule.due <= now:
                schedule.in_flight = True
                schedule.began = now
                calls.append(call)
        self.counters["calls"] += len(calls)
        return calls

    def deadline(self) -> float:
        """Return when `tick` has the next call."""
        return min((schedule.due for _, schedule in self._waiting()), default=math.inf)

    def _waiting(self) -> Iterator[tuple[Call, _Schedule]]:
        """Yield the calls that wait only for their time."""
        writes = {
            target: move.write
            for target, move in self._moves.items()
            if move.write.in_flight or (move.needed_since is not None and not self._yields(move))
        }
        if self._term:
            yield from self._next_points(writes, self._term, WRITES_IN_FLIGHT_MAX)
        yield from (
            (read, schedule) for read, schedule in self._reads.items() if not schedule.in_flight
        )
        yield from self._next_points(self._dry_runs, 0, DRY_RUNS_IN_FLIGHT_MAX)

    def _next_points(
        self, schedules: dict[Target, _Schedule], term: int, limit: int
    ) -> list[tuple[Point, _Schedule]]:
        """Return the earliest possible writes or dry runs, so that at most `limit` run at once."""
        room = limit - sum(schedule.in_flight for schedule in schedules.values())
        possible = [
            (call, schedule)
            for target, schedule in schedules.items()
            if not schedule.in_flight and (call := self._point(target, term))
        ]
        return sorted(possible, key=lambda pair: pair[1].due)[:room]

    def _point(self, target: Target, term: int) -> Point | None:
        """Return the call that points a target here, or None if it cannot be made."""
        eni = self._interfaces.get(target.device)
        pointer = self._pointers.get(target)
        if eni is None or pointer is None:
            return None
        if isinstance(target, ElasticIp) and target.private not in eni.secondary:
            return None
        return Point(target, eni.id, pointer.allocation, term)

    def _yields(self, move: _Move) -> bool:
        """Return True if a needed write is left out, because the peer may be ACTIVE too.

        Without a witness, two holders would take the targets from each other for ever. So only a
        new holder writes while its peer is silent. It has the higher epoch, and therefore also
        keeps the group when the nodes reconnect.
        """
        since = move.needed_since
        if not self._plan.two_node or since is None or self._peer_at > since:
            return False
        return since > self._term_began + WATCH_S or move.writes >= WRITES_ALONE_MAX

    def _change_term(self, term: int, now: float) -> None:
        """Begin or end a term. A daemon that starts on the ACTIVE node reads before it writes."""
        takes_over = bool(term) and self._term is not None
        self._reschedule_dry_runs(now)
        self._term = term
        self._term_began = now
        self._watch_until = now + WATCH_S
        for target, move in self._moves.items():
            self._moves[target] = _Move(
                _Schedule(in_flight=move.write.in_flight),
                needed_since=now if takes_over else None,
                wrong_since=now if takes_over else None,
            )
        for schedule in self._reads.values():
            schedule.due = min(schedule.due, now + WATCH_INTERVAL_S)

    def _reschedule_dry_runs(self, now: float) -> None:
        """Repeat failed dry runs, or else let one stand for the failed writes of the last term.

        A dry run tests only permissions. If writes fail on every gateway for another reason, each
        BACKUP would look better than the holder, and the group would move for ever.
        """
        failing = [
            schedule
            for schedule in (*self._reads.values(), *self._dry_runs.values())
            if schedule.failure
        ]
        for schedule in failing:
            schedule.due = now
        for target, move in self._moves.items():
            failure = move.write.failure
            if failure and failure.trouble is Trouble.OTHER and not failing:
                schedule = self._dry_runs.setdefault(target, _Schedule(checked_at=now))
                schedule.failure = failure
                schedule.due = now + DISTRUST_S

    def _record(
        self, schedule: _Schedule, result: Ec2Answer | Ec2Failure, now: float, pause_s: float
    ) -> None:
        """Note a result, and schedule the next call: after `pause_s`, or after a back-off."""
        schedule.in_flight = False
        if isinstance(result, Ec2Answer):
            schedule.failures = 0
            schedule.failure = None
        else:
            self.counters["fenced" if result.trouble is Trouble.FENCED else "failures"] += 1
            self.counters["throttled"] += result.trouble is Trouble.THROTTLED
            pause_s = _doubled(RETRY_S, schedule.failures, RETRY_S_MAX) * (1 + self._jitter()) / 2
            schedule.failures += 1
            if result.trouble is Trouble.DENIED or schedule.failures >= FAILURES_REPORTED:
                schedule.failure = result
        if schedule.failure or not schedule.failures:
            schedule.checked_at = schedule.began
        schedule.due = now if schedule.began < self._requested_at else now + pause_s

    def _on_write(self, call: Point, result: Ec2Answer | Ec2Failure, now: float) -> None:
        """Apply the result of a write. One from an earlier term says nothing about this term."""
        move = self._moves[call.target]
        self._record(move.write, result, now, _doubled(REWRITE_S, move.unconfirmed, REWRITE_S_MAX))
        self.counters["writes"] += isinstance(result, Ec2Answer)
        if call.term != self._term:
            move.write = _Schedule()
        elif isinstance(result, Ec2Failure):
            move.write.due = min(move.write.due, now + WRITE_RETRY_S_MAX)
        else:
            move.needed_since = None
            move.written_at = now
            self._accepted.add(call.target)
            move.writes += 1
            move.unconfirmed += 1

    def _on_read(self, read: Describe, result: Ec2Answer | Ec2Failure, now: float) -> None:
        """Store what a read has found, and compare it with what the holder wants."""
        schedule = self._reads[read]
        if isinstance(result, Ec2Answer):
            if read is Describe.INTERFACES:
                self._interfaces = {
                    device: result.interfaces.get(device) for device in self._plan.devices
                }
            for target in self._targets.get(read, ()):
                self._pointers[target] = result.pointers.get(target)
                if not self._term or self._points_here(target):
                    self._accepted.discard(target)
                if self._term and self._interfaces:
                    self._compare(target, schedule.began, now)
        watches = now < self._watch_until and read is not Describe.INTERFACES
        self._record(schedule, result, now, WATCH_INTERVAL_S if watches else self._plan.interval_s)

    def _compare(self, target: Target, read_began: float, now: float) -> None:
        """Decide whether a target needs a write. A read that overlaps a write proves nothing."""
        move = self._moves[target]
        if move.write.in_flight or read_began < max(move.written_at, self._term_began):
            return
        if self._points_here(target):
            move.needed_since = move.wrong_since = move.write.failure = None
            move.unconfirmed = move.write.failures = 0
            move.write.due = min(move.write.due, move.written_at + REWRITE_S)
        elif move.needed_since is None:
            move.needed_since = now
            if move.wrong_since is None:
                move.wrong_since = now
                self._watch_until = now + WATCH_S

    def _points_here(self, target: Target) -> bool:
        """Return True if the last read has shown a target pointing at this node."""
        eni = self._interfaces.get(target.device)
        pointer = self._pointers.get(target)
        if eni is None or pointer is None or pointer.to != eni.id:
            return False
        return isinstance(target, VpcRoute) or pointer.private == target.private

    # ---- what the node reports -----------------------------------------------------------------

    def checked_at(self) -> float:
        """Return when the oldest call began on which the conditions rest."""
        possible = [
            schedule for target, schedule in self._dry_runs.items() if self._point(target, 0)
        ]
        return min(schedule.checked_at for schedule in (*self._reads.values(), *possible))

    def observation(self) -> Observation:
        """Return whether this gateway could move the targets, and whether they point here.

        Throttling is no inability, because it affects the whole account.
        """
        unable = next(self._interface_conditions(), None)
        arrived: bool | None = False
        if unable is None:
            failures = (found for found in self._call_conditions() if found.severity is FAILURE)
            unable = next(failures, None)
            arrived = self._has_traffic(is_able=unable is None)
        return Observation(
            self._plan.group, unable, is_total=True, is_pending=not self.checked_at(),
            arrived=arrived,
        )  # fmt: skip

    def _has_traffic(self, *, is_able: bool) -> bool | None:
        """Return whether all existing targets point here, or None if some were never read.

        While the API works, only a read after this term's write counts. Without the API, the
        last read or accepted write is the best knowledge that any gateway has.
        """
        if not self._interfaces or len(self._pointers) < len(self._moves):
            return None
        existing = [target for target, pointer in self._pointers.items() if pointer]
        away = {target for target in existing if not self._points_here(target)}
        if not is_able:
            return away <= self._accepted
        return not away and all(self._moves[target].wrong_since is None for target in existing)

    def conditions(self, *, now: float) -> list[Condition]:
        """Return what is wrong, and notes on where the targets point."""
        counts: Counter[str] = Counter()
        found = []
        for condition in (
            *self._call_conditions(),
            *self._interface_conditions(),
            *self._places(now),
        ):
            counts[condition.code] += 1
            if counts[condition.code] <= SAME_CODE_MAX:
                found.append(condition)
        return found

    def _failures(self) -> Iterator[tuple[Describe | Target, Ec2Failure]]:
        """Yield the reads and targets whose calls keep failing, with the last failure."""
        yield from (
            (read, schedule.failure) for read, schedule in self._reads.items() if schedule.failure
        )
        for target, move in self._moves.items():
            failure = move.write.failure or self._dry_runs.get(target, move.write).failure
            if failure and self._point(target, 0):
                yield target, failure

    def _call_conditions(self) -> Iterator[Condition]:
        """Yield each missing permission, and one example of each other kind of failure."""
        group = self._plan.group
        troubles = set()
        for subject, failure in self._failures():
            action = action_of(subject)
            if failure.trouble is Trouble.DENIED:
                what = "" if isinstance(subject, Describe) else str(subject)
                yield aws.DENIED(group=group, action=action, what=what)
            elif failure.trouble not in troubles:
                troubles.add(failure.trouble)
                if failure.trouble is Trouble.THROTTLED:
                    yield aws.THROTTLED(group=group, action=action)
                else:
                    yield aws.CALL_FAILS(group=group, action=action, error=failure.text)

    def _interface_conditions(self) -> Iterator[Condition]:
        """Yield the settings of this node's interfaces that would break the group's traffic."""
        group = self._plan.group
        region = self._plan.region
        for device, eni in self._interfaces.items():
            if eni is None:
                yield aws.NO_INTERFACE(group=group, region=region, interface=device)
                continue
            place = {"interface": device, "region": region, "eni": eni.id}
            if eni.checks_source:
                yield aws.SOURCE_CHECK(**place)
            for network in eni.unrouted or ():
                yield aws.NO_INTERNET(group=group, interface=device, network=network)
            for target in (
                address for address in self._plan.addresses if address.device == device
            ):
                if (public := eni.secondary.get(target.private)) is None:
                    yield aws.NO_SECONDARY(group=group, address=target.private, **place)
                elif public not in ("", target.public):
                    yield aws.SECONDARY_IN_USE(group=group, address=target.private, what=public)

    def _places(self, now: float) -> Iterator[Condition]:
        """Yield where the targets point, and which of them are missing or have not moved."""
        group = self._plan.group
        if missing := [target for target, pointer in self._pointers.items() if pointer is None]:
            yield aws.NOT_FOUND(group=group, what=_listed(missing), region=self._plan.region)
        unused = [
            target for target, found in self._pointers.items() if found and not found.is_used
        ]
        if unused:
            yield aws.TABLE_UNUSED(group=group, what=_listed(unused))
        if any(eni and eni.unrouted is None for eni in self._interfaces.values()):
            yield aws.SUBNET_UNCHECKED(group=group)
        wrong = defaultdict(list)
        places = defaultdict(list)
        for target, move in self._moves.items():
            is_late = move.wrong_since is not None and now - move.wrong_since >= NOT_MOVED_S
            if is_late and target not in missing:
                wrong[aws.CONTESTED if self._yields(move) else aws.NOT_MOVED].append(target)
            if pointer := self._pointers.get(target):
                kind = aws.POINTS_HERE if self._points_here(target) else aws.POINTS_AWAY
                places[kind, pointer.to].append(target)
        for kind, targets in wrong.items():
            yield kind(group=group, what=_listed(targets))
        for (kind, eni), targets in places.items():
            yield kind(group=group, eni=eni, what=_listed(targets))


def _doubled(first_s: float, times: int, limit_s: float) -> float:
    """Return a pause that has been doubled `times` times, up to a limit."""
    return min(first_s * (1 << min(times, 16)), limit_s)


def _listed(targets: Iterable[Target]) -> str:
    """Return the first few targets as text."""
    return first_few([str(target) for target in targets])
