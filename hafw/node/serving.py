"""Read what this machine serves besides forwarding, so that gateways can be compared. Shell."""

from __future__ import annotations

import asyncio
import hashlib
import os  # noqa: TID251 - a shell, which tests files
import re
import time  # noqa: TID251 - a shell, which reads the clock and the time zone
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import timedelta, timezone
from pathlib import Path

from hafw.base.conditions import Condition, hafwd
from hafw.base.ipc.messages import LeasedStatus
from hafw.base.paths import NodePaths
from hafw.base.process.runner import ProcessSpec, run_process
from hafw.config.gated_devices import name_matches
from hafw.config.model import ClusterConfig
from hafw.features.ruleset.manager import PolicyManager
from hafw.features.services.file_view import FileView
from hafw.features.services.other_files import FileDigests, other_files
from hafw.features.tunnels.takeover import COMMAND_S_MAX, wireguard_interfaces
from hafw.kernel import sysctl
from hafw.kernel.logins import read_listening_ports
from hafw.policy.loader.load_record import HostNeeds, read_loaded
from hafw.runtime.component import ON_TICK, NextPass, Reconciler
from hafw.status.reporter import ReportExchange
from hafw.status.serving import READ_S, ServingReading, ServingTracker

_DHCP_CLIENT_PORTS = (68, 546)
_UNIT = "hafwd.service"
_UNIT_DIRECTORIES = (Path("/etc/systemd/system"), Path("/usr/lib/systemd/system"))
_CGROUP = Path("/proc/self/cgroup")
_SCRIPT = re.compile(
    r"""\s*(?:exec\ +)?(?P<interpreter>(?:/[\w/]*/)?(?:sh|bash|python3)\ +)?
    (?P<quote>["']?)(?P<path>/[\w./@+-]+)(?P=quote)(?=[\s;&|<>]|$)""",
    re.VERBOSE,
)


class ServingMonitor(Reconciler):
    """The component that watches services which need no declaration. It never moves a group."""

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        policy: PolicyManager,
        reporter: ReportExchange,
        leased: Callable[[], LeasedStatus | None],
    ) -> None:
        super().__init__()
        self._config = config
        self._paths = paths
        self._policy = policy
        self._reporter = reporter
        self._leased = leased
        self._tracker = ServingTracker(config)
        self._needs = HostNeeds()
        self._needs_of: object = None
        """The record of the policy load from which `_needs` comes."""
        self._read_at = 0.0
        self._view = FileView()
        self._other_files: dict[str, FileDigests] = {}

    async def reconcile(self) -> NextPass:
        """Take a reading if one is due. A thread does it, since a disk or `wg` may block."""
        if time.monotonic() >= self._read_at:
            self._read_at = time.monotonic() + READ_S
            reading = await asyncio.to_thread(self._read)
            leased = self._leased()
            is_backup = leased is not None and not any(group.active for group in leased.groups)
            self._tracker.update(reading, is_backup=is_backup, now=time.monotonic())
            if self._config.nodes[self._paths.node].role == "gateway":
                self._reporter.serving = self._tracker.serving
        return ON_TICK

    def conditions(self) -> list[Condition]:
        """Return the missing scripts, and a warning if hafwd would not start at a boot."""
        return self._tracker.problems

    def _read(self) -> ServingReading:
        """Read everything once. Raises OSError or KernelError."""
        config = self._config
        node = self._paths.node
        record = self._policy.record
        if record != self._needs_of:
            loaded = read_loaded(self._paths)
            self._needs = loaded.needs if loaded else HostNeeds()
            self._needs_of = record if loaded else None
        problems = list(missing_scripts(config, node))
        if is_hafwd_disabled():
            problems.append(hafwd.HAFWD_DISABLED())
        if config.services and (not self._other_files or self._view.is_outdated()):
            self._view = FileView()
            self._other_files = other_files(config, self._paths, self._view)
        return ServingReading(
            read_served_ports(config, self._needs),
            read_tunnels(config, node),
            read_time_zone(),
            self._needs.uses_local_time,
            problems,
            self._other_files,
        )


