"""Add the components that look after the segments and devices to hafwd."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from cluster.gate.own_mac import MacTranslation
from cluster.leased.placement_file import read_placement
from hafw.config.model import ClusterConfig
from hafw.features.network.bridge_netfilter import BridgeNetfilter
from hafw.features.network.fast_path import FastPathPermission
from hafw.features.network.forwarded_links import ForwardedLinkMonitor
from hafw.features.network.group_devices import GroupDevices
from hafw.features.network.inside_routes import InsideRouteMonitor
from hafw.features.network.neighbour_watch import NeighbourWatch
from hafw.features.network.packet_relay import PacketRelay
from hafw.features.network.relayed_traffic import RelayedTraffic, StaleHosts
from hafw.features.network.routing_rules import RoutingRuleMonitor
from hafw.features.network.segment_options import SegmentOptions
from hafw.features.network.shaping import Shaping
from hafw.features.network.sightings import SightingMonitor
from hafw.features.network.stray_replies import StrayReplyMonitor
from hafw.features.network.strict_routers import ArpResolver
from hafw.features.network.vlans import VlanMonitor
from hafw.policy.loader.uplink_routes import LoadedUplink
from hafw.runtime.context import NodeContext
from hafw.status.reporter import ReportExchange


def add_to(
    node: NodeContext,
    reporter: ReportExchange,
    unsettled: Callable[[], ClusterConfig | None],
    fast_path_obstacle: Callable[[], str],
) -> PacketRelay:
    """Look after the segments and devices. `unsettled` returns what a switch is leaving."""
    config = node.config
    name = node.name
    paths = node.paths
    faults = node.faults
    node.add(GroupDevices(config, name, paths, node.log, unsettled))
    node.add(VlanMonitor(config, node.leased))
    node.add(Shaping(config, name))
    node.add(SegmentOptions(config, paths, node.log))
    relay = PacketRelay(config, paths, faults.source("relay"), node.log, reporter.relay_peers)
    node.add(relay)
    node.add(RelayedTraffic(config, name, relay.sent, relay.is_blocked))
    relayed = MacTranslation(config, paths).relayed
    node.add(StaleHosts(config, name, relayed, lambda: read_placement(paths.standing)))
    node.add(InsideRouteMonitor(config, name, faults.source("routes")))
    node.add(ArpResolver(config, name))
    node.add(BridgeNetfilter(config.nodes[name], paths.run, node.repairs, node.log))
    node.add(RoutingRuleMonitor(config, name))
    node.add(SightingMonitor(config, name))
    node.add(ForwardedLinkMonitor(config, name, reporter.peer_reports))
    node.add(FastPathPermission(config, name, node.daemons.client, fast_path_obstacle))
    return relay


def add_watches(
    node: NodeContext,
    silent_providers: Callable[[], Collection[str]],
    uplinks: Callable[[], Mapping[LoadedUplink, str]],
) -> None:
    """Watch whether hosts and routers answer, and whether their replies take the right way."""
    node.add(NeighbourWatch(node.config, node.name, silent_providers, uplinks))
    node.add(StrayReplyMonitor(node.peers))
