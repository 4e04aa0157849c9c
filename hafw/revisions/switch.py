"""Bring a running node from one cluster.yaml to another (ADR 0003). Shell.

hafwd replaces itself and reads the new file. The new hafwd finds a record of the configuration
that was last in force, and takes these steps::

    1. set up the VLANs, remove the group interfaces that go, and add new VIPs to those that stay
    2. load the policy
    3. create the new group interfaces
    4. hafw-syncd, then hafw-leased, take the configuration
    5. remove the VIPs that go
    6. hafw-roled and hafw-raftd take the configuration, and hafw-probed starts again

So no group interface is up that the loaded policy does not know, and NAT names no missing VIP.
hafw-leased must not miss an interface that it watches, so it comes first if step 1 removes one,
or if an earlier switch did not finish. It also comes first if the checks or `own_mac` change, so
that the peers know of the new file before a fault begins or ends because of it.
Every step can be repeated, and the record changes last: after a kill, the next hafwd starts over.

If the difference needs a restart, the daemons get nothing, and a warning says so.
"""

from __future__ import annotations

import asyncio
import pwd
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from ipaddress import ip_interface
from pathlib import Path
from typing import NamedTuple

import structlog

from cluster.gate.device_plan import is_own_device
from cluster.health.needs import ForwardingRequirements
from cluster.health.watch import competing_routes
from hafw.base.conditions import Condition, hafwd
from hafw.base.errors import KernelError, RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.config.attraction import created_interfaces
from hafw.config.changes import (
    Effect,
    compare_configs,
    overall_effect,
    raft_settings,
    restarts_syncd,
)
from hafw.config.cpus import plan_cpus, usable_cpus
from hafw.config.fields import Address
from hafw.config.load import parse_cluster
from hafw.config.model import ClusterConfig
from hafw.config.on_role_file import write_access_problem
from hafw.config.providers import line_interface
from hafw.config.running import (
    RECORDED,
    offer_config,
    record_config,
    recorded_config,
    withdraw_offer,
)
from hafw.config.vlan_entries import vlan_interfaces
from hafw.features.network.devices import DeviceSetup
from hafw.features.network.interfaces import require_free_names, system_interface_conditions
from hafw.features.network.shaping import new_shaping_problems
from hafw.features.network.vlans import new_vlan_problems
from hafw.features.providers.programs import missing_programs
from hafw.features.ruleset.manager import PolicyManager
from hafw.kernel.device_list import DeviceState
from hafw.kernel.features import missing_for_vlans
from hafw.ledger.cluster_text import starting_text, waiting_revision
from hafw.runtime.children import Children
from hafw.runtime.clients.configure import Configured
from hafw.runtime.component import TICK_S, Component, ConfigTaken, DevicesChecked, Publish

POLL_S = 0.01
LEASED_S_MAX = 5.0
"""The time limit of one attempt to give hafw-leased the configuration."""
START_S_MAX = 10.0
"""How long a restarted daemon is waited for. The supervisor reports one that does not start."""
OVERDUE_S = 30.0
_MARKER = "switching"
"""A file in the run directory that exists from the first step of a switch to the last."""


class SwitchServices(NamedTuple):
    """The functions by which a switch reaches the kernel, the daemons and its own process."""

    configure_leased: Callable[[ClusterConfig], Configured]
    """Blocks until hafw-leased has answered."""
    wake_syncd: Callable[[], object]
    """Tells hafw-syncd that there is an offer."""
    end_flows: Callable[[int], None]
    """Deletes the conntrack entries of the group with this index. It blocks."""
    missing_features: Callable[[ClusterConfig, str], list[str]]
    read_devices: Callable[[], list[DeviceState]]
    replace_hafwd: Callable[[], None]


def present_vips(devices: Iterable[DeviceState]) -> dict[str, list[Address]]:
    """Return the VIPs that each group interface has now, by the interface's name. Pure."""
    return {
        device.name: [
            assigned.ip
            for assigned in (ip_interface(address.text) for address in device.addresses)
            if assigned.network.num_addresses == 1
        ]
        for device in devices
        if is_own_device(device)
    }


