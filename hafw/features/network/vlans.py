"""Plan the steps that bring a gateway's VLAN interfaces to what `vlans` says. Pure.

hafwd creates each interface in the device group `OWN_GROUP`, which the kernel sets together with
the name. Only an interface with that mark is ever changed or deleted (ADR 0032).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from ipaddress import ip_interface

import msgspec

from cluster.gate.device_plan import AddAddress, DeleteDevice, RemoveAddress, SetMtu
from hafw.base.conditions import Condition, hafwd
from hafw.base.errors import StateError
from hafw.base.ipc.messages import LeasedStatus
from hafw.config.fields import needs_scope
from hafw.config.model import ClusterConfig
from hafw.config.sections import device_of
from hafw.config.vlan_entries import VlanInterface, vlan_interfaces
from hafw.config.vlans import VLAN_PREFIX
from hafw.kernel.device_list import DeviceState
from hafw.runtime.component import Component

OWN_GROUP = 18502
"""The device group (IFLA_GROUP) of the VLAN interfaces that hafwd has created."""


class CreateVlan(msgspec.Struct, frozen=True):
    """The step that creates a VLAN interface, and leaves it down."""

    name: str
    parent: str
    vlan_id: int


class SetVlanUp(msgspec.Struct, frozen=True):
    """The step that sets a VLAN interface up."""

    name: str


VlanStep = DeleteDevice | CreateVlan | SetMtu | SetVlanUp | RemoveAddress | AddAddress


def is_own_vlan(device: DeviceState) -> bool:
    """Return True if hafwd has created this VLAN interface."""
    is_marked = device.kind == "vlan" and device.group == OWN_GROUP
    return is_marked and device.name.startswith(VLAN_PREFIX)


def require_free_vlan_names(config: ClusterConfig, node: str, devices: list[DeviceState]) -> None:
    """Raise StateError if an interface of the system has the name of a VLAN's interface."""
    names = {vlan.name for vlan in vlan_interfaces(config, node).values()}
    for device in devices:
        if device.name in names and not is_own_vlan(device):
            raise StateError(
                f"node {node}: {device.name} is the name of a VLAN of hafw, but an interface of "
                "the system has it; rename that one"
            )


def _obstacle(vlan: VlanInterface, devices: list[DeviceState]) -> str:
    """Return why the system's interfaces leave no room for a VLAN, or ""."""
    parent = next((device for device in devices if device.name == vlan.parent), None)
    if parent is None:
        return f"there is no interface {vlan.parent}"
    if parent.kind == "vlan":
        return f"{vlan.parent} is a VLAN itself, so `on` must name the port below it"
    for device in devices:
        if is_own_vlan(device):
            continue
        if device.name == vlan.name:
            return f"the system has an interface {vlan.name}"
        if (device.parent_ifindex, device.vlan_id) == (parent.ifindex, vlan.vlan_id):
            return f"the system has this VLAN as {device.name}"
    return ""


def _port_fault(vlan: VlanInterface, devices: list[DeviceState]) -> str:
    """Return a sentence if the system has not set a VLAN's port up, or else ""."""
    is_down = any(device.name == vlan.parent and not device.up for device in devices)
    return f"{vlan.parent} is down" if is_down else ""


def vlan_conditions(
    config: ClusterConfig, node: str, devices: list[DeviceState]
) -> list[Condition]:
    """Return a failure for each VLAN that the system's interfaces leave no room for."""
    return [
        hafwd.VLAN_NOT_SET_UP(segment=vlan.segment, vlan=vlan.vlan_id, reason=reason)
        for vlan in vlan_interfaces(config, node).values()
        if (reason := _obstacle(vlan, devices) or _port_fault(vlan, devices))
    ]


def new_vlan_problems(
    old: ClusterConfig, new: ClusterConfig, node: str, devices: list[DeviceState]
) -> Iterator[str]:
    """Yield why the VLANs that `new` adds or changes would not work on this machine."""
    known = vlan_interfaces(old, node)
    for vlan in vlan_interfaces(new, node).values():
        if known.get(vlan.segment) == vlan:
            continue
        reason = _obstacle(vlan, devices) or _port_fault(vlan, devices) or _overlap(vlan, devices)
        if reason:
            yield f"VLAN {vlan.vlan_id} ({vlan.segment}) cannot be set up: {reason}"


