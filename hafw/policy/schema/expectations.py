"""The model of an entry under `tests` in policy.yaml. `hafw.policy.testing` runs the tests."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field, field_validator

from hafw.config.fields import Model
from hafw.policy.schema.conditions import (
    Comment,
    Names,
    Only,
    OnlyPorts,
    OnlyServices,
    optional_field,
)
from hafw.policy.schema.fields import AnyCase, IfGiven
from hafw.policy.schema.hours import Days, Hours, times_of
from hafw.policy.timetable import Times

TESTS_MAX = 200


class PolicyTest(Model):
    """A statement that the policy accepts or refuses some traffic. hafw proves it for every
    packet ([how-to](../operating/policy-tests.md)). A narrower test is an exception to a wider
    one.
    """

    from_: Annotated[Names | None, *IfGiven] = Field(
        None, alias="from", description="Zones the packets come from; by default all."
    )
    to: Annotated[Names | None, *IfGiven] = Field(
        None,
        description="Zones the packets are addressed to; by default all, and `self`. `self` is "
        "the gateways' addresses and the VIPs, even if a port forward then takes the packet.",
    )
    source: Only = Field(
        None, description="Source addresses, networks, ranges, MACs and list names."
    )
    except_source: Only = Field(None, description="Addresses and MACs to exclude.")
    destination: Only = Field(None, description="Destination addresses, before DNAT.")
    except_destination: Only = Field(None, description="Addresses to exclude.")
    services: OnlyServices = Field(
        None,
        description="Services, before DNAT. Without `services`, `tcp`, `udp` and `sctp`, the "
        "test is about all protocols and ports.",
    )
    tcp: OnlyPorts = Field(None, description="TCP destination ports, in addition to `services`.")
    udp: OnlyPorts = Field(None, description="UDP destination ports, in addition to `services`.")
    sctp: OnlyPorts = Field(None, description="SCTP destination ports, in addition to `services`.")
    hours: Annotated[Hours | None, *IfGiven] = optional_field(
        "Times of day, as in a rule. Without `hours` and `days`, the test is about all times."
    )
    days: Annotated[Days | None, *IfGiven] = optional_field("Days of the week, as in a rule.")
    expect: Annotated[Literal["accepted", "refused"], AnyCase] = Field(
        description="What must happen to the packets. `refused` means dropped or rejected."
    )
    comment: Comment | None = Field(None, description="Shown if the test fails.")

    @property
    def times(self) -> Times:
        """The times of the week that the test is about."""
        return times_of(self.hours, self.days)

    @field_validator("expect", mode="before")
    @classmethod
    def _suggest_refused(cls, value: object) -> object:
        """Suggest `refused` for its synonyms. By spelling, `rejected` is closer to `accepted`."""
        if value in ("drop", "dropped", "reject", "rejected", "deny", "denied", "blocked"):
            raise ValueError("must be one of accepted, refused; did you mean refused?")
        return value
