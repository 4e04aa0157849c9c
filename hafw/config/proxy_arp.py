"""The schema of hosts that have an address of another segment's network."""

from __future__ import annotations

from hafw.config.fields import Address, Model, SegmentName
from hafw.config.pydantic_shim import Field

PROXIED_HOSTS_MAX = 256
"""The limit per group."""


class ProxiedHost(Model):
    """A host that its neighbours expect on another segment than the one it is on, such as a server
    in the DMZ with an address of the WAN's network. The ACTIVE node answers for it with the
    virtual MAC, and all gateways route its address to its segment.
    """

    address: Address = Field(description="The host's IPv4 or IPv6 address.")
    segment: SegmentName = Field(description="The segment that the host is on.")
    answer_on: SegmentName = Field(
        description="The segment on which ARP requests or neighbour solicitations for the address "
        "are answered."
    )
