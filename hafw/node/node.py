"""hafwd's list of components, and how they are started and stopped. Shell.

`hafw.runtime.component` describes the pattern. Each feature adds its own components in its
`add_to`, which `Node._add_components` or `hafw.node.gateway_features` calls.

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

from hafw.base.errors import ConfigError, HafwError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import Instance
from hafw.base.process.notifier import Notifier
from hafw.config.cpus import CpuPlan
from hafw.config.load import read_cluster_text
from hafw.config.model import ClusterConfig
from hafw.features import capacity
from hafw.features.drills import components as drills
from hafw.features.drills.components import DrillScheduler
from hafw.features.lists.list_sharing import ListSharing
from hafw.features.lists.live_lists import LiveLists
from hafw.features.maintenance import MaintenanceMonitor
from hafw.features.membership import components as membership
from hafw.features.membership.key_rotation import KeyRotation
from hafw.features.metrics import components as metrics
from hafw.features.metrics.components import MetricsExporter
from hafw.features.network.attraction import AttractionMonitor
from hafw.features.network.cut_off import CutOffMonitor
from hafw.features.network.devices import DeviceReconciler, DeviceSetup, Faults, devices_used
from hafw.features.network.foreign_chains import ForeignChainMonitor
from hafw.features.network.forwarding import ForwardingSwitch
from hafw.features.network.scheduling import LeaseLoopScheduling
from hafw.features.notifications import components as notifications
from hafw.features.ruleset.manager import PolicyManager
from hafw.features.ruleset.reconciler import PolicyReconciler
from hafw.features.services.runner import ServiceRunner
from hafw.features.tunnels.endpoints import EndpointTable
from hafw.features.uplinks.line_state import LineState
from hafw.features.vpn.handshakes import HandshakeLog
from hafw.kernel.device_list import read_devices
from hafw.kernel.nft.tables import OWN_TABLES
from hafw.ledger.files import PolicyStore
from hafw.node.api_handler import ApiHandler
from hafw.node.api_server import ApiServer
from hafw.node.dependencies import HafwdDependencies
from hafw.node.hosts.editor import HostsEditor
from hafw.node.hosts.requests import HostRequests
from hafw.node.hosts.vpn import VpnRequests
from hafw.node.log_copier import LogCopier
from hafw.node.own_status import StatusCollector
from hafw.node.poller import DaemonPoller
from hafw.node.readiness import Readiness
from hafw.node.restart.machine import Machine
from hafw.node.restart.manager import RestartManager
from hafw.node.restart.state import StateReader
from hafw.node.run_directory import RunDirectory
from hafw.node.service_status import ServiceStatus
from hafw.node.serving import ServingMonitor
from hafw.node.web.component import WebDaemon
from hafw.node.web.guard import WebGuard
from hafw.node.web.requests import WebOperations
from hafw.node.web.token_sharing import TokenSharing
from hafw.node.web.workers import WebWorkers
from hafw.revisions.cluster_file import ClusterFile
from hafw.revisions.cluster_follower import ClusterFollower
from hafw.revisions.leader import RevisionLeader
from hafw.revisions.manager import RevisionManager
from hafw.revisions.operations import RevisionOperations
from hafw.revisions.service_files import ServiceFiles
from hafw.revisions.switch import LEASED_S_MAX, ConfigSwitch, SwitchServices
from hafw.revisions.undo_restart import UndoRestart
from hafw.revisions.witness import WitnessFollower
from hafw.runtime.children import Children
from hafw.runtime.clients.configure import configure_leased
from hafw.runtime.clients.daemons import DaemonClients
from hafw.runtime.component import (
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
from hafw.runtime.context import NodeContext
from hafw.runtime.faults import FaultReporter
from hafw.runtime.kernel_events import KernelEvents
from hafw.runtime.peers import GatewayPeers
from hafw.runtime.repair_log import RepairLog
from hafw.status.reporter import ReportExchange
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
        name = self._name
        paths = self._paths
        log = self._log
        policy = self._policy_manager()
        self.components.add(policy.warm_worker)
        setup = self._device_setup(unsafe_gate=unsafe_gate)
        weights = WeightTracker(config, paths.weights, paths.peers_alike)
        node = self._add_runtime(setup, policy, unsafe_gate=unsafe_gate)

        dead_ends = partial(self._parts.dead_ends, config, name)
        chains = ForeignChainMonitor(config, name, node.faults.source("blocked"), dead_ends, log)
        node.add(chains)
        reporter = node.add(ReportExchange(config, self._config_file, name, node.daemons.raft))
        node.add(ServingMonitor(config, paths, policy, reporter, node.leased))
        node.add(CutOffMonitor(config, name, lambda: reporter.host.underlay))
        node.add(MaintenanceMonitor(node.daemons))
        relay = membership.add_to(node)
        policy_checked = partial(node.publish, PolicyChecked())
        revisions = self._add_revisions(policy, policy_checked, chains, node.faults)
        endpoints = EndpointTable()
        self._lines: Callable[[], Mapping[str, LineState]] = dict
        if self._is_gateway:
            from hafw.node import gateway_features

            endpoints, self._lines = gateway_features.add_to(
                node, self.switch, policy, revisions, self._services, reporter
            )
        faults = node.faults.source("attraction")
        attraction = node.add(
            AttractionMonitor(config, self.components.observations, reporter.peer_reports, faults)
        )
        self._add_start_order(node, setup, policy, revisions)
        scheduler = drills.add_to(node, reporter.peer_reports)

        self.status = StatusCollector(
            config, paths, self.components, node.children, node.daemons, revisions, reporter,
            scheduler, weights, attraction,
        )  # fmt: skip
        poller = DaemonPoller(
            config, name, self.status, node.daemons, node.children, policy, revisions, relay,
            reporter, scheduler, weights, endpoints, node.publish, log,
        )  # fmt: skip
        node.add(poller)
        api = self._add_api(node, policy, revisions, reporter, scheduler)
        if own is not None:
            directory = RunDirectory(
                config, self._config_file, paths, own, node.children, api, self._loader,
                node.repairs, log,
            )  # fmt: skip
            node.add(directory)
        node.add(LogCopier(paths, node.children.names))
        node.add(ServiceStatus(notifier, self.status.summary))
        node.add(node.repairs)

    def _add_runtime(
        self, setup: DeviceSetup, policy: PolicyManager, *, unsafe_gate: bool
    ) -> NodeContext:
        """Add the components that every feature builds on, and return the features' context."""
        config = self._config
        paths = self._paths
        add = self.components.add
        publish = self.components.publish
        repairs = RepairLog()
        self._children = add(
            Children(config, paths, self._cpus, self._commands(), self._log, reaps_adopted=True)
        )
        daemons = add(DaemonClients(config, paths))
        self.switch: ConfigSwitch = add(self._config_switch(setup, policy, daemons))
        add(KernelSubscription(publish, with_nftables=self._is_gateway))
        watch_devices = partial(self._parts.watch_node, config, self._name)
        add(DeviceReconciler(setup, watch_devices, repairs, publish, unsafe_gate=unsafe_gate))
        faults = add(
            FaultReporter(config, self._name, daemons.client, self.switch.may_load.is_set)
        )
        return NodeContext(
            config, paths, self._cpus, self._arguments, self._log, self.components,
            self._children, daemons, faults, self._peers, repairs,
        )  # fmt: skip

    def _add_start_order(
        self,
        node: NodeContext,
        setup: DeviceSetup,
        policy: PolicyManager,
        revisions: RevisionManager,
    ) -> None:
        """Add the components that load the policy, then forward, then start hafw-leased."""
        config = node.config
        log = node.log
        forwarding = node.add(ForwardingSwitch(self._set_forwarding, node.repairs, log))
        self._loader: PolicyReconciler = PolicyReconciler(
            policy, forwarding, node.repairs, partial(node.publish, PolicyChecked()), log,
            repair_tables=config.repair_policy, reload_by=revisions.reload,
            may_load=self.switch.may_load,
        )  # fmt: skip
        node.add(self._loader)
        node.add(
            Readiness(config, node.name, setup, policy, revisions, forwarding, node.children, log)
        )
        node.add(LeaseLoopScheduling(node.cpus.lease, node.repairs, log))

    def _add_api(
        self,
        node: NodeContext,
        policy: PolicyManager,
        revisions: RevisionManager,
        reporter: ReportExchange,
        scheduler: DrillScheduler,
    ) -> ApiServer:
        """Add the components that carry out the requests of hafwctl and of HTTP clients."""
        restarts = self._add_restarts(node.daemons)
        fetch_list = self._lists.refresher.fetch_expected
        operations = RevisionOperations(revisions, node.peers, policy, fetch_list)
        leader = RevisionLeader(
            revisions, node.peers, operations, self._cluster, restarts, node.log
        )
        node.add(leader)
        editor = HostsEditor(node.paths, leader)
        hosts = HostRequests(node.peers, editor, revisions.lists)
        handshakes = node.add(HandshakeLog(node.peers))
        vpn = VpnRequests(node.peers, self._config_file, editor, handshakes, self._lines)
        exporter = metrics.add_to(node, self.status.recent_facts)
        self._add_web(policy, revisions, exporter)
        capacity.add_to(node)
        sender = notifications.add_to(node, self.status.recent_facts, reporter)
        self.api_handler = ApiHandler(
            node.config, node.name, self.status, node.daemons, revisions, scheduler, exporter,
            node.publish, restarts, self._cluster, leader, sender, self._lists,
            KeyRotation(node.peers), hosts, vpn,
        )  # fmt: skip
        return node.add(ApiServer(node.paths, self.api_handler.handle))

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

    def _add_web(
        self, policy: PolicyManager, revisions: RevisionManager, exporter: MetricsExporter
    ) -> None:
        """Add the components that run hafw-webd and carry out its requests."""
        config = self._config
        paths = self._paths
        status = self.status
        log = self._log
        add = self.components.add
        workers = add(
            WebWorkers(paths, self._cluster_file.running, self._cpus.hafwd, policy.heavy_work)
        )
        operations = WebOperations(config, paths, status, revisions, exporter, workers)
        guard = WebGuard(paths, operations, log, enabled=config.api.enabled)
        add(WebDaemon(config, paths, guard.answer, log))
        add(TokenSharing(self._peers))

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
