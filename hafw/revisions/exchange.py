"""Compare decisions and live lists with the other gateways, at the start and later. Shell.

A running gateway that finds that it has missed a revision takes no group until it has loaded it.
That never holds back the only gateway that could forward.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from hafw.base.conditions import Condition, fitness, hafwd
from hafw.features.lists.live_lists import LiveLists
from hafw.features.lists.timekeeper import Timekeeper
from hafw.ledger.decisions import (
    ClusterState,
    PolicyAnswer,
    ShareLists,
)
from hafw.revisions.follower import RevisionFollower
from hafw.runtime.component import (
    ON_TICK,
    WHEN_WOKEN,
    DevicesChecked,
    NextPass,
    NodeEvent,
    Reconciler,
)
from hafw.runtime.exchange import Exchange
from hafw.runtime.peers import GatewayPeers

ROUND_S = 10.0
"""How often a gateway is asked that had the same policy and lists as this one."""
START_S = 3.0
"""How long a start waits for any other gateway, because links come up late."""
FAILING_S = 15.0
"""A gateway that cannot load what another has loaded gives its groups away after this long."""


class PeerExchange(Reconciler):
    """The component that compares this gateway with the others.

    `withhold` is called with the groups that this gateway must not carry, and the reasons.
    `each_round` is called every `ROUND_S`.
    """

    def __init__(
        self,
        peers: GatewayPeers,
        gateway: RevisionFollower,
        lists: LiveLists,
        withhold: Callable[[dict[int, Condition]], None],
        each_round: Callable[[], Awaitable[None]],
    ) -> None:
        super().__init__()
        self._peers = peers
        self._gateway = gateway
        self._lists = lists
        self._timekeeper = peers.timekeeper = Timekeeper(lists, gateway)
        self._withhold = withhold
        self._each_round = each_round
        self._now = gateway.machine.now
        self._answers: dict[str, PolicyAnswer] = {}
        """The latest answer of each gateway that answers."""
        self._list_hashes: dict[str, str] = {}
        """The hash of the lists that each gateway had after the last exchange."""
        self._exchange = Exchange(peers, peers.others, self._exchange_with, period_s=ROUND_S)
        self._no_error_at = self._now()
        self._known_at = self._now()
        self._round_at = 0.0
        self.raft_step = 0
        self.offered = ""
        """The id of the last decision that this gateway has taken part in."""
        self.devices_checked = False
        self.has_asked = False

    @property
    def has_answers(self) -> bool:
        """True if another gateway answered when it was last asked."""
        return bool(self._answers)

    def cluster_states(self) -> dict[str, ClusterState]:
        """Return which cluster.yaml each gateway with this one's head has last reported."""
        rank = self._gateway.head.rank
        answers = self._answers.items()
        return {name: answer.cluster for name, answer in answers if answer.head.rank == rank}

    def on_event(self, event: NodeEvent) -> None:
        """Begin to ask the other gateways once the node's devices have been checked."""
        if isinstance(event, DevicesChecked) and not self.devices_checked:
            self.devices_checked = True
            self.wake()

    def conditions(self) -> list[Condition]:
        """Return a warning if Raft names a decision that no gateway has, or clocks differ."""
        found = self._timekeeper.conditions(list(self._answers))
        if self.raft_step > self._gateway.head.step and self._now() - self._known_at > ROUND_S:
            found.append(hafwd.POLICY_GENERATION_LOST())
        return found

    async def run(self) -> None:
        """Reconcile, and exchange with each other gateway, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._exchange.run())
            await super().run()

    async def reconcile(self) -> NextPass:
        """Begin an exchange with the gateways that may differ, and do the periodic work."""
        if not self.devices_checked:
            return WHEN_WOKEN
        if self.has_asked:
            for name in self._peers.others:
                if self._in_use and not self._is_in_step(name):
                    self._exchange.wake(name)
            await self._timekeeper.maintain()
            if not self._peers.others:
                await self._forget_removals()
            if self._now() >= self._round_at:
                self._round_at = self._now() + ROUND_S
                await self._peers.channel.listen()
                await self._each_round()
        else:
            await self._ask_at_start()
        self._withhold_groups()
        return ON_TICK

    async def _ask_at_start(self) -> None:
        """Ask the other gateways until one answers, for at most `START_S`."""
        until = self._now() + (START_S if self._in_use and self._peers.others else 0.0)
        await self._compare(self._peers.others)
        while not self._answers and self._now() < until:
            await asyncio.sleep(0.1)
            await self._compare(self._peers.others)
        self.has_asked = True

    @property
    def _in_use(self) -> bool:
        """True if the cluster has a revision, entries in live lists, or services."""
        if self._peers.config.services:
            return True
        return bool(self._gateway.packs or self.raft_step or self._lists.hash)

    def _is_in_step(self, name: str) -> bool:
        """Return True if a gateway is reachable and last had the same head and lists as this
        one.
        """
        answer = self._answers.get(name)
        head = self._gateway.head
        settled = (
            not self._gateway.behind
            and self.raft_step <= head.step
            and name in self._peers.heard()
        )
        same = answer and (answer.head.rank, answer.lists) == (head.rank, self._lists.hash)
        return bool(settled and same)

    async def _exchange_with(self, name: str) -> None:
        """Compare this gateway with another one, unless the start is still doing that."""
        if self.has_asked:
            await self._compare([name])

    async def _compare(self, names: list[str]) -> None:
        """Exchange heads with these gateways, and merge the live lists of those that differ."""
        answers = await self._gateway.exchange(names)
        for name in names:
            self._answers.pop(name, None)
            self._list_hashes.pop(name, None)
        self._answers |= answers
        self._withhold_groups()
        lists = self._lists
        for name, answer in answers.items():
            known = answer.lists
            # A change that is being made reaches the others without sending all lists.
            if known != lists.hash and not (self.has_asked and lists.is_changing):
                known = await self._share_lists(name)
            self._list_hashes[name] = known
        await self._forget_removals()

    async def _forget_removals(self) -> None:
        """Forget the lists' old removals if all gateways are known to have them."""
        lists = self._lists
        if all(self._list_hashes.get(name) == lists.hash for name in self._peers.others):
            was_equal = all(answer.lists == lists.hash for answer in self._answers.values())
            await lists.forget(is_urgent=not was_equal)

    async def _share_lists(self, name: str) -> str:
        """Merge all lists with a gateway. Return the hash of those that it is known to have."""
        lists = self._lists
        sent = lists.hash
        request = ShareLists(
            lists.encoded(), fetch=True, clock=lists.clock.read(), horizon_ms=lists.horizon_ms
        )
        reply = await self._peers.ask_gateway(name, request)
        if not (reply and reply.content):
            return ""
        await lists.merge(reply.content, reply.clock, reply.horizon_ms)
        return sent

    def _withhold_groups(self) -> None:
        """Keep this gateway from carrying groups while it lacks a revision that a peer has
        loaded.
        """
        gateway = self._gateway
        leased = self._peers.leased
        now = self._now()
        if not gateway.error:
            self._no_error_at = now
        if self.raft_step <= gateway.head.step:
            self._known_at = now
        unable = {p.node_id for p in leased.peers if not (p.alive and p.able)} if leased else ()
        better = {
            name
            for name, answer in self._answers.items()
            if answer.followed and answer.head.rank == gateway.head.rank
            if gateway.behind and self._peers.config.nodes[name].id not in unable
        }
        held = {group.group for group in leased.groups if group.active} if leased else ()
        was_away = gateway.head.id != self.offered
        failing = now - self._no_error_at > FAILING_S
        if gateway.head.step:
            self._withhold(
                {
                    group.index: fitness.POLICY_OUTDATED()
                    for group in self._peers.config.groups.values()
                    if self._peers.paths.node in group.order and better.intersection(group.order)
                    if failing or (was_away and group.index not in held)
                }
            )
