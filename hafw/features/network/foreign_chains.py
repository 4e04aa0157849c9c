"""Watch for foreign nftables chains that drop all new flows, or the other nodes' heartbeats.
Shell.

If a chain drops all new flows, as Docker's FORWARD chain does, hafwd tells hafw-leased, so that
another gateway takes over. If a chain drops heartbeats, hafwd raises an alarm.

Reading foreign rules may take long, which is why hafw-leased does not do it itself
(`hafw.kernel.nft.blocking_chains`). The kernel reports each change.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence

import structlog

from hafw.base.conditions import Condition
from hafw.base.conditions.model import sentences
from hafw.base.errors import KernelError
from hafw.base.ipc.messages import Fault
from hafw.config.model import ClusterConfig
from hafw.features.network.devices import devices_used
from hafw.kernel.nft.blocking_chains import (
    BlockingChain,
    chains_blocking_flows,
    chains_blocking_heartbeats,
)
from hafw.kernel.nft.nat_anchor import ANCHOR_TABLE
from hafw.kernel.nft.tables import OWN_TABLES
from hafw.runtime.component import (
    ForeignRulesChanged,
    LeasedPolled,
    NextPass,
    NodeEvent,
    Reconciler,
)
from hafw.runtime.faults import FaultSource

CHECK_S = 60.0
REPEAT_S = 1.0
"""How often the blocked groups are sent again, because a restarted hafw-leased has forgotten
them.
"""
REST_S = 0.05
RESTS = 5
"""The pause after reading the chains, as a multiple of the time that the read took."""


def find_dead_ends(config: ClusterConfig, node: str) -> Sequence[BlockingChain]:
    """Return the foreign chains that drop all new flows, or heartbeats. Raises KernelError."""
    ours = (*OWN_TABLES, ANCHOR_TABLE)
    own = config.nodes[node]
    receiving = [port.device for port in own.segments.values()]
    hairpins = [
        device for device in receiving if receiving.count(device) > 1 or len(receiving) == 1
    ]
    versions = {link.address.version for link in own.links.values()} or {4}
    receiving += [link.device for link in own.links.values()]
    sync = (config.sync.port, config.sync.snapshot_port)
    ports: tuple[int, ...] = (config.lease.port, *sync, config.raft.port)
    gateway = own.role == "gateway"
    if gateway and config.runs_self_test:
        ports += (config.self_test.port, config.self_test.probe_port)
    return [
        *(chains_blocking_flows(ours, devices_used(config, node), hairpins) if gateway else ()),
        *chains_blocking_heartbeats(
            ours, receiving, ports, tracked=not gateway, versions=versions
        ),
    ]


def dropped_families(
    config: ClusterConfig, node_name: str, found: Sequence[BlockingChain]
) -> list[Fault]:
    """Return one fault for each group and address family that a foreign chain drops. Pure."""
    faults: dict[tuple[int, int], Fault] = {}
    for group in config.groups.values():
        families = config.families_of(group)
        for chain in found if node_name in group.order else ():
            for family in () if chain.ports else sorted(families.intersection(chain.drops)):
                name = f"drops_flows:ipv{family}"
                fault = Fault(group.index, name, chain.condition, family=4 if family == 4 else 6)
                faults.setdefault((group.index, family), fault)
    return list(faults.values())


def blocked_groups(
    config: ClusterConfig, node_name: str, found: Sequence[BlockingChain]
) -> dict[int, Condition]:
    """Map the index of each group whose address family a foreign chain drops to the reason.
    Pure.
    """
    blocked: dict[int, Condition] = {}
    for fault in dropped_families(config, node_name, found):
        blocked.setdefault(fault.group, fault.condition)
    return blocked


class ForeignChainMonitor(Reconciler):
    """The component that tells hafw-leased which groups this node must not carry.

    Those are the groups whose flows a foreign chain drops, and those given to `withhold`. `find`
    may take long, and is called in a thread.
    """

    def __init__(
        self,
        config: ClusterConfig,
        node_name: str,
        faults: FaultSource,
        find: Callable[[], Sequence[BlockingChain]],
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        super().__init__()
        self._config = config
        self._node_name = node_name
        self._faults = faults
        self._find = find
        self._log = log
        self._blocked: dict[int, Condition] = {}
        self._dropped: list[Fault] = []
        self._withheld: dict[int, Condition] | None = None
        self._was_blocked = False
        self._heartbeat_drops: list[Condition] = []
        self._is_isolated = False
        self._check_at = 0.0

    def withhold(self, reasons: dict[int, Condition]) -> None:
        """Set further groups that this node must not carry, with a reason for each group index.

        From the first call on, hafw-leased is told every second, even if there are none, because
        it may have stale ones from an earlier hafwd.
        """
        if reasons != self._withheld:
            if self._withheld is None:
                self.wake()
            self._withheld = reasons
            self._faults.tell_blocked(reasons, self._dropped)

    def on_event(self, event: NodeEvent) -> None:
        """Wake the loop if foreign rules have changed, and note whether any peer is reachable."""
        match event:
            case ForeignRulesChanged():
                self.wake()
            case LeasedPolled(status):
                peers = status.peers if status else []
                self._is_isolated = bool(peers) and not any(peer.alive for peer in peers)

    def conditions(self) -> list[Condition]:
        """Return the chains that drop heartbeats, but only while no peer is reachable.

        If a heartbeat arrives, the chains do not drop it, whatever their rules seem to say.
        """
        return self._heartbeat_drops if self._is_isolated else []

    async def reconcile(self) -> NextPass:
        """Read the foreign chains if that is due, and tell hafw-leased the blocked groups."""
        begun = time.monotonic()
        rest_s = 0.0
        if self.woken or begun >= self._check_at:
            await self._read_chains()
            rest_s = max(REST_S, RESTS * (time.monotonic() - begun))
            self._check_at = time.monotonic() + CHECK_S
        due = bool(self._blocked) or self._was_blocked or self._withheld is not None
        if due:
            self._faults.tell_blocked(self._withheld or {}, self._dropped)
        self._was_blocked = bool(self._blocked)
        return NextPass(rest_s=rest_s, poll_s=REPEAT_S if due else CHECK_S)

    async def _read_chains(self) -> None:
        """Read the foreign chains, and update the blocked groups and the heartbeat alarms."""
        try:
            found = await asyncio.to_thread(self._find)
        except KernelError as error:  # They may have just changed, which causes another read.
            self._log.debug("other_chains_unknown", error=str(error))
            return
        blocked = blocked_groups(self._config, self._node_name, found)
        if blocked != self._blocked:
            self._log.warning("others_chains_drop", blocked=sentences(blocked.values()))
        self._blocked = blocked
        self._dropped = dropped_families(self._config, self._node_name, found)
        self._heartbeat_drops = [
            end.condition.replace(isolated=True) for end in found if end.ports
        ]
