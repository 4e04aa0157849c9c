"""TCP flows whose packets have begun to pass here: strict again once their windows are proved.

A liberal entry lets every packet pass, but learns only from those inside its windows, and notes
that by MAXACK_SET on the sender's side (`tcp_in_window`). Its first guess comes from one packet of
a running stream and may be wrong, and a strict entry with wrong windows blocks its flow for good.
So the two flags are cleared when they are there, and have to come a second time::

    liberal --both flags--> flags cleared --both flags--> strict
       ^-- made anew --- packets pass for seconds, and the flags do not come
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable
from itertools import count

import msgspec

from hafw.flow import TCP_OVER, FlowEntry, FlowKey
from sync.conntrack.applier import Applier
from sync.conntrack.operations import Loosen, MakeStrict, Pristine
from sync.conntrack.requests import tcp_is_learnt
from sync.flows.registry import Flag, FlowRegistry
from sync.groups.own_pass import is_liberal
from sync.handoff.programs import FLOWS_MAX

LOOK_S, LOOK_S_MAX = 0.5, 32.0
"""Between two looks at a flow: doubled while nothing is learnt."""
LOOKS_PER_TICK = 40
IN_VAIN_MAX = 2
"""Looks in a row between which packets passed and taught nothing."""
_ROUNDING_S = 1.5
"""The kernel says timeouts in whole seconds."""


class Watch(msgspec.Struct):
    key: FlowKey
    wait_s: float = LOOK_S
    learnt_once: bool = False
    expires_at: float | None = None
    """Of the entry. It changes if packets pass."""
    in_vain: int = 0


class Windows:
    """Of one group, on its director or an owner."""

    def __init__(
        self, registry: FlowRegistry, applier: Applier, too_many: Callable[[FlowKey], None]
    ) -> None:
        """`too_many` takes a flow for which there is no room."""
        self._registry = registry
        self._applier = applier
        self._too_many = too_many
        self._watches: dict[FlowKey, Watch] = {}
        self._due: list[tuple[float, int, Watch]] = []
        self._turns = count()
        self.counters: Counter[str] = Counter()

    def __len__(self) -> int:
        return len(self._watches)

    def watch(self, key: FlowKey, *, now: float) -> None:
        if len(self._watches) >= FLOWS_MAX:
            self._too_many(key)
        elif self._registry.set(key, Flag.UNPROVED):
            self._watches[key] = Watch(key)
            self._later(self._watches[key], now)

    def forget(self, key: FlowKey) -> None:
        if self._watches.pop(key, None) is not None:
            self._registry.clear(key, Flag.UNPROVED)

    def forget_all(self, group: int) -> None:
        self._watches, self._due = {}, []
        self._registry.clear_all(group, Flag.UNPROVED)

    def make_anew(self, entry: FlowEntry) -> bool:
        """A packet that comes in the microseconds without an entry is lost."""
        self._applier.apply([Pristine(entry)])
        self._registry.clear(entry.key, Flag.UNPASSED)  # A dump that runs may miss it.
        return self._applier.refused.pop(entry.key, None) is None

    def tick(self, *, now: float) -> bool:
        """Whether more is to be done."""
        for _ in range(LOOKS_PER_TICK):
            if not self._due or self._due[0][0] > now:
                return False
            watch = heapq.heappop(self._due)[2]
            if self._watches.get(watch.key) is watch:
                self._look(watch, now)
        return True

    def _look(self, watch: Watch, now: float) -> None:
        key, entry = watch.key, self._applier.look_up(watch.key)
        if not (entry and entry.tcp and is_liberal(entry)) or entry.tcp.state in TCP_OVER:
            self.forget(key)
            return
        before, watch.expires_at = watch.expires_at, now + (entry.timeout_s or 0)
        if not tcp_is_learnt(entry):
            passed = before is not None and abs(watch.expires_at - before) > _ROUNDING_S
            watch.in_vain = watch.in_vain + 1 if passed else 0
            watch.wait_s = min(2 * watch.wait_s, LOOK_S_MAX)
            if watch.in_vain >= IN_VAIN_MAX:
                self.counters["handoff_windows_wrong"] += 1
                self.make_anew(entry)
                watch = self._watches[key] = Watch(key)
        elif watch.learnt_once:
            self._applier.apply([MakeStrict(key)])
            self.forget(key)
            return
        else:
            self._applier.apply([Loosen(key)])
            watch.learnt_once, watch.in_vain = True, 0
        self._later(watch, now)

    def _later(self, watch: Watch, now: float) -> None:
        heapq.heappush(self._due, (now + watch.wait_s, next(self._turns), watch))
