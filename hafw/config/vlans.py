"""The schema of the section ``vlans`` in cluster.yaml."""

from __future__ import annotations

import operator
from typing import Annotated

from hafw.config.fields import Device, Interface, Model, Name
from hafw.config.pydantic_shim import Field

VLANS_MAX = 256
VLAN_PREFIX = "hq-"


class VlanConfig(Model):
    """A segment on an 802.1Q VLAN. hafwd creates its interface, `hq-NAME`, on each gateway of the
    group. A gateway that has NAME under its own `segments` uses the system's interface instead.
    """

    id: int = Field(ge=1, le=4094, description="The VLAN ID.")
    on: Device = Field(
        description="The port that carries the VLAN's tagged frames: the name of a segment, of "
        "an entry of `devices`, or of an interface."
    )
    vip: list[Interface] = Field(
        min_length=1,
        max_length=8,
        description="The VIPs, each with the prefix length of its network.",
    )
    addresses: dict[Name, Annotated[list[Interface], Field(max_length=8)]] = Field(
        default={},
        description="The gateways' own addresses, by gateway. By default, the gateway with the "
        "`id` N has the Nth address of each network, not counting the network's first VIP.",
        exclude_if=operator.not_,
    )
    group: Name | None = Field(
        None,
        description="The group that has the VIPs. It is required if there are several groups.",
        exclude_if=operator.not_,
    )


def vlan_interface(name: str) -> str:
    """Return the name of the interface that hafwd creates for a VLAN."""
    return f"{VLAN_PREFIX}{name}"
