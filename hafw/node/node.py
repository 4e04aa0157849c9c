"""hafwd's list of components, and how they are started and stopped. Shell.

`hafw.node.runtime.component` describes the pattern. To add a part to hafwd, write a `Component`
and add one line to `Node._add_components`.

A node starts in this order, because each step makes the next one safe::

    devices with the gate attached (hafw.node.network.setup)      ─┐
    on a gateway, the policy in force (hafw.policy.loader.worker) ─┴→ forwarding → hafw-leased
    devices with the gate attached → hafw-syncd
    hafw-leased answers, or `RAFT_WAIT_S` → hafw-raftd, which nothing waits for

If a policy cannot be loaded, one that the kernel already has is kept, with an alarm. Without any
policy the node fails closed: forwarding is off and hafw-leased is not started, while the API
answers with the reason and loading is retried. Traffic needs no hafwd. The child daemons and the
kernel's state outlive it, and a new hafwd adopts them as they are. That is why nothing is decided
about a running child before devices and policy have been checked. `hafw.node.readiness` enforces
these rules.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import structlog

from cluster.gate.own_mac import MacTranslation
from cluster.leased.placement_file import read_placement
from hafw.config.cpus import CpuPlan
from hafw.config.load import read_cluster_text
from hafw.config.model import ClusterConfig
from hafw.errors import ConfigError, HafwError
from hafw.kernel.device_list import read_devices
from hafw.kernel.nft.tables import OWN_TABLES
from hafw.metrics.exporter import MetricsExporter
from hafw.node.api_handler import ApiHandler
from hafw.node.attraction import AttractionMonitor
from hafw.node.auxiliary import AccountingDaemon, ClassifierDaemon, RoleDaemon
from hafw.node.aws import AwsDaemon
from hafw.node.capacity import CapacityMonitor
from hafw.node.checks import CheckMonitor
from hafw.node.children import Children
from hafw.node.cluster_file import ClusterFile
from hafw.node.dependencies import HafwdDependencies
from hafw.node.dhcp_leases import DhcpReplication
from hafw.node.drill_scheduler import DrillScheduler
from hafw.node.fast_path import FastPathPermission
from hafw.node.health_port import HealthPortDaemon
from hafw.node.inspection.monitor import InspectionMonitor
from hafw.node.kernel_events import KernelEvents
from hafw.node.key_rotation import KeyRotation
from hafw.node.local.configure import configure_leased
from hafw.node.local.faults import FaultReporter
from hafw.node.local.server import ApiServer
from hafw.node.log_copier import LogCopier
from hafw.node.membership.raft_relay import RaftRelay
from hafw.node.network.bridge_netfilter import BridgeNetfilter
from hafw.node.network.devices import DeviceReconciler, DeviceSetup, Faults, devices_used
from hafw.node.network.flow_cleanup import FlowCleanup
from hafw.node.network.foreign_chains import ForeignChainMonitor
from hafw.node.network.forwarded_links import ForwardedLinkMonitor
from hafw.node.network.forwarding import ForwardingSwitch
from hafw.node.network.group_devices import GroupDevices
from hafw.node.network.inside_routes import InsideRouteMonitor
from hafw.node.network.line_sets import LineSets
from hafw.node.network.packet_relay import PacketRelay
from hafw.node.network.relayed_traffic import RelayedTraffic, StaleHosts
from hafw.node.network.routing_rules import RoutingRuleMonitor
from hafw.node.network.scheduling import LeaseLoopScheduling
from hafw.node.network.segment_options import SegmentOptions
from hafw.node.network.sightings import SightingMonitor
from hafw.node.network.strict_routers import ArpResolver
from hafw.node.network.tunnels import TunnelTakeover
from hafw.node.network.uplinks import UplinkRouting
from hafw.node.network.vlans import VlanMonitor
from hafw.node.notifications import NotificationSender
from hafw.node.notify import Notifier, ServiceStatus
from hafw.node.own_status import DaemonClients, StatusCollector
from hafw.node.pickup import Pickup
from hafw.node.policy.list_sharing import ListSharing
from hafw.node.policy.live_lists import LiveLists
from hafw.node.policy.manager import PolicyManager
from hafw.node.policy.peers import GatewayPeers
from hafw.node.policy.reconciler import PolicyReconciler
from hafw.node.poller import DaemonPoller
from hafw.node.providers.lines import ProviderLines
from hafw.node.providers.transit import Transit
from hafw.node.readiness import Readiness
from hafw.node.reporter import ReportExchange
from hafw.node.restart.machine import Machine
from hafw.node.restart.manager import RestartManager
from hafw.node.restart.state import StateReader
from hafw.node.revision.cluster_follower import ClusterFollower
from hafw.node.revision.leader import RevisionLeader
from hafw.node.revision.manager import RevisionManager
from hafw.node.revision.operations import RevisionOperations
from hafw.node.revision.service_files import ServiceFiles
from hafw.node.revision.undo_restart import UndoRestart
from hafw.node.revision.witness import WitnessFollower
from hafw.node.routing_daemon import RoutingDaemonMonitor
from hafw.node.run_directory import RunDirectory
from hafw.node.runtime.component import (
    Component,
    Components,
    ForeignRulesChanged,
    InterfacesChanged,
    OwnTablesChanged,
    PolicyChecked,
    Publish,
    ReloadRequested,
    StopRequested,
    SysctlsChanged,
)
from hafw.node.runtime.repair_log import RepairLog
from hafw.node.self_test import SelfTestDaemon
from hafw.node.service_monitor import ServiceMonitor
from hafw.node.serving import ServingMonitor
from hafw.node.switch import LEASED_S_MAX, ConfigSwitch, SwitchServices
from hafw.node.token_revocations import RevocationSharing
from hafw.node.tunnel_guard import TunnelGuard
from hafw.node.web import WebDaemon
from hafw.node.web_requests import WebGuard, WebOperations
from hafw.node.web_workers import WebWorkers
from hafw.paths import NodePaths
from hafw.policy.store.files import PolicyStore
from hafw.process.instance import Instance
from hafw.services.runner import ServiceRunner
from hafw.status.weights import WeightTracker
from sync.conntrack.table import delete_group


class Node:
    """The components of one hafwd, wired together. Create it inside the running event loop."""

    def __init__(
        self,
        config: ClusterConfig,
        config_file: Path,
        name: str,
        paths: NodePaths,
        parts: HafwdDependencies,
        cpus: CpuPlan,
        log: structlog.stdlib.BoundLogger,
        *,
        unsafe_gate: bool,
        own: Instance | None = None,
        notifier: Notifier | None = None,
        config_text: str | None = None,
    ) -> None:
        self._config = config
        self._config_file = config_file
        self._name = name
        self._paths = paths
        self._parts = parts
        self._cpus = cpus
        self._log = log
        self._arguments = ("--node", name, "--config", str(config_file))
        self._is_gateway = config.nodes[name].role == "gateway"
        self.serving = asyncio.Event()
        """Set once `run` has started the components."""
        self.stop_requested = asyncio.Event()
        self.stop_children = True
        self.replacement: dict[str, str] | None = None
        """Further environment variables for the hafwd that replaces this one, if one does."""
        self.components = Components(log)
        self._peers = GatewayPeers(config, paths)
        self._text = config_text or read_cluster_text(config_file)
        self._cluster_file = self.components.add(
            ClusterFile(
                config, config_file, self._text, log, is_witness=not self._is_gateway,
                is_on_trial=lambda: self._cluster.record.on_trial,
                revised_text=lambda: self._cluster.record.text,
            )
        )  # fmt: skip
        self._services = ServiceRunner(config, paths)
        self._add_components(own, notifier or Notifier({}), unsafe_gate=unsafe_gate)

    def _add_components(
        self, own: Instance | None, notifier: Notifier, *, unsafe_gate: bool
    ) -> None:
        """Build hafwd's components, each from those above it, and add them to the list."""
        config = self._config
        config_file = self._config_file
        name = self._name
        paths = self._paths
        parts = self._parts
        cpus = self._cpus
        log = self._log
        arguments = self._arguments
        add = self.components.add
        publish = self.components.publish
        policy_checked = partial(publish, PolicyChecked())
        watch_devices = partial(parts.watch_node, config, name)
        dead_ends = partial(parts.dead_ends, config, name)
        policy = self._policy_manager()
        setup = self._device_setup(unsafe_gate=unsafe_gate)
        weights = WeightTracker(config, paths.weights, paths.peers_alike)
        repairs = RepairLog()

        self._children = children = add(
            Children(config, paths, cpus, self._commands(), log, reaps_adopted=True)
        )
        daemons = add(DaemonClients(config, paths))
        self.switch = switch = add(self._config_switch(setup, policy, daemons))
        add(KernelSubscription(publish, with_nftables=self._is_gateway))
        add(DeviceReconciler(setup, watch_devices, repairs, publish, unsafe_gate=unsafe_gate))
        faults = add(FaultReporter(config, name, daemons.client, switch.may_load.is_set))
        chains = add(ForeignChainMonitor(config, name, faults.source("blocked"), dead_ends, log))
        lines = ProviderLines(
            self._peers, self._services.applied, faults.source("providers"), publish, log
        )
        add(lines)
        add(LineSets(config, paths, lines.states))
        checks = add(
            CheckMonitor(config, paths, faults.source("checks"), publish, log, lines.states)
        )
        uplinks = add(
            UplinkRouting(
                config.nodes[name], lambda: daemons.leased, repairs, log, checks.failing_uplinks,
                config.groups.values(), lines.states,
            )
        )  # fmt: skip
        add(Transit(self._peers, lines.states, uplinks.states, faults.source("ports"), log))
        add(FlowCleanup(config, switch.old, paths, uplinks.states, log, lines.public_addresses))
        add(GroupDevices(config, name, paths, log, switch.unsettled))
        add(VlanMonitor(config, lambda: daemons.leased))
        reporter = add(ReportExchange(config, config_file, name, daemons.raft))
        add(ServingMonitor(config, paths, policy, reporter, lambda: daemons.leased))
        self._add_segment_upkeep(faults, repairs, reporter)
        relay = add(RaftRelay(config, name, daemons.client, daemons.raft, log))
        revisions = self._add_revisions(policy, policy_checked, chains, faults)
        add(
            InspectionMonitor(config, paths, faults.source("inspection"), self._peers.channel, log)
        )
        add(TunnelGuard(self._peers, self._services, lambda: revisions.gateway.head, log))
        lock = self._services.tunnel_lock
        tunnels = add(TunnelTakeover(config, name, paths, log, lock, uplinks.states, lines.states))
        forwarding = add(ForwardingSwitch(self._set_forwarding, repairs, log))
        self._loader = loader = add(
            PolicyReconciler(
                policy, forwarding, repairs, policy_checked, log,
                repair_tables=config.repair_policy, reload_by=revisions.reload,
                may_load=switch.may_load,
            )
        )  # fmt: skip
        add(Readiness(config, name, setup, policy, revisions, forwarding, children, log))
        add(LeaseLoopScheduling(cpus.lease, repairs, log))
        self._add_role_followers(faults)
        add(AwsDaemon(config, paths, children, arguments))
        add(FastPathPermission(config, name, daemons.client, lambda: policy.stays_slow))
        add(Pickup(config, name, log))
        add(AccountingDaemon(config, paths, children, arguments))
        add(SelfTestDaemon(config, paths, children, faults, arguments, switch.settled))
        add(ClassifierDaemon(paths, children, policy.classifiers))
        drills = add(DrillScheduler(config, paths, cpus.hafwd, arguments, log))
        attraction = add(
            AttractionMonitor(
                config, self.components.observations, reporter.peer_reports,
                faults.source("attraction"),
            )
        )  # fmt: skip
        self.status = status = StatusCollector(
            config, paths, self.components, children, daemons, revisions, reporter, drills,
            weights, attraction,
        )  # fmt: skip
        add(
            DaemonPoller(
                config, name, status, daemons, children, policy, revisions, relay, reporter,
                drills, weights, tunnels.memory, publish, log,
            )
        )  # fmt: skip
        api = self._add_api(daemons, policy, revisions, reporter, drills)
        if own is not None:
            add(RunDirectory(config, config_file, paths, own, children, api, loader, repairs, log))
        add(LogCopier(paths, children.names))
        add(ServiceStatus(notifier, status.summary))
        add(repairs)

    def _add_segment_upkeep(
        self, faults: FaultReporter, repairs: RepairLog, reporter: ReportExchange
    ) -> None:
        """Add the components that look after the segments' own interfaces."""
        config = self._config
        paths = self._paths
        log = self._log
        add = self.components.add
        add(SegmentOptions(config, paths, log))
        relay = add(PacketRelay(config, paths, faults.source("relay"), log, reporter.relay_peers))
        add(RelayedTraffic(config, self._name, relay.sent, relay.is_blocked))
        relayed = MacTranslation(config, paths).relayed
        add(StaleHosts(config, self._name, relayed, lambda: read_placement(paths.standing)))
        add(RoutingDaemonMonitor(config, paths, faults.source("routing"), relay.is_blocked))
        add(InsideRouteMonitor(config, self._name, faults.source("routes")))
        add(ArpResolver(config, self._name))
        add(BridgeNetfilter(config.nodes[self._name], paths.run, repairs, log))
        add(RoutingRuleMonitor(config, self._name))
        add(SightingMonitor(config, self._name))
        add(ForwardedLinkMonitor(config, self._name, reporter.peer_reports))

    def _add_role_followers(self, faults: FaultReporter) -> None:
        """Add the components that show this node's roles to services, routers and balancers."""
        config = self._config
        paths = self._paths
        children = self._children
        add = self.components.add
        arguments = self._arguments
        add(RoleDaemon(config, paths, children, arguments, self.switch.settled))
        add(ServiceMonitor(config, self._services, faults.source("units"), self._log))
        for name, service in config.services_of(self._name).items():
            if service.preset.has_dhcp_leases and service.is_active_only:
                add(DhcpReplication(name, self._peers, self._log))
        add(HealthPortDaemon(config, paths, children, faults.source("health"), arguments))

    def _add_api(
        self,
        daemons: DaemonClients,
        policy: PolicyManager,
        revisions: RevisionManager,
        reporter: ReportExchange,
        drills: DrillScheduler,
    ) -> ApiServer:
        """Add the components that carry out the requests of hafwctl and of HTTP clients."""
        restarts = self._add_restarts(daemons)
        fetch_list = self._lists.refresher.fetch_expected
        operations = RevisionOperations(revisions, self._peers, policy, fetch_list)
        leader = RevisionLeader(
            revisions, self._peers, operations, self._cluster, restarts, self._log
        )
        self.components.add(leader)
        metrics = self._add_metrics_and_web(policy, revisions)
        notifications = self._add_alerting(daemons, reporter)
        self.api_handler = ApiHandler(
            self._config, self._name, self.status, daemons, revisions, drills, metrics,
            self.components.publish, restarts, self._cluster, leader, notifications, policy,
            self._lists, KeyRotation(self._peers),
        )  # fmt: skip
        return self.components.add(ApiServer(self._paths, self.api_handler.handle))

    def _add_alerting(
        self, daemons: DaemonClients, reporter: ReportExchange
    ) -> NotificationSender:
        """Add the components that watch the machine's resources and that notify the operator."""
        self.components.add(CapacityMonitor(self._paths))
        sender = NotificationSender(
            self._config, self._paths, self.status, daemons, reporter, self._cpus.hafwd, self._log
        )
        return self.components.add(sender)

    def _add_revisions(
        self,
        policy: PolicyManager,
        policy_checked: Callable[[], None],
        chains: ForeignChainMonitor,
        faults: FaultReporter,
    ) -> RevisionManager:
        """Add the components that keep this node on the cluster's policy and cluster.yaml."""
        config = self._config
        paths = self._paths
        log = self._log
        add = self.components.add
        restart = partial(self.replace, stop_children=True)
        cluster = ClusterFollower(
            config, self._config_file, self._text, paths, self.switch, restart, log
        )
        self._cluster: ClusterFollower = cluster
        peers = self._peers
        store = PolicyStore(paths)
        lists = LiveLists(config, store, policy)
        runner = self._services
        files = add(
            ServiceFiles(
                peers, store, runner.load, faults.source("files"), log, works=runner.works
            )
        )
        revisions = add(
            RevisionManager(
                peers, store, policy, lists, policy_checked, chains.withhold, log, cluster, files
            )
        )
        self._lists: ListSharing = add(
            ListSharing(peers, store, policy, lists, lambda: revisions.started, log)
        )
        if not self._is_gateway:
            add(WitnessFollower(cluster, self._peers.channel))
        add(UndoRestart(config, self._name, cluster, self._restart_to_undo, revisions.now))
        return revisions

    def _restart_to_undo(self) -> None:
        """Restart all daemons without a drain, and log why."""
        message = "all daemons restart to leave an undone revision: no rolling restart has come"
        self._log.warning("restarting", message=message)
        self.replace(stop_children=True)

    def _add_restarts(self, daemons: DaemonClients) -> RestartManager:
        """Add the component that leads rolling restarts, and restarts this node for them."""
        state = StateReader(self._config, self._config_file, self._name, self.status.full_facts)
        machine = Machine(self._paths, self._config_file, is_witness=not self._is_gateway)
        return self.components.add(
            RestartManager(
                self._config, self._paths, self._peers.channel, daemons.raft, state.read,
                lambda variables: self.replace(stop_children=True, environment=variables),
                os.environ, self.components.publish, self._log, machine,
            )
        )  # fmt: skip

    def _add_metrics_and_web(
        self, policy: PolicyManager, revisions: RevisionManager
    ) -> MetricsExporter:
        """Add the components that collect the metrics and that run hafw-webd."""
        config = self._config
        paths = self._paths
        status = self.status
        log = self._log
        add = self.components.add
        metrics = add(MetricsExporter(config, self._name, status.recent_facts, log))
        workers = add(
            WebWorkers(paths, self._cluster_file.running, self._cpus.hafwd, policy.heavy_work)
        )
        operations = WebOperations(config, paths, status, revisions, metrics, workers)
        guard = WebGuard(paths, operations, log, enabled=config.api.enabled)
        add(WebDaemon(config, paths, guard.answer, log))
        add(RevocationSharing(self._peers))
        return metrics

    async def run(self) -> None:
        """Run all components until `stop` is called, then stop them in order.

        A bug (AssertionError) in a component ends the process; the child daemons keep running.
        """
        with ExitStack() as closing:
            for component in self.components:
                closing.callback(component.close)
            async with asyncio.TaskGroup() as group:
                tasks = {
                    component: group.create_task(self.components.run(component))
                    for component in self.components
                    if self._is_gateway or not component.gateway_only
                }
                self.serving.set()
                await self.stop_requested.wait()
                self.components.publish(StopRequested(is_replaced=self.replacement is not None))
                for component, task in tasks.items():
                    if not component.runs_while_stopping:
                        task.cancel()
                if self.stop_children:
                    await self._children.stop_all()
                for task in tasks.values():
                    task.cancel()

    def stop(self, stop_children: bool) -> None:
        """Make `run` return. Without `stop_children` the child daemons keep running."""
        self.stop_children = stop_children
        self.stop_requested.set()

    def replace(
        self, *, stop_children: bool = False, environment: Mapping[str, str] | None = None
    ) -> None:
        """Make `run` return, and have a new hafwd start in this process. A stop goes first."""
        if not self.stop_requested.is_set():
            self.replacement = dict(environment or {})
            self.stop(stop_children)

    def switch_config(self) -> None:
        """Switch to the current cluster.yaml for SIGUSR2, or log why that is not possible."""
        try:
            self.switch.request()
        except ConfigError:  # Its text may quote a secret.
            self._log.error("config_switch_refused", reason="the file is missing or invalid")
        except HafwError as error:
            self._log.error("config_switch_refused", reason=str(error))

    def reload_policy(self, then: Callable[[], None] = lambda: None) -> None:
        """Reload the policy for SIGHUP, and call `then` once it is loaded or refused."""
        self.components.publish(ReloadRequested())
        if self._is_gateway:
            self._loader.reload(then)
        else:
            then()

    def _commands(self) -> dict[str, list[str]]:
        """Return the command lines of the node's main daemons, in the order in which they stop."""
        names = ("leased", "syncd", "raftd") if self._is_gateway else ("leased", "raftd")
        return {name: [*self._parts.children[name], *self._arguments] for name in names}

    def _policy_manager(self) -> PolicyManager:
        """Build the node's policy manager. That of a witness never asks the kernel."""
        running = self._cluster_file.running
        return PolicyManager(
            self._paths,
            configured=self._config_file.parent / self._config.policy,
            config_file=self._config_file,
            command=[*self._parts.policy, "--node", self._name, "--config", str(running)],
            cpus=self._cpus.all,  # The worker binds itself to the policy CPU before it loads.
            in_kernel=self._parts.policy_in_kernel if self._is_gateway else lambda: True,
            cluster=self._config,
            running_file=running,
            is_edited=self._cluster_file.is_edited,
        )

    def _device_setup(self, *, unsafe_gate: bool) -> DeviceSetup:
        """Build the object that checks the node's devices and runs the set-up worker."""

        def check(config: ClusterConfig) -> Faults:
            """Return the faults of the node's devices under a configuration."""
            return self._parts.check_node(config, self._name, unsafe_gate)

        command = [*self._parts.setup, *self._arguments]
        command += ["--gate-always-pass"] if unsafe_gate else []
        config = self._config
        return DeviceSetup(
            partial(check, config), command, self._cpus.all, self._log, config, check
        )

    def _config_switch(
        self, setup: DeviceSetup, policy: PolicyManager, daemons: DaemonClients
    ) -> ConfigSwitch:
        """Build the component that brings a running node to this hafwd's cluster.yaml."""
        services = SwitchServices(
            configure_leased=partial(configure_leased, self._paths, timeout_s=LEASED_S_MAX),
            wake_syncd=daemons.client.tell_config_offered,
            end_flows=delete_group,
            missing_features=self._parts.missing_features,
            read_devices=read_devices,
            replace_hafwd=self.replace,
        )
        return ConfigSwitch(
            self._config, self._config_file, self._paths, setup, policy, self._children,
            services, self.components.publish, self._log,
        )  # fmt: skip

    def _set_forwarding(self, forwards: bool) -> list[str]:
        """Switch forwarding on or off; return the sysctls that had to be changed."""
        return self._parts.set_forwarding(forwards, devices_used(self._config, self._name))


class KernelSubscription(Component):
    """The component that publishes the kernel's netlink notifications as events."""

    def __init__(self, publish: Publish, *, with_nftables: bool = True) -> None:
        self._events = KernelEvents(
            OWN_TABLES,
            on_settings=lambda: publish(SysctlsChanged()),
            on_devices=lambda: publish(InterfacesChanged()),
            on_tables=lambda author: publish(OwnTablesChanged(author)),
            on_others=lambda: publish(ForeignRulesChanged()),
            with_nftables=with_nftables,
        )

    def close(self) -> None:
        """Close the netlink sockets."""
        self._events.close()
