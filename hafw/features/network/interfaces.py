"""Check that the interfaces of a node's segments and links exist, are up and have addresses. Pure.

The operating system provides them. hafw creates devices on top of them, but never configures them.
The exception is an entry of `vlans` (`hafw.features.network.vlans`).
"""

from __future__ import annotations

from hafw.base.conditions import Condition, hafwd
from hafw.base.errors import StateError
from hafw.config.attraction.model import GroupInterface
from hafw.config.gated_devices import name_matches
from hafw.config.model import ClusterConfig
from hafw.config.sections import NodeConfig
from hafw.config.vlan_entries import vlan_interfaces
from hafw.kernel.device_list import DeviceState

PARTLY_PREPARED = '{"ok": false, "partly": true}\n'
"""The output of the set-up worker if the kernel refused some segments and the rest is ready."""


def require_free_names(
    node_name: str, wanted: list[GroupInterface], devices: list[DeviceState]
) -> None:
    """Raise StateError if a device of another kind has the name of a group's interface."""
    kinds = {device.name: device.kind for device in wanted}
    for device in devices:
        if device.name in kinds and device.kind != kinds[device.name]:
            raise StateError(
                f"node {node_name}: {device.name} is the name of a virtual MAC device of hafw, "
                f"but a {device.kind or 'hardware'} device has it; rename that one"
            )


def interface_conditions(node: NodeConfig, devices: list[DeviceState]) -> list[Condition]:
    """Return a failure for each segment or link interface that is missing, down or unaddressed.

    The operating system provides these interfaces, so hafw does not repair them.
    """
    held = {device.name: {a.text for a in device.addresses} for device in devices}
    down = {device.name for device in devices if not device.up}
    wanted = [(name, "", port.device, port.addresses) for name, port in node.segments.items()]
    wanted += [("", name, link.device, [link.address]) for name, link in node.links.items()]
    unusable = []
    are_down = []
    for segment, link, interface, addresses in wanted:
        place = {"segment": segment, "link": link, "interface": interface}
        if interface not in held:
            unusable.append(hafwd.INTERFACE_MISSING(**place))
            continue
        unusable += [
            hafwd.INTERFACE_ADDRESS_MISSING(**place, address=address)
            for address in map(str, addresses)
            if address not in held[interface]
        ]
        if interface in down:
            are_down.append(hafwd.INTERFACE_DOWN(**place))
    return unusable + are_down


def system_interface_conditions(
    config: ClusterConfig, node_name: str, devices: list[DeviceState]
) -> list[Condition]:
    """Return the result of `interface_conditions`, without the VLANs that hafwd creates."""
    created = vlan_interfaces(config, node_name)
    found = interface_conditions(config.nodes[node_name], devices)
    return [fault for fault in found if fault.fields["segment"] not in created]


def with_node(node_name: str, condition: Condition) -> str:
    """Return a condition as a sentence, which names the node if it is about a segment or link."""
    return f"node {node_name}, {condition}" if "segment" in condition.fields else str(condition)


def renamed_interfaces(
    config: ClusterConfig, node_name: str, devices: list[DeviceState]
) -> dict[DeviceState, str]:
    """Return the undeclared devices that have the address of a missing interface, each with the
    name of that interface."""
    node = config.nodes[node_name]
    own = [(port.device, address) for port in node.segments.values() for address in port.addresses]
    own += [(link.device, link.address) for link in node.links.values()]
    present = {device.name for device in devices}
    lost = {
        str(address.ip): name
        for name, address in own
        if name not in present and not address.is_link_local
    }
    declared = ["lo", *(name for name, _ in own)]
    declared += [device.on(node_name) for device in config.devices.values()]
    return {
        device: lost[ip]
        for device in devices
        for address in device.addresses
        if (ip := address.text.partition("/")[0]) in lost
        and not any(name_matches(pattern, device.name) for pattern in declared)
    }


def uses_ipv6(config: ClusterConfig, node_name: str) -> bool:
    """Return True if the configuration gives this node an IPv6 address, of its own or as a VIP."""
    node = config.nodes[node_name]
    own = [address for port in node.segments.values() for address in port.addresses]
    own += [link.address for link in node.links.values()]
    groups = [group for group in config.groups.values() if node_name in group.order]
    vips = [vip for group in groups for vips in group.vips.values() for vip in vips]
    return any(address.version == 6 for address in (*own, *vips))
