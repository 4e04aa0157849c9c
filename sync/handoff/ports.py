"""What the hand-off needs of the hafw-syncd around it."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import msgspec

from hafw.flow import FlowEntry
from sync.conntrack.applier import Applier
from sync.flows.registry import FlowRegistry
from sync.groups.holder import Holder
from sync.groups.roles import RoleState
from sync.wire.control import Answer, Order


class Ports(msgspec.Struct, frozen=True):
    registry: FlowRegistry
    applier: Applier
    holder: Holder
    roles: Mapping[int, RoleState]
    timeouts_s: Mapping[str, int]
    send: Callable[[Order | Answer], None]
    datagram_bytes: Callable[[], int]
    has_replicas: Callable[[int], bool]
    """Of this group, none of which is stale."""
    ask_hosts: Callable[[FlowEntry], None]
