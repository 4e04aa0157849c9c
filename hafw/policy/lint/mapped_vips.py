"""Find port forwards that take their port on more VIPs than they can be meant for. Pure.

A port forward without `vip` applies to all VIPs of its segments, and is tried before `netmap`.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product

from hafw.config.model import ClusterConfig
from hafw.human import first_few
from hafw.policy.compiler.expressions import Ip
from hafw.policy.lint.gap import Gap
from hafw.policy.schema.model import Policy
from hafw.policy.schema.nat import Dnat, public_places, vips_on


def forwards_at_mapped_vips(policy: Policy, cluster: ClusterConfig) -> Iterator[Gap]:
    """Yield a gap for each port forward whose default VIPs include a mapped address."""
    maps = policy.nat.maps
    for path, forward in policy.nat.destinations if maps else ():
        if not isinstance(forward, Dnat) or forward.vip or forward.destination:
            continue
        families = {target.address.version for target in forward.to}
        vips = [vip for vip in vips_on(cluster, forward.on) if vip.version in families]
        mapped: dict[Ip, str] = {}
        for map_path, netmap in reversed(maps):
            if set(netmap.on) & set(forward.on):
                mapped.update({vip: map_path for vip in vips if vip in netmap.outside})
        # If all VIPs of a family are mapped, the port forward can only be meant for them.
        with_choice = {vip.version for vip in vips if vip not in mapped}
        if taken := [vip for vip in mapped if vip.version in with_choice]:
            others = ", ".join(f'"{vip}"' for vip in vips if vip not in taken)
            yield Gap(
                (path,),
                f"{path} also takes traffic for {taken[0]}, the outside address of "
                f"{mapped[taken[0]]}: add `vip: [{others}]` to {path}",
            )


def forwards_at_several_vips(policy: Policy, cluster: ClusterConfig) -> Iterator[Gap]:
    """Yield a gap for each port forward that leaves open which of a group's VIPs it is for.

    VIPs with a `netmap` are left to `forwards_at_mapped_vips`.
    """
    for path, forward in policy.nat.destinations:
        if not isinstance(forward, Dnat) or forward.vip or forward.destination:
            continue
        if vips := next(_choices(policy, cluster, forward), None):
            yield Gap(
                (path,),
                f"{path} opens its port on each of {first_few(vips)}: list the addresses that you "
                f'mean, such as `vip: ["{vips[0]}"]`',
            )


def _choices(policy: Policy, cluster: ClusterConfig, forward: Dnat) -> Iterator[list[Ip]]:
    """Yield each set of VIPs that a port forward takes in one group, segment and IP version."""
    families = sorted({target.address.version for target in forward.to})
    places = public_places(policy, cluster, forward)
    for group, segment, family in product(cluster.groups.values(), places, families):
        vips = [vip for vip in group.routable_vips.get(segment, ()) if vip.version == family]
        if len(vips) < 2:
            continue
        maps = [netmap for _, netmap in policy.nat.maps if segment in netmap.on]
        if not any(vip in netmap.outside for vip, netmap in product(vips, maps)):
            yield vips
