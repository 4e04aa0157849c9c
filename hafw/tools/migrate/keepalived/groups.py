"""Combination of VRRP virtual routers into groups. Pure.

The instances of a ``vrrp_sync_group`` become one group. So do all other instances that prefer the
same node, because forwarding between two segments needs both VIPs on one node. Only instances that
were spread over different nodes stay separate.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from hafw.config.attraction.model import eui64_link_local
from hafw.config.sections import VIRTUAL_LINK_LOCALS
from hafw.tools.migrate.keepalived.members import OldClusterMember
from hafw.tools.migrate.keepalived.names import NAME_LENGTH_MAX, group_name, unique_name
from hafw.tools.migrate.keepalived.plan import PlannedGroup
from hafw.tools.migrate.keepalived.segments import InferredSegment
from hafw.tools.migrate.keepalived.sources import LeftOutStatement
from hafw.tools.migrate.keepalived.vrrp import DEFAULT_PRIORITY, Address, VrrpAddress, VrrpInstance

GROUPS_MAX = 15
PREEMPT_S_MIN = 1.0
PREEMPT_S_MAX = 86400.0
VIPS_MAX = 256
"""The most VIPs of one group on one segment."""

_Segments = dict[tuple[OldClusterMember, str], InferredSegment]


@dataclass(slots=True, eq=False)
class VirtualRouter:
    """One VRRP virtual router, with its `vrrp_instance` on each member."""

    on: dict[OldClusterMember, VrrpInstance] = field(default_factory=dict)

    @property
    def first(self) -> VrrpInstance:
        """The router's instance on the first member that has one."""
        return next(iter(self.on.values()))


@dataclass(slots=True, eq=False)
class _RouterBundle:
    """The virtual routers that become one group. `sync_group` is empty if they were in none."""

    sync_group: str
    routers: list[VirtualRouter]


def match_virtual_routers(
    members: list[OldClusterMember], segments: _Segments
) -> list[VirtualRouter]:
    """Match the members' instances into virtual routers: by a shared VIP, else by VRID and
    segment.
    """
    found: list[VirtualRouter] = []
    known: dict[object, VirtualRouter] = {}
    for member in members:
        for instance in member.instances:
            keys: list[object] = [v.address for v in instance.vips if not v.address.is_link_local]
            family = instance.vips[0].address.version if instance.vips else 0
            keys.append((instance.vrid, segments.get((member, instance.device)), family))
            likely = (known[key] for key in keys if key in known)
            router = next((r for r in likely if member not in r.on), None)
            if router is None:
                router = VirtualRouter()
                found.append(router)
            router.on[member] = instance
            for key in keys:
                known.setdefault(key, router)
    return found


def master_order(
    routers: list[VirtualRouter], members: list[OldClusterMember]
) -> tuple[OldClusterMember, ...]:
    """Return the members in their order of preference as master for these routers.

    A node without a file ranks after a node configured as master, and before a backup.
    """

    def rank(member: OldClusterMember) -> tuple[float, int]:
        """Return a member's sort key, which is lower for a preferred master."""
        found = [router.on[member] for router in routers if member in router.on]
        masters = sum(bool(instance.is_master) for instance in found)
        if all(other.vrrp is not None for other in members):
            return -sum(instance.priority for instance in found), -masters
        if member.vrrp is None:
            return 0, 0
        backups = [i for i in found if i.is_master is False and i.priority <= DEFAULT_PRIORITY]
        return (1 if len(backups) * 2 > len(found) else -1), 0

    return tuple(sorted(members, key=rank))


