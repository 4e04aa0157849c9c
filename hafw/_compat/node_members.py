"""The released methods and attributes of `Node` and of its parts, for the table `members.txt`."""

from __future__ import annotations

import re
import time
from typing import Any

from hafw._compat import hafwd
from hafw.ipc.messages import LeasedStatus
from hafw.metrics.exporter import MetricsExporter
from hafw.node.auxiliary import AccountingDaemon, ClassifierDaemon, RoleDaemon
from hafw.node.drill_scheduler import DrillScheduler
from hafw.node.local.server import ApiServer
from hafw.node.membership.raft_relay import RaftRelay
from hafw.node.network.foreign_chains import ForeignChainMonitor
from hafw.node.network.forwarding import ForwardingSwitch
from hafw.node.network.group_devices import GroupDevices
from hafw.node.network.scheduling import LeaseLoopScheduling
from hafw.node.network.tunnels import TunnelTakeover
from hafw.node.network.uplinks import UplinkRouting
from hafw.node.node import Node
from hafw.node.own_status import DaemonClients
from hafw.node.policy.generations import GenerationManager
from hafw.node.readiness import Readiness
from hafw.node.reporter import ReportExchange
from hafw.node.runtime.component import (
    Author,
    DevicesChecked,
    LeasedPolled,
    OwnTablesChanged,
    PolicyChecked,
)
from hafw.node.runtime.repair_log import RepairLog
from hafw.node.supervisor import ChildReport


def _part(kind: type[Any], attribute: str = "") -> property:
    """Build a property for a node's component of this class, or for one of its attributes."""

    def read(node: Node) -> Any:
        component = hafwd.find_component(node, kind)
        return getattr(component, attribute) if attribute else component

    return property(read)


accounting, classifiers, roles = map(_part, (AccountingDaemon, ClassifierDaemon, RoleDaemon))
api, drills, metrics, relay = map(_part, (ApiServer, DrillScheduler, MetricsExporter, RaftRelay))
forwarding = _part(ForwardingSwitch)
generations = _part(GenerationManager)
group_devices = _part(GroupDevices)
others_chains = _part(ForeignChainMonitor)
reporter, tunnels, uplinks = map(_part, (ReportExchange, TunnelTakeover, UplinkRouting))
client = _part(DaemonClients, "client")
raft = _part(DaemonClients, "raft")
leased = _part(DaemonClients, "leased")
wants_syncd = _part(DaemonClients, "has_syncd")
devices = _part(Readiness, "_devices")
policy = _part(Readiness, "_policy")
answers = property(hafwd.Answers)
rounds = property(hafwd.Rounds)
policy_decided = property(lambda node: node.policy.decided or not node.is_gateway)


def reports(node: Node) -> dict[str, ChildReport]:
    """Return the state of each main daemon by its name."""
    return {report.name: report for report in node._children.main_reports()}


def answered(node: Node, child: str) -> None:
    """Note that a daemon has answered a status request."""
    node._children.record_answer(child)


def decide(node: Node) -> None:
    """Decide again which daemons run, and whether the node may forward."""
    node.components.publish(PolicyChecked())


def keep_punctual(node: Node, leased: LeasedStatus) -> None:
    """Restore the scheduling of hafw-leased if another program has changed it."""
    hafwd.find_component(node, LeaseLoopScheduling).on_event(LeasedPolled(leased))


def said_removed(node: Node, what: str) -> None:
    """Raise a warning that files in the node's run directory had to be recreated."""
    text = f"another program removed {what} in {node._paths.run}: recreated"
    if times := hafwd.find_component(node, RepairLog).add(what, text, now=time.monotonic()):
        node._log.error("mended", what=what, text=text, times=times)


def tables_changed(reconciler: Any, author: str) -> None:
    """Tell the policy's reconciler that a process has changed hafw's tables."""
    named = re.fullmatch(r"(.+) \(pid (\d+)\)", author)
    reconciler.on_event(OwnTablesChanged(Author(named[1], int(named[2])) if named else Author()))


class DevicesReady:
    """The event that lets a generation manager begin to ask the other gateways."""

    def __init__(self, manager: GenerationManager) -> None:
        self._manager = manager

    def set(self) -> None:
        """Report that the node's devices have been checked."""
        self._manager.on_event(DevicesChecked())

    def is_set(self) -> bool:
        """Return True if the node's devices have been checked."""
        return self._manager._exchange.devices_checked

    async def wait(self) -> bool:
        """Wait until the node's devices have been checked."""
        while not self.is_set():
            await hafwd.beat()
        return True


devices_ready = property(DevicesReady)
