"""Record what a probe flow received, and decide from that its outage and whether it survived.

The recorder runs in the agent. It counts correct exchanges and keeps the gaps between them that
exceed its resolution. A `FlowReport` is its state at one time, as sent to the conductor. The
functions here evaluate such reports and do no I/O.
"""

from __future__ import annotations

import msgspec

GAPS_MAX = 4096
"""The most gaps kept per flow. At the limit the resolution doubles and shorter gaps are
dropped.
"""


class FlowReport(msgspec.Struct, frozen=True):
    """The state and counters of one probe flow. Times are CLOCK_BOOTTIME ns, and 0 means never.

    `state` is connecting, open or failed. `exchanges` counts correct answers (for streams, reads),
    `octets` correct bytes received, `written` stream bytes passed to the kernel, and `sent`
    requests. `wrong` counts corrupt, duplicate or unsolicited answers and unexpected peer
    addresses. For datagrams, `arrived` counts the requests that reached the other end, and
    `missing_ns` has the send times of the first unanswered ones, once the flow has stopped
    sending.
    """

    flow: int
    state: str
    error: str
    local: tuple[str, int]
    remote: tuple[str, int]
    opened_ns: int
    exchanges: int
    octets: int
    written: int
    sent: int
    wrong: int
    wrong_why: str
    last_ns: int
    resolution_ns: int
    gaps: list[tuple[int, int]]
    arrived: int = 0
    missing_ns: list[int] = []
    answers_ns: list[int] = []
    """The arrival time of each answer, reported once the flow has stopped sending."""


class FlowRecorder:
    """A recorder of one flow's correct exchanges, the gaps between them, and its errors."""

    def __init__(self, resolution_ns: int) -> None:
        self.resolution_ns = resolution_ns
        self.gaps: list[tuple[int, int]] = []
        self.exchanges = 0
        self.octets = 0
        self.last_ns = 0
        self.wrong = 0
        self.wrong_why = ""

    def right(self, now_ns: int, octets: int = 0) -> None:
        """Count a correct exchange, and record the gap since the previous one if it is long."""
        if self.last_ns and now_ns - self.last_ns > self.resolution_ns:
            self._note_gap(self.last_ns, now_ns)
        self.last_ns = now_ns
        self.exchanges += 1
        self.octets += octets

    def mark_wrong(self, why: str) -> None:
        """Count a protocol violation, such as corrupt or duplicate data, keeping the first
        reason.
        """
        self.wrong += 1
        if not self.wrong_why:
            self.wrong_why = why

    def _note_gap(self, start_ns: int, end_ns: int) -> None:
        """Store a gap. If there are too many, coarsen the resolution and drop the short ones."""
        self.gaps.append((start_ns, end_ns))
        while len(self.gaps) > GAPS_MAX:
            self.resolution_ns *= 2
            self.gaps = [gap for gap in self.gaps if gap[1] - gap[0] > self.resolution_ns]


def outage_ns(report: FlowReport, start_ns: int, end_ns: int) -> int:
    """Return the longest gap in answers that overlaps the interval, or 0 if none was recorded.

    A gap that is still open at `end_ns` is counted only up to `end_ns`, because the rest belongs
    to the next fault.
    """
    longest = 0
    for gap_start, gap_end in report.gaps:
        if gap_end > start_ns and gap_start < end_ns:
            longest = max(longest, min(gap_end, end_ns) - gap_start)
    open_ns = end_ns - report.last_ns
    if report.last_ns and open_ns > report.resolution_ns:
        longest = max(longest, open_ns)
    return longest


def progressed(before: FlowReport, after: FlowReport, *, exchanges: int) -> bool:
    """Return True if a flow made at least `exchanges` correct exchanges between two reports.

    The flow must also have no new errors, and a stream must have delivered all that was written at
    `before`.
    """
    if after.state != "open" or after.wrong > before.wrong:
        return False
    return after.exchanges - before.exchanges >= exchanges and after.octets >= before.written


def lost_reason(before: FlowReport, after: FlowReport, *, exchanges: int, bound_s: float) -> str:
    """Return why a flow counts as lost between two reports, or "" if it is alive."""
    if after.wrong:
        return f"{after.wrong} wrong: {after.wrong_why}"
    if after.state != "open":
        return f"{after.state}: {after.error}" if after.error else after.state
    if not progressed(before, after, exchanges=exchanges):
        if after.exchanges == before.exchanges:
            return f"no answer within {bound_s:g} s of the fault"
        return (
            f"stalled: {after.exchanges - before.exchanges} answers and "
            f"{after.octets - before.octets} bytes within {bound_s:g} s of the fault"
        )
    return ""


def merge_sides(
    opener: FlowReport, accepter: FlowReport | None, *, accepter_receives: bool
) -> FlowReport:
    """Merge the reports from both ends of a flow into one.

    Progress comes from the receiver, `written` from the sender, and addresses and request counts
    from the opener. An error on either side counts.
    """
    if accepter is None:
        return opener
    receiver, sender = (accepter, opener) if accepter_receives else (opener, accepter)
    failed = next((side for side in (opener, accepter) if side.state == "failed"), None)
    return msgspec.structs.replace(
        receiver,
        state=failed.state if failed else opener.state,
        error=failed.error if failed else "",
        local=opener.local,
        remote=opener.remote,
        opened_ns=opener.opened_ns,
        written=sender.written,
        sent=opener.sent,
        wrong=opener.wrong + accepter.wrong,
        wrong_why=opener.wrong_why or accepter.wrong_why,
        arrived=accepter.exchanges,
    )


def recorded_report(flow: int, record: FlowRecorder, state: str) -> FlowReport:
    """Build a `FlowReport` with only the state and what the flow's recorder knows."""
    return FlowReport(
        flow=flow,
        state=state,
        error="",
        local=("", 0),
        remote=("", 0),
        opened_ns=0,
        exchanges=record.exchanges,
        octets=record.octets,
        written=0,
        sent=0,
        wrong=record.wrong,
        wrong_why=record.wrong_why,
        last_ns=record.last_ns,
        resolution_ns=record.resolution_ns,
        gaps=list(record.gaps),
    )
