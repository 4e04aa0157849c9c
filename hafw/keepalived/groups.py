"""Virtual routers as groups. Pure.

The instances of a ``vrrp_sync_group`` are one group. So are all others that the same node had
first: what is forwarded from one segment to another needs both VIPs on one node. Only instances
that two nodes shared out stay apart.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from hafw.attraction.model import eui64_link_local
from hafw.keepalived.members import Member
from hafw.keepalived.names import NAME_LENGTH_MAX, group_name, unused
from hafw.keepalived.plan import Group
from hafw.keepalived.segments import Segment
from hafw.keepalived.sources import LeftOut
from hafw.keepalived.vrrp import PRIORITY, Address, Instance, Vip

GROUPS_MAX = 15
VIPS_MAX = 256
"""Of a group on one segment."""

_Segments = dict[tuple[Member, str], Segment]


@dataclass(slots=True, eq=False)
class Router:
    """An instance, as each node has it."""

    on: dict[Member, Instance] = field(default_factory=dict)

    @property
    def first(self) -> Instance:
        return next(iter(self.on.values()))


@dataclass(slots=True, eq=False)
class _Bundle:
    """What becomes one group. `sync_group` is empty if it was none."""

    sync_group: str
    routers: list[Router]


def routers_of(members: list[Member], segments: _Segments) -> list[Router]:
    """Instances of two nodes are one if they share a VIP, else by VRID and segment."""
    found: list[Router] = []
    known: dict[object, Router] = {}
    for member in members:
        for instance in member.instances:
            keys: list[object] = [v.address for v in instance.vips if not v.address.is_link_local]
            family = instance.vips[0].address.version if instance.vips else 0
            keys.append((instance.vrid, segments.get((member, instance.device)), family))
            likely = (known[key] for key in keys if key in known)
            router = next((r for r in likely if member not in r.on), None)
            if router is None:
                router = Router()
                found.append(router)
            router.on[member] = instance
            for key in keys:
                known.setdefault(key, router)
    return found


def order_of(routers: list[Router], members: list[Member]) -> tuple[Member, ...]:
    """Who is to be master, the best first. A node without a file is behind one that has been
    meant to be master, and before a backup."""

    def rank(member: Member) -> tuple[float, int]:
        found = [router.on[member] for router in routers if member in router.on]
        masters = sum(bool(instance.is_master) for instance in found)
        if all(other.vrrp is not None for other in members):
            return -sum(instance.priority for instance in found), -masters
        if member.vrrp is None:
            return 0, 0
        backups = [i for i in found if i.is_master is False and i.priority <= PRIORITY]
        return (1 if len(backups) * 2 > len(found) else -1), 0

    return tuple(sorted(members, key=rank))


def groups_of(
    members: list[Member], routers: list[Router], segments: _Segments, left_out: list[LeftOut]
) -> Iterator[Group]:
    """Those that have a VIP. Members have their names."""
    vips = _Vips(segments, left_out)
    bundles = [(b, placed) for b in _bundles(members, routers) if (placed := vips.placed(b))]
    all_vrids = {i.vrid for router in routers for i in router.on.values() if i.vrid}
    names: set[str] = set()
    vrids: set[int] = set()
    for bundle, placed in bundles:
        name = group_name(bundle.sync_group or bundle.routers[0].first.name)
        name = "main" if len(bundles) == 1 else unused(name, names, NAME_LENGTH_MAX)
        wanted = [i.vrid for i in _by_harm(bundle.routers) if i.vrid]
        free = (n for n in (*wanted, *sorted(set(range(1, 256)) - all_vrids)) if n not in vrids)
        vrid = next(free, 0)
        names.add(name)
        vrids.add(vrid)
        vips.leave_link_locals(bundle, vrid)
        group = Group(name, vrid, [m.name for m in order_of(bundle.routers, members)], placed)
        group.note = _note(bundle)
        if len(set(wanted)) > 1:
            group.vrid_note = "on all its segments now: no other router there may have it"
        yield group


def _by_harm(routers: list[Router]) -> list[Instance]:
    """Where hosts know the virtual MAC already, another VRID would change it; and a provider's
    router is the hardest to tell."""

    def harm(instance: Instance) -> tuple[bool, bool]:
        four = [vip.address for vip in instance.vips if vip.address.version == 4]
        return instance.keeps_mac and bool(four), any(address.is_global for address in four)

    return sorted((router.first for router in routers), key=harm, reverse=True)


def _bundles(members: list[Member], routers: list[Router]) -> list[_Bundle]:
    bundles: list[_Bundle] = []
    taken: set[Router] = set()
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
                bundles.append(_Bundle(name, found))
    by_order: dict[tuple[Member, ...], list[_Bundle]] = {}
    for bundle in bundles:
        by_order.setdefault(order_of(bundle.routers, members), []).append(bundle)
    for router in routers:
        if router in taken or not any(i.vips for i in router.on.values()):
            continue
        alike = by_order.setdefault(order_of([router], members), [])
        if len(alike) != 1 and not (alike and not alike[-1].sync_group):
            alike.append(_Bundle("", []))
            bundles.append(alike[-1])
        alike[-1].routers.append(router)
    while len(bundles) > GROUPS_MAX:
        last = bundles.pop()
        order = order_of(last.routers, members)
        alike = [b for b in bundles if order_of(b.routers, members) == order] or bundles
        alike[-1].routers += last.routers
    return bundles


def _note(bundle: _Bundle) -> str:
    names = ", ".join(router.first.name for router in bundle.routers[:8])
    more = len(bundle.routers) - 8
    names += f" and {more} more" if more > 0 else ""
    return f"{bundle.sync_group}: {names}" if bundle.sync_group else names


class _Vips:
    """Puts each VIP on its segment, once."""

    def __init__(self, segments: _Segments, left_out: list[LeftOut]) -> None:
        self._segments = segments
        self._left_out = left_out
        self._owners: dict[Address, Router] = {}
        self._link_locals: dict[_Bundle, list[Vip]] = {}

    def placed(self, bundle: _Bundle) -> dict[str, list[Address]]:
        found: dict[str, list[Address]] = {}
        link_locals = self._link_locals.setdefault(bundle, [])
        for router in bundle.routers:
            for member, instance in router.on.items():
                for vip in instance.vips:
                    here = found.setdefault(self._segments[member, vip.device].name, [])
                    if vip.address.version == 6 and vip.address.is_link_local:
                        link_locals.append(vip)
                    elif self._may_be(vip, router, len(here)):
                        here.append(vip.address)
        return {segment: vips for segment, vips in found.items() if vips}

    def _may_be(self, vip: Vip, router: Router, before: int) -> bool:
        address, instead = vip.address, ""
        if self._owners.get(address) is router:
            return False
        if address in self._owners:
            why = f"it is a VIP of {self._owners[address].first.name} already"
        elif vip.device == "lo":
            why = "it is on no network"
            instead = f'groups.NAME.addresses: [{{address: "{address}/{address.max_prefixlen}"}}]'
        elif address.is_multicast or address.is_unspecified or address.is_loopback:
            why = "it cannot be a VIP"
        elif before >= VIPS_MAX:
            why = f"a group has at most {VIPS_MAX} on a segment"
        else:
            self._owners[address] = router
            return True
        self._left_out.append(LeftOut(vip.file, vip.line, f"VIP {address}", why, instead))
        return False

    def leave_link_locals(self, bundle: _Bundle, vrid: int) -> None:
        made = eui64_link_local(f"00:00:5e:00:01:{vrid:02x}")
        why = "hafw makes the link-local address"
        for vip in self._link_locals[bundle]:
            what = f"VIP {vip.address}"
            self._left_out.append(
                LeftOut(vip.file, vip.line, what, why, f"{made}, for hosts that have it as router")
            )
