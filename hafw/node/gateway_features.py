"""The features that only a gateway has. A witness does not import this module."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from hafw.features import classifier, pickup, static_routes
from hafw.features.accounting import components as accounting
from hafw.features.aws import components as aws
from hafw.features.checks import components as checks
from hafw.features.inspection import components as inspection
from hafw.features.network import components as network
from hafw.features.providers import components as providers
from hafw.features.roles import components as roles
from hafw.features.ruleset.manager import PolicyManager
from hafw.features.selftest import components as selftest
from hafw.features.services import components as services
from hafw.features.services.runner import ServiceRunner
from hafw.features.tunnels import components as tunnels
from hafw.features.tunnels.endpoints import EndpointTable
from hafw.features.uplinks import components as uplinks
from hafw.features.uplinks.line_state import LineState
from hafw.revisions.manager import RevisionManager
from hafw.revisions.switch import ConfigSwitch
from hafw.runtime.context import NodeContext
from hafw.status.reporter import ReportExchange


def add_to(
    node: NodeContext,
    switch: ConfigSwitch,
    policy: PolicyManager,
    revisions: RevisionManager,
    runner: ServiceRunner,
    reporter: ReportExchange,
) -> tuple[EndpointTable, Callable[[], Mapping[str, LineState]]]:
    """Add the features' components. Return the tunnels' peers, and a reader of the lines."""
    lines = providers.add_to(node, runner.applied)
    monitor = checks.add_to(node, lines.states)
    routing = uplinks.add_to(
        node, switch.old, lines.states, lines.public_addresses, monitor.failing_uplinks
    )
    transit = providers.add_transit(node, lines, routing)
    relay = network.add_to(node, reporter, switch.unsettled, lambda: policy.stays_slow)
    network.add_watches(
        node,
        lambda: [name for name, line in lines.states().items() if line.is_silent],
        routing.states,
    )
    static_routes.add_to(node)
    inspection.add_to(node)
    takeover = tunnels.add_to(
        node, runner, lambda: revisions.gateway.head, routing.states, lines.states
    )
    roles.add_to(node, switch.settled, relay.is_blocked)
    services.add_to(node, runner, lines.states, transit.failed_lines)
    aws.add_to(node)
    pickup.add_to(node)
    accounting.add_to(node)
    selftest.add_to(node, switch.settled)
    classifier.add_to(node, policy.classifiers)
    return takeover.memory, lines.states
