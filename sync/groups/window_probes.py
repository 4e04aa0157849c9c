"""Makes the hosts of idle liberal flows send the ACKs from which the kernel learns. Shell.

A flow becomes strict only after two ACKs of each host (`sync.groups.liberal`), which an idle
connection may not send for hours. One slow dump therefore visits every liberal flow (ADR 0024)::

    probe the silent hosts --1 s--> both answered: recheck, probe again --1 s--> done
                                --> else: the flow stays liberal until it has traffic

A probe must never end a connection. A NAT router or a host's firewall may answer it with a RST,
which the ruleset drops before conntrack (`WINDOW_PROBE_ACK`). Conntrack may take an ACK for a
retransmission or for unacknowledged data, and cut the timeout to minutes. The next visit undoes
that.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import msgspec

from hafw.base.flow import (
    TCP_FLAG_MAXACK_SET,
    TCP_FLAG_RECHECK,
    TCP_STATES,
    FlowEntry,
    FlowKey,
    Tuple,
)
from sync.conntrack.applier import Applier
from sync.conntrack.dumper import Dumper
from sync.conntrack.operations import RecheckWindows, SetTimeout
from sync.flows.registry import HANDOFF_FLAGS, Flag, FlowRegistry
from sync.groups.close_verifier import UNANSWERED_S
from sync.groups.liberal import needs_recheck
from sync.groups.table_pass import is_liberal

START_AFTER_S = 3.0
"""The delay in which busy flows become strict by themselves, and the previous holder stops."""
STEP_S = 0.02
FLOWS_PER_STEP = 10
"""With `STEP_S`, at most 500 new flows a second, in steps of about a millisecond."""
ANSWER_S = 1.0
"""The wait for the answers. Linux answers a connection's probes at most twice a second."""
ROUNDS = 2
_ESTABLISHED = TCP_STATES.index("ESTABLISHED")


class ProbedFlow(msgspec.Struct, frozen=True):
    """A flow whose answers are due at `due`, with its timeout before the first of its `rounds`."""

    due: float
    key: FlowKey
    rounds: int
    timeout_s: int


class WindowProbes:
    """Probes the hosts of the held groups' liberal TCP flows, at a limited rate."""

    def __init__(
        self,
        registry: FlowRegistry,
        applier: Applier,
        start_dump: Callable[[int], Dumper],
        probe: Callable[[FlowEntry, Tuple], None],
    ) -> None:
        """`probe` asks the host that sends the given tuple of an entry for an ACK."""
        self._registry = registry
        self._applier = applier
        self._start_dump = start_dump
        self._probe = probe
        self._wanted: dict[int, float] = {}
        """The groups that wait for a dump, each with its earliest start."""
        self._group = 0
        self._dump: Dumper | None = None
        self._found: deque[FlowKey] = deque()
        self._probed: deque[ProbedFlow] = deque()
        self._step_at = 0.0

    def request(self, group: int, *, now: float) -> None:
        """Schedule a visit to all liberal flows of a group."""
        self._wanted.setdefault(group, now + START_AFTER_S)

    def cancel(self, group: int) -> None:
        """Stop probing the flows of a group."""
        self._wanted.pop(group, None)
        if group == self._group and self._dump is not None:
            self._dump.cancel()
            self._dump = None

    def times(self) -> list[float]:
        """Return the time of the next step, or an empty list."""
        if self._dump is not None or self._found or self._probed:
            return [self._step_at]
        return [max(start_at, self._step_at) for start_at in self._wanted.values()]

    def work(self, *, now: float) -> None:
        """Do one bounded step if it is due. A late step never makes up for the lost time."""
        if now < self._step_at:
            return
        self._step_at = now + STEP_S
        for _ in range(ROUNDS * FLOWS_PER_STEP):
            if not self._probed or self._probed[0].due > now:
                break
            self._revisit(self._probed.popleft(), now)
        if not self._found:
            self._find(now)
        for _ in range(min(FLOWS_PER_STEP, len(self._found))):
            key = self._found.popleft()
            if self._is_wanted(key) and (entry := self._look_up_open(key)):
                self._probe_silent_hosts(entry, 1, entry.timeout_s or 0, now)

    def _find(self, now: float) -> None:
        """Queue the liberal flows of the dump's next chunk, or start the next dump."""
        if self._dump is None:
            group = next((group for group, at in self._wanted.items() if at <= now), None)
            if group is not None:
                del self._wanted[group]
                self._group = group
                if self._registry.count_flag(group, Flag.LIBERAL):
                    self._dump = self._start_dump(group)
            return
        self._found.extend(entry.key for entry in self._dump.take() or () if is_liberal(entry))
        if self._dump.error is not None:
            self.request(self._group, now=now)
        if self._dump.done or not self._registry.count_flag(self._group, Flag.LIBERAL):
            self._dump.cancel()
            self._dump = None

    def _is_wanted(self, key: FlowKey) -> bool:
        """Return True if this node holds the flow, and is responsible for making it strict."""
        record = self._registry.get(key)
        return record is not None and record.flags & (Flag.LIBERAL | HANDOFF_FLAGS) == Flag.LIBERAL

    def _look_up_open(self, key: FlowKey) -> FlowEntry | None:
        """Return a flow's current entry if the connection is established."""
        entry = self._applier.look_up(key)
        is_open = entry is not None and entry.tcp is not None and entry.tcp.state == _ESTABLISHED
        return entry if is_open else None

    def _revisit(self, flow: ProbedFlow, now: float) -> None:
        """Restore a probed flow's timeout, and probe again if both hosts have answered."""
        entry = self._look_up_open(flow.key)
        if entry is None:
            return
        assert entry.tcp is not None
        if (entry.timeout_s or 0) <= UNANSWERED_S < flow.timeout_s:
            self._applier.apply([SetTimeout(flow.key, flow.timeout_s)])
        has_answered = needs_recheck(entry) or entry.tcp.flags_orig & TCP_FLAG_RECHECK
        if has_answered and flow.rounds < ROUNDS and self._is_wanted(flow.key):
            self._probe_silent_hosts(entry, flow.rounds + 1, flow.timeout_s, now)

    def _probe_silent_hosts(
        self, entry: FlowEntry, rounds: int, timeout_s: int, now: float
    ) -> None:
        """Probe each host whose ACK the kernel still needs, and schedule the next visit."""
        tcp = entry.tcp
        assert tcp is not None
        if not is_liberal(entry):
            return
        sides = (entry.key.orig, tcp.flags_orig), (entry.reply, tcp.flags_reply)
        if needs_recheck(entry):
            self._applier.apply([RecheckWindows(entry.key)])
            silent = [sent for sent, _ in sides]
        else:
            silent = [sent for sent, flags in sides if not flags & TCP_FLAG_MAXACK_SET]
        for sent in silent:
            self._probe(entry, sent)
        if silent:
            self._probed.append(ProbedFlow(now + ANSWER_S, entry.key, rounds, timeout_s))
