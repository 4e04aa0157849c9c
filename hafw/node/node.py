"""A node while hafwd runs: keep devices, policy and children as they should be; answer for them.

Order of things, because each step makes the next one safe::

    devices with the gate attached   (worker: hafw.node.machine.setup) ─┐
    the policy in force              (worker: hafw.policy.worker)       ├→ forwarding → hafw-leased
                                      gateways only                    ─┘
    devices with the gate attached → hafw-syncd
    hafw-leased answers, or `RAFT_WAIT_S` → hafw-raftd, which nothing waits for

If a policy cannot be loaded, one that the kernel already has is kept, with an alarm; without any,
forwarding is off and leased is not started (fail closed), while the API answers with the reason
and loading is tried again. Traffic needs no hafwd: children and kernel state outlive it, and a
new hafwd takes them over as they are, which is why nothing is decided about a running child
before devices and policy were looked at.

Once a second the daemons are asked (`hafw.node.rounds`). A status request asks afresh.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import assert_never

import structlog

from hafw.config.cpus import CpuPlan
from hafw.config.model import ClusterConfig
from hafw.instance import Instance, running_pid
from hafw.kernel.events import KernelEvents
from hafw.kernel.nft_tables import OWN_TABLES
from hafw.messages import LeasedStatus
from hafw.metrics.keeper import MetricsKeeper
from hafw.node.accounting import AccountingKeeper
from hafw.node.answers import Answers
from hafw.node.classifiers import ClassifierKeeper
from hafw.node.generations.keeper import GenerationKeeper
from hafw.node.keepers.policy import PolicyKeeper
from hafw.node.keepers.policy_care import PolicyCare
from hafw.node.keepers.programs import Parts
from hafw.node.keepers.raft_relay import RaftRelay
from hafw.node.lasting_logs import LastingLogs, keep_logs
from hafw.node.local.beat import BEAT_S, beat
from hafw.node.local.client import LocalClient
from hafw.node.local.raft import RaftClient
from hafw.node.local.server import ApiServer
from hafw.node.machine.blocked import OtherChains
from hafw.node.machine.devices import DeviceKeeper, devices_used
from hafw.node.machine.forwarding import ForwardingKeeper
from hafw.node.machine.group_devices import GroupDevices
from hafw.node.machine.mended import Mended
from hafw.node.machine.punctual import keep_punctual
from hafw.node.machine.strict_routers import answer_questions, strict_ports
from hafw.node.machine.tunnels import Tunnels
from hafw.node.machine.uplinks import Uplinks
from hafw.node.processes import Processes
from hafw.node.reporter import Reporter
from hafw.node.role_keeper import RoleKeeper
from hafw.node.rounds import Rounds
from hafw.node.run_folder import keep_run_folder
from hafw.node.status.weights import WeightKeeper
from hafw.node.supervisor import (
    ChildAnswered,
    ChildExited,
    ChildReport,
    ChildStarted,
    Event,
    SetWanted,
    SignalChild,
    StartChild,
    StartFailed,
    StopAll,
    Supervisor,
)
from hafw.paths import NodePaths
from hafw.report.keeper import DrillKeeper

LOOK_S_MAX = 60.0
"""Between two whole looks at devices that neither an event nor a sign asked for."""
SETUP_RETRY_S = 2.0
DEVICES_REST_S = 0.2
"""Between two looks at devices, however often the kernel tells of changes."""


class Node:
    """Made inside the running loop that it belongs to."""

    def __init__(
        self,
        config: ClusterConfig,
        config_file: Path,
        name: str,
        paths: NodePaths,
        parts: Parts,
        cpus: CpuPlan,
        log: structlog.stdlib.BoundLogger,
        *,
        unsafe_gate: bool,
        own: Instance,
    ) -> None:
        self.config, self.name, self.paths, self._parts = config, name, paths, parts
        self._log = log
        self._unsafe_gate = unsafe_gate
        self.leased: LeasedStatus | None = None
        self._own, self._config_file = own, config_file
        self._lease_cpu = cpus.lease
        self.is_gateway = config.nodes[name].role == "gateway"
        self._own_arguments = ("--node", name, "--config", str(config_file))
        self.client, self.raft = LocalClient(paths, keeps=True), RaftClient(paths)
        self.relay = RaftRelay(config, name, self.client, self.raft, log)
        self.reporter = Reporter(config, config_file, name, self.raft)
        self.weights = WeightKeeper(config, paths.weights)
        self.answers, self.rounds = Answers(self), Rounds(self)
        self.metrics = MetricsKeeper(config, name, self.answers.recent_facts, log)

        names = ("leased", "syncd", "raftd") if self.is_gateway else ("leased", "raftd")
        self._supervisor = Supervisor(names)
        self._events: asyncio.Queue[Event] = asyncio.Queue()
        self._processes = Processes(
            paths,
            {name: self._command(parts.children[name]) for name in names},
            cpus,
            on_exit=lambda child, how: self._events.put_nowait(ChildExited(child, how)),
            cluster=config,
        )
        self.policy = PolicyKeeper(
            paths,
            configured=config_file.parent / config.policy,
            config_file=config_file,
            command=self._command(parts.policy),
            cpus=cpus.all,  # It binds itself to the policy CPU before it speaks to nftables.
            in_kernel=parts.policy_in_kernel if self.is_gateway else lambda: True,
            cluster=config,
        )
        self.devices = DeviceKeeper(
            lambda: parts.check_node(config, name, unsafe_gate),
            [*self._command(parts.setup), *(["--gate-always-pass"] if unsafe_gate else [])],
            cpus.all,
            log,
            config,
        )
        self._make_keepers(cpus)

    def _make_keepers(self, cpus: CpuPlan) -> None:
        config, name, paths, parts, log = (
            self.config,
            self.name,
            self.paths,
            self._parts,
            self._log,
        )
        self._mended = Mended()
        self.forwarding = ForwardingKeeper(
            lambda on: parts.set_forwarding(on, devices_used(config, name)), self._mended, log
        )
        self.policy_care = PolicyCare(self.policy, self.forwarding, self._mended, self.decide, log)
        self._devices_changed = asyncio.Event()
        self._devices_decided = False
        self.group_devices = GroupDevices(config, name, paths, log)
        self.others_chains = OtherChains(
            config, name, self.client, lambda: parts.dead_ends(config, name), log
        )
        self.generations = GenerationKeeper(
            config, paths, self.policy, self.decide, self.others_chains.hold, log
        )
        self.policy_care.reload_by = self.generations.reload
        self.policy_care.repairs = config.repair_policy
        self.uplinks = Uplinks(config.nodes[name], lambda: self.leased, self._mended, log)
        self.tunnels = Tunnels(config, name, paths, log)
        self.classifiers = ClassifierKeeper(config, paths, cpus, self.policy.classifiers, log)
        self.drills = DrillKeeper(config, paths, cpus.hafwd, self._own_arguments, log)
        self.roles = RoleKeeper(config, paths, cpus, self._own_arguments, log)
        self.accounting = AccountingKeeper(config, paths, cpus, self._own_arguments, log)
        self._decided: object = None
        self._foreign_logged: tuple[str, ...] = ()
        self.serving, self.to_stop = asyncio.Event(), asyncio.Event()
        self.stop_children = True
        self._gone = asyncio.Event()

    # ---- life ------------------------------------------------------------------------------

    def stop(self, stop_children: bool) -> None:
        self.stop_children = stop_children
        self.to_stop.set()

    def reload_policy(self, then: Callable[[], None]) -> None:
        """Load the configured policy file again (SIGHUP); `then` it was loaded or refused."""
        if self.is_gateway:
            self.policy_care.reload(then)
        else:
            then()

    async def run(self) -> None:
        """Until `stop`. A bug (AssertionError) ends the process; the children go on."""
        for name in self._child_names:
            if running_pid(self.paths, name) is not None:
                self._events.put_nowait(SetWanted(name, wanted=True))  # It is adopted as it is.
        self.api = ApiServer(self.paths, self.answers.answer)
        kernel = KernelEvents(
            OWN_TABLES,
            on_settings=self._settings_changed,
            on_devices=self._look_at_devices,
            on_tables=self._tables_changed,
            on_others=self.others_chains.changed,
        )
        try:
            async with asyncio.TaskGroup() as group:
                supervising = group.create_task(self._supervise())
                tasks = [group.create_task(self._keep_devices())]
                tasks.append(group.create_task(self.rounds.run()))
                tasks.append(group.create_task(self.metrics.run()))
                tasks.append(group.create_task(self.others_chains.run()))
                keeping = keep_run_folder(self, self._own, self._config_file)
                tasks.append(group.create_task(keeping))
                logs = LastingLogs(self.paths, [*self._child_names, "classd", "roled", "acctd"])
                logging = group.create_task(keep_logs(logs))
                serving = group.create_task(self.api.serve())
                if self.is_gateway:
                    tasks.append(group.create_task(self.policy_care.run()))
                    tasks.append(group.create_task(self.generations.run()))
                    if strict := strict_ports(self.config, self.name):
                        tasks.append(group.create_task(answer_questions(strict)))
                    tasks.append(group.create_task(self.group_devices.run()))
                    tasks.append(group.create_task(self.tunnels.run()))
                    tasks.append(group.create_task(self.uplinks.run()))
                    tasks.append(group.create_task(self.drills.run()))
                    tasks.append(group.create_task(self.classifiers.run()))
                    tasks.append(group.create_task(self.roles.run()))
                    tasks.append(group.create_task(self.accounting.run()))
                self.serving.set()
                await self.to_stop.wait()
                for task in tasks:
                    task.cancel()
                if self.stop_children:
                    self._events.put_nowait(StopAll())
                    await self._gone.wait()
                    await asyncio.gather(
                        self.classifiers.stop(), self.roles.stop(), self.accounting.stop()
                    )
                supervising.cancel()
                serving.cancel()
                logging.cancel()
                await asyncio.to_thread(logs.carry)  # Their last words.
        finally:
            kernel.close()
            self._processes.close()
            self.classifiers.close()
            self.roles.close()
            self.accounting.close()
            self.api.close()
            self.client.close()
            self.paths.hafwd_socket.unlink(missing_ok=True)

    @property
    def _child_names(self) -> list[str]:
        return [report.name for report in self._supervisor.reports(now=time.monotonic())]

    def _command(self, program: Sequence[str]) -> list[str]:
        return [*program, *self._own_arguments]

    # ---- children --------------------------------------------------------------------------

    async def _supervise(self) -> None:
        while True:
            now = time.monotonic()
            deadline = self._supervisor.deadline()
            event: Event | None = None
            try:
                async with asyncio.timeout(None if deadline is None else max(0.0, deadline - now)):
                    event = await self._events.get()
            except TimeoutError:
                pass
            now = time.monotonic()
            if event is None:
                effects = self._supervisor.tick(now=now)
            else:
                self._log_event(event)
                effects = self._supervisor.handle(event, now=now)
            for effect in effects:
                match effect:
                    case StartChild(name):
                        self._events.put_nowait(self._processes.start(name))
                    case SignalChild(name, pid, kill):
                        self._log.info("child_signalled", child=name, pid=pid, kill=kill)
                        self._processes.signal(name, kill=kill)
                    case _:
                        assert_never(effect)
            if self._supervisor.finished:
                self._gone.set()

    def _log_event(self, event: Event) -> None:
        match event:
            case ChildStarted(name, pid, adopted):
                self._log.info("child_started", child=name, pid=pid, adopted=adopted)
            case StartFailed(name, reason):
                self._log.error("child_start_failed", child=name, reason=reason)
            case ChildExited(name, how):
                self._log.warning("child_exited", child=name, how=how)
            case StopAll():
                self._log.info("stopping")
            case ChildAnswered() | SetWanted():
                pass
            case _:
                assert_never(event)

    def said_removed(self, what: str) -> None:
        text = f"somebody removed {what} in {self.paths.run}: made anew; is it in tmpfiles.d?"
        self._say_mended(what, text)

    def keep_punctual(self, leased: LeasedStatus) -> None:
        if changed := keep_punctual(leased, self._lease_cpu):
            text = "somebody changed how the lease loop is scheduled, and it was put right"
            self._say_mended("lease loop", f"{text}: {', '.join(changed)}; tuned or tuna?")

    def _say_mended(self, what: str, text: str) -> None:
        if times := self._mended.add(what, text, now=time.monotonic()):
            self._log.error("mended", what=what, text=text, times=times)

    def tell(self, event: Event) -> None:
        """The supervisor of the children."""
        self._decided = None
        self._events.put_nowait(event)

    def answered(self, child: str) -> None:
        self._supervisor.answered(child, now=time.monotonic())

    @property
    def wants_syncd(self) -> bool:
        return self.is_gateway and self.config.sync.enabled

    def decide(self) -> None:
        """Which children should run, and whether this node may forward."""
        self.classifiers.policy_changed()
        if not (self._devices_decided and (self.policy.decided or not self.is_gateway)):
            return
        if self._decided != self._grounds() or self.forwarding.error:
            self._decide()
            self._decided = self._grounds()

    def _grounds(self) -> object:
        """All that a decision rests on. Of changes to forwarding the kernel tells."""
        policy, devices = self.policy, self.devices
        return (
            policy.foreign, policy.in_force, devices.prepared, devices.error,
            self.forwarding.on, self.forwarding.error, self.generations.started,
        )  # fmt: skip

    def _decide(self) -> None:
        if self.policy.foreign != self._foreign_logged:
            self._foreign_logged = self.policy.foreign
            self._log.warning(
                "foreign_chains_found",
                chains=list(self.policy.foreign),
                may_drop=list(self.policy.foreign_drops),
            )
        reason = ""
        if not self.devices.prepared:
            reason = f"the node's devices are not ready: {self.devices.error}"
        self._want("syncd", not reason, reason)
        if self.is_gateway:
            self.forwarding.keep(self.policy.in_force)
            if not self.policy.in_force:
                reason = "no policy is in force, and without one this node must not forward"
            elif self.forwarding.error:
                reason = f"forwarding cannot be switched on: {self.forwarding.error}"
            elif not (reason or self.generations.started):
                return  # The others may have a newer policy. A leased that runs goes on.
        self._want("leased", not reason, reason)

    def _settings_changed(self) -> None:
        if self.is_gateway and self.policy.decided:
            self.forwarding.keep(self.policy.in_force)
        self._devices_changed.set()

    def _want(self, name: str, wanted: bool, reason: str) -> None:
        if name == "syncd":
            if not self.is_gateway:
                return
            if not self.config.sync.enabled:
                wanted, reason = False, "sync.enabled is false"
        self._events.put_nowait(SetWanted(name, wanted, "" if wanted else reason))

    # ---- devices ---------------------------------------------------------------------------

    def _look_at_devices(self) -> None:
        self._devices_changed.set()
        self.group_devices.changed()
        self.uplinks.changed()

    def _tables_changed(self, who: str) -> None:
        self.policy_care.tables_changed(who)
        self.uplinks.changed()

    async def _keep_devices(self) -> None:
        while True:
            begun = time.monotonic()
            changed = await asyncio.to_thread(self._parts.watch_node, self.config, self.name)
            repaired = await self.devices.look()
            if repaired:
                self._mended.add("devices", f"repaired: {repaired}", now=time.monotonic())
            self._devices_decided, self._decided = True, None
            self.generations.devices_ready.set()
            self.decide()
            if self.devices.error:
                await asyncio.sleep(SETUP_RETRY_S)
                continue
            # Containers come and go: the looks take a sixth of the time at most.
            took_s = time.monotonic() - begun
            rest_s = min(max(DEVICES_REST_S, 5 * took_s), BEAT_S)
            await asyncio.sleep(rest_s)
            async with asyncio.TaskGroup() as group:
                glancing = group.create_task(self._glance(changed, begun + LOOK_S_MAX))
                await self._devices_changed.wait()
                glancing.cancel()
            self._devices_changed.clear()

    async def _glance(self, changed: Callable[[], bool], until: float) -> None:
        await beat()
        while time.monotonic() < until and not changed():
            await beat()
        self._devices_changed.set()

    # ---- for status ------------------------------------------------------------------------

    def reports(self) -> dict[str, ChildReport]:
        return {r.name: r for r in self._supervisor.reports(now=time.monotonic())}

    def alarms(self) -> list[str]:
        now = time.monotonic()
        alarms = self._supervisor.alarms(now=now)
        if self._unsafe_gate:
            alarms.append("UNSAFE: started with HAFW_UNSAFE_GATE_ALWAYS_PASS: no exclusivity")
        if self.devices.error:
            alarms.append(f"the node's devices cannot be set up: {self.devices.error}")
        alarms += self.others_chains.alarms(self.leased) + self.uplinks.alarms
        alarms += [*self.devices.others, *self.group_devices.alarms(), *self.relay.alarms()]
        alarms += self.generations.alarms() + self.tunnels.alarms
        if self.policy.drift:
            alarms.append(f"policy: {self.policy.drift}")
        if self.policy.foreign_drops:
            chains = "; ".join(self.policy.foreign_drops)
            alarms.append(f"other nftables chains may drop what the policy accepts: {chains}")
        if self.forwarding.error:
            alarms.append(f"forwarding cannot be set: {self.forwarding.error}")
        alarms += self.roles.alarms() + self.metrics.alarms() + self.accounting.alarms()
        return alarms + self.classifiers.alarms() + self._mended.alarms(now=now)

    def in_a_line(self) -> str:
        """For `systemctl status`."""
        names = {group.index: name for name, group in self.config.groups.items()}
        groups = self.leased.groups if self.leased is not None else []
        active = [names.get(group.group, str(group.group)) for group in groups if group.active]
        role = f"ACTIVE for {', '.join(active)}" if active else "BACKUP"
        if not self.is_gateway:
            role = "witness"
        elif self.leased is None:
            role = "does not forward yet" if self.reports()["leased"].pid is None else "starts"
        alarms = len(self.alarms())
        return f"{role}; look at hafwctl status ({alarms} alarms)" if alarms else role

    def notes(self) -> list[str]:
        chains = [f"nftables chain of others: {text}" for text in self.policy.foreign]
        return chains + self.roles.notes() + self.metrics.notes() + self.accounting.notes()

    def counters(self) -> dict[str, int]:
        return {
            "conntrack_peak": self.reporter.conntrack_peak,
            "reports_refused": self.reporter.refused,
            "devices_repaired": self.devices.repairs,
            "devices_set_up": self.devices.setups,
            "forwarding_repaired": self.forwarding.repairs,
            "policy_loaded": self.policy.loads,
            "policy_refused": self.policy.failures,
            "policy_vanished": self.policy.vanished,
            "policy_connections_refused": self.generations.channel.refused,
            "moves_made": self.relay.moved,
            "moves_refused": self.relay.refused,
            **self.classifiers.counters(),
            **self.accounting.counters(),
        }
