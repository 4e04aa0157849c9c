"""The schema of hosts that have an address of another segment's network."""

from __future__ import annotations

from hafw.config.fields import Address, Model, SegmentName
from hafw.config.pydantic_shim import Field

PROXIED_HOSTS_MAX = 256
"""The limit per group."""


class ProxiedHost(Model):
    """A host that is on one segment but has an address from another, such as a DMZ server with a
    WAN address. The ACTIVE gateway answers ARP or ND requests for the host with the virtual MAC.
    All gateways route the address to the segment that the host is really on.
    """

    address: Address = Field(description="The host's IPv4 or IPv6 address.")
    segment: SegmentName = Field(description="The segment that the host is on.")
    answer_on: SegmentName = Field(
        description="The segment on which ARP requests or neighbour solicitations for the address "
        "are answered."
    )