def with_present_vips(
    config: ClusterConfig, node: str, present: Mapping[str, list[Address]], *, new_interfaces: bool
) -> ClusterConfig:
    """Return a configuration in which the group interfaces that stay keep their VIPs too. Pure.

    Without `new_interfaces`, the interfaces that do not exist yet are left out. The result is not
    valid, and is only good for setting up devices.
    """
    interfaces = created_interfaces(config, node)
    kept = {
        (interface.group, interface.segment): present[interface.name]
        for interface in interfaces
        if interface.name in present and not interface.provider
    }
    groups = {}
    for name, group in config.groups.items():
        vips = {
            segment: list(dict.fromkeys((*vips, *kept.get((name, segment), ()))))
            for segment, vips in group.vips.items()
            if new_interfaces or (name, segment) in kept
        }
        groups[name] = group.model_copy(update={"vips": vips})
    providers = {
        name: provider
        for name, provider in config.providers.items()
        if new_interfaces or line_interface(name) in present
    }
    return config.model_copy(update={"groups": groups, "providers": providers})


def new_interface_problems(
    old: ClusterConfig, new: ClusterConfig, node: str, devices: list[DeviceState]
) -> list[str]:
    """Return the faults of the system's interfaces that only `new` would bring about. Pure."""
    known = system_interface_conditions(old, node, devices)
    for name, port in new.nodes[node].segments.items():
        if not port.addresses:  # hafwd sets the port of a provider up.
            known.append(hafwd.INTERFACE_DOWN(segment=name, link="", interface=port.device))
    found = [
        str(fault)
        for fault in system_interface_conditions(new, node, devices)
        if fault not in known and fault.fields["segment"] not in new.optional_segments
    ]
    found += new_vlan_problems(old, new, node, devices)
    try:
        require_free_names(node, created_interfaces(new, node), devices)
    except StateError as error:
        found.append(str(error))
    return found


def new_kernel_problems(old: ClusterConfig, new: ClusterConfig, node: str) -> list[str]:
    """Return what the kernel lacks for the VLANs that only `new` has."""
    added = vlan_interfaces(new, node).keys() - vlan_interfaces(old, node).keys()
    return missing_for_vlans() if added else []


def new_route_problems(old: ClusterConfig, new: ClusterConfig, node: str) -> list[str]:
    """Return the routes that compete with a segment's only under `new`. Raises KernelError."""
    before = ForwardingRequirements.from_config(old, node)
    after = ForwardingRequirements.from_config(new, node)
    if before == after:
        return []
    known = competing_routes(before)
    former_lines = set(map(line_interface, old.providers.keys() - new.providers.keys()))
    found = []
    for fault in competing_routes(after):
        other = fault.fields["other_interface"]
        if fault in known or other in former_lines:  # A line's routes are removed with it.
            continue
        if other in before.segments.values():
            # Deleting the route on all gateways would stop the segment until the apply is done.
            found.append(
                f"{fault.text}: change only one gateway, a BACKUP, at a time, "
                f"and remove the addresses from its {other} first"
            )
        else:
            found.append(str(fault))
    return found


def new_program_problems(old: ClusterConfig, new: ClusterConfig, node: str) -> list[str]:
    """Return the packages that this machine lacks for the providers' lines only under `new`."""
    known = set()
    for provider in old.providers_of(node).values():
        known.update(missing_programs(provider))
    found = []
    for name, provider in new.providers_of(node).items():
        if packages := [package for package in missing_programs(provider) if package not in known]:
            found.append(f"provider {name} needs programs: apt-get install {' '.join(packages)}")
    return found


def _users(config: ClusterConfig, node: str) -> set[str]:
    """Return the users that run the node's `on_role` commands and checks."""
    commands = [
        command for group in config.followed_groups(node).values() for command in group.on_role
    ]
    checks = [check.command for check in config.checks_of(node).values() if check.command]
    return {command.user for command in commands} | {check.user for check in checks}


def changes_faults(old: ClusterConfig, new: ClusterConfig) -> bool:
    """Return True if hafwd reports other faults for the same machine with the new file. Pure."""
    old_own, new_own = (
        {group.index: set(group.own_mac) for group in config.groups.values() if group.own_mac}
        for config in (old, new)
    )
    return old.checks != new.checks or old_own != new_own


def changes_vlans(old: ClusterConfig, new: ClusterConfig, node: str) -> bool:
    """Return True if one of a node's VLAN interfaces goes, or changes. Pure."""
    return not vlan_interfaces(old, node).items() <= vlan_interfaces(new, node).items()


