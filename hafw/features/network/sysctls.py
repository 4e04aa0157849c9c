"""The sysctls that a gateway and its devices must have. Pure."""

from __future__ import annotations

from collections.abc import Container

from hafw.config.attraction.model import GroupInterface
from hafw.config.sections import NodeConfig
from hafw.kernel import sysctl


def node_sysctls(node: NodeConfig, present: Container[str] | None = None) -> list[sysctl.Sysctl]:
    """Return the settings of the machine and of its segments' interfaces. If `present` is given,
    interfaces that are not in it are left out."""
    settings = [setting for setting in sysctl.GATEWAY if setting != sysctl.STRICT_TCP]
    for device in sorted({port.device for port in node.segments.values()}):
        if present is None or device in present:
            settings += interface_sysctls(node, device)
    return settings


def interface_sysctls(node: NodeConfig, device: str) -> list[sysctl.Sysctl]:
    """Return the settings of one segment's interface."""
    settings = sysctl.device_sysctls(sysctl.PHYSICAL, device)
    ports = [port for port in node.segments.values() if port.device == device]
    accepts_ra = any(port.accept_ra for port in ports)
    if accepts_ra:
        settings += sysctl.device_sysctls(sysctl.ACCEPTING_RA, device)
    if accepts_ra or any(address.version == 6 for port in ports for address in port.addresses):
        settings += sysctl.device_sysctls(sysctl.WITH_IPV6, device)
    elif not any(port.addresses for port in ports):
        settings += sysctl.device_sysctls(sysctl.SILENT, device)
    return list({setting.key: setting for setting in settings}.values())  # The later one counts.


def virtual_sysctls(device: GroupInterface) -> list[sysctl.Sysctl]:
    """Return the settings of a group's interface, with the IPv6 ones if it may get IPv6."""
    settings = sysctl.device_sysctls(sysctl.VIRTUAL, device.name)
    if device.provider:
        settings += sysctl.device_sysctls(sysctl.LINE, device.name)
    if device.routed or device.has_link_local or any(vip.version == 6 for vip in device.vips):
        settings += sysctl.device_sysctls(sysctl.WITH_IPV6, device.name)
    return settings
