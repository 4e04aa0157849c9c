"""Grouping of the nodes' interfaces into segments. Pure.

Interfaces are matched by their VIPs, which are the same on all nodes while the names may differ.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from hafw.tools.migrate.keepalived.members import OldClusterMember
from hafw.tools.migrate.keepalived.names import SEGMENT_LENGTH_MAX, segment_name, unique_name
from hafw.tools.migrate.keepalived.vrrp import Address, VrrpInstance


@dataclass(slots=True, eq=False)
class InferredSegment:
    """One network of the old cluster: its VIPs, and each member's interface on it."""

    name: str = ""
    devices: dict[OldClusterMember, str] = field(default_factory=dict)
    vips: set[Address] = field(default_factory=set)
    instances: dict[OldClusterMember, list[VrrpInstance]] = field(default_factory=dict)
    """Each member's VRRP instances that have a VIP on this segment."""

    def device(self, member: OldClusterMember) -> str:
        """Return the member's interface on this segment, or another member's if it is unknown."""
        return self.devices.get(member) or next(iter(self.devices.values()))


def infer_segments(
    members: list[OldClusterMember],
) -> dict[tuple[OldClusterMember, str], InferredSegment]:
    """Map each pair of member and VIP interface to a named segment that the members share."""
    found: dict[tuple[OldClusterMember, str], InferredSegment] = {}
    by_vip: dict[Address, InferredSegment] = {}
    by_device: dict[str, InferredSegment] = {}
    for member in members:
        vips: dict[str, list[Address]] = {}
        instances: dict[str, list[VrrpInstance]] = {}
        for instance in member.instances:
            for vip in instance.vips:
                vips.setdefault(vip.device, []).append(vip.address)
            for device in dict.fromkeys(vip.device for vip in instance.vips):
                instances.setdefault(device, []).append(instance)
        for device, addresses in vips.items():
            likely = [by_vip[a] for a in addresses if a in by_vip and not a.is_link_local]
            likely += [by_device[device]] if device in by_device else []
            segment = (
                next((s for s in likely if member not in s.devices), None) or InferredSegment()
            )
            segment.devices[member] = device
            segment.vips.update(addresses)
            segment.instances[member] = instances[device]
            found[member, device] = segment
            by_device.setdefault(device, segment)
            for address in addresses:
                by_vip.setdefault(address, segment)
    used: set[str] = set()
    for segment in dict.fromkeys(found.values()):
        device = next(iter(segment.devices.values()))
        names = (i.name for instances in segment.instances.values() for i in instances)
        name = segment_name(dict.fromkeys(names), device)
        segment.name = unique_name(name, used, SEGMENT_LENGTH_MAX)
        used.add(segment.name)
    return found