def machine_problems(
    old: ClusterConfig, new: ClusterConfig, node: str, devices: list[DeviceState]
) -> Iterator[str]:
    """Yield what this machine lacks for the changes from one configuration to another."""
    yield from new_kernel_problems(old, new, node)
    yield from new_interface_problems(old, new, node, devices)
    yield from new_route_problems(old, new, node)
    yield from new_shaping_problems(old, new, node)
    yield from new_program_problems(old, new, node)
    for user in sorted(_users(new, node) - _users(old, node)):
        try:
            pwd.getpwnam(user)
        except (KeyError, ValueError):
            yield f"there is no user {user} to run a command"
    try:
        plan_cpus(new.cpus, usable_cpus())
    except StateError as error:
        yield str(error)


def switch_obstacle(old: ClusterConfig, new: ClusterConfig, paths: NodePaths) -> str:
    """Return why the running daemons cannot change from one configuration to another, or ""."""
    changes = compare_configs(old, new)
    for change in changes:
        if change.effect is not Effect.LIVE:
            return f"{change.path} cannot change live: {change.reason}"
    for daemon in RECORDED if changes else ():
        if running_pid(paths, daemon) is not None and recorded_config(paths, daemon) is None:
            return f"the files of hafw-{daemon} in /run were removed"
    return ""


