"""The parts of hafw-syncd that the hand-off uses."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import msgspec

from hafw.base.flow import FlowEntry
from sync.conntrack.applier import Applier
from sync.flows.registry import FlowRegistry
from sync.groups.holder import Holder
from sync.groups.roles import RoleState
from sync.wire.control import HandoffAnswer, HandoffOrder


class HandoffServices(msgspec.Struct, frozen=True):
    """The objects and callbacks that hafw-syncd provides to the hand-off."""

    registry: FlowRegistry
    applier: Applier
    holder: Holder
    roles: Mapping[int, RoleState]
    timeouts_s: Mapping[str, int]
    send: Callable[[HandoffOrder | HandoffAnswer], None]
    datagram_bytes: Callable[[], int]
    has_replicas: Callable[[int], bool]
    """Returns True if this node has a group's replicas and none of them is stale."""
    ask_hosts: Callable[[FlowEntry], None]
    """Sends TCP probes to a flow's two hosts, to learn whether the connection is still open."""
