"""Decide whether the ruleset allows the fast path, and tell hafw-syncd. Shell.

A packet on the fast path meets no rule. That is right for hafw's own rules, which accept
established flows at once. But nft files and other programs may count, limit or change packets. Any
such rule keeps the fast path off, unless `fast_path.bypass_rules` is set.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from hafw.attraction import group_interfaces
from hafw.clients.client import LocalClient
from hafw.conditions import Condition, syncd
from hafw.config.model import ClusterConfig
from hafw.errors import KernelError
from hafw.kernel.nft.foreign_chains import chains_seeing_forwarded_packets
from hafw.kernel.nft.tables import OWN_TABLES
from hafw.node.network.foreign_chains import CHECK_S, REST_S, RESTS
from hafw.node.runtime.component import (
    WHEN_WOKEN,
    ForeignRulesChanged,
    NextPass,
    NodeEvent,
    PolicyChecked,
    Reconciler,
)


def foreign_obstacle(config: ClusterConfig, node_name: str) -> str:
    """Return which rules of another program the fast path would bypass, or an empty string.

    Raises KernelError.
    """
    interfaces = [one.name for one in group_interfaces(config, node_name)]
    for chain in chains_seeing_forwarded_packets(OWN_TABLES, interfaces):
        return f"it would bypass the chain {chain} of another program"
    for family in ("ip", "ip6"):
        with suppress(FileNotFoundError):
            tables = (
                Path(f"/proc/thread-self/net/{family}_tables_names").read_text("ascii").split()
            )
            if others := sorted(set(tables) - {"nat"}):
                return f"it would bypass the table {others[0]} of {family}tables-legacy"
    return ""


class FastPathPermission(Reconciler):
    """The component that tells hafw-syncd every second whether it may use the fast path.

    `policy_obstacle` returns why the loaded policy forbids it, or an empty string.
    """

    gateway_only = True

    def __init__(
        self,
        config: ClusterConfig,
        node_name: str,
        client: LocalClient,
        policy_obstacle: Callable[[], str],
    ) -> None:
        super().__init__()
        self._config = config
        self._node_name = node_name
        self._client = client
        self._policy_obstacle = policy_obstacle
        self._foreign = ""
        self._read_at = 0.0

    def on_event(self, event: NodeEvent) -> None:
        """Wake the loop if the policy or another program's rules may have changed."""
        if isinstance(event, ForeignRulesChanged):
            self._read_at = 0.0
        if self._config.uses_fast_path and isinstance(event, ForeignRulesChanged | PolicyChecked):
            self.wake()

    def conditions(self) -> list[Condition]:
        """Return a note if the fast path is enabled on a gateway that runs no hafw-syncd."""
        config = self._config
        is_gateway = config.nodes[self._node_name].role == "gateway"
        if is_gateway and config.uses_fast_path and not config.sync.enabled:
            return [syncd.FAST_PATH_OFF(reason="sync.enabled is false")]
        return []

    async def reconcile(self) -> NextPass:
        """Read the other programs' chains if that is due, and send the verdict."""
        config = self._config
        begun = time.monotonic()
        if not config.uses_fast_path or not config.sync.enabled:
            return WHEN_WOKEN
        if begun >= self._read_at and not config.fast_path.bypass_rules:
            self._read_at = begun + CHECK_S
            try:
                self._foreign = await asyncio.to_thread(foreign_obstacle, config, self._node_name)
            except (KernelError, OSError) as error:
                self._foreign = f"the ruleset cannot be read: {error}"
                self._read_at = 0.0
        in_vrfs = "it does not support VRFs" if config.vrf else ""
        self._client.tell_fast_path(in_vrfs or self._policy_obstacle() or self._foreign)
        return NextPass(rest_s=max(REST_S, RESTS * (time.monotonic() - begun)), on_tick=True)
