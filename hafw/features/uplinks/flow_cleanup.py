"""Delete the flows whose address or uplink is gone, so that they start again (ADR 0062). Shell.

Only a group's holder deletes. hafw-syncd then removes the replicas and the fast path's decisions,
as it does after ``conntrack -D``.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing, suppress
from fnmatch import fnmatchcase
from ipaddress import ip_address, ip_interface
from itertools import islice

import msgspec
import structlog

from hafw.base import flow
from hafw.base.conditions import Condition, hafwd
from hafw.base.durable import replace_file
from hafw.base.errors import KernelError
from hafw.base.ipc.messages import LeasedStatus
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.config.providers import line_interface
from hafw.features.network.group_devices import SETTLE_S
from hafw.features.uplinks.stale_flows import Addresses, AddressRange, Losses, Tenure, UplinkState
from hafw.kernel.device_list import DeviceState, read_devices
from hafw.kernel.nft.messages import element_key, read_elements
from hafw.policy.compiler.names import FIXED_SOURCES_SET, POLICY_TABLE
from hafw.policy.loader.uplink_routes import LoadedUplink
from hafw.runtime.component import (
    WHEN_WOKEN,
    ConfigTaken,
    InterfacesChanged,
    LeasedPolled,
    NextPass,
    NodeEvent,
    Reconciler,
)
from sync.conntrack.attributes import CTA_PROTO_NUM, attribute
from sync.conntrack.selection import entry_of, messages_matching
from sync.conntrack.table import DumpFilter, LocalConntrackTable

UPLINK_GRACE_S = 3.0
"""How long an uplink may be down before its flows move."""
FAILOVER_GRACE_S = 60.0
"""How much longer they wait for a failover, which a slow check delays by its interval."""
OVERDUE_S = 30.0
"""How long attempts may fail before a warning. They do fail while the policy is missing."""
BATCH_FLOWS = 1000
_CONNECTIONS = (flow.IPPROTO_TCP, flow.IPPROTO_SCTP)
"""These protocols cannot go on with another address, but can if the old one returns."""
_CONNECTIONLESS = re.escape(attribute(CTA_PROTO_NUM, 1)) + b"[^%b]" % bytes(_CONNECTIONS)


def _vips(config: ClusterConfig, segment: str | None = None) -> Addresses:
    """Return the VIPs of all groups, on one segment or on all."""
    return frozenset(
        vip.packed
        for group in config.groups.values()
        for name, vips in group.vips.items()
        if segment in (None, name)
        for vip in vips
    )


def _ipv4_addresses(devices: Iterable[DeviceState], pattern: str) -> Addresses:
    """Return the routable IPv4 addresses of the interfaces whose names match a pattern."""
    found = (
        ip_interface(address.text).ip
        for device in devices
        if fnmatchcase(device.name, pattern)
        for address in device.addresses
    )
    return frozenset(ip.packed for ip in found if ip.version == 4 and not ip.is_link_local)


def uplink_grace_s(config: ClusterConfig, node: str, interface: str) -> float:
    """Return how long an uplink may be down. One that a new holder must dial first has longer."""
    for name, device in config.devices.items():
        is_ready_on_backup = name in config.providers and interface == line_interface(name)
        if device.active_only and device.on(node) == interface and not is_ready_on_backup:
            return SETTLE_S
    return UPLINK_GRACE_S


class VipHistory:
    """The VIPs that each group's flows may still be translated to.

    They are on disk, because a gateway may boot with a new cluster.yaml and then take over flows
    from a peer that runs the old one.
    """

    def __init__(self, paths: NodePaths, config: ClusterConfig, previous: ClusterConfig) -> None:
        self._file = paths.lib / "vips.json"
        self._current = _vips(config)
        self._stored: dict[int, Addresses] = {}
        with suppress(OSError, ValueError, msgspec.DecodeError):
            self._stored = msgspec.json.decode(self._file.read_bytes(), type=dict[int, Addresses])
        known = self._current | _vips(previous)
        self._used = {
            group.index: known.union(self._stored.get(group.index, ()))
            for group in config.groups.values()
        }

    def removed(self, index: int) -> Addresses:
        """Return the former VIPs whose flows this gateway has not yet deleted in a group."""
        return self._used.get(index, frozenset()) - self._current

    def forget(self, index: int) -> None:
        """Record that a group has no more flows with former VIPs."""
        self._used[index] = self._current

    def save(self) -> None:
        """Write the history if it has changed. Without the file, only a reboot forgets VIPs."""
        used = dict(self._used)
        if used != self._stored:
            with suppress(OSError):
                replace_file(self._file, msgspec.json.encode(used), mode=0o600, durable=False)
                self._stored = used


class FlowCleanup(Reconciler):
    """The component that deletes the flows of removed VIPs, old addresses and failed uplinks.

    `previous` is the configuration that was in force before this hafwd. `uplinks` returns each
    uplink with the reason why it is down, or "", and `public_addresses` the lines' addresses.
    """

    gateway_only = True

    def __init__(
        self,
        config: ClusterConfig,
        previous: ClusterConfig,
        paths: NodePaths,
        uplinks: Callable[[], Mapping[LoadedUplink, str]],
        log: structlog.stdlib.BoundLogger,
        public_addresses: Callable[[], Mapping[str, str]] = dict,
    ) -> None:
        super().__init__()
        self._config = config
        self._node = paths.node
        self._uplinks = uplinks
        self._log = log
        self._public_addresses = public_addresses
        self._present: dict[str, bytes] = {}
        self._returned: dict[str, bytes] = {}
        """The present and the previous IPv4 address of each provider's line."""
        self._history = VipHistory(paths, config, previous)
        self._dynamic = {
            device.on(paths.node): config.groups[device.group].index
            for device in config.devices.values()
            if device.active_only and device.group
        }
        """The group index of each `active_only` interface."""
        self._segment_vips = {
            port.device: _vips(config, segment)
            for segment, port in config.nodes[paths.node].segments.items()
        }
        self._devices: list[DeviceState] = []
        self._devices_changed = True
        self._leased: LeasedStatus | None = None
        self._tenures: dict[int, Tenure] = {}
        self._is_config_taken = False
        self._deleted = 0
        self._error = ""
        self._succeeded_at = time.monotonic()

    def on_event(self, event: NodeEvent) -> None:
        """Follow the roles, the interfaces and the switch to a new cluster.yaml."""
        if isinstance(event, ConfigTaken):
            self._is_config_taken = True
        elif isinstance(event, InterfacesChanged):
            self._devices_changed = True
        elif isinstance(event, LeasedPolled) and event.status is not None:
            self._leased = event.status
            tenures = {}
            for group in event.status.groups:
                tenure = self._tenures.get(group.group)
                if tenure is None or tenure.epoch != group.epoch:
                    tenure = Tenure(group.epoch, SETTLE_S)
                if group.active:
                    tenures[group.group] = tenure
            self._tenures = tenures
            self.wake()

    def conditions(self) -> list[Condition]:
        """Return a warning if the flows cannot be read or deleted."""
        if self._error and time.monotonic() - self._succeeded_at >= OVERDUE_S:
            return [hafwd.STALE_FLOWS_NOT_ENDED(error=self._error)]
        return []

    def counters(self) -> dict[str, int]:
        """Return the number of deleted flows, once there are any."""
        return {"stale_flows_ended": self._deleted} if self._deleted else {}

    async def run(self) -> None:
        """Record the current VIPs, and run the reconcile loop."""
        await asyncio.to_thread(self._history.save)
        await super().run()

    async def reconcile(self) -> NextPass:
        """Delete the flows of each held group that has lost something since the last pass."""
        for name, text in self._public_addresses().items():
            address = ip_address(text).packed
            if self._present.get(name, address) != address:
                self._returned[name] = self._present[name]
            self._present[name] = address
        try:
            if self._dynamic and self._devices_changed:
                self._devices_changed = False
                self._devices = await asyncio.to_thread(read_devices)
            await self._clean_groups()
        except KernelError as error:
            self._devices_changed = True
            self._error = str(error)
        else:
            self._error = ""
            self._succeeded_at = time.monotonic()
        return WHEN_WOKEN

    async def _clean_groups(self) -> None:
        """Walk the conntrack table once for all groups with new losses. Raises KernelError."""
        tenures = self._tenures
        found = {index: self._losses(index, tenure) for index, tenure in tenures.items()}
        due = {
            index: losses
            for index, losses in found.items()
            if any(losses) and losses != tenures[index].handled
        }
        if due and (count := await asyncio.to_thread(self._delete, due)):
            self._deleted += count
            message = f"ended {count} flows whose address or uplink is gone"
            self._log.info("stale_flows_ended", message=message, flows=count)
        for index, losses in found.items():
            tenures[index].handled = losses._replace(removed_vips=frozenset())
            if losses.removed_vips and index in self._tenures:
                self._history.forget(index)
                await asyncio.to_thread(self._history.save)

    def _losses(self, index: int, tenure: Tenure) -> Losses:
        """Return what the flows of a held group cannot use now."""
        leases = {
            interface: _ipv4_addresses(self._devices, interface)
            for interface, group in self._dynamic.items()
            if group == index
        }
        uplinks = {}
        for uplink, why_down in self._uplinks().items():
            grace_s = uplink_grace_s(self._config, self._node, uplink.device)
            if self._has_fitter_peer(index):  # The group is about to move, with its flows.
                grace_s += FAILOVER_GRACE_S
            vips = self._segment_vips.get(uplink.device, frozenset())
            vips |= leases.get(uplink.device, frozenset())
            uplinks[uplink.id] = UplinkState(not why_down, vips, grace_s)
        losses = tenure.losses(leases, uplinks, now=time.monotonic())
        returned = frozenset(self._returned.values()).difference(self._present.values())
        losses = losses._replace(returned=returned)
        if not self._is_config_taken:  # The old policy would translate to the old VIP again.
            return losses
        return losses._replace(removed_vips=self._history.removed(index))

    def _has_fitter_peer(self, index: int) -> bool:
        """Return True if another candidate of a group has lighter faults than this gateway."""
        leased = self._leased
        assert leased is not None, "a group is held"
        costs = {node.node_id: node.cost for node in leased.candidates if node.group == index}
        return any(cost < costs.get(leased.node_id, 0) for cost in costs.values())

    def _valid_sources(self) -> list[AddressRange]:
        """Return the IPv4 addresses to which sources may be translated. Raises KernelError."""
        addresses = {vip for vip in _vips(self._config) if len(vip) == 4}
        for device in self._config.devices.values():
            addresses |= _ipv4_addresses(self._devices, device.on(self._node))
        pools = map(element_key, read_elements(POLICY_TABLE, FIXED_SOURCES_SET))
        return [(ip, ip) for ip in addresses] + [(pool[:4], pool[4:]) for pool in pools]

    def _delete(self, due: Mapping[int, Losses]) -> int:
        """Delete the flows that the groups' losses affect, and return how many. This blocks."""
        valid = self._valid_sources() if any(losses.leased for losses in due.values()) else []

        def is_stale(entry: flow.FlowEntry) -> bool:
            """Judge a forwarded flow. One that is not replicated may belong to any group."""
            if entry.key.zone == flow.PROBE_ZONE:
                return False
            is_connection = entry.key.orig.proto in _CONNECTIONS
            return bool(entry.mark & flow.MARK_MASK) and any(
                losses.uses_returned(entry) or (not is_connection and losses.affect(entry, valid))
                for index, losses in due.items()
                if flow.mark_group(entry.mark) in (0, index) and index in self._tenures
            )

        returned = {address for losses in due.values() for address in losses.returned}
        candidates = b"|".join([_CONNECTIONLESS, *map(re.escape, returned)])
        count = 0
        with closing(LocalConntrackTable()) as table:
            entries = map(entry_of, messages_matching(table, DumpFilter(), [candidates]))
            keys = (entry.key for entry in entries if is_stale(entry))
            while batch := list(islice(keys, BATCH_FLOWS)):
                count += table.delete(batch)
        return count
