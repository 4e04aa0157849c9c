"""Decide whether a node may forward, and which of its main daemons may run. Shell.

`hafw.node.node` describes the start order and why a node without a policy fails closed.
"""

from __future__ import annotations

import time

import structlog

from hafw.config.model import ClusterConfig
from hafw.features.network.devices import DeviceSetup
from hafw.features.network.forwarding import ForwardingSwitch
from hafw.features.ruleset.manager import PolicyManager
from hafw.revisions.manager import RevisionManager
from hafw.runtime.children import Children
from hafw.runtime.component import (
    Component,
    DevicesChecked,
    LeasedPolled,
    NodeEvent,
    PolicyChecked,
    SysctlsChanged,
)

RAFT_WAIT_S = 5.0
"""How long hafw-raftd is held back at most, so that the daemons that forward get the CPU first."""


class Readiness(Component):
    """The component that enables forwarding and starts the main daemons once that is safe.

    It disables forwarding and stops them again if the policy or the devices are lost.
    """

    def __init__(
        self,
        config: ClusterConfig,
        node: str,
        devices: DeviceSetup,
        policy: PolicyManager,
        revisions: RevisionManager,
        forwarding: ForwardingSwitch,
        children: Children,
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        self._is_gateway = config.nodes[node].role == "gateway"
        self._sync_enabled = config.sync.enabled
        self._devices = devices
        self._policy = policy
        self._revisions = revisions
        self._forwarding = forwarding
        self._children = children
        self._log = log
        self._devices_checked = False
        self._decided_on: object = None
        self._foreign_logged: tuple[str, ...] = ()
        self._raftd_at: float | None = time.monotonic() + RAFT_WAIT_S

    def on_event(self, event: NodeEvent) -> None:
        """Decide again after a check of devices or policy, and undo changes to forwarding."""
        match event:
            case DevicesChecked():
                self._devices_checked = True
                self._decided_on = None
                self._decide_if_changed()
            case PolicyChecked():
                self._decide_if_changed()
            case SysctlsChanged() if self._is_gateway and self._policy.decided:
                self._forwarding.enforce(self._may_forward)
            case LeasedPolled(status) if self._raftd_at is not None:
                # While a gateway waits for the others, the witness can tell of a later revision.
                is_waiting = self._policy.in_force and not self._revisions.started
                if status or is_waiting or time.monotonic() >= self._raftd_at:
                    self._raftd_at = None
                    self._children.want("raftd")

    @property
    def _may_forward(self) -> bool:
        """True if a policy is in force, and the gateway is not held back as outdated."""
        return self._policy.in_force and not self._revisions.hold_back.is_held

    def _decide_if_changed(self) -> None:
        """Call `_decide` if devices and policy have both been checked and an input has changed."""
        if not (self._devices_checked and (self._policy.decided or not self._is_gateway)):
            return
        if self._decided_on != self._inputs() or self._forwarding.error:
            self._decide()
            self._decided_on = self._inputs()

    def _inputs(self) -> object:
        """Return a comparable snapshot of everything that `_decide` depends on."""
        policy = self._policy
        devices = self._devices
        return (
            policy.foreign, policy.in_force, devices.prepared, devices.error,
            self._forwarding.on, self._forwarding.error, self._revisions.started,
            self._revisions.hold_back.is_held,
        )  # fmt: skip

    def _decide(self) -> None:
        """Switch forwarding on or off, and start or stop hafw-syncd and hafw-leased."""
        policy = self._policy
        if policy.foreign != self._foreign_logged:
            self._foreign_logged = policy.foreign
            self._log.warning(
                "foreign_chains_found",
                chains=list(policy.foreign),
                may_drop=list(policy.foreign_drops),
            )
        obstacle = ""
        if not self._devices.prepared:
            obstacle = f"the node's devices are not ready: {self._devices.error}"
        if self._is_gateway:
            self._run_unless("syncd", obstacle if self._sync_enabled else "sync.enabled is false")
            self._forwarding.enforce(self._may_forward)
            if not policy.in_force:
                obstacle = "no policy is in force, and without one this node must not forward"
            elif self._revisions.hold_back.is_held:
                obstacle = (
                    "it has missed a revision, and must not forward by an older one. Start the "
                    "other gateway, or go on without that revision: hafwctl config apply"
                )
            elif self._forwarding.error:
                obstacle = f"forwarding cannot be switched on: {self._forwarding.error}"
            elif not (obstacle or self._revisions.started):
                # Another gateway may have a newer policy. An adopted hafw-leased keeps running.
                return
        self._run_unless("leased", obstacle)

    def _run_unless(self, daemon: str, obstacle: str) -> None:
        """Keep a daemon running if `obstacle` is empty, and stopped for that reason otherwise."""
        if obstacle:
            self._children.stop(daemon, obstacle)
        else:
            self._children.want(daemon)
