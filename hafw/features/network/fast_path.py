"""Keep hafw-syncd informed of where it may use the fast path. Shell.

`hafw.features.network.fast_path_obstacles` decides that. Reading rules may take long, which is why
hafw-syncd does not do it itself.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import time
from collections.abc import Callable
from contextlib import ExitStack

from hafw.base.conditions import Condition, syncd
from hafw.base.errors import KernelError
from hafw.base.ipc.messages import FastPathPermit
from hafw.base.process.logs import log_listener_error
from hafw.config.model import ClusterConfig
from hafw.features.network.fast_path_obstacles import check_machine
from hafw.features.network.foreign_chains import CHECK_S, REST_S, RESTS
from hafw.kernel import netlink, uapi
from hafw.runtime.clients.client import LocalClient
from hafw.runtime.component import (
    ForeignRulesChanged,
    InterfacesChanged,
    NextPass,
    NodeEvent,
    OwnTablesChanged,
    PolicyChecked,
    Reconciler,
)

_NOTIFICATIONS = {
    uapi.NETLINK_ROUTE: [uapi.RTNLGRP_TC],
    uapi.NETLINK_XFRM: [uapi.XFRMNLGRP_POLICY],
}
"""The multicast groups that no other component needs."""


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
        self._permit = FastPathPermit("")
        self._read_at = 0.0

    async def run(self) -> None:
        """Subscribe to changes of tc and IPsec, and run the loop, if the fast path is enabled."""
        if not self._config.uses_fast_path or not self._config.sync.enabled:
            return
        loop = asyncio.get_running_loop()
        with ExitStack() as stack:
            for protocol, groups in _NOTIFICATIONS.items():
                try:
                    sock = stack.enter_context(netlink.open_socket(protocol, groups, timeout_s=0))
                except OSError as error:  # The poll remains.
                    if error.errno != errno.EPROTONOSUPPORT:  # The kernel may have no IPsec.
                        log_listener_error("changes of tc and IPsec", "", error)
                    continue
                loop.add_reader(sock, self._on_notification, sock)
                stack.callback(loop.remove_reader, sock)
            await super().run()

    def _on_notification(self, sock: socket.socket) -> None:
        """Discard the kernel's messages, and have the machine checked again."""
        netlink.notification_types(sock)
        self._read_at = 0.0
        self.wake()

    def on_event(self, event: NodeEvent) -> None:
        """Wake the loop if rules or interfaces may have changed."""
        if isinstance(event, ForeignRulesChanged | OwnTablesChanged | InterfacesChanged):
            self._read_at = 0.0
            self.wake()
        elif isinstance(event, PolicyChecked):
            self.wake()

    def conditions(self) -> list[Condition]:
        """Return a note if the fast path is enabled on a gateway that runs no hafw-syncd."""
        config = self._config
        is_gateway = config.nodes[self._node_name].role == "gateway"
        if is_gateway and config.uses_fast_path and not config.sync.enabled:
            return [syncd.FAST_PATH_OFF(reason="sync.enabled is false")]
        return []

    async def reconcile(self) -> NextPass:
        """Check the machine if that is due, and send the verdict."""
        config = self._config
        begun = time.monotonic()
        if begun >= self._read_at:
            self._read_at = begun + CHECK_S
            try:
                self._permit = await asyncio.to_thread(check_machine, config, self._node_name)
            except (KernelError, OSError) as error:
                self._permit = FastPathPermit(f"the rules cannot be read: {error}")
                self._read_at = 0.0
        why_not = "" if config.fast_path.bypass_rules else self._policy_obstacle()
        permit = FastPathPermit(why_not + syncd.OBSTACLE_ADVICE) if why_not else self._permit
        self._client.tell_fast_path(permit)
        return NextPass(rest_s=max(REST_S, RESTS * (time.monotonic() - begun)), on_tick=True)