def read_served_ports(config: ClusterConfig, needs: HostNeeds) -> set[str] | None:
    """Return the listening ports that the policy opens, or None if it opens no port."""
    if not needs.open_ranges:
        return None
    first, last = map(int, sysctl.read("net/ipv4/ip_local_port_range").split())
    ignored = _ignored_ports(config)
    protocols = {protocol for protocol, _, _ in needs.open_ranges}
    listening = {protocol: read_listening_ports(protocol) - ignored for protocol in protocols}
    found = set()
    for protocol, low, high in needs.open_ranges:
        for port in listening[protocol]:
            # The kernel may have chosen the port at random, unless a rule names just this one.
            is_ephemeral = first <= port <= last and low != high
            if low <= port <= high and not is_ephemeral:
                found.add(f"{protocol}/{port}")
    return found


def _ignored_ports(config: ClusterConfig) -> set[int | None]:
    """Return the ports that may differ, and those whose failure has a condition of its own."""
    return {
        *config.may_differ.ports,
        *_DHCP_CLIENT_PORTS,
        config.lease.port,
        config.sync.port,
        config.sync.snapshot_port,
        config.raft.port,
        config.metrics.port,
        config.api.port,
        config.routed.relay_port,
        config.self_test.port,
        config.self_test.probe_port,
        *(group.health_port for group in config.groups.values()),
        *(device.vip_port for device in config.devices.values()),
    }


def read_tunnels(config: ClusterConfig, node: str) -> dict[str, tuple[str, ...]]:
    """Return the hashes of each WireGuard tunnel that this gateway keeps ready for a group."""
    compared = {
        name: device
        for name, device in config.devices.items()
        if device.group and node in config.groups[device.group].order
        if not device.active_only and name not in config.may_differ.tunnels
    }
    interfaces = wireguard_interfaces() if compared else []
    found = {}
    for name, device in compared.items():
        results = [
            run_process(ProcessSpec(["wg", "show", interface, "dump"], COMMAND_S_MAX))
            for interface in interfaces
            if name_matches(device.on(node), interface)
        ]
        if results and not any(result.error for result in results):
            dumps = [result.text for result in results]
            with suppress(ValueError):
                found[name] = tunnel_hashes(dumps, has_fixed_port=device.vip_port is not None)
    return found


def tunnel_hashes(dumps: Iterable[str], *, has_fixed_port: bool) -> tuple[str, ...]:
    """Hash the `TUNNEL_PARTS` in outputs of `wg show INTERFACE dump`. Raises ValueError.

    The hashes reach the witness, so no private or preshared key enters them.
    """
    keys = []
    ports = []
    peers = []
    allowed = []
    for dump in dumps:
        own_line, *peer_lines = dump.splitlines()
        _, public_key, port, *_ = own_line.split("\t")
        keys.append(public_key)
        if has_fixed_port:
            ports.append(port)
        for line in peer_lines:
            peer, _, _, networks, *_ = line.split("\t")
            peers.append(peer)
            allowed += [f"{peer} {network}" for network in networks.split(",")]
    texts = ("\n".join(sorted(part)) for part in (keys, ports, peers, allowed))
    return tuple(hashlib.sha256(text.encode()).hexdigest()[:12] for text in texts)


def read_time_zone() -> str:
    """Return the offsets from UTC in winter and summer. Zones with equal offsets act alike."""
    time.tzset()  # The zone may have changed since hafwd has started.
    offsets = dict.fromkeys((-time.timezone, -time.altzone))
    return "/".join(str(timezone(timedelta(seconds=offset))) for offset in offsets)


def missing_scripts(config: ClusterConfig, node: str) -> Iterator[Condition]:
    """Yield a failure for each command of `on_role` that starts with an unusable absolute path."""
    for name, group in config.groups.items():
        for command in group.on_role if node in group.order else ():
            script = _SCRIPT.match(command.run)
            if script is None:
                continue
            if not os.access(script["path"], os.R_OK if script["interpreter"] else os.X_OK):
                yield hafwd.SCRIPT_MISSING(group=name, file=script["path"])


def is_hafwd_disabled() -> bool:
    """Return True if this process runs as hafwd.service, and no unit starts that at a boot."""
    with suppress(OSError):
        if f"/{_UNIT}\n" not in _CGROUP.read_text():
            return False
        dependants: list[Path] = []
        for directory in _UNIT_DIRECTORIES:
            dependants += [*directory.glob("*.wants"), *directory.glob("*.requires")]
            if any((dependant / _UNIT).is_symlink() for dependant in dependants):
                return False
        return True
    return False