def plan_groups(
    members: list[OldClusterMember],
    routers: list[VirtualRouter],
    segments: _Segments,
    left_out: list[LeftOutStatement],
) -> Iterator[PlannedGroup]:
    """Yield the planned groups that have a VIP. The members must already have names."""
    vips = _VipAllocator(segments, left_out)
    bundles = [
        (b, placed) for b in _bundle_routers(members, routers) if (placed := vips.placed(b))
    ]
    all_vrids = {i.vrid for router in routers for i in router.on.values() if i.vrid}
    names: set[str] = set()
    vrids: set[int] = set()
    for bundle, placed in bundles:
        name = group_name(bundle.sync_group or bundle.routers[0].first.name)
        name = "main" if len(bundles) == 1 else unique_name(name, names, NAME_LENGTH_MAX)
        wanted = [i.vrid for i in _by_cost_of_new_vrid(bundle.routers) if i.vrid]
        free = (n for n in (*wanted, *sorted(set(range(1, 256)) - all_vrids)) if n not in vrids)
        vrid = next(free, 0)
        names.add(name)
        vrids.add(vrid)
        vips.report_link_locals(bundle, vrid)
        group = PlannedGroup(
            name, vrid, [m.name for m in master_order(bundle.routers, members)], placed
        )
        group.note = _group_comment(bundle)
        group.instances = [
            (m.name, instance) for r in bundle.routers for m, instance in r.on.items()
        ]
        group.preempt_after_s = _preempt_after_s(group, left_out)
        left_out += _changed_vrids(group)
        if len(set(wanted)) > 1:
            group.vrid_note = "now used on all its segments: no other router there may use it"
        yield group


def _changed_vrids(group: PlannedGroup) -> Iterator[LeftOutStatement]:
    """Yield a report entry for each instance whose VRID is not the one that its group gets."""
    for _, instance in group.instances:
        if instance.vrid and instance.vrid != group.vrid:
            why = (
                "each group has one VRID of its own for all segments, and that of "
                f"{group.name} is {group.vrid}"
            )
            why += ", so the VIPs' virtual MAC changes" if instance.keeps_mac else ""
            instead = (
                f"check that no other router on {instance.device[:40]} uses VRID {group.vrid}"
            )
            yield LeftOutStatement(
                instance.file, instance.line, f"virtual_router_id {instance.vrid}", why, instead
            )


def _preempt_after_s(group: PlannedGroup, left_out: list[LeftOutStatement]) -> float | None:
    """Return a group's failback delay; None if its preferred node did not take everything back.

    The last node of the order has nobody to preempt, so its file counts only if it is the only
    one.
    """
    able = [instance for node, instance in group.instances if node != group.order[-1]]
    priorities = {
        node: [instance.priority for member, instance in group.instances if member == node]
        for node in group.order
    }
    if all(found == priorities[group.order[0]] for found in priorities.values()):
        return None  # Only a higher priority preempts.
    delays = [
        instance.preempt_delay_s
        for instance in able or [instance for _, instance in group.instances]
    ]
    if None not in delays:
        return min(max([PREEMPT_S_MIN, *filter(None, delays)]), PREEMPT_S_MAX)
    why = "another instance of its group has nopreempt, and a group moves only as a whole"
    left_out += [
        LeftOutStatement(
            instance.file, instance.line, "preempt", why, "groups.NAME.preempt_after_s"
        )
        for _, instance in group.instances
        if instance.preempt_delay_s is not None and set(delays) != {None}
    ]
    return None


def _by_cost_of_new_vrid(routers: list[VirtualRouter]) -> list[VrrpInstance]:
    """Return the routers' instances, starting with the one whose VRID is most costly to change.

    A new VRID changes the virtual MAC that hosts already know, and a provider's router is the
    hardest to update.
    """

    def cost(instance: VrrpInstance) -> tuple[bool, bool]:
        """Return whether the instance uses the virtual MAC for IPv4, and whether it has a public
        VIP.
        """
        four = [vip.address for vip in instance.vips if vip.address.version == 4]
        return instance.keeps_mac and bool(four), any(address.is_global for address in four)

    return sorted((router.first for router in routers), key=cost, reverse=True)


def _bundle_routers(
    members: list[OldClusterMember], routers: list[VirtualRouter]
) -> list[_RouterBundle]:
    """Partition the virtual routers into future groups, by sync group and then by node order."""
    bundles: list[_RouterBundle] = []
    taken: set[VirtualRouter] = set()
    for member in members:
        for name, instances in (member.vrrp.sync_groups if member.vrrp else {}).items():
            wanted = set(instances)
            found = [
                r
                for r in routers
                if r not in taken and member in r.on and r.on[member].name in wanted
            ]
            taken.update(found)
            if found:
                bundles.append(_RouterBundle(name, found))
    by_order: dict[tuple[OldClusterMember, ...], list[_RouterBundle]] = {}
    for bundle in bundles:
        by_order.setdefault(master_order(bundle.routers, members), []).append(bundle)
    for router in routers:
        if router in taken or not any(i.vips for i in router.on.values()):
            continue
        alike = by_order.setdefault(master_order([router], members), [])
        if len(alike) != 1 and not (alike and not alike[-1].sync_group):
            alike.append(_RouterBundle("", []))
            bundles.append(alike[-1])
        alike[-1].routers.append(router)
    while len(bundles) > GROUPS_MAX:
        last = bundles.pop()
        order = master_order(last.routers, members)
        alike = [b for b in bundles if master_order(b.routers, members) == order] or bundles
        alike[-1].routers += last.routers
    return bundles


