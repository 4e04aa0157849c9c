"""Turn a gateway's readings of its own services into facts that can be compared. Pure.

Gateways take their readings at different moments, programs restart, and clients open sockets
for an instant. So a change counts only after `SETTLE_S`, by when every gateway has seen its own.
"""

from __future__ import annotations

import hashlib
from collections.abc import Hashable, Iterable, Mapping
from typing import Generic, NamedTuple, TypeVar

from hafw.base.conditions import Condition
from hafw.config.model import ClusterConfig
from hafw.status.differences import TUNNEL_PARTS
from hafw.status.model import Serving

READ_S = 4.5
"""The least time between two readings, which makes one on every fifth tick."""
SETTLE_S = 8.0
STOP_S = 120.0
"""How long a program may outlive the ACTIVE role. systemd kills a unit after 90 s by default."""
PORTS_MAX = 64
"""A gateway that listens on more ports does not compare them, because its report has no room."""
FILES_BYTES_MAX = 1500
"""The room in a report for the paths and digests of all services' other files."""
_Item = TypeVar("_Item", bound=Hashable)


class ServingReading(NamedTuple):
    """What a gateway has found at one moment. `tunnels` has the hashes of `TUNNEL_PARTS`."""

    ports: set[str] | None
    tunnels: Mapping[str, tuple[str, ...]]
    time_zone: str
    uses_local_time: bool
    problems: list[Condition]
    other_files: Mapping[str, Mapping[str, list[str]]] = {}


class _Lasting(Generic[_Item]):
    """A filter for the items that were in every reading for some time."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._since: dict[_Item, float] = {}

    def update(self, items: Iterable[_Item], now: float) -> list[_Item]:
        """Take a reading, and return those of its items that have lasted."""
        self._since = {item: self._since.get(item, now) for item in items}
        return [item for item, since in self._since.items() if now - since >= self._seconds]


class ServingTracker:
    """The settled state of one gateway's services: `serving` for its report, and `problems`."""

    def __init__(self, config: ClusterConfig) -> None:
        self._config = config
        self.serving: Serving = {}
        self.problems: list[Condition] = []
        stop_s = STOP_S
        for group in config.groups.values():
            stop_s += sum(command.timeout_s for command in group.on_role)
        self._problems = _Lasting[Condition](SETTLE_S)
        self._tunnels = _Lasting[tuple[str, tuple[str, ...]]](SETTLE_S)
        self._files = _Lasting[tuple[str, str]](SETTLE_S)
        self._steady = _Lasting[str](SETTLE_S)
        self._as_backup = _Lasting[str](stop_s)
        self._standby: set[str] = set()
        self._last_seen: dict[str, float] = {}
        self._known_from: float | None = None

    def update(self, reading: ServingReading, *, is_backup: bool, now: float) -> None:
        """Take a reading. `is_backup` is True if the gateway is known to hold no group."""
        config = self._config
        self.problems = self._problems.update(reading.problems, now)
        serving = self._ports(reading.ports, is_backup=is_backup, now=now)
        serving["time_zone"] = reading.time_zone
        if reading.uses_local_time:
            serving["uses_local_time"] = True
        for name, hashes in self._tunnels.update(reading.tunnels.items(), now):
            serving.setdefault("wireguard", {})[name] = {
                "group": config.devices[name].group or "",
                "hashes": dict(zip(TUNNEL_PARTS, hashes, strict=True)),
            }
        states = [(name, str(digests)) for name, digests in reading.other_files.items()]
        for name, _ in self._files.update(states, now):
            serving.setdefault("other_files", {})[name] = {
                "groups": config.service_groups(config.services[name]),
                "digests": _shortened(reading.other_files[name], FILES_BYTES_MAX // len(states)),
            }
        for name, check in config.checks.items():
            if check.groups:  # A witness does not get `checks`.
                serving.setdefault("check_groups", {})[name] = list(check.groups)
        self.serving = serving

    def _ports(self, ports: set[str] | None, *, is_backup: bool, now: float) -> Serving:
        """Return the keys about ports, or none while the ports are not known."""
        steady = self._steady.update(ports or (), now)
        standby = self._as_backup.update(steady if is_backup else (), now)
        if ports is None:
            self._known_from = None
            return {}
        if self._known_from is None:
            self._known_from = now + SETTLE_S
        recent = {port: seen for port, seen in self._last_seen.items() if now - seen < SETTLE_S}
        self._last_seen = recent | dict.fromkeys(ports, now)
        if now < self._known_from or len(self._last_seen) > PORTS_MAX:
            return {}
        self._standby.update(standby)
        if len(self._standby) > PORTS_MAX:
            self._standby = set(standby)
        return {
            "ports": sorted(self._last_seen),
            "steady_ports": sorted(steady),
            "standby_ports": sorted(self._standby if _follows_roles(self._config) else steady),
        }


def _shortened(digests: Mapping[str, list[str]], room: int) -> dict[str, list[str]]:
    """Return the digests of the shortest paths, and one digest for those that do not fit."""
    kept = {}
    rest = []
    for path in sorted(digests, key=lambda path: (len(path), path)):
        room -= len(path.encode()) + 30
        if room >= 0:
            kept[path] = digests[path]
        else:
            rest += digests[path]
    if rest:
        kept[""] = [hashlib.sha256("".join(rest).encode()).hexdigest()[:12]]
    return kept


def _follows_roles(config: ClusterConfig) -> bool:
    """Return True if a takeover may start a program, or give one an address to listen on."""
    for group in config.groups.values():
        if group.on_role or group.systemd_target or group.addresses:
            return True
    if any(device.active_only for device in config.devices.values()):
        return True
    return any(service.is_active_only for service in config.services.values())