class ConfigSwitch(Component):
    """The component that brings what hafwd has adopted to hafwd's own configuration."""

    def __init__(
        self,
        config: ClusterConfig,
        config_file: Path,
        paths: NodePaths,
        devices: DeviceSetup,
        policy: PolicyManager,
        children: Children,
        services: SwitchServices,
        publish: Publish,
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        self._config = config
        self._file = config_file
        self._paths = paths
        self._devices = devices
        self._policy = policy
        self._children = children
        self._services = services
        self._publish = publish
        self._log = log
        self._is_gateway = config.nodes[paths.node].role == "gateway"
        self._marker = paths.run / _MARKER
        is_adopted = running_pid(paths, "leased") is not None
        old = recorded_config(paths, "hafwd") if is_adopted else None
        if old is None or paths.node not in old.nodes:
            record_config(paths, "hafwd", old := config)
        self.old = old
        """The configuration that was last completely in force."""
        self._obstacle = switch_obstacle(old, config, paths)
        self._is_resumed = is_adopted and self._marker.exists()
        self._is_switch = (self._is_resumed or old != config) and not self._obstacle
        self.may_load = asyncio.Event()
        """Set once the policy may be loaded."""
        self.settled = asyncio.Event()
        """Set once the interfaces and VIPs are final, or at once if there is no switch."""
        if self._is_switch:
            devices.hold()
        else:
            self.may_load.set()
            self.settled.set()
        self.waiting_for = "the start of hafwd"
        """The step that is not complete; empty once the configuration is taken."""
        self._begun = time.monotonic()
        self._is_refused = False

    @property
    def taken(self) -> bool:
        """True once devices, policy and daemons all follow this hafwd's configuration."""
        return not self.waiting_for

    @property
    def needs_restart(self) -> bool:
        """True if the daemons can take this hafwd's configuration only by a restart."""
        return bool(self._obstacle)

    def unsettled(self) -> ClusterConfig | None:
        """Return the old configuration while interfaces or the policy may still follow it."""
        return None if self.settled.is_set() else self.old

    def conditions(self) -> list[Condition]:
        """Return a warning if a switch needs a restart, or takes too long."""
        is_overdue = self._is_switch and time.monotonic() - self._begun >= OVERDUE_S
        if self.taken or not (is_overdue or self._is_refused):
            return []
        return [hafwd.CLUSTER_FILE_NOT_TAKEN(what=self.waiting_for)]

    # ---- in the old hafwd ----------------------------------------------------------------------

    async def problems(self, new: ClusterConfig, *, is_local: bool = False) -> list[str]:
        """Return why this node could not run another configuration. Raises KernelError.

        A local revision may wait for a restart, so the state of the daemons does not matter.
        """
        if self._paths.node not in new.nodes:
            return []
        return await asyncio.to_thread(lambda: list(self._find_problems(new, is_local=is_local)))

    def _find_problems(self, new: ClusterConfig, *, is_local: bool) -> Iterator[str]:
        """Yield the result of `problems`. This blocks."""
        node = self._paths.node
        yield from self._services.missing_features(new, node)
        yield from machine_problems(self._config, new, node, self._services.read_devices())
        changes = compare_configs(self._config, new)
        if changes and overall_effect(changes) is Effect.LIVE and not is_local:
            obstacle = switch_obstacle(self.old, new, self._paths)
            if obstacle:
                yield f"{obstacle}; first run hafwctl cluster restart"
            self._restore_record()

    def _restore_record(self) -> None:
        """Write hafwd's record if it was removed, or the next hafwd would see nothing to do."""
        if recorded_config(self._paths, "hafwd") is None:
            record_config(self._paths, "hafwd", self.old)

    def request(self) -> None:
        """Have hafwd replace itself if its file has changed, and every change can be made live.

        Raises RefusedError or ConfigError, and then nothing has changed.
        """
        new = parse_cluster(self._file, starting_text(self._paths, self._file))
        if self._is_gateway and (problem := write_access_problem(self._file, new)):
            raise RefusedError(problem)
        changes = compare_configs(self._config, new)
        if obstacle := switch_obstacle(self.old, new, self._paths):
            raise RefusedError(obstacle)
        if lacking := self._services.missing_features(new, self._paths.node):
            raise RefusedError("; ".join(lacking))  # The new hafwd would not start.
        if changes or waiting_revision(self._paths):
            self._restore_record()
            if recorded_config(self._paths, "hafwd") is None:
                raise RefusedError(f"cannot write to {self._paths.run}")
            self._log.info("config_switch_begun", keys=[change.path for change in changes][:20])
            self._services.replace_hafwd()

    # ---- in the new hafwd ----------------------------------------------------------------------

    async def run(self) -> None:
        """Take the steps of the switch. Without one, only wait for devices and policy."""
        if self._obstacle:  # The daemons keep their configuration.
            self.waiting_for = f"a restart ({self._obstacle})"
            self._is_refused = True
            return
        for daemon in ("syncd", "roled"):
            withdraw_offer(self._paths, daemon)
        earlier = (*self.old.groups.values(), *self._config_of("syncd").groups.values())
        if self._is_switch:
            await self._switch_data_path()
        else:
            await self._update_syncd()
        await self._update_roled()
        if raft_settings(self._config_of("raftd")) != raft_settings(self._config):
            await self._restart("raftd")
        await self._until("the interfaces", lambda: self._devices.prepared, TICK_S / 4)
        await self._until_policy_is_loaded()
        if self._is_switch:
            await self._end_removed_groups({group.index for group in earlier})
            record_config(self._paths, "hafwd", self._config)
            self.old = self._config
            seconds = round(time.monotonic() - self._begun, 1)
            self._log.info("config_taken", message=f"{self._file} is in use", seconds=seconds)
        with suppress(OSError):
            self._marker.unlink()
        self.waiting_for = ""
        self._publish(ConfigTaken())

    async def _switch_data_path(self) -> None:
        """Take steps 1 to 5."""
        new = self._config
        node = self._paths.node
        with suppress(OSError):
            self._marker.touch()
        # The kernel is asked, because an unfinished switch may have left any mixture of files.
        present = await self._read_vips()
        removes = present.keys() - {interface.name for interface in created_interfaces(new, node)}
        disturbs = changes_faults(self.old, new) or changes_vlans(self.old, new, node)
        if removes or disturbs or self._is_resumed:
            await self._update_leased()
        if not self.settled.is_set():  # Otherwise hafw-leased has refused, and was restarted.
            first = with_present_vips(new, node, present, new_interfaces=False)
            await self._set_up(first, then=self.may_load.set)
            await self._until_policy_is_loaded()
            await self._set_up(with_present_vips(new, node, present, new_interfaces=True))
        with suppress(TimeoutError):  # One that hangs must not hold up the VIPs.
            async with asyncio.timeout(START_S_MAX):
                await self._update_syncd()
        await self._update_leased()
        await self._set_up(new, then=self.settled.set)
        await self._update_syncd()

    async def _read_vips(self) -> dict[str, list[Address]]:
        """Return the VIPs of the group interfaces, as soon as the kernel answers."""
        self.waiting_for = "the interfaces"
        while True:
            with suppress(KernelError):
                return present_vips(await asyncio.to_thread(self._services.read_devices))
            await asyncio.sleep(TICK_S)

    async def _set_up(
        self, config: ClusterConfig, then: Callable[[], None] = lambda: None
    ) -> None:
        """Bring the devices to a configuration. `then` is also called if that keeps failing."""
        self.waiting_for = "the interfaces"
        while True:
            is_done = await self._devices.set_up_for(config)
            self._publish(DevicesChecked())
            if is_done or not self._devices.prepared:
                then()
            if is_done:
                return
            await asyncio.sleep(TICK_S)

    async def _until_policy_is_loaded(self) -> None:
        """Wait until the kernel has a policy that was compiled for this configuration."""
        policy = self._policy
        checked = None

        def is_loaded() -> bool:
            """Compare the policy's files, but only after a load."""
            nonlocal checked
            if not policy.decided or policy.loading or checked == (state := policy.loads):
                return False
            checked = state
            return policy.up_to_date()

        if self._is_gateway:
            await self._until("the policy", is_loaded, POLL_S if self._is_switch else TICK_S / 4)

    async def _update_leased(self) -> None:
        """Repeat the configuration to hafw-leased until it runs that, if only after a restart."""
        self.waiting_for = "hafw-leased"
        while True:
            answer = await asyncio.to_thread(self._services.configure_leased, self._config)
            self._is_refused = answer.outcome == "refused"
            # One that is starting may have the old configuration; a later one gets this hafwd's.
            is_gone = answer.outcome == "down" and running_pid(self._paths, "leased") is None
            if answer.outcome == "running" or is_gone:
                return
            if self._is_refused:
                if not self.settled.is_set():  # This may last, so hafwd must do its other work.
                    await self._set_up(self._config, then=self.may_load.set)
                    self.settled.set()
                self.waiting_for = f"a restart ({answer.reason})"
            await asyncio.sleep(TICK_S)

    async def _update_syncd(self) -> None:
        """Have hafw-syncd take the configuration, by a restart if groups have come or gone."""
        if restarts_syncd(self._config_of("syncd"), self._config, self._paths.node):
            await self._restart("syncd")
        else:
            await self._offer("syncd", self._services.wake_syncd)

    async def _update_roled(self) -> None:
        """Have hafw-roled take the configuration, unless it is about to stop."""
        if self._config.followed_groups(self._paths.node):
            await self._offer("roled", lambda: None)

    async def _end_removed_groups(self, earlier: set[int]) -> None:
        """Delete the flows of removed groups, or a later group with the index would get them."""
        kept = {group.index for group in self._config.groups.values()}
        for index in sorted(earlier - kept) if self._is_gateway else ():
            try:
                await asyncio.to_thread(self._services.end_flows, index)
            except KernelError as error:  # They time out by themselves.
                self._log.warning("group_flows_not_ended", error=str(error))

    def _config_of(self, daemon: str) -> ClusterConfig:
        """Return the configuration that a daemon runs, or will run when it starts."""
        if running_pid(self._paths, daemon) is None:
            return self._config
        return recorded_config(self._paths, daemon) or self.old

    async def _offer(self, daemon: str, wake: Callable[[], object]) -> None:
        """Offer a running daemon the configuration, until it has taken it or has ended."""
        pause_s = POLL_S
        while self._config_of(daemon) != self._config:
            self.waiting_for = f"hafw-{daemon}"
            with suppress(StateError):
                offer_config(self._paths, daemon, self._config)
                wake()
            await asyncio.sleep(pause_s)
            pause_s = min(1.5 * pause_s, TICK_S)
        withdraw_offer(self._paths, daemon)

    async def _restart(self, daemon: str) -> None:
        """Restart a daemon, which then gets this hafwd's configuration, and wait for it."""
        paths = self._paths
        what = f"hafw-{daemon}"
        pid = running_pid(paths, daemon)
        self._children.restart(daemon)
        await self._until(what, lambda: pid is None or running_pid(paths, daemon) != pid)
        with suppress(TimeoutError):
            async with asyncio.timeout(START_S_MAX):
                await self._until(what, lambda: running_pid(paths, daemon) is not None)

    async def _until(self, what: str, is_done: Callable[[], bool], poll_s: float = POLL_S) -> None:
        """Poll until a step is complete, and only once a second if that takes long."""
        self.waiting_for = what
        while not is_done():
            is_overdue = time.monotonic() - self._begun >= OVERDUE_S
            await asyncio.sleep(TICK_S if is_overdue else poll_s)
