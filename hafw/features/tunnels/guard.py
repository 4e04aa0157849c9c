"""The component that keeps tunnels' traffic off all other interfaces (ADR 0062). Shell.

It learns the tunnels' networks from this gateway and from the others, because a BACKUP may lack a
tunnel that it must guard from the moment of a takeover. It also ends the flows of removed peers.
"""

from __future__ import annotations

import asyncio
import time  # noqa: TID251 - a shell
from collections.abc import Callable
from contextlib import suppress
from ipaddress import ip_network
from typing import Annotated

import msgspec
import structlog  # noqa: TID251 - a shell

from hafw.base.errors import KernelError
from hafw.features.services.runner import ServiceRunner
from hafw.features.tunnels.networks import NETWORKS_MAX, Survey, TunnelMemory, TunnelNetwork
from hafw.features.tunnels.rules import (
    StoredNetworks,
    guard_networks,
    guard_stored_networks,
    read_stored,
    store,
)
from hafw.features.tunnels.survey import TunnelSurveyor
from hafw.ledger.decisions import Decision
from hafw.runtime.component import (
    WHEN_WOKEN,
    InterfacesChanged,
    NextPass,
    NodeEvent,
    Reconciler,
)
from hafw.runtime.exchange import Exchange, decode
from hafw.runtime.peers import TELL_S, GatewayPeers

TOPIC = "tunnel-networks"
POLL_S = 2.0
ASK_S = 5.0
REST_FACTOR = 50
"""How much longer than a survey the rest after it lasts. The kernel walks all routes for one."""
REST_S = 0.2
_Networks = Annotated[list[TunnelNetwork], msgspec.Meta(max_length=NETWORKS_MAX)]


class TunnelReport(msgspec.Struct, frozen=True):
    """What a gateway tells the others about the tunnels that move with a group."""

    claimed: _Networks = []
    remembered: _Networks = []


class TunnelGuard(Reconciler):
    """The component that guards the tunnels' networks. `head` returns the agreed revisions."""

    gateway_only = True

    def __init__(
        self,
        peers: GatewayPeers,
        services: ServiceRunner,
        head: Callable[[], Decision],
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        super().__init__()
        self._peers = peers
        self._services = services
        self._head = head
        self._log = log
        self._surveyor = TunnelSurveyor(peers.config, peers.paths.node)
        self._shared = {name for name, device in peers.config.devices.items() if device.group}
        stored = read_stored(peers.paths)
        self._is_new = stored is None
        """True until a gateway without a stored file has got another gateway's networks."""
        self._stored = stored or StoredNetworks()
        self._allowed = self._stored.allowed
        self._memory = TunnelMemory(self._stored.networks)
        self._report = TunnelReport()
        self._reported: dict[str, list[TunnelNetwork]] = {}
        """The claims of each gateway that has answered the last request."""
        self._exchange = Exchange(peers, peers.others, self._fetch_report, period_s=ASK_S)
        peers.channel.serve(TOPIC, self._answer)
        with suppress(KernelError):  # The first pass reports it.
            guard_stored_networks(peers.paths)  # This must precede forwarding.

    def on_event(self, event: NodeEvent) -> None:
        """Look for the routes of an interface that has just come up."""
        if isinstance(event, InterfacesChanged) and self._surveyor.may_have_tunnels:
            self.wake()

    async def run(self) -> None:
        """Reconcile, and ask the other gateways, until the task is cancelled."""
        async with asyncio.TaskGroup() as group:
            if self._shared and self._surveyor.may_have_tunnels:
                group.create_task(self._exchange.run())
            await super().run()

    async def reconcile(self) -> NextPass:
        """Learn and forget networks, guard and store the result, and end removed peers' flows."""
        if not (self._surveyor.may_have_tunnels or self._stored.networks or self._allowed):
            return WHEN_WOKEN
        spent_s = await self._learn()
        networks = self._memory.networks
        if await asyncio.to_thread(guard_networks, networks):
            self._log.info("tunnel_networks_guarded", networks=len(networks))
        await self._end_flows_of_removed_peers()
        stored = StoredNetworks(networks, self._allowed)
        if stored != self._stored:
            await asyncio.to_thread(store, self._peers.paths, stored)
            self._stored = stored
        return NextPass(rest_s=max(REST_S, REST_FACTOR * spent_s), poll_s=POLL_S)

    async def _learn(self) -> float:
        """Update the memory and the report, and return the CPU time of the survey."""
        setups = self._services.tunnel_setups()

        def timed_survey() -> tuple[Survey, float]:
            began_s = time.thread_time()
            return self._surveyor.survey(setups), time.thread_time() - began_s

        own, spent_s = await asyncio.to_thread(timed_survey)
        reported = [entry for claims in self._reported.values() for entry in claims]
        last = self._head().last
        survey = own._replace(
            claimed=[*reported, *own.claimed],
            down=set(own.down).difference(entry.tunnel for entry in reported),
            revision=last.number,
            is_undone=bool(last.undone),
        )
        self._memory.update(survey, now=time.monotonic())
        self._report = TunnelReport(
            [entry for entry in own.claimed if entry.tunnel in self._shared][:NETWORKS_MAX],
            self._memory.networks[:NETWORKS_MAX],
        )
        return spent_s

    async def _end_flows_of_removed_peers(self) -> None:
        """Delete the flows of the addresses that no WireGuard peer may use any more."""
        leased = self._peers.leased
        if leased is None or not self._services.has_loaded_tunnels():
            return  # A peer that the interface still has would open its flows again.
        allowed = {
            network
            for setup in self._services.tunnel_setups().values()
            for peer in setup.peers.values()
            for network in peer.networks
        }
        if removed := set(map(ip_network, self._allowed)) - allowed:
            held = [group.group for group in leased.groups if group.active]
            if count := await asyncio.to_thread(self._surveyor.end_flows, removed, allowed, held):
                message = f"ended {count} flows of removed VPN peers"
                self._log.info("peer_flows_ended", message=message, flows=count)
        self._allowed = sorted(map(str, allowed))

    async def _answer(self, _request: bytes) -> bytes:
        """Tell another gateway this one's networks."""
        return msgspec.msgpack.encode(self._report)

    async def _fetch_report(self, name: str) -> None:
        """Ask a gateway for its networks. A silent one claims none. Raises HafwError."""
        report = TunnelReport()
        try:
            if name in self._peers.heard():
                answer = await self._peers.channel.ask_about(name, TOPIC, b"", TELL_S)
                report = decode(answer, TunnelReport)
        finally:
            self._take_report(name, report)

    def _take_report(self, name: str, report: TunnelReport) -> None:
        """Note what a gateway claims, and adopt its memory if this gateway has none."""
        if self._is_new and report.remembered:
            self._is_new = False
            shared = [entry for entry in report.remembered if entry.tunnel in self._shared]
            self._memory.adopt(shared)
        if report.claimed != self._reported.get(name, []):
            self._reported[name] = report.claimed
            self.wake()
