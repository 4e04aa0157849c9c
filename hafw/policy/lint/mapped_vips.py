"""Warn of port forwards that take traffic away from a 1:1 NAT. Pure.

A port forward without `vip` applies to all VIPs of its segments, and is tried before `netmap`.
"""

from __future__ import annotations

from collections.abc import Iterator

from hafw.config.model import ClusterConfig
from hafw.policy.compiler.expressions import Ip
from hafw.policy.schema.model import Policy
from hafw.policy.schema.nat import Dnat, vips_on


def forwards_at_mapped_vips(policy: Policy, cluster: ClusterConfig) -> Iterator[str]:
    """Yield a warning for each port forward whose default VIPs include a mapped address."""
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
            yield (
                f"{path} also takes traffic for {taken[0]}, the outside address of "
                f"{mapped[taken[0]]}: add `vip: [{others}]` to {path}"
            )
