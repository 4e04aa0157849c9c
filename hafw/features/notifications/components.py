"""Tell the receivers in `notify` of failovers and of the cluster's conditions. Shell."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime

import msgspec
import structlog

from hafw.base.conditions import Condition, notifications
from hafw.base.durable import write_atomically
from hafw.base.errors import RefusedError, StateError
from hafw.base.ipc.messages import LeasedStatus, RaftStatus
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.features.notifications.delivery import deliver
from hafw.features.notifications.episodes import ASSESS_S, Episodes
from hafw.features.notifications.message import Notice, NoticeKind, compose
from hafw.features.notifications.outbox import ReceiverOutbox
from hafw.runtime.clients.daemons import DaemonClients
from hafw.runtime.component import TICK_S, Component, until_tick_s
from hafw.runtime.context import NodeContext
from hafw.status.facts import NodeFacts
from hafw.status.log_events import ROUTINE_S, MoveLog
from hafw.status.online import find_verdict, outage_rows
from hafw.status.reporter import ReportExchange
from hafw.status.rows import build_tables
from hafw.status.verdict import REPORT_MS_MAX, find_problems, newest_reports

FAILURES_SHOWN = 3
"""After this many failed attempts in a row, a receiver gets a warning."""

_Saved = tuple[Episodes, list[ReceiverOutbox]]


def _wall_time() -> str:
    """Return the present time in ISO 8601."""
    return datetime.now(UTC).isoformat(timespec="seconds")


class NotificationSender(Component):
    """The component that sends notifications. Without receivers it does nothing.

    Its state is kept in the runtime directory, because each `config apply` replaces hafwd.
    """

    gateway_only = True

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        recent_facts: Callable[[], Awaitable[NodeFacts]],
        daemons: DaemonClients,
        reporter: ReportExchange,
        cpus: frozenset[int],
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        self._config = config
        self._node = paths.node
        self._file = paths.run / "notifications"
        self._recent_facts = recent_facts
        self._daemons = daemons
        self._reporter = reporter
        self._cpus = cpus
        self._log = log
        self._moves = MoveLog(config, paths.node)
        self._episodes = Episodes()
        self._outboxes: list[ReceiverOutbox] = []
        self._sending: set[str] = set()
        self._saved = b""

    async def run(self) -> None:
        """On every tick, queue the new events and start the deliveries that are due."""
        if not self._config.notify:
            with suppress(OSError):
                self._file.unlink()
            return
        self._restore()
        assess_at = time.monotonic() + ROUTINE_S
        async with asyncio.TaskGroup() as deliveries:
            while True:
                now = time.monotonic()
                events = self._failovers(now)
                if now >= assess_at:
                    assess_at = now + ASSESS_S - TICK_S / 2
                    events += await self._condition_events(now)
                self._dispatch(events, deliveries, now)
                self._save()
                await asyncio.sleep(until_tick_s())

    async def send_test(self, receiver: str) -> dict[str, str]:
        """Send a test to one receiver, or to all, and return each error. Raises RefusedError."""
        receivers = self._config.notify
        if not receivers:
            raise RefusedError("no receiver is in force: add `notify` with hafwctl config edit")
        if receiver and receiver not in receivers:
            raise RefusedError(f"no receiver has that name; there are: {', '.join(receivers)}")
        names = [receiver] if receiver else list(receivers)
        notice = Notice("test", "test", _wall_time(), self._node, "this is a test message")
        message = compose(self._config.name, self._node, [notice])
        attempts = [deliver(receivers[name], message, self._cpus) for name in names]
        errors = [outcome.error for outcome in await asyncio.gather(*attempts)]
        return dict(zip(names, errors, strict=True))

    def conditions(self) -> list[Condition]:
        """Return a warning for each receiver that keeps failing."""
        return [
            notifications.NOTIFICATION_FAILS(receiver=outbox.receiver, error=outbox.error)
            for outbox in self._outboxes
            if outbox.failures >= FAILURES_SHOWN
        ]

    def counters(self) -> dict[str, int]:
        """Return how many events were dropped from full queues or after refusals, if any."""
        dropped = sum(outbox.dropped for outbox in self._outboxes)
        return {"notifications_dropped": dropped} if dropped else {}

    def _failovers(self, now: float) -> list[Notice]:
        """Return the new unplanned moves, and the new stalls that have cost a lease."""
        answers = self._daemons.recent()
        if answers is None or not isinstance(answers.leased, LeasedStatus):
            return []
        raft = answers.raft if isinstance(answers.raft, RaftStatus) else None
        notices = []
        for _, event, facts in self._moves.update(answers.leased, raft, now=now):
            is_failover = event == "group_moved" and not facts["planned"]
            if is_failover or event == "stall_learnt":
                kind: NoticeKind = "failover" if is_failover else "stall"
                group = str(facts["group"])
                topic = f"{group}/{kind}/{facts['epoch']}"
                notices.append(Notice(kind, topic, _wall_time(), group, str(facts["message"])))
        return notices

    async def _condition_events(self, now: float) -> list[Notice]:
        """Find the cluster's problems as `status` does, and return the events that follow."""
        tables = build_tables(self._config, await self._recent_facts())
        silent = self._config.nodes.keys() - {row["of"] for row in newest_reports(tables)}
        problems = find_problems(tables)
        outage = outage_rows(self._config.name, find_verdict(tables, problems))
        return self._episodes.update(outage + problems, silent, now=now, time=_wall_time())

    def _dispatch(self, events: list[Notice], deliveries: asyncio.TaskGroup, now: float) -> None:
        """Queue events, exchange receipts, and run at most one delivery for each receiver."""
        peers = [peer for peer in self._reporter.peer_reports() if peer.age_ms <= REPORT_MS_MAX]
        receipts = {receipt for peer in peers for receipt in peer.report.receipts}
        for outbox in self._outboxes:
            for event in events:
                outbox.add(event, now=now)
            outbox.on_receipts(receipts, now=now)
            is_ready = outbox.waiting and outbox.receiver not in self._sending
            if is_ready and (due := outbox.due(self._turn(), now=now)):
                self._sending.add(outbox.receiver)
                deliveries.create_task(self._send(outbox, due))
        self._reporter.receipts = [
            receipt for outbox in self._outboxes for receipt in outbox.receipts(now=now)
        ]

    def _turn(self) -> int:
        """Return how many gateways try first. ACTIVE ones lead, as a BACKUP may lack an uplink."""
        gateways = {node.id for node in self._config.nodes.values() if node.role == "gateway"}
        leased = self._daemons.leased
        if leased is None:
            return len(gateways) - 1
        holders = {group.holder_id for group in leased.groups}
        reachable = [peer.node_id for peer in leased.peers if peer.alive]
        senders = gateways.intersection(reachable) | {leased.node_id}
        order = sorted(senders, key=lambda node_id: (node_id not in holders, node_id))
        return order.index(leased.node_id)

    async def _send(self, outbox: ReceiverOutbox, notices: list[Notice]) -> None:
        """Make one attempt to deliver events, and record its outcome."""
        message = compose(self._config.name, self._node, notices)
        outcome = await deliver(self._config.notify[outbox.receiver], message, self._cpus)
        outbox.on_attempt(notices, outcome, now=time.monotonic())
        self._sending.remove(outbox.receiver)
        self._save()
        if outcome.error:
            self._log.warning("notification_failed", receiver=outbox.receiver, error=outcome.error)
        else:
            self._log.info("notification_sent", receiver=outbox.receiver, events=len(notices))

    def _restore(self) -> None:
        """Continue from the last hafwd's state. A new receiver gets the standing conditions."""
        saved: list[ReceiverOutbox] = []
        with suppress(OSError, ValueError, msgspec.DecodeError):
            self._episodes, saved = msgspec.msgpack.decode(self._file.read_bytes(), type=_Saved)
        known = {outbox.receiver: outbox for outbox in saved}
        for name in self._config.notify:
            outbox = known.get(name) or ReceiverOutbox(name)
            if outbox.waiting:
                # Retry soon, as the settings may be new, but first get the peers' receipts.
                outbox.retry_at = time.monotonic() + ROUTINE_S
                outbox.is_refusing = False
            if name not in known:
                for notice in self._episodes.standing():
                    outbox.add(notice, now=time.monotonic())
            self._outboxes.append(outbox)

    def _save(self) -> None:
        """Write the state if it has changed. Messages go out even if that fails."""
        state = msgspec.msgpack.encode((self._episodes, self._outboxes))
        if state != self._saved:
            with suppress(StateError):
                write_atomically(self._file, state, mode=0o600)
                self._saved = state


def add_to(
    node: NodeContext, recent_facts: Callable[[], Awaitable[NodeFacts]], reporter: ReportExchange
) -> NotificationSender:
    """Notify the receivers of cluster.yaml."""
    sender = NotificationSender(
        node.config, node.paths, recent_facts, node.daemons, reporter, node.cpus.hafwd, node.log
    )
    return node.add(sender)