def _group_comment(bundle: _RouterBundle) -> str:
    """Return the comment for a group, which names the instances that it was made from."""
    names = ", ".join(router.first.name for router in bundle.routers[:8])
    more = len(bundle.routers) - 8
    names += f" and {more} more" if more > 0 else ""
    return f"{bundle.sync_group}: {names}" if bundle.sync_group else names


class _VipAllocator:
    """An allocator that assigns each VIP to its segment once, and reports the unusable ones."""

    def __init__(self, segments: _Segments, left_out: list[LeftOutStatement]) -> None:
        self._segments = segments
        self._left_out = left_out
        self._owners: dict[Address, VirtualRouter] = {}
        self._link_locals: dict[_RouterBundle, list[VrrpAddress]] = {}
        self._placed_link_locals: set[tuple[str, Address]] = set()

    def placed(self, bundle: _RouterBundle) -> dict[str, list[Address]]:
        """Return a group's usable VIPs by segment.

        Link-local ones are set aside if the group has no other VIP on their segment.
        """
        found: dict[str, list[Address]] = {}
        link_locals: list[tuple[str, VrrpAddress]] = []
        for router in bundle.routers:
            for member, instance in router.on.items():
                for vip in instance.vips:
                    segment = self._segments[member, vip.device].name
                    segment_vips = found.setdefault(segment, [])
                    if vip.address.version == 6 and vip.address.is_link_local:
                        link_locals.append((segment, vip))
                    elif self._claim(vip, router, len(segment_vips)):
                        segment_vips.append(vip.address)
        aside = self._link_locals.setdefault(bundle, [])
        for segment, vip in link_locals:
            segment_vips = found[segment]
            key = (segment, vip.address)
            usable = 0 < len(segment_vips) < VIPS_MAX and vip.address not in VIRTUAL_LINK_LOCALS
            if vip.address in segment_vips:
                continue
            if usable and key not in self._placed_link_locals:
                self._placed_link_locals.add(key)
                segment_vips.append(vip.address)
            else:
                aside.append(vip)
        return {segment: vips for segment, vips in found.items() if vips}

    def _claim(self, vip: VrrpAddress, router: VirtualRouter, before: int) -> bool:
        """Claim a VIP for the router and return True, or report why it is unusable and return
        False.

        `before` is the number of VIPs that the group already has on the segment.
        """
        address = vip.address
        instead = ""
        if self._owners.get(address) is router:
            return False
        if address in self._owners:
            why = f"it is a VIP of {self._owners[address].first.name} already"
        elif vip.device == "lo":
            why = "it is on the loopback interface"
            instead = f'groups.NAME.addresses: [{{address: "{address}/{address.max_prefixlen}"}}]'
        elif address.is_multicast or address.is_unspecified or address.is_loopback:
            why = "it cannot be a VIP"
        elif before >= VIPS_MAX:
            why = f"a group has at most {VIPS_MAX} on a segment"
        else:
            self._owners[address] = router
            return True
        self._left_out.append(LeftOutStatement(vip.file, vip.line, f"VIP {address}", why, instead))
        return False

    def report_link_locals(self, bundle: _RouterBundle, vrid: int) -> None:
        """Report the link-local VIPs that were set aside, naming the address that hafw uses
        instead.
        """
        generated = eui64_link_local(f"00:00:5e:00:01:{vrid:02x}")
        why = "hafw generates the link-local address"
        for vip in self._link_locals[bundle]:
            what = f"VIP {vip.address}"
            self._left_out.append(
                LeftOutStatement(
                    vip.file,
                    vip.line,
                    what,
                    why,
                    f"{generated}, for hosts that use it as their router",
                )
            )
