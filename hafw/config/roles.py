"""The keys of a group in cluster.yaml by which the system follows its ACTIVE node."""

from __future__ import annotations

from typing import Literal, Self

from hafw.config.fields import Address, Device, Interface, Model, Network, refuse
from hafw.config.modelling import Field, model_validator

ROUTES_MAX, COMMANDS_MAX = 256, 32
"""Of a group."""


class ActiveAddress(Model):
    """An address that only the ACTIVE node has, and that others reach by a route. One that
    neighbours ask for by ARP or ND is a VIP."""

    address: Interface = Field(description="With its prefix length.")
    device: Device = Field("lo", description="A segment, one of `devices`, or a device's name.")


class ActiveRoute(Model):
    """A route that only the ACTIVE node has. Without `via` and `device` it drops what no longer
    prefix takes: a network for a routing daemon to announce."""

    to: Network = Field(description="`0.0.0.0/0` and `::/0` are the default routes.")
    via: Address | None = Field(None, description="The next router.")
    device: Device | None = Field(
        None, description="A segment, one of `devices`, or a device's name."
    )
    source: Address | None = Field(None, description="Of the node's own packets; may be a VIP.")
    metric: int | None = Field(
        None,
        ge=0,
        le=0xFFFFFFFF,
        description="Default: 0, in IPv6 512; so it goes before a route of the system.",
    )
    table: int = Field(254, ge=1, le=0xFFFFFFFF, description="254 is the main one.")

    @property
    def is_default(self) -> bool:
        """2000::/3 and the halves of all addresses serve as one, too."""
        return self.to.prefixlen <= 3 and self.table == 254 and bool(self.via or self.device)

    @model_validator(mode="after")
    def _relations(self) -> Self:
        problems = [
            f"{key}: {address} is not of the family of {self.to}"
            for key, address in (("via", self.via), ("source", self.source))
            if address is not None and address.version != self.to.version
        ]
        if self.via and self.via.version == 6 and self.via.is_link_local and not self.device:
            problems.append("via: a link-local router needs its `device`")
        refuse(problems)
        return self


class RoleCommand(Model):
    """Run when the node's role in the group changes, and at its start."""

    run: str = Field(
        min_length=1,
        max_length=4096,
        description="For `sh -c`, with `$HAFW_GROUP`, `$HAFW_ROLE` (`ACTIVE` or `BACKUP`), "
        "`$HAFW_EPOCH` and `$HAFW_NODE`.",
    )
    when: Literal["active", "backup", "both"] = Field("both", description="For which role.")
    timeout_s: float = Field(10.0, ge=0.1, le=3600, description="Then it is killed.")
    user: str = Field("root", min_length=1, max_length=32, description="As whom it runs.")
