"""The schema of routes, and of the addresses and commands that follow a group's ACTIVE node."""

from __future__ import annotations

from typing import Literal, Self

from hafw.base.errors import Violation
from hafw.config.fields import Address, Device, Interface, Model, Network, raise_problems
from hafw.config.pydantic_shim import Field, model_validator

ROUTES_MAX, COMMANDS_MAX = 256, 32
"""The limits per group. The static routes have the first of them too."""


class ActiveAddress(Model):
    """An address that only the ACTIVE gateway has, and that others reach by a route. If neighbours
    resolve the address by ARP or ND, make it a VIP instead.
    """

    address: Interface = Field(description="The address with its prefix length.")
    device: Device = Field(
        "lo", description="A segment, an entry of `devices`, or an interface name."
    )


class Route(Model):
    """The keys of a route. Without `via` and `device` it is a blackhole route."""

    to: Network = Field(
        description="The destination. `0.0.0.0/0` and `::/0` are the default routes."
    )
    via: Address | None = Field(None, description="The next hop.")
    device: Device | None = Field(
        None, description="A segment, an entry of `devices`, or an interface name."
    )
    source: Address | None = Field(
        None, description="The source address of the node's own packets. It may be a VIP."
    )
    metric: int | None = Field(
        None,
        ge=0,
        le=0xFFFFFFFF,
        description="The metric. The default is 0 for IPv4 and 512 for IPv6, so that this route "
        "takes precedence over the system's routes.",
    )
    table: int = Field(
        254, ge=1, le=0xFFFFFFFF, description="The routing table. 254 is the main table."
    )

    @property
    def is_default(self) -> bool:
        """True for a default route of the main table, or one as wide as 2000::/3 or 0.0.0.0/1."""
        return self.table == 254 and self.is_default_of_its_table

    @property
    def is_default_of_its_table(self) -> bool:
        """As `is_default`, for a route of any table."""
        return self.to.prefixlen <= 3 and bool(self.via or self.device)

    @model_validator(mode="after")
    def _check_constraints(self) -> Self:
        """Check that `via` and `source` match the family, and a link-local `via` has a device."""
        problems = [
            Violation(key, f"{address} is not of the family of {self.to}")
            for key, address in (("via", self.via), ("source", self.source))
            if address is not None and address.version != self.to.version
        ]
        if self.via and self.via.version == 6 and self.via.is_link_local and not self.device:
            problems.append(Violation("via", "a link-local router needs its `device`"))
        raise_problems(problems)
        return self


class ActiveRoute(Route):
    """A route that only the ACTIVE gateway has. Without `via` and `device` it is a blackhole
    route, which a routing daemon can announce.
    """


class StaticRoute(Route):
    """A route that all gateways have. Without `via` and `device` it is a blackhole route."""


class RoleCommand(Model):
    """A command that runs when the node starts and whenever its role in the group changes."""

    run: str = Field(
        min_length=1,
        max_length=4096,
        description="The command, run by `sh -c` with `$HAFW_GROUP`, `$HAFW_ROLE` (`ACTIVE` or "
        "`BACKUP`), `$HAFW_EPOCH` and `$HAFW_NODE`.",
    )
    when: Literal["active", "backup", "both"] = Field(
        "both", description="The role for which the command runs."
    )
    timeout_s: float = Field(
        10.0, ge=0.1, le=3600, description="The time after which the command is killed."
    )
    user: str = Field(
        "root", min_length=1, max_length=32, description="The user that runs the command."
    )
