"""Notice a self-test that does not run although it could. Pure."""

from __future__ import annotations

from collections.abc import Set

from hafw.base.conditions import self_test
from hafw.features.selftest.contract import ProbedReport

STALL_S = 20.0
"""How long no round may be reported beside a reachable peer. A start takes a few seconds."""
REPORT_S_MAX = 10.0
"""The age at which a report of hafw-probed, which writes one every second, proves nothing."""


class StallWatch:
    """The observer of one gateway's self-test. `partners` are the gateways that send it probes."""

    def __init__(self, partners: Set[str]) -> None:
        self._partners = partners
        self._since: dict[str, float] = {}
        self.peers: list[str] = []
        """The partners that have been reachable for `STALL_S`, while no round was completed."""

    def update(self, report: ProbedReport, alive: Set[str], *, now: float) -> None:
        """Take the latest report of hafw-probed, and the nodes whose heartbeats arrive."""
        has_rounds = any(found.code == self_test.PASSES.code for found in report.conditions)
        is_running = has_rounds and now - report.at < REPORT_S_MAX
        awaited = set() if is_running else self._partners & alive
        self._since = {peer: self._since.get(peer, now) for peer in sorted(awaited)}
        self.peers = [peer for peer, since in self._since.items() if now - since >= STALL_S]
