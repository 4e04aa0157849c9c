"""Verifies RST and FIN on adopted flows whose TCP windows are unknown. Shell.

After a takeover, the kernel does not know a flow's sequence numbers until both sides have sent a
packet, which may take hours. Until then it accepts any RST or FIN: a RST is checked only against
what the other side has acknowledged, if anything (`nf_conntrack_tcp_packet`). An attacker who
knows the addresses and ports could end every idle session with one packet each, although the hosts
themselves would ignore that packet (RFC 5961).

So such a close is not published at once. A second later, the entry shows whether both sides have
sent consistent packets; if so, the close was genuine. Otherwise the flow is reopened and both
hosts are probed (`sync.groups.host_probe`)::

    RST, FIN --1 s--> both sides seen: publish
                  --> else: reopen, probe both --1 s--> open: its packets keep it alive
                                                    --> closed, and nothing was
                                                        acknowledged: publish
                                                    --> closed otherwise: reopen, ...

If neither host answers, the flow expires after `UNANSWERED_S`, unless it sends a packet.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace
from itertools import islice

import msgspec

from hafw.base.errors import KernelError
from hafw.base.flow import (
    TCP_FLAG_CLOSE_INIT,
    TCP_STATES,
    FlowEntry,
    FlowKey,
    TcpState,
    mark_group,
)
from sync.conntrack.applier import Applier
from sync.conntrack.operations import Pristine, RecheckWindows, SetTimeout
from sync.conntrack.replies import CtEvent, EventKind
from sync.conntrack.requests import tcp_is_learnt
from sync.groups.holder_state import HeldGroupState
from sync.groups.publisher import PublishEffect, Publisher
from sync.groups.shifted_resets import ShiftedResets
from sync.groups.table_pass import is_liberal, normal_timeout_s

CHECK_AFTER_S = 1.0
"""The delay of a check: long enough for answers, and shorter than any closing state's timeout."""
UNANSWERED_S = 300
"""The timeout that the kernel gives a flow with unacknowledged data."""
WAITING_MAX = 4096
"""The limit on closes that await a check. Further ones are published at once."""
LOOKUPS_PER_SLICE = 40
_OPEN = TCP_STATES.index("ESTABLISHED")
_LAST = TCP_STATES.index("CLOSE")


def is_unverified_close(entry: FlowEntry) -> bool:
    """Return True if a TCP entry is closing although the kernel has not learned its windows."""
    tcp = entry.tcp
    closing = tcp is not None and _OPEN < tcp.state <= _LAST
    return closing and is_liberal(entry) and not tcp_is_learnt(entry)


class PendingCloseCheck(msgspec.Struct, frozen=True):
    """A scheduled check of a closing flow. `asked` is True if its hosts have been probed."""

    due: float
    asked: bool


class CloseVerifier:
    """Delays unverified TCP closes of held flows, and reopens flows that a forged packet
    closed.
    """

    def __init__(
        self,
        applier: Applier,
        publisher: Publisher,
        timeouts_s: Mapping[str, int],
        say: Callable[[list[PublishEffect]], None],
        ask: Callable[[FlowEntry], None],
        resets: ShiftedResets,
    ) -> None:
        self._applier = applier
        self._publisher = publisher
        self._timeouts_s = timeouts_s
        self._publish = say
        self._probe_hosts = ask
        self._resets = resets
        self._waiting: dict[FlowKey, PendingCloseCheck] = {}
        """The pending checks, oldest first."""
        self.counters: Counter[str] = Counter()

    @property
    def busy(self) -> bool:
        """Always False: the checks run only at the times that `times` returns."""
        return False

    def times(self) -> list[float]:
        """Return the time of the next check, or an empty list."""
        return [check.due for check in islice(self._waiting.values(), 1)]

    def holds_back(self, event: CtEvent, *, now: float) -> bool:
        """Return True if the event must not be published until the flow's close has been
        verified.
        """
        key = event.entry.key
        if event.kind is not EventKind.UPDATE:
            self._waiting.pop(key, None)
            return False
        if key in self._waiting:
            return True
        if not is_unverified_close(event.entry) or len(self._waiting) >= WAITING_MAX:
            return False
        self._waiting[key] = PendingCloseCheck(now + CHECK_AFTER_S, asked=False)
        return True

    def work(self, held: Mapping[int, HeldGroupState], *, now: float) -> None:
        """Check a batch of the flows that are due: reopen those with a forged close, and
        publish.
        """
        for key, check in list(islice(self._waiting.items(), LOOKUPS_PER_SLICE)):
            if check.due > now:
                return
            del self._waiting[key]
            try:
                entry = self._applier.get(key)
            except KernelError:
                continue
            held_group = None if entry is None else held.get(mark_group(entry.mark))
            if entry is None or held_group is None:
                continue  # Its DESTROY event or the group's new holder publishes the end.
            entry = self._resets.repair(entry)  # Only the first RST has raised an event.
            if self._may_be_forged(entry, asked=check.asked):
                entry = self._reopen(entry)
                held_group.liberal.add(key)
                self._waiting[key] = PendingCloseCheck(now + CHECK_AFTER_S, asked=True)
            elif check.asked and tcp_is_learnt(entry):
                # A RST that arrived after the answers may have cut the timeout to seconds.
                timeout_s = normal_timeout_s(entry, self._timeouts_s)
                self._applier.apply([SetTimeout(key, timeout_s)])
            self._publish(self._publisher.publish(entry, held_group.epoch, looked_up=True))

    def _may_be_forged(self, entry: FlowEntry, *, asked: bool) -> bool:
        """Return True if the flow may have been closed by a packet from neither of its hosts."""
        if not asked:
            return is_unverified_close(entry)
        # A host without the connection answers with a RST, and that acknowledges nothing.
        return entry.tcp is not None and entry.tcp.state == _LAST and tcp_is_learnt(entry)

    def _reopen(self, entry: FlowEntry) -> FlowEntry:
        """Recreate a closed entry as ESTABLISHED, and probe its hosts.

        The windows are discarded, because the kernel learned them from the suspect packet.
        """
        tcp = entry.tcp
        assert tcp is not None
        keep = ~TCP_FLAG_CLOSE_INIT
        flags = tcp.flags_orig & keep, tcp.flags_reply & keep
        opened = replace(entry, tcp=TcpState(_OPEN, *flags, tcp.wscale_orig, tcp.wscale_reply))
        timeout_s = min(normal_timeout_s(opened, self._timeouts_s), UNANSWERED_S)
        opened = replace(opened, timeout_s=timeout_s)
        # The answers to the probes are no retransmissions, so one round of them is proof enough.
        self._applier.apply([Pristine(opened), RecheckWindows(opened.key)])
        self._probe_hosts(opened)
        self.counters["closings_undone"] += 1
        return opened