def _overlap(vlan: VlanInterface, devices: list[DeviceState]) -> str:
    """Return which of the system's networks a VLAN would take the route of, or ""."""
    for device in devices:
        if is_own_vlan(device):
            continue
        for address in device.addresses:
            network = ip_interface(address.text).network
            if network.num_addresses == 1:
                continue
            for own in vlan.addresses:
                if own.version == network.version and own.network.overlaps(network):
                    return f"{own.network} overlaps {address.text} of {device.name}"
    return ""


def plan_vlans(config: ClusterConfig, node: str, devices: list[DeviceState]) -> list[VlanStep]:
    """Return the ordered steps that turn the present VLAN interfaces into the wanted ones.

    A correct interface is not touched. Deletions come first, because they free an ID.
    """
    by_name = {device.name: device for device in devices}
    wanted = {
        vlan.name: vlan
        for vlan in vlan_interfaces(config, node).values()
        if not _obstacle(vlan, devices)
    }
    steps: list[VlanStep] = []
    kept = {}
    for device in filter(is_own_vlan, devices):
        vlan = wanted.get(device.name)
        if vlan is None:
            steps.append(DeleteDevice(device.name, "no longer configured"))
        elif (device.parent_ifindex, device.vlan_id) != (
            by_name[vlan.parent].ifindex,
            vlan.vlan_id,
        ):
            steps.append(DeleteDevice(device.name, "differs from the configuration"))
        else:
            kept[device.name] = device
    for vlan in wanted.values():
        parent = by_name[vlan.parent]
        have = kept.get(vlan.name)
        if have is None:
            steps.append(CreateVlan(vlan.name, vlan.parent, vlan.vlan_id))
        elif have.mtu < parent.mtu:  # The kernel only lowers it (vlan_device_event).
            steps.append(SetMtu(vlan.name, parent.mtu))
        if not parent.up:
            continue  # The kernel refuses to set the VLAN up (vlan_dev_open).
        if have is None or not have.up:
            steps.append(SetVlanUp(vlan.name))
        steps += _address_steps(vlan, have, _active_addresses(config, node, vlan))
    return steps


def _active_addresses(config: ClusterConfig, node: str, vlan: VlanInterface) -> set[str]:
    """Return the groups' `addresses` on a VLAN, which hafw-roled adds and removes."""
    return {
        str(active.address)
        for group in config.groups.values()
        for active in group.addresses
        if device_of(config, node, active.device) == vlan.name
    }


def _address_steps(
    vlan: VlanInterface, have: DeviceState | None, tolerated: set[str]
) -> list[VlanStep]:
    """Return the steps that give a VLAN interface exactly the gateway's own addresses."""
    wanted = [str(address) for address in vlan.addresses]
    present = [address.text for address in have.addresses] if have else []
    steps: list[VlanStep] = []
    emptied = set()
    for text in present:
        address = ip_interface(text)
        if text not in wanted and text not in tolerated and not needs_scope(address.ip):
            steps.append(RemoveAddress(vlan.name, text))
            emptied.add(address.network)
    for own in vlan.addresses:
        # A primary IPv4 address takes the others of its network with it (inet_del_ifa).
        if str(own) not in present or (own.version == 4 and own.network in emptied):
            step = AddAddress(vlan.name, str(own))
            steps.append(step)
    return steps


class VlanMonitor(Component):
    """The component that names a VLAN on which a running peer's heartbeats do not arrive."""

    gateway_only = True

    def __init__(self, config: ClusterConfig, leased: Callable[[], LeasedStatus | None]) -> None:
        self._config = config
        self._leased = leased
        # The status has a warning of its own for an optional segment.
        self._watched = config.vlans.keys() - config.optional_segments

    def conditions(self) -> list[Condition]:
        """Return a failure for each VLAN and peer between which no frames pass."""
        status = self._leased()
        found = []
        for peer in status.peers if status else ():
            for path in peer.links:
                if peer.alive and not path.alive and path.name in self._watched:
                    vlan_id = self._config.vlans[path.name].id
                    name = self._config.node_name(peer.node_id)
                    found.append(
                        hafwd.VLAN_NOT_CARRIED(segment=path.name, vlan=vlan_id, peer=name)
                    )
        return found
