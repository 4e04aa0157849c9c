"""Makes TCP entries strict again after their packets have moved to this node.

A liberal entry lets every packet pass, but learns only from packets inside its windows, and
records that by setting MAXACK_SET on the sender's side (`tcp_in_window`). Its first guess comes
from one packet of a running stream and may be wrong, and a strict entry with wrong windows blocks
its flow permanently. So once both flags are set they are cleared, and must be set a second time::

    liberal --both flags--> flags cleared --both flags--> strict
       ^-- recreated --- packets pass for seconds, and the flags are not set
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable
from itertools import count

import msgspec

from hafw.base.flow import TCP_OVER, FlowEntry, FlowKey
from sync.conntrack.applier import Applier
from sync.conntrack.operations import Loosen, MakeStrict, Pristine
from sync.conntrack.requests import tcp_is_learnt, tcp_lacks_scale
from sync.flows.registry import Flag, FlowRegistry
from sync.groups.table_pass import is_liberal
from sync.handoff.programs import FLOWS_MAX

WINDOW_CHECK_S, WINDOW_CHECK_S_MAX = 0.5, 32.0
"""The interval between two checks of a flow. It doubles while the kernel learns nothing."""
WINDOW_CHECKS_PER_TICK = 40
FAILED_CHECKS_MAX = 2
"""An entry is recreated after this many consecutive checks that saw packets but no windows."""
_ROUNDING_S = 1.5
"""The kernel reports timeouts in whole seconds."""


class WindowCheck(msgspec.Struct):
    """The progress of verifying one flow's TCP windows."""

    key: FlowKey
    wait_s: float = WINDOW_CHECK_S
    learnt_once: bool = False
    expires_at: float | None = None
    """When the conntrack entry expires. A change shows that packets have passed."""
    in_vain: int = 0


class WindowVerifier:
    """Polls one group's liberal TCP entries, and makes each strict once its windows are
    verified.
    """

    def __init__(
        self, registry: FlowRegistry, applier: Applier, too_many: Callable[[FlowKey], None]
    ) -> None:
        """`too_many` is called with each flow that exceeds the limit on watched flows."""
        self._registry = registry
        self._applier = applier
        self._too_many = too_many
        self._watches: dict[FlowKey, WindowCheck] = {}
        self._due: list[tuple[float, int, WindowCheck]] = []
        self._turns = count()
        self.counters: Counter[str] = Counter()

    def __len__(self) -> int:
        return len(self._watches)

    def watch(self, key: FlowKey, *, now: float) -> None:
        """Start verifying the TCP windows of a flow."""
        if len(self._watches) >= FLOWS_MAX:
            self._too_many(key)
        elif self._registry.set(key, Flag.UNPROVED):
            self._watches[key] = WindowCheck(key)
            self._schedule(self._watches[key], now)

    def forget(self, key: FlowKey) -> None:
        """Stop verifying the TCP windows of a flow."""
        if self._watches.pop(key, None) is not None:
            self._registry.clear(key, Flag.UNPROVED)

    def forget_all(self, group: int) -> None:
        """Stop verifying all flows of the group."""
        self._watches = {}
        self._due = []
        self._registry.clear_all(group, Flag.UNPROVED)

    def recreate(self, entry: FlowEntry) -> bool:
        """Delete and recreate a TCP entry without windows. Return False if the kernel refuses.

        A packet that arrives in the microseconds without an entry is lost.
        """
        self._applier.apply([Pristine(entry)])
        self._registry.clear(entry.key, Flag.UNPASSED)  # A running dump may miss the entry.
        return self._applier.refused.pop(entry.key, None) is None

    def tick(self, *, now: float) -> bool:
        """Check a batch of the flows that are due. Return True if more may be due."""
        for _ in range(WINDOW_CHECKS_PER_TICK):
            if not self._due or self._due[0][0] > now:
                return False
            watch = heapq.heappop(self._due)[2]
            if self._watches.get(watch.key) is watch:
                self._check(watch, now)
        return True

    def _check(self, watch: WindowCheck, now: float) -> None:
        """Check one entry's window flags, then clear them, make it strict, recreate it or wait."""
        key = watch.key
        entry = self._applier.look_up(watch.key)
        if not (entry and entry.tcp and is_liberal(entry)) or entry.tcp.state in TCP_OVER:
            self.forget(key)
            return
        if tcp_lacks_scale(entry):
            self.forget(key)
            return
        before = watch.expires_at
        watch.expires_at = now + (entry.timeout_s or 0)
        if not tcp_is_learnt(entry):
            passed = before is not None and abs(watch.expires_at - before) > _ROUNDING_S
            watch.in_vain = watch.in_vain + 1 if passed else 0
            watch.wait_s = min(2 * watch.wait_s, WINDOW_CHECK_S_MAX)
            if watch.in_vain >= FAILED_CHECKS_MAX:
                self.counters["handoff_windows_wrong"] += 1
                self.recreate(entry)
                watch = self._watches[key] = WindowCheck(key)
        elif watch.learnt_once:
            self._applier.apply([MakeStrict(key)])
            self.forget(key)
            return
        else:
            self._applier.apply([Loosen(key)])
            watch.learnt_once = True
            watch.in_vain = 0
        self._schedule(watch, now)

    def _schedule(self, watch: WindowCheck, now: float) -> None:
        """Schedule the next check of a flow."""
        heapq.heappush(self._due, (now + watch.wait_s, next(self._turns), watch))
