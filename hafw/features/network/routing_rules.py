"""Report the system's `ip rule` entries that miss a group's packets. Shell.

``iif lan0`` does not match a packet that arrives on the group's interface on top of lan0. hafwd
does not copy such rules, because the system's network manager would delete the copies.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress

from msgspec.structs import replace

from hafw.base.conditions import Condition, hafwd
from hafw.base.errors import KernelError
from hafw.config.attraction import group_interfaces
from hafw.config.attraction.model import GroupInterface
from hafw.config.model import ClusterConfig
from hafw.kernel import netlink, uapi
from hafw.kernel.rtnetlink import IP_VERSIONS, RuleMessage
from hafw.kernel.rules import dump_rules
from hafw.runtime.component import NextPass, Reconciler

REST_S = 1.0
"""The pause between two passes, in which an operator or a script can add the second rule."""


def bypassed_rules(
    rules: Iterable[RuleMessage], interfaces: Sequence[GroupInterface]
) -> list[Condition]:
    """Return a failure for each segment and IP version with rules that name only the segment's
    own interface. Pure.
    """
    by_interface = [rule for rule in rules if rule.iif]
    present = {_without_rank(rule) for rule in by_interface}

    def covers(name: str, rule: RuleMessage) -> bool:
        if not rule.inverted:
            return _without_rank(replace(rule, iif=name)) in present
        # A copy of `not iif lan0` would match everything else, so an earlier rule must decide.
        earlier = (
            other
            for other in by_interface
            if other.priority < rule.priority and not other.inverted
        )
        return any((other.iif, other.family) == (name, rule.family) for other in earlier)

    found: dict[tuple[str, int], list[tuple[int, list[str]]]] = {}
    for rule in by_interface:
        family = IP_VERSIONS[rule.family]
        missed = [
            interface.name
            for interface in interfaces
            if interface.parent == rule.iif
            and (interface.routed or any(vip.version == family for vip in interface.vips))
            and not covers(interface.name, rule)
        ]
        if missed:
            found.setdefault((rule.iif, family), []).append((rule.priority, missed))
    return [
        hafwd.ROUTING_RULE_BYPASSED(
            interface=parent, ipv6=family == 6, priority=priority, interfaces=missed,
            count=len(more),
        )
        for (parent, family), ((priority, missed), *more) in found.items()
    ]  # fmt: skip


def _without_rank(rule: RuleMessage) -> RuleMessage:
    """Return a rule without its priority and its author, for comparison."""
    return replace(rule, priority=0, protocol=0)


class RoutingRuleMonitor(Reconciler):
    """The component that checks the routing rules whenever the kernel reports a change."""

    gateway_only = True

    def __init__(self, config: ClusterConfig, node_name: str) -> None:
        super().__init__()
        self._interfaces = group_interfaces(config, node_name)
        self._found: list[Condition] = []

    def conditions(self) -> list[Condition]:
        """Return the rules that miss a group's packets."""
        return self._found

    async def run(self) -> None:
        """Subscribe to changes of the rules, and reconcile until the task is cancelled."""
        loop = asyncio.get_running_loop()
        groups = (uapi.RTNLGRP_IPV4_RULE, uapi.RTNLGRP_IPV6_RULE)
        with netlink.open_socket(uapi.NETLINK_ROUTE, groups, timeout_s=0) as changes:

            def on_readable() -> None:
                if list(netlink.notifications(changes)):
                    self.wake()

            loop.add_reader(changes, on_readable)
            try:
                await super().run()
            finally:
                loop.remove_reader(changes)

    async def reconcile(self) -> NextPass:
        """Read and check the rules. If the kernel refuses, try again after the pause."""
        with suppress(KernelError):
            self._found = await asyncio.to_thread(bypassed_rules, dump_rules(), self._interfaces)
            return NextPass(rest_s=REST_S)
        return NextPass(rest_s=REST_S, poll_s=0.0)
